"""fsx and histories of reads and writes from two mounts that share a local cache, without and with
`-o passthrough`. Between their changes the files become clean and whole, and each round waits until
the counters of both mounts show that the cache, or passthrough, has served reads.

The histories of `histories.py` are those of names, and need no mount."""

import collections
import contextlib
import errno
import fcntl
import mmap
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from harness import check, cluster, mount_stats, slow, wait_for
from histories import ROUNDS
from local_cache import MIB, mount, read
from passthrough import mount as mount_with_passthrough
from suites import FSX, suite

PAGE = 4096
SIZE = MIB + 16 * PAGE
NAMES = "f0", "f1", "f2", "f3"


def two_mounts(c, passthrough):
    return [(mount_with_passthrough if passthrough else mount)(c, name) for name in "ab"]


def cached_uses(m, passthrough):
    """The number of a mount's frozen opens, or else of its hits."""
    stats = mount_stats(m)
    return stats["passthrough"]["frozen_opens"] if passthrough else stats["local_cache"]["hits"]


def is_stale(fd):
    try:
        os.fstat(fd)
    except OSError as e:
        check(e.errno == errno.ESTALE, e)
        return True
    return False


def open_cached(m, name, expected, passthrough):
    """Returns a descriptor of a file whose bytes have come from the cache, or that is frozen."""

    def try_open():
        check(read(m / name) == expected, f"wrong bytes in {m.name}/{name}")
        before, misses = cached_uses(m, passthrough), mount_stats(m)["local_cache"]["misses"]
        fd = os.open(m / name, os.O_RDONLY)
        is_frozen = cached_uses(m, passthrough) > before
        check(read(m / name) == os.pread(fd, SIZE, 0) == expected, f"wrong bytes in {name}")
        has_hit = cached_uses(m, passthrough) > before and (is_frozen or not passthrough)
        if has_hit and mount_stats(m)["local_cache"]["misses"] == misses:
            return fd
        os.close(fd)

    return wait_for(f"a cached read of {m.name}/{name}", try_open)


def check_fsx_beside_readers(passthrough):
    """fsx opens its file for writing, so it has no hits itself. It runs beside readers that both
    mounts have served from the cache. The same run on the local disk gives the expected bytes."""
    with cluster() as c:
        mounts, base = two_mounts(c, passthrough), c.dir.parent
        (config := base / "fsx.toml").write_text(FSX)
        seeds, contents = iter(range(1 << 20)), {}

        def rewrite(m, name):
            options = "-q", "-N", "200", "-S", str(next(seeds)), "-f", config, "-P", base
            for path in base / "expected", m / name:
                suite(["fsx", *options, path], base)
                # With one size, only the content tells the versions apart.
                os.truncate(path, SIZE)
            new = contents[name] = (base / "expected").read_bytes()
            for path in (m / name for m in mounts):
                check(path.read_bytes() == read(path) == new, f"a new open of {path} has old bytes")
            return new

        def check_old_reader(fd, mapping, old, new):
            if passthrough:
                check(os.pread(fd, SIZE, 0) == mapping[:] == old, "a frozen open has changed")
                check(is_stale(fd), "a frozen open of an old version has attributes")
            else:
                wait_for("the new bytes", lambda: os.pread(fd, SIZE, 0) == mapping[:] == new)

        for name in NAMES:
            rewrite(mounts[0], name)
        for turn in range(2 * ROUNDS):
            c.ebb("flush", "--wait")
            for number, name in enumerate(NAMES):
                with contextlib.ExitStack() as stack:
                    old, readers = contents[name], []
                    for m in mounts:
                        stack.callback(os.close, fd := open_cached(m, name, old, passthrough))
                        mapping = stack.enter_context(mmap.mmap(fd, SIZE, prot=mmap.PROT_READ))
                        check(mapping[:] == old, "wrong bytes in a mapping")
                        readers.append((fd, mapping))
                    new = rewrite(mounts[(turn + number) % 2], name)
                    for fd, mapping in readers:
                        check_old_reader(fd, mapping, old, new)
        return f"{next(seeds)} runs; cached uses: {[cached_uses(m, passthrough) for m in mounts]}"


@slow
def test_fsx_on_two_mounts_with_a_local_cache():
    return check_fsx_beside_readers(passthrough=False)


@slow
def test_fsx_on_two_mounts_with_passthrough():
    return check_fsx_beside_readers(passthrough=True)


