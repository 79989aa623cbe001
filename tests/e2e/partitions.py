"""The network between machines loses frames. Data nodes, the metadata plane and clients are in
network namespaces of their own."""

import contextlib
import functools
import itertools
import json
import os
import random
import re
import subprocess
import threading
import time
import tomllib
from pathlib import Path

import cloud
import harness
from harness import Cluster, also_delegated, check, cluster, slow, wait_for
from network import HERE, Impossible, network
from replicas import GROUPS, has_all_copies, read_back, writers

ROUNDS = int(os.environ.get("EBB_SOAK", "2"))
NODES = ["n1", "n2", "n3"]
# A lease and the drift of clocks, in seconds: the longest time for which a node serves that is cut
# off from the metadata plane.
LEASE, DRIFT = 3.0, 0.5


class Machines(Cluster):
    """The metadata plane (and S3) on one machine, and a data node on each of some others, started
    as an operator would."""

    node_settings = ""

    def __init__(self, directory, net, **up):
        super().__init__(directory, **up)
        self.net, self.nodes, self.run = net, {}, net.runner.run

    def up(self):
        super().up(
            inside=self.net.inside("meta"),
            address=self.net.address("meta"),
            nodes_elsewhere=True,
            nodes=len(NODES),
            replicas=self.up_options.get("replicas", 1),
        )
        for name in NODES:
            self.start_node(name)
        wait_for(
            "the nodes to hold all groups",
            lambda: (
                all(g["members"] for g in self.status()["map"]["pgs"])
                and len(self.status()["map"]["nodes"]) == len(NODES)
            ),
        )

    def start_node(self, name):
        """Returns when the node has written its ready file. The map names a node before that."""
        identity = re.search(r'^cluster = "(\w+)"', (self.dir / "cluster.toml").read_text(), re.M)[
            1
        ]
        meta = json.loads((self.dir / "run" / "endpoints.json").read_text())["meta"]
        config, ready = self.dir / "run" / f"{name}.toml", self.dir / "run" / f"{name}.ready"
        ready.unlink(missing_ok=True)  # A killed node leaves it.
        config.write_text(
            f'dir = "{self.dir.parent / name}"\nlisten = "{self.net.address(name)}"\ncapacity_bytes = {512 << 20}\n'
            f'cluster = "{identity}"\nkey_file = "{self.dir / "key"}"\nmeta = {json.dumps(meta)}\n'
            f'ready_file = "{ready}"\n{self.node_settings}'
        )
        with open(self.dir / "log" / f"{name}.log", "a") as log:
            command = [
                *self.net.inside(name),
                harness.EBB,
                "serve",
                "data",
                "--config",
                str(config),
            ]
            node = self.nodes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.env()
            )
        wait_for(f"{name} to be ready", lambda: ready.exists() or node.poll() is not None)
        check(node.poll() is None, f"{name} has ended: {Path(log.name).read_text()}")

    def id_of(self, name):
        return json.loads((self.dir / "run" / f"{name}.ready").read_text())["node"]

    def destroy(self):
        try:
            self.net.heal()
        finally:
            super().destroy()
            for process in self.nodes.values():
                process.kill()
                process.wait()

    # -- what the map says -----------------------------------------------------
    def groups(self):
        """The nodes of each group's members, the primary first."""
        return [[m["node"] for m in g["members"]] for g in self.status()["map"]["pgs"]]

    def cut_off(self, name):
        return [c for c in self.status()["cut_off"] if c["node"] == self.id_of(name)]


def inode_id(number):
    """The id of the inode to which a mount gives this inode number (`InodeId::from_st_ino`)."""
    bits, upper = (number >> 12 & 15) + 1, number >> 16
    return (number & 0xFFF) << 52 | (upper & (1 << bits) - 1) << 36 | upper >> bits


