"""Several copies of dirty data: nodes and their devices are lost while programs write."""

import hashlib
import json
import os
import random
import time

from harness import also_delegated, check, cluster, directory, paused_process, slow, wait_for
from kills import Writer
from lost_nodes import lose

ROUNDS = int(os.environ.get("EBB_SOAK", "5"))
GROUPS = 64


def id_of(c, name):
    return json.loads((c.dir / "nodes" / name / "registered.json").read_text())["node"]


def has_all_copies(c, nodes, without=()):
    """Whether every group has all its members, on this many nodes, without a syncing one."""
    s = c.status()
    ids = [n["id"] for n in s["map"]["nodes"]]
    return (
        len(ids) == nodes
        and not set(ids) & set(without)
        and s["groups"]["in_sync"] == GROUPS
        and not any(g["syncing"] for g in s["map"]["pgs"])
        and all(len(g["members"]) == s["replicas"] for g in s["map"]["pgs"])
    )


class Timed(Writer):
    """A writer that also measures its longest step, and counts the files that it checked."""

    def __init__(self, root, seed, names=40):
        super().__init__(root, seed, names)
        self.longest, self.checks, self.since = 0.0, 0, time.monotonic()

    def step(self):
        self.since = time.monotonic()
        super().step()
        self.longest = max(self.longest, time.monotonic() - self.since)

    def verify(self, name):
        super().verify(name)
        self.checks += 1


def writers(m, count, seed, names=40):
    found = []
    for i in range(count):
        found.append(Timed(directory(m / f"w{i}"), seed + i, names))
        found[-1].start()
    return found


def read_back(m, found):
    """Reads all files back through another client, which has nothing in memory."""
    files = size = 0
    for w in found:
        for name, want in sorted(w.acked.items()):
            data = (m / w.root.name / name).read_bytes()
            check(
                hashlib.sha256(data).hexdigest() == want,
                f"{w.root.name}/{name}: acknowledged content is lost",
            )
            files, size = files + 1, size + len(data)
    return files, size


@slow
@also_delegated
def test_a_lost_device_takes_nothing_acked_along():
    """kill -9 of a node, and its device is deleted, while programs write and fsync. An empty node
    joins each time."""
    seed = random.randrange(1 << 32)
    print(f"seed {seed}", flush=True)
    rng = random.Random(seed)
    with cluster(nodes=3, replicas=2) as c:
        m = c.mount()
        found = writers(m, 3, seed)
        wait_for("all groups to have two members", lambda: has_all_copies(c, 3))
        # A paused node keeps its connections. Writers have to find out that other nodes have its
        # groups.
        before = [w.writes for w in found]
        with paused_process(c.pid(f"node-{rng.randrange(3) + 1}")):
            wait_for(
                "all writers to go on while a node is paused",
                lambda: all(w.writes > n + 40 for w, n in zip(found, before)),
                28,
            )
        wait_for("all groups to have two members again", lambda: has_all_copies(c, 3))
        slowest = 0.0
        for turn in range(ROUNDS):
            before = [w.writes for w in found]
            name = f"node-{rng.randrange(3) + 1}"
            lost, began = id_of(c, name), time.monotonic()
            lose(c, name)
            wait_for(
                f"round {turn}: the groups to have two members without node {lost}",
                lambda: has_all_copies(c, 3, [lost]) or any(w.error for w in found),
                120,
            )
            slowest = max(slowest, time.monotonic() - began)
            wait_for(
                f"round {turn}: all writers to go on",
                lambda: (
                    any(w.error for w in found)
                    or all(w.writes > n + 3 for w, n in zip(found, before))
                ),
                60,
            )
            for w in found:
                check(not w.error, f"round {turn}: a client's call failed: {w.error!r}")
        for w in found:
            w.finish()
        files, size = read_back(c.mount("other"), found)
        check(c.bucket_sizes() == {}, "the test must not have flushed to S3")
        counters = dict(c.status()["counters"])
        check(counters["take_overs"] > 0 and counters["replacements"] == 0, f"{counters}")
        c.ebb("flush", "/", "--wait")
        sizes = c.bucket_sizes()
        check(len(sizes) >= files, f"{len(sizes)} objects of {files} files")
        return (
            f"{ROUNDS} nodes killed and their devices removed, {sum(w.writes for w in found)} fsynced writes, "
            f"{sum(w.checks for w in found)} files checked meanwhile; {files} files, {size} bytes read back; whole again "
            f"after {slowest:.1f} s at most, the longest stall {max(w.longest for w in found):.1f} s; "
            f"{counters['take_overs']} take-overs, {counters['members_in_sync']} copies"
        )


def test_scaling_with_copies_keeps_everything():
    """More nodes, fewer, none and back, while one is killed. Dirty data moves by copies, not by
    flushes."""
    with cluster(nodes=2, replicas=2, min_in_sync=2) as c:
        m = c.mount()
        wait_for("all groups to have two members", lambda: has_all_copies(c, 2))
        found = writers(m, 2, 7)
        c.ebb("scale", "3")
        wait_for("a third node with its share", lambda: has_all_copies(c, 3), 120)
        c.kill9("node-1")
        wait_for("node-1 to be back", lambda: has_all_copies(c, 3), 120)
        c.ebb("scale", "2")
        wait_for("two nodes to have everything", lambda: has_all_copies(c, 2), 120)
        check(c.bucket_sizes() == {}, "the move needed no flush")
        refused = c.ebb("scale", "1", ok=False)
        check(refused.returncode != 0 and "min_in_sync" in refused.stderr, refused.stderr)
        for w in found:
            w.finish()
        read_back(c.mount("other"), found)
        c.ebb("scale", "0", "--wait")
        check(len(c.bucket_sizes()) >= sum(len(w.acked) for w in found), "S3 has all of it")
        read_back(m, found)
        wait_for("two members again", lambda: has_all_copies(c, 2), 120)
        text = c.ebb("status").stdout
        check(f"{GROUPS} groups in-sync, 0 syncing, 0 degraded" in text, text)
        return f"{sum(w.writes for w in found)} fsynced writes"
