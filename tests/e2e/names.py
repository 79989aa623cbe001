"""Servers that a platform starts: they have names, leave when told to, and heal when emptied."""

import contextlib
import json
import os
import shutil
import signal
import subprocess

import harness
from harness import (
    HANG_SECONDS,
    check,
    cluster,
    free_port,
    is_running,
    paused_process,
    slow,
    wait_for,
)


class Platform:
    """Three voters and some data nodes, all from the same two files."""

    def __init__(self, c, groups=64, more="", copies=1):
        # Two copies are the default.
        self.groups, replicas = groups * copies, "replicas = 1" if copies == 1 else ""
        self.c, self.base, self.running = c, c.dir.parent, {}
        self.servers = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        (c.dir / "log").mkdir(parents=True)
        (self.base / "key").write_text(os.urandom(32).hex())
        common = 'dir = "${NAME}"\nkey_file = "key"\n'
        (self.base / "meta.toml").write_text(
            f'{common}listen = "${{ADDRESS}}"\nservers = {self.servers}\nnodes = 2\n'
            f"pg_count = {groups}\n{replicas}\n{more}\n"
            f'bucket = {{ bucket = "ebb", endpoint = "{c.s3.url}" }}\n'
            "timings = { flush_after_ms = 600000 }\n"
        )
        (self.base / "data.toml").write_text(
            f'{common}name = "${{NAME}}"\nmeta = {self.servers}\ncapacity_bytes = {256 << 20}\n'
        )
        self.flags = ["--cluster", ",".join(self.servers), "--key-file", self.base / "key"]
        for name in "meta-0", "meta-1", "meta-2", "data-0", "data-1":
            self.start(name)
        self.serve("data-0", "data-1")

    def start(self, name):
        kind, at = name.split("-")
        with open(self.c.dir / f"log/{name}.log", "a") as log:
            self.running[name] = subprocess.Popen(
                [harness.EBB, "serve", kind, "--config", f"{kind}.toml"],
                env=self.c.env() | {"NAME": name, "ADDRESS": self.servers[int(at)]},
                cwd=self.base,
                stderr=log,
            )

    def stop(self, name):
        self.running[name].terminate()
        check(self.running[name].wait(HANG_SECONDS) == 0, f"{name} ends well")

    def kill(self, name, empty=False):
        self.running[name].kill()
        self.running[name].wait()
        if empty:
            shutil.rmtree(self.base / name)

    def list(self, what):
        return json.loads(self.c.ebb(*self.flags, "--json", what, "list", ok=None).stdout or "[]")

    def serve(self, *names, idle=()):
        """Waits until the map has just these nodes, each with its share of the groups. `idle` are
        further nodes without groups, each with whether its lease has ended."""
        wanted = [(name, self.groups // len(names), False) for name in names]
        wanted = sorted(wanted + [(name, 0, has_ended) for name, has_ended in idle])
        found = lambda: sorted(
            (n["name"], n["groups"], n["cut_off_ms"] is not None) for n in self.list("node")
        )  # noqa: E731
        wait_for(f"{names} to serve", lambda: found() == wanted, pause=0.2)

    def voters(self):
        return sorted(v["id"] for v in self.list("meta") if v["role"] != "learner")


@contextlib.contextmanager
def platform(**settings):
    """Yields a `Platform` with files that the bucket lacks, and a function that checks them."""
    with cluster(start=False, s3="any") as c:
        p = Platform(c, **settings)
        m = c.mount("mnt", *p.flags)
        files = {m / f"f{n}": os.urandom(5_000) for n in range(100)}
        for path, data in files.items():
            path.write_bytes(data)

        def check_files():
            other = c.mount("other", *p.flags)
            check(all((other / f.name).read_bytes() == data for f, data in files.items()), "lost")
            c.umount(other)

        yield p, check_files


def test_a_node_hands_its_groups_over_before_it_ends():
    with platform() as (p, check_files):
        with paused_process(p.c.pid("s3")):
            p.stop("data-0")
            p.serve("data-1", idle=[("data-0", True)])
            p.start("data-0")
            p.serve("data-0", "data-1")
            said = p.c.ebb(*p.flags, "node", "drain", "data-1", "--wait").stdout
            check("has left" in said and p.running["data-1"].wait(HANG_SECONDS) == 0, said)
            # The last node would need S3. A second signal stops it, and it keeps its data.
            last = p.running["data-0"]
            last.terminate()
            wait_for("it to leave", lambda: p.list("node")[0]["state"] == "leaving")
            wait_for(
                "its end", lambda: last.send_signal(signal.SIGTERM) or not is_running(last.pid)
            )
            p.start("data-0")
            wait_for("it to stay", lambda: p.list("node")[0]["state"] == "active")
        check_files()
        said = p.c.ebb(*p.flags, "node", "drain", "data-7", ok=False).stderr
        check("there is no node data-7" in said, said)


def test_restarted_nodes_keep_their_caches_and_a_stopped_one_can_be_removed():
    with cluster(start=False, s3="any") as c:
        p = Platform(c)
        ebb = lambda *words: c.ebb(*p.flags, *words).stdout  # noqa: E731
        status = lambda: json.loads(ebb("status", "--json"))  # noqa: E731
        m, files = c.mount("mnt", *p.flags), {f"f{n}": os.urandom(200_000) for n in range(60)}
        probes = {f"probe{n}": os.urandom(20_000) for n in range(200)}
        for name, data in (files | probes).items():
            (m / name).write_bytes(data)
        c.umount(m)
        ebb("flush", "/", "--wait")
        ids = [n["node"] for n in p.list("node")]
        # The spare takes the place of the first node, and that one the place of the second.
        p.start("data-2")
        p.serve("data-0", "data-1", idle=[("data-2", False)])
        p.stop("data-0")
        p.serve("data-1", "data-2", idle=[("data-0", True)])
        p.start("data-0")
        p.serve("data-1", "data-2", idle=[("data-0", False)])
        p.stop("data-1")
        # If it came back before the planner's next round, it could take its own place.
        p.serve("data-0", "data-2", idle=[("data-1", True)])
        p.start("data-1")
        p.serve("data-0", "data-2", idle=[("data-1", False)])
        check([n["node"] for n in p.list("node")][:2] == ids, "they are the same nodes")

        # It takes two heartbeats until data-2 knows what data-1 has started with.
        m, unread = c.mount("again", *p.flags), list(probes)

        def reads_from_a_peer():
            check(unread, "no read has come from another node")
            (m / unread.pop()).read_bytes()
            return "fills from other nodes" in ebb("status", "--verbose")

        wait_for("a read from another node", reads_from_a_peer, pause=0.2)
        before = status()["totals"]
        check(all((m / name).read_bytes() == data for name, data in files.items()), "wrong bytes")
        read = lambda: status()["totals"]["read_bytes"] - before["read_bytes"]  # noqa: E731
        wait_for("the nodes' counters", lambda: read() >= 60 * 200_000, pause=0.2)
        gets = status()["totals"]["s3"]["get"] - before["s3"]["get"]
        check(gets < 3, f"{gets} of 60 files came from S3 again")

        p.stop("data-0")
        p.serve("data-1", "data-2", idle=[("data-0", True)])
        said = ebb("status") + ebb("node", "list")
        check("stopped" in said and "cut off" not in said.lower(), said)
        check("has left" in ebb("node", "drain", "data-0", "--wait"), "it is removed at once")
        p.stop("data-1")
        ebb("scale", "1", "--wait")
        p.serve("data-2")


@slow
def test_servers_with_empty_directories_replace_their_old_selves():
    with platform() as (p, check_files):
        for name, after in ("meta-0", [2, 3, 11]), ("meta-2", [2, 11, 13]), ("meta-0", [2, 13, 21]):
            p.kill(name, empty=True)
            p.start(name)
            wait_for(f"the voters {after}", lambda after=after: p.voters() == after, pause=0.2)
        check_files()
        p.c.ebb(*p.flags, "flush", "/", "--wait")
        p.kill("data-1", empty=True)
        p.start("data-1")
        wait_for("a new node", lambda: any(n["node"] == 3 for n in p.list("node")))
        p.serve("data-0", "data-1")
        check_files()
        # Two empty voters are no majority: they must not found a second cluster.
        for name in "meta-0", "meta-1":
            p.kill(name, empty=True)
        for name in "meta-0", "meta-1":
            p.start(name)
        check(p.running["meta-0"].wait(HANG_SECONDS) != 0, "the first founder refuses")
        check("if a majority runs" in (p.c.dir / "log/meta-0.log").read_text(), "and says why")


@slow
def test_a_configuration_for_several_nodes_keeps_two_copies_by_default():
    with cluster(start=False, s3="any") as c:
        p = Platform(c, copies=2)
        check(json.loads(c.ebb(*p.flags, "--json", "status").stdout)["replicas"] == 2, "the copies")
