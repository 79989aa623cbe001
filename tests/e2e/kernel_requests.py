"""What a small file costs between the kernel and a mount, and that the savings show no wrong
byte."""

import collections
import contextlib
import fcntl
import json
import mmap
import multiprocessing
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from ctypes import CDLL, c_int64, create_string_buffer, get_errno
from pathlib import Path

from harness import (
    KERNEL_VERSION,
    Skipped,
    alone,
    also_delegated,
    calls_begun,
    check,
    cluster,
    directory,
    large,
    mount_stats,
    options_in_table,
    paused_process,
    server_of,
    slow,
    wait_for,
)
from shared import shared_cluster
from small_files import archive, grep

MIB, PAGE = 1 << 20, mmap.PAGESIZE
LIBC = CDLL(None, use_errno=True)


def requests(m):
    return collections.Counter({k: v["count"] for k, v in mount_stats(m)["calls"].items()})


@contextlib.contextmanager
def traced(m, log, *options):
    """Writes the system calls of a mount's server to `log`."""
    if not shutil.which("strace"):
        raise Skipped("strace is missing")
    command = ["strace", "-fy", *options, "-o", log, "-p", str(server_of(m))]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as tracer:
        try:
            check(b"attached" in tracer.stderr.readline(), "strace has failed")
            yield
        finally:
            tracer.terminate()


def getattrs_per_create(m):
    """Linux 6.18 forgets a directory's mode at each create, and asks again for its next check of
    permissions. Linux 7.3 doesn't. The versions in between are not measured."""
    checks_modes = "default_permissions" in options_in_table(m)
    return 1 if checks_modes and KERNEL_VERSION < (7, 3) else 0


def count_requests(repeats_per_s):
    """The kernel asks for the names and attributes of a path again after 20 and 30 ms. So a slow
    machine sends more requests. Up to `repeats_per_s` of these don't count."""
    files, said = 2000, []
    with cluster(nodes=1) as c:
        source, untar = archive(c, files)

        def counted(what, m, limit, work):
            before, began = requests(m), time.monotonic()
            result = work()
            sent, seconds = requests(m) - before, time.monotonic() - began
            repeats = sent["lookup"] + sent["getattr"] - sent["create"] - sent["mkdir"]
            excused = seconds * repeats_per_s + sent["create"] * getattrs_per_create(m)
            each = (sent.total() - min(repeats, excused)) / files
            check(each <= limit, f"{what}: {each:.2f} for a file in {seconds:.1f} s: {sent}")
            said.append(f"{what} {each:.2f} ({sent.total() / files:.2f} with repeats)")
            return result

        m = c.mount()
        counted("untar", m, 11, lambda: subprocess.run(untar, cwd=m, check=True))
        c.ebb("flush", "--wait")
        for name, limit, options in ("grep", 3.9, ()), ("local_locks", 2.9, ("-o", "local_locks")):
            m = c.mount(name, *options)
            lines = counted(name, m, limit, lambda m=m: grep(m / "tree"))
            check(lines == grep(source), "grep finds other lines")
    return "requests for a file: " + ", ".join(said)


@large
def test_untar_takes_11_fuse_requests_for_a_file_and_a_first_grep_under_4():
    return count_requests(0)


@slow
def test_a_slow_machine_adds_only_repeated_lookups_to_the_fuse_requests():
    """A path has fewer than ten names on average."""
    return count_requests(10 / 0.02)


@slow
def test_untar_takes_at_most_12_writes_of_the_journal_for_a_file():
    files = 500
    with cluster(nodes=1) as c:
        (_, untar), m, log = archive(c, files), c.mount(), c.dir.parent / "calls"
        with traced(m, log, "-e", "trace=/write"):
            subprocess.run(untar, cwd=m, check=True)
        each = len(re.findall(r"write\w*\(\d+<[^>]*ebb-journal", log.read_text())) / files
        check(1 < each <= 12, f"{each:.1f} writes for a file")
    return f"{each:.1f} writes for a file"


