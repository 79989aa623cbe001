#!/usr/bin/env python3
"""Measures a cold read from the emulators of Google and Azure, beside plain parallel GETs.

tests/e2e/cloud_times.py target/release/ebb [MIB] [RUNS]

The times are medians, in seconds. Both readers bypass the front, which would be the slowest part.
`cat` is the cold read. Its two halves follow: `ebb warm`, and `cat` from the nodes' cache.
The emulators keep the object in memory, and need a few times its size.
"""

import collections
import contextlib
import http.client
import os
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import harness
from emulators import BUCKET, Azure, Google, cloud_cluster

MIB = 1 << 20
# As a data node's GETs for a sequential reader.
RANGE_BYTES = 8 * MIB
GETS_IN_FLIGHT = 8


def get_in_parallel(port, target, size):
    def get(start):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as server:
            last = min(start + RANGE_BYTES, size) - 1
            server.request("GET", target, headers={"Range": f"bytes={start}-{last}"})
            return len(server.getresponse().read())

    with ThreadPoolExecutor(GETS_IN_FLIGHT) as pool:
        received = sum(pool.map(get, range(0, size, RANGE_BYTES)))
    harness.check(received == size, f"{received} of {size} bytes have arrived")


def seconds_of(action, *arguments, **options):
    os.sync()
    begun = time.monotonic()
    action(*arguments, **options)
    return time.monotonic() - begun


def measure(kind, size, runs):
    with cloud_cluster(kind, start=False, size="4GiB") as (c, store):
        direct = f"127.0.0.1:{store.port}"
        if kind is Google:
            endpoint, target = f"http://{direct}", f"/{BUCKET}/large"
        else:
            endpoint = f"http://{direct}/{store.ACCOUNT}"
            target = f"/{store.ACCOUNT}/{BUCKET}/large?{store.signature}"
        store.put("large", os.urandom(MIB) * (size // MIB))
        times = collections.defaultdict(list)

        def start():
            c.up(s3_endpoint=endpoint, read_only=True, nodes=2)
            # Until then, groups still move to the second node.
            c.ebb("scale", 2, "--wait")

        def cat(mount):
            command = ["cat", c.mount(mount) / "large"]
            return seconds_of(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)

        for _ in range(runs):
            times["GETs"].append(seconds_of(get_in_parallel, store.port, target, size))
            # A new cluster and a new mount have nothing cached.
            start()
            times["cat"].append(cat("cold"))
            c.down()
            start()
            times["ebb warm"].append(seconds_of(c.ebb, "warm", "--wait", "/large"))
            times["cat after it"].append(cat("warm"))
            c.down()
        for name, seconds in times.items():
            median, plain = statistics.median(seconds), statistics.median(times["GETs"])
            print(f"{kind.__name__:6}  {name:12} {median:6.2f} s  {median / plain:4.2f} times")


def main(ebb, mib=1024, runs=3):
    harness.EBB = os.path.abspath(ebb)
    for kind in Google, Azure:
        measure(kind, int(mib) * MIB, int(runs))


if __name__ == "__main__":
    main(*sys.argv[1:])
