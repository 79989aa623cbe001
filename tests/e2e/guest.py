"""Ebbtide as a guest in a bucket: other programs' objects, lost requests, and S3's refusals."""

import collections
import errno
import itertools
import os
import random
import subprocess
import threading
import time

from front import LOSE_REQUEST, refuse, reply
from harness import (
    also_delegated,
    also_timed,
    check,
    cluster,
    directory,
    slow,
    time_limit,
    wait_for,
)

MIB = 1 << 20
ALL_RIGHTS = {"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"]}


def deny(action, keys):
    return {"Effect": "Deny", "Action": [action], "Resource": [f"arn:aws:s3:::ebb/{keys}"]}


def errno_of(call):
    try:
        call()
    except OSError as e:
        return e.errno


def once(c, op, key, fault):
    """Gives the next such request a fault. Returns an event that says when it has come."""
    came = threading.Event()

    def rule(request):
        if (request.op, request.key) == (op, key) and not came.is_set():
            came.set()
            return fault(request) if callable(fault) else fault

    c.s3.front.rule = rule
    return came


def overdue(c, name):
    return [w for w in c.warnings() if "overdue" in w and name in w]


@also_timed
def test_nothing_of_another_writer_is_changed():
    """I13, over a cluster's whole life. Only the upload of a killed leader is aborted."""
    with cluster(start=False, s3="any", nodes=1) as c:
        s3, at = c.s3.boto, {"Bucket": "ebb", "Key": "theirs/model.bin"}
        for key in ("theirs/", "theirs/a", "theirs/deep/b", "top"):
            c.s3.put(key, b"" if key.endswith("/") else b"text", Metadata={"by": "them"})
        uploads = []
        for at["Key"] in ("theirs/model.bin", "large"):
            upload = {**at, "UploadId": s3.create_multipart_upload(**at)["UploadId"]}
            uploads.append((upload, s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]))
        c.up()
        m = c.mount()
        check((m / "theirs/deep/b").read_bytes() == (m / "top").read_bytes() == b"text", "reads")
        subprocess.run(["ls", "-lR", m], check=True, stdout=subprocess.DEVNULL)
        (m / "large").write_bytes(random.randbytes(20 * MIB))
        killed = threading.Event()
        came = once(c, "COMPLETE", "large", lambda _: killed.wait(60) and LOSE_REQUEST)
        c.ebb("flush")
        wait_for("the end of our upload", came.is_set)
        c.kill9("meta")
        killed.set()
        wait_for("our upload to be aborted", lambda: c.s3.front.seen("ABORT"))
        c.ebb("flush", "--wait")
        c.ebb("evict", "/")
        c.ebb("fsck")
        changed = {r.key for r in c.s3.front.seen() if r.changes}
        check(changed == {"large"}, f"changed: {changed}")
        ours = {r.query["uploadId"] for r in c.s3.front.seen("PART")}
        check({r.query["uploadId"] for r in c.s3.front.seen("ABORT")} < ours, "only ours")
        left = s3.list_multipart_uploads(Bucket="ebb", Prefix="large").get("Uploads", [])
        check(len(left) == 1, f"uploads of that key: {left}")
        c.down("--timeout", time_limit(20))
        for upload, etag in uploads:
            parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
            s3.complete_multipart_upload(**upload, MultipartUpload=parts)


@slow
def test_a_late_copy_or_delete_is_waited_for_and_then_refused():
    """Without conditions, only the signature ends them. It lasts for seconds, not 15 minutes."""
    with cluster(s3="minio", nodes=1, flush_after_ms=200) as c:
        m = c.mount()
        for name in ("again", "moved"):
            (m / name).write_text("old")
        c.ebb("flush", "--wait")
        held, front = {}, c.s3.front

        def hold(request):
            if request.op in ("COPY", "DELETE") and request.op not in held:
                held[request.op] = request.message
                return LOSE_REQUEST

        front.rule = hold
        (m / "again").unlink()
        wait_for("the DELETE", lambda: "DELETE" in held)
        (m / "moved").chmod(0o600)
        wait_for("the COPY", lambda: "COPY" in held)
        for name in ("again", "moved"):
            (m / name).write_text("newer")
        said = wait_for("a warning", lambda: overdue(c, "/moved"), 24)
        check("got no reply" in said[0], said)
        c.ebb("flush", "--wait", timeout=70)
        for op, message in held.items():
            status, _, body = front.pass_on(op, message)
            check(status == 403 and b"RequestTimeTooSkewed" in body, f"the late {op}: {status}")
        check(c.s3.get("again") == c.s3.get("moved") == b"newer", "the new content stays")
        wait_for("the warnings to end", lambda: not c.warnings())
        c.down("--timeout", 20)


