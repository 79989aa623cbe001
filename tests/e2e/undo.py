"""Views of a bucket's past, and `ebb restore` (R237).

MinIO keeps no versions of directory markers. One test uses moto, which keeps them, and dates
objects in whole seconds, as AWS does. `undo_checks.py` has what a restore refuses or leaves out.
"""

import json
import os
import random
import shutil
import subprocess
import time

from access import allow
from buckets import BUCKET
from foreign_s3 import moto
from harness import Skipped, check, cluster, digest, make_tree, same, slow, wait_for

ENABLED = {"Bucket": BUCKET, "VersioningConfiguration": {"Status": "Enabled"}}


def keep_versions(c):
    c.s3.boto.put_bucket_versioning(**ENABLED)


def clean_cut(c):
    said = json.loads(c.ebb("--json", "flush", "--wait").stdout)
    check(said["clean_cut"], f"a flush names a time: {said}")
    return said["clean_cut"]


def restore(c, path, at, *more):
    return json.loads(c.ebb("--json", "restore", path, "--at", at, *more).stdout)


def refused(said, code, *words):
    is_clear = said.returncode == code and all(word in said.stderr for word in words)
    check(is_clear, f"exit {code} with {words}, not {said.returncode}: {said.stderr}")


def date_of(c, key):
    """The time of a key's newest version, to the millisecond."""
    found = c.s3.boto.list_object_versions(Bucket=BUCKET, Prefix=key, MaxKeys=2)
    return found["Versions"][0]["LastModified"].isoformat()


def source_tree(c, m, files):
    """Makes /t, with each kind of file, a hard link, extended attributes and an empty directory."""
    c.ebb("cp", "-r", make_tree(c.dir.parent / "source", files, seed=55), "ebb:/t")
    t = m / "t"
    (t / "empty").mkdir(0o700)
    (t / "first").write_bytes(random.Random(1).randbytes(200_000))
    os.link(t / "first", t / "second")
    os.chown(t / "first", 12, 34)
    for name in "first", "empty":
        os.setxattr(t / name, "user.color", b"blue")
    return t


def check_links_and_xattrs(t, *names):
    check(os.path.samefile(t / "first", t / "second"), "the two names are one file again")
    for name in names:
        check(os.getxattr(t / name, "user.color") == b"blue", f"the attribute of {name}")


def without_directories(found):
    return {path: what for path, what in found.items() if what[0] != "dir"}


def test_a_removed_tree_is_restored():
    with cluster(start=False, s3="minio") as c:
        keep_versions(c)
        c.s3.put("gone/below/file")
        c.s3.boto.delete_object(Bucket=BUCKET, Key="gone/below/file")
        c.up()
        m = c.mount()
        check(os.listdir(m) == [], f"a folder with only old versions is hidden: {os.listdir(m)}")
        t = source_tree(c, m, 20)
        at = clean_cut(c)
        before = digest(t)
        restore(c, "/t", at, "--to", "/copy")
        same(before, digest(m / "copy"), "a copy of the past")
        check_links_and_xattrs(m / "copy", "first", "empty")
        shutil.rmtree(t)
        c.ebb("flush", "--wait")
        files = len(without_directories(before))
        check(restore(c, "/t", at, "--dry-run")["files"] == files, "a dry run counts each file")
        check(not t.exists(), "a dry run changes nothing")
        check(restore(c, "/t", at)["files"] == files, "each file is restored")
        same(without_directories(before), without_directories(digest(t)), "after rm -rf")
        check_links_and_xattrs(t, "first")


@slow
def test_removed_directories_do_not_return_from_a_minio_with_versions():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.up()
        m = c.mount()
        for script in "mkdir -p top/a kept/gone/b; touch top/a/f kept/gone/b/f", "rm -r top kept/*":
            subprocess.run(["sh", "-ec", script], cwd=m, check=True)
            c.ebb("flush", "--wait")
        listed = c.s3.boto.list_objects_v2(Bucket=BUCKET, Delimiter="/")["CommonPrefixes"]
        check({"Prefix": "top/"} in listed, f"MinIO lists no removed folder: {listed}")
        c.umount(m)
        c.down()
        c.up()
        m = c.mount()
        check(not (m / "top").exists() and not (m / "kept/gone").exists(), "a lookup finds one")
        found = [str(path.relative_to(m)) for path in m.rglob("*")]
        check(found == ["kept"], found)


