"""Clusters with several buckets: `ebb bucket add`, `list` and `remove` (R238 to R244).

Each bucket has a front of its own. `more_buckets_input.py` has the refusals, and
`more_buckets_faults.py` the outages and kills.
"""

import contextlib
import errno
import hashlib
import json
import os
import random
import shutil
import subprocess

import gateway
import harness
import python
from doctor import bundled, check_hidden
from emulators import Azure, Emulator, Google, cluster_with_emulators
from harness import check, cluster, digest, same, slow, wait_for
from semantics import expect
from suites import check_both_suites
from undo import clean_cut, refused, restore
from users import DENIED, team, volumes
from voters import Loads

MIB = 1 << 20
# A data node uploads a file of this size. The leader uploads the small ones.
ON_NODES_BYTES = 300_000


def add_command(directory, store, *more, prefix=""):
    url, endpoint = store.options["bucket"], store.options["s3_endpoint"]
    return "bucket", "add", directory, f"{url}/{prefix}", "--endpoint", endpoint, *more


def add(c, directory, store, *more, prefix="", ok=True):
    if isinstance(store, Emulator):
        (c.dir / "credentials").mkdir(exist_ok=True)
        (c.dir / "credentials" / store.dir.name).write_text(store.credentials())
        more = *more, "--credentials", store.dir.name
    return c.ebb(*add_command(directory, store, *more, prefix=prefix), ok=ok)


def listed(c):
    """What `ebb bucket list` shows, by directory. The first bucket's directory is ""."""
    return {b["directory"]: b for b in json.loads(c.ebb("--json", "bucket", "list").stdout)}


def wait_for_state(c, directory, *states):
    """Returns the bucket's entry in the list."""

    def entry():
        bucket = listed(c).get(directory)
        return bucket and bucket["state"] in states and bucket

    return wait_for(f"/{directory} to be {' or '.join(states)}", entry)


def wait_for_names(path, *names):
    """A mount may still have cached a directory whose bucket has just come or gone."""

    def has_them():
        with contextlib.suppress(FileNotFoundError):
            return sorted(os.listdir(path)) == sorted(names)

    wait_for(f"{path.name} to have {names}", has_them)


def start(c, *args):
    """Starts a command that has no terminal."""
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen([harness.EBB, *map(str, args)], env=c.env(), text=True, **pipes)


def finish(process):
    stdout, stderr = process.communicate(timeout=2 * harness.HANG_SECONDS)
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


def write_files(top, files):
    for name, data in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(data)


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def file_keys(store):
    """All keys, except the markers of directories and a cluster's own objects."""
    return {key for key in store.keys() if ".ebb/" not in key and not key.endswith("/")}


def check_objects(store, files):
    """Checks that a bucket has exactly these files, as {key: bytes}."""
    found = {key: sha256(store.get(key)) for key in file_keys(store)}
    same({key: sha256(data) for key, data in files.items()}, found, store.options["bucket"])


def changed_keys(store):
    """The keys that a cluster has tried to change in an S3 bucket, also its own."""
    return {key for r in list(store.front.requests) if r.changes for key in r.keys or [r.key]}


def is_given_back(store, prefix=""):
    return json.loads(store.get(f"{prefix}.ebb/owner"))["asleep"]


def write_credentials(c, name, key):
    """Gives the servers a file with the variables of an S3 key."""
    (c.dir / "credentials").mkdir(exist_ok=True)
    lines = [f"{variable.lower()} = {value}\n" for variable, value in key.items()]
    (c.dir / "credentials" / name).write_text("".join(["[default]\n", *lines]))


@contextlib.contextmanager
def another_cluster(c, store):
    """A cluster in a new directory, with `store` as its first bucket. It isn't started yet."""
    with cluster(start=False, nodes=1, **store.options) as other:
        other.extra_env |= c.extra_env
        yield other


