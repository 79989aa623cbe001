"""Users, volumes and tokens, with the commands and mounts that people use (docs/run/USERS.md)."""

import errno
import json
import os
import re
import subprocess
import time

import harness
import pages
from harness import also_timed, check, cluster, slow, time_limit, wait_for
from semantics import expect

DENIED = 6


class User:
    """Has a token and the cluster's address, but neither its directory nor its key."""

    def __init__(self, c, name, *caveats):
        self.c, self.name = c, name
        self.token = c.ebb("token", "create", "--user", name, *caveats).stdout.strip()
        self.file = c.dir.parent / f"token-{name}-{len(caveats)}"
        self.file.write_text(self.token)

    def env(self):
        meta = json.loads((self.c.dir / "run/endpoints.json").read_text())["meta"]
        return ["env", f"EBB_DIR={self.c.dir.parent / 'nowhere'}", f"EBB_CLUSTER={','.join(meta)}"]

    def ebb(self, *args, **kw):
        return self.c.ebb(*args, inside=[*self.env(), f"EBB_TOKEN={self.token}"], **kw)

    def mount(self):
        return self.c.mount(
            f"mnt-{self.file.name}", "-o", f"token_file={self.file}", inside=self.env()
        )


def team(c):
    """Ada and Bob, each with a volume."""
    for name in ("ada", "bob"):
        c.ebb("user", "add", name)
        c.ebb("volume", "create", f"/users/{name}", "--owner", name)
    return User(c, "ada"), User(c, "bob")


def volumes(who):
    return {v["path"]: v for v in json.loads(who.ebb("volume", "list", "--json").stdout)}


def test_each_user_has_their_volumes_on_a_mount_and_in_commands():
    with cluster(s3="any", nodes=1) as c:
        c.s3.put("data/set/a", b"from the bucket")
        c.s3.put("private/b", b"nobody's")
        ada, bob = team(c)
        c.ebb("volume", "create", "/data", "--owner", "ada")
        check(volumes(c)["/data"]["bytes"] == 15, f"objects count: {volumes(c)}")
        ada.ebb("volume", "share", "/data", "bob")
        a, b = ada.mount(), bob.mount()
        (a / "users/ada/secret").write_text("hers")
        (b / "users/bob/dir").mkdir()
        for i in range(50):
            (b / f"users/bob/dir/{i}").write_text("his")
        seen = sorted(os.path.relpath(d, b) for d, _, _ in os.walk(b))
        check(
            seen == [".", "data", "data/set", "users", "users/bob", "users/bob/dir"],
            f"Bob sees {seen}",
        )
        check(
            (b / "users/bob/../../data/set/a").read_text() == "from the bucket",
            "Bob reads what is shared",
        )
        expect(errno.ENOENT, (b / "users/ada/secret").read_text, "another user's file")
        expect(errno.EACCES, lambda: (b / "data/set/a").write_text(""), "a reader writes")
        expect(errno.EACCES, (b / "users/eve").mkdir, "a name above the volumes")
        expect(
            errno.EXDEV,
            lambda: (a / "users/ada/secret").rename(a / "data/secret"),
            "a rename across a border",
        )
        expect(
            errno.EXDEV,
            lambda: os.link(a / "data/set/a", a / "users/ada/a"),
            "a link across a border",
        )
        check(sorted(volumes(bob)) == ["/data", "/users/bob"], f"{volumes(bob)}")
        bob.ebb("mkdir", "-p", "/users/bob/x/y")
        bob.ebb("cp", "-r", "ebb:/data/set", "ebb:/users/bob/x/y")
        bob.ebb("flush", "--wait")
        keys = c.bucket_sizes()
        check(
            "users/bob/dir/49" in keys and "users/ada/secret" not in keys,
            f"a flush is for one's own files: {keys}",
        )
        bob.ebb("evict", "/")
        bob.ebb("warm", "/data")
        job = bob.ebb(
            "job", "run", "--", "sh", "-c", 'echo "$EBB_JOB" && echo result >"$EBB_JOB/out"'
        ).stdout
        check(job.startswith(str(b)), f"the job's directory is below his mount: {job}")
        for command in (
            ["status"],
            ["scale", 0],
            ["user", "list"],
            ["token", "create", "--user", "ada"],
            ["volume", "quota", "/users/bob", "--bytes", "1TiB"],
            ["rm", "/data/set/a"],
        ):
            refused = bob.ebb(*command, ok=False)
            check(
                refused.returncode == DENIED,
                f"ebb {command}: {refused.returncode} {refused.stderr}",
            )
        bob.token = bob.ebb(
            "token", "narrow", "--volume", "/users/bob", "--read-only", "--for", "8h"
        ).stdout.strip()
        check(
            "reads /users/bob; for" in bob.ebb("token", "show").stdout,
            bob.ebb("token", "show").stdout,
        )
        check(
            bob.ebb("ls", "/").stdout.split() in (["users"], ["users/"]), bob.ebb("ls", "/").stdout
        )
        check(
            bob.ebb("rm", "/users/bob/dir/0", ok=False).returncode == DENIED,
            "a narrowed token only reads",
        )
        c.ebb("volume", "quota", "/users/bob", "--bytes", "1MiB", "--names", 10)
        one = User(c, "bob", "--volume", "/users/bob").mount()

        def df():
            space = os.statvfs(one / "users/bob")
            return space.f_blocks, space.f_bavail, space.f_files, space.f_ffree

        wait_for("the quota in `df`, and no free name above it", lambda: df() == (256, 255, 10, 0))


