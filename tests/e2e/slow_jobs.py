"""`ebb stats` and `ebb top` say why a job is slow."""

import contextlib
import fcntl
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import harness
from harness import HANG_SECONDS, Cluster, Skipped, check, cluster, paused_process, slow, wait_for
from suites import open_to_all

MIB = 1 << 20


def as_user(uid: int) -> list[str]:
    return ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def activity(c: Cluster, path: Path, *more: object, uid: int = 0) -> Any:
    said = c.ebb("stats", "--json", path, *more, inside=as_user(uid) if uid else ())
    return json.loads(said.stdout)["activity"]


def wait_for_call(c: Cluster, path: Path, cause: str) -> Any:
    def rows() -> list[Any]:
        return [row for row in activity(c, path)["waiting"] if row["waits_for"] == cause]

    return wait_for(f"a call that waits for {cause}", rows)[0]


@contextlib.contextmanager
def blocked_by(pid: int, *command: str | Path) -> Iterator[int]:
    """Runs a command while a server is paused, and yields its pid. It must succeed afterwards."""
    with paused_process(pid):
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        yield process.pid
    check(process.wait(HANG_SECONDS) == 0, f"{command} has failed")


def cold_file(c: Cluster, name: str) -> Path:
    """Returns a mount that lacks the file's data, like the nodes, and never asks S3 for names."""
    writer = c.mount("writer")
    (writer / name).parent.mkdir()
    os.setxattr((writer / name).parent, "user.ebb.outside", b"never")
    (writer / name).write_bytes(os.urandom(8 * MIB))
    c.ebb("flush", "--wait")
    c.ebb("evict", "/")
    m: Path = c.mount()
    (m / name).stat()
    return m


def test_stats_shows_a_read_that_waits_for_s3_with_its_file_and_process() -> None:
    with cluster(nodes=1) as c:
        m = cold_file(c, "data/shard\n0")
        reader = ["dd", f"if={m}/data/shard\n0", "iflag=direct", "bs=1M", "status=none"]
        with blocked_by(c.pid("s3"), *reader) as pid:
            row = wait_for_call(c, m, "s3")
            check(row["call"] == "read" and row["file"] == "data/shard\n0", row)
            check((row["process_id"], row["process_name"]) == (pid, "dd"), row)
            said = c.ebb("stats", m / "data/unknown").stdout
            line = rf"^1 read has waited \d+ s for S3: data/shard\?0 \(dd, pid {pid}\)$"
            check(re.search(line, said, re.M), said)
        after = activity(c, m)
        check(not after["waiting"] and not after["waiting_count"], after)
        busiest = after["busiest_files"][0]
        check((busiest["file"], busiest["read_bytes"]) == ("data/shard\n0", 8 * MIB), after)
        check(re.search(r"8.0 MiB +0 B  data/shard", c.ebb("stats", m).stdout), "the table")
        for _ in range(2):
            files = activity(c, m, "--", "sh", "-c", f"printf abc >> {m}/log")["busiest_files"]
            written = {file["file"]: file["written_bytes"] for file in files}
            check(written == {"log": 3, ".": 0}, f"only the command's calls count: {files}")


@slow
def test_stats_tells_the_causes_of_waits_apart() -> None:
    with cluster(nodes=1) as c:
        m = cold_file(c, "data/f")
        with blocked_by(c.pid(c.servers()[0]), "cat", m / "data/f"):
            check(wait_for_call(c, m, "data_node")["file"] == "data/f", "a silent node is not S3")
        with blocked_by(c.pid("meta"), "mkdir", m / "new"):
            check(wait_for_call(c, m, "leader")["process_name"] == "mkdir", "a silent leader")
        (m / "through").mkdir()
        os.setxattr(m / "through", "user.ebb.durability", b"through")
        (m / "through/f").touch()
        with blocked_by(c.pid("s3"), "cp", m / "data/f", m / "through/f"):
            wait_for_call(c, m, "s3")
        with (m / "data/f").open() as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            waiter = subprocess.Popen(["flock", m / "data/f", "true"])
            check(wait_for_call(c, m, "lock")["process_id"] == waiter.pid, "a lock")
        check(waiter.wait(HANG_SECONDS) == 0, "flock")


def test_stats_names_no_file_of_another_user_or_beside_a_bind_mount() -> None:
    if os.geteuid():
        raise Skipped("only root can act as other users")
    with cluster(nodes=1) as c:
        open_to_all(c)
        m, setup = c.mount(), c.mount("setup")
        c.program = shutil.copy(harness.EBB, c.dir.parent)
        for uid, name in (1000, "secret"), (2000, "mine"):
            (home := setup / str(uid)).mkdir(0o700)
            os.chown(home, uid, uid)
            subprocess.run([*as_user(uid), "touch", m / str(uid) / name], check=True)
        with (m / "1000/secret").open() as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            waiter = subprocess.Popen([*as_user(1000), "flock", m / "1000/secret", "true"])
            check(wait_for_call(c, m, "lock")["file"] == "1000/secret", "root sees all")
            check(activity(c, m, uid=1000)["waiting"][0]["process_id"] == waiter.pid, "her own")
            other = activity(c, m, uid=2000)
            beside = json.loads(os.getxattr(m / "2000", "system.ebb.activity"))
            for seen, own in (other, "2000/mine"), (beside, "mine"):
                check(seen["waiting_count"] == 1 and not seen["waiting"][0]["process_id"], seen)
                check(own in [file["file"] for file in seen["busiest_files"]], seen)
                check("secret" not in str(seen) and "flock" not in str(seen), seen)
        check(waiter.wait(HANG_SECONDS) == 0, "flock")


def test_top_shows_the_load_of_each_client() -> None:
    with cluster(nodes=1) as c:
        busy, idle = c.mount("busy"), c.mount("idle")

        def writers() -> list[str]:
            (busy / "f").write_bytes(bytes(MIB))
            clients = json.loads(c.ebb("top", "--json").stdout)["cluster"]["busiest_clients"]
            return [client["label"] for client in clients if client["written_bytes_per_s"]]

        labels = wait_for("the mount's load", writers)
        check(len(labels) == 1 and f"mount on {busy}," in labels[0], labels)
        row = rf"iB/s .* mount on {busy},"
        wait_for("its row", lambda: writers() and re.search(row, c.ebb("top").stdout))
        check(str(idle) not in c.ebb("top").stdout, "an idle mount has a row")
