"""One tree over several metadata shards (docs/change/PROTOCOL.md, R63 to R70). All promises of a file
system hold here, too."""

import contextlib
import errno
import hashlib
import json
import os
import random
import subprocess
import threading
from pathlib import Path

import disaster
import kills
import leases
import lost_nodes
import memory
import partitions
import semantics
from harness import check, cluster, digest, same, slow, wait_for
from semantics import expect
from voters import Loads, check_from_bucket, complete, leader

ROUNDS = int(os.environ.get("EBB_SOAK", "1"))


def apart(m, a, b):
    """Whether two directories in the root are in different metadata shards: then a file can't have
    names in both."""
    (m / a / "linked").touch()
    try:
        os.link(m / a / "linked", m / b / "linked")
        os.unlink(m / b / "linked")
        return False
    except OSError as e:
        check(e.errno == errno.EXDEV, f"a link from {a} to {b}: {e}")
        return True
    finally:
        os.unlink(m / a / "linked")


def directories(m, n):
    """Makes directories in the root, each in another metadata shard than the one before."""
    found = []
    for i in range(100):
        (m / f"d{i}").mkdir()
        if found and not apart(m, found[-1], f"d{i}"):
            (m / f"d{i}").rmdir()
            continue
        found.append(f"d{i}")
        if len(found) == n:
            return found
    raise AssertionError(f"of 100 names only {found} are in different shards")


@slow
def test_a_flush_in_any_shard_starts_the_nodes_that_it_needs():
    """A file is truncated while the cluster has no data node."""
    with cluster(meta_shards=2, nodes=1) as c:
        m = c.mount()
        for name in directories(m, 2):
            (m / name / "f").write_text("abc")
            c.ebb("scale", 0, "--wait")
            os.truncate(m / name / "f", 5)
            c.ebb("flush", "--wait")
            check(c.bucket_sizes()[f"{name}/f"] == 5, f"{name}/f is in S3 with its new size")


@slow
def test_three_shards_are_one_tree():
    """Open files, directories and existing names move between metadata shards, and the bucket
    follows. Then two shards serve the tree, and then one."""
    with cluster(meta_shards=3) as c:
        m, other = c.mount("a"), c.mount("b")
        dirs = directories(m, 6)
        check(sorted(os.listdir(other)) == sorted(dirs), "the root has each name once")
        check(
            os.stat(other).st_nlink == 2 + len(dirs),
            f"the root's link count is right: {os.stat(other)}",
        )
        # The file is written, locked and dirty while it moves around, and its handle stays valid.
        (m / dirs[-1] / "log").touch()
        with open(m / dirs[-1] / "log", "ab", buffering=0) as f:
            inode, said, at = os.fstat(f.fileno()).st_ino, b"", dirs[-1]
            os.lockf(f.fileno(), os.F_LOCK, 1 << 20)
            for n in range(4 * len(dirs)):
                to = dirs[n % len(dirs)]
                f.write(line := b"%d: from %s to %s\n" % (n, at.encode(), to.encode()) * 50)
                os.rename(m / at / "log", m / to / "log")
                said, at = said + line, to
                expect(
                    errno.ENOENT,
                    lambda: os.stat(m / dirs[n % len(dirs) - 1] / "log"),
                    "where it was",
                )
                if n < len(dirs):
                    # The next write must claim the file's end again, in the shard that has the file
                    # now.
                    with open(other / at / "log", "ab") as between:
                        expect(
                            errno.EACCES,
                            lambda: os.lockf(between.fileno(), os.F_TEST, 1),
                            "the lock has moved with the file",
                        )
                        between.write(b"from the other mount\n")
                    said += b"from the other mount\n"
            os.fsync(f.fileno())
            check(os.fstat(f.fileno()).st_ino == inode, "the inode is the same")
        check((other / at / "log").read_bytes() == said, "the file has all data")
        # A directory moves with everything below it, over names that may be replaced, and not over
        # others.
        for i in range(200):
            (m / dirs[0] / "tree" / str(i % 7)).mkdir(parents=True, exist_ok=True)
            (m / dirs[0] / "tree" / str(i % 7) / f"f{i}").write_bytes(b"%d" % i * i)
        tree = digest(m / dirs[0] / "tree")
        (m / dirs[1] / "empty").mkdir()
        (m / dirs[1] / "full" / "of").mkdir(parents=True)
        (m / dirs[1] / "file").write_text("in the way")
        expect(
            errno.ENOTEMPTY,
            lambda: os.rename(m / dirs[0] / "tree", m / dirs[1] / "full"),
            "over a full directory",
        )
        expect(
            errno.ENOTDIR,
            lambda: os.rename(m / dirs[0] / "tree", m / dirs[1] / "file"),
            "over a file",
        )
        expect(
            errno.EISDIR,
            lambda: os.rename(m / at / "log", m / dirs[1] / "full"),
            "a file over a directory",
        )
        expect(
            errno.ENOENT, lambda: os.rename(m / dirs[0] / "nothing", m / dirs[1] / "x"), "nothing"
        )
        os.rename(m / dirs[0] / "tree", m / dirs[1] / "empty")
        os.rename(m / at / "log", m / dirs[1] / "file")
        same(tree, digest(other / dirs[1] / "empty"), "the tree arrived")
        check((other / dirs[1] / "file").read_bytes() == said, "the file is there")
        # A name in the root moves into a directory of another shard.
        for n in range(8):
            os.rename(m / dirs[1], m / f"moved{n}")
            dirs[1] = f"moved{n}"
        same(tree, digest(other / dirs[1] / "empty"), "the tree arrived with its parent")
        # Some directories can't be renamed to another shard. mv copies them.
        (m / dirs[2] / "one").write_text("two names")
        os.link(m / dirs[2] / "one", m / dirs[2] / "two")
        expect(
            errno.EXDEV,
            lambda: os.rename(m / dirs[2] / "one", m / dirs[3] / "one"),
            "a file with two names",
        )
        subprocess.run(["mv", m / dirs[2] / "one", m / dirs[3] / "one"], check=True)
        check((other / dirs[3] / "one").read_text() == "two names", "mv copies it")
        c.ebb("flush", "/", "--wait")
        content = digest(m)
        files = {str(p.relative_to(m)): p.stat().st_size for p in m.rglob("*") if p.is_file()}
        check(c.bucket_sizes() == files, "each object is at its file's path")
        c.ebb("fsck")
        said = c.ebb("status", "--verbose").stdout
        check("3 shards, led by 1, 1, 1; " in said, "`ebb status --verbose` says so")
        # One shard has these files, and another one their objects. The cluster stops only when no
        # object is left there.
        for n in range(20):
            (m / dirs[3] / f"late{n}").write_text(f"file {n}")
        c.ebb("flush", "/", "--wait")
        for n in range(20):
            os.rename(m / dirs[3] / f"late{n}", m / dirs[2] / f"late{n}")
        content = digest(m)
        for shards in [2, 1]:
            c.down_after_kills()
            c.up(meta_shards=shards)
            same(content, digest(c.mount()), f"with {shards} shards")


