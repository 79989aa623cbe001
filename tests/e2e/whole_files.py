"""Whole files in the local cache, and warms (docs/use/CACHE.md). The scripted tests have the
interleavings."""

import contextlib
import json
import mmap
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from full import small_disk
from harness import (
    alone,
    calls_begun,
    check,
    cluster,
    mount_stats,
    paused_process,
    server_of,
    slow,
    wait_for,
)
from kernel_requests import traced
from local_cache import MIB, OWN, mount, read, stats, store
from models import model
from passthrough import skip_without_passthrough
from supervisor import replace_server


def fetched(*mounts):
    return sum(mount_stats(m)["node_reads"]["bytes"] for m in mounts)


def claims(cache):
    """The number of ranges that are being fetched into a cache."""
    usage = Path(cache) / OWN / "usage"
    return usage.exists() and Path("/proc/locks").read_text().count(f":{usage.stat().st_ino} ")


def test_one_warm_makes_files_whole_or_says_why_not():
    data = {"d/large": os.urandom(9 * MIB + 5), "d/small": b"x" * 5000, "blob": os.urandom(MIB)}
    with cluster(nodes=1, flush_after_ms=600_000) as c:
        (c.mount("first") / "d").mkdir()
        plain = store(c, data | {"d/empty": b"", "huge": bytes(17 * MIB)})
        (plain / "d/link").symlink_to("../blob")
        (plain / "d/dangling").symlink_to("nothing")
        options = f"cache_dir={c.dir.parent / 'cache'},cache_size=16MiB"
        m = c.mount("cached", "-o", options)
        end = json.loads(c.ebb("warm", "--local", m / "d", "--json").stdout.splitlines()[-1])
        size = sum(map(len, data.values()))
        check((end["files"], end["fetched_bytes"], end["done"]) == (4, size, True), end)
        check(stats(m)["whole_files"] == 2, stats(m))
        before = fetched(m)
        check("4 files" in c.ebb("warm", "--local", m / "d").stdout, "no summary")
        check({name: read(m / name) for name in data} == data, "wrong bytes")
        check(fetched(m) == before, "a warm file was fetched again")
        (plain / "dirty").write_bytes(bytes(MIB))
        for path, why in {
            m / "missing": "No such file",
            m / "huge": "raise cache_size",
            m / "dirty": "ebb flush",
            plain / "d": "set cache_dir",
            c.dir: "a path in a mount",
        }.items():
            said = c.ebb("warm", "--local", path, ok=False)
            check(said.returncode and why in said.stderr, f"{path}: {said.stderr}")
        for path, why in {"missing": "cannot warm missing", "huge": "raise cache_size"}.items():
            other = c.mount(path, "-o", f"{options},warm={path}")
            wait_for(why, lambda m=other, why=why: why in c.ebb("stats", m).stdout)
            check(read(other / "blob") == data["blob"] and not fetched(other), "no hit")
        said = c.ebb("mount", "-o", "warm=d", c.dir.parent / "none", ok=False)
        check("needs cache_dir" in said.stderr, said.stderr)


def test_an_open_waits_for_the_warm_of_its_mount_also_after_a_kill():
    data = os.urandom(8 * MIB)
    with cluster(nodes=1) as c, ThreadPoolExecutor() as pool:
        store(c, {"f": data, "g": data})
        cache = c.dir.parent / "cache"
        with paused_process(c.pid("node-1")):
            m = c.mount("cached", "-o", f"cache_dir={cache},warm=f")
            opened = pool.submit(os.open, m / "f", os.O_RDONLY)
            command = pool.submit(c.ebb, "warm", "--local", m / "g")
            wait_for("both", lambda: calls_begun(m, "open") and claims(cache) > 8)
            check(not opened.done(), "the open hasn't waited")
            replace_server(m)
        os.close(opened.result())
        command.result()
        wait_for("two whole files", lambda: stats(m)["whole_files"] == 2)
        before = fetched(m)
        check(read(m / "f") == data == read(m / "g") and fetched(m) == before, "no right hits")


def test_the_first_open_after_the_warm_of_a_new_mount_is_frozen():
    """The warm has the file open while the mount begins to serve."""
    with cluster(nodes=1) as c:
        store(c, {"f": os.urandom(2 * MIB)})
        cache = c.dir.parent / "cache"
        with paused_process(c.pid("node-1")):
            m = c.mount("cached", "-o", f"cache_dir={cache},passthrough,warm=f")
        skip_without_passthrough(m)
        os.close(os.open(m / "f", os.O_RDONLY))
        check(mount_stats(m)["passthrough"]["frozen_opens"] == 1, mount_stats(m)["passthrough"])


