"""What Ebbtide costs in S3: counts of requests and of bytes."""

import os
import random
import time

from harness import check, cluster, wait_for

MIB = 1 << 20


def stores(c, key):
    """The requests that made an object at this key."""
    made = c.s3.front.seen("PUT", "COPY", "COMPLETE")
    return [r for r in made if r.key == key and r.status == 200]


def let_a_flush_pass(c, mnt):
    """Returns when the flush loop has stored a file that is younger than all changes so far."""
    name = f"tick-{time.monotonic_ns()}"
    (mnt / name).write_bytes(b"x")
    wait_for(f"{name} in the bucket", lambda: stores(c, name))


def test_a_file_that_is_written_once_is_sent_once_when_it_is_closed():
    with cluster(s3="any", nodes=1, flush_after_ms=200) as c:
        mnt, piece = c.mount(), os.urandom(6 * MIB)
        (mnt / "shard.tar").touch(mode=0o600)
        c.ebb("flush", "--wait")
        c.s3.front.forget()
        # A reader that stays, as `tail -f`, doesn't hold the file back.
        with open(mnt / "shard.tar", "rb"):
            with open(mnt / "shard.tar", "wb", buffering=0) as file:
                for _ in range(4):
                    file.write(piece)
                    os.fsync(file.fileno())
                    let_a_flush_pass(c, mnt)
                check(not stores(c, "shard.tar"), "an unfinished file is in the bucket")
            wait_for("the closed file", lambda: stores(c, "shard.tar"))
        c.ebb("flush", "--wait")
        sent = sum(r.sent for r in c.s3.front.seen(under="shard.tar"))
        check(len(stores(c, "shard.tar")) == 1 and sent < 25 * MIB, f"{sent} bytes were sent")
        check(c.s3.get("shard.tar") == piece * 4, "the object differs")

        with open(mnt / "open", "wb", buffering=0) as file:
            file.write(b"so far")
            os.fsync(file.fileno())
            c.ebb("flush", "--wait")
            check(c.s3.get("open") == b"so far", "`ebb flush` left an open file out")


def test_a_log_is_stored_less_and_less_often_and_within_the_limit():
    with cluster(s3="any", nodes=1, flush_after_ms=250, flush_after_max_ms=4000) as c:
        mnt = c.mount()

        def append():
            with open(mnt / "reopened", "ab") as log:
                log.write(b"a line\n")
            held.write(b"a line\n")
            return len(stores(c, "reopened")) >= 6 and len(stores(c, "held")) >= 2
        with open(mnt / "held", "ab", buffering=0) as held:
            wait_for("some stores of both logs", append, 120, pause=0.6)
        # The pauses are 0, 0.5, 1, 2 and 4 s. A busy machine makes their sum only larger.
        for key, least in ("reopened", 7), ("held", 4):
            times = [r.at for r in stores(c, key)]
            pauses = [b - a for a, b in zip(times, times[1:])]
            check(sum(pauses) >= least, f"{key} was stored after {pauses} s")
            whole = (mnt / key).read_bytes()
            wait_for("the last line in the bucket", lambda: c.s3.get(key) == whole)


def test_epochs_over_a_data_set_larger_than_the_cache_hit_most_of_the_cache():
    with cluster(s3="any", nodes=1, size="256MiB") as c:
        keys = [f"set/{n:03}.tar" for n in range(192)]
        c.s3.front.make_up(dict.fromkeys(keys, 2 * MIB))
        mnt, fetched = c.mount(), []
        for epoch in range(4):
            c.s3.front.forget()
            random.Random(epoch).shuffle(keys)
            for key in keys:
                with open(mnt / key, "rb") as file:
                    check(file.read() == b"w" * (2 * MIB), f"{key} differs")
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            fetched.append(sum(r.received for r in c.s3.front.seen("GET")) // MIB)
        print(f"of 384 MiB the epochs fetched {fetched}")
        check(max(fetched[1:]) <= 200, f"of 384 MiB the epochs fetched {fetched}")
