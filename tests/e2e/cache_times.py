#!/usr/bin/env python3
"""Measures reads on the local file system, on a mount, and on a mount with a full local cache.

tests/e2e/cache_times.py target/release/ebb [MIB] [RUNS]

It needs fio. The figures are medians. Random reads use O_DIRECT, and read no block twice. Before
each run the file and the cache leave the kernel's pages, so each read goes to the disk.
"""

import json
import os
import statistics
import subprocess
import sys

import harness
from local_cache import stats

MIB = 1 << 20


def drop_pages(*paths):
    os.sync()
    for path in paths:
        with open(path, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def fio(path, *options):
    command = "fio", "--name=a", f"--filename={path}", "--readonly", "--thread", "--group_reporting"
    said = subprocess.check_output([*command, "--output-format=json", *options])
    return json.loads(said)["jobs"][0]["read"]


def random_reads(path, threads):
    share = path.stat().st_size // threads
    parts = f"--numjobs={threads}", f"--size={share}", f"--offset_increment={share}"
    return fio(path, "--rw=randread", "--bs=4k", "--direct=1", "--runtime=700ms", *parts)["iops"]


ROWS = {
    "random 4 KiB reads a second, 1 thread": lambda path: random_reads(path, 1),
    "the same, 32 threads": lambda path: random_reads(path, 32),
    "sequential read, ms": lambda path: fio(path, "--rw=read", "--bs=1m")["runtime"],
}


def main(ebb, mib=1024, runs=3):
    harness.EBB = os.path.abspath(ebb)
    with harness.cluster(nodes=1, size=f"{2 * int(mib)}MiB") as c:
        source, cache = c.dir.parent / "source", c.dir.parent / "cache"
        with open(source, "wb") as file:
            file.writelines([os.urandom(MIB)] * int(mib))
        c.ebb("cp", source, "ebb:/f")
        c.ebb("flush", "--wait")
        cached = c.mount("cached", "-o", f"cache_dir={cache},cache_size={2 * int(mib)}MiB")
        sides = {"local": source, "mount": c.mount() / "f", "cached": cached / "f"}

        def is_filled():
            before = stats(cached)["skipped_bytes"]
            ms = ROWS["sequential read, ms"](cached / "f")
            skipped = stats(cached)["skipped_bytes"] - before
            print(f"a read that fills the cache: {ms} ms, {skipped // MIB} MiB skipped")
            return not skipped

        harness.wait_for("a full cache", is_filled)
        misses = stats(cached)["misses"]
        print(f"{'':40}" + "".join(f"{side:>10}" for side in sides) + "  cached / local")
        for name, measure in ROWS.items():
            figures = {side: [] for side in sides}
            for side, path in list(sides.items()) * int(runs):
                drop_pages(path, *cache.glob("*/*"))
                figures[side].append(measure(path))
            medians = [statistics.median(values) for values in figures.values()]
            cells = "".join(f"{median:10.0f}" for median in medians)
            print(f"{name:40}{cells}{medians[2] / medians[0]:16.2f}", flush=True)
        harness.check(stats(cached)["misses"] == misses, "some reads have missed the cache")


if __name__ == "__main__":
    main(*sys.argv[1:])
