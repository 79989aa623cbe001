"""All faults together: kills, slow links between three voters, an outage of S3, and two users with
tokens. A round takes about a minute, so `--only soak. --soak 30` runs for half an hour."""

import collections
import hashlib
import os
import random
import signal
import subprocess
import sys
import time

import soak_work
from buckets import BUCKET
from front import refuse
from harness import check, cluster, kill_mount, paused_process, server_of, slow, wait_for
from network import limit_ports, own_loopback
from partitions import in_namespaces
from users import team
from voters import complete, leader, process, voters

ROUNDS = int(os.environ.get("EBB_SOAK", "1"))
MBIT = 20


class Worker:
    """A mount of a user, and a program that works on it."""

    def __init__(self, user, name, seed):
        self.user, self.mount = user, user.mount()
        self.path, self.record = f"users/{user.name}/{name}", user.file.with_suffix(f".{name}")
        self.record.touch()
        command = [sys.executable, soak_work.__file__, self.mount / self.path, self.record, seed]
        self.process = subprocess.Popen(command)

    def lines(self):
        return self.record.read_text().split("\n")[:-1]

    def goes_on(self):
        before = self.record.stat().st_size
        wait_for(
            f"the program in {self.path}",
            lambda: self.process.poll() is not None or self.record.stat().st_size > before,
            100,
        )
        check(self.process.poll() is None, f"a call in {self.path} has failed")

    def lose_machine(self):
        """The program closes no file while the mount lives."""
        self.process.send_signal(signal.SIGSTOP)
        kill_mount(self.mount)
        self.process.kill()
        subprocess.run(["umount", "-l", self.mount], check=True)
        self.process.wait()
        self.user.c.mounts.remove(self.mount)

    def promised(self):
        last = dict(line.split(" ") for line in self.lines())
        return {f"{self.path}/{path}": state for path, state in last.items() if state != "?"}


def verdict(state, read, md5):
    """Compares a file with its promised state. `md5` is None if there is no such file."""
    if state == "-":
        return "right" if md5 is None else "wrong"
    if md5 is None:
        return "lost"
    if not state.endswith("+"):
        return "right" if md5 == state else "wrong"
    promised, found = b"".join(map(soak_work.log_line, range(int(state[:-1])))), read()
    if found.startswith(promised):
        return "right"
    return "lost" if promised.startswith(found) else "wrong"


def verdicts_on_mount(mount, promised):
    for path, state in promised.items():
        data = (mount / path).read_bytes() if (mount / path).exists() else None
        md5 = None if data is None else hashlib.md5(data).hexdigest()
        yield path, verdict(state, lambda: data, md5)


def verdicts_in_bucket(s3, promised):
    pages = s3.boto.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix="users/")
    etags = {o["Key"]: o["ETag"].strip('"') for page in pages for o in page.get("Contents", [])}
    for path, state in promised.items():
        yield path, verdict(state, lambda: s3.get(path), etags.get(path))


def faults(c, rng, workers):
    """Each fault returns when its cause is over."""

    def kill(name):
        old = c.kill9(name)
        wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old))

    def follower():
        return process(rng.choice([v for v in voters(c) if v["role"] != "leader"]))

    def pause(name):
        with paused_process(c.pid(name)):
            time.sleep(rng.uniform(2, 12))

    def without_s3():
        c.s3.front.rule = lambda _: refuse(503, "ServiceUnavailable")
        time.sleep(rng.uniform(5, 25))
        c.s3.front.rule = None

    return {
        "leader killed": lambda: kill(leader(c)),
        "follower killed": lambda: kill(follower()),
        "follower paused": lambda: pause(follower()),
        "node killed": lambda: kill(rng.choice([n for n in c.servers() if "node" in n])),
        "mount's server killed": lambda: os.kill(server_of(rng.choice(workers).mount), 9),
        "S3 away": without_s3,
    }


@slow
@in_namespaces
def test_kills_slow_links_and_outages_of_s3_lose_nothing_of_two_users():
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 30)))
    print(f"EBB_SEED={seed}", flush=True)
    rng, done, acknowledged, promised = random.Random(seed), collections.Counter(), 0, {}
    own_loopback()
    with cluster(s3="any", meta=3, replicas=2, flush_after_ms=5000) as c:
        users, reader, began = team(c), c.mount(), time.monotonic()
        limit_ports([int(v["address"].rpartition(":")[2]) for v in voters(c)], MBIT)
        for n in range(ROUNDS):
            workers = [Worker(user, f"round-{n}", str(rng.random())) for user in users]
            of_round = faults(c, rng, workers)
            while time.monotonic() < began + 60 * (n + 1):
                for name in rng.sample(sorted(of_round), len(of_round)):
                    for worker in workers:
                        worker.goes_on()
                    of_round[name]()
                    done[name] += 1
                    complete(c)
            for worker in workers:
                worker.goes_on()
                worker.lose_machine()
                done["mount's machine lost"] += 1
                acknowledged += sum(not line.endswith("?") for line in worker.lines())
                promised |= worker.promised()
        minutes = (time.monotonic() - began) / 60
        limit_ports([], MBIT)
        found = dict(verdicts_on_mount(reader, promised))
        c.ebb("flush", "--wait", "--timeout", 1000, timeout=1200)
        found |= {f"s3: {path}": said for path, said in verdicts_in_bucket(c.s3, promised)}
        counts = collections.Counter(found.values())
        said = (
            f"{minutes:.0f} min, {dict(done)}: {acknowledged} acknowledged changes of "
            f"{len(promised)} files, {counts['lost']} lost, {counts['wrong']} wrong"
        )
        bad = [item for item in found.items() if item[1] != "right"]
        check(not bad, f"{said}: {bad[:10]}")
        return said
