"""Three voters of the metadata plane while programs work: leaders die, servers restart one after
another, a disk is lost, links are slow."""

import contextlib
import hashlib
import json
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cloud
import harness
from harness import Failure, check, cluster, paused_process, slow, wait_for
from partitions import in_namespaces, machines

ROUNDS = int(os.environ.get("EBB_SOAK", "1"))


class Load(threading.Thread):
    """Works on files like usual programs. Counts every call, and knows the checksum of every file
    whose fsync or rename has returned."""

    def __init__(self, root, seed):
        super().__init__(daemon=True)
        self.root, self.rng = root / f"load{seed}", random.Random(seed)
        self.calls, self.longest, self.error = 0, 0.0, None
        self.files, self.made = {}, 0
        self.stop_asked = threading.Event()

    def call(self, what, *args):
        began = time.monotonic()
        result = what(*args)
        self.longest = max(self.longest, time.monotonic() - began)
        self.calls += 1
        return result

    def run(self):
        try:
            self.call(os.mkdir, self.root)
            while not self.stop_asked.is_set():
                self.step()
        except Exception as e:  # noqa: BLE001
            self.error = e

    def step(self):
        self.made += 1
        temporary, name = self.root / f"t{self.made}", f"f{self.rng.randrange(60)}"
        data = self.rng.randbytes(self.rng.choice([0, 10, 4096, 50_000, 400_000]))
        # O_EXCL and the new directory would fail if a call were carried out twice.
        fd = self.call(os.open, temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644)
        try:
            if data:
                check(self.call(os.write, fd, data) == len(data), "a short write")
            self.call(os.fsync, fd)
        finally:
            self.call(os.close, fd)
        self.call(os.rename, temporary, self.root / name)
        self.files[name] = hashlib.sha256(data).hexdigest()
        self.call(os.mkdir, self.root / "dir")
        self.call(os.rmdir, self.root / "dir")
        if self.made % 3 == 0:
            self.verify(self.rng.choice(sorted(self.files)))
        if self.made % 10 == 0:
            check(
                set(self.call(os.listdir, self.root)) == set(self.files),
                "the tree has the names that were made",
            )
        if self.made % 7 == 0:
            gone = self.rng.choice(sorted(self.files))
            self.call(os.unlink, self.root / gone)
            del self.files[gone]

    def verify(self, name):
        fd = self.call(os.open, self.root / name, os.O_RDONLY)
        try:
            digest = hashlib.sha256()
            while piece := self.call(os.read, fd, 1 << 20):
                digest.update(piece)
        finally:
            self.call(os.close, fd)
        if digest.hexdigest() != self.files[name]:
            raise Failure(f"{name}: acknowledged content is lost")


class Loads:
    def __init__(self, root, threads=3):
        self.all = [Load(root, seed) for seed in range(threads)]
        for load in self.all:
            load.start()

    def wait_for_progress(self, seconds=60):
        """Waits until each load has made more calls, or has failed."""
        before = [load.made for load in self.all]
        wait_for(
            "all loads to go on",
            lambda: (
                any(load.error for load in self.all)
                or all(load.made >= b + 2 for load, b in zip(self.all, before))
            ),
            seconds,
        )
        for load in self.all:
            if load.error:
                raise Failure(f"a call failed: {load.error!r}")

    def finish(self):
        for load in self.all:
            load.stop_asked.set()
        for load in self.all:
            load.join(120)
            check(not load.is_alive(), "a call hangs")
            if load.error:
                raise Failure(f"a call failed: {load.error!r}")
        self.verify()

    def verify(self):
        for load in self.all:
            check(
                set(os.listdir(load.root)) == set(load.files),
                "the tree has the names that were made",
            )
            for name in load.files:
                load.verify(name)

    def said(self):
        return f"{sum(load.calls for load in self.all)} calls, none failed, the longest {max(load.longest for load in self.all):.1f} s"


def voters(c, shard=0):
    return [v for v in json.loads(c.ebb("meta", "list", "--json").stdout) if v["shard"] == shard]


def process(voter):
    return "meta" if voter["id"] == 1 else f"meta-{voter['id']}"


def leader(c):
    return next(process(v) for v in voters(c) if v["role"] == "leader")


def complete(c, n=3):
    """Waits until all voters vote, are in contact, and have the leader's log."""

    def are_all_there():
        all_ = voters(c)
        return len(all_) == n and all(
            v["role"] != "learner"
            and v["heard_ms"] is not None
            and v["heard_ms"] < 1000
            and v["lag"] is not None
            and v["lag"] < 50
            for v in all_
        )

    wait_for("all voters to be there", are_all_there, 60)


def check_from_bucket(c, m, loads):
    """Flushes everything to the bucket, and checks it after a start from the bucket alone."""
    c.ebb("flush", "/", "--wait")
    loads.verify()
    c.down_after_kills()
    c.up()
    root = c.mount()
    for load in loads.all:
        load.root = root / load.root.name
    loads.verify()


