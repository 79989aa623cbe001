"""Mounts of a subdirectory: `ebb mount CLUSTER:/PATH DIR`."""

import errno
import os
import signal
from pathlib import Path

from bad_input import refused
from harness import Cluster, check, cluster, is_running, mount_stats, server_of, slow, wait_for
from mount_options import errno_of
from suites import with_helpers
from users import team


def address_of(c: Cluster) -> str:
    return str(c.status()["voters"][0]["address"])


def crash(m: Path) -> None:
    server = server_of(m)
    os.kill(server, signal.SIGKILL)
    wait_for("the server to die", lambda: not is_running(server))


def test_a_mounted_subdirectory_follows_its_rename_also_through_takeovers() -> None:
    with cluster(nodes=1) as c:
        whole = c.mount("whole")
        (whole / "a/models/v1").mkdir(parents=True)
        (whole / "a/models/weights").write_text("one")
        m = c.mount("m", f"{address_of(c)}:/a/models/")
        check(sorted(os.listdir(m)) == ["v1", "weights"], os.listdir(m))
        check(m.stat().st_ino == (whole / "a/models").stat().st_ino, "the root's inode")
        check(os.readlink(f"/proc/{server_of(m)}/cwd") == "/", "it keeps a directory busy")
        # Each call that names the root.
        (m / "weights").rename(m / "v1/weights")
        (m / "v1/weights").rename(m / "moved")
        os.link(m / "moved", m / "linked")
        os.mkfifo(m / "fifo")
        (m / "link").symlink_to("moved")
        (m / "v1").rmdir()
        os.setxattr(m, "user.note", b"x")
        m.chmod(0o750)
        there = whole / "a/models"
        check(sorted(os.listdir(there)) == ["fifo", "link", "linked", "moved"], os.listdir(there))
        check(os.getxattr(there, "user.note") == b"x" and os.listdir(whole) == ["a"], "elsewhere")
        check(there.stat().st_mode & 0o777 == 0o750, "the chmod went elsewhere")
        for mode in 0o700, 0o755:
            m.stat()
            there.chmod(mode)
            check(m.stat().st_mode & 0o777 == mode, "the kernel has kept the root's attributes")

        there.rename(whole / "old")
        there.mkdir()
        with (m / "log").open("w", buffering=1) as log:
            for step in lambda: None, lambda: crash(m), lambda: c.ebb("mount", "--upgrade", m):
                step()
                print("line", file=log)
                check((m / "link").read_text() == "one", "the mount has left its directory")
        check((whole / "old/log").read_text() == "line\n" * 3 and not os.listdir(there), "writes")


@slow
def test_a_removed_subdirectory_is_empty_until_its_path_is_back() -> None:
    with cluster(nodes=1) as c:
        whole = c.mount("whole")
        there = whole / "models"
        there.mkdir()
        mounts = [c.mount("m", "ebb:/models"), c.mount("free", "-o", "noperm", "ebb:/models")]
        there.rmdir()
        crash(mounts[0])
        (whole / "secrets").mkdir()
        (whole / "secrets/key").touch()
        there.symlink_to("secrets")
        for m in mounts:
            check(os.listdir(m) == [] and errno_of((m / "f").touch) == errno.ENOENT, m)
        there.unlink()
        for look in lambda m: os.listdir(m) == ["f"], lambda m: (m / "f").exists():
            there.mkdir()
            (there / "f").touch()
            check(all(map(look, mounts)), "the new directory doesn't show")
            (there / "f").unlink()
            there.rmdir()
        there.mkdir()
        (mounts[0] / "last").write_text("kept")
        crash(mounts[0])
        check(os.listdir(mounts[0]) == ["last"], "the takeover has gone back to an old directory")

        # All inodes get new numbers.
        c.ebb("down")
        c.up()
        wait_for("the new cluster", lambda: not errno_of((mounts[0] / "last").read_text))


@slow
def test_fstab_run_a_token_and_warm_take_a_subdirectory() -> None:
    with cluster(nodes=1) as c:
        ada, _ = team(c)
        m, table, address = c.dir.parent / "m", c.dir.parent / "fstab", address_of(c)
        m.mkdir()
        job = ["sh", "-c", f"mkdir {m}/d && echo saved > {m}/d/f"]
        ada.ebb("mount", "ebb:/users/ada", m, "--run", *job)
        check(ada.ebb("mount", "ebb:/users", m, "--run", "ls", m).stdout == "ada\n", "her volumes")
        refused(ada.ebb("mount", "ebb:/users/bob", m, ok=False), 1, "token doesn't reach")
        script = f"""
            echo "{address}:/users/ada {m} ebb key_file={c.dir}/key,nofail 0 0" > {table}
            env -i PATH="$PATH" mount -T {table} {m}; mount -a -T {table}
            mount -o remount,ro {m}; cat {m}/d/f; umount {m}
            mount -t ebb {c.dir}:/users/ada/d {m}; cat {m}/f; umount {m}"""
        check(with_helpers(c, script).split() == ["saved"] * 2, "the mounts of mount(8)")
        c.ebb("flush", "--wait")
        m = c.mount("m", "-o", f"cache_dir={c.dir.parent}/cache,warm=/d", "ebb:/users/ada")
        wait_for("the warm", lambda: mount_stats(m)["local_cache"]["stored_bytes"])


def test_a_wrong_source_gets_advice_and_mounts_nothing() -> None:
    with cluster(nodes=1) as c:
        whole, m = c.mount("whole"), c.dir.parent / "m"
        m.mkdir()
        (whole / "d").mkdir()
        (whole / "link").symlink_to("d")
        for arguments, code, advice in [
            (["-o", "allow-other", "s3://bucket/data/"], 2, "ebb up --bucket s3://bucket/data/"),
            (["ebb:/missing"], 1, "ebb mkdir -p /missing"),
            (["ebb:/link"], 1, "the directory's own path"),
            (["ebb:/d/.."], 2, "without `..`"),
            ([f"{address_of(c)}/d"], 2, f"write {address_of(c)}:/d"),
            (["-o", "prefix=d"], 2, "HOST:PORT:/PATH"),
            (["-o", "noprem"], 2, "noperm"),
        ]:
            refused(c.ebb("mount", *arguments, m, ok=False), code, advice)
            check(not m.is_mount(), arguments)
        check(c.status()["session_count"] == 1, c.status()["sessions"])
