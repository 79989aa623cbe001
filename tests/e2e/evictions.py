"""Inode eviction: above `inodes_max` the metadata drops clean, unused files, and the bucket brings
them back (docs/change/rules/07-cache-of-the-bucket.md).

EBB_E2E_OBJECTS sets the number of objects of the long walks. Their limit is a tenth of it.
"""

import contextlib
import errno
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import python
from harness import alone, check, cluster, large, paused_process, server_of, slow, wait_for
from voters import leader

OBJECTS = int(os.environ.get("EBB_E2E_OBJECTS", 3_000_000))
# A walk through a mount checks this many names, and the size of one in `FILES_PER_STAT` of them.
MOUNT_NAMES, FILES_PER_STAT = 2_500, 37
# A limit at which each file is evicted as soon as it may be.
NO_FILES = 1
# The number of listed names that the leader imports at once.
NAMES_AT_ONCE = 2_000
# The most walks after which a voter has written its state to disk for the first time.
EARLY_WALKS_MAX = 3
# The time of all synthetic objects, in seconds.
SYNTHETIC_MTIME = 1_767_323_045

# Prints the number of files below `set`, and a digest of their paths, sizes and times.
LIBRARY_WALK = """
import ebbtide, zlib
count = digest = 0
with ebbtide.Client() as client:
    for folder in client.list("set"):
        for file in client.list(folder.path):
            count += 1
            digest = zlib.crc32(f"{file.path} {file.size} {file.modified:.3f};".encode(), digest)
print(count, digest)
"""


def evicted(c):
    return dict(c.status()["counters"])["inodes_evicted"]


def imported_and_listed(c):
    """The inodes that were ever made, and the LISTs that were no comparisons."""
    status = c.status()
    counters = dict(status["counters"])
    lists = counters["s3_lists"] - counters["outside_pages"]
    return status["inodes"] + counters["inodes_evicted"], lists


def wait_for_inodes(c, most):
    wait_for(f"the metadata to have {most} inodes", lambda: c.status()["inodes"] <= most)


def volume(c):
    """The names and bytes of the only volume, and whether they are all counted."""
    (only,) = json.loads(c.ebb("--json", "volume", "list").stdout)
    return only["names"], only["bytes"], only["counted"]


def error_of(call, *args):
    try:
        call(*args)
    except OSError as e:
        return e.errno
    return 0