def test_one_thread_answers_the_quick_requests_of_one_program():
    if os.environ.get("EBB_ACCELERATOR") == "tcg":
        raise Skipped("the count of threads depends on timing, and the processors are emulated")
    with cluster(nodes=1) as c:
        m = c.mount()
        tasks = Path(f"/proc/{server_of(m)}/task")

        def replies():
            """Lists the threads each time, because a thread has its name only once it has run."""
            counts = {}
            for thread in tasks.iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    if (thread / "comm").read_text() == "ebb-fuse\n":
                        text = (thread / "io").read_text()
                        counts[thread] = int(re.search(r"syscw: (\d+)", text)[1])
            return counts

        def count_replying_threads():
            before = replies()
            for _ in range(20):
                mount_stats(m)
            return sum(count > before.get(thread, 0) for thread, count in replies().items())

        # Another thread takes over if the first one loses its processor just before it sleeps.
        counts = [count_replying_threads() for _ in range(50)]
        check(counts.count(1) >= 40, f"the threads that have replied in each round: {counts}")


def test_a_reader_and_a_mapping_see_each_write_to_a_new_write_only_file():
    """Such writes bypass the page cache. Another process changes a write's last page through a
    mapping, and has that page written back all the time."""
    with shared_cluster() as c:
        m, rounds, size = c.mount(), 20, 3 * MIB
        sync_file_range, start_writeback = CDLL(None).sync_file_range, 2
        with open(m / "f", "xb", 0) as writer, open(m / "f", "r+b", 0) as reader:
            writer.write(bytes(size))
            with mmap.mmap(reader.fileno(), size) as pages, mmap.mmap(-1, 1) as is_over:
                pages.madvise(mmap.MADV_RANDOM)
                if not (child := os.fork()):
                    count = 0
                    while not is_over[0] and pages[-1] == count:
                        pages[-1] = count = (count + 1) % 256
                        # Unlike msync, this doesn't wait for the lock that the write holds.
                        sync_file_range(reader.fileno(), c_int64(0), c_int64(0), start_writeback)
                    os._exit(not is_over[0])
                try:
                    for n in range(1, rounds + 1):
                        os.pwrite(writer.fileno(), bytes([n]) * (size - 1), 0)
                        seen = os.pread(reader.fileno(), 1, size - 2)[0], pages[-2]
                        check(seen == (n, n), f"write {n} is read as {seen}")
                        writer.write(b"y")
                        check(os.pread(reader.fileno(), PAGE, size) == b"y" * n, f"end {n}")
                finally:
                    is_over[0] = 1
                    status = os.waitpid(child, 0)[1]
        check(status == 0, "a change of the mapping is lost")
        data = (c.mount("other") / "f").read_bytes()
        check(data[: size - 1] == bytes([rounds]) * (size - 1), "a write is lost")


@contextlib.contextmanager
def repeated(*steps):
    """Repeats each function in a process of its own. Fails if one of them raises an exception."""
    with mmap.mmap(-1, 1) as is_over:

        def repeat(step):
            while not is_over[0]:
                step()

        fork = multiprocessing.get_context("fork")
        children = [fork.Process(target=repeat, args=[step]) for step in steps]
        for child in children:
            child.start()
        try:
            yield
        finally:
            is_over[0] = 1
            for child in children:
                child.join()
    check(not any(child.exitcode for child in children), "a process beside the writer has failed")


def grow_beside_readers(writer, path, size, is_remote):
    """Makes `path` longer through `writer`, a byte at a time, while other processes use its only
    page in each way. Their descriptor is older than most of the bytes."""
    sync_file_range, start_writeback = CDLL(None).sync_file_range, 2
    writer.write(b"x")
    os.fsync(writer.fileno())
    with open(path, "r+b", 0) as other, mmap.mmap(other.fileno(), 1) as page:
        # The size that a refused call has asked for must not count as the kernel's.
        for extend in lambda fd, end: os.posix_fallocate(fd, 0, end), os.ftruncate:
            with contextlib.suppress(OSError):
                extend(other.fileno(), 6 << 40)

        def change_page():
            page[:1] = b"x"
            sync_file_range(other.fileno(), c_int64(0), c_int64(0), start_writeback)
            os.sched_yield()

        def read():
            check(0 not in os.pread(other.fileno(), PAGE, 0), "a read has zeros")

        with repeated(change_page, read, read, path.stat, lambda: os.listdir(path.parent)):
            for _ in range(size - 1):
                writer.write(b"x")
                if is_remote:
                    os.fsync(writer.fileno())