def test_each_file_is_an_object_in_the_bucket_of_its_directory():
    with cluster(s3="minio", nodes=1) as c:
        data, models = c.s3.another_bucket("data"), c.s3.another_bucket("models")
        theirs = {"team/old": b"old", "team/gone": b"gone", "same": b"outside of the prefix"}
        for key, body in theirs.items():
            data.put(key, body)
        models.put("llm/weights", b"weights")
        m = c.mount()
        (m / "data").mkdir()
        check(os.listdir(m / "data") == [] and not (m / "models").exists(), os.listdir(m))
        add(c, "/data", data, prefix="team")
        add(c, "/models", models, "--read-only", "--uid", 1234, "--dir-mode", 775)
        # A repetition keeps the owner, whoever runs it.
        add(c, "/models", models, "--read-only", "--dir-mode", 775)
        wait_for_names(m, "data", "models")
        top = (m / "models").stat()
        check((top.st_uid, top.st_mode & 0o777) == (1234, 0o775), f"the new directory has {top}")
        wait_for_names(m / "data", "gone", "old")

        check((m / "models/llm/weights").read_bytes() == b"weights", "an object is a file")
        expect(errno.EROFS, (m / "models/new").touch, "a new file in a read-only bucket")
        expect(errno.EROFS, (m / "models/llm/weights").unlink, "a removal there")
        (m / "data/old").rename(m / "data/new")
        large = random.randbytes(ON_NODES_BYTES)
        write_files(m, {"same": b"first", "data/same": b"added", "data/sub/large": large})
        (m / "data/gone").unlink()
        c.settle()
        found = listed(c)
        shown = {name: (b["url"], b["state"], b["read_only"]) for name, b in found.items()}
        wanted = {
            "": ("s3://ebb/", "ready", False),
            "data": ("s3://data/team/", "ready", False),
            "models": ("s3://models/", "ready", True),
        }
        same(wanted, shown, "the list")
        check(found["data"]["dirty_bytes"] > len(large) > found[""]["dirty_bytes"], found)
        check("unflushed change" in c.ebb("bucket", "list").stdout, "the text has them, too")

        c.ebb("flush", "--wait")
        check(not any(b["dirty_inodes"] for b in listed(c).values()), listed(c))
        stored = {"team/new": b"old", "team/same": b"added", "team/sub/large": large}
        check_objects(data, stored | {"same": theirs["same"]})
        check_objects(c.s3, {"same": b"first"})
        changed = {key for key in changed_keys(data) if not key.startswith("team/.ebb/")}
        check(changed == {*stored, "team/old", "team/gone", "team/sub/"}, changed)
        changed = {key for key in changed_keys(c.s3) if not key.startswith(".ebb/")}
        check(changed == {"same", "data/"}, changed)
        check(not changed_keys(models), changed_keys(models))

        (m / "data/last").write_bytes(b"last")
        for directory in "/data", "/models":
            c.ebb("bucket", "remove", directory)
        check_objects(data, stored | {"same": theirs["same"], "team/last": b"last"})
        check(list(listed(c)) == [""] and is_given_back(data, "team/"), listed(c))
        wait_for_names(m / "data")


@slow
def test_the_gateway_serves_an_added_bucket():
    with cluster(s3="minio", nodes=1) as c:
        data, models = c.s3.another_bucket("data"), c.s3.another_bucket("models")
        models.put("weights", b"weights")
        add(c, "/data", data)
        add(c, "/models", models, "--read-only")
        s3, large = gateway.client(c), random.randbytes(ON_NODES_BYTES)
        check(gateway.get(s3, "weights", Bucket="models") == b"weights", "as a bucket")
        check(gateway.get(s3, "models/weights") == b"weights", "as a folder of the first bucket")
        check(gateway.code_of(s3.put_object, Bucket="models", Key="new"), "it is read-only")
        gateway.put(s3, "small", b"small", Bucket="data")
        gateway.put(s3, "sub/large", large, Bucket="data")
        s3.copy_object(Bucket="data", Key="copy", CopySource="models/weights")
        upload = {"Bucket": "data", "Key": "parts"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=large)["ETag"]}
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        files = {"copy": b"weights", "parts": large, "small": b"small", "sub/large": large}
        found = [key for key in gateway.keys(s3, Bucket="data") if not key.endswith("/")]
        check(found == list(files), f"the listing has {found}")
        c.ebb("flush", "--wait")
        check_objects(data, files)
        check_objects(c.s3, {})