def directory_modes_and_owners(top):
    found = {str(path.relative_to(top)): path.stat() for path in top.rglob("*") if path.is_dir()}
    return {path: (oct(st.st_mode & 0o7777), st.st_uid) for path, st in found.items()}


@slow
def test_a_directory_without_a_past_is_private_and_belongs_to_the_owner_of_its_files():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.up()
        m = c.mount()
        script = """umask 022; mkdir -p t/ada/a/b t/ada/empty t/busy t/mixed t/kept
            touch t/ada/a/b/f t/ada/a/g t/busy/f t/mixed/ada t/mixed/bob t/kept/f
            chown -R 12 t/ada t/mixed/ada; chown -R 34 t/busy t/mixed/bob; chmod 750 t/kept"""
        subprocess.run(["sh", "-ec", script], cwd=m, check=True)
        at = clean_cut(c)
        subprocess.run(["sh", "-ec", "rm -r t/ada t/mixed; chmod 777 t/busy"], cwd=m, check=True)
        c.ebb("flush", "--wait")
        hidden = [r.key for r in c.s3.front.requests if ".ebb-directory" in r.key]
        check(not hidden, f"hidden objects: {hidden}")
        me = os.getuid()
        wanted = {path: ("0o700", 12) for path in ("ada", "ada/a", "ada/a/b")}
        wanted |= {"busy": ("0o700", 34), "mixed": ("0o700", me), "kept": ("0o750", me)}
        said = c.ebb("restore", "/t", "--at", at, "--to", "/copy").stdout
        same(wanted, directory_modes_and_owners(m / "copy"), "the restore")
        check("6 directories with mode 0700" in said and "empty directories" in said, said)

        for name in "listed", "looked-up":
            view = f"/{name}", f"s3://{BUCKET}/t", "--endpoint", c.s3.front.url
            c.ebb("bucket", "add", *view, "--at", at)
            wait_for("the view", (m / name / ("ada/a/b/f" if name == "looked-up" else "")).exists)
            same(wanted, directory_modes_and_owners(m / name), f"the view {name}")
            c.ebb("bucket", "remove", f"/{name}")

        restore(c, "/t/ada/a/b/f", at)
        restore(c, "/t/busy", at)
        wanted["busy"] = ("0o777", 34)
        del wanted["mixed"]
        same(wanted, directory_modes_and_owners(m / "t"), "ancestors, and an existing directory")


@slow
def test_marker_copies_of_release_0_1_0_are_hidden():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.s3.put("d/ .ebb-directory", b"")
        c.s3.put("d/file")
        c.up()
        m, at = c.mount(), clean_cut(c)
        c.ebb("bucket", "add", "/then", f"s3://{BUCKET}", "--endpoint", c.s3.front.url, "--at", at)
        wait_for("the view", (m / "then/d/file").exists)
        check(restore(c, "/d", at, "--to", "/copy")["skipped_keys"] == 0, "a copy is listed")
        for path in "d", "then/d", "copy":
            check(os.listdir(m / path) == ["file"], f"{path} has {os.listdir(m / path)}")


@slow
def test_a_view_keeps_hard_links():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.up()
        m = c.mount()
        (m / "d").mkdir()
        (m / "d/first").write_text("old")
        os.link(m / "d/first", m / "d/second")
        (m / "d/same").write_text("as it was")
        os.link(m / "d/same", m / "d/same-too")
        at = clean_cut(c)
        (m / "d/first").write_text("new")
        c.ebb("flush", "--wait")
        c.ebb(
            "bucket", "add", "/then", f"s3://{BUCKET}/d", "--endpoint", c.s3.front.url, "--at", at
        )
        wait_for("the view", (m / "then/first").exists)
        check((m / "then/second").read_text() == "old", "the view's bytes")
        check(os.path.samefile(m / "then/first", m / "then/second"), "a view splits the names")
        for order in ("then", "d"), ("d", "then"):
            c.down()
            c.up()
            m = c.mount()
            for d in m / order[0], m / order[1]:
                check(os.path.samefile(d / "same", d / "same-too"), f"/{d.name} in {order}")
        c.up_options["read_only"] = True
        c.forget_all_but_the_bucket()
        m = c.mount()
        check(not os.path.samefile(m / "d/first", m / "d/second"), "a changing bucket joins names")


