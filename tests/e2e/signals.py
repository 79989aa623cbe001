"""Signals end the waits of a mount's calls, and a call that was ended has no later effect."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from harness import (
    also_delegated,
    also_timed,
    check,
    cluster,
    directory,
    paused_process,
    server_of,
    time_limit,
    wait_for,
    waits_for_mount,
)

# Calls the C library, which doesn't repeat a call after EINTR.
CALL = """
import ctypes, errno, signal, sys
signal.signal(int(sys.argv[1]), lambda *_: None)
result = getattr(ctypes.CDLL(None, use_errno=True), sys.argv[2])(sys.argv[3].encode(), 0)
print("ok" if result >= 0 else errno.errorcode[ctypes.get_errno()])
"""


def waiting(*command):
    p = subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE, text=True)
    # A call that is answered also waits for a moment, but then the program runs again.
    seen = []

    def stands():
        seen.append(waits_for_mount(p) and Path(f"/proc/{p.pid}/schedstat").read_text())
        return seen[-1] and seen[-5:] == seen[-1:] * 5

    wait_for(f"{command[-2:]} to wait", stands)
    return p


def caught(number, call, path):
    p = waiting(sys.executable, "-c", CALL, int(number), call, path)
    p.send_signal(number)
    return p


def killed(p):
    """The seconds in which a waiting program dies."""
    began = time.monotonic()
    p.kill()
    p.wait(time_limit(10))
    return time.monotonic() - began


@also_timed
def test_signals_end_waits_for_s3():
    with cluster(s3="any", nodes=1) as c:
        numbers = signal.SIGCHLD, signal.SIGTERM, signal.SIGALRM, signal.SIGUSR1
        folders = ["listed", "opened", "full", *(f"harmless{n}" for n in numbers)]
        for key in ("cold", *(f"{folder}/f" for folder in folders)):
            c.s3.put(key, b"x" * 100_000)
        m, back = c.mount(), threading.Event()
        for name in ("cold", *folders):
            os.stat(m / name)
        c.s3.front.rule = lambda _: back.wait(100) and None
        try:
            harmless = [caught(n, "access", m / f"harmless{n}/f") for n in numbers]
            took = [
                killed(waiting("ls", m / "listed")),
                killed(waiting("dd", f"if={m}/cold", "iflag=direct")),
            ]
            said, _ = caught(signal.SIGINT, "access", m / "opened/f").communicate(
                timeout=time_limit(10)
            )
            check(said == "EINTR\n", f"after SIGINT the call says {said}")
            check(all(p.poll() is None for p in harmless), "another caught signal has ended a call")
        finally:
            back.set()
        for p in harmless:
            check(p.communicate(timeout=60)[0] == "ok\n", "the call ends when S3 is back")
        return f"a killed program is gone after {max(took):.2f} s"


def test_a_caught_sigterm_fails_no_close_and_no_rename_while_the_leader_pauses():
    save = """
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: None)
file = open(sys.argv[1] + ".tmp", "w")
print(file.write("weights"), file.flush(), flush=True)
input(), file.close()
print(flush=True)
input(), os.rename(sys.argv[1] + ".tmp", sys.argv[1])
print(flush=True)
"""
    with cluster(nodes=1) as c:
        path, pipes = c.mount() / "model", dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
        with subprocess.Popen([sys.executable, "-c", save, path], bufsize=0, **pipes) as p:
            p.stdout.readline()
            for call in "close", "rename":
                with paused_process(c.pid("meta")):
                    p.stdin.write(b"\n")
                    wait_for(f"the {call}", lambda: waits_for_mount(p))
                    p.terminate()
                    time.sleep(1.5)  # The pause is the fault.
                check(p.stdout.readline(), f"the {call} has failed")
        check(path.read_text() == "weights", "the file")


@also_timed
def test_an_interrupted_change_is_never_made_later():
    """The change waits at the leader, for another mount that has the directory's names."""
    with cluster(nodes=1) as c:
        a, b = c.mount("a"), c.mount("b")
        (b / "d").mkdir()
        fill = "import itertools, sys\nfor n in itertools.count(): open(f'{sys.argv[1]}/{n}', 'w')"
        (b / "d/e").mkdir()
        filler = subprocess.Popen([sys.executable, "-c", fill, b / "d/e"])
        made = c.status()["inodes"]
        wait_for("some files", lambda: c.status()["inodes"] > made + 100)
        with paused_process(server_of(b)):
            said = caught(signal.SIGINT, "rmdir", a / "d/e").communicate(timeout=time_limit(20))[0]
            check(said == "EINTR\n", f"the change is cancelled: {said}")
        killed(filler)
        for name in os.listdir(a / "d/e"):
            (a / "d/e" / name).unlink()
        # The leader has given the change up by the end of this.
        c.ebb("flush", "--wait")
        (a / "d/e").rmdir()


@also_timed
@also_delegated
def test_a_killed_writer_dies_while_the_nodes_are_away():
    with cluster(nodes=1) as c:
        m = directory(c.mount() / "d")
        (m / "f").touch()
        with paused_process(c.pid("node-1")):
            took = killed(waiting("dd", "if=/dev/zero", f"of={m}/f", "bs=1M", "count=200"))
        check(set((m / "f").read_bytes()) <= {0}, "the file can be read")
        return f"it is gone after {took:.1f} s"
