"""What a command prints is so, and a failure keeps its reason."""

import json
import os
import signal
import stat
import subprocess

import harness
from harness import HANG_SECONDS, check, cluster, mount_stats, slow, wait_for
from users import team

MIB = 1 << 20
LINK = {"file-permissions": f"{stat.S_IFLNK | 0o777:07o}"}


def put_links(c, targets):
    for key, target in targets.items():
        c.s3.put(key, target.encode(), Metadata=LINK)


def fetched_blobs(c):
    return sorted(r.key for r in c.s3.front.seen("GET") if "blob" in r.key)


def test_a_warm_follows_links_within_their_volume_and_names_the_others():
    """The layout is that of Hugging Face's cache. The cluster hasn't seen any of these objects."""
    with cluster(start=False, s3="any", nodes=1) as c:
        for key in "hub/blobs/a", "hub/blobs/unused", "hub/blob-dir/b", "secret/blob":
            c.s3.put(key, bytes(MIB))
        links = {
            "a": "../blobs/a",
            "again": "./a",
            "dir": "../blob-dir/",
            "in-dir": "dir/b",
            "itself": ".",
            "circle": "circle",
            "dangling": "../blobs/none",
            "outside": "../../secret/blob",
            "absolute": "/secret/blob",
        }
        put_links(c, {f"hub/snapshot/{name}": target for name, target in links.items()})
        put_links(c, {"hub/main": "snapshot"})
        c.up()
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/hub", "--owner", "ada")
        for path in "/hub/main", "/hub/snapshot":
            said = c.ebb("warm", "--wait", path)
            check(said.stdout == "2 files, 2.0 MiB fetched\n", said)
            named = sorted(line.split("/")[3].split(":")[0] for line in said.stderr.splitlines())
            check(named == ["absolute", "circle", "dangling", "outside"], said.stderr)
            check(fetched_blobs(c) == ["hub/blob-dir/b", "hub/blobs/a"], fetched_blobs(c))
        said = c.ebb("warm", "--wait", "--keep", "/hub/snapshot").stderr
        check("a kept path follows no links" in said and "4 more links" in said, said)


def test_a_link_with_two_names_has_a_target_beside_each():
    with cluster(nodes=1) as c:
        m = c.mount()
        for mib, top in enumerate(["one", "two"], 1):
            (m / "hub" / top / "links").mkdir(parents=True)
            (m / "hub" / top / "blob").write_bytes(bytes(mib * MIB))
        (m / "hub/one/links/l").symlink_to("../blob")
        os.link(m / "hub/one/links/l", m / "hub/two/links/l", follow_symlinks=False)
        (m / "hub/main").symlink_to("two")
        said = c.ebb("warm", "--wait", "/hub/main/links").stdout
        check(said == "1 file, 2.0 MiB fetched\n", said)


def test_a_local_warm_follows_links_to_directories_and_names_those_that_lead_nowhere():
    with cluster(nodes=1) as c:
        m = c.mount("cached", "-o", f"cache_dir={c.dir.parent / 'cache'},cache_size=64MiB")
        for directory in "blobs", "snapshot":
            (m / directory).mkdir()
        (m / "blobs/a").write_bytes(os.urandom(MIB))
        targets = {"dir": "../blobs", "a": "dir/a", "itself": ".", "none": "x", "out": c.dir}
        for name, target in targets.items():
            (m / "snapshot" / name).symlink_to(target)
        c.ebb("flush", "--wait")
        said = c.ebb("warm", "--local", m / "snapshot")
        check(said.stdout == "1 file, 1.0 MiB fetched\n", said)
        check("/none: " in said.stderr and "/out: it leads out of" in said.stderr, said.stderr)
        (m / "snapshot/a").unlink()
        check(c.ebb("warm", "--local", m / "snapshot").stdout.startswith("1 file"), "a link's tree")


def test_stat_does_not_speak_for_a_directorys_contents_and_a_note_is_no_warning():
    with cluster(s3="any", nodes=1) as c:
        c.ebb("mkdir", "/run")
        c.ebb("flush", "--wait")
        said = c.ebb("stat", "/run").stdout
        check("in the bucket" not in said and "ebb du" in said, said)
        status = json.loads(c.ebb("status", "--json").stdout)
        check("the S3 server lacks" not in str(status["warnings"]), status["warnings"])
        is_shown = "the S3 server lacks" in c.ebb("status").stdout
        check(is_shown == bool(status["notes"]), status["notes"])


@slow
def test_a_crash_after_a_tokens_revocation_gives_that_reason():
    """The new server waits a minute for a new token."""
    with cluster(nodes=1) as c:
        ada, _ = team(c)
        m = c.dir.parent / "mnt"
        m.mkdir()
        mount = [*ada.env(), harness.EBB, "mount", m, "-o", f"token_file={ada.file}", "--run"]
        job = ["sh", "-c", f"echo ready; read line; mkdir {m}/users/ada/d"]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(
            [*mount, *job], env=c.env() | {"LC_ALL": "C"}, text=True, **pipes
        ) as p:
            check(p.stdout.readline() == "ready\n", "the job has not begun")
            c.ebb("user", "revoke", "ada")
            os.kill(mount_stats(m)["pid"], signal.SIGKILL)
            wait_for(
                "the reason", lambda: "refuses the token" in c.ebb("stats", m, ok=False).stderr
            )
            _, said = p.communicate("\n", 3 * HANG_SECONDS)
        check("Permission denied" in said and "refuses the mount's token" in said, said)
