#!/usr/bin/env python3
"""Measures a tree of small files on ext4, on SeaweedFS's mount, and on Ebbtide with S3 far and
near.

tests/e2e/small_times.py EBB [OTHER-EBB …] [--files N] [--runs N] [--only WORD] [--pip]

Prints the median seconds of each job, and for Ebbtide the round trips and synced writes for a file.
Two more columns have the disk and the network of cloud.py, with 0 and 2 ms added. It needs root.
`ebb bench files --baseline` compares the library with Redis.
"""

import argparse
import contextlib
import math
import operator
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import buckets
import cloud
import harness
from small_files import round_trips, source_tree, synced_writes

GREP = "grep -r no-such-line tree; test $? = 1"
GIT = "git --git-dir={base}/git --work-tree=."
FILL = "sh -c 'for n in $(seq 500); do echo $n >$1/both/$0$n; done'"
IMPORT = "PYTHONPATH=$(echo py/lib/*/site-packages) {python} -S -c 'import pandas'"
# A job is a name, what comes before it, and its command.
JOBS = [
    ("untar", "", "tar xf {base}/tree.tar"),
    ("`grep -r`, after a flush", "flush drop", GREP),
    ("`grep -r` again", "", GREP),
    ("`grep -r`, second mount", "drop other", GREP),
    ("`rm -rf`, after a flush", "", "rm -rf tree"),
    ("`git checkout`", "flush", GIT + " checkout -qf HEAD -- ."),
    ("`git status`", "flush", GIT + " status --short >/dev/null"),
    ("`rm -rf`, second mount", "other", "rm -rf tree"),
    ("two mounts in one directory", "flush", f"mkdir both; {FILL} a . & {FILL} b {{other}}; wait"),
]
PIP = [
    (
        "`pip install pandas`",
        "flush",
        "{pip} install -q --no-index -f {base} --prefix py -I pandas",
    ),
    ("`import pandas`", "flush drop", IMPORT),
    ("`import pandas` again", "", IMPORT),
]


class Side:
    """A directory of the disk."""

    def __init__(self, directory):
        self.dir = directory

    def flush(self):
        os.sync()

    def other(self):
        return self.dir

    def counts(self, _):
        return 0, 0


class Ours(Side):
    def __init__(self, c, inside=()):
        self.c, self.inside, self.dir = c, inside, c.mount(inside=inside)

    def flush(self):
        self.c.ebb("flush", "/", "--wait")

    def other(self):
        return self.c.mount("other", inside=self.inside)

    def counts(self, mount):
        return round_trips(self.c, mount), synced_writes(self.c.status())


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


@contextlib.contextmanager
def in_cloud(ebb, base, seconds):
    harness.EBB, options = os.path.abspath(ebb), {"nodes": 1, "flush_after_ms": 5000}
    with (
        disk(base) as side,
        cloud.disk(side.dir, seconds) as slow,
        cloud.link(seconds) as (address, inside),
        harness.cluster(within=slow, address=address, **options) as c,
    ):
        yield Ours(c, inside)


def measure(side, jobs, words):
    """Yields each job's seconds, round trips and synced writes. `inf`: a peer has failed."""
    other = side.other()
    for job, before, command in jobs:
        if "flush" in before:
            side.flush()
        where = other if "other" in before else side.dir
        if "drop" in before:
            Path("/proc/sys/vm/drop_caches").write_text("3")
        counts, began = side.counts(where), time.monotonic()
        command = command.format(other=other, **words)
        ended = subprocess.run(command, shell=True, cwd=where, check=isinstance(side, Ours))
        seconds = math.inf if ended.returncode else time.monotonic() - began
        print(f"  {job}: {seconds:.2f} s", file=sys.stderr)
        yield seconds, *map(operator.sub, side.counts(where), counts)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ebb", nargs="+")
    parser.add_argument("--files", type=int, default=5000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", default="", help="the columns that match this pattern")
    parser.add_argument("--pip", action="store_true", help="also install and import pandas")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=os.environ.get("EBB_E2E_DIR", "/var/tmp")) as base:
        source_tree(Path(base) / "tree", args.files)
        git = f"git --git-dir={base}/git --work-tree=. -c user.name=a -c user.email=a@b"
        made = f"tar cf tree.tar tree && {git} init -q && {git} add tree && {git} commit -qm tree"
        subprocess.run(made, shell=True, cwd=base, check=True)
        jobs, pip = JOBS + PIP * args.pip, f"{sys.executable} -m pip --disable-pip-version-check"
        words = {"base": base, "python": sys.executable, "pip": pip}
        if args.pip:
            subprocess.run(f"{pip} download -q pandas", shell=True, cwd=base, check=True)
        sides = {"ext4": lambda: disk(base)}
        if shutil.which("weed"):
            sides["SeaweedFS"] = lambda: seaweedfs(base)
        for ebb in args.ebb:
            for distance, s3 in ("far", "minio"), ("near", None):
                sides[f"{ebb}, {distance}"] = lambda ebb=ebb, s3=s3: ours(ebb, s3)
            for ms in 0, 2:
                sides[f"{ebb}, +{ms} ms"] = lambda ebb=ebb, ms=ms: in_cloud(ebb, base, ms / 1000)
        sides = {name: start for name, start in sides.items() if re.search(args.only, name)}
        found = {name: [] for name in sides}
        for run in range(args.runs):
            for name, start in sides.items():
                print(f"run {run + 1} of {args.runs}: {name}", file=sys.stderr)
                with start() as side:
                    own = jobs[:1] if name.endswith(" ms") else jobs
                    found[name].append(list(measure(side, own, words)))
    print("| seconds (round trips, synced writes for a file)", *sides, sep=" | ", end=" |\n")
    print("|---" * (len(sides) + 1) + "|")
    for n, (job, _, _) in enumerate(jobs):
        cells = []
        for runs in found.values():
            columns = zip(*(run[n] for run in runs if n < len(run)), strict=True)
            seconds, *counts = [*map(statistics.median, columns)] or [None]
            each = ", ".join(f"{count / args.files:.2f}" for count in counts)
            is_of_tree = any(counts) and n < len(JOBS) - 1
            cells.append(f"{seconds:.2f}" + f" ({each})" * is_of_tree if seconds else "")
        print(f"| {job}", *cells, sep=" | ", end=" |\n")


if __name__ == "__main__":
    main()
