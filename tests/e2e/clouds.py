"""Clusters whose bucket is on Google Cloud Storage or Azure Blob Storage (R234 to R236). The
clouds' own Python clients play the other programs."""

import base64
import glob
import json
import os
import random
import re
import shutil
import threading

from emulators import (
    Azure,
    Google,
    cloud_cluster,
    json_reply,
    method_and_path,
    new_rsa_key,
    pose_as,
    serve_with_tls,
)
from front import LOSE_REPLY, LOSE_REQUEST, refuse, reply
from guest import check_name_is_refused
from harness import Skipped, check, cluster, digest, same, slow, wait_for
from suites import check_both_suites

MIB = 1 << 20
NAMES = ["a b", " ", "a+b%2F&c=d?#", "é😀", "éＡ", "<x>'\""]
NO_UTF_8 = os.fsdecode(b"hidden\xff")


def once(store, key, action):
    """Calls `action` at the next request that makes the object `key`, as the front's rule. Returns
    an event that is set then."""
    has_happened = threading.Event()

    def fault(request):
        if not has_happened.is_set() and store.is_commit(request, key):
            has_happened.set()
            return action()

    store.fault = fault
    return has_happened


def check_files_come_and_go(kind):
    """The short form's test of a cloud. The start's probe tries parts and each condition."""
    with cloud_cluster(kind, start=False, nodes=1) as (c, store):
        store.put("theirs", b"theirs")
        said = c.up().stdout
        check("lacks" not in said, f"the probe misses something: {said}")
        m = c.mount()
        check((m / "theirs").read_bytes() == b"theirs", "another program's object is a file")
        has_happened = once(store, "ours", lambda: LOSE_REPLY)
        (m / "ours").write_bytes(data := random.randbytes(300_000))
        c.ebb("flush", "--wait")
        check(has_happened.is_set() and store.get("ours") == data, "the file is stored")
        (m / "ours").rename(m / "é +")
        (m / "theirs").unlink()
        c.ebb("flush", "--wait")
        keys = [key for key in store.keys() if not key.startswith(".ebb/")]
        check(keys == ["é +"] and store.get("é +") == data, f"the bucket has {keys}")


def test_files_come_and_go_on_google():
    check_files_come_and_go(Google)


def test_files_come_and_go_on_azure():
    check_files_come_and_go(Azure)


def check_files_are_objects(kind):
    with cloud_cluster(kind, start=False, nodes=1) as (c, store):
        store.put("theirs/page", b"<p>", content_type="text/html")
        c.up()
        lacks = c.status()["notes"]
        check(not lacks, f"the probe misses something: {lacks}")
        m = c.mount()
        check((m / "theirs/page").read_bytes() == b"<p>", "another program's object is a file")
        sizes = {"empty": 0, "small": 100, "medium": 3 * MIB, "large": 33 * MIB}
        files = {name: random.randbytes(size) for name, size in sizes.items()}
        files |= {f"names/{name}": name.encode() for name in NAMES}
        (m / "names").mkdir()
        (m / "no files").mkdir(0o700)
        (m / "link").symlink_to("small")
        for name, data in files.items():
            (m / name).write_bytes(data)
        os.setxattr(m / "small", "user.a-b", b"c")
        c.ebb("flush", "--wait")

        store.front.forget()
        for name in sizes:
            (m / name).rename(m / f"{name}.new")
            files[f"{name}.new"] = files.pop(name)
        (m / "theirs/page").chmod(0o600)
        c.ebb("flush", "--wait")
        moved = sum(r.sent + r.received for r in store.front.requests)
        check(moved < MIB, f"renames have moved {moved} bytes")
        check(store.content_type("theirs/page") == "text/html", "a chmod keeps the headers")

        with open(m / "large.new", "ab") as file:
            file.write(b"more")
        files["large.new"] += b"more"
        (m / "medium.new").unlink()
        del files["medium.new"]
        before = digest(m)
        c.forget_all_but_the_bucket()
        for name, data in files.items():
            check(store.get(name) == data, f"the object {name!r} has other bytes")
        keys = {key for key in store.keys() if not key.startswith(".ebb/") and key[-1] != "/"}
        check(keys == {*files, "link", "theirs/page"}, f"the bucket has {keys}")
        check(not store.keys(".ebb/parts/"), "parts were left")
        check(store.keys(".ebb/sums/") == [".ebb/sums/large.new"], store.keys(".ebb/sums/"))
        store.front.forget()
        m = c.mount()
        # Nobody has stored a time for the other program's folder.
        same(before | {"theirs": 0}, digest(m) | {"theirs": 0}, "from the bucket alone")
        check(os.getxattr(m / "small.new", "user.a-b") == b"c", "the extended attribute is there")
        asked = {r.key for r in store.front.requests}
        check(any(".ebb/sums/large.new" in key for key in asked), "a read ignores the checksums")