def test_wrong_users_volumes_and_tokens_are_told_in_words():
    with cluster(nodes=1) as c:
        ada, _ = team(c)
        m = c.mount()
        (m / "linked").mkdir()
        (m / "file").write_text("")
        os.link(m / "file", m / "linked/file")
        for command, words in [
            (["user", "add", "a b"], "letters"),
            (["user", "revoke", "eve"], "ebb user add"),
            (["volume", "create", "/"], "below the root"),
            (["volume", "create", "/users"], "don't nest"),
            (["volume", "create", "/file"], "not a directory"),
            (["volume", "create", "/linked"], "names inside and outside"),
            (["volume", "create", "/new", "--owner", "eve"], "no user"),
            (["volume", "quota", "/users/ada"], "--bytes"),
            (["volume", "share", "/none", "ada"], "no volume"),
            (["token", "create"], "--user"),
            (["token", "create", "--volume", "/users/ada/below"], "no volume"),
            (["token", "create", "--volume", "/users/ada", "--user", "bob"], "ebb volume share"),
            (["token", "create", "--user", "ada", "--for", "8"], "8h"),
            (["token", "narrow"], "EBB_TOKEN"),
            (["mv", "/users", "/people"], "keep their names"),
        ]:
            refused = c.ebb(*command, ok=False)
            check(
                refused.returncode != 0 and words in refused.stderr,
                f"ebb {command}: {refused.stderr}",
            )
        check(
            sorted(volumes(c)) == ["/users/ada", "/users/bob"] and not (m / "new").exists(),
            "nothing has changed",
        )
        whole = ada.token
        secret = whole.rindex(".") + 1
        for ada.token, words in [
            (whole[:-9], "part of it is missing"),
            (whole[:secret] + "A" * 9 + whole[secret + 9 :], "damaged"),
        ]:
            refused = ada.ebb("ls", "/", ok=False)
            check(words in refused.stderr, refused.stderr)


def test_a_quota_for_jobs_limits_their_names():
    with cluster(nodes=1) as c:
        ada, bob = team(c)
        c.ebb("user", "add", "bob", "--job-quota", "1GiB")
        c.ebb("user", "add", "ada", "--job-quota", "1GiB", "--job-names", "3")
        users = json.loads(c.ebb("user", "list", "--json").stdout)
        names = {user["name"]: user["job_names"] for user in users}
        check(names == {"ada": 3, "bob": 16384}, names)
        hers, more, his = (who.ebb("job", "begin").stdout.strip() for who in (ada, ada, bob))
        ada.ebb("mkdir", f"{hers}/last")
        refused = ada.ebb("mkdir", f"{more}/beyond", ok=False)
        check("quota" in refused.stderr, refused.stderr)
        bob.ebb("mkdir", f"{his}/d")


