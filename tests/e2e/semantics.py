"""The promises of POSIX that docs/use/SEMANTICS.md lists as kept, through real mounts."""

import ctypes
import errno
import mmap
import os
import subprocess

from harness import check, cluster, digest, kill_mount, same, slow
from shared import shared_cluster


def expect(codes, call, what):
    codes = codes if isinstance(codes, tuple) else (codes,)
    try:
        call()
    except OSError as e:
        check(
            e.errno in codes,
            f"{what}: {errno.errorcode[e.errno]} instead of {errno.errorcode[codes[0]]}",
        )
        return
    check(False, f"{what}: succeeded instead of {errno.errorcode[codes[0]]}")


def test_everyday_calls():
    """Create, link, rename, truncate, append, statfs, and files that are used after an unlink, with
    the errors of each."""
    with shared_cluster() as c:
        m = c.mount()
        (m / "d/e").mkdir(parents=True)
        (m / "d/f").write_text("hello")
        fd = os.open(m / "x", os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o640)
        check(os.fstat(fd).st_mode & 0o7777 == 0o640, "mode of a created file")
        expect(errno.EEXIST, lambda: os.open(m / "x", os.O_CREAT | os.O_EXCL), "O_EXCL")
        os.write(fd, b"0123456789")
        os.unlink(m / "x")
        check(os.pread(fd, 10, 0) == b"0123456789", "an unlinked open file lives on")
        os.write(fd, b"more")
        check(os.fstat(fd).st_size == 14, "an unlinked open file can grow")
        check(not os.isatty(fd), "a file is no terminal")
        check(
            "ioctl" not in (c.dir / "log/mount.log").read_text(),
            "the mount logs nothing about the ioctl",
        )
        os.close(fd)
        expect(errno.ENOENT, lambda: os.stat(m / "x"), "it is gone")
        with open(m / "app", "ab") as f:
            f.write(b"one")
        with open(m / "app", "ab") as f:
            f.write(b"two")
        check((m / "app").read_bytes() == b"onetwo", "O_APPEND")
        os.truncate(m / "app", 2)
        os.truncate(m / "app", 5)
        check((m / "app").read_bytes() == b"on\0\0\0", "truncate then extend reads zeros")
        with open(m / "app", "wb"):
            pass
        check((m / "app").stat().st_size == 0, "O_TRUNC")
        expect(errno.ENOTEMPTY, lambda: os.rmdir(m / "d"), "rmdir of a full directory")
        expect(errno.EISDIR, lambda: os.unlink(m / "d"), "unlink of a directory")
        expect(errno.ENOTDIR, lambda: os.listdir(m / "d/f"), "listing a file")
        expect(errno.ENOTDIR, lambda: os.stat(m / "d/f/g"), "a file as a directory")
        expect(errno.ENAMETOOLONG, lambda: os.stat(m / ("n" * 256)), "256 bytes of name")
        (m / ("n" * 255)).write_text("long")
        os.symlink("d/f", m / "s")
        check((m / "s").read_text() == "hello" and os.readlink(m / "s") == "d/f", "symlink")
        os.rename(m / "d/f", m / "app")
        check((m / "app").read_text() == "hello", "rename over an existing file")
        os.rename(m / "d", m / "d2")
        check(sorted(os.listdir(m)) == sorted(["app", "d2", "s", "n" * 255]), "names after rename")
        expect(errno.EINVAL, lambda: os.rename(m / "d2", m / "d2/e/x"), "rename into itself")
        os.chmod(m / "app", 0o4711)
        os.chown(m / "app", 123, 456)
        os.utime(m / "app", ns=(1, 1_234_567_890_123_456_789))
        st = os.stat(m / "app")
        check(
            (st.st_mode & 0o7777, st.st_uid, st.st_gid, st.st_mtime_ns)
            in (
                (0o4711, 123, 456, 1_234_567_890_123_456_789),
                (0o711, 123, 456, 1_234_567_890_123_456_789),
            ),
            f"attributes: {st}",
        )
        sf = os.statvfs(m)
        check(sf.f_blocks > 0 and sf.f_namemax == 255, "statfs")