PYTHON_PROGRAM = f"""
import ebbtide
client = ebbtide.Client()
assert client.get("data/theirs") == b"theirs" and len(client.list("data")) == 1
client.put("data/small", b"small")
client.put("data/sub/large", bytes({ON_NODES_BYTES}))
client.copy("data/sub/large", "copy")
"""


@slow
def test_python_and_commands_work_in_an_added_bucket():
    with cluster(s3="minio", nodes=1) as c:
        python.install(c)
        data = c.s3.another_bucket("data")
        data.put("theirs", b"theirs")
        add(c, "/data", data)
        python.run(c, "-c", PYTHON_PROGRAM)
        c.ebb("cp", "ebb:/copy", "ebb:/data/back")
        c.ebb("flush", "--wait")
        large = bytes(ON_NODES_BYTES)
        files = {"theirs": b"theirs", "small": b"small", "sub/large": large, "back": large}
        check_objects(data, files)
        check_objects(c.s3, {"copy": large})


@slow
def test_a_users_own_bucket_is_her_volume_and_her_key_stays_in_its_file():
    with cluster(s3="minio", nodes=1) as c:
        hers = c.s3.another_bucket("ada")
        hers.put("notes", b"from her bucket")
        resources = ["arn:aws:s3:::ada", "arn:aws:s3:::ada/*"]
        key = c.s3.key_with([{"Effect": "Allow", "Action": ["s3:*"], "Resource": resources}])
        write_credentials(c, "ada", key)
        ada, bob = team(c)
        refused(add(ada, "/ada", hers, ok=False), DENIED)
        check(not hers.front.requests, "a user has made the servers use their own identity")
        add(c, "/ada", hers, "--credentials", "ada")
        c.ebb("volume", "create", "/ada", "--owner", "ada")
        wait_for("her objects to count", lambda: volumes(c)["/ada"]["bytes"] == 15)
        a, b = ada.mount(), bob.mount()
        check((a / "ada/notes").read_bytes() == b"from her bucket", "she reads her object")
        expect(errno.ENOENT, (b / "ada/notes").read_bytes, "another user reads it")
        files = {"small": b"small", "large": random.randbytes(ON_NODES_BYTES)}
        write_files(a / "ada", files)
        ada.ebb("flush", "--wait")
        check_objects(hers, files | {"notes": b"from her bucket"})
        for command in ["list"], ["remove", "/ada"]:
            refused(ada.ebb("bucket", *command, ok=False), DENIED)
        refused(c.ebb("bucket", "remove", "/ada", ok=False), 1, "ebb volume remove", ": /ada")
        signatures = [r.headers["authorization"] for r in list(hers.front.requests)]
        check(all(key["AWS_ACCESS_KEY_ID"] in s for s in signatures), "another key is used")

        # Errors must have no secret either.
        foreign = c.s3.another_bucket("foreign")
        refused(add(c, "/foreign", foreign, "--credentials", "ada", ok=False), 1, "refuses")
        c.ebb("meta", "dump", c.dir / "dump")
        texts = bundled(c) | {".ebb/users": c.s3.get(".ebb/users").decode()}
        texts |= {"list": str(listed(c)), "status": str(c.status())}
        for path in c.dir.rglob("*"):
            is_left_out = path.relative_to(c.dir).parts[0] in ("credentials", "nodes")
            with contextlib.suppress(FileNotFoundError):
                if path.is_file() and not is_left_out:
                    texts[str(path)] = path.read_bytes().strip(b"\0").decode("latin1")
        check("credentials_name" in texts[".ebb/users"], "the table names the file")
        check_hidden([key["AWS_SECRET_ACCESS_KEY"], key["AWS_SESSION_TOKEN"]], texts)