@also_timed
def test_a_revoked_token_is_dead_at_once_and_in_the_next_cluster():
    with cluster(s3="any", nodes=1) as c:
        ada, bob = team(c)
        m = bob.mount()
        (m / "users/bob/file").write_bytes(os.urandom(8 << 20))
        (m / "users/bob/small").write_text("his")
        fd = os.open(m / "users/bob/file", os.O_RDONLY)

        def is_dead(call):
            try:
                call()
            except OSError as e:
                return e.errno in (errno.EACCES, errno.ESTALE)

        def read():
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            os.pread(fd, 4096, 5 << 20)

        c.ebb("user", "revoke", "bob")
        began = time.monotonic()
        check(
            b'"is_revoked": true'
            in c.s3.boto.get_object(Bucket="ebb", Key=".ebb/users")["Body"].read(),
            "the bucket knows",
        )
        check(bob.ebb("ls", "/", ok=False).returncode == DENIED, "commands are refused")
        for call in ((m / "users/bob/small").read_text, read):
            wait_for("the mount to be refused", lambda: is_dead(call), time_limit(30))
        took = time.monotonic() - began
        os.close(fd)
        c.s3.boto.delete_object(Bucket="ebb", Key=".ebb/users")
        key = (c.dir / "key").read_bytes()
        c.down()
        c.remove_local_user_table()
        c.up()
        check(key == (c.dir / "key").read_bytes(), "the new cluster has the same key")
        refused = bob.ebb("ls", "/", ok=False)
        check(
            refused.returncode == DENIED and "revoked" in refused.stderr,
            f"after a restart: {refused.stderr}",
        )
        ada.ebb("mkdir", "/users/ada/hers")
        c.forget_all_but_the_bucket(trust_users=True)
        wait_for(
            "the volume to be counted", lambda: volumes(c)["/users/bob"]["bytes"] == (8 << 20) + 3
        )
        check(
            User(c, "ada").ebb("ls", "/users/ada").stdout.startswith("hers"),
            "a cluster with a new key has the users",
        )
        return f"dead on the mount after {took:.1f} s"


def usage(who, *args):
    return {
        line["path"]: line["byte_seconds"]
        for line in json.loads(who.ebb("usage", "--json", *args).stdout)
    }


@slow
def test_the_day_of_two_users_on_the_page_works_and_its_bill_is_right():
    with cluster(nodes=1) as c:
        code, day = pages.shell(c, pages.ROOT / "docs/run/two-users.sh", WAIT_SECONDS="60")
        check(code == 0, day)
        billed, counted = map(
            int, re.search(r"stored (\d+) byte-seconds; the script has counted (\d+)", day).groups()
        )
        check(abs(billed - counted) < counted / 100, day)
        for words in (
            "quota exceeded",
            "is for operators",
            "scratch-1 used",
            "was revoked",
            "/.ebb/jobs/scratch-1",
        ):
            check(words in day, f"no '{words}' in {day}")
        return f"billed {billed}, counted {counted} byte-seconds"