@slow
def test_lost_copies_are_settled_although_no_leader_lasts_until_they_expire():
    """The wait of 25 s is shared among the leaders. In the end S3 refuses the late requests."""
    with cluster(s3="minio", nodes=1, flush_after_ms=200) as c:
        m, held = c.mount(), {}
        names = [f"f{n}" for n in range(100)]
        for name in names:
            (m / name).write_text("old")
        c.ebb("flush", "--wait")

        def hold(request):
            if request.op == "COPY" and request.key in names and request.key not in held:
                held[request.key] = request.message
                return LOSE_REQUEST

        c.s3.front.rule = hold
        for name in names:
            (m / name).chmod(0o600)
        wait_for("the COPYs", lambda: len(held) == len(names))
        for kills in itertools.count():
            # The time for which each leader lives.
            time.sleep(10)
            if not c.status()["dirty_inodes"]:
                break
            check(kills < 10, "ten leaders have not settled the keys")
            old = c.kill9("meta")
            wait_for("the next server", lambda: c.pid("meta") not in (None, old))
            wait_for("the next leader", lambda: c.ebb("status", ok=False).returncode == 0)
        late = {c.s3.front.pass_on("COPY", message)[0] for message in held.values()}
        check(late == {403}, f"the late COPYs: {late}")
        return f"{kills} kills"


@slow
def test_lost_puts_delay_a_delete_and_a_marker_by_a_minute_and_are_then_refused():
    with cluster(s3="any", nodes=1) as c:
        m, held = c.mount(), []
        (m / "d").mkdir()
        c.ebb("flush", "--wait")
        (m / "d/f").write_text("short-lived")
        (m / "d/large").write_bytes(random.randbytes(6 * MIB))
        left = {"d/", "d/f", "d/large"}

        def lose(request):
            if request.op == "PUT" and request.key in left:
                left.remove(request.key)
                held.append(request.message)
                return LOSE_REQUEST

        c.s3.front.rule = lose
        c.ebb("flush")
        for name in ("d/f", "d/large"):
            c.ebb("flush", f"/{name}", "--wait")
        for name in ("d/f", "d/large"):
            (m / name).unlink()
        said = wait_for("a warning", lambda: overdue(c, "'d/f'"), 40)
        check("is deleted in" in said[0], said)
        c.ebb("flush", "--wait")
        check([c.s3.front.pass_on("PUT", put)[0] for put in held] == [403] * 3, "late PUTs")
        check(c.s3.keys("d/") == ["d/"], "the objects are gone")
        c.down("--timeout", 20)


@also_timed
def test_a_flush_that_cannot_go_on_ends_with_the_reason():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        (m / "f").write_text("data")
        over = threading.Event()
        c.s3.front.rule = lambda r: over.wait(60) and None if r.key == "f" else None
        p = c.ebb("flush", "--wait", "--timeout", 2, ok=False, timeout=time_limit(30))
        check(p.returncode == 4 and "taken nothing for 2 s" in p.stderr, p.stderr)
        over.set()
        c.ebb("flush", "--wait")


@slow
def test_a_silent_s3_is_named_by_commands_and_by_the_status():
    with cluster(start=False, s3="any", nodes=1, flush_after_ms=200) as c:
        c.s3.put("cold/f")
        c.up()
        m, over = c.mount(), threading.Event()
        (m / "f").write_text("first")
        c.ebb("flush", "--wait")
        c.s3.front.rule = lambda r: over.wait(120) and None
        (m / "f").write_text("second")
        c.ebb("flush")
        for command in ("cat", "ls"):
            p = c.ebb(command, "/cold/f", ok=False)
            check(p.returncode == 4 and "bucket is unavailable" in p.stderr, p.stderr)
        wait_for("a warning", lambda: overdue(c, "/f"), 10)
        over.set()
        c.ebb("flush", "--wait")


