"""Random system calls on a mount and on a local disk: the same results, the same errors, the same
tree."""

import errno
import mmap
import os
import random
import shutil
import stat
import tempfile
from pathlib import Path

from harness import check, cluster

NAMES = [f"{d}{n}" for d in ("", "p/", "p/q/") for n in "abcde"] + ["p", "p/q"]
# Times that a test sets are in the past. All other times are now.
PAST_NS = 10**18
DESCRIPTORS_MAX = 6
CALLS = 1000


def shown(s):
    """The part of a stat that must be the same on both."""
    times = [t if t < PAST_NS else "now" for t in (s.st_mtime_ns, s.st_atime_ns)]
    if stat.S_ISLNK(s.st_mode):
        # On a local disk, following a symbolic link changes its access time.
        times.pop()
    if stat.S_ISDIR(s.st_mode):
        return (s.st_mode, s.st_uid, s.st_gid)
    return (s.st_mode, s.st_uid, s.st_gid, s.st_nlink, s.st_size, *times)


class Side:
    """One of the two trees, with its open descriptors."""

    def __init__(self, root):
        self.root, self.fds = Path(root), {}

    def at(self, name):
        return self.root / name

    def open(self, key, name, flags, mode):
        # On the local disk, reads must not change access times either.
        self.fds[key] = os.open(self.at(name), flags | os.O_NOATIME, mode)

    def close(self, key):
        os.close(self.fds.pop(key))

    def read(self, key, length, offset):
        return os.pread(self.fds[key], length, offset)

    def write(self, key, data, offset):
        fd = self.fds[key]
        return os.write(fd, data) if offset is None else os.pwrite(fd, data, offset)

    def write_mapped(self, name, byte, closed):
        """Writes through a mapping that outlives its descriptor."""
        fd = os.open(self.at(name), os.O_RDWR | os.O_NOATIME)
        try:
            pages = mmap.mmap(fd, 0)
        finally:
            os.close(fd)
        closed(self)
        pages[len(pages) // 2] = byte
        pages.close()

    def content(self, name):
        fd = os.open(self.at(name), os.O_RDONLY | os.O_NOATIME)
        try:
            return os.read(fd, 1 << 20)
        finally:
            os.close(fd)

    def tree(self):
        """All files with their attributes and content."""
        found = {}
        for directory, dirs, files in os.walk(self.root):
            for name in dirs + files:
                path = Path(directory) / name
                at, s = str(path.relative_to(self.root)), os.lstat(path)
                data = (
                    self.content(at)
                    if stat.S_ISREG(s.st_mode)
                    else os.readlink(path)
                    if stat.S_ISLNK(s.st_mode)
                    else None
                )
                found[at] = (shown(s), data)
        return found


def answer(call, side):
    try:
        said = call(side)
    except OSError as e:
        return errno.errorcode[e.errno]
    except ValueError as e:
        return str(e)
    return shown(said) if isinstance(said, os.stat_result) else said


def one(rng, keys):
    """A random call, and its name."""
    x, y = rng.choice(NAMES), rng.choice(NAMES)
    key = rng.choice(keys) if keys else None
    past = (rng.randrange(PAST_NS), rng.randrange(PAST_NS))
    mode, owner, size = (
        rng.randrange(0o1000),
        (rng.randrange(1, 9), rng.randrange(1, 9)),
        rng.choice([0, 1, 4095, 4096, 70_000]),
    )
    data = rng.randbytes(rng.choice([1, 10, 5000, 70_000]))
    offset = rng.choice([None, None, 0, 4096, 50_000])
    by_name = [
        (f"stat {x}", 4, lambda s: os.lstat(s.at(x))),
        (f"chmod {x} {mode:o}", 3, lambda s: os.chmod(s.at(x), mode)),
        (f"chown {x} {owner}", 2, lambda s: os.chown(s.at(x), *owner, follow_symlinks=False)),
        (f"utimes {x} {past}", 3, lambda s: os.utime(s.at(x), ns=past, follow_symlinks=False)),
        (f"truncate {x} {size}", 2, lambda s: os.truncate(s.at(x), size)),
        (f"rename {x} {y}", 4, lambda s: os.rename(s.at(x), s.at(y))),
        (f"link {x} {y}", 2, lambda s: os.link(s.at(x), s.at(y), follow_symlinks=False)),
        (f"symlink {x} {y}", 1, lambda s: os.symlink(x, s.at(y))),
        (f"unlink {x}", 3, lambda s: os.unlink(s.at(x))),
        (f"mkdir {x}", 2, lambda s: os.mkdir(s.at(x), 0o755)),
        (f"rmdir {x}", 1, lambda s: os.rmdir(s.at(x))),
        (f"list {x}", 1, lambda s: sorted(os.listdir(s.at(x)))),
        (
            f"setxattr {x}",
            1,
            lambda s: os.setxattr(s.at(x), f"user.{y[-1]}", data[:9], follow_symlinks=False),
        ),
        (
            f"getxattr {x}",
            1,
            lambda s: os.getxattr(s.at(x), f"user.{y[-1]}", follow_symlinks=False),
        ),
        (f"write {x} mapped", 2, lambda s: s.write_mapped(x, mode % 256, lambda _: None)),
        (
            f"write {x} mapped, utimes {past}",
            2,
            lambda s: s.write_mapped(x, mode % 256, lambda s: os.utime(s.at(x), ns=past)),
        ),
        (f"read {x}", 2, lambda s: s.content(x)),
    ]
    by_descriptor = [
        (f"write {key} {len(data)} at {offset}", 6, lambda s: s.write(key, data, offset)),
        (f"read {key} at {offset}", 4, lambda s: s.read(key, size, offset or 0)),
        (f"ftruncate {key} {size}", 1, lambda s: os.ftruncate(s.fds[key], size)),
        (f"fstat {key}", 2, lambda s: os.fstat(s.fds[key])),
        (f"fchmod {key} {mode:o}", 2, lambda s: os.fchmod(s.fds[key], mode)),
        (f"fchown {key} {owner}", 1, lambda s: os.fchown(s.fds[key], *owner)),
        (f"futimens {key} {past}", 2, lambda s: os.utime(s.fds[key], ns=past)),
        (f"fsync {key}", 1, lambda s: os.fsync(s.fds[key])),
    ]
    calls = by_name + (by_descriptor if keys else [])
    return rng.choices(calls, [c[1] for c in calls])[0]


def opening(rng):
    access = rng.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR])
    flags = access
    for flag, chance in (
        (os.O_CREAT, 0.8),
        (os.O_EXCL, 0.2),
        (os.O_TRUNC, 0.15),
        (os.O_APPEND, 0.2),
        (os.O_NOFOLLOW, 0.2),
    ):
        if (
            rng.random() < chance
            and not (flag == os.O_EXCL and not flags & os.O_CREAT)
            and not (flag == os.O_TRUNC and access == os.O_RDONLY)
        ):
            flags |= flag
    return flags, rng.randrange(0o1000)


