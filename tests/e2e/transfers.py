"""Transfers between the cluster and S3: long GETs, `ebb warm`, uploads by all nodes at once, and
deletes in batches (R214 to R219)."""

import base64
import concurrent.futures
import contextlib
import hashlib
import http.client
import json
import os
import pty
import random
import re
import subprocess
import threading
import time

import harness
from buckets import BUCKET, KEY
from front import LOSE_REQUEST, refuse
from groups import settled
from harness import HANG_SECONDS, check, cluster, slow, wait_for

MIB = 1 << 20


@contextlib.contextmanager
def holding(c, is_held):
    """S3 doesn't answer these requests, and refuses them afterwards. Yields the keys of those that
    have come."""
    held, over = [], threading.Event()

    def rule(r):
        if is_held(r):
            held.append(r.key)
            over.wait()
            return refuse(400, "RequestTimeout")

    c.s3.front.rule = rule
    try:
        yield held
    finally:
        over.set()


def gets(c, key):
    """The GETs of an object, and of its checksums."""
    return c.s3.front.seen("GET", under=key) + c.s3.front.seen("GET", under=f".ebb/sums/{key}")


def check_cold_sequential_reads(mib, gets_max, **up):
    with cluster(start=False, s3="any", **up) as c:
        c.s3.front.set_synthetic_objects({"d/mount": mib * MIB, "d/library": mib * MIB})
        c.up()
        with open(c.mount() / "d/mount", "rb", 0) as file:
            size = sum(piece.count(b"w") for piece in iter(lambda: file.read(128 << 10), b""))
        check(size == mib * MIB, f"the mount has read {size} right bytes")
        cat = subprocess.Popen(
            [harness.EBB, "cat", "/d/library"], env=c.env(), stdout=subprocess.PIPE
        )
        size = sum(piece.count(b"w") for piece in iter(lambda: cat.stdout.read(MIB), b""))
        check((cat.wait(), size) == (0, mib * MIB), f"the library has read {size} right bytes")
        counts = {key: len(gets(c, key)) for key in ("d/mount", "d/library")}
        for key, count in counts.items():
            ranges = [r.headers.get("range") for r in gets(c, key)]
            check(count <= gets_max, f"{count} GETs for {key}: {ranges}")
            sent = sum(r.received for r in c.s3.front.seen("GET", under=key))
            check(sent == mib * MIB, f"S3 has sent {sent} bytes of {key}: {ranges}")
        return f"GETs: {counts}"


@slow
def test_a_cold_sequential_read_of_1_gib_takes_at_most_140_gets():
    """The nodes are too small for both files, so they evict meanwhile."""
    return check_cold_sequential_reads(1024, 140)


