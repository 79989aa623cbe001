"""Limits that a cluster keeps, whatever the load is: disk, memory and `--max`. And data nodes that
can't serve, or were removed."""

import contextlib
import os
import re
import subprocess
import tomllib
from pathlib import Path

import harness
from front import refuse
from full import filled, small_disk
from harness import check, cluster, slow, wait_for
from sizing import node_program


def nodes(c, state=None):
    return [n["id"] for n in c.status()["map"]["nodes"] if state in (None, n["state"])]


@contextlib.contextmanager
def cluster_on_a_disk(size, **up):
    with small_disk(size) as disk, cluster(start=False, nodes=1, size="256MiB", **up) as c:
        c.dir.symlink_to(disk)
        c.up()
        yield c


def write_until_sizing_says(c, words):
    """Writes more than a node holds, while S3 takes nothing. No node may come, and no write
    fail."""
    m, data, source = c.mount(), os.urandom(12 << 20), c.dir.parent / "source"
    source.write_bytes(data)
    keys = "large", ".ebb/tmp/"
    c.s3.front.rule = lambda r: (
        refuse(500, "InternalError") if r.op == "PUT" and r.key.startswith(keys) else None
    )
    # Not a thread: each `ebb status` would inherit its file, and wait in the close.
    copies = 'for i in $(seq 20); do cp "$0" large$i; done'
    writer = subprocess.Popen(["sh", "-ec", copies, source], cwd=m)

    def is_at_the_limit():
        status = c.status()
        check(not writer.poll(), "a write has failed")
        check(status["desired_nodes"] == 1, f"more nodes are wanted: {status['sizing']}")
        cores = [core for node in status["nodes"] for core in node["cores"]]
        return words in status["sizing"][1] and cores[0]["pressure_permille"] > 900

    wait_for(f"a full node, and the words {words!r}", is_at_the_limit, 120, pause=0.2)
    c.s3.front.rule = None
    check(writer.wait(200) == 0, "the writer waits, then goes on")
    check((m / "large20").read_bytes() == data, "the last file is there")


@slow
def test_dirty_data_brings_no_node_that_takes_the_metadatas_reserve():
    """The disk would hold a second node, but then not the reserve."""
    with cluster_on_a_disk("640m", s3="any") as c:
        c.ebb("scale", "auto", "--max", 8)
        write_until_sizing_says(c, "the disk has room for 1")
        for asked in ([2], ["auto", "--min", 2]):
            said = c.ebb("scale", *asked, ok=False)
            check(said.returncode != 0 and "has room for 1" in said.stderr, f"{asked}: {said}")


@slow
def test_dirty_data_brings_no_machine_beyond_the_maximum():
    with cluster(start=False, nodes=1, s3="any") as c:
        c.up(exec=str(node_program(c, capacity_bytes=256 << 20)))
        wait_for("a node", lambda: nodes(c, "active"))
        c.ebb("scale", "auto", "--max", 1)
        write_until_sizing_says(c, "the maximum is 1")


@slow
def test_no_node_starts_that_the_memory_or_the_disk_has_no_room_for():
    """The controller keeps the limits also if the number comes from another machine."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for limit, made in (
        ("memory", cluster(nodes=1, size="256MiB", index_bytes=memory * 2 // 3)),
        ("disk", cluster_on_a_disk("640m")),
    ):
        with made as c:
            said = c.ebb("scale", 2, ok=False)
            check(said.returncode != 0 and "has room for 1" in said.stderr, f"{limit}: {said}")
            address = re.search(r"metadata at (\S+)", c.up().stdout)[1]
            c.ebb("--cluster", address, "scale", 2)
            warning = f"2 data nodes are wanted, but the {limit} has room for 1"
            wait_for("a warning", lambda: warning in c.status()["warnings"])
            check(len(list(c.dir.glob("nodes/node-*"))) == 1, "no node was started")


@slow
def test_all_servers_come_back_when_a_full_disk_has_space_again():
    """The embedded S3 server leaves the metadata its reserve. Another program doesn't."""
    with cluster_on_a_disk("480m") as c:
        m = c.mount()
        (m / "old").write_text("dirty")
        large = c.dir.parent / "large"
        with large.open("wb") as file:
            file.truncate(os.statvfs(c.dir).f_bavail * os.statvfs(c.dir).f_frsize - (40 << 20))
        put = c.s5cmd("--retry-count", 0, "cp", "--part-size", 500, large, "s3://ebb/x", ok=False)
        check(put.returncode != 0, "the S3 server has taken the reserve")
        with filled(c.dir, 0):
            for name in c.servers():
                c.kill9(name)
            # `ebb status` asks for 6 s, in which the controller tries many starts.
            c.ebb("status", ok=False)
        wait_for("the servers", lambda: c.ebb("cat", "/old", ok=False).stdout == "dirty", 90)
        (m / "new").write_text("new")
        check(not list(c.dir.glob("run/*.tmp*")), "failed writes have left files")