@slow
@also_delegated
def test_writers_of_a_full_node_get_enospc_in_time_while_s3_takes_nothing():
    with cluster(s3="any", nodes=1, size="256MiB") as c:
        m, data, waits = directory(c.mount() / "d"), random.randbytes(60 * MIB), []
        full = refuse(400, "QuotaExceeded")
        # A file that waits for a refused one would go to a temporary key.
        keys = ("d/f", ".ebb/tmp/")
        c.s3.front.rule = lambda r: full if r.changes and r.key.startswith(keys) else None
        for n in range(5):
            begun = time.monotonic()
            if code := errno_of(lambda: (m / f"f{n}").write_bytes(data)):
                check(code == errno.ENOSPC, f"f{n}: {errno.errorcode[code]}")
                waits.append(round(time.monotonic() - begun))
        check(len(waits) == 2 and max(waits) < 75, f"the writers waited for {waits} s")
        check(any("is full of data" in w for w in c.warnings()), c.warnings())
        c.s3.front.rule = None
        c.ebb("flush", "--wait")
        check(all(c.s3.get(f"d/f{n}") == data for n in range(3)), "the whole files are stored")
        return f"the writers waited for {waits} s"


@slow
def test_a_down_without_s3_names_the_alternatives():
    with cluster(s3="any", nodes=1) as c:
        c.s3.front.rule = lambda r: refuse(400, "ExpiredToken")
        said = c.ebb("down", "--abandon", "--timeout", 5, ok=False).stderr
        check("--keep" in said and "--steal-bucket" in said and "renew the" in said, said)
        c.ebb("down", "--keep")


def test_a_refused_read_fails_at_once_with_its_reason():
    with cluster(start=False, s3="any", nodes=1) as c:
        answers = {
            "cold": (403, "InvalidObjectState"),
            "sealed": (400, "KMS.DisabledException"),
            "secret": (403, "AccessDenied"),
        }
        for key in (*answers, "plain", "ahead"):
            c.s3.put(key, b"text")
        c.s3.front.rule = lambda r: (
            refuse(*answers[r.key]) if (r.op == "GET" and r.key in answers) else None
        )
        c.up()
        m = c.mount()
        for key in answers:
            check(errno_of((m / key).read_bytes) == errno.EACCES, f"{key} gives EACCES")
            check(
                len(c.s3.front.seen("GET", under=key)) <= 4, f"{key} is not tried again and again"
            )
        wait_for(
            "the missing right", lambda: "s3:GetObject for ebb/secret" in c.ebb("status").stdout
        )
        check("archived" in c.ebb("cat", "/cold", ok=False).stderr, "`ebb cat` says why")
        (local := c.dir / "local").mkdir()
        (local / "secret").write_text("precious")
        check(c.ebb("cp", "ebb:/secret", local, ok=False).returncode == 4, "`ebb cp` fails")
        check(
            [f.read_text() for f in local.iterdir()] == ["precious"], "it leaves the old file alone"
        )
        check((m / "plain").read_bytes() == b"text", "other objects are read")
        c.ebb("warm", "/")
        wait_for("`ebb warm` to fetch the rest", lambda: c.s3.front.seen("GET", under="ahead"))


def test_a_rename_whose_object_was_replaced_is_reported_as_lost():
    with cluster(start=False, s3="any", nodes=1, flush_after_ms=600_000) as c:
        c.s3.put("inbox", b"first")
        c.up()
        m = c.mount()
        c.s3.front.rule = lambda r: refuse(403, "AccessDenied") if r.op == "COPY" else None
        (m / "inbox").rename(m / "taken")
        c.s3.put("inbox", b"second")
        c.s3.front.rule = None
        p = c.ebb("flush", "--wait", ok=False)
        check(p.returncode == 4 and "/taken is lost" in p.stdout, p.stdout + p.stderr)


