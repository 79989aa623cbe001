"""Large stores that S3 holds don't hold back small files, deletes and renames (R146)."""

import contextlib
import os
import random
import threading

from front import refuse
from harness import also_timed, check, cluster, time_limit, wait_for

MIB = 1 << 20
# More than the leader stores in parts at once. Their parts are more than a connection to a core
# has calls, and more than an S3 client has requests.
FILES = 70


@contextlib.contextmanager
def holding(c, is_held):
    """S3 doesn't answer these requests, and refuses them afterwards. Yields the keys of those that
    have come."""
    held, over = [], threading.Event()

    def rule(r):
        if is_held(r):
            held.append(r.key)
            over.wait()
            return refuse(400, "RequestTimeout")

    c.s3.front.rule = rule
    try:
        yield held
    finally:
        over.set()


def begun(c):
    return {r.key for r in c.s3.front.seen("BEGIN")}


def check_small_changes(c, m):
    """The bucket gets small files, a delete and a rename. It has `gone` and `old` at first."""
    files = {"tiny": b"1", "on-a-node": random.randbytes(300_000), "a-mib": random.randbytes(MIB)}
    for name, data in files.items():
        (m / name).write_bytes(data)
    (m / "gone").unlink()
    (m / "old").rename(m / "new")
    for name, data in (files | {"gone": None, "old": None, "new": b"old"}).items():
        wait_for(
            f"the change of {name} in the bucket", lambda: c.s3.get(name) == data, time_limit(40)
        )


@also_timed
def test_slow_uploads_hold_back_no_small_file_delete_or_rename():
    with cluster(s3="any", nodes=1, flush_after_ms=200) as c:
        m, model = c.mount(), random.randbytes(17 * MIB)
        for name, data in ("gone", b"x"), ("old", b"old"), ("model", model):
            (m / name).write_bytes(data)
        c.ebb("flush", "--wait")
        c.s3.front.forget()
        with holding(c, lambda r: r.key.startswith("large") and r.op in ("PART", "PUT")):
            # These begin together, so one batch has a small file among large ones.
            with contextlib.ExitStack() as files:
                for n in range(FILES):
                    file = files.enter_context(open(m / f"large-{n}", "wb", buffering=0))
                    os.pwrite(file.fileno(), b"end", 128 * MIB)
                files.enter_context(open(m / "log", "wb")).write(bytes(200_000))
            for n in range(20):
                (m / f"large-put-{n}").write_bytes(bytes(2 * MIB))
            wait_for("the small file among them", lambda: c.s3.get("log"), time_limit(40))
            (m / "log").write_bytes(b"again")
            wait_for("its next store", lambda: c.s3.get("log") == b"again", time_limit(40))
            wait_for("the large uploads", lambda: len(begun(c)) >= 48, time_limit(40))
            check_small_changes(c, m)
            (m / "model").rename(m / "renamed")
            wait_for("the rename of a large file", lambda: not c.s3.keys("model"), time_limit(40))
            check(c.s3.get("renamed") == model, "the renamed object differs")
            (m / "other").mkdir()
            (m / "other/model").write_bytes(model)
            wait_for(
                "the upload of another directory", lambda: "other/model" in begun(c), time_limit(40)
            )
            check(len(begun(c)) == 48 + 2, f"{len(begun(c))} uploads have begun")
            for file in m.glob("large-*"):
                file.unlink()


@also_timed
def test_slow_copies_hold_back_no_small_file_delete_or_rename():
    with cluster(start=False, s3="any", nodes=1, flush_after_ms=200, outside_ms=600_000) as c:
        c.s3.front.set_synthetic_objects({f"set/{n}": 128 * MIB for n in range(FILES)})
        c.up()
        m = c.mount()
        (m / "gone").write_bytes(b"x")
        (m / "old").write_bytes(b"old")
        c.ebb("flush", "--wait")
        with holding(c, lambda r: r.op == "PARTCOPY" and r.key.startswith("set/")) as held:
            for n in range(FILES):
                (m / f"set/{n}").rename(m / f"set/moved-{n}")
                # This small file must wait: the object of the large one has its key.
                (m / f"set/{n}").write_bytes(b"x")
            wait_for("the copies", lambda: len(held) >= 48, time_limit(40))
            check_small_changes(c, m)
