"""Programs that lock a file to read it, on a mount with a local cache (docs/change/PROTOCOL.md,
R248). The scripted tests have the interleavings."""

import fcntl
import json
import mmap
import os
import struct
import subprocess
import sys

from harness import check, cluster, wait_for
from local_cache import MIB, mount, read, stats, store
from locks import FLOCK
from python import need
from supervisor import finish, python, replace_server

# Each file has these numbers, which don't compress.
MAKE = """
import duckdb, h5py, random, sqlite3
numbers = [random.getrandbits(40) for _ in range(250_000)]
with h5py.File("t.h5", "w") as file:
    file["x"] = numbers
with duckdb.connect("t.duckdb") as db:
    text = " ".join(map(str, numbers))
    db.execute("CREATE TABLE t AS SELECT unnest(string_split(?, ' '))::BIGINT x", [text])
for mode in "delete", "wal":
    db = sqlite3.connect(f"{mode}.sqlite")
    db.executescript(f"PRAGMA journal_mode = {mode}; CREATE TABLE t (x)")
    db.executemany("INSERT INTO t VALUES (?)", zip(numbers))
    db.commit()
    db.close()
print(sum(numbers))
"""

LOADS = {
    "h5py": "h5py.File('t.h5')['x'][:].sum()",
    "duckdb": "duckdb.connect('t.duckdb', read_only=True).execute(SUM).fetchone()[0]",
    "sqlite": "sqlite3.connect('file:delete.sqlite?mode=ro', uri=True).execute(SUM).fetchone()[0]",
    "wal": "sqlite3.connect('file:wal.sqlite?mode=ro', uri=True).execute(SUM).fetchone()[0]",
    # The default connections open their files for writing.
    "duckdb_rw": "duckdb.connect('rw-t.duckdb').execute(SUM).fetchone()[0]",
    "sqlite_rw": "sqlite3.connect('rw-delete.sqlite').execute(SUM).fetchone()[0]",
    "wal_rw": "sqlite3.connect('rw-wal.sqlite').execute(SUM).fetchone()[0]",
}

# Prints the sum of each load, its locks, and the bytes that it has read from the nodes.
LOAD = """
import duckdb, h5py, json, os, sqlite3
SUM, results = "SELECT sum(x) FROM t", {}
def counts():
    stats = json.loads(os.getxattr(".", "system.ebb.stats"))
    return stats["calls"].get("setlk", {}).get("count", 0), stats["node_reads"]["bytes"]
for name, load in %r.items():
    before, total, after = counts(), int(eval(load)), counts()
    results[name] = total, after[0] - before[0], after[1] - before[1]
print(json.dumps(results))
"""
# In WAL mode even a reader writes an index, the file `-shm`, and reads that back.
WAL_INDEX_BYTES_MAX = 64 << 10


def output_of(code, directory):
    return json.loads(subprocess.check_output([sys.executable, "-c", code], cwd=directory))


def test_a_third_load_by_h5py_duckdb_and_sqlite_reads_nothing_from_a_node():
    """Each load has a new mount, whose kernel has no pages."""
    need("h5py", "duckdb")
    with cluster(nodes=1) as c:
        (local := c.dir.parent / "local").mkdir()
        expected, node_bytes = output_of(MAKE, local), {name: [] for name in LOADS}
        files = {path.name: path.read_bytes() for path in local.iterdir()}
        store(c, files | {f"rw-{name}": data for name, data in files.items() if name != "t.h5"})
        for _ in range(3):
            m = mount(c, "cached")
            for name, (total, locks, fetched) in output_of(LOAD % LOADS, m).items():
                check(total == expected and locks, f"{name}: sum {total}, {locks} locks")
                node_bytes[name].append(fetched)
            stats(m)
            c.umount(m)
        said = f"bytes from the node: {node_bytes}"
        for name, (first, _, third) in node_bytes.items():
            check(first > MIB and third <= (WAL_INDEX_BYTES_MAX if "wal" in name else 0), said)
        return said