def test_two_mounts_are_close_to_open_consistent():
    """After one mount has closed a file, the other sees its content at the next open."""
    with shared_cluster() as c:
        a, b = c.mount("a"), c.mount("b")
        for i in range(30):
            (a / "f").write_text(f"version {i}" * (i + 1))
            check((b / "f").read_text() == f"version {i}" * (i + 1), f"round {i}")
            (b / "g").write_text(f"{i}")
            check((a / "g").read_text() == f"{i}", f"round {i}, the other way")
        (a / "dir").mkdir()
        check((b / "dir").is_dir(), "a directory")
        os.rename(a / "f", a / "dir/f2")
        check(sorted(os.listdir(b)) == ["dir", "g"], "the other mount sees the rename at once")


@slow
def test_cold_rename_then_append_keeps_the_file():
    """objcache lost both keys."""
    with cluster() as c:
        c.s5cmd("pipe", "s3://ebb/a/cold", data="cold bytes,")
        m = c.mount()
        os.rename(m / "a/cold", m / "a/renamed")
        for word in ("one,", "two,"):
            with open(m / "a/renamed", "a") as f:
                f.write(word)
            c.ebb("flush", "/", "--wait")
        want = "cold bytes,one,two,"
        check((m / "a/renamed").read_text() == want, "through the mount")
        check(c.bucket_sizes() == {"a/renamed": len(want)}, "in the bucket")
        c.down()
        c.up()
        check((c.mount() / "a/renamed").read_text() == want, "after a start from the bucket alone")


def test_real_programs_run_on_the_mount():
    """git and tar: locks, renames, many small files."""
    with cluster() as c:
        m = c.mount()
        src = c.dir.parent / "src"
        src.mkdir()
        for i in range(300):
            (src / f"f{i}.c").write_text(f"int f{i}(void) {{ return {i}; }}\n" * (i % 40 + 1))
        subprocess.run(
            [
                "tar",
                "-C",
                str(c.dir.parent),
                "--format=posix",
                "-cf",
                str(c.dir.parent / "src.tar"),
                "src",
            ],
            check=True,
        )
        subprocess.run(["tar", "-C", str(m), "-xf", str(c.dir.parent / "src.tar")], check=True)
        same(digest(src), digest(m / "src"), "tar x")
        git = [
            "git",
            "-C",
            str(m / "src"),
            "-c",
            "user.name=t",
            "-c",
            "user.email=t@t",
            "-c",
            "safe.directory=*",
        ]
        for args in (
            ["init", "-q"],
            ["add", "."],
            ["commit", "-qm", "x"],
            ["fsck", "--strict"],
            ["gc", "-q"],
        ):
            subprocess.run(
                [*git, *args], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
            )
        status = subprocess.run(
            [*git, "status", "--porcelain"], check=True, capture_output=True, text=True
        )
        check(status.stdout == "", "git sees its own files unchanged")


class Handle(ctypes.Structure):
    """The struct file_handle of name_to_handle_at(2)."""

    _fields_ = [("bytes", ctypes.c_uint), ("type", ctypes.c_int), ("handle", ctypes.c_ubyte * 128)]


def handle_of(path):
    libc, handle, mount = ctypes.CDLL(None, use_errno=True), Handle(128), ctypes.c_int()
    check(
        libc.name_to_handle_at(-100, bytes(path), ctypes.byref(handle), ctypes.byref(mount), 0)
        == 0,
        f"a handle of {path}",
    )
    return handle


def forget_unused_files():
    """Makes the kernel forget the files."""
    with open("/proc/sys/vm/drop_caches", "w") as f:
        f.write("2")