def group_of(path):
    """The placement group of a file of up to 16 MiB, as `PgId::of_stripe` computes it."""

    def mix(z):
        z = (z ^ (z >> 30)) * 0xBF58_476D_1CE4_E5B9 % 2**64
        z = (z ^ (z >> 27)) * 0x94D0_49BB_1331_11EB % 2**64
        return z ^ (z >> 31)

    return mix(mix((inode_id(path.stat().st_ino) + 0x9E37_79B9_7F4A_7C15) % 2**64)) % GROUPS


@contextlib.contextmanager
def machines(*more, **up):
    with (
        network("meta", *NODES, *more) as net,
        cluster(kind=functools.partial(Machines, net=net), **up) as c,
    ):
        yield c, net


def in_namespaces(test):
    """Skips the test if network namespaces can't be made here."""

    @functools.wraps(test)
    def run():
        try:
            return test()
        except Impossible as e:
            return f"SKIPPED, no network namespaces here: {e}"

    return run


def write(path, data, mode="wb"):
    with open(path, mode) as f:
        f.write(data)
        f.flush()
        os.fsync(f.fileno())


def overwrite(path, data):
    """Overwrites a file in place. A truncate would test another thing: other mounts may remember
    for a second that the file was empty."""
    write(path, data, "r+b")


class PollingReader(threading.Thread):
    """Reads the start of a file again and again, without its machine's caches, and records each
    read with its time."""

    def __init__(self, path):
        super().__init__(daemon=True)
        self.path, self.reads, self.error, self.stop_asked = path, [], None, threading.Event()
        self.fd = os.open(path, os.O_RDONLY | os.O_DIRECT)

    def run(self):
        try:
            while not self.stop_asked.wait(0.1):
                began = time.monotonic()
                what = os.pread(self.fd, 4, 0)
                self.reads.append((began, time.monotonic(), what))
        except OSError as e:
            self.error = e
        with contextlib.suppress(OSError):
            os.close(self.fd)


def start_readers(root, names):
    found = {name: PollingReader(root / name) for name in names}
    for o in found.values():
        o.start()
    wait_for("all files to be read", lambda: all(o.reads or o.error for o in found.values()))
    return found


def stop_readers(found):
    for o in found.values():
        o.stop_asked.set()
    for name, o in found.items():
        o.join(90)
        check(not o.is_alive(), f"{name}: a reader hangs")
        check(not o.error, f"{name}: a read failed: {o.error!r}")
    return sum(len(o.reads) for o in found.values())


def check_no_stale_read(found, changed):
    """Checks that no read returned old content after the file was overwritten."""
    for name, at in changed.items():
        stale = [r for r in found[name].reads if r[0] > at and r[2] != b"new "]
        check(
            not stale,
            f"{name}: {stale[0][2]!r} was read {stale[0][0] - at:.2f} s after it was overwritten"
            if stale
            else "",
        )


def check_served_within_lease(found, names, cut, healed):
    """Checks how long the node that was cut off at `cut` served clients that knew no other
    primary."""
    # The node served a read after its begin. Its end also counts the time until the reader ran
    # again.
    last = max(
        (r[0] - cut for name in names for r in found[name].reads if r[1] < healed), default=0.0
    )
    check(last < LEASE + DRIFT, f"it served for {last:.2f} s after it was cut off")
    return last


def wait_for_writes(what, found, more=3, seconds=60):
    before = [w.writes for w in found]
    wait_for(
        what,
        lambda: (
            any(w.error for w in found) or all(w.writes >= n + more for w, n in zip(found, before))
        ),
        seconds,
    )
    for w in found:
        check(not w.error, f"{what}: a client's call failed: {w.error!r}")


