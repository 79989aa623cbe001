"""Each way to sync a file, against the death of the mount's machine."""

import contextlib
import ctypes
import fcntl
import itertools
import json
import mmap
import os
import platform
import random
import resource
import struct
import threading
import time
from os import O_APPEND, O_DIRECT, O_DSYNC, O_SYNC, O_WRONLY

import linux
from harness import check, cluster, kill_mount, slow, wait_for
from supervisor import replace_server
from through import make_through

PAGE, MIB = 4096, 1 << 20
# Records are parts of these bytes, which are aligned for O_DIRECT.
SOURCE = memoryview(mmap.mmap(-1, 2 * MIB))
OLD = b"in the bucket".ljust(PAGE)
# The numbers of io_setup, io_submit and io_getevents.
AIO = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}
LIBC = ctypes.CDLL(None, use_errno=True)


class Record:
    """A part of `SOURCE`, and its place in an open file. `source` is a file with those bytes."""

    def __init__(self, cell, at, start, size):
        self.cell, self.fd, self.source = cell, cell.fd, cell.source
        self.at, self.end, self.start, self.data = at, at + size, start, SOURCE[start:][:size]

    def in_steps(self, step):
        """Calls `step` with the offsets in both files and the length, until all is written."""
        done = 0
        while done < len(self.data):
            done += step(self.start + done, self.at + done, len(self.data) - done)


def write(flags=0):
    return lambda r: r.in_steps(
        lambda start, at, size: linux.pwrite_with_flags(r.fd, SOURCE[start:][:size], at, flags)
    )


def set_flags(flags):
    return lambda r: fcntl.fcntl(r.fd, fcntl.F_SETFL, flags)


def fsync(r):
    os.fsync(r.fd)


def fdatasync(r):
    os.fdatasync(r.fd)


def fsync_as_reader(r):
    with open(r.cell.path, "rb") as reader:
        os.fsync(reader.fileno())


def truncate(r):
    os.ftruncate(r.fd, r.end)


def write_too_much(r):
    write()(r)
    os.pwrite(r.fd, b"tail", r.end)


def fallocate(r):
    os.posix_fallocate(r.fd, r.at, len(r.data))
    r.data = bytes(len(r.data))


def msync(r):
    with mmap.mmap(r.fd, len(r.data), offset=r.at) as mapping:
        # If the mount dies, a system call gets EFAULT where an assignment would get SIGBUS.
        check(os.preadv(r.source, [mapping], r.start) == len(r.data), "a read into a mapping")
        mapping.flush()


def copy_file_range(r):
    r.in_steps(lambda start, at, size: linux.copy_file_range(r.source, r.fd, size, start, at))


def sendfile(r):
    os.lseek(r.fd, r.at, os.SEEK_SET)
    r.in_steps(lambda start, _, size: os.sendfile(r.fd, r.source, start, size))


def splice(r):
    out, into = os.pipe()

    def step(start, at, size):
        size = os.write(into, SOURCE[start:][: min(size, 16 * PAGE)])
        check(os.splice(out, r.fd, size, offset_dst=at) == size, "a splice")
        return size

    with open(out), open(into, "w"):
        r.in_steps(step)


def submit(r):
    """Writes with Linux's asynchronous I/O. The kernel would wait if the file grew by that."""
    setup, send, wait = AIO[platform.machine()]
    context, one = r.cell.aio_context, ctypes.c_long(1)
    check(context or LIBC.syscall(setup, 1, ctypes.byref(context)) == 0, "io_setup")
    address = ctypes.addressof(ctypes.c_char.from_buffer(r.data))
    # struct iocb with IOCB_CMD_PWRITE, and struct io_event.
    iocb = struct.pack("16xHhIQQq16x", 1, 0, r.fd, address, len(r.data), r.at)
    event = ctypes.create_string_buffer(32)
    check(LIBC.syscall(send, context, one, (ctypes.c_char_p * 1)(iocb)) == 1, "io_submit")
    check(LIBC.syscall(wait, context, one, one, event, None) == 1, "io_getevents")
    check(struct.unpack("16xq8x", event) == (len(r.data),), "an asynchronous write")


