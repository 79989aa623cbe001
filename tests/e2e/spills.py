"""Files of jobs when their data nodes are full, leave, or are lost (PROTOCOL R89 to R91)."""

import contextlib
import errno
import os
import random
import shutil
import time
from concurrent.futures import ProcessPoolExecutor

from harness import check, cluster, is_running, paused_process, slow, wait_for
from jobs import begin, spilled
from lost_nodes import healed, id_of, lose, write


def content(n, size):
    return random.Random(n).randbytes(size)


def write_all(directory, sizes):
    for n, size in enumerate(sizes):
        write(directory / str(n), content(n, size))


def pressure(c):
    return max(
        (core["pressure_permille"] for node in c.status()["nodes"] for core in node["cores"]),
        default=0,
    )


@slow
def test_a_full_node_spills_and_fails_no_write():
    """A job writes twice as much as the node holds. While S3 is silent the job waits, and other
    programs can still write."""
    with cluster(nodes=1, size="256MiB") as c, ProcessPoolExecutor(1) as worker:
        m = c.mount()
        job, other = begin(c, c.mount("workers")), m / "other"
        other.mkdir()
        sizes = [5 << 20] * 60 + [200 << 20]
        with paused_process(c.pid("s3")):
            # Not a thread: each command of this process would close the file that waits, and wait
            # with it.
            work = worker.submit(write_all, job, sizes)
            wait_for("the job to fill its part of the node", lambda: pressure(c) >= 895)
            write(other / "checkpoint", content(-1, 10 << 20))
            check(not work.done(), "the job waits for room")
        work.result()
        for n, size in enumerate(sizes):
            check(
                (m / ".ebb/jobs" / job.name / str(n)).read_bytes() == content(n, size), f"file {n}"
            )
        objects = len(spilled(c))
        c.ebb("job", "end", job.name)
        wait_for("the objects to go with their job", lambda: not spilled(c))
        return f"500 MiB through a node of 256 MiB, {objects} objects"


@slow
def test_a_writer_waits_while_s3_joins_the_parts_of_its_file():
    """That takes longer than a writer waits without progress."""
    with cluster(nodes=1, size="256MiB", s3="any") as c:
        job = begin(c, c.mount())
        # The fault: S3 takes so many seconds for the first request that joins parts.
        pauses = iter([38])
        c.s3.front.rule = lambda r: time.sleep(next(pauses, 0)) if r.op == "COMPLETE" else None
        write_all(job, [250 << 20])
        check(
            (c.mount("other") / ".ebb/jobs" / job.name / "0").read_bytes() == content(0, 250 << 20),
            "the file",
        )


@slow
def test_a_scale_in_to_zero_stops_all_nodes_and_keeps_files_without_a_key():
    """Files of a job and an open file without a name go to S3. A cluster that has only the bucket
    deletes those of the job."""
    with cluster(meta_shards=2) as c:
        m = c.mount()
        job = begin(c, m)
        for n in range(50):
            write(job / str(n), content(n, n * 1000))
        write(job / "sparse", b"x")
        os.truncate(job / "sparse", 100 << 20)
        with open(m / "unlinked", "w+b", buffering=0) as unlinked:
            (m / "unlinked").unlink()
            unlinked.write(b"still open")
            os.fsync(unlinked.fileno())
            nodes = [c.pid("node-1"), c.pid("node-2")]
            c.ebb("scale", 0, "--wait", "--deadline", 60)
            wait_for("the nodes' processes to end", lambda: not any(map(is_running, nodes)))
            os.posix_fadvise(unlinked.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            check(os.pread(unlinked.fileno(), 99, 0) == b"still open", "the file without a name")
        with open(job / "7", "ab") as f:
            f.write(b"more")
        there = c.mount("second") / job.relative_to(m)
        for n in range(50):
            check(
                (there / str(n)).read_bytes() == content(n, n * 1000) + b"more" * (n == 7),
                f"file {n}",
            )
        check(
            (there / "sparse").read_bytes() == b"x".ljust(100 << 20, b"\0"), "the file with a hole"
        )
        wait_for(
            "only the job's objects to stay",
            lambda: {"jobs/" in key for key in spilled(c)} == {True},
        )
        c.destroy()
        for entry in c.dir.iterdir():
            if entry.name != "s3":
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        c.up(steal_bucket=True)
        wait_for("the new cluster to delete them", lambda: not spilled(c))


@slow
def test_a_dead_node_hangs_no_reader():
    """Without an operator, a replaced node's files are errors, never their older versions in S3.
    Restarts and pauses lose nothing."""
    with cluster() as c:
        m = c.mount()
        job = begin(c, m)
        for n in range(40):
            write(job / str(n), b"old")
        c.ebb("scale", 0, "--wait")
        c.ebb("scale", 2, "--wait")
        for n in range(40):
            with open(job / str(n), "r+b") as f:
                f.write(b"new %d" % n)

        def read(mount, n):
            try:
                found = (mount / job.relative_to(m) / str(n)).read_bytes()
            except OSError as e:
                check(e.errno in (errno.EIO, errno.ESTALE), f"file {n}: {e}")
                return False
            check(found == b"new %d" % n, f"file {n} is {found}")
            return True

        node = c.servers()[0]
        c.kill9(node)
        # The pauses are the faults.
        with paused_process(c.pid("meta")):
            time.sleep(5)
        with paused_process(c.pid(c.servers()[1])):
            time.sleep(15)
        second, third = c.mount("second"), c.mount("third")
        check(
            all(read(second, n) for n in range(40)),
            "a restart and pauses lose nothing",
        )
        kept_open = [os.open(job / str(n), os.O_WRONLY) for n in range(40)]
        lost, began = id_of(c, node), time.monotonic()
        lose(c, node)
        gone = [n for n in range(40) if not read(third, n)]
        took = time.monotonic() - began
        check(0 < len(gone) < 40 and took < 45, f"{len(gone)} files are lost, after {took:.1f} s")
        unsynced = []
        for n, fd in enumerate(kept_open):
            try:
                os.fsync(fd)
            except OSError:
                unsynced.append(n)
            with contextlib.suppress(OSError):
                os.close(fd)
        check(unsynced == gone, f"fsync fails for the lost files {gone}, not {unsynced}")
        wait_for("a new node in its place", lambda: healed(c, lost))
        for n in gone:
            write(job / str(n), b"new %d" % n)
        check(all(read(third, n) for n in range(40)), "a worker can write them again")
        c.ebb("job", "end", job.name)
        wait_for("the objects to go with their job", lambda: not spilled(c))
        return f"{len(gone)} of 40 files failed after {took:.1f} s"