def finish(c, net, found, others=()):
    """Ends the writers after the network is whole again. Checks each acknowledged byte from a new
    client. Returns a summary."""
    check(not net.lost, "healed")
    for w in [*found, *others]:
        w.finish()
    fresh = c.mount("fresh")
    told = [read_back(fresh, found), read_back(fresh / "elsewhere", others)]
    files, size = (sum(column) for column in zip(*told))
    found = [*found, *others]
    check(all(p.poll() is None for p in c.nodes.values()), "no node's process was restarted")
    check(
        c.bucket_sizes() == {} or c.up_options.get("replicas", 1) == 1,
        "the test must not have flushed to S3",
    )
    return (
        f"{net.cuts} directions cut, {sum(w.writes for w in found)} fsynced writes, {sum(w.checks for w in found)} files checked "
        f"meanwhile, {files} files, {size} bytes read back, the longest stall {max(w.longest for w in found):.1f} s"
    )


def writers_elsewhere(c, net, count, seed):
    root = c.mount("elsewhere", inside=net.inside("other")) / "elsewhere"
    root.mkdir()
    return writers(root, count, seed)


def is_balanced(c):
    """Whether every group has its members, on the nodes that it should have, also on the node that
    joined last."""
    return has_all_copies(c, len(NODES)) and c.status()["misplaced"] == 0


def seeded():
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 32)))
    print(f"seed {seed}", flush=True)
    return seed


@slow
@in_namespaces
@also_delegated
def test_a_node_cut_off_from_the_metadata_plane_is_replaced_and_caught_up():
    """A node that clients and other nodes still reach is cut off. One client is cut off, too. The
    node must not serve past its lease."""
    seed = seeded()
    with machines("other", replicas=2) as (c, net):
        m, names = c.mount(), [f"f{i}" for i in range(24)]
        for name in names:
            write(m / name, b"old " + name.encode() * 1000)
        found = writers(m, 3, seed)
        wait_for("all groups to have their two members on the right nodes", lambda: is_balanced(c))
        readers = start_readers(c.mount("elsewhere", inside=net.inside("other")), names)
        groups, n1 = c.groups(), c.id_of("n1")
        its = [name for name in names if groups[group_of(m / name)][0] == n1]
        check(its, "the node has some of the files")
        # The readers first, so that they never learn of another primary.
        net.cut("other", "meta")
        net.cut("n1", "meta")
        cut = time.monotonic()
        wait_for("other nodes to take over its groups", lambda: all(g[0] != n1 for g in c.groups()))
        took = time.monotonic() - cut
        changed = {}
        for name in names:
            overwrite(m / name, b"new " + name.encode() * 1000)
            changed[name] = time.monotonic()
        wait_for_writes("everybody to write on without it", found)
        check(c.cut_off("n1"), "the node is still cut off")
        healed = time.monotonic()
        net.heal()
        wait_for(
            "the readers to see the new content",
            lambda: all(o.error or o.reads[-1][2] == b"new " for o in readers.values()),
        )
        wait_for(
            "the node to be a member again, with all data",
            lambda: has_all_copies(c, 3) and any(n1 in g for g in c.groups()),
        )
        back = time.monotonic() - healed
        reads = stop_readers(readers)
        check_no_stale_read(readers, changed)
        last = check_served_within_lease(readers, its, cut, healed)
        return (
            f"taken over after {took:.1f} s, it served for {last:.1f} s, whole again {back:.1f} s after it was reached; "
            f"{reads} reads of the polling readers, {len(its)} of {len(names)} files were its own; {finish(c, net, found)}"
        )