@slow
@alone
def test_eight_mounts_with_one_cache_fetch_one_copy_also_if_a_holder_is_killed_or_stopped():
    """A client that gets no processor for a second counts as stopped, so this test runs alone."""
    data, copies = os.urandom(48 * MIB), {}
    with cluster(nodes=1) as c, ThreadPoolExecutor(9) as pool:
        store(c, dict.fromkeys(["no fault", "killed", "stopped"], data))
        cache = c.dir.parent / "cache"
        holder, *mounts = (mount(c, f"cached{n}") for n in range(9))
        for fate in "no fault", "killed", "stopped":
            with contextlib.ExitStack() as faults:
                if fate != "no fault":
                    # The holder claims the file's first MiB, and waits for the node.
                    with paused_process(c.pid("node-1")):
                        own = pool.submit(read, holder / fate)
                        wait_for("a claim", lambda: claims(cache))
                        if fate == "killed":
                            replace_server(holder)
                        else:
                            faults.enter_context(paused_process(server_of(holder)))
                counted = [*mounts, holder] if fate == "killed" else mounts
                before = fetched(*mounts)
                reads = pool.map(lambda m, name=fate: (m / name).read_bytes() == data, mounts)
                check(all(reads), "wrong bytes")
                copies[fate] = round((fetched(*counted) - before) / len(data), 2)
            check(fate == "no fault" or own.result() == data, "the holder has wrong bytes")
        check(max(copies.values()) <= 1.1, copies)
        return f"copies: {copies}"


@slow
def test_large_hits_of_a_whole_file_wake_no_worker():
    """The file is a model, so without the cache the mount would read ahead and store pages."""
    data = model(1, 32 * MIB)
    with cluster(nodes=1) as c:
        store(c, {"f": data})
        m, log = mount(c, "cached"), c.dir.parent / "calls"
        c.ebb("warm", "--local", m / "f")
        with open(m / "f", "rb", 0) as file, traced(m, log):
            check(file.readall() == data, "wrong bytes")
        text = log.read_text()
        threads = set(re.findall(rf"^(\d+) +pread64.*{OWN}", text, re.M))
        writers = set(re.findall(r"^(\d+) +writev?\(\d+</dev/fuse", text, re.M))
        names = {Path(f"/proc/{thread}/comm").read_text() for thread in threads | writers}
        check(names == {"ebb-fuse\n"}, f"the hits were read or answered by {names}")
        wakes = re.findall(
            rf"^(?:{'|'.join(threads)}) +write\(\d+<anon_inode:\[eventfd", text, re.M
        )
        check(not wakes, f"{len(wakes)} wake-ups of a worker")
        check(stats(m)["hit_bytes"] == len(data), stats(m))


@slow
def test_a_warm_repairs_damage_reports_a_full_disk_and_works_on_overlayfs():
    data = os.urandom(12 * MIB)
    with cluster(nodes=1) as c, small_disk("8m") as small, small_disk("64m") as disk:
        store(c, {"f": data})
        m = mount(c, "full", small)
        said = c.ebb("warm", "--local", m / "f", ok=False)
        check(said.returncode and "nearly full" in said.stderr, said.stderr)
        check(read(m / "f") == data and not stats(m)["whole_files"], "a part of a file is whole")
        lower, upper, work, cache = layers = [Path(disk) / name for name in "luwc"]
        for layer in layers:
            layer.mkdir()
        options = f"lowerdir={lower},upperdir={upper},workdir={work}"
        subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", cache], check=True)
        m = mount(c, "overlay", cache)
        c.ebb("warm", "--local", m / "f")
        with open(next((cache / OWN).glob("*.sums")).with_suffix(""), "r+b") as file:
            check(file.read() == data, "the cache's file has other bytes than the object")
            os.pwrite(file.fileno(), b"damage", 5 * MIB)
        c.ebb("warm", "--local", m / "f")
        check((fetched(m), stats(m)["whole_files"]) == (13 * MIB, 2), mount_stats(m))
        with open(m / "f", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
            check(pages[:MIB] == data[:MIB] and not stats(m)["misses"], "no right hit")
            c.ebb("cache", "clear", "--local", cache)
            check(pages[:] == data, "wrong bytes after a clear")
