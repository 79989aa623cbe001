"""Commands take the paths that people type, and the user of a mount needs no key (R298)."""

import json
import os
import shutil
import signal
import subprocess
import threading

import harness
from bad_input import refused
from front import refuse
from harness import HANG_SECONDS, check, cluster, wait_for
from users import team

MIB = 1 << 20
USER = 1001


def in_dir(path, *unset):
    """Runs a command in `path`, without the variables `unset`."""
    return ["env", f"--chdir={path}", *(f"--unset={name}" for name in unset)]


def without_cluster(c, path):
    return [*in_dir(path, "EBB_DIR"), f"HOME={c.dir.parent}"]


def as_user(c, path):
    """Another user, who has neither the key nor a token."""
    c.dir.parent.chmod(0o755)
    c.program = c.program or shutil.copy(harness.EBB, c.dir.parent / "ebb")
    ids = [f"--reuid={USER}", f"--regid={USER}", "--groups=77"]
    return ["setpriv", *ids, *without_cluster(c, path)]


def test_local_paths_work_and_their_mount_tells_the_cluster():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        (m / "run/a").mkdir(parents=True)
        for name in "run/a/x", "run/y", "run/z", "other":
            (m / name).write_text(name)
        (c.dir.parent / "link").symlink_to(m / "run")
        (m / "run/latest").symlink_to("a")
        here = without_cluster(c, m / "run")
        check(c.ebb("cat", "y", "./a/x", "../other", inside=here).stdout == "run/yrun/a/xother", "")
        check(c.ebb("cat", c.dir.parent / "link/y").stdout == "run/y", "a link into the mount")
        c.ebb("flush", "--wait", "./latest", "y", inside=here)
        check({"run/a/x", "run/y"} <= {*c.s3.keys()} and "other" not in c.s3.keys(), c.s3.keys())
        c.ebb("evict", "a", "y", inside=here)
        check(c.ebb("warm", "--wait", "a", "y", inside=here).stdout.startswith("2 files"), "warm")
        c.ebb("mkdir", "-p", m / "run/b/c")
        c.ebb("mv", "y", "z", "b/c", inside=here)
        c.ebb("rm", "latest", inside=here)
        listed = c.ebb("ls", ".", "b/c", inside=here).stdout.split()
        check(listed == ["ebb:/run:", "a", "b", "ebb:/run/b/c:", "y", "z"], listed)
        c.ebb("rm", "-rf", m / "run/b", m / "run/none")
        check(c.ebb("ls", "/").stdout.split() == ["other", "run"], "a stray directory")
        check(os.listdir(m / "run") == ["a"], os.listdir(m / "run"))
        refused(c.ebb("rm", "-r", ".", ok=False, inside=here), 2, "own name")
        refused(c.ebb("ls", "./x", ok=False, inside=in_dir(c.dir)), 2, "in no mount", "ebb:/PATH")
        check(c.ebb("cat", "other", inside=in_dir(c.dir)).stdout == "other", "a cluster's path")


def test_links_and_slashes_mean_the_same_as_to_rm_and_mv():
    with cluster(nodes=1) as c:
        m = c.mount()
        for name in "run/real/x", "run/f", "run/g", "run/gone/x", "data/x":
            (m / name).parent.mkdir(parents=True, exist_ok=True)
            (m / name).write_text(name)
        links = {"relative": "real", "absolute": m / "run/real", "dangling": "/data"}
        for name, target in links.items():
            (m / "run" / name).symlink_to(target)
        here = in_dir(m / "run")
        c.ebb("rm", "-r", "relative/", inside=here)
        c.ebb("mv", "f", "absolute", inside=here)
        for command in ["rm", "dangling/x"], ["mv", "g", "dangling"], ["cat", "dangling/x"]:
            refused(c.ebb(*command, ok=False, inside=here), 1, "leads nowhere")
        for command in ["mv", "g", "none/"], ["rm", "g/"]:
            refused(c.ebb(*command, ok=False, inside=here), 2, "not a directory")
        in_removed_dir = [*in_dir(m / "run/gone"), "sh", "-c", 'rm -r ../gone && "$0" "$@"']
        refused(c.ebb("rm", "-r", "data", ok=False, inside=in_removed_dir), 1, "is gone")
        left = sorted(str(path.relative_to(m)) for path in m.rglob("*") if not path.is_dir())
        check(left == ["data/x", "run/dangling", "run/g", "run/real/f", "run/real/x"], left)