def test_only_a_new_cluster_with_nodes_elsewhere_gets_two_copies_by_default():
    with cluster(start=False, nodes=2, nodes_elsewhere=True) as c:
        c.up()
        # The status has the number once the first leader has logged it.
        wait_for("two copies", lambda: c.status()["replicas"] == 2)
    with cluster(start=False, nodes=2, nodes_elsewhere=True) as c:
        c.up(replicas=1)
        c.down()
        c.up(nodes=3)
        settings = tomllib.loads((c.dir / "run/meta.toml").read_text())
        check(settings["replicas"] == 1, "the cluster keeps its number of copies")


class Operator:
    """Starts data nodes by hand."""

    def __init__(self, c):
        self.c, self.base = c, c.dir.parent
        said = c.up(nodes_elsewhere=True, replicas=1).stdout
        self.keys = "\n".join(re.search(r'(cluster = ".*"), (meta = .*)', said).groups())

    def start(self, name, directory=None, before=None):
        config = self.base / f"{name}.toml"
        config.write_text(
            f'dir = "{directory or self.base / name}"\nkey_file = "{self.c.dir}/key"\n'
            f"capacity_bytes = {256 << 20}\n{self.keys}\n"
        )
        with open(self.base / f"{name}.log", "w") as log:
            return subprocess.Popen(
                [*(before or []), harness.EBB, "serve", "data", "--config", config],
                env=self.c.env(),
                stderr=log,
            )

    def said(self, name):
        return (self.base / f"{name}.log").read_text()


@slow
def test_a_removed_node_that_is_started_again_waits_as_a_spare():
    with cluster(start=False, nodes=2) as c:
        operator = Operator(c)
        first = operator.start("first")
        wait_for("the first node", lambda: nodes(c, "active"))
        second = operator.start("second")
        c.ebb("scale", 2, "--wait")
        m, data = c.mount(), os.urandom(100_000)
        for i in range(20):
            (m / f"file{i}").write_bytes(data)
        c.ebb("scale", 1, "--wait")
        check(second.wait(60) == 0, "the removed node ends")
        for _ in range(2):
            second.kill()
            second = operator.start("second")
            wait_for("it to serve", lambda: second.poll() or "serving" in operator.said("second"))
            check(second.poll() is None, operator.said("second"))
            c.ebb("scale", 1, "--wait")
            check((nodes(c, "active"), nodes(c, "joining")) == ([1], [3]), c.ebb("status").stdout)
        check("spare" in c.ebb("status").stdout, "people see why it has no groups")
        c.ebb("scale", 2, "--wait")
        check(nodes(c, "active") == [1, 3] and first.poll() is None, "the spare has joined")
        check(all((m / f"file{i}").read_bytes() == data for i in range(20)), "the files are there")


def test_a_node_that_cannot_serve_does_not_register_and_leaves_nothing():
    with small_disk("300m") as disk, cluster(start=False, nodes=1) as c:
        operator = Operator(c)
        # Too few open files for a ring.
        for directory, before, words in (
            (c.dir.parent / "ring", ["prlimit", "--nofile=200"], "files"),
            (Path(disk) / "node", None, "no room"),
        ):
            check(operator.start("node", directory, before).wait(60) != 0, "the node ends")
            check(not nodes(c), f"the node has registered: {operator.said('node')}")
            check(not list(directory.glob("*")), f"files are left in {directory}")
            check(words in operator.said("node"), operator.said("node"))
