"""Programs that open a file for reading while it has a writer. They bypass the page cache."""

import mmap
import os
import tempfile
import time

from harness import KERNEL_VERSION, Skipped, calls_begun, check, cluster, slow, wait_for
from kernel_requests import PAGE, pread_once, repeated
from shared import shared_cluster


def need_direct_opens():
    if KERNEL_VERSION < (6, 6):
        raise Skipped("a direct open can be mapped only from Linux 6.6 on")


def begin_long_write(writer):
    """The passing of time is the workload: a younger open on another mount doesn't count."""
    time.sleep(1.1)
    writer.write(b"x")
    os.fsync(writer.fileno())


def bypasses_page_cache(mount, name):
    with open(mount / name, "rb", 0) as reader:
        reader.read(1)
        before = calls_begun(mount, "read")
        for _ in range(20):
            os.pread(reader.fileno(), 1, 0)
        return calls_begun(mount, "read") >= before + 20


def test_only_a_file_with_a_writer_is_read_past_the_page_cache():
    need_direct_opens()
    with cluster(nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        for name, mount, mode in ("here", m, "ab"), ("there", other, "r+b"):
            (m / name).write_bytes(b"x")
            wait_for("a cached read", lambda name=name: not bypasses_page_cache(m, name))
            with open(mount / name, mode, 0) as writer:
                begin_long_write(writer)
                # The second open could reuse a lease of the first.
                for _ in range(2):
                    (m / name).stat()
                    check(bypasses_page_cache(m, name), f"{name}: a reader uses the page cache")
            wait_for("a cached read", lambda name=name: not bypasses_page_cache(m, name))


def test_a_file_that_another_mount_has_just_closed_is_read_through_the_page_cache():
    """The release of its handle waits for a batch. A slow machine may delay a few."""
    with shared_cluster() as c:
        m, other, count = c.mount(), c.mount("other"), 0
        for number in range(10):
            (other / f"f{number}").write_bytes(b"x" * 200_000)
            count += bypasses_page_cache(m, f"f{number}")
        check(count <= 2, f"{count} of 10 opens bypass the page cache")


def test_a_direct_reader_sees_each_synced_append_at_once_also_in_a_mapping():
    with shared_cluster() as c:
        m, other = c.mount(), c.mount("other")
        with open(other / "log", "ab", 0) as writer:
            begin_long_write(writer)
            with open(m / "log", "rb", 0) as reader:
                check(reader.read(PAGE) == b"x", "the first byte")
                for number in range(1, 20):
                    writer.write(bytes([number]))
                    os.fsync(writer.fileno())
                    check(reader.read(PAGE) == bytes([number]), f"append {number}")
                with mmap.mmap(reader.fileno(), 0, prot=mmap.PROT_READ) as page:
                    check(page[:] == b"x" + bytes(range(1, 20)), f"the mapping has {page[:]}")


def test_a_direct_reader_can_send_the_bytes_that_it_has_read():
    """sendfile(2) ends at the kernel's size, and never asks for a new one."""
    with shared_cluster() as c, tempfile.TemporaryFile() as copy:
        m, other = c.mount(), c.mount("other")
        with open(other / "log", "ab", 0) as writer:
            begin_long_write(writer)
            with open(m / "log", "rb", 0) as reader:
                for size in range(2, 10):
                    writer.write(b"x")
                    os.fsync(writer.fileno())
                    check(len(os.pread(reader.fileno(), PAGE, 0)) == size, f"a read of {size}")
                    sent = os.sendfile(copy.fileno(), reader.fileno(), 0, PAGE)
                    check(sent == size, f"{sent} of {size} bytes are sent")


def reader_in_pod(path):
    """A step for `repeated` that reads `path` in a PID namespace of its own."""
    fd = None

    def read():
        nonlocal fd
        if fd is None:
            os.unshare(os.CLONE_NEWPID)
            if child := os.fork():
                os._exit(os.waitpid(child, 0)[1] != 0)
            fd = os.open(path, os.O_RDONLY)
        got = pread_once(fd, 16 * PAGE, 0)
        check(0 not in got, f"{got.count(0)} of {len(got)} bytes are zeros")

    return read


@slow
def test_direct_readers_in_a_pod_get_no_zeros_and_no_error_beside_copytruncate():
    """The mount can't see these threads. Through the page cache, some of their reads would fail."""
    need_direct_opens()
    if os.geteuid():
        raise Skipped("a PID namespace needs root")
    with cluster(nodes=1) as c:
        path, other = c.mount() / "log", c.mount("other")
        with open(path, "ab", 0) as writer:
            read = reader_in_pod(path)
            with repeated(lambda: writer.write(b"x" * 100), read, read, path.stat):
                for _ in range(60):
                    os.truncate(other / "log", 0)
                    # The passing of time is the workload: the log grows again.
                    time.sleep(0.02)
