"""Full disks: a node's device full of dirty data, and the disk of the metadata server."""

import contextlib
import errno
import hashlib
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import harness
from harness import check, cluster, paused_process, slow, wait_for
from users import volumes
from voters import write_small_files


@slow
def test_more_is_written_than_a_node_holds_long_before_it_is_due():
    """Dirty data goes to S3 when it fills a node, however long `flush_after_ms` is. Writers wait,
    and no write is refused."""
    with cluster(nodes=1, size="256MiB", flush_after_ms=3_600_000) as c:
        m = c.mount()
        began = time.monotonic()
        data = [bytes([i]) * (20 << 20) for i in range(25)]
        for i, d in enumerate(data):
            (m / f"large{i}").write_bytes(d)
        took = time.monotonic() - began
        for i, d in enumerate(data):
            found = (m / f"large{i}").read_bytes()
            check(hashlib.sha256(found).digest() == hashlib.sha256(d).digest(), f"large{i}")
        return f"500 MiB through a node of 256 MiB in {took:.1f} s"


@contextlib.contextmanager
def filled(directory, leave):
    """Fills the disk with another file, except for this many bytes. Yields a function that takes
    the space that has become free since then."""
    filler = Path(directory) / "filler"

    def fill():
        space = os.statvfs(directory)
        if (excess := space.f_bavail * space.f_frsize - leave) > 0:
            with filler.open("ab") as f:
                os.posix_fallocate(f.fileno(), f.tell(), excess)

    try:
        # If the server takes a block meanwhile, the call fails and takes nothing.
        wait_for("the disk to be full", lambda: not refused(fill))
        yield lambda: refused(fill)
    finally:
        filler.unlink(missing_ok=True)


def refused(call):
    """Whether the call fails with ENOSPC."""
    try:
        call()
    except OSError as e:
        check(e.errno == errno.ENOSPC, f"{e}")
        return True
    return False


@contextlib.contextmanager
def small_disk(size):
    with tempfile.TemporaryDirectory(dir=os.environ.get("EBB_E2E_DIR")) as directory:
        subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", directory], check=True
        )
        try:
            yield directory
        finally:
            subprocess.run(["umount", "-l", directory], check=True)


def test_a_full_disk_of_the_metadata_refuses_new_names_and_nothing_else():
    with small_disk("600m") as meta, cluster(start=False) as c:
        c.dir.mkdir()
        (c.dir / "meta").symlink_to(meta)
        c.up()
        m = c.mount()
        for i in range(50):
            (m / f"file{i}").write_text(f"{i}")
        with filled(meta, 100 << 20):
            names = iter(range(10**9))
            wait_for(
                "a new name to be refused",
                lambda: refused(lambda: (m / f"dir{next(names)}").mkdir()),
            )
            check(
                refused(lambda: (m / "new").write_text("")),
                "the new file was refused, so it is not there",
            )
            check(any("ENOSPC" in w for w in c.status()["warnings"]), "`ebb status` says why")
            # Calls that need no new names still work.
            (m / "file0").write_text("changed")
            os.rename(m / "file1", m / "renamed")
            (m / "file2").unlink()
            c.ebb("flush", "/", "--wait")
            check((m / "renamed").read_text() == "1", "a renamed file can be read")
        wait_for(
            "new names to be allowed",
            lambda: not refused(lambda: (m / f"dir{next(names)}").mkdir()),
        )
        # The last free space is taken, too. The server ends, and comes back when there is space.
        before = c.pid("meta")
        # The log's space is allocated in advance, and would last for thousands of changes. With
        # holes in its place, the next changes need space, as on a copy-on-write file system.
        with paused_process(before):
            for segment in Path(meta).glob("log/*.log"):
                subprocess.run(["fallocate", "--dig-holes", segment], check=True)
        with filled(meta, 0) as fill_again:
            moving = subprocess.Popen(
                [harness.EBB, "mv", "ebb:/renamed", "ebb:/moved"], env=c.env()
            )
            touching = moving

            def has_ended():
                # A server that is short of space frees some, and may live on that for long. So this
                # takes that space, too, and gives the server one change after the other.
                nonlocal touching
                fill_again()
                if touching.poll() is not None:
                    touching = subprocess.Popen(["touch", m / "file3"])
                return c.pid("meta") != before

            wait_for("the server to end", has_ended)
        check(touching.wait(timeout=60) == 0, "the last change goes on")
        check(moving.wait(timeout=60) == 0, "a waiting call goes on")
        check((m / "moved").read_text() == "1", "a file that was renamed meanwhile")
        check((m / "file0").read_text() == "changed", "a changed file")
        for i in range(3, 50):
            check((m / f"file{i}").read_text() == f"{i}", f"file{i}")
        (m / "after").write_text("after")


