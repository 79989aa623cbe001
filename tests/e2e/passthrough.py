"""`-o passthrough` on the real kernel: frozen opens, and the attacks on them (R276, R277).
`client/fuse/src/file_nodes_tests.rs` has the interleavings."""

import collections
import contextlib
import ctypes
import errno
import fcntl
import mmap
import multiprocessing
import os
import random
import shutil
import struct
import subprocess
import time
from pathlib import Path

import harness
import linux
from bad_input import refused
from full import small_disk
from harness import (
    Skipped,
    calls_begun,
    check,
    cluster,
    mount_stats,
    server_of,
    slow,
    supervisor_of,
    wait_for,
)
from locks import is_free
from models import model
from semantics import expect
from supervisor import finish, python, replace_server
from upgrades import previous_program

MIB = 1 << 20
OLD = b"old" + bytes(MIB - 3)
BACKING_OPEN, BACKING_CLOSE, SYS_PIDFD_GETFD = 0x4010E501, 0x4004E502, 438
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p


def stats(m):
    return mount_stats(m)["passthrough"]


def skip_without_passthrough(m):
    """Skips the test if the kernel or the privilege is missing."""
    if (problem := stats(m)["problem"]) and problem.startswith("it needs"):
        raise Skipped(f"passthrough: {problem}")


def options(c, cache=None, size="1GiB"):
    return "-o", f"passthrough,cache_dir={cache or c.dir.parent / 'cache'},cache_size={size}"


def mount(c, name, **cache):
    skip_without_passthrough(m := c.mount(name, *options(c, **cache)))
    return m


def store(c, files):
    """Makes clean files. Returns a mount without a cache."""
    plain = c.mount("plain")
    for name, data in files.items():
        (plain / name).write_bytes(data)
    c.ebb("flush", "--wait")
    return plain


def whole_files(c, files, **cache):
    """Returns a mount without a cache, and one whose cache has the files whole."""
    plain, m = store(c, files), mount(c, "cached", **cache)
    c.ebb("warm", "--local", m)
    return plain, m


def wait_for_lease(m):
    """Only an open under a lease is frozen. A new server process asks for its lease when the
    kernel's attributes from the previous one have expired (R85)."""

    def is_hit():
        before = mount_stats(m)["metadata_hits"]
        m.stat()
        return mount_stats(m)["metadata_hits"] > before

    wait_for("a lease", is_hit)


def open_frozen(path, flags=0):
    before = stats(path.parent)["frozen_opens"]
    file = open(os.open(path, flags), "rb", 0)
    check(stats(path.parent)["frozen_opens"] == before + 1, f"not frozen: {stats(path.parent)}")
    return file


def head(file):
    if isinstance(file, Path):
        with open(file, "rb", 0) as opened:
            return head(opened)
    return os.pread(file.fileno(), 3, 0)


def try_head(file):
    """Returns `None` after ESTALE."""
    try:
        return head(file)
    except OSError as e:
        check(e.errno == errno.ESTALE, e)


def write(path, data=b"new", flags=0):
    with open(os.open(path, os.O_WRONLY | flags), "wb", 0) as file:
        file.write(data)


@contextlib.contextmanager
def mapping(path, size=MIB):
    """The address of a frozen mapping. Unlike Python's, it keeps no descriptor."""
    size, zero = ctypes.c_size_t(size), ctypes.c_long(0)
    with open_frozen(path) as file:
        address = libc.mmap(None, size, mmap.PROT_READ, mmap.MAP_SHARED, file.fileno(), zero)
    try:
        yield address
    finally:
        libc.munmap(ctypes.c_void_p(address), size)