@slow
def test_a_removal_flushes_deletes_nothing_and_gives_the_bucket_back():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        files = {"theirs/read": b"read", "theirs/unread": b"unread"}
        for key, body in (files | {"removed": b"x"}).items():
            data.put(key, body)
        add(c, "/data", data)
        with another_cluster(c, data) as other:
            said = other.up(ok=False)
            check(said.returncode != 0 and "belongs to cluster" in said.stderr, said)
        d = c.mount() / "data"
        check((d / "theirs/read").read_bytes() == b"read", "an object is a file")
        (d / "removed").unlink()
        ours = {"small": b"small", "sub/large": random.randbytes(17 * MIB)}
        write_files(d, ours)

        with open(d / "open", "wb", buffering=0) as file:
            file.write(b"before")
            os.fsync(file.fileno())
            removal = start(c, "--json", "bucket", "remove", "/data")
            wait_for_state(c, "data", "removing")
            expect(errno.EROFS, (d / "new").touch, "a new file during the removal")
            file.write(b" and during")
            check(removal.poll() is None, "the removal doesn't wait for the writer")
        said = finish(removal)
        check(said.returncode == 0 and json.loads(said.stdout) == {"removed": "/data"}, said)
        files |= ours | {"open": b"before and during"}
        check_objects(data, files)

        data.front.forget()
        wait_for_names(d)
        (d / "small").write_bytes(b"first")
        c.ebb("flush", "--wait")
        check_objects(c.s3, {"data/small": b"first"})
        refused(c.ebb("bucket", "remove", "/data", ok=False), 1, "has no bucket")
        c.down()
        check(not changed_keys(data), f"after the removal: {changed_keys(data)}")
        with another_cluster(c, data) as other:
            other.up()
            m = other.mount()
            for name, body in files.items():
                check((m / name).read_bytes() == body, f"{name} differs in the other cluster")


@slow
def test_buckets_come_and_go_under_load_in_three_shards():
    with cluster(s3="minio", nodes=1, meta_shards=3, flush_after_ms=1000) as c:
        m = c.mount()
        beside = Loads(m, 1)
        # Each of these names is in another shard.
        stores = {name: c.s3.another_bucket(name) for name in ("east", "south", "north")}
        loads = {}
        for name, store in stores.items():
            add(c, f"/{name}", store)
            wait_for_names(m / name)
            loads[name] = Loads(m / name, 1)
            loads[name].wait_for_progress()
        for name, store in stores.items():
            loads[name].wait_for_progress()
            c.ebb("bucket", "remove", f"/{name}")
            (load,) = loads[name].all
            load.join(harness.HANG_SECONDS)
            # A slow program may miss the time in which it gets EROFS.
            ends = errno.EROFS, errno.EIO, errno.ESTALE, errno.ENOENT
            check(getattr(load.error, "errno", None) in ends, f"/{name}: {load.error!r}")
            keys = store.keys("load0/f")
            stored = {key.removeprefix("load0/"): sha256(store.get(key)) for key in keys}
            same(load.files, stored, f"the acknowledged files of /{name}")
            beside.wait_for_progress()
        for name, store in stores.items():
            wait_for_names(m / name)
            add(c, f"/{name}", store)
            wait_for_names(m / name, "load0")
            (load,) = loads[name].all
            for file in load.files:
                load.verify(file)
        beside.finish()
        c.down()
        check(all(key.startswith("load0/") for key in file_keys(c.s3)), file_keys(c.s3))
        check(all(map(is_given_back, stores.values())), "each shard gives its bucket back")
        return beside.said()


@slow
def test_the_first_bucket_and_the_clusters_key_bring_all_buckets_back():
    with cluster(s3="minio", nodes=1) as c:
        data, models = c.s3.another_bucket("data"), c.s3.another_bucket("models")
        models.put("weights", b"weights")
        add(c, "/data", data, prefix="team")
        add(c, "/models", models, "--read-only")
        m = c.mount()
        files = {"small": b"small", "sub/large": random.randbytes(ON_NODES_BYTES)}
        write_files(m / "data", files)
        (m / "first").write_bytes(b"first")
        (m / "data").chmod(0o750)
        before = digest(m, attributes=False)
        c.down()
        check(is_given_back(data, "team/"), "`ebb down` gives the bucket back")
        with another_cluster(c, c.s3) as woken:
            woken.dir.mkdir(0o700)
            shutil.copy(c.dir / "key", woken.dir)
            woken.up(meta_shards=2)
            m = woken.mount()
            same(before, digest(m, attributes=False), "after the wake")
            check((m / "data").stat().st_mode & 0o777 == 0o750, "the directory has its mode")
            expect(errno.EROFS, (m / "models/new").touch, "a new file in a read-only bucket")
            wait_for_state(woken, "data", "ready")
            (m / "data/new").write_bytes(b"new")
            woken.ebb("flush", "--wait")
            check(data.get("team/new") == b"new", "the woken cluster writes to the bucket")
            check(not is_given_back(data, "team/"), "and has taken it")
            check_objects(c.s3, {"first": b"first"})


