"""Extended attributes through mounts, and wherever a file goes: S3, zero nodes, a dump, a new
cluster (docs/use/SEMANTICS.md)."""

import errno
import json
import os
import shutil
import subprocess

from harness import Skipped, check, cluster, same, slow, wait_for
from shared import shared_cluster

BINARY = bytes(range(256))
# The most bytes of a file's attributes, as text in its object's metadata.
XATTRS_BYTES_MAX = 1500


def number(call, *args, **kw):
    """The errno of a call; 0 if it succeeds."""
    try:
        call(*args, **kw)
    except OSError as e:
        return e.errno
    return 0


def all_of(path):
    """All attributes of a path. Doesn't follow symbolic links."""
    names = sorted(os.listxattr(path, follow_symlinks=False))
    return {name: os.getxattr(path, name, follow_symlinks=False) for name in names}


def tree(root):
    """Attributes and modes of everything below a directory, by path."""
    found = {}
    for top, dirs, files in os.walk(root):
        for path in [top] + [os.path.join(top, n) for n in files + dirs]:
            mode = os.lstat(path).st_mode
            found[os.path.relpath(path, root)] = (mode, all_of(path))
    return found


def fill(root):
    """A small tree in which most files have attributes."""
    (root / "d" / "empty").mkdir(parents=True)
    (root / "d" / "f").write_bytes(b"data" * 1000)
    (root / "none").write_bytes(b"x")
    os.symlink("d/f", root / "l")
    os.setxattr(root / "d", "user.dir", b"of a directory")
    os.setxattr(root / "d" / "empty", b"user.\xff name, with=all:of%it", BINARY)
    os.setxattr(root / "d" / "f", "user.text", "plain, nearly: ä".encode())
    os.setxattr(root / "d" / "f", "user.nothing", b"")
    os.setxattr(root / "d" / "f", "trusted.t", b"\0")
    os.setxattr(root / "l", "trusted.of-a-link", b"1", follow_symlinks=False)


def test_calls_answer_as_linux_says():
    with shared_cluster() as c:
        m = c.mount()
        f = m / "f"
        f.write_bytes(b"data")
        before = os.stat(f)
        check(os.listxattr(f) == [], "none")
        check(number(os.getxattr, f, "user.a") == errno.ENODATA, "ENODATA of get")
        check(number(os.removexattr, f, "user.a") == errno.ENODATA, "ENODATA of remove")
        check(
            number(os.setxattr, f, "user.a", b"1", os.XATTR_REPLACE) == errno.ENODATA,
            "XATTR_REPLACE without an attribute",
        )
        os.setxattr(f, "user.a", BINARY, os.XATTR_CREATE)
        check(
            number(os.setxattr, f, "user.a", b"1", os.XATTR_CREATE) == errno.EEXIST,
            "XATTR_CREATE with an existing attribute",
        )
        check(os.getxattr(f, "user.a") == BINARY, "every byte is kept")
        os.setxattr(f, "user.a", b"", os.XATTR_REPLACE)
        check(all_of(f) == {"user.a": b""}, "an empty value")
        check(
            os.stat(f).st_ctime_ns > before.st_ctime_ns
            and os.stat(f).st_mtime_ns == before.st_mtime_ns,
            "the ctime has changed",
        )
        check(
            number(os.setxattr, f, "user." + "n" * 251, b"") == errno.ERANGE, "a name of 256 bytes"
        )
        check(
            number(os.setxattr, f, "user.a", b"1" * 65537) == errno.E2BIG,
            "a value of more than 64 KiB",
        )
        check(
            number(os.setxattr, f, "user.a", os.urandom(4096)) == errno.ENOSPC,
            "more than an object's metadata has room for",
        )
        check(
            number(os.setxattr, f, "nonsense", b"") == errno.EOPNOTSUPP,
            "a name without a name space",
        )
        check(
            number(os.setxattr, f, "system.posix_acl_access", b"\2\0\0\0")
            in (errno.EOPNOTSUPP, errno.EINVAL),
            "no ACLs",
        )
        check(
            number(os.getxattr, f, "system.posix_acl_access") in (errno.EOPNOTSUPP, errno.ENODATA),
            "a path without attributes",
        )
        check(all_of(f) == {"user.a": b""}, "a refused call changes nothing")
        free_bytes = XATTRS_BYTES_MAX - len("user.a=,user.b=")
        os.setxattr(f, "user.b", b"b" * free_bytes)
        check(
            number(os.setxattr, f, "user.b", b"b" * (free_bytes + 1)) == errno.ENOSPC,
            "all available bytes can be used",
        )
        # A request for the size, and a buffer that is too short.
        probe = (
            "import ctypes, sys; b = ctypes.create_string_buffer(9); g = ctypes.CDLL(None, use_errno=True).getxattr\n"
            "p = sys.argv[1].encode(); sizes = [g(p, b'user.b', None, 0), g(p, b'user.b', b, 9), ctypes.get_errno()]; print(*sizes)"
        )
        said = subprocess.run(
            ["python3", "-c", probe, f], text=True, stdout=subprocess.PIPE, check=True
        ).stdout.split()
        check(said == [str(free_bytes), "-1", str(errno.ERANGE)], f"sizes: {said}")
        os.removexattr(f, "user.b")
        # While the file is open and written, and after it was unlinked.
        with f.open("r+b") as open_file:
            open_file.write(b"more")
            os.setxattr(open_file.fileno(), "user.a", b"fd")
            f.unlink()
            check(os.getxattr(open_file.fileno(), "user.a") == b"fd", "an unlinked file keeps them")
        os.symlink("f", m / "l")
        check(
            number(os.setxattr, m / "l", "user.a", b"", follow_symlinks=False) == errno.EPERM,
            "symbolic links have no user attributes",
        )
        # Users other than root: the file's mode decides, and lists don't show trusted attributes.
        f.write_bytes(b"mine")
        os.setxattr(f, "trusted.secret", b"1")
        os.setxattr(f, "user.shown", b"1")
        other = "import os, sys\nos.setuid(4711)\nnames = os.listxattr(sys.argv[1])\ntry: os.setxattr(sys.argv[1], 'user.x', b'')\nexcept PermissionError: names.append('EACCES')\nprint(*names)"
        said = subprocess.run(
            ["python3", "-c", other, f.name], cwd=m, text=True, stdout=subprocess.PIPE, check=True
        ).stdout.split()
        check(said == ["user.shown", "EACCES"], f"another user: {said}")