@slow
def test_mounts_see_each_rename_between_shards_at_once():
    """Two mounts with leases: when a directory moves to another metadata shard, neither mount sees
    it at its old place."""
    with cluster(meta_shards=3) as c:
        a, b = c.mount("a"), c.mount("b")
        dirs = directories(a, 3)
        (a / dirs[0] / "x" / "y").mkdir(parents=True)
        (a / dirs[0] / "x" / "y" / "f").touch()
        at = 0
        for n in range(150 * ROUNDS):
            here, there = ((a, b), (b, a))[n % 2]
            to = (at + 1) % len(dirs)
            was, now = Path(dirs[at]) / "x", Path(dirs[to]) / "x"
            for m in (here, there):
                check(leases.is_there(m / now) is None, f"{n}: not there yet")
                os.stat(m / was / "y" / "f")
            os.rename(here / was, here / now)
            os.chmod(here / now / "y" / "f", 0o400 + n % 64)
            for m in (there, here):
                check(leases.is_there(m / was) is None, f"{n}: the old name is gone")
                check(
                    leases.is_there(m / was / "y" / "f") is None,
                    f"{n}: the files below it are there",
                )
                check(
                    os.stat(m / now / "y" / "f").st_mode & 0o777 == 0o400 + n % 64, f"{n}: its mode"
                )
                check(
                    m / dirs[to] in (m / now).parents and os.listdir(m / now) == ["y"],
                    f"{n}: listed",
                )
            at = to
        # Each shard gets a request once. After that the mount answers from memory.
        names = [b / d for d in dirs] + [b / dirs[at] / "x" / "y" / "f"]
        return f"{150 * ROUNDS} renames; {leases.check_stats_are_cached(c, names)}"


class Renames(threading.Thread):
    """Works on files in several metadata shards until it is stopped. No call may fail."""

    def __init__(self, m, dirs):
        super().__init__(daemon=True)
        self.m, self.dirs, self.error = m, dirs, None
        self.stop_asked = threading.Event()

    def run(self):
        try:
            self.work()
        except Exception as e:  # noqa: BLE001
            self.error = e


def finish(all_, root):
    """Stops all threads, and checks their files in `root`."""
    for one in all_:
        one.stop_asked.set()
    for one in all_:
        one.join(120)
        check(not one.is_alive(), "a call hangs")
        one.verify(root)