def test_a_path_of_the_cluster_keeps_its_meaning_and_a_removal_refuses_two():
    with cluster(nodes=1) as c, cluster(nodes=1) as other:
        m = c.mount()
        twin = m / str(m).lstrip("/")
        twin.mkdir(parents=True)
        (twin / "f").write_text("the cluster's")
        (m / "f").write_text("the mount's")
        check(c.ebb("cat", m / "f").stdout == "the cluster's", "the meaning has changed")
        for command in (
            ["rm", m / "f"],
            ["rm", "-f", m / "f"],
            ["mv", m / "f", "/g"],
            ["mv", "/f", m / "g"],
            ["revert", "--drop-data", m / "f"],
            ["restore", m / "f", "--at", "1s ago"],
        ):
            refused(c.ebb(*command, ok=False), 2, "two meanings", f"ebb:{m}/")
        both = [report["path"] for report in json.loads(c.ebb("du", "--json", m / "f").stdout)]
        check(both == [f"{m}/f", "/f"], both)
        c.ebb("flush", "--wait", m / "f")
        check("Everything here is in" in c.ebb("du", "ebb:/f").stdout, "the mount's isn't flushed")
        c.ebb("rm", f"ebb:{m}/f")
        check((m / "f").exists() and not (twin / "f").exists(), "the wrong file is gone")
        other.ebb("mkdir", "/f")
        refused(other.ebb("rm", "-r", m / "f", ok=False), 2, "another cluster", "--dir")
        check(other.ebb("ls").stdout == "f\n" and (m / "f").exists(), "something is gone")
        with harness.paused_process(harness.server_of(m)):
            c.ebb("ls", m, timeout=HANG_SECONDS)


def test_a_mounted_subdirectory_has_its_own_root():
    with cluster(s3="any", nodes=1) as c:
        whole = c.mount()
        for name in "models/v1/weights", "v1/weights", "secret":
            (whole / name).parent.mkdir(parents=True, exist_ok=True)
            (whole / name).write_text(name)
        (whole / "models/v1/out").symlink_to("../../secret")
        m = c.mount("models", "ebb:/models")
        check(c.ebb("cat", m / "v1/weights").stdout == "models/v1/weights", "another file")
        check(
            c.ebb("cat", "v1/weights", inside=in_dir(m)).stdout == "models/v1/weights", "relative"
        )
        c.ebb("rm", "-f", "secret", inside=in_dir(m))
        check((whole / "secret").exists(), "a relative path has reached the cluster's root")
        refused(c.ebb("rm", "-r", m, ok=False), 2, "is a mount point")
        said = c.ebb("warm", "--wait", ".", inside=as_user(c, m))
        check(said.stdout.startswith("1 file") and "out of the mount" in said.stderr, said)
        (whole / "models").rename(whole / "old")
        (whole / "models/v1").mkdir(parents=True)
        refused(c.ebb("rm", "-r", m / "v1/weights", ok=False), 1, "ebb:/PATH")
        check(json.loads(c.ebb("du", "--json", m).stdout)[0]["files"] == 2, "the renamed one")