def physical_page(address):
    ctypes.string_at(address, 1)
    with open("/proc/self/pagemap", "rb", 0) as pages:
        entry = os.pread(pages.fileno(), 8, address // mmap.PAGESIZE * 8)
    return struct.unpack("Q", entry)[0] & (1 << 55) - 1


@contextlib.contextmanager
def device_of(m):
    """A copy of the mount's descriptor of /dev/fuse."""
    pid = supervisor_of(m)
    fd = next(fd for fd in Path(f"/proc/{pid}/fd").iterdir() if os.readlink(fd) == "/dev/fuse")
    with open(linux.pidfd_open(pid), "rb", 0) as process:
        copy = libc.syscall(SYS_PIDFD_GETFD, process.fileno(), int(fd.name), 0)
    with open(copy, "rb", 0) as device:
        yield device


def register(device):
    with open(linux.memfd_create("test"), "rb", 0) as file:
        return fcntl.ioctl(device, BACKING_OPEN, bytearray(struct.pack("iIQ", file.fileno(), 0, 0)))


def check_no_backing_id_is_left(m):
    """Asks the kernel, which counts its ids up, and fails the close of an unknown one."""
    wait_for("the last releases", lambda: stats(m)["backing_ids"] == 0)
    with device_of(m) as device:
        last, left = register(device), []
        for number in range(1, last + 1):
            with contextlib.suppress(FileNotFoundError):
                fcntl.ioctl(device, BACKING_CLOSE, struct.pack("I", number))
                left.append(number)
    check(left == [last], f"backing ids are left: {left[:-1]}")


def check_is_outdated(old, what):
    check(os.pread(old.fileno(), 2 * MIB, 0) == OLD, f"{what}: the old descriptor has other bytes")
    # The kernel may keep the old attributes for 30 ms, which fit the old bytes.

    def is_stale():
        try:
            check(os.fstat(old.fileno()).st_size == MIB, f"{what}: a new size with old bytes")
        except OSError as e:
            return e.errno == errno.ESTALE

    wait_for(f"{what}: ESTALE from fstat", is_stale)
    expect(errno.ESTALE, lambda: fcntl.flock(old, fcntl.LOCK_SH), f"{what}: a lock")


def test_a_new_mounts_first_open_is_frozen_and_two_mounts_map_the_same_page():
    data, name = model(1, 17 * MIB), "model.safetensors"
    with cluster(nodes=1) as c:
        program = Path(shutil.which("true")).read_bytes() + bytes(MIB)
        plain = store(c, {name: data, "true": program, "small": b"small"})
        (plain / "true").chmod(0o755)
        c.ebb("flush", "--wait")
        c.ebb("warm", "--local", a := mount(c, "a"))
        b = mount(c, "b")
        with mapping(b / name, len(data)) as first, mapping(a / name) as second:
            check(ctypes.string_at(first, len(data)) == data, "wrong bytes")
            check(physical_page(first) == physical_page(second) != 0, "two copies in memory")
        with open_frozen(b / name) as file, open_frozen(b / name, os.O_DIRECT) as direct:
            check(file.read() == data and file.seek(0, os.SEEK_END) == len(data), "wrong bytes")
            check(direct.readinto(page := mmap.mmap(-1, 4096)) and page[:] == data[:4096], "direct")
            fcntl.flock(file, fcntl.LOCK_SH)
            check(not is_free(plain / name), "another mount misses a frozen reader's lock")
        subprocess.run([b / "true"], check=True)
        seen = mount_stats(b)
        check(calls_begun(b, "read") == seen["node_reads"]["count"] == 0, seen)
        check(seen["local_cache"]["hits"] == seen["passthrough"]["refusals"] == 0, seen)
        check((b / "small").read_bytes() == b"small", "a small file")
        check("passthrough     4 opens" in c.ebb("stats", b).stdout, c.ebb("stats", b).stdout)
        check_no_backing_id_is_left(b)


def test_after_each_kind_of_change_a_frozen_reader_keeps_its_bytes_and_the_next_open_is_new():
    with cluster(nodes=1) as c:

        def replace(path):
            c.s5cmd("pipe", f"s3://ebb/{path.name}", data="new")
            wait_for("the new object", lambda: head(path) == b"new")

        changes = {
            "write": (write, b"new" + OLD[3:]),
            "append": (lambda path: write(path, flags=os.O_APPEND), OLD + b"new"),
            "trunc": (lambda path: write(path, flags=os.O_TRUNC | os.O_CREAT), b"new"),
            "truncate": (lambda path: os.truncate(path, 1), b"o"),
            "remote": (lambda path: write(plain / path.name, flags=os.O_APPEND), OLD + b"new"),
            "replace": (replace, b"new"),
        }
        plain, m = whole_files(c, dict.fromkeys([*changes, "unsynced", "mapped"], OLD))
        for name, (change, new) in changes.items():
            with open_frozen(m / name) as old:
                number = os.fstat(old.fileno()).st_ino
                change(m / name)
                now = (m / name).stat()
                check((now.st_ino, now.st_size) == (number, len(new)), f"{name}: {now}")
                check((m / name).read_bytes() == new, f"{name}: old bytes")
                check_is_outdated(old, name)
                check(is_free(plain / name), f"{name}: a refused lock is held")
        with open_frozen(m / "unsynced") as old, open(m / "unsynced", "r+b", 0) as writer:
            writer.write(b"new")
            expect(errno.ESTALE, lambda: os.fstat(old.fileno()), "fstat after an unsynced write")
            check(head(m / "unsynced") == b"new", "a mount misses its own write")
        with mapping(m / "mapped") as address:
            write(m / "mapped")
            check((ctypes.string_at(address, 3), head(m / "mapped")) == (b"old", b"new"), "mapped")
        check_no_backing_id_is_left(m)


def test_a_frozen_program_runs_on_after_a_truncate():
    with cluster(nodes=1) as c:
        plain = store(c, {"cat": Path(shutil.which("cat")).read_bytes() + bytes(MIB)})
        (plain / "cat").chmod(0o755)
        c.ebb("flush", "--wait")
        c.ebb("warm", "--local", m := mount(c, "cached"))
        program = subprocess.Popen([m / "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        check(stats(m)["frozen_opens"] == 1, stats(m))
        os.close(os.open(m / "cat", os.O_RDONLY | os.O_TRUNC))
        check((plain / "cat").read_bytes() == b"", "the file has bytes")
        check(program.communicate(b"on")[0] == b"on" and program.returncode == 0, "it has died")


TRUNCATE_BY_DESCRIPTOR = """
path = f"/proc/self/fd/{os.open(sys.argv[1], os.O_RDONLY)}"
wait()
os.open(path, os.O_WRONLY | os.O_TRUNC)
"""


@slow
def test_a_takeover_completes_the_truncate_of_a_replaced_object():
    """The new server process doesn't know that the open is the repeat after an ESTALE (R134)."""
    harness.need_linux_6_9("the repeat of an open")
    with cluster(nodes=1) as c:
        plain, m = store(c, {"f": b"old"}), mount(c, "cached")
        program = python(TRUNCATE_BY_DESCRIPTOR, m / "f")
        c.s5cmd("pipe", "s3://ebb/f", data="new")
        wait_for("the new object", lambda: head(m / "f") == head(plain / "f") == b"new")
        with open(plain / "f", "rb", 0) as file:
            os.fstat(file.fileno())
            repeat = calls_begun(m, "open") + 2
            # The leader applies the truncate, but its reply waits for the other mount's lease.
            with harness.paused_process(server_of(plain)):
                print(file=program.stdin, flush=True)
                wait_for("the repeat", lambda: calls_begun(m, "open") >= repeat)
                replace_server(m)
            finish(program)
            check(os.fstat(file.fileno()).st_size == 0, "the file has bytes")


def test_all_names_of_a_frozen_file_show_a_change_and_a_new_name_is_none():
    with cluster(nodes=1) as c:
        plain = store(c, {"f": OLD, "moved": OLD})
        os.link(plain / "f", plain / "link")
        c.ebb("flush", "--wait")
        c.ebb("warm", "--local", m := mount(c, "cached"))
        with open_frozen(m / "f") as old, open_frozen(m / "link") as other:
            check(stats(m)["backing_ids"] == 1, stats(m))
            (m / "link").stat()
            write(m / "f", flags=os.O_APPEND)
            check((m / "link").stat().st_size == MIB + 3, "the other name has the old size")
            check((m / "link").read_bytes() == OLD + b"new", "the other name has the old bytes")
            check_is_outdated(old, "the first name")
            check_is_outdated(other, "the other name")
        with open_frozen(m / "moved") as old:
            (m / "moved").chmod(0o600)
            os.link(m / "moved", m / "second")
            (m / "moved").rename(m / "third")
            (m / "second").unlink()
            (m / "third").unlink()
            check(os.fstat(old.fileno()).st_nlink == 0 and head(old) == b"old", "it is outdated")
        check_no_backing_id_is_left(m)


def test_a_writers_repeat_succeeds_although_its_path_now_leads_to_another_frozen_file():
    """A link outside of the mount stands for a rename, which a paused server couldn't answer."""
    with cluster(nodes=1) as c:
        _, m = whole_files(c, {"first": OLD, "second": OLD})
        (link := c.dir.parent / "link").symlink_to(m / "first")
        command = ["sh", "-c", 'read go; printf new 1<> "$0"', link]
        writer = subprocess.Popen(command, stdin=subprocess.PIPE)
        with open_frozen(m / "first"), open_frozen(m / "second") as second:
            with harness.paused_process(server_of(m)):
                writer.stdin.close()
                wait_for("its first request", lambda: harness.waits_for_mount(writer))
                link.unlink()
                link.symlink_to(m / "second")
            check(writer.wait() == 0, "the writer has got an error")
            check((head(m / "first"), head(m / "second")) == (b"old", b"new"), "wrong bytes")
            check_is_outdated(second, "the second file")


def test_a_file_with_an_ordinary_open_is_not_frozen_and_a_waiting_lock_sees_a_change():
    with cluster(nodes=1) as c:
        plain, m = store(c, {"f": OLD, "locked": OLD}), mount(c, "cached")
        with open(m / "f", "rb", 0):
            c.ebb("warm", "--local", m)
            check(head(m / "f") == b"old" and stats(m)["frozen_opens"] == 0, stats(m))
        with open_frozen(m / "locked") as old, open(plain / "locked", "r+b", 0) as writer:
            fcntl.flock(writer, fcntl.LOCK_EX)
            command = ["flock", "--shared", str(old.fileno())]
            env = os.environ | {"LC_ALL": "C"}
            waiter = subprocess.Popen(
                command, pass_fds=[old.fileno()], stderr=subprocess.PIPE, env=env
            )
            wait_for("the request for the lock", lambda: calls_begun(m, "setlk"))
            writer.write(b"new")
            fcntl.flock(writer, fcntl.LOCK_UN)
            check(b"Stale" in waiter.communicate()[1], "a lock was granted over old bytes")


def test_a_frozen_descriptor_gets_no_lock_on_a_dirty_file_after_a_takeover():
    """An open for writing recalls no lease, and an inherited frozen open has no grant."""
    with cluster(nodes=1) as c:
        plain, m = whole_files(c, {"f": OLD})
        with open_frozen(m / "f") as old:
            # The first lock gets a handle, which after the takeover would bring a grant.
            fcntl.flock(old, fcntl.LOCK_SH)
            replace_server(m)
            fcntl.flock(old, fcntl.LOCK_SH)
            fcntl.flock(old, fcntl.LOCK_UN)
            os.fstat(old.fileno())
            with open(plain / "f", "r+b", 0):
                expect(errno.ESTALE, lambda: fcntl.flock(old, fcntl.LOCK_SH), "a lock")


def test_a_refused_lock_of_a_frozen_descriptor_ends_no_earlier_one():
    with cluster(nodes=1) as c:
        plain, m = whole_files(c, {"f": OLD})
        with open_frozen(m / "f") as old:
            fcntl.lockf(old, fcntl.LOCK_SH, 100)
            with open(plain / "f", "r+b", 0) as writer:
                expect(errno.ESTALE, lambda: fcntl.lockf(old, fcntl.LOCK_SH, 150, 50), "a lock")
                mode = fcntl.LOCK_EX | fcntl.LOCK_NB
                expect(errno.EAGAIN, lambda: fcntl.lockf(writer, mode, 50, 50), "the first lock")
                fcntl.lockf(writer, mode, 100, 100)


@slow
def test_with_the_option_an_ordinary_open_of_a_replaced_object_never_gets_the_new_bytes():
    with cluster(nodes=1) as c:
        store(c, {"f": b"old"})
        m = mount(c, "cached")
        with open(m / "f", "rb", 0) as old:
            c.s5cmd("pipe", "s3://ebb/f", data="new")
            wait_for("the new object", lambda: head(m / "f") == b"new")
            # The open has stored the old bytes in the kernel (R135). They last for a moment.
            wait_for("the end of the old bytes", lambda: try_head(old) != b"old")
            for _ in range(2):
                with open(m / "f", "rb", 0) as new:
                    check(head(new) == b"new", "old bytes")
                    expect(errno.ESTALE, lambda: fcntl.flock(old, fcntl.LOCK_SH), "a lock")
                    expect(errno.ESTALE, lambda: head(old), "a read of the replaced object")
                replace_server(m)


@slow
def test_a_pinned_node_follows_a_change_after_the_pause_and_keeps_no_old_pages():
    """A bind mount of one file stays with its node, as a descriptor with O_PATH does."""
    with cluster(nodes=1) as c, contextlib.ExitStack() as stack:
        plain, m = whole_files(c, {"tries": OLD, "pages": OLD})

        def pin(name):
            stack.callback(os.close, fd := os.open(m / name, os.O_PATH))
            return Path(f"/proc/self/fd/{fd}")

        with open_frozen(m / "pages"):
            write(m / "pages", b"one")
            check(head(second_node := pin("pages")) == b"one", "old bytes")
        with open_frozen(m / "tries"):
            first_node = pin("tries")
            write(plain / "tries")
            check(try_head(first_node) is None, "a frozen node is opened after a change")
        check(wait_for("the pinned node", lambda: try_head(first_node)) == b"new", "old bytes")

        def has_left_second_node():
            return (m / "pages").stat() and os.readlink(second_node).endswith("(deleted)")

        wait_for("the file's return to its first node", has_left_second_node)
        with open(plain / "pages", "r+b", 0) as writer:
            writer.write(b"two")
            os.fsync(writer.fileno())
            check(head(m / "pages") == b"two", "old bytes")
            check(wait_for("that node", lambda: try_head(second_node)) == b"two", "old pages")


def test_frozen_opens_outlive_the_server_in_each_state():
    names = "same", "changed", "beside", "closed", "later"
    with cluster(nodes=1) as c:
        plain, m = whole_files(c, dict.fromkeys(names, OLD))
        same, changed, beside, closed = (open_frozen(m / name) for name in names[:4])
        write(plain / "changed")
        writer = open(m / "beside", "r+b", 0)
        with device_of(m) as device:
            register(device)  # As a server does just before its death.
        with harness.paused_process(server_of(m)):
            check(head(same) == b"old", "a read needs the server")
        for _ in range(2):
            replace_server(m)
        check(head(m / "same") == b"old" and stats(m)["backing_ids"] == 4, stats(m))
        closed.close()
        open_frozen(m / "same").close()
        wait_for_lease(m)
        open_frozen(m / "later").close()
        check(head(m / "changed") == b"new", "old bytes")
        writer.write(b"new")
        check(head(m / "beside") == b"new", "a reader misses the writer beside it")
        write(m / "same")
        check(head(m / "same") == b"new", "old bytes")
        replace_server(m)
        for old in same, changed, beside:
            check_is_outdated(old, "after a takeover")
            old.close()
        writer.close()
        check_no_backing_id_is_left(m)


def meet(m, is_writer, versions, step, results):
    """Opens the file of the present step again and again. A writer lets readers come first."""
    seen, kept = collections.Counter(), collections.deque()
    while (n := step.value) < len(versions):
        try:
            if is_writer:
                time.sleep(random.random() / 10)
                write(m / str(n), struct.pack("q", versions[n] + 1))
                versions[n] += 1
            else:
                least = versions[n]
                kept.append(os.open(m / str(n), os.O_RDONLY))
                if struct.unpack("q", os.pread(kept[-1], 8, 0))[0] < least:
                    seen["old bytes"] += 1
                while len(kept) > random.choice([0, 0, 3]):
                    os.close(kept.popleft())
            seen["opens"] += 1
        except OSError as e:
            seen[errno.errorcode[e.errno]] += 1
    results.put(seen)


@slow
def test_a_crowd_of_readers_and_a_writer_gets_no_error_and_no_old_byte_under_kills():
    count, fork = 40, multiprocessing.get_context("fork")
    with cluster(nodes=1) as c:
        _, m = whole_files(c, {str(n): bytes(MIB) for n in range(count)})
        versions, step, results = fork.RawArray("q", count), fork.RawValue("q"), fork.SimpleQueue()
        crowd = [
            fork.Process(target=meet, args=(m, n == 0, versions, step, results), daemon=True)
            for n in range(5)
        ]
        seen = collections.Counter()
        for process in crowd:
            process.start()
        for n in range(count):
            if n % 5 == 4:
                seen.update({name: stats(m)[name] for name in ("frozen_opens", "refusals")})
                replace_server(m)
            wait_for("a write", lambda n=n: versions[n] or not results.empty(), pause=0.002)
            step.value += 1
        for _ in crowd:
            seen += results.get()
        for process in crowd:
            process.join()
        check(set(seen) == {"opens", "frozen_opens", "refusals"}, seen)
        check_no_backing_id_is_left(m)
        return str(dict(seen))


def test_a_mapping_outlives_a_cache_that_is_full_or_cleared():
    files = {name: os.urandom(5 * MIB) for name in "abcd"}
    with cluster(nodes=1) as c, small_disk("16m") as disk:
        store(c, files)
        m = mount(c, "cached", cache=disk, size="16MiB")
        c.ebb("warm", "--local", m / "a")
        c.ebb("warm", "--local", m / "b")
        with mapping(m / "a", 5 * MIB) as address, open_frozen(m / "b") as file:

            def check_all(what):
                check({name: (m / name).read_bytes() for name in files} == files, what)
                check(ctypes.string_at(address, 5 * MIB) == files["a"], f"{what}: the mapping")
                check(os.pread(file.fileno(), 6 * MIB, 0) == files["b"], f"{what}: the descriptor")

            for name in "cd":
                c.ebb("warm", "--local", m / name, ok=False)
            check_all("a full cache")
            c.ebb("cache", "clear", "--local", disk)
            check_all("a cleared cache")
        check_no_backing_id_is_left(m)


def test_a_whole_file_that_is_damaged_in_the_cache_is_not_frozen_until_a_warm_repairs_it():
    with cluster(nodes=1) as c:
        _, m = whole_files(c, {"f": OLD})
        write(next((c.dir.parent / "cache").glob("*/*.sums")).with_suffix(""), b"bad")
        check(head(m / "f") == b"old" and stats(m)["frozen_opens"] == 0, "damage was passed on")
        c.ebb("warm", "--local", m)
        wait_for("a frozen open", lambda: head(m / "f") == b"old" and stats(m)["frozen_opens"])


def check_works_as_before(c, m, why):
    c.ebb("warm", "--local", m)
    for _ in range(3):
        check((m / "f").read_bytes() == OLD, f"{why}: wrong bytes")
    check(stats(m)["frozen_opens"] == 0 and why in c.ebb("stats", m).stdout, stats(m))
    log = Path(f"/proc/{server_of(m)}/fd/2").read_text()
    check(log.count("passthrough has no effect") == log.count(why) == 1, log)


def test_with_a_cache_on_overlayfs_a_mount_works_and_one_line_says_why():
    with cluster(nodes=1) as c, small_disk("16m") as disk:
        store(c, {"f": OLD})
        lower, upper, work, overlay = paths = [Path(disk, name) for name in "abcd"]
        for path in paths:
            path.mkdir()
        layers = f"lowerdir={lower},upperdir={upper},workdir={work}"
        subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, overlay], check=True)
        check_works_as_before(c, mount(c, "cached", cache=overlay), "overlayfs")


@contextlib.contextmanager
def passed_device(c):
    """Mounts /dev/fuse. Yields the mount, and a function that replaces its server."""
    (m := c.dir.parent / "passed").mkdir()
    device, journal = os.open("/dev/fuse", os.O_RDWR), linux.memfd_create("journal")
    text = f"fd={device},rootmode=40000,user_id=0,group_id=0,default_permissions"
    check(libc.mount(b"ebb", bytes(m), b"fuse.ebb", 0, text.encode()) == 0, "mount")
    c.mounts.append(m)
    servers = []

    def serve(*words, before=(), fds=(device, journal)):
        for server in servers[-1:]:
            server.terminate()
            server.wait()
        command = [*before, harness.EBB, "mount", "--fd", ",".join(map(str, fds)), *words, m]
        with open(c.dir.parent / f"server-{len(servers)}.log", "w") as log:
            servers.append(subprocess.Popen(command, env=c.env(), pass_fds=fds, stderr=log))
        os.statvfs(m)

    try:
        yield m, serve, device
    finally:
        os.close(device)
        os.close(journal)


def test_without_the_privilege_or_the_journal_a_mount_works_and_one_line_says_why():
    with cluster(nodes=1) as c, passed_device(c) as (m, serve, device):
        store(c, {"f": OLD})
        serve(*options(c), before=["setpriv", "--bounding-set=-sys_admin"])
        if "Linux 6.9" in stats(m)["problem"]:
            skip_without_passthrough(m)
        check_works_as_before(c, m, "CAP_SYS_ADMIN")
        serve(*options(c), fds=[device])
        check_works_as_before(c, m, "journal was lost")


def test_a_server_without_the_option_takes_frozen_opens_over():
    with cluster(nodes=1) as c, passed_device(c) as (m, serve, _):
        store(c, {"f": OLD})
        serve(*options(c))
        skip_without_passthrough(m)
        c.ebb("warm", "--local", m)
        code = "fd = os.open(sys.argv[1], os.O_RDONLY); wait(); print(os.read(fd, 3).decode())"
        reader = python(code, m / "f")
        check(stats(m)["frozen_opens"] == 1, stats(m))
        serve()
        check(head(m / "f") == b"old", "wrong bytes")
        write(m / "f")
        check((head(m / "f"), finish(reader)) == (b"new", "old"), "wrong bytes")
        check_no_backing_id_is_left(m)


def test_passthrough_is_refused_without_a_cache_and_with_local_locks():
    with cluster(start=False) as c:
        at = c.dir.parent
        refused(c.ebb("mount", "-o", "passthrough", at, ok=False), 2, "add cache_dir")
        refused(c.ebb("mount", *options(c), "-o", "local_locks", at, ok=False), 2, "local_locks")


@slow
def test_a_refused_rollback_changes_nothing_for_a_frozen_open():
    old_program = previous_program()
    with cluster(nodes=1) as c:
        _, m = whole_files(c, {"f": OLD})
        with open_frozen(m / "f") as old:
            server, command = server_of(m), [old_program, "mount", "--upgrade", m]
            said = subprocess.run(command, env=c.env(), text=True, capture_output=True)
            check(said.returncode != 0 and server_of(m) == server, said)
            write(m / "f")
            check(head(m / "f") == b"new", "old bytes")
            check_is_outdated(old, "after the refusal")
