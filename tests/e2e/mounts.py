"""How mounts begin, are taken over, and outlive their cluster."""

import json
import os
import re
import signal
import subprocess

from bad_input import refused
from front import refuse
from harness import check, cluster, lives, wait_for


def server_of(m):
    """The process that serves a mount."""
    return int(
        subprocess.run(
            ["pgrep", "-f", f"mount --foreground.*{m}$"], capture_output=True, text=True, check=True
        ).stdout
    )


def test_a_mount_outlives_its_process_and_its_cluster():
    """A mount whose process died is replaced. A mount that lives through `ebb down` and `ebb up`
    continues with the new cluster."""
    with cluster() as c:
        m = c.mount()
        (m / "f").write_text("kept")
        os.sync()
        dead = server_of(m)
        os.kill(dead, signal.SIGKILL)
        wait_for("the process to die", lambda: not lives(dead))
        c.ebb("mount", m)
        check((m / "f").read_text() == "kept", "the dead mount is replaced")
        check(
            sum(f" {m} " in line for line in open("/proc/self/mounts")) == 1,
            "the old mount is gone",
        )
        refused(c.ebb("mount", m, ok=False), 1, "already")

        # The new cluster numbers its maps from a lower number.
        for nodes in (3, 2, 3, 2):
            c.ebb("scale", nodes, "--wait")
        before = c.status()["map"]["version"]
        c.ebb("down")
        c.up()
        check(c.status()["map"]["version"] < before, "a map with a lower version")
        check((m / "f").read_text() == "kept", "a file from the bucket")
        (m / "g").write_text("new")
        check(c.ebb("cat", "/g").stdout == "new", "a file that is written now")


def test_wrong_mount_options_and_an_unreadable_key_are_explained():
    """Options are checked first. An empty EBB_DIR counts as none. A user who may not read the key
    gets told so."""
    with cluster(start=False) as c:
        m = c.dir.parent / "m"
        m.mkdir()
        refused(
            c.ebb("mount", "-o", "ro,sticky", m, ok=False),
            2,
            "sticky",
            "local_locks",
            "key_file=FILE",
        )
        empty = ["env", "EBB_DIR=", f"HOME={c.dir.parent}"]
        refused(c.ebb("mount", m, ok=False, inside=empty), 3, f"no cluster in {c.dir.parent}/.ebb")
        c.up()
        c.dir.parent.chmod(0o755)
        nobody = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
        c.dir.chmod(0o755)
        c.dir.joinpath("run").chmod(0o755)
        refused(c.ebb("status", ok=False, inside=nobody), 3, "may not read", "EBB_TOKEN")
        c.dir.chmod(0o700)
        refused(c.ebb("status", ok=False, inside=nobody), 3, "may not read", "EBB_TOKEN")


def test_a_request_has_one_id_in_all_logs():
    """The mount, the metadata leader and the data node log a request under the same id. So does an
    error that a user sees."""
    with cluster(start=False, s3="any") as c:
        c.extra_env["EBB_LOG"] = "warn,request=debug,json"
        c.up(nodes=1)
        c.s5cmd("pipe", "s3://ebb/foreign/f", data="bytes")
        m = c.mount()
        (m / "d").mkdir()
        (m / "d/f").write_text("bytes")

        def ids(log, message, has=lambda line: True):
            lines = [
                json.loads(line)
                for line in (c.dir / "log" / log).read_text().splitlines()
                if line.startswith("{") and line.endswith("}")
            ]
            return {
                line.get("request") or line["span"]["request"]
                for line in lines
                if line.get("message") == message and has(line)
            }

        made = ids("mount.log", "sent", lambda line: line.get("op", "").startswith("Mkdir"))
        check(made and made <= ids("meta.log", "done"), f"the leader has logged the mkdir {made}")
        written = ids("mount.log", "sent", lambda line: "start" in line)
        check(
            written and written <= ids("node-1.log", "written"),
            f"the node has logged the write {written}",
        )
        c.ebb("cat", "/d/f")
        check(ids("node-1.log", "read"), "the node has logged the read")
        asked = ids("mount.log", "asking")
        check(
            asked and asked <= ids("meta.log", "done") | ids("meta.log", "refused"),
            f"the leader has logged the look-ups {asked}",
        )

        c.s3.front.rule = lambda r: refuse(403, "AccessDenied") if "foreign" in r.key else None
        error = c.ebb("cat", "/foreign/f", ok=False).stderr
        c.s3.front.rule = None
        request = re.search(r"\(request (\d+-\d+)\)", error)
        check(
            request and request[1] in ids("meta.log", "failed"),
            f"the leader has logged the id of: {error}",
        )