@slow
@in_namespaces
@also_delegated
def test_members_that_do_not_reach_each_other_go_on_one_without_the_other():
    """Primary and backup are cut off from each other, in both directions, then in one. Both reach
    clients and the metadata plane."""
    seed = seeded()
    with machines(replicas=2) as (c, net):
        m = c.mount()
        found = writers(m, 3, seed)
        wait_for("all groups to have their two members on the right nodes", lambda: is_balanced(c))
        pair = {c.id_of("n1"), c.id_of("n2")}
        said = []
        for back in [True, False]:
            check(any(set(g) == pair for g in c.groups()), "the two nodes share groups")
            cut = time.monotonic()
            net.cut("n1", "n2", back)
            wait_for_writes("everybody to write on", found)
            apart = time.monotonic() - cut
            # This includes groups without writes at the moment. Otherwise each would notice the cut
            # only later.
            wait_for(
                "each node to go on without the other",
                lambda: not any(set(g) == pair for g in c.groups()),
            )
            wait_for_writes("everybody to write on", found, 20)
            check(
                not c.cut_off("n1") and not c.cut_off("n2"),
                "both are in contact with the metadata plane",
            )
            healed = time.monotonic()
            net.heal()
            wait_for(
                "all groups to have their two members again, on the right nodes",
                lambda: is_balanced(c),
            )
            said.append(
                f"writes went on after {apart:.1f} s, whole again after {time.monotonic() - healed:.1f} s"
            )
        return f"{'; '.join(said)}; {finish(c, net, found)}"


@slow
@in_namespaces
@also_delegated
def test_a_client_that_does_not_reach_a_node_waits_and_others_do_not():
    """A client is cut off from a node, then from the metadata plane. No group moves because of
    it."""
    seed = seeded()
    with machines("other", replicas=2) as (c, net):
        m = c.mount()
        # At first, groups may move from their first primaries to the right nodes.
        wait_for("all groups to have their two members on the right nodes", lambda: is_balanced(c))
        epochs = [g["epoch"] for g in c.status()["map"]["pgs"]]
        found = writers(m, 3, seed)
        others = writers_elsewhere(c, net, 1, seed + 3)
        wait_for_writes("everybody to write", found + others)
        for far in ["n1", "meta"]:
            net.cut(HERE, far)
            wait_for(
                f"the writers to wait for {far}",
                lambda: (
                    any(w.error for w in found)
                    or all(time.monotonic() - w.since > 1.5 for w in found)
                ),
            )
            wait_for_writes("the others to go on", others)
            net.heal()
            wait_for_writes(f"everybody to write on after {far} is reached again", found + others)
        check(epochs == [g["epoch"] for g in c.status()["map"]["pgs"]], "no group has moved")
        return finish(c, net, found, others)


@in_namespaces
@also_delegated
def test_data_that_only_a_cut_off_node_has_waits_and_nothing_old_is_served():
    """With one copy: other nodes serve data that S3 has, and overwrite it. The rest can be read
    again when the node is back."""
    seed = seeded()
    with machines("other") as (c, net):
        m, names = c.mount(), [f"f{i}" for i in range(36)]
        for name in names:
            write(m / name, b"old " + name.encode() * 1000)
        c.ebb("flush", "/", "--wait")
        readers = start_readers(c.mount("elsewhere", inside=net.inside("other")), names)
        found = writers(m, 2, seed, 8)
        wait_for_writes("everybody to write", found, 10)
        groups, n1 = c.groups(), c.id_of("n1")
        its = [name for name in names if groups[group_of(m / name)] == [n1]]
        # The readers first, so that they never learn of another primary.
        net.cut("other", "meta")
        net.cut("n1", "meta")
        cut = time.monotonic()

        def is_replaced():
            off = c.cut_off("n1")
            return off and sum(g == [n1] for g in c.groups()) == len(off[0]["waiting"])

        wait_for("replacements for groups whose data S3 has", is_replaced)
        groups = c.groups()
        waiting = [name for name in its if groups[group_of(m / name)] == [n1]]
        check(len(waiting) < len(its), "some of the node's groups have no data that only it has")
        changed = {}
        for name in names:
            if name not in waiting:
                overwrite(m / name, b"new " + name.encode() * 1000)
                changed[name] = time.monotonic()
        check(c.cut_off("n1"), "the node is still cut off")
        healed = time.monotonic()
        net.heal()
        wait_for(
            "the readers to see the new content",
            lambda: all(readers[n].error or readers[n].reads[-1][2] == b"new " for n in changed),
        )
        for name in waiting:
            check(
                (m / name).read_bytes() == b"old " + name.encode() * 1000,
                f"{name}: the old content",
            )
            overwrite(m / name, b"new " + name.encode() * 1000)
            changed[name] = time.monotonic()
        wait_for_writes("everybody to write on", found)
        wait_for(
            "the node to have its groups again",
            lambda: not c.cut_off("n1") and sum(g == [n1] for g in c.groups()) > GROUPS // 6,
        )
        reads = stop_readers(readers)
        check_no_stale_read(readers, changed)
        last = check_served_within_lease(readers, its, cut, healed)
        said = finish(c, net, found)
        for name in names:
            check((c.mounts[-1] / name).read_bytes() == b"new " + name.encode() * 1000, name)
        c.ebb("flush", "/", "--wait")
        return (
            f"it served for {last:.1f} s, {len(its) - len(waiting)} of its {len(its)} files were overwritten elsewhere, "
            f"{reads} reads of the polling readers; {said}"
        )