@slow
def test_files_are_objects_on_google():
    check_files_are_objects(Google)


@slow
def test_files_are_objects_on_azure():
    check_files_are_objects(Azure)


def check_lost_replies_and_other_writers(kind):
    with cloud_cluster(kind, nodes=1) as (c, store):
        m = c.mount()
        for size in 300_000, 17 * MIB:
            for number, loss in enumerate([LOSE_REPLY, LOSE_REQUEST]):
                name, data = f"lost-{size}-{number}", random.randbytes(size)
                has_happened = once(store, name, lambda loss=loss: loss)
                (m / name).write_bytes(data)
                c.ebb("flush", "--wait")
                check(has_happened.is_set() and store.get(name) == data, f"{name} isn't stored")
                check(store.keys(name) == [name], f"ours is taken for theirs: {store.keys(name)}")

            # The other writer comes just before the request that has the condition.
            for name in f"new-{size}", f"lost-{size}-0":
                has_happened = once(store, name, lambda name=name: store.put(name, b"theirs"))
                (m / name).write_bytes(data := random.randbytes(size))
                c.ebb("flush", "--wait", ok=False)
                c.ebb("flush", "--wait")
                check(has_happened.is_set() and store.get(name) == b"theirs", f"{name} is ours")
                saved = [store.get(key) for key in store.keys(f"{name}.conflict")]
                check(saved == [data], f"our version of {name} is lost: {store.keys()}")

        # The lost request's condition can't become true again, so no later store waits for it.
        (m / "edited").write_bytes(data := bytearray(17 * MIB))
        c.ebb("flush", "--wait")
        once(store, "edited", lambda: LOSE_REQUEST)
        for data[0] in 1, 2:
            with open(m / "edited", "r+b") as file:
                file.write(data[:1])
            c.ebb("flush", "--wait")
        check(store.get("edited") == data, "the second edit is stored")

        (m / "removed").write_text("ours")
        c.ebb("flush", "--wait")

        def write_before_delete(request):
            if method_and_path(request)[0] == "DELETE" and request.key.endswith("/removed"):
                store.fault = None
                store.put("removed", b"theirs")

        store.fault = write_before_delete
        (m / "removed").unlink()
        c.ebb("flush", "--wait")
        check(store.get("removed") == b"theirs", "another writer's object was deleted")
        check(not store.keys(".ebb/parts/"), "parts were left")


@slow
def test_lost_replies_are_resolved_and_other_writers_keep_their_objects_on_google():
    check_lost_replies_and_other_writers(Google)


@slow
def test_lost_replies_are_resolved_and_other_writers_keep_their_objects_on_azure():
    check_lost_replies_and_other_writers(Azure)


def keep_first_byte_of_part(request):
    """Shortens the upload of a part, because the emulator takes minutes to join 512 MiB."""
    if b'"name":".ebb/parts/' in request.body[:4096] and request.query.get("uploadType"):
        start, description, data = request.body.split(b"\r\n\r\n", 2)
        description = re.sub(rb'"(md5Hash|crc32c)":', rb'"no \1":', description)
        request.body = b"\r\n\r\n".join(
            [start, description, data[:1] + data[data.rindex(b"\r\n--") :]]
        )
        length = b"content-length: %d" % len(request.body)
        request.head = re.sub(rb"content-length: \d+", length, request.head)


@slow
def test_more_parts_than_google_composes_at_once_are_joined_in_order():
    with cloud_cluster(Google, nodes=1) as (c, store):
        store.fault = keep_first_byte_of_part
        with open(c.mount() / "file", "wb") as file:
            for part in range(33):
                file.seek(part * 16 * MIB)
                file.write(bytes([part + 1]))
        c.ebb("flush", "--wait")
        check(store.get("file") == bytes(range(1, 34)), f"the parts are {store.get('file')}")
        check(not store.keys(".ebb/parts/"), "parts were left")


