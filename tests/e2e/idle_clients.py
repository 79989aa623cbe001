"""Mounts that no program has used for a while (docs/change/PROTOCOL.md, R173 and R174)."""

import os
import subprocess
import sys
import time

from harness import check, cluster, paused_process, server_of, slow, wait_for
from leases import counters
from locks import holder, is_free
from voters import complete, leader

# Watches a mapping, which makes no call to the mount. Then prints the other file.
FOLLOW = """
import mmap, sys, time
followed, unlinked = open(sys.argv[1], "rb"), open(sys.argv[2], "rb")
mapped = mmap.mmap(followed.fileno(), 0, prot=mmap.PROT_READ)
print(mapped[:3].decode(), flush=True)
while mapped[:3] != b"new":
    time.sleep(0.05)
print(unlinked.read().decode())
"""


def wait_for_no_watch_call(c, seconds):
    """Waits until no client has begun a watch call for this long."""
    calls, since = None, None

    def is_quiet():
        nonlocal calls, since
        if (now := counters(c)["watch_calls"]) != calls:
            calls, since = now, time.monotonic()
        return time.monotonic() - since >= seconds

    wait_for(f"{seconds} s without a watch call", is_quiet, 90, pause=0.2)


@slow
def test_an_idle_mount_keeps_its_lock_through_a_pause_of_25_seconds():
    """The pause begins 7 s after the mount's last call began, and so ends 32 s after it."""
    with cluster(nodes=1) as c:
        a = c.mount("a")
        program = holder(a / "f")
        try:
            wait_for_no_watch_call(c, 7)
            with paused_process(server_of(a)):
                time.sleep(25)
            check(counters(c)["sessions_expired"] == 0, "the session has expired")
            check(not is_free(c.mount("b") / "f"), "the lock has ended")
        finally:
            program.kill()
            program.wait()


@slow
def test_an_idle_mount_misses_no_change_at_a_new_leader():
    with cluster(nodes=1, meta=3) as c:
        a, b = c.mount("a"), c.mount("b")
        for name in "changed", "followed", "unlinked":
            (b / name).write_bytes(b"old")
        c.ebb("flush")
        command = [sys.executable, "-c", FOLLOW, a / "followed", a / "unlinked"]
        program = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        try:
            check(program.stdout.readline() == "old\n", "the files are open")
            wait_for_no_watch_call(c, 1)
            c.kill9(leader(c))
            os.unlink(b / "unlinked")
            wait_for(
                "the unlinked file to get a handle", lambda: not counters(c)["lingering_files"]
            )
            with open(b / "followed", "r+b") as file:
                file.write(b"new")
            wait_for("the mapping to show the write", lambda: program.poll() is not None)
            check(program.stdout.read() == "old\n", "the unlinked file has lost its bytes")
        finally:
            program.kill()
            program.wait()

        complete(c)
        os.stat(a / "changed")
        wait_for_no_watch_call(c, 1)
        c.kill9(leader(c))
        os.chmod(b / "changed", 0o600)
        mode = os.stat(a / "changed").st_mode & 0o777
        check(mode == 0o600, f"the idle mount shows the mode {mode:o}")
        complete(c)