@slow
def test_kill9_and_pauses_of_the_leader_fail_no_call():
    """Leaders die or are paused, one after another. Calls wait for the next leader, none fails, and
    no acknowledged data is lost."""
    with cluster(meta=3, flush_after_ms=1000, flush_after_max_ms=0) as c:
        m = c.mount()
        loads = Loads(m)
        kills = pauses = 0
        for n in range(6 * ROUNDS):
            loads.wait_for_progress()
            name = leader(c)
            old = c.pid(name)
            if n % 3 == 2:
                pauses += 1
                with paused_process(old):
                    loads.wait_for_progress()
                    check(leader(c) != name, "another voter leads")
            else:
                c.kill9(name)
                kills += 1
                wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old), 30)
            complete(c)
        loads.wait_for_progress()
        loads.finish()
        said = loads.said()
        check_from_bucket(c, m, loads)
        return f"{kills} kills and {pauses} pauses of leaders, {said}"


@slow
def test_a_rolling_restart_of_three_voters_fails_no_call():
    """Each voter is stopped in order and comes back, twice, whether it leads or not."""
    with cluster(meta=3, flush_after_ms=1000, flush_after_max_ms=0) as c:
        loads = Loads(c.mount())
        restarts = 0
        for _ in range(2 * ROUNDS):
            for name in ["meta", "meta-2", "meta-3"]:
                loads.wait_for_progress()
                old = c.pid(name)
                os.kill(old, signal.SIGTERM)
                wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old), 30)
                restarts += 1
                complete(c)
        loads.wait_for_progress()
        loads.finish()
        return f"{restarts} restarts, {loads.said()}"


@slow
def test_a_voter_whose_disk_is_gone_is_replaced():
    """A voter with an emptied directory is refused. Another one takes its place, and then the loss
    of one more does no harm."""
    with cluster(meta=3, flush_after_ms=600000) as c:
        loads = Loads(c.mount())
        loads.wait_for_progress()
        lost = next(v for v in voters(c) if v["role"] == "follower")
        name = process(lost)
        # The disk goes away under the process. Its open files are of no use to the next process.
        shutil.rmtree(c.dir / name, ignore_errors=True)
        c.kill9(name)
        wait_for("the voter to be refused", lambda: (c.dir / "run" / f"{name}.failed").exists(), 30)
        check(
            f"ebb meta replace {lost['id']}" in (c.dir / "run" / f"{name}.failed").read_text(),
            "the log says what to do",
        )
        loads.wait_for_progress()
        c.ebb("meta", "replace", lost["id"])
        check(
            [v["id"] for v in voters(c)] == [i for i in (1, 2, 3) if i != lost["id"]] + [4],
            "the fourth voter has its place",
        )
        complete(c)
        check(
            not c.pid(name) or wait_for("it to be stopped", lambda: not c.pid(name), 10),
            "no process of it is left",
        )
        wait_for("its directory to be deleted", lambda: not (c.dir / name).exists(), 10)
        # When the leader goes, only the new voter makes the majority.
        loads.wait_for_progress()
        gone = leader(c)
        c.kill9("controller")
        c.kill9(gone)
        loads.wait_for_progress()
        loads.finish()
        said = loads.said()
        c.up()
        complete(c)
        check_from_bucket(c, None, loads)
        return said


@slow
def test_one_voter_becomes_three_and_five_and_one():
    """Voters join and leave while programs work. A mount that was told only the first address
    follows."""
    with cluster(flush_after_ms=1000, flush_after_max_ms=0) as c:
        loads = Loads(c.mount(), threads=2)
        loads.wait_for_progress()
        for n in range(2, 6):
            c.ebb("meta", "add")
            complete(c, n)
            loads.wait_for_progress()
        for n in range(4, 0, -1):
            c.ebb("meta", "remove", voters(c)[0]["id"])
            complete(c, n)
            loads.wait_for_progress()
        check(voters(c)[0]["id"] == 5, "only the last voter is left")
        loads.finish()
        said = loads.said()
        check_from_bucket(c, None, loads)
        return said


@contextlib.contextmanager
def voter_elsewhere(c, number, host, inside, port=None):
    """A server on a machine of its own, started as an operator would, and added to the group."""
    name = f"v{number}"
    address, ready = f"{host}:{port or 7700 + number}", c.dir / "run" / f"{name}.ready"
    text = (c.dir / "run" / "meta.toml").read_text()
    for key, value in [
        ("dir", f'"{c.dir.parent / name}"'),
        ("listen", f'"{address}"'),
        ("node_id", number),
        ("join", "true"),
        ("ready_file", f'"{ready}"'),
    ]:
        text, found = re.subn(rf"^{key} = .*$", f"{key} = {value}", text, count=1, flags=re.M)
        check(found, f"{key} in the configuration")
    config = c.dir / "run" / f"{name}.toml"
    config.write_text(text)
    with open(c.dir / "log" / f"{name}.log", "a") as log:
        command = [*inside, harness.EBB, "serve", "meta", "--config", str(config)]
        server = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=c.env()
        )
    try:
        wait_for(f"{name} to be ready", ready.exists)
        c.ebb("meta", "add", "--id", number, "--address", address)
        yield server
        c.check_sound()
        # From here on no majority is left that could report this.
        c.runs_final_fsck = False
    finally:
        server.kill()
        server.wait()