class Mover(Renames):
    """Renames its file between metadata shards, and writes to it. Each call must happen once, and
    none may fail."""

    def __init__(self, m, dirs, name):
        super().__init__(m, dirs)
        self.name, self.at, self.text, self.moves = name, dirs[0], b"", 0

    def work(self):
        with open(self.m / self.at / self.name, "xb", buffering=0) as f:
            while not self.stop_asked.is_set():
                to = self.dirs[(self.moves + 1) % len(self.dirs)]
                line = b"%d\n" % self.moves
                f.write(line)
                os.fsync(f.fileno())
                self.text += line
                os.rename(self.m / self.at / self.name, self.m / to / self.name)
                self.at, self.moves = to, self.moves + 1

    def verify(self, root):
        if self.error:
            raise self.error
        found = [d for d in self.dirs if (root / d / self.name).exists()]
        check(found == [self.at], f"{self.name} is in {found}, not in {self.at}")
        check((root / self.at / self.name).read_bytes() == self.text, f"{self.name} has all data")


@slow
def test_leaders_die_while_files_go_from_shard_to_shard():
    """kill -9 of each voter in turn; each leads a shard. Every rename happens once, no call fails,
    and no acknowledged data is lost."""
    with cluster(meta=3, meta_shards=3, flush_after_ms=1000, flush_after_max_ms=0) as c:
        m = c.mount()
        dirs = directories(m, 4)
        movers = [Mover(m, dirs, f"m{n}") for n in range(3)]
        loads = Loads(m, threads=2)
        for mover in movers:
            mover.start()
        killed = 0
        for n in range(6 * ROUNDS):
            loads.wait_for_progress()
            before = [mover.moves for mover in movers]
            wait_for(
                "files to move",
                lambda: (
                    any(mover.error for mover in movers)
                    or all(mover.moves > b + 3 for mover, b in zip(movers, before))
                ),
                60,
            )
            name = ["meta", "meta-2", "meta-3"][n % 3] if n % 2 else leader(c)
            old = c.kill9(name)
            killed += 1
            wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old), 30)
            complete(c)
        finish(movers, m)
        loads.finish()
        said = loads.said()
        check_from_bucket(c, m, loads)
        for mover in movers:
            mover.verify(c.mounts[0])
        return (
            f"{killed} kills, {sum(mover.moves for mover in movers)} renames between shards, {said}"
        )


class Passer(Renames):
    """Writes files in one metadata shard, and moves them to others."""

    def __init__(self, m, dirs, seed):
        super().__init__(m, dirs)
        self.seed, self.files = seed, {}

    def work(self):
        rng = random.Random(self.seed)
        while not self.stop_asked.is_set():
            name = f"f{self.seed}-{len(self.files)}"
            made, left = rng.sample(self.dirs, 2)
            data = rng.randbytes(rng.randrange(1, 200_000))
            with open(self.m / made / name, "xb", buffering=0) as f:
                f.write(data)
            os.rename(self.m / made / name, self.m / left / name)
            self.files[name] = (left, hashlib.sha256(data).digest())

    def verify(self, root):
        if self.error:
            raise self.error
        for name, (at, wanted) in self.files.items():
            check(
                hashlib.sha256((root / at / name).read_bytes()).digest() == wanted,
                f"{at}/{name} has other content than was written",
            )


@slow
def test_groups_change_hands_while_files_go_from_shard_to_shard():
    """Data nodes join and leave all the time. No metadata shard may treat a file as stored that
    only a node has (R67)."""
    with cluster(nodes=1, meta_shards=3, flush_after_ms=100, flush_after_max_ms=0) as c:
        m = c.mount()
        dirs = directories(m, 3)
        passers = [Passer(m, dirs, seed) for seed in range(3)]
        for passer in passers:
            passer.start()
        for n in range(4 * ROUNDS):
            before = [len(passer.files) for passer in passers]
            # Some groups move to nodes that aren't wanted any more.
            c.ebb("scale", (3, 2, 4, 1)[n % 4], *(["--wait"] if n % 2 else []))
            wait_for(
                "files to be made",
                lambda: (
                    any(passer.error for passer in passers)
                    or all(len(passer.files) > b for passer, b in zip(passers, before))
                ),
                60,
            )
        finish(passers, m)
        # Compare the nodes' data with the namespace while these nodes are still there.
        c.check_sound()
        moves = dict(c.status()["counters"])["pg_moves"]
        c.ebb("scale", 0, "--wait", timeout=120)
        late = c.mount("late")
        for passer in passers:
            passer.verify(late)
        return f"{sum(len(passer.files) for passer in passers)} files from shard to shard, {moves} groups moved"


