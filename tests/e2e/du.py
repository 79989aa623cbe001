"""`ebb du` agrees with the bucket and with the requests that reads need."""

import json
import os
import time

import harness
from front import refuse
from harness import alone, also_timed, check, check_time, cluster, paused_process, slow, wait_for
from local_paths import as_user
from users import team

MIB = 1 << 20
COLUMNS = "bytes", "cached_bytes", "kept_bytes", "dirty_bytes"


def du(who, *args, **kw):
    (report,) = json.loads(who.ebb("du", "--json", *args, **kw).stdout)
    return report


def rows(report):
    return {e["name"]: tuple(e[column] // MIB for column in COLUMNS) for e in report["entries"]}


def test_du_agrees_with_the_bucket_and_with_the_gets():
    with cluster(s3="any", nodes=2, meta_shards=2, prefetch_factor=0) as c:
        for key, mib in {"cold/a": 1, "cold/b/c": 2, "warm/a": 40, "kept/a": 3}.items():
            c.s3.put(key, bytes(mib * MIB))
        check(du(c, "/cold")["unlisted_directories"] == 1, "it hasn't been listed")
        check("may have more files" in c.ebb("du", "/cold").stdout, "no word of the listing")
        m = c.mount()
        list(os.walk(m))
        c.ebb("warm", "--wait", "/warm")
        c.ebb("warm", "--wait", "--keep", "/kept")
        (m / "new").mkdir()
        (m / "new/x").write_bytes(bytes(MIB))
        c.ebb("flush", "--wait")
        (m / "run").mkdir()
        (m / "run/checkpoint").write_bytes(os.urandom(5 * MIB))
        (m / "new").rename(m / "renamed")
        (m / "cold/a").unlink()
        expected = {
            "cold": (2, 0, 0, 0),
            "kept": (3, 3, 3, 0),
            "renamed": (1, 1, 0, 1),
            "run": (5, 5, 0, 5),
            "warm": (40, 40, 0, 0),
        }
        wait_for(f"the rows {expected}", lambda: rows(du(c, "/")) == expected)
        lacking = {"renamed/x", "run/checkpoint"} - {*c.s3.keys()}
        check(len(lacking) == 2 and du(c, "/cold")["pending_deletes"] == 1, lacking)
        check(du(c, "-s", "/")["bytes"] == du(c, "/")["bytes"] == 51 * MIB, "the total")
        check("The bucket lacks" in c.ebb("du", "/run").stdout, "it isn't safe")
        c.ebb("flush", "--wait")
        c.s3.front.forget()
        said = c.ebb("du", "/run", "/cold/b", "/warm")
        check("Everything here is in the bucket" in said.stdout, said.stdout)
        check(not c.s3.front.seen("HEAD", "GET"), c.s3.front.seen())
        in_bucket = sum(len(c.s3.get(key)) for key in c.s3.keys() if not key.startswith(".ebb"))
        check(du(c, "/")["bytes"] == in_bucket, f"the bucket has {in_bucket} bytes")
        c.s3.front.forget()
        for path in "/warm/a", "/kept/a", "/run/checkpoint", "/cold/b/c":
            c.ebb("cp", f"ebb:{path}", c.dir.parent / "copy")
        fetched = {r.key for r in c.s3.front.seen("GET") if not r.key.startswith(".ebb")}
        check(fetched == {"cold/b/c"}, fetched)
        with paused_process(c.pid("node-1")), paused_process(c.pid("node-2")):
            check("doesn't answer" in c.ebb("du", "/warm").stdout, "the nodes are silent")


def test_a_user_sees_whether_her_work_is_safe():
    with cluster(s3="any", nodes=1) as c:
        ada, bob = team(c)
        m = ada.mount()
        (m / "users/ada/small").write_text("small")
        os.link(m / "users/ada/small", m / "users/ada/second")
        check(du(ada)["dirty_bytes"] == du(ada)["cached_bytes"] == 10, du(ada))
        check(du(bob)["path"] == "/users/bob" and du(bob)["files"] == 0, du(bob))
        check(bob.ebb("du", "/users/ada", ok=False).returncode == 1, "another user's volume")
        ada.ebb("flush", "--wait")
        check(du(ada)["dirty"] == du(ada)["pending_deletes"] == 0, du(ada))


def test_a_link_stands_for_its_target_and_a_job_is_not_for_the_bucket():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        (m / "run5").mkdir()
        (m / "run5/checkpoint").write_bytes(bytes(MIB))
        (m / "latest").symlink_to("run5")
        check(du(c, "/latest")["dirty_bytes"] == MIB, du(c, "/latest"))
        c.ebb("flush", "--wait", "/latest")
        check({"latest", "run5/checkpoint"} <= {*c.s3.keys()}, c.s3.keys())
        check("behind 1 symbolic link" in c.ebb("du").stdout, "no word of the link")
        script = 'echo x > "$EBB_JOB/f" && "$0" du "$EBB_JOB"'
        said = c.ebb("job", "run", "--", "sh", "-c", script, harness.EBB).stdout
        check("ebb job keep" in said and "flush" not in said, said)


def test_a_user_learns_that_the_bucket_refuses_her_delete():
    with cluster(s3="any", nodes=1) as c:
        ada, bob = team(c)
        m = ada.mount()
        (m / "users/ada/old").write_text("old")
        ada.ebb("flush", "--wait")
        c.s3.front.rule = lambda r: refuse(403, "AccessDenied") if "ada/old" in r.key else None
        (m / "users/ada/old").unlink()
        ada.ebb("flush", "--wait", ok=False)
        wait_for(
            "a warning", lambda: "users/ada/old' is overdue" in ada.ebb("volume", "list").stdout
        )
        check("overdue" not in bob.ebb("volume", "list").stdout, "Bob reads of her file")
        c.s3.front.rule = None


@slow
@alone
@also_timed
def test_du_of_100_000_known_files():
    with cluster(s3="any", nodes=1) as c:
        names = [f"{i:06}" for i in range(50_000)]
        keys = [f"set/flat/{n}" for n in names] + [f"set/tree/{n[:4]}/{n}" for n in names]
        c.s3.front.set_synthetic_objects(dict.fromkeys(keys, 100_000))
        c.s3.put("set/flat/000000", bytes(100_000))
        m = c.mount()
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/set", "--owner", "ada")
        c.s3.front.forget()
        began = time.monotonic()
        report = du(c, "/set")
        seconds = time.monotonic() - began
        check(report["files"] == 100_000 and report["bytes"] == 10**10, report)
        check(not c.s3.front.seen("HEAD", under="set/"), c.s3.front.seen("HEAD"))
        for inside in (), as_user(c, m):
            listed = [e["name"] for e in du(c, m / "set/flat", inside=inside)["entries"]]
            check(listed == names, f"{len(listed)} entries")
        check_time(seconds < 2, f"it took {seconds:.2f} s")
        return f"{seconds:.2f} s"