@slow
def test_azure_gets_no_name_that_it_would_alter_and_no_block_that_it_would_refuse():
    with cloud_cluster(Azure, start=False, nodes=1) as (c, store):
        store.put("folder", b"", metadata={"hdi_isfolder": "true"})
        store.put("folder/file", b"theirs")
        store.container.get_blob_client("large").stage_block("an id of another length", b"theirs")
        store.container.get_blob_client("small").stage_block("an id of another length", b"theirs")
        c.up()
        m = c.mount()
        check(os.listdir(m) == ["folder"] and os.listdir(m / "folder") == ["file"], os.listdir(m))
        (m / "large").write_bytes(data := random.randbytes(17 * MIB))
        (m / "small").write_text("ours")
        c.ebb("flush", "--wait")
        is_stored = store.get("large") == data and store.get("small") == b"ours"
        check(is_stored, "files are stored beside unfinished blocks")
        for name in "folder\\file", "folder.", "control\x01":
            check_name_is_refused(m / name)
        c.ebb("flush", "--wait")
        check(store.get("folder/file") == b"theirs", "another file's object has changed")


def check_metadata_of_other_tools_stays(c, store, key):
    """Changes the object `key`, whose metadata is above S3's 2 KiB, by a copy and by a PUT."""
    theirs = store.metadata(key)
    m = c.mount()
    (m / key).chmod(0o600)
    c.ebb("flush", "--wait")
    with open(m / key, "ab") as file:
        file.write(b"!")
    c.forget_all_but_the_bucket()
    check(store.get(key) == b"theirs!", "the change is stored")
    check(theirs.items() <= store.metadata(key).items(), f"it has {[*store.metadata(key)]}")
    check((c.mount() / key).stat().st_mode & 0o777 == 0o600, "our metadata has room, too")


# Azure sorts these two names unlike their bytes, also in the text that a request signs.
LARGE_METADATA = {"key_a": "a" * 3000, "key1": "1" * 3000}


@slow
def test_an_object_on_google_keeps_large_metadata_its_kms_key_class_and_access_list():
    with cloud_cluster(Google, start=False, nodes=1) as (c, store):
        store.put("file", b"theirs", metadata=LARGE_METADATA)
        kms_key, sent = "projects/p/locations/l/keyRings/r/cryptoKeys/k", []
        reader = {"entity": "user-ada@example.com", "role": "READER"}
        acl = json.dumps({"acl": [reader]}, separators=",:")[1:-1].encode()

        def play_key_and_class(request):
            """The emulator has neither. It sends an access list even if none is asked for."""
            if method_and_path(request) == ("GET", "/storage/v1/b/ebb/o/file"):
                more = {"kmsKeyName": f"{kms_key}/cryptoKeyVersions/1", "storageClass": "COLDLINE"}
                more["acl"] = [reader | {"etag": "x"}] if "projection" in request.query else None
                return json_reply(store.ask("/storage/v1/b/ebb/o/file") | more)
            if store.is_commit(request, "file"):
                name = request.query.get("kmsKeyName") or request.query.get("destinationKmsKeyName")
                sent.append(
                    (name, b'"storageClass":"COLDLINE"' in request.body, acl in request.body)
                )

        store.fault = play_key_and_class
        c.up()
        check_metadata_of_other_tools_stays(c, store, "file")
        check(len(sent) >= 2 and set(sent) == {(kms_key, True, True)}, f"the requests had {sent}")


@slow
def test_a_blob_on_azure_keeps_large_metadata_its_tier_and_its_tags():
    with cloud_cluster(Azure, start=False, nodes=1) as (c, store):
        cool = store.blobs.StandardBlobTier.COOL
        tags = {"team": "vision", "kept until": "2030/01=a"}
        store.put("file", b"theirs", metadata=LARGE_METADATA, standard_blob_tier=cool, tags=tags)
        c.up()
        check_metadata_of_other_tools_stays(c, store, "file")
        tier = store.container.get_blob_client("file").get_blob_properties().blob_tier
        check(tier == "Cool", f"the tier is {tier}")
        found = store.container.get_blob_client("file").get_blob_tags()
        check(found == tags, f"the tags are {found}")


