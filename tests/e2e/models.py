"""A mount reads models ahead: whole, once, and never over newer bytes."""

import collections
import ctypes
import mmap
import os
import random
import subprocess
import sys
import threading
import zlib
from pathlib import Path

import linux
from harness import (
    Skipped,
    check,
    cluster,
    server_of,
    slow,
    supervisor_of,
    time_limit,
    wait_for,
)
from supervisor import replace_server

MIB = 1 << 20
HEADER = (2).to_bytes(8, "little") + b'{"'


def model(seed, size=24 * MIB):
    return HEADER + random.Random(seed).randbytes(size + 123)


def fetched(c, files):
    """The bytes that S3 has sent, by key. A range may end behind its object."""
    sums = collections.Counter()
    for request in list(c.s3.front.requests):
        if request.op == "GET" and request.key in files:
            first, last = request.headers["range"].removeprefix("bytes=").split("-")
            sums[request.key] += min(int(last) + 1, len(files[request.key])) - int(first)
    return sums


def resident(file):
    """The share of a file that is in the kernel's pages, or that the kernel has evicted from them.
    Some machines evict unused pages although they have free memory."""
    # cachestat(2), since Linux 6.5. Before that the counts stay 0.
    whole, counts = (ctypes.c_uint64 * 2)(), (ctypes.c_uint64 * 5)()
    ctypes.CDLL(None).syscall(451, file.fileno(), whole, counts, 0)
    evicted = counts[3]
    with mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE) as pages:
        flags = ctypes.create_string_buffer(-(-len(pages) // mmap.PAGESIZE))
        ctypes.CDLL(None).mincore(ctypes.byref(ctypes.c_char.from_buffer(pages)), len(pages), flags)
    return (sum(flag & 1 for flag in flags.raw) + evicted) / len(flags)


def test_a_model_is_read_ahead_whole_and_its_other_shards_reach_the_nodes():
    with cluster(s3="any") as c:
        shards = {f"m/model-{n}-of-3.safetensors": model(n) for n in (1, 2, 3)}
        files = shards | {"m/mapped": model(4)[10:] * 3, "m/table": model(5)[10:] * 3}
        for key, data in files.items():
            c.s3.put(key, data)
        m, first = c.mount(), min(shards)
        with open(m / first, "rb", 0) as file:
            file.read(8)
            wait_for("the whole shard in the kernel", lambda: resident(file) == 1)
            wait_for(
                "the others on the nodes",
                lambda: all(fetched(c, shards)[key] >= len(shards[key]) for key in shards),
            )
            check(HEADER[:8] + file.read() == shards[first], "its bytes")
        sent = fetched(c, shards)
        check(sent == {key: len(shards[key]) for key in shards}, f"S3 has sent {sent}")
        scratch = linux.memfd_create("scratch")
        leaps = [(n * 29 % 70) * MIB + 5 for n in range(1, 13)]
        with open(m / "m/table", "rb", 0) as file:
            for at in leaps:
                os.pread(file.fileno(), 128 << 10, at)
            with (
                open(m / "m/mapped", "rb") as other,
                mmap.mmap(other.fileno(), 0, prot=mmap.PROT_READ) as pages,
            ):
                # Without the interpreter's lock, which the proxy of S3 needs.
                touched = [os.pwrite(scratch, memoryview(pages)[at : at + 1], 0) for at in leaps]
                check(sum(touched) == len(leaps), "the bytes can be touched")
                wait_for("a file that is touched in leaps", lambda: resident(other) == 1)
                check(pages[:] == files["m/mapped"], "its bytes")
            check(resident(file) < 0.5, "a file that is read in leaps, and not mapped, stays cold")
        os.close(scratch)


@slow
def test_eight_servers_fetch_each_byte_from_s3_once():
    with cluster(s3="any") as c:
        data = model(1, 64 * MIB)
        c.s3.put("model", data)
        touch = """
import mmap, random, sys, zlib
file = open(sys.argv[1], "rb"); file.read(8); pages = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
[pages[random.randrange(len(pages))] for _ in range(100)]
print(zlib.crc32(pages))
"""
        mounts = [c.mount(f"m{n}") for n in range(4)]
        servers = [
            subprocess.Popen([sys.executable, "-c", touch, m / "model"], stdout=subprocess.PIPE)
            for m in mounts * 2
        ]
        check(
            {int(p.communicate()[0]) for p in servers} == {zlib.crc32(data)}, "each has the bytes"
        )
        sent = fetched(c, {"model": data})["model"]
        check(sent == len(data), f"S3 has sent {sent} bytes of {len(data)}")


@slow
def test_a_model_that_waits_for_s3_holds_up_no_cached_file():
    with cluster(s3="any", nodes=1) as c:
        c.s3.put("model", model(1, 100 * MIB))
        a, b, back, held = c.mount("a"), c.mount("b"), threading.Event(), []
        (a / "warm").write_bytes(bytes(8 * MIB))

        def hold(request):
            first = int(
                request.headers.get("range", "bytes=0").removeprefix("bytes=").split("-")[0]
            )
            if request.op == "GET" and first > 4 * MIB:
                held.append(request)
                back.wait(100)

        c.s3.front.rule = hold
        with open(a / "model", "rb", 0) as file:
            try:
                file.read(8)
                wait_for("the stream to stand", lambda: len(held) >= 5)
                subprocess.run(
                    ["cmp", "-n", "8M", b / "warm", "/dev/zero"], check=True, timeout=time_limit(9)
                )
            finally:
                back.set()


@slow
def test_a_model_that_is_being_read_ahead_can_be_changed():
    """By a write, by a truncate, and by another mount. The server is killed, too."""
    rng = random.Random(135)
    with cluster() as c:
        a, b = c.mount("a"), c.mount("b")
        for n in range(8):
            data, name = model(n, 40 * MIB), f"model{n}"
            (b / name).write_bytes(data)
            with open(a / name, "rb", 0) as file:
                file.read(8)
                at = rng.randrange(20 * MIB, 39 * MIB)
                if n % 4 == 0:
                    os.truncate(a / name, at)
                    data = data[:at]
                elif n % 4 == 3:
                    replace_server(a)
                else:
                    with open((a if n % 4 == 1 else b) / name, "r+b") as writer:
                        writer.write(data := data[::-1])
                check((a / name).read_bytes() == data, f"the bytes in round {n}")


@slow
def test_a_model_that_is_larger_than_the_memory_can_be_mapped():
    """The program and the mount are in a cgroup with less memory than the file has bytes."""
    root = Path("/sys/fs/cgroup/memory")
    root, limit = (root, "memory.limit_in_bytes") if root.exists() else (root.parent, "memory.max")
    group = root / f"ebb-e2e-{os.getpid()}"
    try:
        group.mkdir()
        (group / limit).write_text(str(256 * MIB))
    except OSError as e:
        raise Skipped(f"no cgroup with a limit of memory: {e}") from None
    try:
        with cluster(nodes=1, size="1GiB") as c:
            with open(c.mount("writer") / "model", "wb") as file:
                file.write(HEADER.ljust(MIB))
                file.writelines(bytes([n % 251]) * MIB for n in range(1, 400))
            inside = ["sh", "-c", f'echo $$ >{group}/cgroup.procs; exec "$@"', "sh"]
            m = c.mount(inside=inside)
            before = server_of(m), supervisor_of(m)
            touch = """
import mmap, sys
file = open(sys.argv[1], "rb"); file.read(8); pages = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
assert all(pages[(n * 7 % 400 << 20) + 99] == n * 7 % 400 % 251 for n in range(1, 400))
"""
            subprocess.run([*inside, sys.executable, "-c", touch, m / "model"], check=True)
            check((server_of(m), supervisor_of(m)) == before, "the mount has had enough memory")
    finally:
        wait_for("the cgroup to be empty", lambda: not (group / "cgroup.procs").read_text())
        group.rmdir()