def walk(folder, relative=""):
    """Yields each file's path and entry, in the order of the listings."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_dir():
                yield from walk(entry.path, f"{relative}{entry.name}/")
            else:
                yield f"{relative}{entry.name}", entry


@contextlib.contextmanager
def inode_counts(c):
    """Yields a list that gets the number of inodes about twice a second."""
    counts, is_over = [0], threading.Event()

    def watch():
        while not is_over.wait(0.5):
            status = c.ebb("status", "--json", ok=False)
            if status.returncode == 0:
                counts.append(json.loads(status.stdout)["inodes"])

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield counts
    finally:
        is_over.set()
        watcher.join()


def check_walks(objects, limit, per_folder):
    """Walks twice over more objects than the metadata may keep."""
    folders, seconds_max = objects // per_folder, 300 + objects / 2000
    sizes = {f"set/{n // per_folder:05}/{n:08}": 1 + n % 977 for n in range(objects)}
    with cluster(s3="any", nodes=1, listing_is_enough=True, inodes_max=limit) as c:
        c.s3.front.ms = 1
        c.s3.front.set_synthetic_objects(sizes)
        python.install(c)
        mnt, first = c.mount(), next(iter(sizes))
        digest = 0
        for path, size in sizes.items():
            digest = zlib.crc32(f"{path} {size} {SYNTHETIC_MTIME:.3f};".encode(), digest)

        state_file = next(c.dir.glob("meta*/state.redb"))
        empty_bytes = state_file.stat().st_size

        def check_walk(which):
            """Returns the size of the state's file at the end."""
            before = imported_and_listed(c)
            begun, found = time.monotonic(), python.run(c, "-c", LIBRARY_WALK).strip()
            seconds = time.monotonic() - begun
            imported, lists = (now - then for now, then in zip(imported_and_listed(c), before))
            said = f"{objects} objects in {seconds:.1f} s, {imported} imported, {lists} LISTs"
            print(f"{which} walk: {said}", flush=True)
            # The status may lack an eviction that is under way.
            check(imported <= objects * 1.1 + NAMES_AT_ONCE, f"names came twice: {said}")
            check(found == f"{objects} {digest}", f"files and digest: {found}, not {digest}")
            return state_file.stat().st_size

        with inode_counts(c) as counts, open(mnt / first, "rb", buffering=0) as held:
            number, begun = os.fstat(held.fileno()).st_ino, time.monotonic()
            c.ebb("volume", "create", "/set", timeout=seconds_max)
            wait_for("the volume to be counted", lambda: volume(c)[2], seconds_max, 0.3)
            print(f"count: {objects} objects in {time.monotonic() - begun:.1f} s", flush=True)
            right = (1 + folders + objects, sum(sizes.values()), True)
            check(volume(c) == right, f"the volume has {volume(c)}, not {right}")
            # A small state stays in memory at first, and an empty file is no measure of growth.
            for _ in range(EARLY_WALKS_MAX):
                if state_file.stat().st_size == empty_bytes:
                    check_walk("early")
            state_bytes = [check_walk("first"), check_walk("second")]
            heads = len(c.s3.front.seen("HEAD", under="set/"))
            sample = [*itertools.islice(walk(mnt / "set", "set/"), MOUNT_NAMES)]
            paths = [path for path, _ in sample]
            check(paths == [*itertools.islice(sizes, MOUNT_NAMES)], f"a mount shows {paths}")
            for path, entry in sample[::FILES_PER_STAT]:
                found = entry.stat()
                is_right = (found.st_size, found.st_mtime) == (sizes[path], SYNTHETIC_MTIME)
                check(is_right, f"{path}: {found}")
            check(volume(c) == right, f"after the walks: {volume(c)}, not {right}")
            check(held.read() == b"w" * sizes[first], "the open file has other bytes")
            check((mnt / first).stat().st_ino == number, "the open file has another number")
        print(f"at most {max(counts)} inodes; state {state_bytes}; {heads} HEADs", flush=True)
        # One folder is listed page by page. The leader may import once while it waits to evict.
        most = limit * 9 // 8 + 2 * min(NAMES_AT_ONCE, folders * 1000) + folders
        check(max(counts) <= most, f"{max(counts)} inodes, with a limit of {limit}")
        check(evicted(c) >= 3 * (objects - most), f"only {evicted(c)} files were evicted")
        # The file grows by doubling, and may just have been at such a step.
        check(state_bytes[1] <= 2 * state_bytes[0], f"the state grows: {state_bytes}")
        check(state_bytes[1] <= (64 << 20) + 4096 * most, f"the state has {state_bytes} bytes")
        check(heads <= objects // 100, f"{heads} HEADs")


@slow
def test_a_walk_over_more_objects_than_the_limit_keeps_it_in_many_folders():
    check_walks(8_000, 3_000, 100)


@slow
def test_a_walk_over_more_objects_than_the_limit_keeps_it_in_one_folder():
    check_walks(8_000, 3_000, 8_000)


@large
def test_a_walk_over_millions_of_objects_keeps_the_limit_in_many_folders():
    check_walks(OBJECTS, OBJECTS // 10, 500)


@large
def test_a_walk_over_millions_of_objects_keeps_the_limit_in_one_folder():
    check_walks(OBJECTS, OBJECTS // 10, OBJECTS)


@slow
def test_many_clients_that_list_at_once_keep_the_limit():
    folders, limit = 24, 3_000
    sizes = {f"set/{d:02}/{n:03}": 1 for d in range(folders) for n in range(990)}
    with cluster(s3="any", nodes=1, listing_is_enough=True, inodes_max=limit) as c:
        c.s3.front.set_synthetic_objects(sizes)
        c.ebb("ls", "/set")
        # All clients find room in the metadata before the first page arrives.
        c.s3.front.ms = 1_000
        with inode_counts(c) as counts, ThreadPoolExecutor(folders) as pool:
            listed = [*pool.map(lambda d: c.ebb("ls", f"/set/{d:02}").stdout, range(folders))]
        names = [len(text.split()) for text in listed]
        check(names == [990] * folders, f"the clients got these numbers of names: {names}")
        most = limit * 9 // 8 + 2 * NAMES_AT_ONCE
        check(max(counts) <= most, f"a limit of {limit}, but these numbers of inodes: {counts}")


@slow
def test_a_lookup_at_the_limit_lists_no_neighbours():
    with cluster(s3="any", nodes=1, inodes_max=NO_FILES) as c:
        c.s3.front.set_synthetic_objects({f"d/{n:03}": 1 for n in range(500)})
        c.ebb("stat", "/d/007")
        # A file stays for a second. A listing would have arrived in that time.
        wait_for("an eviction", lambda: evicted(c) > 0)
        imported = c.status()["inodes"] + evicted(c)
        check(imported < 10, f"{imported} inodes were imported: {c.s3.front.seen('LIST')}")


def write_tree(c, mnt, paths):
    """Writes files whose content is their path, and waits until the bucket has them."""
    for path in paths:
        (mnt / path).parent.mkdir(parents=True, exist_ok=True)
        (mnt / path).write_text(path)
    c.settle()
    c.ebb("flush", "--wait")


def test_an_evicted_file_returns_for_each_call_by_path_and_not_for_an_old_descriptor():
    with cluster(s3="minio", nodes=1, inodes_max=NO_FILES) as c:
        mnt = c.mount()
        calls = {
            "read": lambda path: check(path.read_text() == "d/read", "other bytes"),
            "append": lambda path: open(path, "a").close(),
            "truncate": lambda path: os.truncate(path, 1),
            "chmod": lambda path: path.chmod(0o600),
            "xattr": lambda path: check(os.getxattr(path, "user.a") == b"b", "another value"),
            "link": lambda path: os.link(path, mnt / "d/linked"),
            "rename": lambda path: path.rename(mnt / "d/replaced"),
            "unlink": lambda path: path.unlink(),
            "excl": lambda path: check(error_of(open, path, "x") == errno.EEXIST, "made twice"),
        }
        (mnt / "d").mkdir()
        (mnt / "d/xattr").touch(0o640)
        os.setxattr(mnt / "d/xattr", "user.a", b"b")
        for name in [*calls, "replaced"]:
            (mnt / "d" / name).write_text(f"d/{name}")
        # These keep the kernel's nodes, with the old numbers, but open no file.
        old = {name: os.open(mnt / "d" / name, os.O_PATH) for name in calls}
        before = (mnt / "d/xattr").stat()
        write_tree(c, mnt, [])
        wait_for_inodes(c, 2)
        check(error_of(os.fstat, old["read"]) == errno.ESTALE, "an old descriptor still works")
        after = (mnt / "d/xattr").stat()
        same = ("st_mode", "st_uid", "st_gid", "st_size", "st_mtime_ns")
        check(all(getattr(before, a) == getattr(after, a) for a in same), f"{before} {after}")
        check(after.st_ino != before.st_ino, "the number is the old one")
        for name, call in calls.items():
            call(mnt / "d" / name)
            os.close(old[name])
        check(not (mnt / "d/unlink").exists(), "a removed file is found in the bucket")
        write_tree(c, mnt, [])
        names = sorted({*calls, "linked", "replaced"} - {"rename", "unlink"})
        check(sorted(os.listdir(mnt / "d")) == names, os.listdir(mnt / "d"))
        check(c.s3.keys("d/") == ["d/", *(f"d/{name}" for name in names)], c.s3.keys("d/"))
        check(c.s3.get("d/replaced") == b"d/rename", "the rename replaced nothing")


def check_rename_of_a_half_evicted_tree(shards, target):
    with cluster(s3="minio", nodes=1, inodes_max=NO_FILES, meta_shards=shards) as c:
        mnt = c.mount()
        files = [f"{folder}/{n}" for folder in ("a", "a/sub", "a/sub/deep") for n in range(3)]
        write_tree(c, mnt, [*files, "full/only"])
        with open(mnt / "a/sub/1") as held:
            wait_for("the other files to be evicted", lambda: evicted(c) >= len(files))
            check(error_of(os.rmdir, mnt / "full") == errno.ENOTEMPTY, "evicted files are removed")
            (mnt / "a").rename(mnt / target)
            check(held.read() == "a/sub/1", "the open file has other bytes")
        write_tree(c, mnt, [])
        check(c.s3.keys("a/") == [], f"left behind: {c.s3.keys('a/')}")
        for path in files:
            check(c.s3.get(target + path[1:]) == path.encode(), f"{path} has not moved")
        shutil.rmtree(mnt / target)
        write_tree(c, mnt, [])
        check(c.s3.keys(f"{target}/") == [], f"not removed: {c.s3.keys(target)}")


@slow
def test_a_half_evicted_tree_moves_whole_to_another_metadata_shard():
    # With two shards, at least one of these names is in another shard than `a`.
    for target in "bcd":
        check_rename_of_a_half_evicted_tree(2, target)


@slow
@alone
def test_evictions_hide_no_import_from_the_limit_of_a_rename():
    """The rename lists 100,000 names, while the files of another folder make room for them."""
    sizes = {f"large/{n:06}": 1 for n in range(110_000)}
    sizes |= {f"other/{n:05}": 1 for n in range(20_000)}
    with cluster(s3="any", nodes=1, listing_is_enough=True, inodes_max=21_000) as c:
        c.s3.front.ms = 1
        c.s3.front.set_synthetic_objects(sizes)
        mnt = c.mount()
        c.ebb("ls", "/other")
        renamed = error_of(os.rename, mnt / "large", mnt / "moved")
        check(renamed == errno.EXDEV and evicted(c) > 10_000, f"errno {renamed}, {evicted(c)}")


@slow
def test_copies_and_warming_work_on_more_files_than_the_limit():
    sizes = {f"set/{n // 60}/{n:03}": 3 for n in range(180)}
    with cluster(s3="any", nodes=1, listing_is_enough=True, inodes_max=50) as c:
        c.s3.front.ms = 1
        c.s3.front.set_synthetic_objects(sizes)
        c.ebb("cp", "-r", "ebb:/set", c.dir.parent / "copy")
        copied = [p for p in (c.dir.parent / "copy").rglob("*") if p.is_file()]
        check(len(copied) == len(sizes) and evicted(c) > 0, f"{len(copied)} files, {evicted(c)}")
        wait_for_inodes(c, 50)
        c.ebb("evict", "/")
        c.s3.front.forget()
        # No GET is answered until most of the queued files are evicted.
        before, may_answer = evicted(c), threading.Event()

        def hold(request):
            if request.op == "GET":
                may_answer.wait()

        c.s3.front.rule = hold
        with ThreadPoolExecutor() as pool:
            warming = pool.submit(c.ebb, "warm", "/set", "--wait", ok=False)
            try:
                wait_for(
                    "queued files to be evicted", lambda: evicted(c) >= before + 100, pause=0.2
                )
            finally:
                may_answer.set()
            said = warming.result().stderr
        check(said.startswith("ebb: 180 files") and "raise `inodes_max`" in said, said)
        unfetched = sorted(sizes.keys() - {r.key for r in c.s3.front.seen("GET")})
        check(not unfetched, f"{said.strip()}, but S3 got no GET for {unfetched}")


@slow
def test_a_new_leader_evicts_no_file_that_a_paused_client_has_open():
    with cluster(s3="minio", nodes=1, meta=3, inodes_max=NO_FILES) as c:
        mnt = c.mount()
        c.s3.put("d/open", b"bytes")
        c.s3.put("d/other", b"bytes")
        # Another process holds the file: each child of this one would wait for the paused mount.
        shell, pipe = ["sh", "-c", "exec 3< d/open; echo; read go; cat <&3"], subprocess.PIPE
        with subprocess.Popen(shell, cwd=mnt, stdin=pipe, stdout=pipe, text=True) as holder:
            holder.stdout.readline()
            number = (mnt / "d/open").stat().st_ino
            (mnt / "d/other").stat()
            old_leader = leader(c)
            with paused_process(server_of(mnt)):
                c.kill9(old_leader)
                wait_for("a new leader", lambda: c.ebb("status", ok=False).returncode == 0)
                # The passing of time is the fault: the new leader runs several passes.
                time.sleep(4)
            wait_for_inodes(c, 3)
            check((mnt / "d/open").stat().st_ino == number, "the open file was evicted")
            check(holder.communicate("go\n")[0] == "bytes", "the open file is lost")
