"""The workloads of scripts/compare. Each is a function that gives a few rows of the table.

A workload gets a `Turn`: an empty directory on a new side. Its inputs, such as an archive or
wheels, are made once on the local disk, and commands find them in `$INPUTS`. So no measured command
uses a package registry.
"""

import collections
import collections.abc
import contextlib
import dataclasses
import json
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import harness
from compare_sides import shell
from small_files import source_tree

PYTHON = shlex.quote(sys.executable)
PIP = f"{PYTHON} -m pip --disable-pip-version-check -q"
# uv would make hard links on the disk that has its cache, and copy to all other sides.
UV = (
    f"uv pip install -q --python {PYTHON} --cache-dir $INPUTS/cache --link-mode copy"
    " --no-index -f $INPUTS --target py pandas"
)
PNPM = (
    "pnpm add express --dir app --store-dir $PWD/store --config.cache-dir=$INPUTS/cache"
    " --config.update-notifier=false"
)
GIT = "git --git-dir=$INPUTS/git --work-tree=. -c user.name=a -c user.email=a@b"
GREP = "grep -r no-such-line tree || test $? = 1"
FIO = "fio --name=a --filename=large --readonly --thread --group_reporting --output-format=json"
# A read of the large file is short, and leaves no trace. So each turn repeats it.
READ_REPEATS = 3
PREPARE_SECONDS_MAX = 600


class Turn:
    """One workload on one side. `record` gets each row's name, unit, value and counts."""

    def __init__(self, side, options, record):
        self.side, self.options, self.record = side, options, record
        side.run("mkdir work")
        self.flush()

    def run(self, command, mount=None):
        return shell(command, (mount or self.side.dir) / "work", self.options.limit)

    def flush(self):
        self.side.flush()
        shell("sync -f .", self.side.base, self.side.limit_seconds)

    def drop_caches(self):
        Path("/proc/sys/vm/drop_caches").write_text("3")
        # The next row should not include the time to load its program.
        shell("ls --version; grep --version", "/", self.options.limit)

    @contextlib.contextmanager
    def counting(self, mount):
        """Yields a table, which gets the growth of the mount's counters when the block ends."""
        growth, before = {}, collections.Counter(self.side.counts(mount))
        try:
            yield growth
        finally:
            growth.update(collections.Counter(self.side.counts(mount)) - before)

    def time(self, row, command, mount=None):
        """Records the seconds of a command, and returns the time at which it began."""
        with self.counting(mount or self.side.dir) as counts:
            began = time.monotonic()
            try:
                self.run(command, mount)
            except subprocess.TimeoutExpired:
                self.record(row, "s", f"over {self.options.limit:g} s", counts)
                raise
            seconds = time.monotonic() - began
        self.record(row, "s", seconds, counts)
        return began

    def fio(self, row, unit, options):
        for _ in range(READ_REPEATS):
            self.drop_caches()
            with self.counting(self.side.dir) as counts:
                read = json.loads(self.run(f"{FIO} {options}"))["jobs"][0]["read"]
            self.record(row, unit, read["runtime"] / 1000 if unit == "s" else read["iops"], counts)


# -- inputs ----------------------------------------------------------------


def make_large(inputs, options):
    with open(inputs / "large", "wb") as file:
        file.writelines([os.urandom(1 << 20)] * options.mib)


def make_archive(inputs, options):
    source_tree(inputs / "tree", options.files)
    shell("tar cf tree.tar tree", inputs, PREPARE_SECONDS_MAX)


def make_repository(inputs, options):
    source_tree(inputs / "tree", options.files)
    shell(f"{GIT} init -q; {GIT} add tree; {GIT} commit -qm tree", inputs, PREPARE_SECONDS_MAX)


def files_to_copy(options):
    return min(options.files, 600)


def make_tree_to_copy(inputs, options):
    source_tree(inputs / "tree", files_to_copy(options))


def download_wheels(inputs, _):
    shell(f"{PIP} download --only-binary :all: pandas", inputs, PREPARE_SECONDS_MAX)


def fill_uv_cache(inputs, options):
    download_wheels(inputs, options)
    shell(UV, inputs, PREPARE_SECONDS_MAX)


def fill_pnpm_store(inputs, _):
    shell(f"mkdir app; echo {{}} >app/package.json; {PNPM}", inputs, PREPARE_SECONDS_MAX)


# -- workloads -------------------------------------------------------------


def large(turn):
    """write a large file; read it in order and at random"""
    mib = turn.options.mib
    size = f"{mib} MiB" if mib % 1024 else f"{mib // 1024} GiB"
    began = turn.time(f"write {size}, fsync", "dd if=$INPUTS/large of=large bs=1M conv=fsync")
    turn.side.flush()
    if turn.side.s3 == "minio":
        turn.record("the same, until it is in S3", "s", time.monotonic() - began, {})
    turn.side.fill_cache(f"cd work; {FIO} --rw=read --bs=1m")
    turn.flush()
    turn.fio(f"read {size}", "s", "--rw=read --bs=1m")
    for threads, name in (1, "1 thread"), (32, "32 threads"):
        # Each thread has a part of the file, so no block is read twice.
        part = (mib << 20) // threads
        parts = f"--numjobs={threads} --size={part} --offset_increment={part}"
        options = f"--rw=randread --bs=4k --direct=1 --runtime=700ms {parts}"
        turn.fio(f"random 4 KiB reads, {name}", "/s", options)