@slow
def test_changes_that_s3_refuses_are_explained_and_can_be_taken_back():
    with cluster(start=False, s3="minio", nodes=1, flush_after_ms=200) as c:
        for key in ("old/cold", "old/warm", "kept/f", "back", "mode"):
            c.s3.put(key, key.encode())
        c.extra_env |= c.s3.key_with(
            [ALL_RIGHTS, deny("s3:DeleteObject", "kept/*"), deny("s3:PutObject", "*shut*")]
        )
        c.s3.front.rule = lambda r: (
            refuse(403, "InvalidObjectState") if (r.source in ("old/cold", "mode")) else None
        )
        c.up()
        m = c.mount()
        check(
            (m / "mode").read_text() == "mode", "a file that was read keeps its cached open lease"
        )
        # In this order, no change waits for a refused one.
        (m / "kept/f").unlink()
        wait_for("the delete to be refused", lambda: overdue(c, "kept/f"), 30)
        (m / "back").rename(m / "shut-out")
        (m / "old").rename(m / "new")
        (m / "mode").chmod(0o600)
        (m / "in").mkdir()
        (m / "in/shut-data").write_text("only here")
        for name, words in [
            ("/new/cold", "archived"),
            ("/shut-out", "s3:PutObject"),
            ("kept/f", "s3:DeleteObject"),
            ("/mode", "`ebb revert`"),
            ("/in/shut-data", "The cluster keeps the data"),
        ]:
            said = wait_for(f"a warning for {name}", lambda: overdue(c, name), 30)
            check(words in said[0], said)
        p = c.ebb("flush", "--wait", ok=False, timeout=40)
        check(p.returncode == 4 and "kept/f" in p.stdout and "/new/cold" in p.stdout, p.stdout)
        p = c.ebb("down", ok=False, timeout=40)
        check(p.returncode == 5 and "/shut-data" in p.stderr, p.stderr)
        (m / "shut-out").rename(m / "back")
        wait_for(
            "a file with its old name to be clean",
            lambda: not overdue(c, "/back") and not overdue(c, "/shut-out"),
            30,
        )

        p = c.ebb("revert", ok=False)
        check(p.returncode == 4 and "3 changes" in p.stdout and "/shut-data" in p.stdout, p.stdout)
        (m / "in/shut-data").rename(m / "data")
        c.ebb("flush", "--wait")
        wait_for("the warnings to end", lambda: not c.warnings())
        want = {
            "old/cold": "old/cold",
            "new/warm": "old/warm",
            "kept/f": "kept/f",
            "back": "back",
            "mode": "mode",
            "data": "only here",
        }

        def tree():
            return {str(p.relative_to(m)): p.read_text() for p in m.rglob("*") if p.is_file()}

        wait_for("the bucket's names", lambda: tree() == want)
        objects = {k: c.s3.get(k).decode() for k in c.s3.keys() if k[0] != "." and k[-1] != "/"}
        check(objects == want, objects)
        c.down("--timeout", 20)


def check_name_is_refused(path):
    for make in path.touch, path.mkdir:
        check(errno_of(make) == errno.EINVAL, f"{path.name!r} isn't refused")


@slow
def test_a_directory_name_that_is_too_long_for_minio_is_refused():
    with cluster(s3="minio", nodes=1) as c:
        d = c.mount() / "d"
        d.mkdir()
        # After these calls, the directory is delegated.
        for number in range(20):
            (d / str(number)).mkdir()
        too_long = d / ("d" * 247)
        for make in too_long.mkdir, lambda: (d / "0").rename(too_long):
            check(errno_of(make) == errno.EINVAL, "a name of 247 bytes isn't refused")
        (d / ("d" * 246)).mkdir()
        (d / ("f" * 255)).write_text("kept")
        c.ebb("flush", "--wait")
        check({f"d/{'d' * 246}/", f"d/{'f' * 255}"} <= set(c.s3.keys()), c.s3.keys())


@slow
def test_names_that_minio_never_takes_are_refused_and_refused_data_is_dropped():
    with cluster(start=False, s3="minio", nodes=1) as c:
        c.s3.put("shut/old", b"stored")
        c.up()
        m = c.mount()
        for name in " .ebb-directory", " .", ".. ":
            check_name_is_refused(m / name)
        c.s3.front.rule = lambda r: (
            refuse(403, "AccessDenied") if r.changes and r.key.startswith("shut/") else None
        )
        # If `new` came within a second of `old`, then `old` would wait, and S3 wouldn't refuse it.
        for name in "old", "new":
            (m / "shut" / name).write_bytes(os.urandom(2 * MIB))
            said = c.ebb("flush", "--wait", ok=False)
            check(said.returncode == 4 and "`ebb revert --drop-data`" in said.stdout, said)
        said = c.ebb("revert", "--drop-data", "/shut").stdout
        check("/shut/new: LOST" in said and "/shut/old: goes back" in said, said)
        check((m / "shut/old").stat().st_size == 2 * MIB, "data is dropped without consent")
        c.ebb("revert", "--drop-data", "/shut", "--yes")
        wait_for("the old version", lambda: (m / "shut/old").stat().st_size == len("stored"))
        check((m / "shut/old").read_text() == "stored", "the file has its last version")
        c.ebb("revert")
        c.down("--timeout", 20)