@slow
def test_warm_fetches_on_all_nodes_at_once_and_shows_its_progress():
    with cluster(start=False, s3="any", nodes=3) as c:
        front, sizes = (
            c.s3.front,
            {"set/large": 192 * MIB} | {f"set/s/{n}": 5000 for n in range(20)},
        )
        front.set_synthetic_objects(sizes | {"other/secret": 10, "other/plain": 10})
        c.up()
        settled(c, 3)
        held, go = set(), threading.Event()

        def hold(r):
            if r.op == "GET" and r.key == "set/large":
                # A GET that is held for 2 s is hedged, and counts once.
                held.add(r.headers["range"])
                go.wait(HANG_SECONDS)
            return r.op == "GET" and r.key == "other/secret" and refuse(403, "AccessDenied")

        front.rule = hold
        command = [harness.EBB, "--json", "warm", "--wait", "/set"]
        warm = subprocess.Popen(command, env=c.env(), stdout=subprocess.PIPE, text=True)
        # One node has eight GETs at most.
        wait_for("the GETs of several nodes", lambda: len(held) > 8)
        lines = (json.loads(line) for line in warm.stdout)
        check(not next(line for line in lines if line["listed"])["done"], "it is done too early")
        go.set()
        last, total = list(lines)[-1], sum(sizes.values())
        wanted = {"files": 21, "bytes": total, "fetched_bytes": total, "failed_bytes": 0}
        check(last == wanted | {"listed": True, "done": True, "error": None}, last)
        check((warm.wait(), len(held)) == (0, 192 // 8), f"{len(held)} GETs for 192 MiB")
        front.forget()
        c.ebb("cp", "-r", "ebb:/set", c.dir.parent / "copy")
        check(not front.seen("GET"), f"a read after `ebb warm` sent {front.seen('GET')}")

        terminal, its_end = pty.openpty()
        env = c.env() | {"TERM": "xterm"}
        warm = subprocess.Popen([harness.EBB, "warm", "--wait", "/set"], env=env, stderr=its_end)
        os.close(its_end)
        shown = b""
        # One read returns only a part of the output. After its end, a read fails with EIO.
        with contextlib.suppress(OSError):
            while piece := os.read(terminal, 4096):
                shown += piece
        check(warm.wait() == 0 and b"21 files" in shown, f"a terminal shows no bar: {shown}")
        said = c.ebb("warm", "--wait", "/other", ok=False)
        check(said.returncode != 0 and "/other/secret: S3 refuses" in said.stderr, said)


def test_warm_waits_through_a_change_of_leader():
    with cluster(start=False, s3="any", nodes=1) as c:
        c.s3.front.set_synthetic_objects({"set/file": 8 * MIB})
        c.up()
        with holding(c, lambda r: r.op == "GET" and r.key == "set/file") as held:
            command = [harness.EBB, "warm", "--wait", "/set"]
            warm = subprocess.Popen(command, env=c.env(), stdout=subprocess.PIPE, text=True)
            wait_for("the GET", lambda: held)
            c.kill9("meta")
            c.s3.front.rule = None
        said = warm.communicate()[0]
        check((warm.returncode, said) == (0, "1 file, 8.0 MiB fetched\n"), said)


def test_parts_carry_a_crc_in_place_of_an_md5_and_a_damaged_part_is_sent_again():
    with cluster(s3="minio", nodes=1) as c:
        data, first = random.randbytes(17 * MIB), threading.Lock()
        (c.mount() / "large").write_bytes(data)

        def damage_the_first(r):
            if r.op == "PART" and r.key == "large" and first.acquire(blocking=False):
                r.body = bytes([r.body[0] ^ 1]) + r.body[1:]

        c.s3.front.rule = damage_the_first
        c.ebb("flush", "--wait")
        check(c.s3.get("large") == data, "the object differs")
        parts = c.s3.front.seen("PART")
        check(sorted(r.status for r in parts) == [200, 200, 400], parts)
        for r in parts:
            check("x-amz-checksum-crc32c" in r.headers and "content-md5" not in r.headers, r)


def remove_tree(c, rule=None):
    """Removes 450 files, of which another program has replaced one. Returns the keys that stay."""
    keys = [f"d/{n:03}" for n in range(448)] + ["d/ends with a space ", "d/a&<b>"]
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(c.s3.put, keys))
    c.up()
    m = c.mount()
    subprocess.run(["ls", "-l", m / "d"], check=True, stdout=subprocess.DEVNULL)
    replaced = threading.Lock()

    def replace_one_first(r):
        if r.op in ("HEAD", "DELETE", "DELETES") and "d/007" in (r.key, *r.keys):
            if replaced.acquire(blocking=False):
                c.s3.put("d/007", b"another program's")
        return rule and rule(r)

    c.s3.front.forget()
    c.s3.front.rule = replace_one_first
    subprocess.run(["find", m / "d", "-type", "f", "-delete"], check=True)
    c.ebb("flush", "--wait")
    wait_for("the deletes", lambda: len(c.s3.keys("d/")) <= 2)
    check(c.s3.get("d/007") == b"another program's", "another program's object is deleted")
    check(set(c.s3.keys("d/")) <= {"d/", "d/007"}, c.s3.keys("d/"))
    return len(c.s3.front.seen("DELETES")), len(c.s3.front.seen("DELETE"))


@slow
def test_a_server_that_ignores_etags_in_a_batch_gets_no_batch():
    with cluster(start=False, s3="minio", nodes=1, outside_ms=600_000) as c:
        check(remove_tree(c) == (0, 449), "MinIO has got a batch, or other DELETEs")


@slow
def test_deletes_go_one_by_one_if_s3_refuses_a_batch():
    with cluster(start=False, s3="ebb", nodes=1, outside_ms=600_000) as c:
        remove_tree(c, lambda r: r.op == "DELETES" and refuse(403, "AccessDenied"))


@slow
def test_down_waits_a_minute_for_a_large_put_that_a_killed_leader_has_lost():
    with cluster(s3="minio", nodes=1) as c:
        data, sent, is_dead = random.randbytes(8 * MIB), threading.Event(), threading.Event()
        (c.mount() / "large").write_bytes(data)

        def lose_the_first(r):
            if r.op == "PUT" and r.key == "large" and not sent.is_set():
                sent.set()
                is_dead.wait(HANG_SECONDS)
                return LOSE_REQUEST

        c.s3.front.rule = lose_the_first
        c.ebb("flush")
        check(sent.wait(HANG_SECONDS), "no PUT came")
        c.kill9("meta")
        is_dead.set()
        begun = time.monotonic()
        wait_for("`ebb down`", lambda: c.down(ok=False).returncode == 0, 120)
        check(c.s3.get("large") == data, "the object differs")
        return f"{time.monotonic() - begun:.0f} s"


@slow
def test_down_waits_a_minute_for_lost_deletes_and_s3_then_refuses_them():
    """A batch and a single DELETE are on their way when the leader is killed."""
    with cluster(start=False, s3="ebb", nodes=1, outside_ms=600_000) as c:
        for key in [f"d/{n}" for n in range(100)] + ["single"]:
            c.s3.put(key)
        c.up()
        m, held, is_dead = c.mount(), [], threading.Event()

        def lose(r):
            if r.op in ("DELETE", "DELETES") and ".ebb/" not in r.key and not is_dead.is_set():
                held.append((r.op, r.message))
                if r.op == "DELETES":
                    is_dead.wait(HANG_SECONDS)
                return LOSE_REQUEST

        c.s3.front.rule = lose
        (m / "single").unlink()
        wait_for("the DELETE", lambda: held)
        subprocess.run(["find", m / "d", "-type", "f", "-delete"], check=True)
        wait_for("the batch", lambda: any(op == "DELETES" for op, _ in held))
        c.kill9("meta")
        is_dead.set()
        wait_for("`ebb down`", lambda: c.down(ok=False).returncode == 0, 150)
        check(set(c.s3.keys("d/") + c.s3.keys("single")) <= {"d/"}, "objects are left")
        late = {(op, c.s3.front.pass_on("POST", message)[0]) for op, message in held}
        check(late == {("DELETE", 403), ("DELETES", 403)}, f"the late requests got {late}")


def test_the_embedded_server_verifies_checksums_in_trailers():
    import botocore.auth
    import botocore.awsrequest
    import botocore.credentials

    with cluster(start=False, s3="ebb") as c:

        def put(algorithm, claimed):
            digest = base64.b64encode(hashlib.new(algorithm, claimed).digest()).decode()
            name, path = f"x-amz-checksum-{algorithm}", f"/{BUCKET}/{algorithm}"
            body = f"4\r\ntext\r\n0\r\n{name}:{digest}\r\n\r\n".encode()
            headers = {
                "Content-Encoding": "aws-chunked",
                "X-Amz-Decoded-Content-Length": "4",
                "X-Amz-Trailer": name,
            }
            request = botocore.awsrequest.AWSRequest("PUT", c.s3.url + path, headers, body)
            request.context["checksum"] = {"request_algorithm": {"in": "trailer"}}
            key = botocore.credentials.Credentials(KEY, KEY)
            botocore.auth.S3SigV4Auth(key, "s3", "us-east-1").add_auth(request)
            server = http.client.HTTPConnection(c.s3.url.removeprefix("http://"))
            server.request("PUT", path, body, dict(request.headers))
            answer = server.getresponse()
            return answer.status, re.findall(b"<Code>(.*)</Code>", answer.read())

        for algorithm in "sha1", "sha256":
            check((said := put(algorithm, b"other")) == (400, [b"BadDigest"]), said)
            check(c.s3.get(algorithm) is None, "a damaged body was stored")
            check((said := put(algorithm, b"text")) == (200, []), said)