@slow
def test_the_past_of_an_added_bucket_is_shown_and_restored():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.boto.put_bucket_versioning(
            Bucket="data", VersioningConfiguration={"Status": "Enabled"}
        )
        data.put("removed/file")
        data.boto.delete_object(Bucket="data", Key="removed/file")
        # The leader lists a volume at once, before any other request has shown a version.
        c.ebb("volume", "create", "/data")
        add(c, "/data", data)
        m = c.mount()
        check(os.listdir(m / "data") == [], f"old versions show as {os.listdir(m / 'data')}")
        write_files(m / "data/set", {"changed": b"old", "gone": random.randbytes(ON_NODES_BYTES)})
        at, before = clean_cut(c), digest(m / "data/set")
        write_files(m / "data/set", {"changed": b"new", "later": b"later"})
        (m / "data/set/gone").unlink()
        c.ebb("flush", "--wait")
        check("as it was at" in add(c, "/then", data, "--at", at).stdout, "the list has the time")
        wait_for_names(m / "then", "set")
        subprocess.run(["cp", "-a", m / "then/set", m / "copy"], check=True)
        same(before, digest(m / "copy"), "a copy from the view")
        expect(errno.EROFS, (m / "then/set/gone").unlink, "a removal in the view")
        check(restore(c, "/data/set", at)["files"] == 2, "two files are restored")
        (m / "data/set/later").unlink()
        same(before, digest(m / "data/set"), "after the restore")


@slow
def test_a_view_of_the_first_bucket_shows_no_added_bucket_as_it_is_now():
    with cluster(s3="minio", nodes=1) as c:
        data, plain = c.s3.another_bucket("data"), c.s3.another_bucket("plain")
        for store in c.s3, data:
            on = {"Status": "Enabled"}
            store.boto.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration=on)
        data.put("file", old := random.randbytes(ON_NODES_BYTES))
        plain.put("file")
        add(c, "/data", data)
        add(c, "/plain", plain)
        at = clean_cut(c)
        data.put("file", b"new")
        with another_cluster(c, c.s3) as view:
            view.dir.mkdir(0o700)
            shutil.copy(c.dir / "key", view.dir)
            view.up(at=at)
            m = view.mount()
            check((m / "data/file").read_bytes() == old, "the file is that of the view's time")
            expect(errno.EACCES, lambda: os.listdir(m / "plain"), "a bucket without versions")
            error = wait_for_state(view, "plain", "closed")["error"]
            check("keeps no versions" in error, error)


def check_suites_in_added_bucket(c, store):
    c.up(nodes=1, flush_after_ms=1000)
    add(c, "/added", store)
    m = c.mount()
    m.chmod(0o755)
    said = check_both_suites(c, m / "added")
    check(store.get("fsx/plain") == (m / "added/fsx/plain").read_bytes(), "the object differs")
    check(not c.bucket_sizes(), f"the first bucket has {c.bucket_sizes()}")
    return said


@slow
def test_pjdfstest_and_fsx_pass_in_an_added_bucket_on_s3():
    with cluster(start=False, s3="minio") as c:
        return check_suites_in_added_bucket(c, c.s3.another_bucket("added"))


@slow
def test_pjdfstest_and_fsx_pass_in_an_added_bucket_on_google():
    with cluster_with_emulators(Google) as (c, store):
        return check_suites_in_added_bucket(c, store)


@slow
def test_pjdfstest_and_fsx_pass_in_an_added_bucket_on_azure():
    with cluster_with_emulators(Azure) as (c, store):
        return check_suites_in_added_bucket(c, store)
