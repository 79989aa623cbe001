"""Files that are open under a lease, without a handle in the log (docs/change/PROTOCOL.md, R59)."""

import contextlib
import os
import random
import signal
import subprocess
import sys
import time

from harness import check, cluster, kill_mount, pause_process, server_of, slow, wait_for
from leases import counters
from voters import leader

FILES = 40


def read_all(fd):
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    pieces, at = [], 0
    while piece := os.pread(fd, 1 << 20, at):
        pieces.append(piece)
        at += len(piece)
    return b"".join(pieces)


@slow
def test_open_files_stay_readable_through_new_leaders_and_unlinks():
    """A mount has files open, while the leader is killed, the mount is paused, or nothing happens.
    Another mount unlinks or replaces all of them."""
    rng = random.Random(59)
    with cluster(meta=3) as c:
        a, b = c.mount("a"), c.mount("b")
        (b / "d").mkdir()
        pid, first = server_of(a), c.settle()["inodes"]
        killed, entries = 0, 0
        for n in range(9):
            content = [rng.randbytes(rng.choice([10, 5_000, 300_000])) for _ in range(FILES)]
            for i, data in enumerate(content):
                (b / f"d/f{i}").write_bytes(data)
            if n % 2:
                c.ebb("flush")
            os.listdir(a / "d")
            before = counters(c)["mutations"]
            fds = [os.open(a / f"d/f{i}", os.O_RDONLY) for i in range(FILES)]
            entries += counters(c)["mutations"] - before
            check(os.pread(fds[0], 10, 0) == content[0][:10], "the first bytes")
            if n % 3 == 1:
                name = leader(c)
                old = c.kill9(name)
                killed += 1
            elif n % 3 == 2:
                pause_process(pid)
            for i in range(FILES):
                if i % 2:
                    os.unlink(b / f"d/f{i}")
                else:
                    (b / "d/new").write_bytes(b"another")
                    os.rename(b / "d/new", b / f"d/f{i}")
            if n % 3 == 2:
                # The pause is so long that the mount loses its lease, but not its session.
                time.sleep(1.5)
                os.kill(pid, signal.SIGCONT)
            for _ in range(2):
                for i, fd in enumerate(fds):
                    check(
                        read_all(fd) == content[i],
                        f"round {n}: file {i} has the content that it had when it was opened",
                    )
                c.settle()
            for fd in fds:
                os.close(fd)
            if n % 3 == 1:
                wait_for(
                    f"{name} to be back",
                    lambda name=name, old=old: c.pid(name) not in (None, old),
                    30,
                )
            for i in range(0, FILES, 2):
                check(
                    (a / f"d/f{i}").read_bytes() == b"another",
                    f"round {n}: the new file of that name",
                )
        left = len(os.listdir(b / "d")) + 1
        wait_for(
            "unlinked files that no mount has open to be gone",
            lambda: c.status()["inodes"] - first <= left,
            30,
        )
        check(entries <= FILES, f"{entries} log entries for {9 * FILES} opens")
        return f"{9 * FILES} opens, {entries} entries, {killed} leaders killed"


@slow
def test_an_unlinked_file_does_not_come_back_though_a_dead_mount_had_it_open():
    """A mount dies or is paused, with files open that another mount unlinks. `ebb down` doesn't
    wait for it, and the files are not in the bucket."""
    took = []
    for signum in (signal.SIGKILL, signal.SIGSTOP):
        with cluster() as c:
            a, b = c.mount("a"), c.mount("b")
            (b / "kept").write_bytes(b"kept")
            (b / "gone").write_bytes(b"x" * 100_000)
            c.ebb("flush")
            pid = server_of(a)
            # Another process has the file open. If this one had it, each of its children would
            # close it, and wait.
            hold = "import sys; f = open(sys.argv[1], 'rb'); f.read(10); print('open', flush=True); sys.stdin.read()"
            reader = subprocess.Popen(
                [sys.executable, "-c", hold, a / "gone"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            check(reader.stdout.readline() == b"open\n", "the file is open")
            kill_mount(a) if signum == signal.SIGKILL else os.kill(pid, signum)
            os.unlink(b / "gone")
            c.umount(b)
            began = time.monotonic()
            c.ebb("down")
            took.append(time.monotonic() - began)
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
            reader.kill()
            reader.wait()
            c.up()
            names = c.ebb("ls", "ebb:/").stdout.split()
            check(names == ["kept"], f"signal {signum}: {names}")
    return "down took " + ", ".join(f"{t:.1f}" for t in took) + " s"