def check_growing_files(local_bytes, remote_bytes):
    with cluster(nodes=1) as c:
        m, second, third = c.mount(), c.mount("second"), c.mount("third")
        d, sizes = directory(m / "d"), {}
        for name, mount, mode in ("new", m, "xb"), ("appended", m, "ab"), ("remote", second, "ab"):
            sizes[name] = local_bytes if mount == m else remote_bytes
            with open(mount / "d" / name, mode, 0) as writer:
                grow_beside_readers(writer, d / name, sizes[name], mount != m)
        for name, size in sizes.items():
            check((third / "d" / name).read_bytes() == b"x" * size, f"{name}: a write is lost")


@also_delegated
def test_a_growing_file_shows_no_zeros_and_a_mapping_writes_none_back():
    """The bytes come past the page cache: by direct writes, and from another mount. The new size
    must not uncover the end of an old page."""
    check_growing_files(300, 100)


@slow
def test_thousands_of_growths_show_no_zeros():
    check_growing_files(4000, 1000)


@slow
def test_followers_of_many_files_take_few_threads_of_their_mount():
    """Each growth blocks a thread on a page that is being read. If growths got all threads, none
    would be left for these reads, and the mount would hang for good."""
    count = 400
    with (
        cluster(nodes=1, flush_after_ms=600_000) as c,
        ThreadPoolExecutor(2 * count) as pool,
        contextlib.ExitStack() as files,
    ):
        m, other = c.mount(), c.mount("other")
        names = [f"d/{n}" for n in range(count)]
        (other / "d").mkdir()
        for name in names:
            os.mknod(other / name)

        def resize_all(size):
            list(pool.map(lambda name: os.truncate(other / name, size), names))

        resize_all(2 * MIB + 1)
        fds = list(pool.map(lambda name: os.open(m / name, os.O_RDONLY), names))
        files.callback(lambda: list(pool.map(os.close, fds)))
        tasks = Path(f"/proc/{server_of(m)}/task")

        def begun(kind):
            # A new process would close the files at its start.
            stats = json.loads(os.getxattr(m, "system.ebb.stats"))
            return stats["calls"].get(kind, {"count": 0})["count"]

        with paused_process(c.pid("node-1")):
            reads = [pool.submit(os.pread, fd, 1, 2 * MIB) for fd in fds]
            wait_for("each read", lambda: begun("read") >= count)
            resize_all(2 * MIB + 2)
            before, stats = begun("getattr"), [pool.submit(os.fstat, fd) for fd in fds]
            wait_for("each stat", lambda: begun("getattr") >= before + count)
            wait_for("the growths", lambda: len(os.listdir(tasks)) > 256)
        check(all(stat.result().st_size == 2 * MIB + 2 for stat in stats), "an old size")
        # Idle threads stay for 10 s.
        threads = len(os.listdir(tasks))
        check(all(read.result() == bytes(1) for read in reads), "wrong bytes")
        check(threads < 360, f"{threads} threads")
    return f"{threads} threads"


