"""Clusters that take their users from the bucket: read-only ones (R260), and new ones (R119)."""

import contextlib
import json
import os
import shutil

from front import refuse
from harness import check, cluster, slow, wait_for
from more_buckets import add, another_cluster
from undo import clean_cut, keep_versions, refused
from users import DENIED, User, team


@contextlib.contextmanager
def reader_of(c, **up):
    """A read-only cluster on the bucket of `c`, with its key."""
    with another_cluster(c, c.s3) as reader:
        reader.dir.mkdir(0o700)
        shutil.copy(c.dir / "key", reader.dir)
        reader.up(**up)
        yield reader


def read_as(user, c, path):
    """Reads a file of the cluster `c` with the user's token."""
    return c.ebb("--token-file", user.file, "cat", path, ok=False)


@slow
def test_read_only_clusters_and_views_follow_the_present_users():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.s3.put("users/ada/f")
        c.s3.put("users/bob/f")
        c.up()
        ada, bob = team(c)
        at = clean_cut(c)
        c.ebb("user", "revoke", "bob")
        with reader_of(c, at=at) as view, reader_of(c, read_only=True, meta_shards=2) as reader:
            said = read_as(bob, view, "/users/bob/f")
            check(said.returncode == DENIED, f"a view has the users of its time: {said}")
            c.ebb("user", "add", "eve")
            c.ebb("volume", "share", "/users/ada", "eve")
            eve = User(c, "eve")
            for other in view, reader:
                wait_for("a new user", lambda: read_as(eve, other, "/users/ada/f").stdout == "x")
            c.ebb("user", "revoke", "eve")
            for other in view, reader:
                wait_for(
                    "the revocation",
                    lambda: read_as(eve, other, "/users/ada/f").returncode == DENIED,
                )
                check(read_as(ada, other, "/users/ada/f").stdout == "x", "others are served")
            reader.down("--keep")
            c.ebb("user", "revoke", "ada")
            reader.up(meta_shards=2)
            said = read_as(ada, reader, "/users/ada/f")
            check(said.returncode == DENIED, f"the first call after a restart: {said}")


@slow
def test_a_read_only_cluster_serves_no_token_without_a_table_that_it_can_trust():
    def wait_for_warning(words):
        wait_for(words, lambda: any(words in w for w in reader.status()["warnings"]), 120, 1)

    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("secret")
        add(c, "/data", data)
        c.s3.put("users/ada/f")
        older = c.s3.get(".ebb/users")
        ada, _ = team(c)
        c.down()
        true = c.s3.get(".ebb/users")
        forged = json.loads(true)
        forged["version"] += 1
        forged["users"][0]["is_admin"] = True
        with reader_of(c, read_only=True) as reader:
            check(read_as(ada, reader, "/users/ada/f").stdout == "x", "her own file")
            c.s3.put(".ebb/users", json.dumps(forged).encode())
            wait_for_warning("wasn't signed")
            c.s3.put(".ebb/users", older)
            wait_for_warning("an older table")
            c.s3.front.rule = lambda r: refuse(403, "Denied") if r.key == ".ebb/users" else None
            c.s3.put(".ebb/users", true)
            check(reader.ebb("cat", "/data/secret").stdout == "x", "the key is served")
            refused(read_as(ada, reader, "/users/ada/f"), 1, "whether the token was revoked")
            c.s3.front.rule = None
            wait_for("her file", lambda: read_as(ada, reader, "/users/ada/f").stdout == "x")
            check(read_as(ada, reader, "/data/secret").returncode != 0, "the forged right counts")


@slow
def test_a_read_only_cluster_without_added_buckets_takes_no_forged_table():
    with cluster(s3="minio", nodes=1) as c:
        c.s3.put("secret")
        ada, _ = team(c)
        c.down()
        forged = json.loads(c.s3.get(".ebb/users"))
        forged["version"] += 1
        forged["users"][0]["is_admin"] = True
        with reader_of(c, read_only=True) as reader:
            reader.ebb("--token-file", ada.file, "ls", "/")
            c.s3.put(".ebb/users", json.dumps(forged).encode())
            c.s3.front.forget()
            wait_for("some reads", lambda: len(c.s3.front.seen("HEAD", under=".ebb/users")) > 3)
            check(read_as(ada, reader, "/secret").returncode != 0, "the forged right counts")


@slow
def test_a_read_only_cluster_takes_no_forged_table_after_a_restart():
    with cluster(s3="minio", nodes=1) as c:
        c.s3.put("secret")
        c.s3.put("users/ada/f")
        ada, _ = team(c)
        c.down()
        true = c.s3.get(".ebb/users")
        forged = json.loads(true)
        forged["version"] += 1
        forged["users"][0]["is_admin"] = True
        with reader_of(c, read_only=True) as reader:
            for options in ["--keep"], []:
                wait_for("her file", lambda: read_as(ada, reader, "/users/ada/f").stdout == "x")
                c.s3.put(
                    ".ebb/users", json.dumps(json.loads(true) | {"cluster_version": 1}).encode()
                )
                c.s3.front.forget()
                wait_for("reads", lambda: len(c.s3.front.seen("HEAD", under=".ebb/users")) > 1)
                reader.down(*options)
                c.s3.put(".ebb/users", json.dumps(forged).encode())
                reader.up()
                said = read_as(ada, reader, "/secret")
                check(said.returncode != 0, f"the forged right counts after `down` {options}")
                c.s3.put(".ebb/users", true)


