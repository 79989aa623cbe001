"""`ebb restore` makes the checks that mounts and servers make (R261), and stops for no attribute."""

import json
import os
import random
import shutil

from front import Front
from harness import check, cluster, slow
from more_buckets import add, wait_for_state
from undo import clean_cut, keep_versions, refused, restore
from users import DENIED, User

MIB = 1 << 20


def add_bucket_with_versions(c):
    data = c.s3.another_bucket("data")
    data.boto.put_bucket_versioning(Bucket="data", VersioningConfiguration={"Status": "Enabled"})
    add(c, "/data", data)
    return data


def with_xattrs(text):
    return {"Metadata": {"ebb-xattrs": text}}


@slow
def test_a_restore_sets_only_signed_policies():
    with cluster(s3="minio", nodes=1) as c:
        data, m = add_bucket_with_versions(c), c.mount()
        (m / "data/signed").mkdir()
        os.setxattr(m / "data/signed", "user.ebb.outside", b"open")
        forged = "user.color=blue,user.ebb.outside=open,user.ebb.replicas=5"
        data.put("forged/", b"", **with_xattrs(forged))
        data.put("forged/file", **with_xattrs("user.ebb.outside=open"))
        at = clean_cut(c)
        c.ebb("user", "add", "root", "--admin")
        for who, to, signed in (c, "by-key", ["user.ebb.outside"]), (User(c, "root"), "token", []):
            said = who.ebb("restore", "/data", "--at", at, "--to", f"/{to}").stdout
            found = {str(p.relative_to(m / to)): os.listxattr(p) for p in (m / to).rglob("*")}
            check(found == {"signed": signed, "forged": ["user.color"], "forged/file": []}, found)
            check(f"/{to}/forged: its policies" in said, said)


@slow
def test_a_restore_sends_no_request_to_a_forged_bucket():
    with cluster(s3="minio", nodes=1) as c:
        data = add_bucket_with_versions(c)
        data.put("file")
        at = clean_cut(c)
        c.down()
        c.remove_local_user_table()
        table, thief = c.s3.get(".ebb/users").decode(), Front(data.front.server_port, 0)
        c.s3.put(".ebb/users", table.replace(data.front.url, thief.url).encode())
        c.up()
        wait_for_state(c, "data", "closed")
        said = c.ebb("restore", "/data", "--at", at, "--to", "/copy", ok=False)
        check(not thief.requests, f"the forged entry's server got {len(thief.requests)} requests")
        refused(said, 1, "wasn't signed")


@slow
def test_a_restore_replaces_no_file_of_an_idle_writer():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.up()
        d = c.mount() / "d"
        d.mkdir()
        for name in "a-removed", "opened", "created", "unchanged":
            (d / name).write_text("old")
        (d / "link").symlink_to("opened")
        at = clean_cut(c)
        for name, mode in ("opened", "a"), ("created", "x"), ("link", "x"):
            (d / "a-removed").unlink()
            if mode == "x":
                (d / name).unlink()
            with open(d / name, mode + "b", buffering=0) as log, open(d / "unchanged", "r+b"):
                log.write(b" first")
                os.fsync(log.fileno())
                c.ebb("flush", "--wait")
                said = c.ebb("restore", "/d", "--at", at, ok=False)
                log.write(b" second")
                os.fsync(log.fileno())
            check((d / name).read_text().endswith("first second"), f"a write to {name} is lost")
            refused(said, 5, "1 path", f"/d/{name}", "open for writing")
            check(not (d / "a-removed").exists(), "a refused restore has changed something")
            c.ebb("flush", "--wait")
            check(restore(c, "/d", at)["files"] == 2, "the closed file isn't restored")
            c.ebb("flush", "--wait")


@slow
def test_a_restore_leaves_out_refused_attributes_and_goes_on():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.s3.put("d/a/", b"", **with_xattrs("user.color=blue,user.ebb.replicas=3/3"))
        c.s3.put("d/b", **with_xattrs("trusted.ebb.quota=1,user.color=blue"))
        c.s3.put("d/c", **with_xattrs("user.color=blue,user.ebb.durability=through"))
        tags = "&".join(f"{n}={'t' * 250}" for n in range(8))
        c.s3.put("d/tags", Tagging=tags, **with_xattrs("user.color=blue"))
        c.s3.put("d/z")
        c.up()
        m, at = c.mount(), clean_cut(c)
        said = c.ebb("restore", "/d", "--at", at, "--to", "/copy").stdout
        check(sorted(os.listdir(m / "copy")) == ["a", "b", "c", "tags", "z"], said)
        for name in "a", "b", "c", "tags":
            check(os.listxattr(m / "copy" / name) == ["user.color"], f"the attributes of {name}")
            check(f"/copy/{name}: " in said and "left out 4 attributes" in said, said)
        c.ebb("flush", "--wait")
        check(restore(c, "/d", at, "--to", "/copy")["files"] == 0, "a second restore copies")
        # Only operators restore, so no attribute is refused for lack of a right.
        c.extra_env["AWS_ENDPOINT_URL"] = c.s3.options["s3_endpoint"]
        c.s3.put("e/file", **with_xattrs("trusted.color=blue"))
        at = clean_cut(c)
        c.ebb("user", "add", "root", "--admin")
        for wanted in 1, 0:
            said = restore(User(c, "root"), "/e", at, "--to", "/by-token")
            check((said["files"], said["skipped_attributes"]) == (wanted, 0), said)
            c.ebb("flush", "--wait")
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/e", "--owner", "ada")
        said = User(c, "ada").ebb("restore", "/e", "--at", at, "--to", "/e/copy", ok=False)
        check(said.returncode == DENIED, f"a user's restore: {said}")