@slow
def test_removed_directories_are_restored_if_their_markers_have_versions():
    import boto3

    with moto() as url, cluster(start=False, bucket="s3://ebb/some/prefix") as c:
        key = {"aws_access_key_id": "a", "aws_secret_access_key": "b"}
        c.extra_env = {name.upper(): value for name, value in key.items()}
        c.extra_env |= {"AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL": url}
        s3 = boto3.client("s3", endpoint_url=url, region_name="us-east-1", **key)
        s3.create_bucket(Bucket=BUCKET)
        s3.put_bucket_versioning(**ENABLED)
        c.up()
        t = source_tree(c, c.mount(), 60)
        before = digest(t)
        at = clean_cut(c)
        s3.put_object(Bucket=BUCKET, Key="some/prefix/late", Body=b"after the cut")
        refused(c.ebb("restore", "/late", "--at", at, ok=False), 1, "had no /late")
        shutil.rmtree(t)
        c.ebb("flush", "--wait")
        restore(c, "/t", at)
        same(before, digest(t), "after rm -rf")
        check_links_and_xattrs(t, "first", "empty")


@slow
def test_a_restore_replaces_changed_files_and_removes_nothing():
    with cluster(start=False, s3="minio") as c:
        keep_versions(c)
        c.up()
        m = c.mount()
        d = m / "d"
        d.mkdir()
        large = random.Random(2).randbytes(40 << 20)
        for name in "same", "disguised", "mode", "now-a-link":
            (d / name).write_text("old")
        (d / "large").write_bytes(large)
        (d / "link").symlink_to("same")
        (m / "outside").write_text("outside")
        at = clean_cut(c)
        before, inode, st = digest(d), (d / "same").stat().st_ino, (d / "disguised").stat()
        (d / "disguised").write_text("new")
        os.utime(d / "disguised", ns=(st.st_atime_ns, st.st_mtime_ns))
        (d / "mode").chmod(0o400)
        (d / "large").write_text("short")
        for name in "link", "now-a-link":
            (d / name).unlink()
            (d / name).symlink_to("../outside")
        (d / "younger").write_text("stays")
        c.ebb("flush", "--wait")
        before["younger"] = digest(d)["younger"]
        listed = c.ebb("restore", "/d", "--at", at, "--dry-run").stdout.splitlines()[:-1]
        changed = ["/d/disguised", "/d/large", "/d/link", "/d/mode", "/d/now-a-link"]
        check(sorted(listed) == changed, f"a dry run names the changed files: {listed}")
        said = restore(c, "/d", at)
        check((said["files"], said["unchanged"]) == (5, 1), f"one file is skipped: {said}")
        same(before, digest(d), "after the restore")
        check((d / "same").stat().st_ino == inode, "an unchanged file stays")
        check((m / "outside").read_text() == "outside", "no link is followed")
        c.ebb("flush", "--wait")
        check(restore(c, "/d", at)["files"] == 0, "a second restore has nothing to do")
        c.extra_env["AWS_ENDPOINT_URL"] = c.s3.url
        address = json.loads(c.ebb("--json", "up", "--detach").stdout)["meta"][0]
        restore(c, "/d/same", at, "--to", "/new/place", "--cluster", address)
        check((m / "new/place").read_text() == "old", "one file, through the cluster's address")


@slow
def test_a_view_finds_one_of_3000_versions_with_few_requests():
    with cluster(start=False, s3="minio") as c:
        keep_versions(c)
        for key in "d/a", "d/z", "removed/file":
            c.s3.put(key, b"old")
        c.s3.boto.delete_object(Bucket=BUCKET, Key="removed/file")
        times = {}
        for n in range(3000):
            c.s3.put("d/many", str(n).encode())
            if n in (0, 1500):
                times[n] = date_of(c, "d/many")
        c.s3.put("d/later")
        c.s3.put("younger/file")
        c.up()
        for n, at in times.items():
            c.s3.front.forget()
            check(restore(c, "/d", at, "--to", f"/at-{n}")["files"] == 3, "each key once")
            check(c.ebb("cat", f"/at-{n}/many").stdout == str(n), f"version {n}")
            lists = [r for r in c.s3.front.requests if "versions" in r.query]
            check(len(lists) <= 40, f"{len(lists)} listings of versions")
        c.up_options["at"] = times[1500]
        c.forget_all_but_the_bucket()
        m = c.mount()
        check(os.listdir(m) == ["d"], f"folders without keys are hidden: {os.listdir(m)}")
        found = {path.name: path.read_text() for path in (m / "d").iterdir()}
        check(found == {"a": "old", "many": "1500", "z": "old"}, f"the view: {found}")


