"""Wrong and hostile input for added buckets. Each refusal says what to do, and changes nothing."""

import errno
import os
import shutil
import subprocess

from access import allow
from buckets import KEY
from front import Front, reply
from harness import check, cluster, slow, wait_for
from more_buckets import (
    add,
    another_cluster,
    check_objects,
    is_given_back,
    listed,
    wait_for_names,
    wait_for_state,
    write_credentials,
    write_files,
)
from semantics import expect
from undo import refused


def check_no_bucket_was_added(c, store):
    check(list(listed(c)) == [""], f"the cluster has {listed(c)}")
    check(c.s3.get(".ebb/users") is None, "the user table has changed")
    check(store.keys() == [], f"the bucket has {store.keys()}")


def play_other_region(_):
    """This is the reply of another region's endpoint at AWS, for a bucket in eu-west-1."""
    text = "The bucket you are attempting to access must be addressed using another endpoint"
    error = f"<Error><Code>PermanentRedirect</Code><Message>{text}</Message></Error>"
    return reply(301, error.encode(), {"x-amz-bucket-region": "eu-west-1"})


@slow
def test_a_wrong_url_key_or_region_adds_no_bucket():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        write_credentials(
            c, "wrong", {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": "old-key"}
        )
        write_credentials(c, "reader", c.s3.key_with(allow("s3:GetObject", "s3:ListBucket")))
        there, with_secret = ["--endpoint", data.front.url], data.front.url.replace("//", "//a:b@")
        for arguments, code, *words in [
            (["/data", "data"], 2, "s3://BUCKET"),
            (["/data", "az://container"], 2, "az://ACCOUNT/CONTAINER"),
            (["/data", "gs://data", *there], 1, "own token", "--credentials"),
            (["/data", "az://account/data", *there], 1, "own token", "--credentials"),
            (["/", "s3://data"], 2, "right below the root"),
            (["/a/b", "s3://data"], 2, "right below the root"),
            (["/.ebb", "s3://data", *there], 1, "right below the root"),
            (["/data", "s3://missing", *there], 1, "does not exist", "create it"),
            (["/data", "s3://data", "--endpoint", "http://127.0.0.1:1"], 1, "--endpoint"),
            (["/data", "s3://data", "--endpoint", with_secret], 1, "put the secret into a file"),
            (["/data", "s3://data", *there, "--credentials", "../key"], 2, "not a path"),
            (["/data", "s3://data", *there, "--credentials", "missing"], 1, "needs this file"),
            (["/data", "s3://data", *there, "--credentials", "wrong"], 1, "refuses", "check"),
            (["/data", "s3://data", *there, "--credentials", "reader"], 1, "use --read-only"),
            (["/data", "s3://data", *there, "--at", "1s ago"], 1, "keeps no versions"),
        ]:
            said = c.ebb("bucket", "add", *arguments, ok=False)
            refused(said, code, *words)
            check("ebb up" not in said.stderr, f"the advice is for another command: {said.stderr}")
            check("old-key" not in said.stderr, f"the error has the secret: {said.stderr}")
        data.front.rule = play_other_region
        in_wrong_region = add(c, "/data", data, ok=False)
        check_no_bucket_was_added(c, data)
        check(c.ebb("ls", "/").stdout.strip() == "", "a directory is left")
        refused(in_wrong_region, 1, "in the region eu-west-1", "--endpoint")
        data.front.rule = None
        data.put("images/a")
        for prefix in "images", "imagse":
            said = add(c, f"/{prefix}", data, "--read-only", prefix=prefix).stdout
            check(("check the URL's prefix" in said) == (prefix == "imagse"), said)


@slow
def test_a_directory_that_is_not_empty_gets_no_bucket():
    with cluster(s3="minio", nodes=1) as c:
        data, m = c.s3.another_bucket("data"), c.mount()
        files = {"file": b"x", "dirty/file": b"x"}
        write_files(m, files)
        wait_for_names(m, "dirty", "file")
        # The cluster hasn't seen this key yet.
        c.s3.put("theirs/file")
        refused(add(c, "/theirs", data, ok=False), 1, "isn't empty")
        refused(add(c, "/dirty", data, ok=False), 1, "isn't empty", "empty or missing")
        refused(add(c, "/file", data, ok=False), 1, "is a file", "empty or missing")
        check_no_bucket_was_added(c, data)
        c.ebb("flush", "--wait")
        check_objects(c.s3, files | {"theirs/file": b"x"})
        (m / "dirty/file").unlink()
        c.ebb("flush", "--wait")
        add(c, "/dirty", data)


@slow
def test_no_object_gets_two_writable_paths():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("x/y/file")
        add(c, "/data", data, prefix="x")
        table, keys = c.s3.get(".ebb/users"), data.keys()
        add(c, "/data", data, prefix="x/")
        refused(add(c, "/data", data, prefix="z", ok=False), 1, "ebb bucket remove /data")
        refused(add(c, "/again", data, prefix="x", ok=False), 1, "the bucket of /data already")
        refused(add(c, "/again", c.s3, ok=False), 1, "the bucket of / already")
        for url, endpoint, owner in [
            ("s3://data/x/y", data.front.url, "/data"),
            ("s3://data", data.front.url, "/data"),
            ("s3://ebb/below", c.s3.front.url, "/"),
            # The server's own address is an alias of each front.
            ("s3://data/x", data.url, "/data"),
            ("s3://data/x/y", data.url, "/data"),
            ("s3://data", data.url, "/data"),
            ("s3://ebb/below", data.url, "/"),
        ]:
            said = c.ebb("bucket", "add", "/again", url, "--endpoint", endpoint, ok=False)
            refused(said, 1, "overlaps", f"the bucket of {owner}:", "--read-only")
        check((c.s3.get(".ebb/users"), data.keys()) == (table, keys), data.keys())
        check(not c.s3.keys("below") and list(listed(c)) == ["", "data"], listed(c))
        add(c, "/beside", data, prefix="xy")
        add(c, "/reader", data, "--read-only", prefix="x/y")
        check(c.ebb("cat", "/reader/file").stdout == "x", "a read-only overlap is allowed")


@slow
def test_a_bucket_of_another_cluster_is_only_read():
    """First at the addition. Then at a wake, because the other cluster came during the sleep."""
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("file")
        with another_cluster(c, data) as other:
            other.up()
            owner = data.get(".ebb/owner")
            refused(add(c, "/data", data, ok=False), 1, "belongs to", "ebb down", "--read-only")
            check(data.get(".ebb/owner") == owner and list(listed(c)) == [""], listed(c))
            add(c, "/data", data, "--read-only")
            c.ebb("bucket", "remove", "/data")
            check(data.get(".ebb/owner") == owner, "a reader has changed the owner object")
            other.down()

            add(c, "/data", data)
            c.down()
            other.up()
            c.up()
            check("belongs to" in wait_for_state(c, "data", "closed")["error"], listed(c))
            refused(add(c, "/data", data, ok=False), 1, "isn't ready", "belongs to")
            d = c.mount() / "data"
            check((d / "file").read_bytes() == b"x", "its files are read")
            expect(errno.EPERM, (d / "new").touch, "a new file in the other cluster's bucket")
            other.down()
        wait_for_state(c, "data", "ready")
        (d / "new").write_bytes(b"ours")
        c.ebb("flush", "--wait")
        check_objects(data, {"file": b"x", "new": b"ours"})


@slow
def test_a_cluster_on_a_copy_of_the_first_bucket_must_steal_the_added_ones():
    with cluster(s3="minio", nodes=1) as c:
        data, copy = c.s3.another_bucket("data"), c.s3.another_bucket("copy")
        add(c, "/data", data)
        d = c.mount() / "data"
        (d / "delegated").mkdir()
        copy.put(".ebb/users", c.s3.get(".ebb/users"))
        with another_cluster(c, copy) as other:
            other.dir.mkdir(0o700)
            shutil.copy(c.dir / "key", other.dir)
            other.up()
            check("belongs to" in wait_for_state(other, "data", "closed")["error"], listed(other))
            check(listed(c)["data"]["state"] == "ready", listed(c))
            add(other, "/data", data, "--steal-bucket")
            wait_for_state(c, "data", "closed")

            def is_create_refused():
                try:
                    (d / "delegated" / os.urandom(8).hex()).touch()
                except PermissionError:
                    return True

            wait_for("the delegation to end", is_create_refused)
            c.ebb("bucket", "remove", "/data", "--give-up", "--yes")
            check(not is_given_back(data), "the former owner has released the bucket")


def test_no_rename_or_link_crosses_buckets_and_their_directories_stay():
    with cluster(s3="minio", nodes=1) as c:
        data, empty = c.s3.another_bucket("data"), c.s3.another_bucket("empty")
        add(c, "/data", data)
        add(c, "/empty", empty)
        m = c.mount()
        write_files(m, {"dir/file": b"first", "data/dir/file": b"added"})
        for source, target in ("dir", "data"), ("data/dir", "dir"), ("data/dir", "empty"):
            file, new, what = m / source / "file", m / target / "new", f"{source} to {target}"
            expect(errno.EXDEV, lambda: file.rename(new), f"a rename from {what}")
            expect(errno.EXDEV, lambda: os.link(file, new), f"a link from {what}")
            expect(errno.EXDEV, lambda: file.parent.rename(new), f"a directory from {what}")
        expect(errno.EBUSY, (m / "empty").rmdir, "the removal of a bucket's directory")
        expect(errno.EBUSY, lambda: (m / "data").rename(m / "new"), "its rename")
        expect(errno.EBUSY, lambda: (m / "dir").rename(m / "empty"), "a rename over it")
        expect(errno.EPERM, (m / "data/.ebb").mkdir, "the reserved name")
        check(os.listdir(m / "data") == ["dir"], os.listdir(m / "data"))
        c.ebb("flush", "--wait")
        subprocess.run(["mv", m / "data/dir", m / "empty/moved"], check=True)
        subprocess.run(["mv", m / "dir/file", m / "data/moved"], check=True)
        c.ebb("flush", "--wait")
        check_objects(c.s3, {})
        check_objects(data, {"moved": b"first"})
        check_objects(empty, {"moved/file": b"added"})


@slow
def test_keys_of_the_first_bucket_below_the_directory_are_hidden_reported_and_kept():
    with cluster(s3="minio", nodes=1, outside_ms=1000) as c:
        data = c.s3.another_bucket("data")
        add(c, "/data", data)
        m = c.mount()
        wait_for_names(m / "data")
        theirs = {"data/hidden": b"theirs", "later": b"theirs"}
        for key, body in theirs.items():
            c.s3.put(key, body)
        # A listing that shows the later object has seen the hidden one, too.
        wait_for_names(m, "data", "later")
        check(os.listdir(m / "data") == [] and not (m / "data/hidden").exists(), "it is shown")
        (m / "data/hidden").write_bytes(b"ours")
        c.down()
        check_objects(data, {"hidden": b"ours"})

        # A leader looks for such keys when it begins, and then each ten minutes.
        c.up()
        wait_for("a warning", lambda: any("'data/hidden'" in w for w in c.warnings()))
        hidden = c.mount() / "data/hidden"
        check(hidden.read_bytes() == b"ours", "the file is that of the added bucket")
        hidden.unlink()
        c.ebb("bucket", "remove", "/data")
        check_objects(data, {})
        check_objects(c.s3, theirs)
        wait_for_names(hidden.parent, "hidden")
        check(hidden.read_bytes() == b"theirs", "the removal shows the key")


def check_closed_until_added_again(c, store, forged_front, **up):
    forged_front.forget()
    c.up(**up)
    error = wait_for_state(c, "data", "closed")["error"]
    check("wasn't signed" in error and "ebb bucket add /data" in error, error)
    d = c.mount() / "data"
    expect(errno.EIO, lambda: os.listdir(d), "a listing")
    expect(errno.EIO, (d / "file").read_bytes, "a read")
    expect(errno.EIO, (d / "new").touch, "a new file")
    # A new table, which the cluster signs, must not make the entry valid.
    c.ebb("user", "add", "ada")
    c.down()
    c.up()
    check(listed(c)["data"]["state"] == "closed", listed(c))
    check(not forged_front.requests, f"the entry's server got {forged_front.requests}")
    add(c, "/data", store)
    wait_for_state(c, "data", "ready")
    check(c.ebb("cat", "/data/file").stdout == "x", "the file is back")
    c.down()


@slow
def test_a_forged_user_table_opens_no_bucket():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("file")
        add(c, "/data", data)
        c.down()
        c.remove_local_user_table()
        table, thief = c.s3.get(".ebb/users").decode(), Front(data.front.server_port, 0)
        check(data.front.url in table, table)
        c.s3.put(".ebb/users", table.replace(data.front.url, thief.url).encode())
        check_closed_until_added_again(c, data, thief)
        # For a cluster with a new key, the true table is a forged one.
        with another_cluster(c, c.s3) as other:
            check_closed_until_added_again(other, data, data.front, trust_users=True)
