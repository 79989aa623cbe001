"""S3 servers that differ from AWS and MinIO, as the front plays them (R147)."""

import json
import random
import re

from front import LOSE_REQUEST, refuse
from harness import check, cluster, slow, wait_for

MIB = 1 << 20


@slow
def test_dirty_ranges_are_rescued_on_a_server_without_part_copies():
    with cluster(start=False, s3="any", nodes=1) as c:
        c.s3.front.rule = lambda r: refuse(501, "NotImplemented") if r.op == "PARTCOPY" else None
        c.s3.put("file", bytes(40 * MIB))
        c.up()
        ours = random.randbytes(17 * MIB)
        with open(c.mount() / "file", "r+b") as file:
            file.seek(20 * MIB)
            file.write(ours)
        c.s3.put("file", b"theirs")
        c.ebb("flush", "--wait", ok=False)
        saved = [c.s3.get(key) for key in c.s3.keys("file.conflict")]
        check(saved == [ours] and c.s3.get("file") == b"theirs", c.s3.keys())


def refuse_quotes(r):
    return refuse(412, "PreconditionFailed") if '"' in r.headers.get("if-match", "") else None


def check_overwrite_has_a_condition(c, m, name):
    """A node and the leader each replace an object."""
    for size in 300_000, 0:
        data = random.randbytes(size)
        c.s3.front.forget()
        (m / name).write_bytes(data)
        c.ebb("flush", "--wait")
        puts = [r for r in c.s3.front.seen("PUT") if r.key == name and r.status == 200]
        check(c.s3.get(name) == data and all("if-match" in r.headers for r in puts), puts)


def test_a_server_that_refuses_quoted_etags_gets_conditions_without_quotes():
    with cluster(start=False, s3="minio", nodes=1) as c:
        c.s3.front.rule = refuse_quotes
        c.s3.put("file", b"theirs")
        c.up()
        lacks = [w for w in c.status()["notes"] if re.search("(put|get|complete)_if_match", w)]
        check(not lacks, lacks)
        m = c.mount()
        check((m / "file").read_bytes() == b"theirs", "a node's read differs")
        check_overwrite_has_a_condition(c, m, "file")


@slow
def test_a_node_that_registers_while_s3_is_away_finds_the_form_of_etags_itself():
    with cluster(start=False, s3="minio", nodes=1, meta=3) as c:
        front = c.s3.front
        front.rule = refuse_quotes
        c.s3.put("file", b"theirs")
        c.up()
        front.rule = lambda r: refuse(500, "InternalError")
        names = [name for name in c.servers() if name.startswith(("meta", "node"))]
        killed = {name: c.kill9(name) for name in names}
        ready = c.dir / "run/node-1.ready"
        wait_for(
            "the node", lambda: ready.exists() and str(killed["node-1"]) not in ready.read_text()
        )
        front.forget()
        front.rule = refuse_quotes
        # Three voters and the node probe, each with both forms.
        sweeps = lambda: [
            r for r in front.seen("DELETE", under=".ebb/") if r.key.endswith("/brief")
        ]
        wait_for("the probes", lambda: len(sweeps()) >= 8)
        check_overwrite_has_a_condition(c, c.mount(), "file")


def test_a_directory_bucket_is_refused_with_the_reason():
    with cluster(start=False, s3="any") as c:
        said = c.up(bucket="s3://data--use1-az4--x-s3", ok=False)
        check(said.returncode != 0 and "S3 Express" in said.stderr, said.stderr)


@slow
def test_an_idle_cluster_reads_its_owner_object_and_makes_no_version_of_it():
    with cluster(s3="any", nodes=1) as c:
        c.s3.front.forget()
        wait_for("two checks", lambda: len(c.s3.front.seen(under=".ebb/owner")) >= 2)
        sent = [r.op for r in c.s3.front.seen(under=".ebb/owner")]
        check(set(sent) == {"HEAD"}, sent)


@slow
def test_a_late_put_of_a_failed_down_does_not_give_the_bucket_away():
    with cluster(s3="any", nodes=1) as c:
        front, lost = c.s3.front, []

        def lose(r):
            if r.op == "PUT" and r.key == ".ebb/owner" and b'"asleep":true' in r.body:
                lost.append(r.message)
                return LOSE_REQUEST

        def is_asleep():
            return json.loads(c.s3.get(".ebb/owner"))["asleep"]

        front.rule = lose
        check(c.ebb("down", "--timeout", 3, ok=False).returncode and lost, "`ebb down` fails")
        front.pass_on("PUT", lost[0])
        wait_for("the cluster to hold the bucket again", lambda: not is_asleep(), 30)
        for put in lost:
            front.pass_on("PUT", put)
        check(not is_asleep(), "a later PUT has given the bucket away")