def compare(rng, mount, local, steps, seed):
    sides, keys, said = (Side(mount), Side(local)), [], []
    for step in range(steps):
        if len(keys) < DESCRIPTORS_MAX and rng.random() < 0.15:
            name, (flags, mode) = rng.choice(NAMES), opening(rng)
            what, call = (
                f"open {step} {name} {flags:o} {mode:o}",
                lambda s: s.open(step, name, flags, mode),
            )
        elif keys and rng.random() < 0.12:
            key = keys.pop(rng.randrange(len(keys)))
            what, call = f"close {key}", lambda s: s.close(key)
        else:
            what, _, call = one(rng, keys)
        ours, theirs = (answer(call, side) for side in sides)
        said.append(f"{what}: {str(theirs)[:60]}")
        if ours != theirs:
            check(
                False,
                f"seed {seed}, step {step}: {what}: {str(ours)[:200]} here, {str(theirs)[:200]} there, after\n  "
                + "\n  ".join(said[-25:]),
            )
        if what.startswith("open") and theirs is None:
            keys.append(step)
    ours, theirs = (side.tree() for side in sides)
    differ = {
        k: (ours.get(k, "-")[0], theirs.get(k, "-")[0])
        for k in ours.keys() | theirs.keys()
        if ours.get(k) != theirs.get(k)
    }
    check(not differ, f"seed {seed}: at the end {differ}")
    for key in keys:
        for side in sides:
            side.close(key)
    return ours


def test_random_calls_answer_as_on_a_local_disk():
    """Random system calls, by name and by descriptor, on two kinds of mounts. At the end the tree
    is compared again when it comes from S3."""
    seeds = (
        [int(os.environ["EBB_SEED"])]
        if "EBB_SEED" in os.environ
        else [random.randrange(1 << 30) for _ in range(int(os.environ.get("EBB_SOAK", 4)))]
    )
    with cluster(flush_after_ms=300, flush_after_max_ms=0) as c:
        mounts = [c.mount("a"), c.mount("b")]
        for i, seed in enumerate(seeds):
            print(f"seed {seed}", flush=True)
            mount = mounts[i % 2]
            local = tempfile.mkdtemp(dir=c.dir.parent)
            was = compare(random.Random(seed), mount, local, CALLS, seed)
            if i == len(seeds) - 1:
                c.ebb("flush", "/", "--wait")
                c.ebb("evict", "/")
                check(
                    Side(mounts[1 - i % 2]).tree() == was,
                    f"seed {seed}: another mount shows another tree, from S3",
                )
            for entry in mount.iterdir():
                shutil.rmtree(
                    entry
                ) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
        return f"{len(seeds)} times {CALLS} calls"