@slow
def test_the_bill_has_the_cached_bytes_and_outlives_the_cluster():
    with cluster(s3="any", nodes=2, usage_scan_ms=200, meta_shards=3, outside_ms=3_600_000) as c:
        ada, bob = team(c)
        m = ada.mount()
        (m / "users/ada/data").write_bytes(os.urandom(24 << 20))
        bob.ebb("mkdir", "/users/bob/empty")

        def cached():
            """The bytes in the cache. The bill's own clock is the sum of what is stored."""
            before = usage(ada)["/users/ada"]
            wait_for(
                "two seconds on the bill",
                lambda: usage(ada)["/users/ada"]["stored"] > before["stored"] + (48 << 20),
                pause=0.5,
            )
            after = usage(ada)["/users/ada"]
            return (
                (24 << 20)
                * (after["cached_device"] - before["cached_device"])
                / (after["stored"] - before["stored"])
            )

        wait_for("the cached bytes on the bill", lambda: abs(cached() / (24 << 20) - 1) < 0.01, 30)
        check(
            usage(bob) == {} and bob.ebb("usage", "--user", "ada", ok=False).returncode == DENIED,
            "a bill is private",
        )
        check(bob.ebb("cache", "clear", "--user", "ada", ok=False).returncode != 0, "so is a cache")
        c.s3.put("users/ada/outside", b"")
        c.ebb("cache", "clear", "--user", "ada")
        check(c.bucket_sizes()["users/ada/data"] == 24 << 20, "a clear flushes")
        check(
            ada.ebb("ls", "/users/ada").stdout.split() == ["data", "outside"],
            "a clear compares with the bucket",
        )
        wait_for("an empty cache on the bill", lambda: cached() == 0, 30)
        before = usage(c)["/users/ada"]
        c.forget_all_but_the_bucket(trust_users=True)
        after = usage(c, "--user", "ada")["/users/ada"]
        check(
            after["stored"] > before["stored"]
            and after["cached_device"] == before["cached_device"],
            f"{before}, then {after}",
        )
        check(usage(c, "--since", "2999-01-01") == {}, "a later start leaves it out")
        check(
            c.ebb("usage", "--csv").stdout.splitlines()[1].startswith("ada,/users/ada,"),
            "CSV has a line for each volume",
        )


def test_the_audit_trail_has_each_call_and_a_full_disk_fails_none():
    with cluster(start=False, nodes=1) as c:
        trail = c.dir.parent / "audit"
        trail.mkdir()
        if (
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", trail]).returncode
            != 0
        ):
            raise harness.Skipped("no right to mount a tmpfs")
        try:
            c.extra_env["EBB_AUDIT_DIR"] = str(trail)
            c.up()

            def lines(kind):
                return [
                    json.loads(line)
                    for file in trail.glob(f"*.{kind}.jsonl")
                    for line in file.read_text().splitlines()
                ]

            def has(kind, **fields):
                wait_for(
                    f"a line with {fields}",
                    lambda: any(
                        all(v in str(line.get(k)) for k, v in fields.items())
                        for line in lines(kind)
                    ),
                )

            ada, bob = team(c)
            m = ada.mount()
            (m / 'users/ada/a"\n').write_text("hers")
            (m / 'users/ada/a"\n').rename(m / "users/ada/b")
            ada.ebb("cat", "/users/ada/b")
            bob.ebb("scale", 0, ok=False)
            has("audit", user="ada", action="session", detail="mount on")
            has("audit", user="ada", action="create", path='/users/ada/a"\n', result="ok")
            has("audit", user="ada", action="rename", detail="/users/ada/b")
            has("audit", user="ada", action="open", path="/users/ada/b")
            has("audit", user="bob", action="admin", result="permission denied")
            has("admin", user="(key)", detail='Token("bob")')
            check(
                not any(ada.token.split(".")[-1] in file.read_text() for file in trail.iterdir()),
                "no secret is in it",
            )
            with open(trail / "full", "wb", buffering=0) as full:
                expect(
                    errno.ENOSPC,
                    lambda: [full.write(bytes(4096)) for _ in range(99)],
                    "the disk is full",
                )
            for i in range(200):
                (m / f"users/ada/{i}").mkdir()
            c.settle()
            wait_for("the warning", lambda: "audit trail loses lines" in c.logs())
            (trail / "full").unlink()
            c.ebb("user", "revoke", "bob")
            bob.ebb("ls", "/", ok=False)
            has("audit", user="bob", result="revoked")
            made = sum(line.get("action") == "mkdir" for line in lines("audit"))
            lost = sum(line.get("lost", 0) for line in lines("audit"))
            check(lost > 0 and made + lost == 200, f"{made} lines, and {lost} lost ones")
        finally:
            subprocess.run(["umount", "--lazy", trail])
