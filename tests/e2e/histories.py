"""Histories of concurrent clients, recorded while leaders die, are paused or cut off. A checker
searches for an order that explains them.

`ebb bench history` records and checks. It has clients of the library, hedging clients that send an
unanswered request to the next voter, and readers that stay with one voter while another one leads.
These readers would notice old data.
"""

import contextlib
import json
import os
import random
import subprocess
import time

import harness
from harness import alone, check, cluster, paused_process, slow, wait_for
from partitions import in_namespaces, machines
from voters import complete, leader, voter_elsewhere, voters

ROUNDS = int(os.environ.get("EBB_SOAK", "1"))
# Operations that say something about the order. A good disk does ten times as many in this time.
ENOUGH = 500


class Recording:
    """A running `ebb bench history`."""

    def __init__(self, c, seconds, *args):
        self.c, self.out = c, c.dir.parent / "history.jsonl"
        self.seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 32)))
        command = [
            harness.EBB,
            "bench",
            "history",
            "--seconds",
            seconds,
            "--seed",
            self.seed,
            "--out",
            self.out,
            "--json",
            *args,
        ]
        self.process = subprocess.Popen(
            [*map(str, command)],
            env=c.env(),
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        wait_for(
            "the clients to begin", lambda: self.out.exists() or self.process.poll() is not None
        )

    def finish(self, operations):
        """Checks the result: at least this many operations, and an order for all of them."""
        out, err = self.process.communicate(timeout=240)
        try:
            said = json.loads(out)
        except ValueError:
            raise harness.Failure(f"seed {self.seed}: no history: {err.strip()}") from None
        checked = said["checked"]
        if not checked["linearizable"]:
            self.keep()
        check(
            not checked["violations"],
            f"seed {self.seed}: NOT linearizable, {checked}:\n" + "\n".join(checked["violations"]),
        )
        check(not checked["gave_up"], f"seed {self.seed}: the search gave up: {checked}")
        check(self.process.returncode == 0, f"seed {self.seed}: {err.strip()}")
        check(
            checked["operations"] >= operations, f"seed {self.seed}: too few operations: {checked}"
        )
        return said

    def keep(self):
        """Keeps a history without an order in the directory EBB_KEEP."""
        if keep := os.environ.get("EBB_KEEP"):
            os.makedirs(keep, exist_ok=True)
            (harness.Path(keep) / f"history-{self.seed}.jsonl").write_bytes(self.out.read_bytes())

    def is_over(self):
        return self.process.poll() is not None


@contextlib.contextmanager
def recording(c, seconds, *args):
    r = Recording(c, seconds, *args)
    try:
        yield r
    finally:
        r.process.kill()
        r.process.wait()


def told(said, changes):
    """A summary of a history."""
    checked, recorded = said["checked"], said["recorded"]
    return (
        f"{changes} changes of leader, {checked['operations']} operations, {checked['unknown']} of them without an answer, "
        f"{checked['partitions']} trees, {checked['longest']} in the largest, {checked['concurrent']} at once; "
        f"{sum(recorded['read_at'].values())} reads at {len(recorded['read_at'])} voters, {recorded['answered_late']} answers and {recorded['refused_late']} refusals late, "
        f"{recorded['asked_again']} requests asked again, the longest wait {recorded['longest_ms'] / 1000:.1f} s; "
        f"checked in {said['check_ms'] / 1000:.1f} s"
    )


@slow
@alone
def test_histories_have_an_order_while_leaders_are_killed():
    """kill -9 of the leader, again and again."""
    with cluster(meta=3, flush_after_ms=1000, flush_after_max_ms=0) as c:
        leaders = []
        with recording(c, 20 * ROUNDS) as r:
            while not r.is_over() and len(leaders) < 5 * ROUNDS:
                leaders.append(name := leader(c))
                old = c.kill9(name)
                wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old), 30)
                complete(c)
            said = r.finish(ENOUGH * ROUNDS)
        check(len(leaders) >= 2 * ROUNDS, f"the lead changed between only {leaders} voters")
        check(said["recorded"]["asked_again"] > 0, "no request was sent again")
        return told(said, len(leaders))


