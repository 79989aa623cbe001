"""The workloads of scripts/compare on the cheap S3: cold data, and each way in at any size.

Each row that reads or lists has objects of its own, so no cache has them. A mount is there before
its first row begins.
"""

import functools
import importlib.util
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import harness
from compare_jobs import CLASSES, DLIO_FILES, SAMPLE_BYTES
from compare_s3 import CHEAP, PROGRAM
from compare_sides import shell
from compare_turns import Turn, Workload, size_text
from compare_ways import READERS, Commands, Fsspec, Mount, Package, S5cmd, Way
from compare_workloads import make_large

RANKS, DLIO_READERS = 4, 4
TOUCHED_BYTES = 2 << 30
FIRST_FILE, PAGE_KEYS = "0000000", 1000
# A side is quiet if it sends nothing to S3 for so long, and its servers use little processor time.
QUIET_SECONDS, QUIET_PROCESSOR_SECONDS, WAIT_SECONDS_MAX = 0.2, 0.02, 3


def wait_until_quiet(turn: Turn) -> None:
    """A row should not pay for the side's start, or for what the row before has left to do."""
    deadline, before = time.monotonic() + WAIT_SECONDS_MAX, turn.side.usage()
    while time.monotonic() < deadline:
        time.sleep(QUIET_SECONDS)
        now = turn.side.usage()
        growth, before = now - before, now
        used = sum(growth[f"cpu.{kind}"] for kind in ("mount", "meta", "nodes"))
        if not growth["s3_requests"] + growth["s3_bytes"] and used <= QUIET_PROCESSOR_SECONDS:
            return


def touch_memory() -> None:
    """A virtual machine may give its free memory back to its host. The first use of such memory
    can take longer than all else in a row, whichever the side."""
    _ = b"x" * TOUCHED_BYTES


def time_read(turn: Turn, row: str, way: Way, read: Callable, expected: int) -> None:
    """`read` returns the bytes or the names that it has seen, or leaves a copy."""
    wait_until_quiet(turn)
    touch_memory()
    with turn.timing(row):
        found = read()
    found = way.remove_copy() if found is None else found
    harness.check(found == expected, f"{row}: {found:,} in place of {expected:,}")


def time_change(turn: Turn, title: str, change: Callable) -> None:
    """A side that is no mount, and not ours, changes only S3. So it has no first row."""
    wait_until_quiet(turn)
    touch_memory()
    first, second = title, f"{title}, from then until S3 has it"
    if turn.side.role != "ours" and "mount" not in turn.side.ways:
        steps = {second: change}
    else:
        steps = {first: change, second: turn.side.flush}
    total = 0
    for row, step in steps.items():
        with turn.counting(row) as counts:
            began = time.monotonic()
            step()
            seconds = time.monotonic() - began
        turn.record(row, "s", seconds, counts)
        total += seconds
    turn.record(f"{title}, both together", "s", total, {})


# -- cold data -------------------------------------------------------------


