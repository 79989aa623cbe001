"""What others see after a command, a mount, a directory or a lock has ended."""

import errno
import fcntl
import os
import signal
import struct
import subprocess

import harness
from harness import also_delegated, check, cluster, directory, kill_mount, slow, wait_for
from locks import FLOCK
from semantics import expect
from shared import shared_cluster


def test_a_command_ends_its_session_at_a_signal_and_at_a_closed_pipe():
    with cluster(nodes=1) as c:
        tree = c.dir.parent / "tree"
        tree.mkdir()
        (c.dir.parent / "large").write_bytes(bytes(4 << 20))
        c.ebb("cp", c.dir.parent / "large", "ebb:/large")
        # Far more than the command copies before its signal.
        for i in range(20):
            with open(tree / str(i), "w") as file:
                file.truncate(1 << 30)

        def start(*args):
            return subprocess.Popen([harness.EBB, *args], env=c.env(), stdout=subprocess.PIPE)

        def has_ended(p, code):
            check(p.wait(60) == code, f"{p.args}: exit {p.returncode}, not {code}")
            left = [s for s in c.status()["sessions"] if f"pid {p.pid}" in s]
            check(not left, f"{p.args} has left {left}")

        for number in (signal.SIGINT, signal.SIGTERM):
            p = start("cp", "-r", "--jobs", "1", tree, f"ebb:/{number}")
            wait_for("the copy to begin", lambda: c.ebb("ls", f"/{number}", ok=False).stdout)
            p.send_signal(number)
            has_ended(p, -number)
            c.ebb("rm", "-r", f"/{number}")
            # This one is blocked in a write to its pipe.
            p = start("cat", "/large")
            p.stdout.read(1)
            p.send_signal(number)
            has_ended(p, -number)
        for args in (["cat", "/large"], ["ls", "/"]):
            p = start(*args)
            p.stdout.close()
            has_ended(p, 0)


@slow
def test_after_a_flush_no_removed_file_has_its_key():
    """One file is still open. The others were read by a mount that was killed."""
    with cluster(s3="any", nodes=1) as c:
        a, b = c.mount("a"), c.mount("b")
        (a / "r").mkdir()
        for name in ("open", *"12345"):
            (a / "r" / name).write_text(name)
        c.ebb("flush", "--wait")
        for name in "12345":
            (b / "r" / name).read_text()
        kill_mount(b)
        with open(a / "r/open") as file:
            for name in ("open", *"12345"):
                (a / "r" / name).unlink()
            c.ebb("flush", "--wait")
            check(c.s3.keys("r/") in ([], ["r/"]), f"the bucket has {c.s3.keys('r/')}")
            c.ebb("evict", "/")
            check(file.read() == "open", "the open file has its bytes")


@slow
def test_a_directory_that_another_mount_removed_has_no_names():
    with cluster(nodes=1) as c:
        a, b = c.mount("a"), c.mount("b")
        (a / "d").mkdir()
        (a / "d/f").write_text("f")
        (a / "other").write_text("other")
        d, other = os.open(b / "d", os.O_RDONLY), b / "other"
        os.stat("f", dir_fd=d)
        c.ebb("rm", "-r", "/d")
        calls = {
            "stat": lambda: os.stat("f", dir_fd=d),
            "open": lambda: os.open("f", os.O_RDONLY, dir_fd=d),
            "create": lambda: os.open("new", os.O_CREAT | os.O_WRONLY, dir_fd=d),
            "tmpfile": lambda: os.open(".", os.O_TMPFILE | os.O_WRONLY, dir_fd=d),
            "unlink": lambda: os.unlink("f", dir_fd=d),
            "rmdir": lambda: os.rmdir("f", dir_fd=d),
            "mkdir": lambda: os.mkdir("new", dir_fd=d),
            "mkfifo": lambda: os.mkfifo("new", dir_fd=d),
            "symlink": lambda: os.symlink("f", "new", dir_fd=d),
            "link": lambda: os.link(other, "new", dst_dir_fd=d),
            "rename out": lambda: os.rename("f", other, src_dir_fd=d),
            "rename in": lambda: os.rename(other, "new", dst_dir_fd=d),
        }
        if "EBB_E2E_META_SHARDS" in os.environ:
            # Between shards it is EXDEV, whatever the directory is.
            del calls["link"]
        for name, call in calls.items():
            expect(errno.ENOENT, call, name)
        check(os.listdir(d) == [] and os.listxattr(d) == [], "it is empty")
        os.fsync(d)
        os.close(d)

        # All ranks remove one old checkpoint.
        for _ in range(3):
            for i in range(40):
                (a / f"old/{i % 8}").mkdir(parents=True, exist_ok=True)
                (a / f"old/{i % 8}/{i}").write_text("shard")
            ranks = [["rm", "-rf", m / "old"] for m in (a, b)]
            ranks += [[harness.EBB, "rm", "-rf", "/old"]] * 2
            ranks = [subprocess.Popen(r, env=c.env(), stderr=subprocess.PIPE) for r in ranks]
            said = [rank.communicate()[1] for rank in ranks]
            check(not any(said) and not (a / "old").exists(), f"{said}")


@also_delegated
def test_no_lock_is_shown_after_its_close():
    with shared_cluster() as c:
        a, b = directory(c.mount("a") / "d"), c.mount("b") / "d"
        (a / "f").touch()
        whole = struct.pack(FLOCK, fcntl.F_WRLCK, 0, 0, 0, 0)
        for m in (a, b):
            with open(m / "f", "r+") as asker:

                def shown():
                    return struct.unpack(FLOCK, fcntl.fcntl(asker, fcntl.F_OFD_GETLK, whole))[0]

                for turn in range(20):
                    with open(a / "f", "r+") as holder:
                        fcntl.fcntl(holder, fcntl.F_OFD_SETLK, whole)
                        check(turn or shown() == fcntl.F_WRLCK, "the lock is shown while it lasts")
                    check(shown() == fcntl.F_UNLCK, f"turn {turn}: it is shown after its close")


def test_commands_beside_a_mount_hit_no_file_by_mistake():
    with cluster(nodes=1) as c:
        m, data = c.mount(), os.urandom(9 << 20)
        for name in ("out", "alice/out"):
            (m / name).mkdir(parents=True)
            (m / name / "f").write_bytes(data)
        for source, target in [
            (m / "out/f", "ebb:/out/f"),
            (m / "out", "ebb:/"),
            ("ebb:/out/f", m / "out/f"),
        ]:
            p = c.ebb("cp", "-r", source, target, ok=False)
            check(p.returncode != 0 and "same file" in p.stderr, f"{source}: {p.stderr}")
        p = c.ebb("cp", "-r", m / "alice", "ebb:/alice/", ok=False)
        check(p.returncode != 0 and "into itself" in p.stderr, p.stderr)
        c.ebb("rm", "-r", "out", inside=["env", "-C", m / "alice"])
        check(not (m / "alice/out").exists() and (m / "out/f").exists(), "the wrong directory")
        with open(m / "out/f", "rb") as old:
            c.ebb("cp", __file__, "ebb:/out/f")
            check(old.read() == data, "the old file is whole, and was not written into")
        check((m / "out/f").read_text() == open(__file__).read(), "the copy has the name")
        check(f"ebb umount {m}" in c.ebb("down").stderr, "`ebb down` names the mount")