@slow
def test_a_view_is_read_only_and_carries_an_overlay():
    with cluster(start=False, s3="minio") as c:
        c.s3.put("set/before-versions", b"null")
        keep_versions(c)
        c.up()
        m = c.mount()
        large = random.Random(3).randbytes(40 << 20)
        (m / "set/large").write_bytes(large)
        (m / "set/labels").write_text("old")
        at = clean_cut(c)
        before = digest(m / "set")
        for path in (m / "set").iterdir():
            path.write_text("new")
        c.up_options["at"] = at
        c.forget_all_but_the_bucket()
        c.s3.front.forget()
        m = c.mount()
        same(before, digest(m / "set"), "the view")
        check(c.s3.front.seen("GET", under=".ebb/sums/"), "the stored checksums are read")
        check(c.ebb("rm", "/set/labels", ok=False).returncode != 0, "a view is read-only")
        said = c.up(ok=False, at="1s ago")
        check(said.returncode == 2 and "--dir" in said.stderr, f"its time is fixed: {said.stderr}")
        top, branch = c.dir.parent / "top", c.dir.parent / "branch"
        top.mkdir()
        branch.mkdir()
        if subprocess.call(["mount", "-t", "tmpfs", "tmpfs", top]) != 0:
            raise Skipped("it needs the right to mount")
        try:
            (top / "upper").mkdir()
            (top / "work").mkdir()
            layers = f"lowerdir={m}/set,upperdir={top}/upper,workdir={top}/work"
            if subprocess.call(["mount", "-t", "overlay", "-o", layers, "overlay", branch]) != 0:
                raise Skipped("this kernel has no overlayfs")
            with open(branch / "labels", "a") as labels:
                labels.write(" and more")
            (branch / "before-versions").unlink()
            check((branch / "labels").read_text() == "old and more", "the branch has its change")
            check((branch / "large").read_bytes() == large, "and the view's other files")
        finally:
            subprocess.call(["umount", branch])
            subprocess.call(["umount", top])
        same(before, digest(m / "set"), "the view below the branch")
        check(not [r for r in c.s3.front.requests if r.changes], "nothing is written")


@slow
def test_a_view_of_no_past_is_refused():
    with cluster(start=False, s3="minio") as c:
        c.s3.put("a")
        refused(c.ebb("up", "--at", "1h ago", ok=False), 2, "--bucket")
        refused(c.up(ok=False, at="1h ago", bucket="gs://bucket"), 2, "only S3")
        refused(c.up(ok=False, at="yesterday"), 2, "2h ago")
        refused(c.up(ok=False, at="1s ago"), 4, "keeps no versions")
        keep_versions(c)
        refused(c.up(ok=False, at="2200-01-01"), 4, "in the future", "earlier time")
        refused(c.up(ok=False, at="2001-01-01"), 4, "had no object", "later time")
        check(not [r for r in c.s3.front.requests if r.changes], "nothing is written")


@slow
def test_a_refused_restore_changes_nothing():
    def versions_finding():
        said = json.loads(c.ebb("--json", "doctor", ok=False).stdout)
        return next(f["found"] for f in said["findings"] if f["check"] == "versions")

    def attempt(at, path="/d"):
        return c.ebb("restore", path, "--at", at, ok=False)

    with cluster(s3="minio") as c:
        said = json.loads(c.ebb("--json", "flush", "--wait").stdout)
        check(said["clean_cut"] is None, f"no cut without versions: {said}")
        check(not [r for r in c.s3.front.requests if "versioning" in r.query], "and no request")
        refused(attempt("1s ago"), 4, "keeps no versions")
        check("keeps no versions" in versions_finding(), "the doctor says so")
        keep_versions(c)
        check("keeps versions" in versions_finding(), "the doctor sees the change")
        c.forget_all_but_the_bucket()
        m = c.mount()
        d = m / "d"
        (d / "sub").mkdir(parents=True)
        (m / "elsewhere").mkdir()
        for name in "a-removed", "sub/file", "z":
            (d / name).write_text("old")
        at = clean_cut(c)
        refused(attempt("2200-01-01"), 4, "in the future")
        refused(attempt("2001-01-01"), 4, "had no object")
        refused(attempt(at, "/no-such"), 1, "had no /no-such")
        refused(attempt(at, m / "no-such"), 1, "had no /no-such")
        (d / "sub").chmod(0o700)
        refused(attempt(at), 5, "/d/sub", "ebb flush --wait")
        c.ebb("flush", "--wait")
        (d / "a-removed").unlink()
        (d / "z").write_text("dirty")
        refused(attempt(at), 5, "/d/z", "ebb flush --wait", "--to")
        check((d / "z").read_text() == "dirty", "the dirty file stays")
        (d / "z").unlink()
        (d / "z").mkdir()
        refused(attempt(at), 5, "/d/z", "is a directory now")
        check(not (d / "a-removed").exists(), "not even the first file is restored")
        (m / "other").mkdir()
        (m / "other/sub").symlink_to("../elsewhere")
        said = c.ebb("restore", "/d", "--at", at, "--to", "/other", ok=False)
        refused(said, 5, "/other/sub", "was a directory")
        check(os.listdir(m / "other") == ["sub"], "nothing is restored beside the link")
        check(os.listdir(m / "elsewhere") == [], "and nothing through it")