@slow
def test_they_go_wherever_a_file_goes():
    """The attributes survive S3, zero nodes, a restart, a dump, and a new cluster that has only the
    bucket."""
    with cluster() as c:
        m = c.mount()
        fill(m)
        # A file is renamed, and later a directory with everything in it.
        os.rename(m / "none", m / "named")
        os.setxattr(m / "named", "user.late", b"after the rename")
        want = tree(m)
        check(
            len([1 for _, xattrs in want.values() if xattrs]) == 5,
            f"five paths have attributes: {want}",
        )
        other = c.mount("other")
        same(want, tree(other), "another mount sees them")
        c.ebb("flush", "/", "--wait")
        os.rename(m / "d", m / "moved")
        want = tree(m)
        c.ebb("flush", "/", "--wait")
        c.ebb("scale", 0, "--wait")
        c.ebb("scale", 2, "--wait")
        same(want, tree(m), "after scale 0 and 2")
        # One attribute is removed and one is changed. Nobody runs `ebb flush`.
        os.removexattr(m / "moved" / "f", "user.text")
        os.setxattr(m / "moved", "user.dir", b"another")
        want = tree(m)
        dump = c.dir.parent / "names.dump"
        c.ebb("meta", "dump", dump)
        records = [json.loads(line) for line in dump.read_text().splitlines()]
        said = {r["path"]: r["xattrs"] for r in records if r.get("xattrs")}
        check(said["moved"] == "user.dir=another" and len(said) == 5, f"the dump: {said}")
        killed = c.kill9("meta")
        wait_for("the metadata server to be back", lambda: c.pid("meta") not in (None, killed))
        same(want, tree(m), "after the metadata server was killed")
        c.down()
        for entry in c.dir.iterdir():
            if entry.name != "s3":
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        c.up()
        m = c.mount()
        same(want, tree(m), "after everything but the bucket was wiped")
        return f"{len(want)} entries"


def test_a_dump_brings_them_back():
    with cluster() as c:
        m = c.mount()
        fill(m)
        c.ebb("flush", "/", "--wait")
        os.setxattr(m / "none", "user.dirty", b"not in S3")
        want = tree(m)
        dump = c.dir.parent / "names.dump"
        c.ebb("meta", "dump", dump)
        c.umount_all()
        c.ebb("down")
        for entry in c.dir.iterdir():
            if entry.name != "s3":
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        c.up()
        c.ebb("meta", "load", dump)
        same(want, tree(c.mount()), "after the load")


def test_copies_keep_them():
    """cp -a and rsync -X, in and out. A mount with leases sees changes at once."""
    with cluster() as c:
        m, other = c.mount(), c.mount("other")
        (m / "a").mkdir()
        fill(m / "a")
        want = tree(m / "a")
        subprocess.run(["cp", "-a", m / "a", m / "b"], check=True)
        same(want, tree(m / "b"), "cp -a within the mount")
        tools = ["cp -a"]
        if shutil.which("rsync"):
            subprocess.run(["rsync", "-aX", f"{m}/a/", f"{m}/c/"], check=True)
            same(want, tree(m / "c"), "rsync -X within the mount")
            tools.append("rsync -X")
        for n in range(20):
            os.setxattr(m / "a" / "none", "user.n", b"%d" % n)
            check(
                os.getxattr(other / "a" / "none", "user.n") == b"%d" % n,
                "the other mount sees it at once",
            )
            os.removexattr(other / "a" / "none", "user.n")
            check(os.listxattr(other / "a" / "none") == [], "the mount sees its own change")
        (other / "new").write_bytes(b"")
        check(os.listxattr(m / "new") == [], "none")
        os.setxattr(other / "new", "user.n", b"")
        check(
            os.listxattr(m / "new") == ["user.n"],
            "a mount that remembered that there are none sees the new one",
        )
        return ", ".join(tools)


def test_each_kind_of_write_clears_the_capabilities_of_a_file():
    if os.geteuid():
        raise Skipped("capabilities need root")
    may_bind_low_ports = bytes.fromhex("01000002" + "00040000" + "00" * 12)
    with cluster(nodes=1) as c:
        path = c.mount() / "program"
        for flags in os.O_CREAT | os.O_WRONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR:
            fd = os.open(path, flags)
            os.write(fd, b"old")
            os.setxattr(fd, "security.capability", may_bind_low_ports)
            os.write(fd, b"new")
            os.close(fd)
            check(not os.listxattr(path), f"they stay after a write with the flags {flags:o}")