def make_checkpoint(inputs: Path, options: object) -> None:
    (inputs / "small").mkdir()
    for rank in range(RANKS):
        with open(inputs / f"small/{rank}", "wb") as file:
            file.writelines([os.urandom(1 << 20)] * (options.job_mib // RANKS))


def cold(turn: Turn) -> None:
    """read and list data that no cache has, and upload a checkpoint; on the cheap S3"""
    side, options, s3 = turn.side, turn.options, turn.side.c.s3
    count, medium_bytes = options.samples, (options.job_mib << 20) // DLIO_FILES
    for directory in "shuffled", "listed", "copied", "fsspec", "medium", "large":
        # GeeseFS lists a whole page from a directory's first key. It must not reach the next row's.
        s3.add_noise(f"{directory}~", PAGE_KEYS, 0)
    for directory in "shuffled", "listed", "copied", "fsspec":
        s3.add_noise(directory, count, SAMPLE_BYTES, CLASSES)
    s3.add_noise("medium", DLIO_FILES, medium_bytes)
    s3.add_noise("large", 1, options.mib << 20)
    side.begin_empty()

    def read(row: str, expected: int, method: Callable, *arguments: object) -> None:
        work = functools.partial(method, *arguments)
        time_read(turn, f"cold: {row}", method.__self__, work, expected)

    small_bytes, has_mount = count * SAMPLE_BYTES, "mount" in side.ways
    if has_mount or "s3" in side.ways:
        way = Mount(turn) if has_mount else S5cmd(turn)
        row = f"{count:,} shuffled files, {READERS} readers"
        read(row, small_bytes, way.read_files, "shuffled")
        row = f"{DLIO_FILES} files of {medium_bytes / 2**20:.2g} MiB, {DLIO_READERS} readers"
        read(row, DLIO_FILES * medium_bytes, way.read_files, "medium", DLIO_READERS)
        row = f"`cat` of {size_text(options.mib)}"
        read(row, options.mib << 20, way.read_large, f"large/{FIRST_FILE}")
        read(f"`ls -lR` of {count:,} files", count, way.list, "listed")
        mib = options.job_mib // RANKS
        if has_mount:
            write = functools.partial(way.call, "write_and_sync", "out", RANKS, mib)
        else:
            shell("cat small/* >/dev/null", turn.inputs, side.limit_seconds)
            write = functools.partial(way.write_files, "out")
        time_change(turn, f"write and sync {RANKS} x {size_text(mib)}", write)
    if "cp" in side.ways or "s3" in side.ways:
        way = Commands(turn) if "cp" in side.ways else S5cmd(turn)
        read(f"{count:,} files by `ebb cp -r` or `s5cmd cp`", small_bytes, way.read_files, "copied")
    if "fsspec" in side.ways and importlib.util.find_spec("fsspec"):
        try:
            way = Fsspec(turn)
        except harness.Skipped as why:
            return print(f"  `ebb://` is left out: {why}", file=sys.stderr)
        read(f"{count:,} files by fsspec's `cat`", small_bytes, way.read_files, "fsspec")


# -- each way in -----------------------------------------------------------


def make_files(inputs: Path, options: object) -> None:
    """The files are alike, so the cheap S3 keeps their bytes once."""
    make_large(inputs, options)
    (inputs / "small").mkdir()
    content = os.urandom(options.file_bytes)
    for number in range(options.files):
        (inputs / f"small/{number:07}").write_bytes(content)


def time_way(kind: type[Way], turn: Turn) -> None:
    side, options = turn.side, turn.options
    count, files, large = options.files, f"{options.files:,} files", size_text(options.mib)
    if turn.part in ("list and remove", "read"):
        side.c.s3.add_noise("small", count, options.file_bytes)
    elif turn.part == "large":
        side.c.s3.add_noise("large", 1, options.mib << 20)
    side.begin_empty()
    way = kind(turn)

    def read(row: str, expected: int, method: Callable, path: str) -> None:
        time_read(turn, f"{way.title}: {row}", way, functools.partial(method, path), expected)

    def change(row: str, method: Callable, path: str) -> None:
        time_change(turn, f"{way.title}: {row}", functools.partial(method, path))

    def load_inputs(name: str) -> None:
        if not isinstance(way, Package):
            shell(
                f"find {name} -type f -exec cat {{}} + >/dev/null", turn.inputs, side.limit_seconds
            )

    match turn.part:
        case "list and remove":
            read(f"list {files}, cold", count, way.list, "small")
            read(f"list {files} again", count, way.list, "small")
            change(f"remove {files}", way.remove, "small")
        case "read":
            read(f"read {files}, cold", count * options.file_bytes, way.read_files, "small")
        case "write":
            load_inputs("small")
            change(f"write {files}", way.write_files, "out")
        case "large":
            read(f"read {large}, cold", options.mib << 20, way.read_large, f"large/{FIRST_FILE}")
            load_inputs("large")
            change(f"write {large}", way.write_large, "out")


def way_workload(name: str, kind: type[Way], needs: tuple = (), modules: tuple = ()) -> Workload:
    run = functools.partial(time_way, kind)
    run.__doc__ = f"list, remove, read and write by {kind.title}; on the cheap S3"
    parts = "list and remove", "read", "write", "large"
    more = {"s3": CHEAP, "ways": (name,), "parts": parts, "shared_inputs": "ways"}
    return Workload(run, make_files, (PROGRAM, *needs), modules, reads=True, **more)


COLD = {
    "cold": Workload(
        cold, make_checkpoint, (PROGRAM,), reads=True, s3=CHEAP, ways=("mount", "s3", "fsspec")
    ),
}
WAYS = {
    "way-mount": way_workload("mount", Mount),
    "way-cp": way_workload("cp", Commands),
    "way-python": way_workload("python", Package),
    "way-fsspec": way_workload("fsspec", Fsspec, modules=("fsspec",)),
    "way-gateway": way_workload("s3", S5cmd, needs=("s5cmd",)),
}