def opened_by_handle(m, handle):
    """Opens a file by its handle alone, as an NFS server does."""
    libc, mount = ctypes.CDLL(None, use_errno=True), os.open(m, os.O_RDONLY)
    try:
        fd = libc.open_by_handle_at(mount, ctypes.byref(handle), os.O_RDONLY)
        if fd < 0:
            raise OSError(ctypes.get_errno(), "open_by_handle_at")
        return fd
    finally:
        os.close(mount)


def test_a_tmpfile_in_a_set_group_id_directory_has_its_group():
    with shared_cluster() as c:
        d = c.mount() / "d"
        d.mkdir()
        os.chown(d, -1, 4242)
        for mode, group in (0o777, os.getegid()), (0o2777, 4242):
            d.chmod(mode)
            fd = os.open(d, os.O_TMPFILE | os.O_WRONLY, 0o640)
            check(os.fstat(fd).st_gid == group, f"the group in a directory of mode {mode:o}")
            os.link(f"/proc/self/fd/{fd}", d / str(mode), src_dir_fd=fd, follow_symlinks=True)
            os.close(fd)
            check((d / str(mode)).stat().st_gid == group, "the group after the link")


def test_tmpfiles_file_handles_and_inode_numbers():
    """O_TMPFILE and linkat, file handles after the kernel has forgotten the file, and inode numbers
    that JavaScript can represent."""
    with cluster() as c:
        a, b = c.mount("a"), c.mount("b")
        (a / "d").mkdir()
        fd = os.open(a / "d", os.O_TMPFILE | os.O_RDWR, 0o640)
        os.write(fd, b"whole")
        check(os.fstat(fd).st_nlink == 0 and os.listdir(a / "d") == [], "the file has no name")
        # Python follows the link only with a directory argument, which an absolute path ignores.
        os.link(f"/proc/self/fd/{fd}", a / "d/f", src_dir_fd=fd, follow_symlinks=True)
        check(os.stat(b / "d/f").st_mode & 0o7777 == 0o640, "another mount sees the file")
        os.close(fd)
        check((b / "d/f").read_bytes() == b"whole", "another mount reads its content")
        os.close(os.open(a / "d", os.O_TMPFILE | os.O_WRONLY))
        check(os.listdir(b / "d") == ["f"], "the other tmpfile is gone")

        file, directory = handle_of(a / "d/f"), handle_of(a / "d")
        forget_unused_files()
        fd = opened_by_handle(a, file)
        check(os.read(fd, 10) == b"whole", "the file is found by its handle")
        os.close(fd)
        forget_unused_files()
        fd = opened_by_handle(a, directory)
        check(
            os.readlink(f"/proc/self/fd/{fd}") == str(a / "d"),
            "the directory is found by its handle, with its path",
        )
        os.close(fd)
        for i in range(50):
            (a / f"d/n{i}").touch()
        numbers = {p.name: p.stat().st_ino for p in (a / "d").iterdir()}
        check(
            len(set(numbers.values())) == 51 and max(numbers.values()) < 2**53,
            f"the inode numbers are exact in a double: {numbers}",
        )
        same(numbers, {p.name: p.stat().st_ino for p in (b / "d").iterdir()}, "on another mount")
        os.unlink(b / "d/f")
        forget_unused_files()
        expect(errno.ESTALE, lambda: opened_by_handle(a, file), "a removed file")