@slow
def test_an_older_user_table_brings_no_revoked_token_back():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("secret")
        add(c, "/data", data)
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/data", "--owner", "ada")
        ada, older = User(c, "ada"), c.s3.get(".ebb/users")
        c.ebb("user", "revoke", "ada")
        c.down()
        c.s3.put(".ebb/users", older)
        c.up()
        said = read_as(ada, c, "/data/secret")
        check(said.returncode == DENIED, f"the token is back: {said}")
        check(c.ebb("cat", "/data/secret").stdout == "x", "the bucket is closed")
        wait_for("the newest table", lambda: b'"is_revoked": true' in c.s3.get(".ebb/users"))
        modes = [os.stat(path).st_mode & 0o777 for path in c.dir.glob("users-*")]
        check(modes == [0o600], f"the local copy: {modes}")


@slow
def test_a_forged_or_removed_user_table_changes_no_right():
    with cluster(s3="minio", nodes=1) as c:
        c.s3.put("secret")
        c.s3.put("users/ada/f")
        ada, _ = team(c)
        forged = json.loads(c.s3.get(".ebb/users"))
        forged["users"][0]["is_admin"] = True
        version = forged["version"]
        for version_step in -1, 0, 1:
            c.down()
            forged["version"] = version + version_step
            c.s3.put(".ebb/users", json.dumps(forged).encode())
            refused(c.up(ok=False), 1, "wasn't signed", "rename that object")
            check(json.loads(c.s3.get(".ebb/users")) == forged, "the table is overwritten")
            c.s3.boto.delete_object(Bucket=c.s3.bucket, Key=".ebb/users")
            c.up()
            check(read_as(ada, c, "/secret").returncode != 0, "the forged right counts")
            check(read_as(ada, c, "/users/ada/f").stdout == "x", "she has lost her volume")


@slow
def test_a_cluster_without_a_local_copy_takes_unsigned_users_only_when_it_is_told_to():
    with cluster(s3="minio", nodes=1) as c:
        c.s3.put("secret")
        ada, _ = team(c)
        c.down()
        c.remove_local_user_table()
        forged, owner = json.loads(c.s3.get(".ebb/users")), c.s3.get(".ebb/owner")
        forged["users"][0]["is_admin"] = True
        as_of_0_1_0 = {k: v for k, v in forged.items() if k != "signature"} | {"cluster_version": 1}
        for table in forged, as_of_0_1_0:
            c.s3.put(".ebb/users", json.dumps(table).encode())
            refused(c.up(ok=False), 1, "wasn't signed", "--trust-users")
            check(c.s3.get(".ebb/owner") == owner, "a refused start has taken the bucket")
        with reader_of(c, read_only=True) as reader:
            wait_for("a warning", lambda: "--trust-users" in str(reader.status()["warnings"]))
            check(read_as(ada, reader, "/secret").returncode != 0, "the forged right counts")
            reader.down()
            reader.up(trust_users=True)
            wait_for("the trusted right", lambda: read_as(ada, reader, "/secret").stdout == "x")
        c.up(trust_users=True)
        check(read_as(ada, c, "/secret").stdout == "x", "the trusted right doesn't count")
        c.down()
        c.remove_local_user_table()
        c.s3.put(".ebb/users", json.dumps(forged).encode())
        refused(c.up(ok=False), 1, "wasn't signed")


@slow
def test_a_cluster_with_another_key_that_changes_no_user_stops_no_start():
    with cluster(s3="minio", nodes=1) as c:
        c.s3.put("users/ada/f")
        ada, _ = team(c)
        c.down()
        with another_cluster(c, c.s3) as other:
            other.up(trust_users=True)
            other.down()
        c.up()
        check(read_as(ada, c, "/users/ada/f").stdout == "x", "she has lost her volume")


@slow
def test_a_view_shows_a_new_volumes_owner_no_files_of_the_operator():
    with cluster(start=False, s3="minio", nodes=1) as c:
        keep_versions(c)
        c.s3.put("users/ada/secret")
        c.up()
        without_users = clean_cut(c)
        c.ebb("user", "add", "eve")
        without_volume = clean_cut(c)
        c.ebb("rm", "/users/ada/secret")
        ada, _ = team(c)
        for at in without_users, without_volume:
            with reader_of(c, at=at) as view:
                wait_for("the present users", lambda: "ada" in view.ebb("user", "list").stdout)
                check(view.ebb("cat", "/users/ada/secret").stdout == "x", "the key reads it")
                check(read_as(ada, view, "/users/ada/secret").returncode != 0, "she reads it")
