"""The cache of clean data on a client's machine (docs/use/CACHE.md). The scripted tests have the
interleavings."""

import collections
import mmap
import os
import re
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gateway
from browser import browser
from full import small_disk
from harness import check, cluster, free_port, mount_stats, slow, wait_for
from kernel_requests import traced
from metrics import scrape
from models import model
from supervisor import replace_server, work_under_kills

MIB = 1 << 20
OWN = f"ebb-cache-v2-{os.geteuid()}"


def mount(c, name, directory=None):
    return c.mount(name, "-o", f"cache_dir={directory or c.dir.parent / 'cache'},cache_size=1GiB")


def stats(m):
    """The stats of a mount's cache, once its queue is empty."""
    wait_for("the cache's queue", lambda: mount_stats(m)["local_cache"]["queued_bytes"] == 0)
    return mount_stats(m)["local_cache"]


def read(path):
    """Reads a file past the kernel's pages."""
    with open(os.open(path, os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, MIB) as buffer:
        return b"".join(buffer[:length] for length in iter(lambda: file.readinto(buffer), 0))


def store(c, files):
    """Makes files, and flushes them. Returns a mount without a cache."""
    m = c.mount("plain")
    for name, data in files.items():
        (m / name).write_bytes(data)
    c.ebb("flush", "--wait")
    return m


def test_a_locally_cached_model_loads_without_data_nodes_and_wakes_none():
    files = {f"model-{n}-of-2.safetensors": model(n, 17 * MIB) for n in (1, 2)} | {"config": b"{}"}
    with cluster(nodes=1) as c:
        plain = store(c, files)

        def load():
            m = mount(c, "cached")
            check({name: (m / name).read_bytes() for name in files} == files, "wrong bytes")
            return m

        def is_cached():
            skipped = stats(m := load())["skipped_bytes"]
            c.umount(m)
            return not skipped

        wait_for("a load that the cache's disk keeps up with", is_cached)
        c.ebb("scale", 0, "--wait")
        m = load()
        check(mount_stats(m)["node_reads"]["count"] == 0, mount_stats(m))
        check(not c.status()["map"]["nodes"], "a node has started")
        check("local cache     100 % of" in c.ebb("stats", m).stdout, "`ebb stats` has the hits")
        c.ebb("cache", "clear", "--local", c.dir.parent / "cache")
        check(os.listdir(c.dir.parent / "cache" / OWN) == ["usage"], "data is left")
        (plain / "config").write_bytes(b"[]")
        check((m / "config").read_bytes() == b"[]", "old bytes")


@slow
def test_a_mount_with_a_local_cache_and_an_old_map_wakes_no_node_by_a_hint():
    """Only the start of the file is cached. The hints are for bytes far ahead of the reader."""
    with cluster(nodes=1) as c:
        store(c, {"f": (data := os.urandom(MIB)) * 80})
        m = mount(c, "cached")

        def read_mibs(numbers):
            with open(os.open(m / "f", os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, MIB) as buffer:
                for n in numbers:
                    os.preadv(file.fileno(), [buffer], n * MIB)
                    check(buffer[:] == data, "wrong bytes")

        read_mibs(reversed(range(30)))
        misses = stats(m)["misses"]
        c.ebb("scale", 0, "--wait")
        read_mibs(range(8))
        time.sleep(3)  # The time in which a hint would start a node.
        check(stats(m)["misses"] == misses, "a read has missed the cache")
        check(not c.status()["map"]["nodes"], "a node has started")


@slow
def test_a_local_hit_takes_two_reads_and_one_reply():
    with cluster(nodes=1) as c:
        store(c, {"f": os.urandom(8 * MIB)})
        m, log = mount(c, "cached"), c.dir.parent / "calls"
        c.ebb("warm", "--local", m / "f")
        with open(os.open(m / "f", os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, 4096) as buffer:
            with traced(m, log):
                for n in range(1, 501):
                    os.preadv(file.fileno(), [buffer], n * 997 % 2048 * 4096)
        calls = re.findall(rf"(pread64|writev?)\(\d+<[^>]*(?:{OWN}|/dev/fuse)", log.read_text())
        counts = collections.Counter(name.removesuffix("v") for name in calls)
        # The mount reads the file's mark when it opens the file again, four times a second.
        counts["pread64"] -= len(re.findall(r", 32, 0\) += 32$", log.read_text(), re.M))
        check(counts["pread64"] == 1000 and 499 <= counts["write"] <= 550, counts)
        threads = set(re.findall(rf"^(\d+) +pread64.*{OWN}", log.read_text(), re.M))
        names = {Path(f"/proc/{thread}/comm").read_text() for thread in threads}
        check(names == {"ebb-fuse\n"}, f"the hits were read by {names}")
        return str(dict(counts))


def test_small_hits_of_an_open_file_end_with_another_mounts_close():
    """A FUSE thread answers these hits on a path of its own."""
    with cluster(nodes=1) as c:
        plain, m = store(c, {"f": bytes(MIB)}), mount(c, "cached")
        with open(os.open(m / "f", os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, 4096) as page:

            def is_hit(version):
                before = stats(m)["hits"]
                os.preadv(file.fileno(), [page], 8192)
                check(page[0] == version, f"version {page[0]} after close {version}")
                return stats(m)["hits"] > before

            wait_for("a hit", lambda: is_hit(0))
            with open(plain / "f", "r+b") as writer:
                os.pwrite(writer.fileno(), b"\1", 8192)
            check(not is_hit(1), "a dirty file has a hit")


@slow
def test_a_bad_cache_directory_costs_no_read_and_one_line_says_why():
    data, small = os.urandom(12 * MIB), os.urandom(100_000)
    with cluster(nodes=1) as c, small_disk("8m") as disk:
        plain, cache = store(c, {"f": data, "small": small}), c.dir.parent / "cache"

        def expect(m, why):
            for _ in range(3):
                check(read(m / "small") == small and read(m / "f") == data, f"{why}: wrong bytes")
                stats(m)
            lines = (c.dir / "log/mount.log").read_text().count(why)
            check(lines == 1 and why in c.ebb("stats", m).stdout, f"{lines} lines say {why}")
            return stats(m)["hits"]

        check(expect(mount(c, "full", disk), "nearly full"), "a full cache has no hits")
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        check(expect(mount(c, "ro", disk), "Read-only"), "a read-only cache has no hits")
        expect(mount(c, "nested", plain / "cache"), "on a FUSE mount")
        expect(mount(c, "file", c.dir / "key"), "Not a directory")
        m = mount(c, "cached")
        read(m / "small")
        stats(m)
        shutil.rmtree(cache)
        expect(m, "was removed")
        for path in (cache / OWN).iterdir():
            with open(path, "r+b") as file:
                file.write(os.urandom(path.stat().st_size // 2))
        expect(m, "damaged")
        os.chown(cache / OWN, 65534, 65534)
        check(not expect(mount(c, "theirs"), "another user"), "another user's cache has hits")
        os.chown(cache, 65534, 65534)
        expect(mount(c, "below"), "a directory of yours")
        c.umount(m)
        said = c.ebb("mount", "-o", f"cache_dir={cache}", m).stderr
        check("warning" in said and "a directory of yours" in said, f"no warning: {said}")
        c.ebb("umount", m)
        for options, why in {
            "cache_size=1g": "needs cache_dir",
            "cache_dir=cache": "absolute",
            f"cache_dir={cache},cache_size=100": "at least",
            f"cache_dir={cache},cache_size=much": "unknown unit",
            f"cache_dir={m}/cache": "outside of the mount",
        }.items():
            said = c.ebb("mount", "-o", options, m, ok=False)
            check(said.returncode and why in said.stderr, f"{options}: {said.stderr}")


@slow
def test_a_local_cache_leaves_inodes_to_other_programs():
    with cluster(nodes=1) as c, small_disk("64m,nr_inodes=50") as disk:
        store(c, files := {str(n): bytes(200_000) for n in range(60)})
        m = mount(c, "cached", disk)
        check({name: read(m / name) for name in files} == files, "wrong bytes")
        check("nearly full" in stats(m)["last_problem"], stats(m))
        check(os.statvfs(disk).f_ffree >= 5, os.statvfs(disk))


@slow
def test_two_clusters_with_one_id_share_a_cache_directory_and_no_bytes():
    """Both start from a copy of one directory, so their files get the same inode numbers."""
    with cluster(nodes=1) as c:
        c.down()
        original = c.dir.rename(c.dir.parent / "original")
        for _ in range(2):
            subprocess.run(["cp", "-a", original, c.dir], check=True)
            c.up()
            store(c, {"f": (data := os.urandom(MIB))})
            m = mount(c, "cached")
            check(read(m / "f") == data and stats(m)["stored_bytes"], "the other cluster's bytes")
            check(read(m / "f") == data and stats(m)["hits"], "no hit")
            c.down()
            shutil.rmtree(c.dir)


@slow
def test_a_gateway_shares_the_cache_of_a_mount_and_the_page_shows_its_hits():
    data, port = os.urandom(3 * MIB), f"127.0.0.1:{free_port()}"
    with cluster(nodes=1) as c, browser() as b:
        store(c, {"f": data})
        m, cache = mount(c, "cached"), c.dir.parent / "cache"
        read(m / "f")
        stats(m)
        b.open(c.ebb("page").stdout.strip())
        with gateway.another_gateway(c, cache_dir=cache, metrics=port) as (address, _):
            s3 = gateway.client(c, f"http://{address}")

            def is_shown():
                check(s3.get_object(Bucket="ebb", Key="f")["Body"].read() == data, "wrong bytes")
                return "from local caches" in b.texts("#rates")[0]

            wait_for("the hits on the page", is_shown)
            series = 'ebb_local_cache_reads_total{result="%s"}'
            hits, misses = (scrape(port)[series % result] for result in ("hit", "miss"))
            check(hits and not misses, f"{hits} hits, {misses} misses")


@slow
def test_no_read_of_two_mounts_with_a_local_cache_is_older_than_the_last_close():
    """Each byte of the file is its version. The mounts take turns to write, once both have had hits
    of the last version. Meanwhile both open and read without a pause."""
    size, is_over, versions = 200_000, threading.Event(), {"begun": 0, "closed": 0}
    with cluster(flush_after_ms=100) as c, ThreadPoolExecutor() as pool:
        store(c, {"f": bytes(size)})
        mounts = [mount(c, "a"), mount(c, "b")]

        def keep_reading(m):
            reads = 0
            while not is_over.is_set():
                oldest, data, newest = versions["closed"], read(m / "f"), versions["begun"]
                right = sum(data.count(version) for version in range(oldest, newest + 1))
                check(right == size, f"{m.name} has read {set(data[::99])} after close {oldest}")
                reads += 1
            return reads

        readers = [pool.submit(keep_reading, m) for m in mounts]
        try:
            for version in range(1, 21):
                for m, reader in zip(mounts, readers, strict=True):
                    hits = stats(m)["hits"] + 5
                    wait_for("hits", lambda m=m, r=reader, n=hits: r.done() or stats(m)["hits"] > n)
                versions["begun"] = version
                with open(mounts[version % 2] / "f", "r+b") as file:
                    file.write(bytes([version]) * size)
                versions["closed"] = version
                c.ebb("flush", "--wait")
        finally:
            is_over.set()
        reads = sum(reader.result() for reader in readers)
        return f"{reads} reads, {sum(stats(m)['hits'] for m in mounts)} hits"


@slow
def test_programs_notice_no_kill_of_a_server_with_a_local_cache():
    """First the programs that write. Then a reader, whose servers die in hits and in fills."""
    data, is_over = os.urandom(8 * MIB), threading.Event()
    with cluster(flush_after_ms=200) as c, ThreadPoolExecutor() as pool:
        cache = c.dir.parent / "cache"
        said = work_under_kills(c, 10, options=("-o", f"cache_dir={cache}"))
        store(c, {"f": data})
        m = mount(c, "cached")

        def keep_reading():
            with open(os.open(m / "f", os.O_DIRECT), "rb", 0) as file, mmap.mmap(-1, 4096) as page:
                at = 0
                while not is_over.is_set():
                    os.preadv(file.fileno(), [page], at := (at + 997 * 4096) % len(data))
                    check(page[:] == data[at : at + 4096], f"wrong bytes at {at}")

        reader = pool.submit(keep_reading)
        try:
            for kill in range(12):
                wait_for("hits", lambda: reader.done() or mount_stats(m)["local_cache"]["hits"])
                if kill % 2:
                    c.ebb("cache", "clear", "--local", cache)
                replace_server(m)
        finally:
            is_over.set()
        reader.result()
        return said