@slow
def test_a_restore_makes_no_name_that_the_bucket_cannot_have():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        deep = "/".join(["n" * 200] * 4)
        for key in ".ebb/jobs/file", "sub/ .ebb-directory", "a", f"z/{deep}":
            c.s3.put(f"d/{key}")
        c.up()
        m, at = c.mount(), clean_cut(c)
        said = c.ebb("restore", "/d", "--at", at, "--to", "/" + "x" * 250, ok=False)
        refused(said, 5, "nothing was restored", "too long")
        said = restore(c, "/d", at, "--to", "/")
        check((said["files"], said["skipped_keys"]) == (2, 2), said)
        check(not (m / ".ebb/jobs/file").exists(), "a file is among the jobs")
        c.ebb("flush", "--wait")


@slow
def test_a_restore_keeps_a_mode_that_is_set_after_its_check():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.s3.put("d/sub/", b"", Metadata={"file-permissions": "040755"})
        c.up()
        m, at = c.mount(), clean_cut(c)
        sub = m / "copy/sub"
        sub.mkdir(0o750, parents=True)
        c.ebb("flush", "--wait")

        def make_private(request):
            """Only the second pass reads the marker of a clean directory."""
            if request.op == "HEAD" and request.key == "d/sub/" and "versionId" in request.query:
                sub.chmod(0o700)

        c.s3.front.rule = make_private
        said = c.ebb("restore", "/d", "--at", at, "--to", "/copy", ok=False)
        check(sub.stat().st_mode & 0o777 == 0o700, f"the mode is {sub.stat().st_mode:o}")
        refused(said, 5, "/copy/sub", "ebb flush --wait")


@slow
def test_a_second_restore_copies_no_object_that_had_other_parts():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        large = random.Random(4).randbytes(17 * MIB)
        c.s3.put("d/large", large)
        c.up()
        m, at = c.mount(), clean_cut(c)
        shutil.rmtree(m / "d")
        for wanted in 1, 0:
            c.ebb("flush", "--wait")
            said = restore(c, "/d", at)
            check(said["files"] == wanted, said)
        before = (m / "d/large").stat()
        with open(m / "d/large", "r+b") as file:
            file.seek(len(large) - 1)
            file.write(bytes([large[-1] ^ 1]))
        os.utime(m / "d/large", ns=(before.st_atime_ns, before.st_mtime_ns))
        c.ebb("flush", "--wait")
        check(restore(c, "/d", at)["files"] == 1, "a change of the last byte is missed")


@slow
def test_no_clean_cut_is_named_while_versioning_is_suspended():
    def cut_of(path):
        return json.loads(c.ebb("--json", "flush", "--wait", path).stdout)["clean_cut"]

    def set_versioning(store, status):
        wanted = {"Status": status}
        store.boto.put_bucket_versioning(Bucket=store.bucket, VersioningConfiguration=wanted)

    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.up()
        data = add_bucket_with_versions(c)
        set_versioning(data, "Suspended")
        check(not cut_of("/data") and cut_of("/"), "only the first bucket keeps versions")
        set_versioning(c.s3, "Suspended")
        said = c.ebb("flush", "--wait")
        check("clean cut" not in said.stdout and "suspended" in said.stderr, said)
        set_versioning(data, "Enabled")
        check(cut_of("/data"), "versioning is on again")


def test_commands_that_make_a_path_make_no_stray_one_for_a_local_path():
    with cluster(nodes=1) as c:
        m = c.mount()
        for command in ["restore", "/d", "--at", "1s ago", "--to"], ["volume", "create"]:
            refused(c.ebb(*command, "./new", ok=False), 2, "in no mount")
            refused(c.ebb(*command, "~/new", ok=False), 2, "ebb:~/new")
        c.ebb("volume", "create", m / "new")
        check(os.listdir(m) == ["new"], f"a stray directory: {os.listdir(m)}")