def check_a_late_complete_brings_no_file_back(kind):
    """R235. If the abort counted as a fence, the cluster would forget the key, and take the late
    object for another writer's."""
    with cloud_cluster(kind, nodes=1, outside_ms=1000) as (c, store):
        m, held = c.mount(), []

        def hold(request):
            if store.is_commit(request, "file"):
                held.append((method_and_path(request)[0], request.message))
                return LOSE_REQUEST if len(held) == 1 else reply(400)
            # The held compose has read its parts before the abort.
            if method_and_path(request)[0] == "DELETE" and ".ebb/parts/" in request.key:
                return reply(204)

        store.fault = hold
        (m / "file").write_bytes(bytes(17 * MIB))
        c.ebb("flush")
        wait_for("the Complete", lambda: held)
        (m / "file").unlink()
        c.ebb("flush", "--wait", "--timeout", 3, ok=False)
        status, _, body = store.front.pass_on(*held[0])
        check(status < 300 and store.keys("file") == ["file"], f"it doesn't land: {status} {body}")
        # A listing that shows this object has seen the late one, too.
        store.put("later", b"theirs")
        wait_for("another writer's object", lambda: "later" in os.listdir(m))
        check(os.listdir(m) == ["later"] and not (m / "file").exists(), "the file is back")
        is_pending = c.status()["pending_keys"] > 0
        check(is_pending or not store.keys("file"), "the cluster has forgotten the object")


@slow
def test_a_late_complete_brings_no_removed_file_back_on_google():
    check_a_late_complete_brings_no_file_back(Google)


@slow
def test_a_late_complete_brings_no_removed_file_back_on_azure():
    check_a_late_complete_brings_no_file_back(Azure)


def check_a_late_part_joins_no_later_upload(kind):
    """R236. A part of the file's first content arrives again, just before the Complete of the
    second content."""
    with cloud_cluster(kind, nodes=1) as (c, store):
        m, parts, statuses = c.mount(), [], []

        def keep_part(request):
            if len(request.body) > 8 * MIB:
                parts.append((method_and_path(request)[0], request.message))

        store.fault = keep_part
        (m / "file").write_bytes(bytes(17 * MIB))
        c.ebb("flush", "--wait")
        wait_for("the parts to be deleted", lambda: not store.keys(".ebb/parts/"))
        once(store, "file", lambda: statuses.append(store.front.pass_on(*parts[0])[0]))
        (m / "file").write_bytes(data := random.randbytes(17 * MIB))
        c.ebb("flush", "--wait")
        check(statuses and statuses[0] < 300, f"the late part doesn't land: {statuses}")
        check(store.get("file") == data, "the object has a part of the earlier upload")


@slow
def test_a_late_part_joins_no_later_upload_on_google():
    check_a_late_part_joins_no_later_upload(Google)


@slow
def test_a_late_part_joins_no_later_upload_on_azure():
    check_a_late_part_joins_no_later_upload(Azure)


@slow
def test_googles_rate_limit_of_one_name_delays_only_that_file():
    with cloud_cluster(Google, nodes=1) as (c, store):
        m = c.mount()
        text = "The object ebb/hot exceeded the rate limit for object mutation operations"
        refusal = json_reply({"error": {"message": text}}, 429)
        store.fault = lambda request: refusal if store.is_commit(request, "hot") else None
        (m / "hot").write_text("ours")
        c.ebb("flush", "/hot")
        # As many failures would open the circuit breaker.
        wait_for("three refusals", lambda: sum(r.status == 429 for r in store.front.seen()) >= 3)
        (m / "others").mkdir()
        for number in range(20):
            (m / f"others/{number}").write_text("ours")
        c.ebb("flush", "--wait", "/others")
        is_stored = all(store.get(f"others/{number}") == b"ours" for number in range(20))
        check(is_stored and not store.keys("hot"), f"the bucket has {store.keys()}")
        store.fault = None
        c.ebb("flush", "--wait")
        check(store.get("hot") == b"ours" and store.keys("hot") == ["hot"], store.keys("hot"))


