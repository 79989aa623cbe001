#!/usr/bin/env python3
"""Measures a tree of small files on ext4, on SeaweedFS's mount, and on Ebbtide with S3 far and near.

tests/e2e/small_times.py EBB [OTHER-EBB …] [--files N] [--runs N]

Prints the median seconds of each job, and for Ebbtide the round trips for a file. It drops the
kernel's caches, so it needs root. `ebb bench files --baseline` compares the library with Redis.
"""

import argparse
import contextlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import buckets
import harness
from small_files import round_trips, source_tree

GREP = "grep -r no-such-line tree; test $? = 1"
GIT = "git --git-dir={base}/git --work-tree=."
# A job is a name, what comes before it, and its command.
JOBS = [
    ("untar", "", "tar xf {base}/tree.tar"),
    ("`grep -r`, after a flush", "flush drop", GREP),
    ("`grep -r` again", "", GREP),
    ("`grep -r`, second mount", "drop other", GREP),
    ("`rm -rf`, after a flush", "", "rm -rf tree"),
    ("`git checkout`", "flush", GIT + " checkout -qf HEAD -- ."),
    ("`git status`", "flush", GIT + " status --short >/dev/null"),
]


class Side:
    """A directory of the disk."""

    def __init__(self, directory):
        self.dir = directory

    def flush(self):
        os.sync()

    def other(self):
        return self.dir

    def round_trips(self, _):
        return 0


class Ours(Side):
    def __init__(self, c):
        self.c, self.dir = c, c.mount()

    def flush(self):
        self.c.ebb("flush", "/", "--wait")

    def other(self):
        return self.c.mount("other")

    def round_trips(self, mount):
        return round_trips(self.c, mount)


@contextlib.contextmanager
def disk(base):
    with tempfile.TemporaryDirectory(dir=base) as directory:
        yield Side(Path(directory))


@contextlib.contextmanager
def seaweedfs(base):
    with disk(base) as side, contextlib.ExitStack() as stack:
        server = buckets.S3("seaweedfs", side.dir / "server", os.environ)
        stack.callback(lambda: (server.process.kill(), server.process.wait()))
        port = next(a for a in server.process.args if a.startswith("-filer.port=")).split("=")[1]
        grpc = next(a for a in server.process.args if "filer.port.grpc" in a).split("=")[1]

        def mount(name):
            path = side.dir / name
            path.mkdir()
            options = [f"-filer=127.0.0.1:{port}.{grpc}", f"-dir={path}", f"-cacheDir={side.dir}"]
            quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
            process = subprocess.Popen(["weed", "mount", *options], **quiet)
            stack.callback(lambda: (subprocess.run(["umount", path]), process.wait()))
            harness.wait_for("SeaweedFS's mount", path.is_mount)
            return path

        first = Side(mount("first"))
        first.other = lambda: mount("other")
        yield first


@contextlib.contextmanager
def ours(ebb, s3):
    harness.EBB = os.path.abspath(ebb)
    with harness.cluster(s3=s3, nodes=1, size="2GiB", flush_after_ms=5000) as c:
        yield Ours(c)


def measure(side, base):
    """Yields each job's seconds and round trips."""
    for _, before, command in JOBS:
        if "flush" in before:
            side.flush()
        where = side.other() if "other" in before else side.dir
        if "drop" in before:
            Path("/proc/sys/vm/drop_caches").write_text("3")
        trips, began = side.round_trips(where), time.monotonic()
        subprocess.run(command.format(base=base), shell=True, cwd=where, check=True)
        yield time.monotonic() - began, side.round_trips(where) - trips


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ebb", nargs="+")
    parser.add_argument("--files", type=int, default=5000)
    parser.add_argument("--runs", type=int, default=3)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=os.environ.get("EBB_E2E_DIR", "/var/tmp")) as base:
        source_tree(Path(base) / "tree", args.files)
        git = f"git --git-dir={base}/git --work-tree=. -c user.name=a -c user.email=a@b"
        made = f"tar cf tree.tar tree && {git} init -q && {git} add tree && {git} commit -qm tree"
        subprocess.run(made, shell=True, cwd=base, check=True)
        sides = {"ext4": lambda: disk(base)}
        if shutil.which("weed"):
            sides["SeaweedFS"] = lambda: seaweedfs(base)
        for ebb in args.ebb:
            for distance, s3 in ("far", "minio"), ("near", None):
                sides[f"{ebb}, {distance}"] = lambda ebb=ebb, s3=s3: ours(ebb, s3)
        found = {name: [] for name in sides}
        for run in range(args.runs):
            for name, start in sides.items():
                print(f"run {run + 1} of {args.runs}: {name}", file=sys.stderr)
                with start() as side:
                    found[name].append(list(measure(side, base)))
    print("| seconds (round trips for a file)", *sides, sep=" | ", end=" |\n")
    print("|---" * (len(sides) + 1) + "|")
    for n, (job, _, _) in enumerate(JOBS):
        cells = []
        for runs in found.values():
            seconds, trips = map(statistics.median, zip(*(run[n] for run in runs), strict=True))
            cells.append(f"{seconds:.2f}" + (f" ({trips / args.files:.2f})" if trips else ""))
        print(f"| {job}", *cells, sep=" | ", end=" |\n")


if __name__ == "__main__":
    main()
