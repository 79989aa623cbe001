"""Clocks that are wrong for a moment, with libfaketime."""

import glob

from harness import check, cluster, slow, wait_for


@slow
def test_a_clock_that_jumps_stops_nothing():
    """All servers are an hour ahead for some seconds, and then right again. Files must reach S3 at
    the right age all the time."""
    found = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
    if not found:
        return "SKIPPED, no libfaketime here"
    with cluster(start=False, nodes=1, flush_after_ms=1000) as c:
        off = c.dir.parent / "off"
        off.write_text("+0")
        c.extra_env = {
            "LD_PRELOAD": found[0],
            "FAKETIME_TIMESTAMP_FILE": str(off),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        c.up()
        data = c.dir.parent / "data"
        data.write_bytes(b"some bytes")

        def turn(to):
            new = off.with_suffix(".new")
            new.write_text(to)
            new.replace(off)

        def warnings(words):
            return [warning for warning in c.status()["warnings"] if words in warning]

        for name, to in (("before", "+0"), ("ahead", "+3600"), ("after", "+0"), ("later", "+0")):
            turn(to)
            c.ebb("cp", data, f"ebb:/{name}")
            wait_for(f"'{name}' to be in S3", lambda: c.status()["dirty_inodes"] == 0, 20)
            # S3 refuses a request that was signed by its time before the jump. The node repeats the
            # request, but the leader learns of the success only with the next heartbeat.
            wait_for("the bucket's warning to end", lambda: not warnings("the bucket fails"), 20)
            check(bool(warnings("clock")) == (to != "+0"), f"{name}: {c.status()['warnings']}")