@slow
def test_scratch_files_do_not_fill_the_disk_of_the_metadata():
    """More bytes go through the log than the disk has."""
    with small_disk("400m") as meta, cluster(start=False) as c:
        c.dir.mkdir()
        (c.dir / "meta").symlink_to(meta)
        c.up(nodes=1)
        write_small_files(c.mount() / "scratch", 30_000, 254)


@slow
def test_a_short_disk_of_the_metadata_gets_the_space_of_removed_files_back():
    """Log, snapshot and state have all grown with small files. Only the server can free that space,
    and it gets no more entries than those of the removals."""
    with small_disk("1g") as meta, cluster(start=False) as c:

        def used():
            space = os.statvfs(meta)
            return (space.f_blocks - space.f_bavail) * space.f_frsize

        c.dir.mkdir()
        (c.dir / "meta").symlink_to(meta)
        c.up(nodes=1)
        m = c.mount()
        write_small_files(m / "small", 10_000, 13_000)
        (m / "kept").write_text("kept")
        wait_for("a snapshot", lambda: list(Path(meta).glob("snapshots/*.snapshot")))
        check(used() > 300 << 20, f"the files have taken only {used() >> 20} MiB")
        # The shortage ends at 288 MiB, so the server must free 220 MiB.
        with filled(meta, 68 << 20):
            wait_for("the shortage", lambda: any("ENOSPC" in w for w in c.warnings()))
            shutil.rmtree(m / "small")
            wait_for("new names to be allowed", lambda: not refused((m / "new").touch))
        c.down("--keep")
        c.up()
        check((c.mount() / "kept").read_text() == "kept", "the state is whole after a restart")


@slow
def test_a_quota_limits_the_names_and_bytes_of_a_directory():
    """A quota on a directory with files. A new cluster finds it in the bucket."""
    with cluster() as c:
        m = c.mount()
        team = m / "team"
        team.mkdir()
        for i in range(20):
            (team / f"file{i}").write_bytes(b"x" * 1000)
        c.ebb("volume", "create", "/team", "--bytes", "64MiB", "--names", 31)

        def quota():
            return volumes(c)["/team"]

        check((quota()["names"], quota()["bytes"]) == (21, 20_000), f"{quota()}")

        def exceeded(call):
            try:
                call()
            except OSError as e:
                return e.errno == errno.EDQUOT
            return False

        for i in range(20, 30):
            (team / f"file{i}").write_bytes(b"")
        check(
            exceeded(lambda: (team / "one more").write_bytes(b"")), "the quota allows no more names"
        )
        check(exceeded(lambda: (team / "one more").mkdir()), "the quota allows no more directories")
        (team / "file0").unlink()
        # The writer gets the error from a write, or from the close.
        check(
            exceeded(lambda: (team / "large").write_bytes(b"x" * (200 << 20))),
            "the quota allows no more bytes",
        )
        check(quota()["bytes"] <= 96 << 20, f"{quota()}")
        (team / "large").unlink()
        (team / "small").write_bytes(b"x" * 1000)
        c.forget_all_but_the_bucket(trust_users=True)
        m = c.mount()
        check(len(list((m / "team").iterdir())) == 30, "the directory has its files")
        wait_for(
            "the new cluster to have the quota",
            lambda: quota()["counted"] and quota()["names"] == 31,
        )
        check(
            exceeded(lambda: (m / "team" / "one more").write_bytes(b"")),
            "the new cluster's quota allows no more names",
        )