# The flags of the open, and the steps after which a record is durable.
WAYS = {
    "fsync": (0, write(), fsync),
    "fdatasync": (0, write(), fdatasync),
    "fsync-as-reader": (0, write(), fsync_as_reader),
    "O_SYNC": (O_SYNC, write()),
    "O_DSYNC": (O_DSYNC, write()),
    "RWF_SYNC": (0, write(linux.RWF_SYNC)),
    "RWF_DSYNC": (0, write(linux.RWF_DSYNC)),
    "write-only-O_DSYNC": (O_WRONLY | O_DSYNC, write()),
    "append-fsync": (O_APPEND, write(), fsync),
    "append-O_SYNC": (O_APPEND | O_SYNC, write()),
    "append-O_DSYNC": (O_APPEND | O_DSYNC, write()),
    "append-RWF_SYNC": (O_APPEND, write(linux.RWF_SYNC)),
    "append-RWF_DSYNC": (O_APPEND, write(linux.RWF_DSYNC)),
    "RWF_APPEND-O_DSYNC": (O_DSYNC, write(linux.RWF_APPEND)),
    "fcntl-adds-append": (O_DSYNC, set_flags(O_APPEND), write()),
    "fcntl-removes-append": (O_APPEND | O_DSYNC, set_flags(0), write()),
    "fcntl-adds-direct": (O_DSYNC, set_flags(O_DIRECT), write()),
    "direct-fsync": (O_DIRECT, write(), fsync),
    "direct-O_DSYNC": (O_DIRECT | O_DSYNC, write()),
    "direct-append-O_DSYNC": (O_DIRECT | O_APPEND | O_DSYNC, write()),
    "direct-aio-O_DSYNC": (O_DIRECT | O_DSYNC, truncate, submit),
    "msync": (0, truncate, msync),
    "append-msync": (O_APPEND, truncate, msync),
    "copy_file_range-fsync": (0, copy_file_range, fsync),
    "copy_file_range-O_SYNC": (O_SYNC, copy_file_range),
    "sendfile-O_SYNC": (O_SYNC, sendfile),
    "splice-O_DSYNC": (O_DSYNC, splice),
    "truncate-fsync": (0, write_too_much, truncate, fsync),
    "fallocate-fsync": (0, fallocate, fsync),
}


class Cell(threading.Thread):
    """Syncs records in one way. Each record goes to the end of one old file, or into a new file.

    It goes on until the mount dies, so that its last record is too young for the mount to have sent
    it by itself. In a write-through directory it stops at `goal`: only a sync stores an open file.
    """

    # So many cells may upload, or write their first record, at a time.
    turns = threading.Semaphore(8)

    def __init__(self, prefix, way, age, size):
        super().__init__(name=f"{prefix}{way}-{age}-{size}", daemon=True)
        self.flags, *self.steps = WAYS[way]
        self.is_old, self.is_large = age == "old", size == "large"
        self.rounds, self.error, self.aio_context = 0, None, ctypes.c_ulong()
        self.is_write_through, self.goal = "through" in prefix, 0
        self.repeats = self.is_dead = self.is_stored = False
        self.fd = self.path = self.source = None
        # By path: the parts of the file that are promised.
        self.synced = {self.name: [OLD]} if self.is_old else {}

    def size(self):
        """A large record is too large for the metadata log. The first needs two FUSE requests."""
        return PAGE + (0 if not self.is_large else 128 << 10 if self.rounds else MIB)

    def add_record(self):
        previous = None
        if self.fd is None or not self.is_old:
            self.path = self.name if self.is_old else f"{self.name}-{self.rounds}"
            access = self.flags & O_WRONLY or os.O_RDWR
            previous, self.fd = self.fd, os.open(self.path, access | os.O_CREAT | self.flags)
        parts = self.synced.get(self.path, [])
        record = Record(self, sum(map(len, parts)), self.rounds % 200 * PAGE, self.size())
        for step in self.steps:
            step(record)
        self.synced[self.path] = [*parts, record.data]
        self.rounds += 1
        # A close syncs, too, so the file of the last record stays open.
        if previous is not None:
            os.close(previous)

    def run(self):
        try:
            while not self.is_dead:
                if self.rounds < self.goal or self.repeats:
                    is_costly = self.is_write_through or not self.rounds
                    with self.turns if is_costly else contextlib.nullcontext():
                        self.add_record()
                time.sleep(0.1 if self.repeats else 0.5)  # The pace of the records.
        except (OSError, AssertionError) as e:
            self.error = e

    def is_kept(self, root):
        """Whether each promised byte is there. An old file may have a further, unsynced record."""
        for path, parts in self.synced.items():
            found = (root / path).read_bytes() if (root / path).exists() else None
            wanted = b"".join(parts)
            if (found and found[: len(wanted)] if self.is_old else found) != wanted:
                return False
        return True


