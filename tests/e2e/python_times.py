#!/usr/bin/env python3
"""Measures the Python package beside Rust, s3fs and the local disk, with MinIO 25 ms away.

    cargo build --release -p ebb -p ebb-python -p ebbtide --lib --bins --example get_times
    PYTHON tests/e2e/python_times.py target/release/ebb [gets] [cold] [ranges] [loaders]

PYTHON has torch, s3fs and boto3. The nodes are warm. Each result is the median of turns that
alternate between the sides.
"""

import functools
import os
import random
import statistics
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import resource_tracker
from pathlib import Path

import harness
import python

# s3fs reads only so many files of the loader: all of them would take ten minutes.
S3FS_FILES = 1_500


def seconds(call, count=1):
    times = []
    for _ in range(count):
        begun = time.perf_counter()
        call()
        times.append(time.perf_counter() - begun)
    return statistics.median(times)


def in_turns(*sides, turns=5):
    return [statistics.median(side) for side in zip(*([s() for s in sides] for _ in range(turns)))]


def gets(client):
    rust = Path(harness.EBB).parent / "examples/get_times"
    for name, size, count in ("4 KiB", 4 << 10, 5000), ("64 MiB", 64 << 20, 9):
        client.put(name, os.urandom(size))
        ours, theirs = in_turns(
            lambda: seconds(lambda: client.get(name, progress=False), count) * 1e6,
            lambda: float(subprocess.check_output([rust, name, str(count), "1"]).split()[0]),
        )
        print(f"get of {name}: {ours:.0f} µs, in Rust {theirs:.0f} µs", flush=True)

        def rate(threads):
            with ThreadPoolExecutor(threads) as pool:
                work = lambda _: seconds(lambda: client.get(name, progress=False), count // 2)
                return (
                    threads * (count // 2) / seconds(lambda: list(pool.map(work, range(threads))))
                )

        def in_rust(threads):
            return float(subprocess.check_output([rust, name, str(count), str(threads)]).split()[1])

        sides = lambda: rate(1), lambda: rate(4), lambda: in_rust(1), lambda: in_rust(4)
        rates = in_turns(*sides, turns=3)
        print("  1 and 4 threads {:.0f} and {:.0f}/s".format(*rates[:2]), end=", ")
        print("in Rust {:.0f} and {:.0f}/s".format(*rates[2:]), flush=True)


def cold_gets(c, client):
    """These wait for S3, and so need no processor."""
    names = [f"cold/{n}" for n in range(360)]
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda name: c.s3.put(name, bytes(4 << 10)), names))
    harness.wait_for("the folder", lambda: client.exists("cold"))
    for threads, some in (1, names[:40]), (8, names[40:]):
        with ThreadPoolExecutor(threads) as pool:
            rate = len(some) / seconds(lambda: list(pool.map(client.get, some)))
        print(f"get of 4 KiB from S3, {threads} threads: {rate:.0f}/s", flush=True)


def ranges(c, client, ours, s3):
    client.put("64 MiB", os.urandom(64 << 20))
    starts = random.Random(1).sample(range(0, 64 << 20, 64 << 10), 1000)
    ends = [start + (64 << 10) for start in starts]
    c.ebb("flush", "--wait")
    reads = [
        lambda: ours.cat_ranges(["64 MiB"] * 1000, starts, ends),
        lambda: s3.cat_ranges(["ebb/64 MiB"] * 1000, starts, ends),
    ]
    harness.check(reads[0]() == reads[1](), "both read the same bytes")
    here, there = in_turns(*(lambda read=read: seconds(read) for read in reads), turns=3)
    print(f"cat_ranges: {here:.3f} s, s3fs {there:.2f} s: {there / here:.1f} times", flush=True)


class Files:
    """A data set that reads each file with one call, or each batch with one call."""

    def __init__(self, paths, read=None, read_many=None):
        self.paths, self.read, self.read_many = paths, read, read_many

    def __len__(self):
        return len(self.paths)

    def __getitems__(self, indices):
        paths = [self.paths[index] for index in indices]
        return [*map(len, self.read_many(paths) if self.read_many else map(self.read, paths))]

    def rate(self):
        from torch.utils.data import DataLoader

        # s3fs doesn't survive a fork. The clock starts when the workers have.
        loader = DataLoader(self, 64, shuffle=True, num_workers=4, multiprocessing_context="spawn")
        batches = iter(loader)
        first = sum(len(next(batches)) for _ in range(4))
        return (len(self) - first) / seconds(lambda: sum(map(len, batches)))


def read_local(path):
    return Path(path).read_bytes()


def loaders(c, client, ours, s3, count):
    names, local = [f"data/{n // 1000}/{n}" for n in range(count)], c.dir.parent
    for first in range(0, count, 1000):
        files = {name: os.urandom(10_000) for name in names[first : first + 1000]}
        client.put_many(files, progress=False)
        (local / names[first]).parent.mkdir(parents=True)
        for name, data in files.items():
            (local / name).write_bytes(data)
    c.ebb("flush", "--wait", timeout=1800)
    far, near = [f"ebb/{name}" for name in names], [local / name for name in names]
    # Ours come last: the cluster lists the files in use for a minute more.
    for name, files in {
        "a local directory, cached": Files(near, read_local),
        "s3fs, file by file": Files(far[:S3FS_FILES], functools.partial(read_one, s3)),
        "s3fs, cat of a batch": Files(
            far[: 4 * S3FS_FILES], read_many=functools.partial(read_batch, s3)
        ),
        "ebb://, file by file": Files(names, ours.cat_file),
        "get_many of a batch": Files(names, read_many=client.get_many),
    }.items():
        measure(c, name, files)
    os.setxattr(c.mount() / "data", "user.ebb.outside", b"never")
    measure(c, "ebb://, file by file, outside=never", Files(names, ours.cat_file))
    measure(c, "get_many of a batch, outside=never", Files(names, read_many=client.get_many))


def measure(c, name, files):
    before = len(c.s3.front.requests)
    rate = files.rate()
    requests = dict(Counter(request.op for request in c.s3.front.requests[before:]))
    print(f"loader, {name}: {rate:.0f} files/s, requests to S3: {requests}", flush=True)


# Methods of s3fs can't be pickled.
def read_one(fs, path):
    return fs.cat_file(path)


def read_batch(fs, paths):
    return fs.cat_ranges(paths, [None] * len(paths), [None] * len(paths), on_error="raise")


def main(ebb, *parts):
    harness.EBB = os.path.abspath(ebb)
    with harness.cluster(s3="minio", nodes=1, size="2GiB", flush_after_ms=1000) as c:
        python.install(c)
        # Before it could inherit EBB_DIR: the end of the cluster kills all that have that.
        resource_tracker.ensure_running()
        os.environ |= c.env()
        sys.path.append(os.environ["PYTHONPATH"])
        import fsspec

        import ebbtide

        client, ours = ebbtide.Client(), fsspec.filesystem("ebb")
        s3 = fsspec.filesystem("s3", endpoint_url=c.s3.front.url)
        every = {
            "gets": lambda: gets(client),
            "cold": lambda: cold_gets(c, client),
            "ranges": lambda: ranges(c, client, ours, s3),
            "loaders": lambda: loaders(c, client, ours, s3, 50_000),
        }
        for part in parts or every:
            every[part]()
        client.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