@slow
def test_uploads_on_a_slow_link_are_sent_once():
    """8 Mbit/s for two nodes. The parts of this file together take longer than any fixed
    timeout."""
    with cluster(s3="any") as c:
        data = random.randbytes(96 * MIB)
        m, c.s3.front.bytes_per_s = c.mount(), 1_000_000
        # One object in parts, and then some of one PUT each.
        for files in ({"large": data}, {f"f{n}": data[: 15 * MIB] for n in range(4)}):
            c.s3.front.forget()
            for name, body in files.items():
                (m / name).write_bytes(body)
            c.ebb("flush", "--wait", timeout=200)
            sent = sum(r.sent for r in c.s3.front.seen("PART", "PUT"))
            check(sent == sum(map(len, files.values())), f"{sent} bytes were sent")
            check(all(c.s3.get(name) == body for name, body in files.items()), "the objects")


@slow
def test_an_object_of_5_tib_is_read_renamed_and_written():
    """No disk here has 5 TiB, so the front plays S3 for this object. It checks the parts."""
    size = 5 << 40
    with cluster(start=False, s3="any", nodes=1) as c:
        front, parts, ids = c.s3.front, collections.defaultdict(dict), itertools.count()
        front.ms = 0
        front.set_synthetic_objects({"d/huge": size})

        def xml(name, text):
            return reply(200, f"<{name}Result>{text}</{name}Result>".encode())

        def rule(r):
            if r.op == "BEGIN":
                return xml("InitiateMultipartUpload", f"<UploadId>{next(ids)}</UploadId>")
            if r.op in ("PART", "PARTCOPY"):
                what = (r.source, r.copied) if r.source else (b"w" * 4 + b"new" in r.body, r.sent)
                parts[r.key][int(r.query["partNumber"])] = what
                return (
                    xml("CopyPart", "<ETag>x</ETag>")
                    if r.source
                    else reply(200, headers={"ETag": "x"})
                )
            if r.op == "COMPLETE":
                return xml("CompleteMultipartUpload", "<ETag>made-2</ETag>")

        c.up()
        m = c.mount()
        front.rule = rule
        with open(m / "d/huge", "r+b", buffering=0) as f:
            check(os.pread(f.fileno(), 9, size - 4) == b"wwww", "the last bytes")
            os.pwrite(f.fileno(), b"new", size - 100)
            check(errno_of(lambda: os.pwrite(f.fileno(), b"x", size)) == errno.EFBIG, "the limit")
        (m / "d/huge").rename(m / "moved")
        c.ebb("flush", "--wait")
        made = parts.pop("moved")
        ((stage, staged),) = parts.items()
        check(sorted(made) == list(range(1, len(made) + 1)) and len(made) <= 10_000, len(made))
        at = 0
        for number in range(1, len(made)):
            source, copied = made[number]
            check((source, copied.start) == ("d/huge", at) and len(copied) <= 5 << 30, made[number])
            at = copied.stop
        # A copy of a whole object has no range.
        check(made[len(made)] == (stage, range(0)), made[len(made)])
        check(len(staged) * 16 * MIB == size - at, f"{len(staged)} staged parts for the rest")
        check(staged.pop(len(staged)) == (True, 16 * MIB), "only the last stripe is uploaded")
        for number, what in staged.items():
            start = at + (number - 1) * 16 * MIB
            check(what == ("d/huge", range(start, start + 16 * MIB)), what)
        check(front.seen("DELETE", under=stage), "the staged object is deleted")
        c.runs_final_fsck = False
        return f"{len(made)} parts, 16 MiB sent"