def content(version):
    """Each page has the file's version, and its own number."""
    pages = range(SIZE // PAGE)
    return b"".join(b"%08d%08d" % (version, page) * (PAGE // 16) for page in pages)


def versions_in(data):
    """The versions of which a read has bytes. A page may be of two, like one of a local disk."""
    check(len(data) == SIZE, f"a read has {len(data)} bytes")
    versions = set()
    for page in range(SIZE // PAGE):
        for at in page * PAGE, (page + 1) * PAGE - 16:
            check(data[at + 8 : at + 16] == b"%08d" % page, f"{data[at : at + 16]} at {at}")
            versions.add(int(data[at : at + 8]))
    return versions


class History:
    """The versions of one file. One thread writes them, and each read is compared with them."""

    def __init__(self, name, passthrough):
        self.name, self.passthrough = name, passthrough
        # The last version whose writer has begun its open, its unlock has returned, and its close.
        self.begun = self.unlocked = self.closed = 0

    def write(self, m):
        """Overwrites the file under a lock, which ends before any sync."""
        self.begun += 1
        fd = os.open(m / self.name, os.O_RDWR)
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.pwrite(fd, content(self.begun), 0)
        fcntl.flock(fd, fcntl.LOCK_UN)
        self.unlocked = self.begun
        os.close(fd)
        self.closed = self.begun

    def open(self, m, how):
        """Opens the file. Returns a function that reads and closes it, and returns the outcome."""
        opened = self.closed
        fd = os.open(m / self.name, os.O_RDONLY | os.O_DIRECT * ("direct" in how))
        return lambda: self.read(m, how, fd, opened)

    def read(self, m, how, fd, opened):
        oldest = opened
        try:
            if "locked" in how:
                oldest = self.unlocked
                try:
                    fcntl.flock(fd, fcntl.LOCK_SH)
                except OSError as e:
                    check(e.errno == errno.ESTALE and self.passthrough and self.begun > opened, e)
                    return "stale lock"
            if "mapped" in how:
                with mmap.mmap(fd, SIZE, prot=mmap.PROT_READ) as mapping:
                    versions = versions_in(mapping[:])
            else:
                with mmap.mmap(-1, SIZE) as buffer:
                    versions = versions_in(buffer[: os.preadv(fd, [buffer], 0)])
            is_old, newest = is_stale(fd), self.begun
        finally:
            os.close(fd)
        seen = f"{how} read of {m.name}/{self.name} has {versions}; expected {oldest} to {newest}"
        check(oldest <= min(versions) and max(versions) <= newest, seen)
        check(not is_old or (self.passthrough and newest > opened), f"ESTALE: {seen}")
        check(len(versions) == 1 or not (is_old or "locked" in how), f"a mix: {seen}")
        return "stale read" if is_old else "read"


def check_histories(passthrough):
    """No read is older than the last close before its open, or the last unlock before its lock.
    Only passthrough allows ESTALE, only after a change, and such a descriptor has one version."""
    seed, is_over = int(os.environ.get("EBB_SEED", random.randrange(1 << 32))), threading.Event()
    print(f"seed {seed}")
    ways = "plain", "direct", "mapped", "locked", "locked direct", "locked mapped"
    with cluster() as c, ThreadPoolExecutor(4) as pool:
        mounts, files = two_mounts(c, passthrough), [History(name, passthrough) for name in NAMES]
        for name in NAMES:
            (mounts[0] / name).write_bytes(content(0))

        def keep_reading(number):
            rng, outcomes = random.Random(seed + number), collections.Counter()
            while not is_over.is_set():
                finish = rng.choice(files).open(mounts[number % 2], rng.choice(ways))
                time.sleep(rng.choice((0, 0, 0.02, 0.1)))  # The time in which a write may come.
                outcomes[finish()] += 1
            return outcomes

        def wait_for_cached_uses(m):
            enough = cached_uses(m, passthrough) + 20
            wait_for(
                f"cached reads in {m.name}",
                lambda: any(r.done() for r in readers) or cached_uses(m, passthrough) >= enough,
            )

        readers = [pool.submit(keep_reading, number) for number in range(4)]
        outcomes = collections.Counter()
        try:
            for turn in range(3 * ROUNDS):
                c.ebb("flush", "--wait")
                for m in mounts:
                    wait_for_cached_uses(m)
                for number, file in enumerate(files, turn):
                    # These readers stay open during a write.
                    held = [file.open(m, how) for m in mounts for how in ways]
                    file.write(mounts[number % 2])
                    outcomes.update(finish() for finish in held)
                    file.write(mounts[(number + 1) % 2])
        finally:
            is_over.set()
        outcomes = sum((reader.result() for reader in readers), outcomes)
        has_met_changes = outcomes["stale read"] and outcomes["stale lock"]
        check(has_met_changes or not passthrough, f"no frozen open has met a change: {outcomes}")
        return f"{dict(outcomes)}; cached uses: {[cached_uses(m, passthrough) for m in mounts]}"


@slow
def test_histories_of_two_mounts_with_a_local_cache_have_no_old_read():
    return check_histories(passthrough=False)


@slow
def test_histories_of_two_mounts_with_passthrough_have_no_old_read_but_as_the_option_says():
    return check_histories(passthrough=True)
