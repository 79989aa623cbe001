"""The general workloads of scripts/compare: large files, source trees, and installers."""

import json
import os
import re
import time

import harness
from compare_sides import shell
from compare_turns import PREPARE_SECONDS_MAX, PYTHON, Workload, size_text
from small_files import source_tree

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
# A read of the large file is short, and leaves no trace. So a turn repeats it, unless its reads of
# that kind have taken this long already.
READ_REPEATS, REPEAT_SECONDS_MAX = 3, 3


# -- inputs ----------------------------------------------------------------


def make_large(inputs, options):
    with open(inputs / "large", "wb") as file:
        file.writelines([os.urandom(1 << 20)] * options.mib)


def make_large_data(inputs, options):
    (inputs / "data").mkdir()
    make_large(inputs / "data", options)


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
    """write a large file"""
    row = f"write {size_text(turn.options.mib)}, fsync"
    with turn.until_in_s3(f"write {size_text(turn.options.mib)}, until it is in S3"):
        turn.time(row, "dd if=$INPUTS/large of=large bs=1M conv=fsync")


def repeats():
    deadline = time.monotonic() + REPEAT_SECONDS_MAX
    return (n for n in range(READ_REPEATS) if time.monotonic() < deadline)


def fio(turn, row, unit, options):
    for _ in repeats():
        turn.drop_caches()
        with turn.counting(row) as counts:
            read = json.loads(turn.run(f"{FIO} {options}"))["jobs"][0]["read"]
        turn.record(row, unit, read["runtime"] / 1000 if unit == "s" else read["iops"], counts)


def cached(turn):
    """read a large file that each cache has: mapped on a new mount, in order, and at random"""
    mib, side = turn.options.mib, turn.side
    side.fill_cache("data/large")
    # This comes first. After a drop of all caches, Linux maps a file on tmpfs nine times as slowly.
    row, touch = f"a new mount maps and touches {size_text(mib)}", turn.program("map_and_touch")
    for _ in repeats():
        side.unmount()
        side.drop_local_pages()
        side.mount()
        with turn.counting(row) as counts:
            seconds = touch("large")
        turn.record(row, "s", seconds, counts)
    side.drop_local_pages()
    fio(turn, f"read {size_text(mib)}", "s", "--rw=read --bs=1m")
    for threads, name in (1, "1 thread"), (32, "32 threads"):
        # Each thread has a part of the file, so a block is read twice only at the speed of RAM.
        part = (mib << 20) // threads
        parts = f"--numjobs={threads} --size={part} --offset_increment={part}"
        # All threads end together. fio would add up the rates of threads that ran one by one.
        options = f"--rw=randread --bs=4k --direct=1 --runtime=700ms --time_based --exitall {parts}"
        fio(turn, f"random 4 KiB reads, {name}", "/s", options)


def juicefs_bench(turn, title, big_mib):
    sizes = f"--big-file-size {big_mib} --small-file-count {min(turn.options.files, 800) // 4}"
    with turn.counting(f"{title}: write files of 128 KiB") as counts:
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
    other = turn.side.mount("other")
    turn.drop_caches()
    turn.time("`grep -r` from a second mount", GREP, "other")
    turn.time("`rm -rf` from a second mount", "rm -rf tree", "other")
    turn.flush()
    fill = "sh -ec 'for n in $(seq 500); do echo $n >$1/both/$0$n; done'"
    both = f"{fill} a . & {fill} b {other / 'work'}; wait $!"
    turn.time("two mounts make 1,000 files in one directory", both)


WORKLOADS = {
    "cached": Workload(cached, make_large_data, ("fio",), reads=True),
    "large": Workload(large, make_large),
    "bench": Workload(bench, needs=("juicefs",), fills_node=True),
    "bench-small": Workload(bench_small, needs=("juicefs",)),
    "tree": Workload(tree, make_archive),
    "copy": Workload(copy, make_tree_to_copy, ("rsync",)),
    "pip": Workload(pip, download_wheels),
    "uv": Workload(uv, fill_uv_cache, ("uv",)),
    "pnpm": Workload(pnpm, fill_pnpm_store, ("pnpm",)),
    "import": Workload(imports, download_wheels, reads=True),
    "git": Workload(git, make_repository, ("git",)),
    "shared": Workload(shared, make_archive, reads=True),
}