def read_beside_truncates(path, truncate, rounds):
    """Appends synced lines to `path` and empties it, while other processes read it. The reader
    opens first, and so uses the page cache."""
    os.close(os.open(path, os.O_RDONLY | os.O_CREAT))
    with open(path, "rb", 0) as reader, open(path, "ab", 0) as writer:

        def read():
            check(0 not in os.pread(reader.fileno(), 16 * PAGE, 0), "a read has zeros")

        def read_from_the_mount():
            os.posix_fadvise(reader.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            read()

        with repeated(read, read_from_the_mount):
            for _ in range(rounds):
                writer.write(b"x" * 9000)
                os.fsync(writer.fileno())
                truncate()


def test_a_read_beside_a_truncate_has_no_zeros():
    with cluster(nodes=1) as c:
        path = c.mount() / "log"
        read_beside_truncates(path, lambda: os.truncate(path, 0), 40)
        read_beside_truncates(path, lambda: os.close(os.open(path, os.O_WRONLY | os.O_TRUNC)), 40)


def test_a_mount_knows_the_size_from_its_own_truncate_after_the_close():
    """With a larger size in mind, it would refuse the read of the page that the write leaves."""
    with cluster(nodes=1) as c, ThreadPoolExecutor(1) as other_thread:
        path = c.mount() / "f"
        path.write_bytes(b"x" * 100_000)
        os.truncate(path, 100)
        time.sleep(1.3)
        with open(path, "r+b", 0) as f:
            f.write(b"y")
            # Python would repeat the call after EINTR.
            buffer, at = create_string_buffer(PAGE), c_int64(0)
            length = other_thread.submit(LIBC.pread, f.fileno(), buffer, PAGE, at).result()
            check(length == 100, f"the read returns {length}")


def test_a_short_read_that_a_write_overtakes_has_no_zeros():
    """The kernel has the size from before another mount's truncate. After the reply to a write,
    it would take no size from the read that was under way, and show the rest of the page."""
    with cluster(nodes=1) as c, ThreadPoolExecutor() as pool:
        m, other = c.mount(), c.mount("other")
        for name, pages in ("one", 1), ("several", 3):
            (other / name).write_bytes(b"x" * 20 * PAGE)
            with open(m / name, "r+b", 0) as file:
                fd = file.fileno()
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
                os.truncate(other / name, 8 * PAGE + 10)
                with paused_process(c.pid("node-1")):
                    before = calls_begun(m, "read")
                    read = pool.submit(os.pread, fd, pages * PAGE, 8 * PAGE)
                    wait_for("the read", lambda before=before: calls_begun(m, "read") > before)
                    os.pwrite(fd, b"y", 0)
                got = read.result()
                check(got == b"x" * 10, f"{name}: {len(got)} bytes, {got.count(0)} zeros")


def test_a_short_read_that_a_read_beyond_the_end_overtakes_has_no_zeros():
    """The kernel takes the second read's offset as the size, and then no size from the first."""
    with cluster(nodes=1) as c, ThreadPoolExecutor() as pool:
        m, other = c.mount(), c.mount("other")
        (other / "f").write_bytes(b"x" * 200 * PAGE)
        with open(m / "f", "rb", 0) as file:
            fd = file.fileno()
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
            os.truncate(other / "f", 80 * PAGE + 10)
            # The passing of time is the workload: the mount learns of the truncate, but the kernel
            # keeps its size, as no program asks for it.
            time.sleep(1)
            with paused_process(c.pid("node-1")):
                before = calls_begun(m, "read")
                read = pool.submit(pread_once, fd, 3 * PAGE, 80 * PAGE)
                wait_for("the read", lambda: calls_begun(m, "read") > before)
                beyond = pool.submit(pread_once, fd, PAGE, 150 * PAGE)
                wait_for("the other read", lambda: calls_begun(m, "read") > before + 1)
            check(beyond.result() == b"", "bytes beyond the end")
            got = read.result()
            check(got == b"x" * 10, f"{len(got)} bytes, {got.count(0)} zeros")


def pread_once(fd, size, offset):
    """Python would repeat a read that gets EINTR, but C's stdio doesn't."""
    buffer = create_string_buffer(size)
    count = LIBC.pread(fd, buffer, size, c_int64(offset))
    check(count >= 0, f"a read at {offset} has failed: {os.strerror(get_errno())}")
    return buffer.raw[:count]


def test_a_slow_reader_gets_no_error_after_the_truncate_of_another_mount():
    """A stat or a write comes right before each read."""

    def stat(fd):
        # This is statx(2) with AT_EMPTY_PATH and AT_STATX_FORCE_SYNC.
        LIBC.statx(fd, b"", 0x3000, 0x7FF, create_string_buffer(PAGE))

    with shared_cluster() as c:
        m, other = c.mount(), c.mount("other")
        for name, mode, call in ("f", "rb", stat), ("g", "r+b", lambda fd: os.pwrite(fd, b"x", 0)):
            (other / name).write_bytes(b"x" * 20 * PAGE)
            with open(m / name, mode, 0) as file, open(other / name, "r+b", 0) as writer:
                writer.truncate(2 * PAGE + 10)
                fd, counts = file.fileno(), []
                wait_for("the new size", lambda fd=fd: os.fstat(fd).st_size == 2 * PAGE + 10)
                for page in range(4):
                    counts.append(len(pread_once(fd, PAGE, page * PAGE)))
                    # The passing of time is the workload: the program works on each page.
                    time.sleep(0.2)
                    call(fd)
            check(counts == [PAGE, PAGE, 10, 0], f"{name}: {counts}")


@slow
@alone
def test_reads_beside_the_truncates_of_another_mount_have_no_zeros():
    """The appender is on the mount of the readers, or on that of the truncates. Three processes
    never sleep, and R256 waits only so long for a thread that gets no processor."""
    with cluster(nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        for name, mount in ("here", m), ("there", other):
            path = other / name
            os.mknod(path)
            with open(m / name, "rb", 0) as reader, open(mount / name, "ab", 0) as writer:

                def read(size, fd=reader.fileno()):  # noqa: B008
                    check(0 not in pread_once(fd, size, 0), "a read has zeros")

                with repeated(lambda: read(PAGE), lambda: read(16 * PAGE), (m / name).stat):
                    for number in range(100):
                        for _ in range(1 + number % 9):
                            writer.write(b"x" * 1000)
                            os.fsync(writer.fileno())
                        # The truncate needn't wait for the append lock of a closed descriptor.
                        os.close(os.dup(writer.fileno()))
                        os.truncate(path, 0)


@slow
def test_a_busy_log_that_another_mount_empties_shows_no_zeros():
    """An append is under way at each truncate, and may wait for the page of a short read."""
    with cluster(nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        os.mknod(m / "log")
        with open(m / "log", "rb", 0) as reader, open(m / "log", "ab", 0) as writer:

            def read():
                check(0 not in os.pread(reader.fileno(), 16 * PAGE, 0), "a read has zeros")
                time.sleep(0.0005)

            with repeated(lambda: writer.write(b"x" * 100), read):
                for _ in range(50):
                    os.truncate(other / "log", 0)
                    time.sleep(0.02)


@slow
def test_a_mapping_writes_no_zeros_back_beside_the_truncates_of_another_mount():
    """A page fault can't be refused, so its page has zeros from the file's new end on."""
    with cluster(nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        (m / "f").write_bytes(b"x" * 3000)
        with open(m / "f", "r+b", 0) as mapped, mmap.mmap(mapped.fileno(), 0) as page:

            def change_page():
                # A page that is dirty at the truncate would make the file longer again.
                if page[-1] == 0:
                    page[:1] = b"x"
                    page.flush()
                os.sched_yield()

            with open(other / "f", "r+b", 0) as writer, repeated(change_page):
                stored = os.open(other / "f", os.O_RDONLY | os.O_DIRECT)
                for number in range(100):
                    if number % 2:
                        os.pwrite(writer.fileno(), b"x" * 2900, 100)
                        os.fsync(writer.fileno())
                    else:
                        writer.truncate(100)
                    time.sleep(number % 7 / 50)
                    check(0 not in os.pread(stored, PAGE, 0), f"round {number}: the file has zeros")
                os.close(stored)


@slow
def test_a_writeback_of_several_pages_leaves_the_zeros_of_a_page_fault_out():
    start_writeback = 2
    with cluster(nodes=1) as c, open(c.dir.parent / "source", "w+b", 0) as source:
        m, other = c.mount(), c.mount("other")
        source.write(b"x")
        (m / "f").write_bytes(b"x" * 3 * PAGE)
        with (
            open(m / "f", "r+b", 0) as mapped,
            mmap.mmap(mapped.fileno(), 0) as pages,
            open(other / "f", "r+b", 0) as writer,
        ):
            for number in range(300):
                os.fstat(mapped.fileno())
                check(0 not in pages[:], f"round {number}: the file has zeros")
                writer.truncate(PAGE + 100)
                pages.madvise(mmap.MADV_DONTNEED, PAGE, PAGE)
                os.posix_fadvise(mapped.fileno(), PAGE, PAGE, os.POSIX_FADV_DONTNEED)
                pages[PAGE] = ord("x")
                # Beyond the kernel's size, a store by a system call gets EFAULT, and no SIGBUS.
                with contextlib.suppress(OSError), memoryview(pages)[2 * PAGE :] as last:
                    os.preadv(source.fileno(), [last], 0)
                LIBC.sync_file_range(mapped.fileno(), c_int64(0), c_int64(0), start_writeback)
                os.pwrite(writer.fileno(), b"x" * 2 * PAGE, PAGE)
                os.fsync(writer.fileno())
                pages.flush()
                (m / "f").read_bytes()


def test_an_open_with_o_trunc_tears_no_direct_overwrite():
    """The write replaces the file's last byte, and goes beyond it."""
    with cluster(nodes=1) as c, ThreadPoolExecutor() as pool:
        path = c.mount() / "f"
        with open(path, "xb", 0) as writer, open(path, "r+b", 0) as reader:
            for number in range(100):
                writer.truncate(0)
                os.pwrite(writer.fileno(), b"oo", 0)
                os.fsync(writer.fileno())
                write = pool.submit(os.pwrite, writer.fileno(), b"new", 1)
                # The open meets another step of the write in each round.
                time.sleep(number % 10 * 0.00002)
                os.close(os.open(path, os.O_WRONLY | os.O_TRUNC))
                write.result()
                os.fsync(writer.fileno())
                got = os.pread(reader.fileno(), PAGE, 0)
                check(got in (b"", b"\0new"), f"round {number}: {got}")


def test_an_open_stores_a_small_file_in_the_kernel_unless_it_is_open_already():
    """With other opens, a store would overwrite a changed page, or wait for a page's read."""
    old = b"o" * 5000
    with cluster(nodes=1, flush_after_ms=600_000) as c, ThreadPoolExecutor() as pool:
        first, m = c.mount("first"), c.mount()
        (first / "d").mkdir()
        for name in *range(50), "alone", "twice", "mapped", "waiting":
            (first / f"d/{name}").write_bytes(old)
        check((m / "d/alone").read_bytes() == old, "wrong bytes")
        check(calls_begun(m, "read") == 0, "the file was not stored")
        for new in b"n" * 5000, b"short":
            (first / "d/alone").write_bytes(new)
            check((m / "d/alone").read_bytes() == new, "stored bytes hide a close")

        with open(os.open(m / "d/twice", os.O_DIRECT), "rb", 0):
            reads = calls_begun(m, "read")
            check((m / "d/twice").read_bytes() == old, "wrong bytes")
            check(calls_begun(m, "read") > reads, "the file was stored beside another open")

        with open(m / "d/mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            pages[:3] = b"new"
            check((m / "d/mapped").read_bytes() == b"new" + old[3:], "a changed page is lost")

        with open(m / "d/waiting", "r+b", 0) as file:
            # Under a lock, a read goes to the node.
            fcntl.flock(file, fcntl.LOCK_SH)
            with paused_process(c.pid("node-1")):
                before, waiting = requests(m), pool.submit(file.read)
                wait_for("the read", lambda: calls_begun(m, "read") > before["read"])
                second = pool.submit((m / "d/waiting").read_bytes)
                wait_for(
                    "the reply to the second open",
                    lambda: sum(mount_stats(m)["calls"]["open"]["buckets"]) > before["open"],
                )
            check(waiting.result() == second.result() == old, "wrong bytes")


@slow
def test_512_large_reads_that_wait_keep_a_mount_within_256_mib():
    """That is the chart's memory for a mount. All replies come at once."""
    with cluster(nodes=1, size="1GiB") as c, ThreadPoolExecutor(512) as pool:
        data, said = os.urandom(MIB), []
        with open(c.mount("writer") / "f", "wb") as file:
            file.writelines([data] * 520)
        c.ebb("flush", "--wait")

        def read(file, offset):
            with mmap.mmap(-1, MIB) as buffer:
                os.preadv(file.fileno(), [buffer], offset)
                return buffer[:] == data[offset % MIB :] + data[: offset % MIB]

        for name, *options in ("plain",), ("cached", "-o", f"cache_dir={c.dir.parent}/cache"):
            m = c.mount(name, *options)
            with open(os.open(m / "f", os.O_DIRECT), "rb", 0) as file:
                with paused_process(c.pid("node-1")):
                    # A quarter of the reads have parts in two chunks.
                    reads = [pool.submit(read, file, n * 37 % 512 * MIB + PAGE) for n in range(512)]
                    wait_for("all reads", lambda m=m: calls_begun(m, "read") >= 512)
                check(all(read.result() for read in reads), "wrong bytes")
            peak = mount_stats(m)["resident_bytes_max"] // MIB
            said.append(f"{name} {peak} MiB")
            check(peak <= 256, said[-1])
    return ", ".join(said)


@slow
def test_one_large_direct_overwrite_keeps_a_mount_within_256_mib():
    """The kernel could send the parts of the write much faster than the node takes them."""
    size = 400 * MIB
    with cluster(nodes=1, size="1GiB") as c, mmap.mmap(-1, size, mmap.MAP_PRIVATE) as zeros:
        m = c.mount()
        os.mknod(m / "f")
        os.truncate(m / "f", size)
        with open(os.open(m / "f", os.O_WRONLY | os.O_DIRECT), "wb", 0) as file:
            check(file.write(zeros) == size, "a short write")
        peak = mount_stats(m)["resident_bytes_max"] // MIB
        check(peak <= 256, f"{peak} MiB")
    return f"{peak} MiB"