def juicefs_bench(turn, title, big_mib):
    sizes = f"--big-file-size {big_mib} --small-file-count {min(turn.options.files, 800) // 4}"
    with turn.counting(turn.side.dir) as counts:
        report = turn.run(f"juicefs bench . -p 4 {sizes}")
    items = [
        ("Write small file", "write files of 128 KiB", "/s"),
        ("Read small file", "read files of 128 KiB", "/s"),
        ("Stat file", "stat", "/s"),
        ("Write big file", "write big files", "MiB/s"),
        ("Read big file", "read big files", "MiB/s"),
    ]
    for item, row, unit in items if big_mib else items[:3]:
        found = re.search(rf"{item} \| +([\d.]+)", report)
        harness.check(found, f"`juicefs bench` has no line '{item}': {report}")
        turn.record(f"{title}: {row}", unit, float(found[1]), counts)
        # The counts are those of the whole command, so only its first row has them.
        counts = {}


def bench(turn):
    """`juicefs bench` with 4 threads: big files, then small ones"""
    juicefs_bench(turn, "`juicefs bench`", turn.options.mib // 4)


def bench_small(turn):
    """the same without the big files, whose upload competes with the small ones"""
    juicefs_bench(turn, "`juicefs bench`, no big files", 0)


def tree(turn):
    """untar a source tree; ls, grep and rm after its upload"""
    turn.time(f"untar {turn.options.files:,} files", "tar xf $INPUTS/tree.tar")
    turn.flush()
    turn.drop_caches()
    turn.time("`ls -lR`", "ls -lR tree >/dev/null")
    turn.time("first `grep -r`", GREP)
    turn.time("`grep -r` again", GREP)
    turn.time("`rm -rf`", "rm -rf tree")


def copy(turn):
    """`cp -a` and `rsync -a` of a small tree"""
    files = files_to_copy(turn.options)
    turn.time(f"`cp -a`, {files} files", "cp -a $INPUTS/tree by-cp")
    turn.flush()
    turn.time(f"`rsync -a`, {files} files", "rsync -a $INPUTS/tree/ by-rsync")


def pip(turn):
    """`pip install pandas`, from wheels on the local disk"""
    # pip's own files should be in memory, whichever side comes first.
    turn.run(f"{PIP} install --help")
    turn.time("`pip install pandas`", f"{PIP} install --no-index -f $INPUTS --prefix py -I pandas")


def uv(turn):
    """`uv pip install pandas`, which copies from a cache on the local disk"""
    turn.run(f"{UV} --dry-run")
    turn.time("`uv pip install pandas`", UV)


def pnpm(turn):
    """`pnpm add express`, which makes hard links from a store on the same side"""
    turn.run("cp -a $INPUTS/store store; mkdir app; echo {} >app/package.json; pnpm --version")
    turn.flush()
    turn.time("`pnpm add express`", f"{PNPM} --offline")


def imports(turn):
    """`import pandas`, after its upload"""
    turn.run(f"{PIP} install --no-index -f $INPUTS --prefix py -I pandas")
    turn.flush()
    turn.drop_caches()
    command = f"PYTHONPATH=$(echo py/lib/*/site-packages) {PYTHON} -S -c 'import pandas'"
    turn.time("first `import pandas`", command)
    turn.time("`import pandas` again", command)


def git(turn):
    """`git checkout` and `git status` of the source tree"""
    turn.time("`git checkout`", f"{GIT} checkout -qf HEAD -- .")
    turn.flush()
    turn.time("first `git status`", f"{GIT} status --short")


def shared(turn):
    """a second mount reads and removes the tree; two mounts write in one directory"""
    turn.run("mkdir both; tar xf $INPUTS/tree.tar")
    turn.flush()
    other = turn.side.other
    turn.drop_caches()
    turn.time("`grep -r` from a second mount", GREP, other)
    turn.time("`rm -rf` from a second mount", "rm -rf tree", other)
    turn.flush()
    fill = "sh -ec 'for n in $(seq 500); do echo $n >$1/both/$0$n; done'"
    both = f"{fill} a . & {fill} b {other / 'work'}; wait $!"
    turn.time("two mounts make 1,000 files in one directory", both)


@dataclasses.dataclass
class Workload:
    run: collections.abc.Callable
    make_inputs: collections.abc.Callable = lambda inputs, options: None
    # The programs that must be on the PATH.
    needs: tuple = ()
    # Whether it has rows that a local cache could speed up.
    reads: bool = False


WORKLOADS = {
    "large": Workload(large, make_large, ("fio",), reads=True),
    "bench": Workload(bench, needs=("juicefs",), reads=True),
    "bench-small": Workload(bench_small, needs=("juicefs",), reads=True),
    "tree": Workload(tree, make_archive, reads=True),
    "copy": Workload(copy, make_tree_to_copy, ("rsync",)),
    "pip": Workload(pip, download_wheels),
    "uv": Workload(uv, fill_uv_cache, ("uv",)),
    "pnpm": Workload(pnpm, fill_pnpm_store, ("pnpm",)),
    "import": Workload(imports, download_wheels, reads=True),
    "git": Workload(git, make_repository, ("git",)),
    "shared": Workload(shared, make_archive, reads=True),
}