def seats(c):
    """The servers that vote in each metadata shard, and each shard's leader."""
    votes, leads = {}, {}
    for v in json.loads(c.ebb("meta", "list", "--json").stdout):
        if v["role"] != "learner":
            votes.setdefault(v["shard"], set()).add(v["id"])
        if v["role"] == "leader":
            leads[v["shard"]] = v["id"]
    return votes, leads


def fair(c, servers):
    """Waits until each shard has three voters, and each server votes in and leads its share of the
    shards."""

    def is_fair():
        votes, leads = seats(c)
        check(
            all(len(v) == 3 and v <= servers for v in votes.values()),
            f"three of {servers} vote in each shard: {votes}",
        )
        spread = [
            [sum(s in v for v in votes.values()) for s in servers],
            [list(leads.values()).count(s) for s in servers],
        ]
        return len(leads) == len(votes) and all(max(n) - min(n) <= 1 for n in spread)

    wait_for("each server to have its part of the votes", is_fair, 60)


@slow
def test_shards_move_to_servers_that_come_and_away_from_those_that_go():
    """Four servers, of which three vote in each of four shards. A fifth joins, the first leaves,
    another is killed, and no call fails."""
    with cluster(
        meta=4, meta_shards=4, meta_voters=3, flush_after_ms=1000, flush_after_max_ms=0
    ) as c:
        m = c.mount()
        dirs = directories(m, 5)
        fair(c, {1, 2, 3, 4})
        movers = [Mover(m, dirs, f"m{n}") for n in range(2)]
        loads = Loads(m, threads=3)
        for mover in movers:
            mover.start()
        loads.wait_for_progress()
        c.ebb("meta", "add")
        fair(c, {1, 2, 3, 4, 5})
        loads.wait_for_progress()
        c.ebb("meta", "remove", 1)
        fair(c, {2, 3, 4, 5})
        wait_for("the first server to be stopped", lambda: not c.pid("meta"), 20)
        loads.wait_for_progress()
        # A new client has to find all shards with the remaining servers.
        late = c.mount("late")
        check(set(dirs) <= set(os.listdir(late)), "a new client finds all shards")
        old = c.kill9("meta-3")
        loads.wait_for_progress()
        wait_for("the server to be back", lambda: c.pid("meta-3") not in (None, old), 30)
        loads.wait_for_progress()
        finish(movers, late)
        loads.finish()
        said = loads.said()
        refused = c.up(meta_voters=2, ok=False)
        check(
            "1, 3, 5 or 7" in refused.stderr,
            f"an even number of voters was accepted: {refused.stderr}",
        )
        refused = c.up(meta_voters=1, ok=False)
        check("`ebb down` first" in refused.stderr, f"the number of voters stays: {refused.stderr}")
        check_from_bucket(c, m, loads)
        fair(c, {2, 3, 4, 5})
        return f"{sum(mover.moves for mover in movers)} renames between shards, {said}"


@contextlib.contextmanager
def shards(n):
    """The number of shards is the cluster's, whichever client makes the directories."""
    os.environ["EBB_E2E_META_SHARDS"] = str(n)
    try:
        yield
    finally:
        del os.environ["EBB_E2E_META_SHARDS"]


@slow
def test_everyday_calls():
    with shards(3):
        return semantics.test_everyday_calls()


@slow
def test_kill9_of_each_server_loses_nothing_acked():
    with shards(2):
        return kills.test_kill9_of_each_server_loses_nothing_acked()


@slow
def test_data_that_only_a_lost_node_had_waits_until_it_is_given_up():
    with shards(3):
        return lost_nodes.test_data_that_only_a_lost_node_had_waits_until_it_is_given_up()


@slow
def test_data_that_only_a_cut_off_node_has_waits_and_nothing_old_is_served():
    with shards(3):
        return partitions.test_data_that_only_a_cut_off_node_has_waits_and_nothing_old_is_served()


@slow
def test_lost_memory_takes_only_files_of_its_jobs_along():
    """With fewer than five shards, jobs are in the first one."""
    with shards(5):
        return memory.test_lost_memory_takes_only_files_of_its_jobs_along()


@slow
def test_a_dump_brings_names_back_when_all_servers_are_lost():
    with shards(3):
        return disaster.test_a_dump_brings_names_back_when_all_servers_are_lost(files=200)


@slow
def test_mounts_see_each_others_changes_at_once():
    with shards(3):
        return leases.test_mounts_see_each_others_changes_at_once()


@slow
def test_a_mount_that_stands_still_holds_up_others_for_a_second():
    with shards(3):
        return leases.test_a_mount_that_stands_still_holds_up_others_for_a_second()


@slow
def test_mounts_are_right_while_leaders_are_killed():
    with shards(2):
        return leases.test_mounts_are_right_while_leaders_are_killed()