@slow
@in_namespaces
@also_delegated
def test_random_cuts_lose_nothing_acked():
    """Up to three cuts at a time, some in one direction, between any machines, for up to eight
    seconds."""
    seed = seeded()
    rng = random.Random(seed)
    with machines("other", replicas=2) as (c, net):
        found = writers(c.mount(), 2, seed)
        others = writers_elsewhere(c, net, 1, seed + 2)
        wait_for("all groups to have two members", lambda: has_all_copies(c, 3))
        links = list(itertools.combinations(net.names, 2))
        for turn in range(ROUNDS):
            cuts = [
                (*rng.sample(link, 2), rng.random() < 0.6)
                for link in rng.sample(links, rng.randrange(3) + 1)
            ]
            for a, b, back in cuts:
                net.cut(a, b, back)
            # The fault: the links stay cut for a random time.
            time.sleep(rng.uniform(1, 8))
            net.heal()
            wait_for_writes(f"round {turn}, {cuts}: everybody to write on", [*found, *others])
        began = time.monotonic()
        wait_for("all groups to have two members again", lambda: has_all_copies(c, 3), 120)
        return f"{ROUNDS} rounds, whole again after {time.monotonic() - began:.1f} s; {finish(c, net, found, others)}"


@slow
def test_a_link_too_slow_for_a_lease_keeps_its_session():
    if os.geteuid() or not os.path.exists("/dev/net/tun"):
        raise harness.Skipped("a slow link needs root and /dev/net/tun")
    with cloud.link(0.8) as (address, inside), cluster(nodes=1, address=address) as c:
        far, stopped = c.mount("far", inside=inside), c.mount("stopped")
        with harness.paused_process(harness.server_of(stopped)):
            wait_for("the younger session to end", lambda: len(c.status()["sessions"]) < 2, 90)
        (far / "made").mkdir()
        check(
            dict(c.status()["counters"])["sessions_expired"] == 1, "the far session has ended, too"
        )


@slow
@in_namespaces
def test_status_and_doctor_name_a_machine_that_half_works():
    """The kernel's counters show the loss. The simulator has counters of its own."""
    with machines("other", replicas=2) as (c, net):

        def wait_for_warning(*words):
            def find():
                return [w for w in c.warnings() if all(word in w for word in words)]

            def doctor_has_it():
                said = c.ebb("doctor", "--json", ok=False).stdout
                return all(word in said for word in words)

            warning = wait_for(f"a warning with {words}", find, 120)[0]
            wait_for(f"a finding with {words}", doctor_has_it)
            return warning

        wait_for("all groups to have their two members on the right nodes", lambda: is_balanced(c))
        found = writers_elsewhere(c, net, 1, seeded())
        wait_for_writes("the client to write", found)
        for name in NODES:
            net.cut("other", name)
        said = [wait_for_warning(f"clients at {net.address('other')} ", "connect to node")]
        net.heal()
        found[0].finish()
        check(not any("packets are lost" in w for w in c.warnings()), c.warnings())
        for name in ["n2", "meta"]:
            net.lose_packets(name, 20)
            said.append(wait_for_warning(f"packets are lost at the machine {net.address(name)} "))
            net.lose_packets(name, 0)
        return "; ".join(said)


