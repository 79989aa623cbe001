#!/usr/bin/env python3
"""Measures the first listing of a folder of other programs' objects, with S3 25 ms away.

tests/e2e/listing_times.py target/release/ebb [KEYS]
"""

import os
import sys
import time
from pathlib import Path

import harness


def peak_mib(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) >> 10


def main(ebb, keys=1_000_000):
    harness.EBB = os.path.abspath(ebb)
    with harness.cluster(s3="ebb", nodes=1) as c:
        c.s3.front.set_synthetic_objects(
            {f"images/img-{n:07}.jpg": 110_000 for n in range(int(keys))}
        )
        mnt = c.mount()
        c.s3.front.forget()
        begun = time.monotonic()
        with os.scandir(mnt / "images") as entries:
            next(entries)
            first = time.monotonic() - begun
            names = 1 + sum(1 for _ in entries)
        print(f"first name in {first:.2f} s, {names} names in {time.monotonic() - begun:.1f} s")
        print(*(f"{len(c.s3.front.seen(op))} {op}" for op in ("LIST", "HEAD")), sep=", ")
        print(f"the metadata server had {peak_mib(c.pid('meta'))} MiB at most", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