def set_range_lock(command):
    """A function that sets a lock of flock's `mode` on the first page, with this fcntl."""
    kinds = {fcntl.LOCK_SH: fcntl.F_RDLCK, fcntl.LOCK_UN: fcntl.F_UNLCK}
    return lambda fd, mode: fcntl.fcntl(fd, command, struct.pack(FLOCK, kinds[mode], 0, 0, 4096, 0))


# Writes under a lock, and gives the lock up without a sync or a close.
WRITE_UNDER_LOCK = """
import fcntl
fd = os.open(sys.argv[1], os.O_RDWR)
fcntl.lockf(fd, fcntl.LOCK_EX, 4096)
os.pwrite(fd, bytes([int(sys.argv[2])]), 0)
fcntl.lockf(fd, fcntl.LOCK_UN, 4096)
wait()
"""


def test_each_kind_of_lock_has_hits_also_after_a_takeover_and_sees_unsynced_writes():
    with cluster(nodes=1) as c:
        plain, m = store(c, {"f": bytes(MIB)}), mount(c, "cached")
        read(m / "f")
        kinds = fcntl.flock, set_range_lock(fcntl.F_SETLKW), set_range_lock(fcntl.F_OFD_SETLKW)
        with (
            open(m / "f", "rb", 0) as file,
            open(os.open(m / "f", os.O_DIRECT), "rb", 0) as direct,
            mmap.mmap(-1, 4096) as page,
        ):

            def is_hit(version):
                before = stats(m)["hits"]
                os.preadv(direct.fileno(), [page], 0)
                seen = page[0], os.pread(file.fileno(), 1, 0)[0]
                check(seen == (version, version), f"{seen} in place of version {version}")
                return stats(m)["hits"] > before

            for version, set_lock in enumerate(kinds):
                set_lock(file, fcntl.LOCK_SH)
                wait_for("a hit under the lock", lambda v=version: is_hit(v))
                replace_server(m)
                wait_for("a hit after the takeover", lambda v=version: is_hit(v))
                set_lock(file, fcntl.LOCK_UN)
                writer = python(WRITE_UNDER_LOCK, plain / "f", version + 1)
                set_lock(file, fcntl.LOCK_SH)
                check(not is_hit(version + 1), "a dirty file has a hit")
                finish(writer)
                c.ebb("flush", "--wait")
                wait_for("a hit after the flush", lambda v=version + 1: is_hit(v))
                set_lock(file, fcntl.LOCK_UN)


# Maps a file, and waits. Then writes to it in one way, and waits again before the sync.
WRITE_LATER = """
import mmap
fd = os.open(sys.argv[1], os.O_RDWR)
pages = mmap.mmap(fd, 0)
pages.read()
wait()
if sys.argv[2] == "mapped": pages[:3] = b"new"
else: os.pwrite(fd, b"new", 0)
wait()
pages.flush(); os.fsync(fd)
print(pages[:4].decode(), os.pread(fd, 4, 0).decode())
"""


def test_an_idle_writer_has_hits_and_its_first_write_outlives_the_server():
    old = b"old." * (MIB // 4)
    with cluster(nodes=1) as c:
        plain, m = store(c, dict.fromkeys(("mapped", "written"), old)), mount(c, "cached")
        for name in "mapped", "written":
            read(m / name)
            writer, before = python(WRITE_LATER, m / name, name), stats(m)["hits"]
            check(read(m / name) == old and stats(m)["hits"] > before, f"{name}: no hit")
            replace_server(m)
            print(file=writer.stdin, flush=True)
            check(writer.stdout.readline() == "\n", f"{name}: the write has failed")
            replace_server(m)
            check(finish(writer) == "new. new.", f"{name}: the writer misses its own write")
            for path in m / name, plain / name:
                check(read(path) == b"new" + old[3:], f"{path}: old bytes")