def test_direct_and_synchronous_files():
    """O_DIRECT doesn't use the kernel's cache, in both directions. Data written with O_SYNC and
    O_DSYNC survives the death of all processes."""
    with cluster() as c:
        m = c.mount()
        page = mmap.mmap(-1, 65536)
        want = os.urandom(5 * 65536)
        direct = os.open(m / "direct", os.O_CREAT | os.O_RDWR | os.O_DIRECT)
        for at in range(0, len(want), len(page)):
            page[:] = want[at : at + len(page)]
            check(
                os.pwritev(direct, [page], at) == len(page), "data that was written with O_DIRECT"
            )
        check((m / "direct").read_bytes() == want, "read through the cache")
        with open(m / "direct", "r+b", buffering=0) as f:
            f.seek(100)
            f.write(b"through the cache")
        check(
            os.preadv(direct, [page], 0) == len(page) and page[100:117] == b"through the cache",
            "data read with O_DIRECT, before any sync",
        )
        os.close(direct)
        kept = {}
        for name, flag in (("sync", os.O_SYNC), ("dsync", os.O_DSYNC)):
            fd = os.open(m / name, os.O_CREAT | os.O_WRONLY | flag)
            for _ in range(3):
                os.write(fd, name.encode() * 1000)
            kept[name] = name.encode() * 3000
        # The file isn't closed, and all processes die, also the mount's.
        for server in c.servers():
            c.kill9(server)
        kill_mount(m)
        # When the mount ends, this call is in flight or hasn't begun.
        expect(
            (errno.ECONNABORTED, errno.ENOTCONN),
            lambda: os.close(fd),
            "a close that nobody answers",
        )
        c.ebb("umount", "--lazy", m)
        c.mounts.clear()
        c.up()
        m = c.mount("again")
        for name, data in kept.items():
            check((m / name).read_bytes() == data, f"the data that {name} wrote")


def test_files_from_the_future_can_be_changed():
    """A modification time may be in the future, set here or by another tool. Later changes must be
    seen all the same."""
    with cluster() as c:
        m = c.mount()
        for name in ("old", "replaced"):
            (m / name).write_bytes(b"a")
            os.utime(m / name, (4e9, 4e9))
        c.ebb("flush", "/", "--wait")
        c.forget_all_but_the_bucket()
        m = c.mount()
        check(os.stat(m / "old").st_mtime == 4e9, "the file keeps its time in the future")
        check(os.stat(m / "old").st_ctime < 3e9, "a change must not set a ctime in the future")
        with open(m / "old", "ab") as f:
            for n in range(2, 5):
                f.write(b"b")
                f.flush()
                os.fsync(f.fileno())
                os.fchmod(f.fileno(), 0o600 + n)
                s = os.fstat(f.fileno())
                check(
                    (s.st_size, s.st_mode & 0o777) == (n, 0o600 + n),
                    f"the times are those of the last change: {s}",
                )
        (m / "new").write_bytes(b"new")
        os.rename(m / "new", m / "replaced")
        check(
            (m / "replaced").read_bytes() == b"new" and os.stat(m / "old").st_size == 4,
            "the whole content",
        )


def test_differences_from_posix_are_as_documented():
    with shared_cluster() as c:
        m, size = c.mount(), 8 << 20
        with open(m / "sparse", "wb") as file:
            file.truncate(size)
            check(os.lseek(file.fileno(), 0, os.SEEK_HOLE) == size, "a hole is shown")
            check(os.lseek(file.fileno(), 5, os.SEEK_DATA) == 5, "a hole is skipped")
        os.utime(m / "sparse", (1000, 2000))
        (m / "sparse").read_bytes()
        seen, system = (m / "sparse").stat(), os.statvfs(m)
        check((seen.st_atime, seen.st_blocks) == (1000, size // 512), seen)
        check(system.f_bavail * system.f_frsize == 1 << 50, system)
        check(system.f_flag & os.ST_NOSUID and system.f_flag & os.ST_NODEV, system)
        expect(errno.EINVAL, lambda: os.mkdir(bytes(m) + b"/\xff"), "a name that isn't UTF-8")


def test_inotify_reports_only_the_changes_through_its_own_mount():
    with shared_cluster() as c:
        m, other, libc, in_create = c.mount(), c.mount("other"), ctypes.CDLL(None), 0x100
        with open(libc.inotify_init(), "rb", buffering=0) as events:
            check(libc.inotify_add_watch(events.fileno(), bytes(m), in_create) > 0, "a watch")
            (other / "theirs").touch()
            check(os.listdir(m) == ["theirs"], "the mount sees the other's file")
            (m / "ours").touch()
            told = events.read(4096)
        check(b"ours" in told and b"theirs" not in told, told)
