"""Cold files through a kernel mount: attributes that come with a GET (R296), and the prefetch that
reads earn (R297)."""

import concurrent.futures
import os
import random
import re
import stat
import subprocess
import threading
import time
from collections import Counter

from front import refuse
from harness import HANG_SECONDS, check, cluster, wait_for

NOBODY, OWNER = 65534, 4711


def content(key):
    return f"{key}\n".encode() * 300


def put_files(c, keys):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda key: c.s3.put(key, content(key)), keys))


def requests_for(c, op, keys):
    """How many requests of a kind each of these keys has had."""
    return Counter(r.key for r in c.s3.front.seen(op) if r.key in keys)


def as_nobody(directory, *command):
    user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    env = os.environ | {"LC_ALL": "C"}
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, **user)


def test_a_shuffled_epoch_takes_one_get_a_file_and_few_heads():
    keys = [f"set/{n % 3}/{n:03}" for n in range(200)]
    with cluster(start=False, s3="any", nodes=1) as c:
        put_files(c, keys)
        c.up()
        m = c.mount()
        listed = sum(len(names) for _, _, names in os.walk(m / "set"))
        check(listed == len(keys), f"the mount lists {listed} files")
        random.Random(1).shuffle(keys)

        def read(share):
            got = subprocess.run(["cat", *share], cwd=m, capture_output=True, check=True).stdout
            check(got == b"".join(map(content, share)), "a reader has got wrong bytes")

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            list(pool.map(read, [keys[n::4] for n in range(4)]))
        gets, heads = (requests_for(c, op, keys).total() for op in ("GET", "HEAD"))
        # On a slow machine a GET may be hedged, and a lookup may stop waiting for one.
        check(len(keys) <= gets <= len(keys) * 1.1, f"{gets} GETs for {len(keys)} files")
        check(heads <= len(keys) / 3, f"{heads} HEADs for {len(keys)} files")
        said = c.ebb("status", "-v").stdout
        shown = re.search(r"prefetched: .* of (\d+) files; (.*) used, 0 B wasted", said)
        check(shown and len(keys) / 3 <= int(shown[1]) < len(keys) and shown[2] != "0 B", said)
        said = c.ebb("stats", m).stdout
        check(re.search(rf"prefetched +.* of {shown[1]} files; .* used, 0 B wasted", said), said)
        return f"{gets} GETs, {heads} HEADs, {shown[0]}"


def test_ten_slow_reads_in_the_order_of_a_listing_fetch_at_most_ninety():
    """The pauses let the prefetcher pass the mount, which also reads ahead (R169)."""
    keys = [f"set/{n:03}" for n in range(200)]
    with cluster(start=False, s3="any", nodes=1) as c:
        put_files(c, keys)
        c.up()
        m = c.mount()
        subprocess.run(["ls", "-lR", m], capture_output=True, check=True)
        for key in keys[:10]:
            check((m / key).read_bytes() == content(key), f"wrong bytes in {key}")
            time.sleep(0.6)
        wait_for("the prefetch", lambda: len(requests_for(c, "GET", keys)) >= 70)
        fetched = len(requests_for(c, "GET", keys))
        check(fetched <= 90, f"ten reads have fetched {fetched} files")
        return f"{fetched} files fetched"


def test_a_private_file_and_a_symbolic_link_stay_so_if_a_get_brings_their_attributes():
    """In `ahead` the prefetcher sends their GETs, and in `opened` the reader's own opens do."""
    public = [f"ahead/{n:02}" for n in range(20)]
    owner = {"file-owner": str(OWNER), "file-group": str(OWNER)}
    with cluster(start=False, s3="any", nodes=1) as c:
        put_files(c, [*public, "opened/00"])
        for top in "ahead", "opened":
            for name, body, mode in (
                ("link", b"00", stat.S_IFLNK | 0o777),
                ("private", b"secret", stat.S_IFREG | 0o600),
            ):
                metadata = {"file-permissions": f"{mode:07o}"} | owner
                c.s3.put(f"{top}/{name}", body, Metadata=metadata)
        c.up()
        m = c.mount()
        for top in "ahead", "opened":
            os.listdir(m / top)
        # Backwards, because lookups in the order of names would earn HEADs. After eight of these
        # opens, the mount's lookups announce the next ones (R224).
        first = public[11::-1]
        said = as_nobody(m, "cat", *first, "opened/private", "opened/link")
        check(said.stdout == b"".join(map(content, [*first, "opened/00"])), said.stderr)
        check(said.stderr == b"cat: opened/private: Permission denied\n", said.stderr)
        ahead = {"ahead/link", "ahead/private"}
        wait_for("their prefetch", lambda: requests_for(c, "GET", ahead).keys() == ahead)

        for top in "ahead", "opened":
            said = as_nobody(m / top, "cat", "private")
            check(b"Permission denied" in said.stderr and not said.stdout, said)
            said = as_nobody(m / top, "cat", "link")
            check(said.stdout == content(f"{top}/00"), said)
            said = as_nobody(m / top, "stat", "-c", "%A %u %g %s", "link", "private")
            wanted = f"lrwxrwxrwx {OWNER} {OWNER} 2\n-rw------- {OWNER} {OWNER} 6\n"
            check(said.stdout.decode() == wanted, said)
            check((m / top / "private").read_bytes() == b"secret", "root has got wrong bytes")
        # On a slow machine a lookup may stop waiting for a GET, or announce no open.
        heads = sorted(requests_for(c, "HEAD", ahead | {"opened/link", "opened/private"}))
        check(not ahead <= set(heads), f"the GETs have brought no attributes: HEADs for {heads}")
        return f"HEADs for {heads}"