@slow
@in_namespaces
def test_backups_upload_the_files_of_a_node_that_is_cut_off_from_s3():
    with machines(replicas=2) as (c, net):
        m, n1 = c.mount(), c.id_of("n1")
        wait_for("all groups to have their two members on the right nodes", lambda: is_balanced(c))
        s3 = json.loads((c.dir / "run" / "endpoints.json").read_text())["s3"]
        net.lose_packets("n1", 100, from_port=s3.rsplit(":", 1)[1].strip("/"))
        names, groups = [f"f{i}" for i in range(18)], c.groups()
        for name in names:
            write(m / name, os.urandom(100_000))
        check(any(groups[group_of(m / name)][0] == n1 for name in names), "the node has a file")
        c.ebb("flush", ok=False)
        wait_for("the flush", lambda: c.status()["dirty_inodes"] == 0, 200, pause=1)
        check(all(group[0] != n1 for group in c.groups()), "the node is still a primary")
        check(any(f"node {n1} ({net.address('n1')})" in w for w in c.warnings()), c.warnings())


@slow
@in_namespaces
def test_the_leadership_leaves_a_real_server_that_alone_is_cut_off_from_s3():
    """The cluster in `c.dir` only supplies its key and its S3 server, on the machine `s3`."""
    names = ["m1", "m2", "m3"]
    with network("s3", *names) as net, cluster(start=False, nodes=1) as c:
        c.up(inside=net.inside("s3"), address=net.address("s3"))
        own = tomllib.loads((c.dir / "run/meta.toml").read_text())
        bucket, servers = own["bucket"], [f"{net.address(name)}:7400" for name in names]
        key = ", ".join(f'{name} = "{value}"' for name, value in bucket["credentials"].items())
        processes = []
        for name, address in zip(names, servers):
            config = c.dir / f"run/{name}.toml"
            config.write_text(
                f'dir = "{c.dir.parent / name}"\nlisten = "{address}"\n'
                f'servers = {json.dumps(servers)}\nkey_file = "{c.dir / "key"}"\n'
                f'[bucket]\nbucket = "{bucket["bucket"]}"\nprefix = "far"\n'
                f'endpoint = "{bucket["endpoint"]}"\ncredentials = {{ {key} }}\n'
            )
            with open(c.dir / f"log/{name}.log", "a") as log:
                command = [*net.inside(name), harness.EBB, "serve", "meta", "--config", config]
                processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=c.env()))

        def ebb(*args, ok=True):
            return c.ebb("--cluster", ",".join(servers), "--key-file", c.dir / "key", *args, ok=ok)

        def status():
            return json.loads(ebb("status", "--json", ok=False).stdout)

        def leader():
            return next(v["address"] for v in status()["voters"] if v["role"].lower() == "leader")

        try:
            wait_for("the servers", lambda: ebb("mkdir", "/before", ok=False).returncode == 0)
            ebb("flush", "--wait")
            first = leader()
            net.cut(names[servers.index(first)], "s3")
            began = time.monotonic()
            ebb("mkdir", "/before/after")
            wait_for("the flush", lambda: status()["dirty_inodes"] == 0, 200, pause=1)
            took = time.monotonic() - began
            check(leader() != first, "the leader is the same")
            check(c.ebb("ls", "/far/before").stdout.startswith("after"), "the bucket lacks it")
            host = first.split(":")[0]
            wait_for("a warning", lambda: any(host in w for w in status()["warnings"]), pause=1)
            return f"the change was in the bucket after {took:.0f} s"
        finally:
            for process in processes:
                process.kill()
                process.wait()