@slow
@in_namespaces
def test_a_leader_that_its_voters_do_not_hear_serves_no_client():
    """The leader is cut off from the other voters, while clients and nodes reach all. Then only the
    leader's own messages are lost."""
    with (
        machines("v2", "v3") as (c, net),
        voter_elsewhere(c, 2, net.address("v2"), net.inside("v2")),
        voter_elsewhere(c, 3, net.address("v3"), net.inside("v3")),
    ):
        loads = Loads(c.mount())
        loads.wait_for_progress()
        took = []
        for back in [True, False]:
            first = leader(c)
            at = {"meta": "meta", "meta-2": "v2", "meta-3": "v3"}
            others = [at[process(v)] for v in voters(c) if process(v) != first]
            cut = time.monotonic()
            for other in others:
                net.cut(at[first], other, back)
            wait_for("another voter to lead", lambda: leader(c) != first, 60)
            took.append(time.monotonic() - cut)
            loads.wait_for_progress()
            net.heal()
            complete(c)
            loads.wait_for_progress()
        loads.finish()
        c.ebb("flush", "/", "--wait")
        loads.verify()
        return f"another led after {', '.join(f'{t:.1f} s' for t in took)}; {loads.said()}"


def write_small_files(directory, count, kept):
    """Writes files of 15 kB, which go into the log. Removes them whenever there are `kept`."""
    directory.mkdir()
    block = os.urandom(15_000)
    for n in range(count):
        (directory / str(n % kept)).write_bytes(block)
        if n % kept == kept - 1:
            for k in range(kept):
                (directory / str(k)).unlink()
    fd = os.open(directory, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


@slow
def test_voters_behind_a_slow_link_take_small_files_and_keep_their_leader():
    """Both followers share one link of 20 Mbit/s, with 30 ms in each direction."""
    if os.geteuid() or not os.path.exists("/dev/net/tun") or not shutil.which("tc"):
        raise harness.Skipped("a slow link needs root, tc and /dev/net/tun")
    with cloud.link(0.06) as (address, inside), cluster(nodes=1, address=address) as c:
        far, device = address.replace(".253", ".254"), f"ebbc{os.getpid()}253"
        limit = ["tbf", "rate", "20mbit", "burst", "128k", "latency", "2s"]
        cloud.run("tc", "qdisc", "add", "dev", device, "root", *limit)
        cloud.run(*inside, "ip", "link", "set", "lo", "up")
        with voter_elsewhere(c, 2, far, inside), voter_elsewhere(c, 3, far, inside):
            tree = c.dir.parent / "tree"
            tree.mkdir()
            for n in range(400):
                (tree / str(n)).write_bytes(os.urandom(15_000))
            began = time.monotonic()
            with ThreadPoolExecutor() as pool:
                copy = ["cp", "-r", "--jobs", 64, tree]
                copies = [pool.submit(c.ebb, *copy, f"ebb:/{n}", timeout=120) for n in range(3)]
                while not all(one.done() for one in copies):
                    c.ebb("mkdir", f"/other{time.monotonic()}", timeout=30)
                for one in copies:
                    one.result()
            took = time.monotonic() - began
            complete(c)
            log = (c.dir / "log" / "meta.log").read_text()
            check("no longer the leader" not in log, "the leader has served all the time")
            sent = int(Path(f"/sys/class/net/{device}/statistics/tx_bytes").read_text())
            segments = (c.dir / "meta" / "log").glob("*.log")
            logged = sum(len(file.read_bytes().rstrip(b"\0")) for file in segments)
            check(logged > 2e6, f"only {logged} bytes went into the log, and the rest to the node")
            check(sent < 3 * logged, f"{sent} bytes were sent for {logged} and two followers")
            return f"{logged / 1e6:.0f} MB of log in {took:.0f} s; {sent / 1e6:.0f} MB were sent"


@slow
def test_a_follower_that_was_away_costs_the_leader_little_memory_and_disk():
    def proc_counter(file, name):
        return int(re.search(rf"{name}:\s*(\d+)", Path(f"/proc/{pid}/{file}").read_text())[1])

    with cluster(meta=3, nodes=1) as c:
        m, name = c.mount(), leader(c)
        pid = c.pid(name)
        away = next(process(v) for v in voters(c) if v["role"] == "follower")
        with paused_process(c.pid(away)):
            write_small_files(m / "scratch", 20_000, 660)
            log = sum(file.stat().st_size for file in (c.dir / name / "log").glob("*.log"))
            check(log < 200 << 20, f"the log has {log >> 20} MiB")
            before = proc_counter("io", "rchar")
        complete(c)
        read, peak = proc_counter("io", "rchar") - before, proc_counter("status", "VmHWM") << 10
        check(read < 400 << 20, f"the leader has read {read >> 20} MiB")
        check(peak < 600 << 20, f"the leader has had {peak >> 20} MiB of memory")
        return f"a log of {log >> 20} MiB, {read >> 20} MiB read, {peak >> 20} MiB of memory"