def keep_delegated(directory):
    """Makes a change every 10 ms, so that the directory's delegation is never idle."""
    with contextlib.suppress(OSError):
        while True:
            os.mkdir(f"{directory}/busy")
            os.rmdir(f"{directory}/busy")
            time.sleep(0.01)


def sync_until_death(c, machine, is_taken_over):
    """Runs all cells on a new mount, and kills it. Returns the cells."""
    m = c.mount(machine, "-o", "nowsync")
    os.chdir(m)
    # The root is never delegated.
    prefixes = f"{machine}-", f"{machine}-delegated/", f"{machine}-through/"
    os.mkdir(prefixes[1])
    os.mkdir(prefixes[2])
    matrix = itertools.product(prefixes, WAYS, ("old", "new"), ("small", "large"))
    cells = [Cell(*place) for place in matrix]
    for cell in cells:
        if cell.is_old:
            (m / cell.name).write_bytes(OLD)
    (m / f"{machine}-source").write_bytes(SOURCE)
    c.ebb("flush", "/", "--wait")
    make_through(m / prefixes[2])
    source = os.open(f"{machine}-source", os.O_RDONLY)

    def ask_for_record(some):
        for cell in some:
            cell.goal = cell.rounds + 1

    def wait_for_goals():
        def are_reached():
            failed = {cell.name: cell.error for cell in cells if cell.error}
            check(not failed, f"calls have failed: {failed}")
            return all(cell.rounds >= cell.goal for cell in cells)

        wait_for("a record in each cell", are_reached, 240)

    busy = threading.Thread(target=keep_delegated, args=[prefixes[1]], daemon=True)
    busy.start()
    wait_for("a queue", lambda: json.loads(c.ebb("stats", m, "--json").stdout)["queued_batches"])
    # From here on no child process may start: it would close, and so sync, all open files.
    for cell in cells:
        cell.source = source
        cell.start()
    ask_for_record(cells)
    wait_for_goals()
    if is_taken_over:
        ask_for_record(cells)
        wait_for(
            "a first reply", lambda: any(cell.rounds >= cell.goal for cell in cells), 240, 0.001
        )
        replace_server(m)
        wait_for_goals()
    repeating = [cell for cell in cells if not cell.is_write_through]
    for cell in repeating:
        cell.repeats = True
    ask_for_record(repeating)
    wait_for_goals()
    kill_mount(m)
    for cell in cells:
        cell.is_dead = True
    for thread in *cells, busy:
        thread.join()
    os.chdir("/")
    # Now, because the next machine's flush would store the files.
    bucket = c.dir.parent / "bucket"
    c.s5cmd("cp", f"s3://ebb/{prefixes[2]}*", f"{bucket}/{prefixes[2]}")
    for cell in cells:
        cell.is_stored = cell.is_write_through and cell.is_kept(bucket)
    return cells


@slow
def test_each_way_to_sync_outlives_the_mounts_machine():
    SOURCE[:] = random.randbytes(len(SOURCE))
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
    with cluster(nodes=1) as c:
        cells = sync_until_death(c, "first", False) + sync_until_death(c, "taken-over", True)
        reader = c.mount("reader")
        wait_for("the end of their sessions", lambda: len(c.status()["sessions"]) == 1, 120)
        lost = [cell.name for cell in cells if not cell.is_kept(reader)]
        unstored = [cell.name for cell in cells if cell.is_write_through and not cell.is_stored]
        check(not lost and not unstored, f"lost: {lost}; not in the bucket: {unstored}")
    return f"{sum(cell.rounds for cell in cells)} records in {len(cells)} cells"
