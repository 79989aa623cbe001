"""S3 servers that differ from AWS and MinIO, as the front plays them (R147)."""

import json
import os
import random
import re
import threading

from buckets import KEY
from front import LOSE_REQUEST, refuse, reply
from harness import also_timed, check, cluster, slow, time_limit, wait_for

MIB = 1 << 20


def without(front, request, header):
    """The reply of a server that ignores a header. The signature covers it, so the test's own key
    signs the request again."""
    import botocore.auth
    import botocore.awsrequest
    import botocore.credentials

    method, target, _ = request.head.decode().split(" ", 2)
    left_out = (header, "authorization", "x-amz-date", "x-amz-content-sha256")
    headers = {name: v for name, v in request.headers.items() if name not in left_out}
    again = botocore.awsrequest.AWSRequest(method, front.url + target, headers, request.body)
    key = botocore.credentials.Credentials(KEY, KEY)
    botocore.auth.S3SigV4Auth(key, "s3", "us-east-1").add_auth(again)
    lines = [f"{method} {target} HTTP/1.1", *(f"{n}: {v}" for n, v in again.headers.items())]
    return front.pass_on(method, "\r\n".join([*lines, "", ""]).encode() + request.body)


def with_empty_pages(front):
    """A rule that sends two empty, truncated pages before each page of synthetic objects."""

    def rule(r):
        if r.op != "LIST" or not front.synthetic_listing(r.query | {"continuation-token": ""}):
            return None
        token = r.query.get("continuation-token", r.query.get("start-after", ""))
        if token.startswith("**"):
            return front.synthetic_listing(r.query | {"continuation-token": token[2:]})
        text = f"<IsTruncated>true</IsTruncated><NextContinuationToken>*{token}"
        body = f"<ListBucketResult>{text}</NextContinuationToken></ListBucketResult>"
        return reply(200, body.encode())

    return rule


@also_timed
def test_empty_pages_of_a_listing_hide_no_name():
    with cluster(start=False, s3="any", nodes=1, outside_ms=1000) as c:
        front, names = c.s3.front, [f"{n:04}" for n in range(1500)]
        sizes = {f"set/{name}": 10 for name in names} | {"deep/er/file": 1}
        front.set_synthetic_objects(sizes)
        front.rule = with_empty_pages(front)
        c.up()
        m = c.mount()
        check((m / "deep/er/file").exists(), "a folder has vanished")
        check(sorted(os.listdir(m / "set")) == names, "the listing differs")
        front.set_synthetic_objects(sizes | {"set/1499-new": 1})
        wait_for("another tool's object", (m / "set/1499-new").exists, time_limit(30))


def test_a_listing_that_is_endless_or_out_of_order_is_an_error():
    with cluster(start=False, s3="any", nodes=1, outside_ms=600_000) as c:
        front = c.s3.front
        front.set_synthetic_objects(
            {f"{folder}/{n}": 1 for folder in ("endless", "mixed") for n in "abc"}
        )

        def rule(r):
            if r.op != "LIST" or "delimiter" not in r.query:
                return None
            if r.query.get("prefix") == "endless/":
                text = "<IsTruncated>true</IsTruncated><NextContinuationToken>t"
                body = f"<ListBucketResult>{text}</NextContinuationToken></ListBucketResult>"
                return reply(200, body.encode())
            if r.query.get("prefix") == "mixed/":
                return reply(200, front.synthetic_listing(r.query)[2].replace(b"/a<", b"/z<"))

        front.rule = rule
        c.up()
        for folder, why in ("mixed", "in order"), ("endless", "without end"):
            said = c.ebb("ls", f"/{folder}", ok=False, timeout=60)
            check(said.returncode != 0 and why in said.stderr, said.stdout + said.stderr)


def test_large_files_change_on_a_server_without_part_copies():
    # Some servers refuse the request, and some take it for an UploadPart.
    for answer in refuse(501, "NotImplemented"), reply(200, headers={"ETag": '"e"'}):
        with cluster(start=False, s3="any", nodes=1) as c:
            c.s3.front.rule = lambda r: answer if r.op == "PARTCOPY" else None
            data = random.randbytes(17 * MIB)
            for name in "moved", "chmod", "append":
                c.s3.put(name, data)
            c.up()
            m = c.mount()
            (m / "moved").rename(m / "new")
            (m / "chmod").chmod(0o600)
            with open(m / "append", "ab") as file:
                file.write(b"more")
            c.ebb("flush", "--wait")
            wanted = {"moved": None, "new": data, "chmod": data, "append": data + b"more"}
            check(all(c.s3.get(key) == body for key, body in wanted.items()), "an object differs")
            check(any("UploadPartCopy" in w for w in c.status()["warnings"]), "no warning")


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


def test_a_rename_joins_no_parts_of_two_objects_if_the_source_condition_is_ignored():
    with cluster(start=False, s3="any", nodes=1) as c:
        front, first_copied = c.s3.front, threading.Event()
        ours, theirs = random.randbytes(17 * MIB), random.randbytes(17 * MIB)

        def rule(r):
            if r.op != "PARTCOPY":
                return None
            if r.key == "taken" and r.query["partNumber"] == "2":
                first_copied.wait(60)
                c.s3.put("inbox", theirs)
            answer = without(front, r, "x-amz-copy-source-if-match")
            if r.key == "taken":
                first_copied.set()
            return answer

        front.rule = rule
        c.s3.put("inbox", ours)
        c.s3.put("calm", ours)
        c.up()
        m = c.mount()
        (m / "calm").rename(m / "renamed")
        (m / "inbox").rename(m / "taken")
        said = c.ebb("flush", "--wait", ok=False).stdout
        check(c.s3.get("taken") is None, "the object has parts of two objects")
        check("/taken is lost" in said and c.s3.get("inbox") == theirs, said)
        check(c.s3.get("renamed") == ours, "the other rename is not stored")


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
        lacks = [w for w in c.status()["warnings"] if re.search("(put|get|complete)_if_match", w)]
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