@slow
def test_only_parts_that_are_a_week_old_are_swept_on_google():
    """The leader sweeps each ten minutes, so its clocks jump."""
    if not (library := glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")):
        raise Skipped("libfaketime is not installed")
    with cloud_cluster(Google, start=False, nodes=1) as (c, store):
        old, young, unknown = (f".ebb/parts/{name}/1" for name in ("old", "young", "unknown"))
        for key in old, young, unknown, "old file":
            store.put(key, b"x")
        long_ago = "2020-01-01T00:00:00Z"
        store.listed_times = {old: long_ago, "old file": long_ago, unknown: "no time"}
        offset, jumps = c.dir.parent / "offset", iter(range(0, 1 << 30, 601))

        def jump():
            offset.with_suffix(".new").write_text(f"+{next(jumps)}")
            offset.with_suffix(".new").replace(offset)

        jump()
        clock = {"FAKETIME_TIMESTAMP_FILE": offset, "FAKETIME_NO_CACHE": 1}
        clock |= {"FAKETIME_DONT_FAKE_MONOTONIC": 0, "LD_PRELOAD": library[0]}
        c.up(inside=["env", *(f"{name}={value}" for name, value in clock.items())])
        c.runs_final_fsck = False

        def count_sweeps():
            return sum(r.query.get("prefix") == ".ebb/parts/" for r in list(store.front.requests))

        # When the second sweep lists, the first has sent all its deletes.
        wait_for("two sweeps", lambda: count_sweeps() >= 2 or jump(), pause=2)
        left = {*store.keys(".ebb/parts/"), *store.keys("old")}
        check(left == {young, unknown, "old file"}, f"the sweep has left {left}")


def check_suites(kind):
    with cloud_cluster(kind, nodes=1, flush_after_ms=1000) as (c, _):
        return check_both_suites(c, c.mount())


@slow
def test_pjdfstest_and_fsx_pass_on_google():
    return check_suites(Google)


@slow
def test_pjdfstest_and_fsx_pass_on_azure():
    return check_suites(Azure)


def without_logins(c):
    """Variables with which no program, file or machine gives a login."""
    base, nowhere = str(c.dir.parent), "127.0.0.1:1"
    machine = {"GCE_METADATA_HOST": nowhere, "AZURE_IMDS_ENDPOINT": f"http://{nowhere}/"}
    return machine | {"HOME": base, "XDG_CONFIG_HOME": base, "PATH": base}


def check_a_public_bucket_is_read(kind):
    with cloud_cluster(kind, start=False, nodes=1) as (c, store):
        store.put("data/set", b"for all")
        store.make_public()
        c.extra_env = without_logins(c)
        said = c.up(ok=False)
        check(said.returncode != 0 and "no login" in said.stderr, f"a writer needs one: {said}")
        c.up(read_only=True)
        check(c.ebb("cat", "/data/set").stdout == "for all", "the object is a file")
        check(c.ebb("rm", "/data/set", ok=False).returncode != 0, "the file is removed")
        c.down()
        methods = {request.op for request in store.front.requests}
        check(methods <= {"GET", "HEAD", "LIST", "BUCKET"}, f"the store got {methods}")
        check(store.keys() == ["data/set"], f"the bucket has {store.keys()}")


@slow
def test_a_public_bucket_on_google_is_read_without_a_login():
    check_a_public_bucket_is_read(Google)


@slow
def test_a_public_container_on_azure_is_read_without_a_login():
    check_a_public_bucket_is_read(Azure)


def doctor(c, store, **env):
    """What `ebb doctor` says about the bucket, with these variables in place of the usual login."""
    c.extra_env = {"HOME": str(c.dir.parent), "XDG_CONFIG_HOME": str(c.dir.parent)} | env
    options = "--bucket", store.options["bucket"], "--s3-endpoint", store.options["s3_endpoint"]
    said = c.ebb("doctor", *options, ok=False)
    return said.stdout + said.stderr


@slow
def test_each_kind_of_login_to_google_works():
    with cloud_cluster(Google, start=False) as (c, store):
        base = c.dir.parent
        no_machine = {"GCE_METADATA_HOST": "127.0.0.1:1", "PATH": str(base)}
        said = doctor(c, store, **no_machine)
        check("gcloud auth login" in said, f"no advice: {said}")

        credential = {"access_token": store.TOKEN, "token_expiry": "2999-01-01T00:00:00Z"}
        (base / "gcloud").write_text(f"#!/bin/sh\necho '{json.dumps({'credential': credential})}'")
        (base / "gcloud").chmod(0o755)
        check("all conditions hold" in (said := doctor(c, store, **no_machine)), said)

        file = base / "login.json"
        login = no_machine | {"GOOGLE_APPLICATION_CREDENTIALS": str(file)}
        said = doctor(c, store, **login)
        check(str(file) in said and "may list" not in said, f"another identity is used: {said}")

        file.write_text(store.credentials())
        check("all conditions hold" in (said := doctor(c, store, **login)), said)
        sent = [form.get("subject_token") for form in store.logins]
        check(sent == ["the pod's token"], f"one login serves all requests: {store.logins}")


@slow
def test_the_key_of_a_service_account_logs_in_to_google():
    with cloud_cluster(Google, start=False) as (c, store):
        from cryptography.hazmat.primitives import hashes
        from cryptography.hazmat.primitives.asymmetric import padding

        (key, text), file = new_rsa_key(), c.dir.parent / "account.json"
        account = {"type": "service_account", "client_email": "ebb@p.example", "private_key": text}
        file.write_text(json.dumps(account))
        # The library ignores a file's `token_uri`.
        login = without_logins(c) | pose_as(store, "oauth2.googleapis.com")
        login["GOOGLE_APPLICATION_CREDENTIALS"] = str(file)
        check("all conditions hold" in (said := doctor(c, store, **login)), said)
        check(len(store.logins) == 1, f"one login serves all requests: {store.logins}")
        signed, _, signature = store.logins[0]["assertion"].rpartition(".")
        decode = lambda part: base64.urlsafe_b64decode(part + "==")
        key.public_key().verify(
            decode(signature), signed.encode(), padding.PKCS1v15(), hashes.SHA256()
        )
        check(json.loads(decode(signed.split(".")[1]))["iss"] == "ebb@p.example", signed)

        refusal = json_reply({"error": "invalid_grant"}, 400)
        store.fault = lambda r: refusal if method_and_path(r)[1] == "/token" else None
        said = doctor(c, store, **login)
        check("invalid_grant" in said and text.split("\n")[1] not in said, f"no reason: {said}")


@slow
def test_a_service_principal_logs_in_to_azure_and_a_refusal_has_its_reason():
    with cloud_cluster(Azure, start=False) as (c, store):
        login = without_logins(c) | {"AZURE_AUTHORITY_HOST": store.front.url}
        login |= {"AZURE_TENANT_ID": "tenant", "AZURE_CLIENT_ID": "client"}
        said = doctor(c, store, **login, AZURE_CLIENT_SECRET=store.CLIENT_SECRET)
        check("all conditions hold" in said, said)
        grants = [form["grant_type"] for form in store.logins]
        check(grants == ["client_credentials"], f"one login serves all requests: {grants}")
        said = doctor(c, store, **login, AZURE_CLIENT_SECRET="an~old~secret")
        check(re.search("service principal: .*401", said), f"no reason: {said}")
        check("az login" in said and "an~old~secret" not in said, said)


@slow
def test_each_kind_of_key_for_azure_works():
    with cloud_cluster(Azure, start=False) as (c, store):
        said = doctor(c, store, AZURE_STORAGE_KEY="d3Jvbmc=")
        check("may list" not in said and "d3Jvbmc" not in said, said)
        text = f"DefaultEndpointsProtocol=http;AccountName={store.ACCOUNT};AccountKey={store.KEY}"
        for env in (
            {"AZURE_STORAGE_CONNECTION_STRING": text},
            {"AZURE_STORAGE_SAS_TOKEN": store.signature},
        ):
            check("all conditions hold" in (said := doctor(c, store, **env)), f"{env}: {said}")


def check_variables(c, store, good, bad):
    """Each login in `good` works. Each value in `bad` is refused by its variable's name, before any
    request, and isn't shown."""
    others = without_logins(c) | {"ANY": NO_UTF_8, NO_UTF_8: "any", "SSL_CERT_DIR": NO_UTF_8}
    others |= dict.fromkeys(["SSL_CERT_FILE", "HTTPS_PROXY", "NO_PROXY"], NO_UTF_8)
    for login in good:
        check("all conditions hold" in (said := doctor(c, store, **others | login)), said)
    store.front.forget()
    for name, value in bad:
        said = doctor(c, store, **others | good[0] | {name: value})
        check(f"{name} must be" in said and "hidden" not in said, f"{name}={value!a}: {said}")
    # A read-only cluster must not go on without a login.
    said = c.up(ok=False, read_only=True)
    check(said.returncode != 0 and f"{name} must be" in said.stderr, said)
    check(not store.front.requests, f"the store got {store.front.requests}")

    # These variables name no certificate, so TLS fails.
    store.options["s3_endpoint"], *_ = serve_with_tls(store)
    said = doctor(c, store, **others | good[0])
    check("SSL_CERT_FILE" in said and "panicked" not in said, said)


@slow
def test_googles_variables_lose_their_white_space_and_bad_ones_are_named():
    with cloud_cluster(Google, start=False) as (c, store):
        good = [{"GCE_METADATA_HOST": f" {store.env['GCE_METADATA_HOST']}\n"}]
        bad = [
            ("GOOGLE_APPLICATION_CREDENTIALS", '{"private_key": "hidden"}'),
            ("GOOGLE_APPLICATION_CREDENTIALS", NO_UTF_8),
            ("GOOGLE_CLOUD_QUOTA_PROJECT", "hidden\nproject"),
        ]
        check_variables(c, store, good, bad)


@slow
def test_azures_variables_lose_their_white_space_and_bad_ones_are_named():
    with cloud_cluster(Azure, start=False) as (c, store):
        principal = {"AZURE_TENANT_ID": "tenant", "AZURE_CLIENT_ID": "client"}
        principal |= {"AZURE_AUTHORITY_HOST": store.front.url}
        principal |= {"AZURE_CLIENT_SECRET": store.CLIENT_SECRET}
        connection = f"AccountName={store.ACCOUNT} ;\nAccountKey= {store.KEY};"
        logins = principal, store.env, {"AZURE_STORAGE_CONNECTION_STRING": connection}
        good = [{name: f" {value}\r\n" for name, value in login.items()} for login in logins]
        bad = [
            ("AZURE_STORAGE_KEY", '"hiddenAA"'),
            ("AZURE_STORAGE_KEY", NO_UTF_8),
            ("AZURE_STORAGE_SAS_TOKEN", f"{store.front.url}/ebb?sig=hidden"),
            ("AZURE_STORAGE_CONNECTION_STRING", "hiddenA="),
            ("AZURE_STORAGE_CONNECTION_STRING", "AccountName=tide;AccountKey=hidden!"),
            ("AZURE_CLIENT_SECRET", "hidden\nsecret"),
        ]
        check_variables(c, store, good, bad)


@slow
def test_a_hierarchical_namespace_is_refused_with_a_role_that_may_not_ask_for_it():
    """Microsoft's page "Authorize with Microsoft Entra ID": Get Account Information needs
    `blobServices/getInfo/action`, which Storage Blob Data Contributor lacks. Its page "Get Blob
    Properties": only an account with a hierarchical namespace sends `x-ms-resource-type`."""
    with cloud_cluster(Azure, start=False, nodes=1) as (c, store):
        header = b""

        def play_role_and_account(request):
            if request.query.get("restype") == "account":
                return refuse(403, "AuthorizationPermissionMismatch")
            status, head, body = store.carry_out(request)
            is_of_blob = request.op in ("GET", "HEAD") and status < 300
            return status, head[:-2] + header * is_of_blob + b"\r\n", body

        def check_refusal(**options):
            said = c.up(ok=False, **options)
            check(said.returncode != 0 and "hierarchical namespace" in said.stderr, said)
            check("--sse" not in said.stderr, said.stderr)
            shutil.rmtree(c.dir, ignore_errors=True)

        store.fault, header = play_role_and_account, b"x-ms-resource-type: file\r\n"
        check_refusal()
        store.put("file", b"theirs")
        check_refusal(read_only=True)
        header = b""
        c.up()
        check(c.ebb("cat", "/file").stdout == "theirs", "a flat account doesn't work")


def test_a_wrong_url_or_option_for_a_cloud_is_refused_with_advice():
    with cluster(start=False) as c:
        for options, advice in [
            ({"bucket": "az://container"}, "az://ACCOUNT/CONTAINER"),
            ({"bucket": "gcs://files"}, "gs://BUCKET"),
            ({"bucket": "az://evil.example#/files"}, "small letters"),
            ({"bucket": "gs://files", "storage_class": "NEARLINE"}, "only for S3"),
        ]:
            said = c.up(ok=False, **options)
            check(said.returncode == 2 and advice in said.stderr, f"{options}: {said}")
            check(not (c.dir / "cluster.toml").exists(), f"{options} has made a cluster")