def test_ebb_cp_takes_modes_and_links_from_its_gets():
    keys = [f"set/{n % 2}/{n:03}" for n in range(100)]
    odd = {"link": stat.S_IFLNK | 0o777, "pipe": stat.S_IFIFO | 0o640, "own": stat.S_IFREG | 0o600}
    with cluster(start=False, s3="any", nodes=1) as c:
        put_files(c, keys)
        c.s3.put("set/1/", b"", Metadata={"file-permissions": f"{stat.S_IFDIR | 0o750:07o}"})
        for name, mode in odd.items():
            body = b"" if name == "pipe" else b"0/000"
            c.s3.put(f"set/{name}", body, Metadata={"file-permissions": f"{mode:07o}"})
        c.up()
        copy = c.dir.parent / "set"
        c.ebb("cp", "-r", "ebb:/set", copy)
        check(all((copy.parent / key).read_bytes() == content(key) for key in keys), "wrong bytes")
        modes = {name: (copy / name).lstat().st_mode for name in (*odd, "1")}
        check(modes == odd | {"1": stat.S_IFDIR | 0o750}, modes)
        check(os.readlink(copy / "link") == "0/000", "the link's target")
        heads = requests_for(c, "HEAD", keys).total()
        check(heads <= len(keys) / 3, f"{heads} HEADs for {len(keys)} files")
        return f"{heads} HEADs"


def test_ebb_cp_outlasts_changes_since_its_listing():
    with cluster(start=False, s3="any", nodes=1) as c:
        put_files(c, ["set/a/secret", "set/gone", "set/slow"])
        c.s3.put("set/a/", b"", Metadata={"file-permissions": f"{stat.S_IFDIR | 0o700:07o}"})
        c.up()
        m, copy, is_swapped = c.mount(), c.dir.parent / "copy", threading.Event()
        os.listdir(m / "set")

        def rule(r):
            if r.op in ("GET", "HEAD") and r.key == "set/gone":
                return refuse(404, "NoSuchKey")
            if r.op == "GET" and r.key == "set/slow":
                is_swapped.wait(HANG_SECONDS)

        c.s3.front.rule = rule
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            copying = pool.submit(c.ebb, "cp", "-r", "ebb:/set", copy)
            wait_for("the copy of a/secret", lambda: copying.done() or (copy / "a/secret").exists())
            os.rename(m / "set/a", m / "set/old")
            os.symlink("old", m / "set/a")
            is_swapped.set()
            copying.result()
        check(sorted(os.listdir(copy)) == ["a", "slow"], os.listdir(copy))
        check((copy / "a").lstat().st_mode == stat.S_IFDIR | 0o700, (copy / "a").lstat())


def test_find_and_a_long_listing_fetch_no_file():
    keys = [f"tree/{n % 12:02}/{n:03}" for n in range(120)]
    with cluster(start=False, s3="any", nodes=1) as c:
        put_files(c, keys)
        c.up()
        m = c.mount()

        def output_of(*command):
            return subprocess.run(command, cwd=m, capture_output=True, text=True, check=True).stdout

        found = output_of("find", "tree", "-type", "f").split()
        check(sorted(found) == sorted(keys), f"find shows {found}")
        rows = [line.split() for line in output_of("ls", "-lR", "tree").splitlines()]
        sizes = [int(row[4]) for row in rows if row and row[0].startswith("-")]
        check(sizes == [len(content(key)) for key in sorted(keys)], f"ls shows the sizes {sizes}")
        check("prefetched" not in c.ebb("status", "-v").stdout, "the status shows a prefetch")
        check(not c.s3.front.seen("GET"), f"files were fetched: {c.s3.front.seen('GET')}")
        heads = requests_for(c, "HEAD", keys).total()
        check(heads <= len(keys) * 1.25, f"{heads} HEADs for {len(keys)} files")
        return f"{heads} HEADs, {len(c.s3.front.seen('LIST'))} LISTs"