@slow
def test_a_restore_replaces_no_file_that_is_opened_for_writing_meanwhile():
    """The open comes while the restore reads the old version, and changes no time of the file."""
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.up()
        m, names = c.mount(), ("small", "large", "linked", "symlink")
        for name in "small", "linked":
            (m / name).write_text("old")
        (m / "large").write_bytes(bytes(300_000))
        (m / "symlink").symlink_to("small")
        at = clean_cut(c)
        for name in names:
            (m / name).unlink()
            (m / name).write_text("new")
        os.link(m / "linked", m / "second")
        c.ebb("flush", "--wait")
        for name in names:
            writers = []

            def open_for_writing(request):
                if request.op == "GET" and "versionId" in request.query and not writers:
                    writers.append(open(m / name, "a"))

            c.s3.front.rule = open_for_writing
            said = c.ebb("restore", f"/{name}", "--at", at, ok=False)
            with writers[0] as file:
                file.write(" and newer")
            refused(said, 5, f"/{name}", "ebb flush --wait")
            check((m / name).read_text() == "new and newer", f"the write to {name} is lost")
        check(sorted(os.listdir(m)) == sorted([*names, "second"]), os.listdir(m))


@slow
def test_a_restore_replaces_no_file_unless_versioning_is_known_to_be_on():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.s3.put("f", b"old")
        c.up()
        at, off = clean_cut(c), {"Status": "Suspended"}
        c.s3.boto.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration=off)
        (c.mount() / "f").write_text("the only copy")
        c.ebb("flush", "--wait")
        rights = "s3:GetObject s3:ListBucket s3:GetObjectVersion s3:ListBucketVersions"
        c.extra_env |= c.s3.key_with(allow(*rights.split()))
        refused(c.ebb("restore", "/f", "--at", at, ok=False), 5, "s3:GetBucketVersioning")
        restore(c, "/f", at, "--to", "/beside")


@slow
def test_a_restored_object_has_its_encryption_class_and_tags():
    def settings(key):
        head = c.s3.boto.head_object(Bucket=BUCKET, Key=key)
        tags = c.s3.boto.get_object_tagging(Bucket=BUCKET, Key=key)["TagSet"]
        names = "ServerSideEncryption", "SSEKMSKeyId", "StorageClass"
        return [head.get(name) for name in names], tags

    with cluster(start=False, nodes=1) as c:
        c.extra_env["MINIO_KMS_SECRET_KEY"] = f"k:{'A' * 43}="
        c.use_s3("minio")
        keep_versions(c)
        kms = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "k"}
        c.s3.put("d/small", Tagging="a=b c", **kms)
        c.s3.put("d/large", bytes(17 << 20), StorageClass="REDUCED_REDUNDANCY", **kms)
        c.s3.put("d/empty", b"", ServerSideEncryption="AES256")
        c.s3.put("d/plain")
        before = {key: settings(key) for key in c.s3.keys()}
        c.up()
        m, at = c.mount(), clean_cut(c)
        shutil.rmtree(m / "d")
        c.ebb("flush", "--wait")
        restore(c, "/d", at)
        c.ebb("flush", "--wait")
        same(before, {key: settings(key) for key in before}, "the restored objects")
        check(os.listxattr(m / "d/small") == [], os.listxattr(m / "d/small"))


@slow
def test_a_restore_replaces_a_file_that_is_evicted_meanwhile():
    with cluster(start=False, s3="minio", nodes=1, inodes_max=1) as c:
        keep_versions(c)
        c.s3.put("d/f", b"old")
        c.up()
        at = clean_cut(c)
        c.s3.put("d/f", b"new")
        # The slow read is the fault.
        c.s3.front.rule = lambda r: time.sleep(4) if (r.op, r.key) == ("GET", "d/f") else None
        check(restore(c, "/d", at)["files"] == 1, "the file is restored")