def test_the_user_of_a_mount_flushes_warms_and_counts_with_her_own_rights():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        modes = {"open/a": 0o644, "open/group": 0o640, "open/private": 0o600, "closed/name": 0o644}
        for name, mode in modes.items():
            (m / "d" / name).parent.mkdir(parents=True, exist_ok=True)
            (m / "d" / name).write_bytes(bytes(MIB))
            (m / "d" / name).chmod(mode)
        os.chown(m / "d/open/group", 0, 77)
        (m / "d/open/link").symlink_to("../closed/name")
        (m / "d/closed").chmod(0o700)
        her = as_user(c, m / "d")
        c.s3.front.rule = lambda r: refuse(403, "AccessDenied") if "closed/name" in r.key else None
        said = c.ebb("flush", "--wait", ".", ok=False, inside=her)
        refused(said, 4, "may not see")
        check("closed/name" not in said.stdout + said.stderr, said)
        c.s3.front.rule = None
        check(c.ebb("flush", "--wait", ".", inside=her).stdout == "in the bucket\n", "it has sizes")
        check("d/open/a" in c.s3.keys(), c.s3.keys())
        c.ebb("evict", "/")
        c.s3.front.forget()
        refused(c.ebb("warm", "--wait", ".", ok=False, inside=her), 1, "permission denied")
        fetched = sorted({r.key for r in c.s3.front.seen("GET", under="d/")})
        check(fetched == ["d/open/a", "d/open/group"], fetched)
        said = c.ebb("du", "--json", ".", ok=False, inside=her)
        refused(said, 1, "1 directory that you may not read")
        (report,) = json.loads(said.stdout)
        check(report["bytes"] == 3 * MIB and report["entries"][0]["bytes"] == 0, report)
        for command in "du", "flush", "warm":
            refused(c.ebb(command, "closed", ok=False, inside=her), 1, "ermission denied")
        for command in ["warm", "--keep"], ["warm", "--no-keep"], ["evict"], ["rm", "-r"]:
            refused(c.ebb(*command, "open", ok=False, inside=her), 3, "token")
        refused(c.ebb("flush", "--deletes-first", ".", ok=False, inside=her), 6, "key or a token")


def test_a_warm_names_a_file_as_its_user_sees_it():
    with cluster(nodes=1) as c:
        m = c.mount()
        (m / "closed").mkdir(0o700)
        (m / "open").mkdir()
        (m / "closed/secret-file").touch(0o600)
        (m / "closed/secret-link").symlink_to("nothing")
        for kind in "file", "link":
            os.link(m / f"closed/secret-{kind}", m / "open" / kind, follow_symlinks=False)
        said = c.ebb("warm", "--wait", "open", ok=False, inside=as_user(c, m))
        refused(said, 1, "/open/file: permission denied")
        check("/open/link" in said.stderr and "secret" not in said.stderr, said)


def test_a_flush_through_a_mount_holds_up_no_du_and_ends_at_ctrl_c():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        (m / "f").write_bytes(bytes(MIB))
        is_back = threading.Event()
        c.s3.front.rule = lambda r: refuse(503, "SlowDown") if r.key == "f" else None
        command = [*as_user(c, m), c.program, "flush", "--wait", "."]
        with subprocess.Popen(command, env=c.env()) as p:
            wait_for("the upload", lambda: c.s3.front.seen("PUT", under="f"))
            p.send_signal(signal.SIGINT)
            check(p.wait(HANG_SECONDS) in (130, -signal.SIGINT), p.returncode)
        c.s3.front.rule = lambda r: is_back.wait(120) and None if r.key == "f" else None
        try:
            for _ in range(3):
                c.ebb("flush", ".", inside=as_user(c, m))
            c.ebb("du", ".", inside=as_user(c, m), timeout=HANG_SECONDS)
        finally:
            is_back.set()
        c.s3.front.rule = None


def test_a_users_own_mount_lends_its_token():
    with cluster(nodes=1) as c:
        ada, _ = team(c)
        m = ada.mount()
        (m / "users/ada/f").write_text("hers")
        here = without_cluster(c, m / "users/ada")
        check(c.ebb("cat", "f", inside=here).stdout == "hers", "her file")
        (report,) = json.loads(c.ebb("du", "--json", "../..", inside=here).stdout)
        check(report["path"] == "/users/ada" and report["dirty_bytes"] == 4, report)