@slow
@alone
def test_histories_have_an_order_while_leaders_of_shards_are_killed():
    """Each tree is in two metadata shards. A name that moves between them is never seen in both, in
    none, or at its old place."""
    with cluster(meta=3, meta_shards=2, flush_after_ms=1000, flush_after_max_ms=0) as c:
        killed = 0
        with recording(c, 20 * ROUNDS, "--readers", 2) as r:
            while not r.is_over() and killed < 5 * ROUNDS:
                # Each shard has another leader.
                name = ["meta", "meta-2", "meta-3"][killed % 3]
                old = c.kill9(name)
                killed += 1
                wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old), 30)
                complete(c)
            said = r.finish(ENOUGH * ROUNDS)
        renames = c.status()["metadata_shards"]["renames"]
        check(renames >= 2, f"too few renames between metadata shards: {renames}")
        check(killed >= 2 * ROUNDS, f"only {killed} leaders were killed")
        return f"{renames} renames between shards, {told(said, killed)}"


@slow
@alone
def test_histories_have_an_order_while_leaders_stand_still():
    """SIGSTOP of the leader until another one leads. When it continues, its sockets have reads that
    were sent meanwhile."""
    with cluster(meta=3, flush_after_ms=1000, flush_after_max_ms=0) as c:
        changes = 0
        with recording(c, 22 * ROUNDS, "--readers", 2) as r:
            while not r.is_over() and changes < 4 * ROUNDS:
                name = leader(c)
                with paused_process(c.pid(name)):
                    wait_for("another voter to lead", lambda: leader(c) != name, 30)
                    # Give other clients time to write: that is what is tested.
                    time.sleep(1)
                changes += 1
                complete(c)
            said = r.finish(ENOUGH * ROUNDS)
        check(changes >= 2 * ROUNDS, f"only {changes} changes of leader")
        check(
            said["recorded"]["refused_late"] >= 5,
            f"no reads waited at the paused voter: {said['recorded']}",
        )
        check(
            len(said["recorded"]["read_at"]) >= 2,
            f"only one voter answered reads: {said['recorded']}",
        )
        return told(said, changes)


@contextlib.contextmanager
def voters_apart():
    """Three voters on machines of their own, none of them that of S3, as {id: (machine, process)},
    and all their addresses."""
    ids = [2, 3, 4]
    with machines(*(f"v{i}" for i in ids)) as (c, net), contextlib.ExitStack() as stack:
        servers = {}
        for i in ids:
            server = voter_elsewhere(c, i, net.address(f"v{i}"), net.inside(f"v{i}"))
            servers[i] = (f"v{i}", stack.enter_context(server))
        complete(c, 4)
        addresses = ",".join(v["address"] for v in voters(c) if v["id"] in ids)
        c.ebb("--cluster", addresses, "meta", "remove", 1)
        wait_for("all voters to be there", lambda: in_step(listed(c, addresses)), 60)
        yield c, net, servers, addresses


def listed(c, addresses):
    return json.loads(c.ebb("--cluster", addresses, "meta", "list", "--json").stdout)


def in_step(voters, n=3):
    return len(voters) == n and all(
        v["role"] != "learner"
        and (v["heard_ms"] or 0) < 1000
        and v["lag"] is not None
        and v["lag"] < 50
        for v in voters
    )


@slow
@alone
@in_namespaces
def test_histories_have_an_order_while_leaders_are_cut_off():
    """The leader and the other voters are cut off from each other, in both directions or in one, or
    the leader is paused meanwhile. Clients reach all voters, and go on reading from each."""
    with voters_apart() as (c, net, servers, addresses):

        def leads():
            return next(v["id"] for v in listed(c, addresses) if v["role"] == "leader")

        changes = 0
        with recording(
            c, 24 * ROUNDS, "--readers", 3, "--voters", addresses, "--cluster", addresses
        ) as r:
            while not r.is_over() and changes < 5 * ROUNDS:
                first = leads()
                machine, server = servers[first]
                # When the leader wakes up, it hears only from its clients.
                with paused_process(server.pid) if changes % 2 == 0 else contextlib.nullcontext():
                    for other, _ in servers.values():
                        if other != machine:
                            net.cut(machine, other, changes % 4 != 3)
                    wait_for("another voter to lead", lambda: leads() != first, 60)
                    # Give other clients time to write, and wake the leader before it has noticed
                    # anything.
                    time.sleep(0.1)
                # The old leader runs, and stays cut off for this time, while clients read from it.
                time.sleep(1)
                changes += 1
                net.heal()
                wait_for("all voters to be there", lambda: in_step(listed(c, addresses)), 60)
            said = r.finish(ENOUGH * ROUNDS)
        check(changes >= 2 * ROUNDS, f"only {changes} changes of leader")
        check(
            said["recorded"]["refused_late"] >= 5,
            f"no reads waited at the paused voter: {said['recorded']}",
        )
        check(
            len(said["recorded"]["read_at"]) >= 2,
            f"only one voter answered reads: {said['recorded']}",
        )
        return told(said, changes)
