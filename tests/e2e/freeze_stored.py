#!/usr/bin/env python3
"""Has a release's real program store a few clusters, and packs their directories for stored.py.

    tests/e2e/freeze_stored.py PROGRAM DIRECTORY

Each archive in DIRECTORY has a cluster's directory with its embedded bucket, and `expected.json`.
`scripts/freeze` runs this. It needs root.
"""

import contextlib
import json
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import harness
from harness import Cluster, check, cluster, wait_for
from stored import ENDS, SHAPES, describe_tree


def write(path: Path, size: int, offset: int = 0) -> None:
    """Writes and syncs bytes that compress well, but differ between files and between blocks."""
    pattern = random.Random(f"{path.name} {offset}").randbytes(251)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    os.pwrite(fd, (pattern * (size // 251 + 1))[:size], offset)
    os.fsync(fd)
    os.close(fd)


def write_files(top: Path) -> None:
    """Writes one file of each kind into a new directory."""
    (top / "dir/empty").mkdir(parents=True)
    # After a few changes the directory is delegated, and a small file's bytes are inline data.
    for n in range(12):
        (top / f"dir/inline-{n}").write_bytes(f"{top.name} {n}\n".encode() * (1 + 100 * n))
    (top / "dir/staged").write_bytes(b"staged bytes\n" * 9000)
    for name, size in {"large": 5 << 20, "edited": 70_000, "moved": 9000, "gone": 10}.items():
        write(top / name, size)
    write(top / "ünïcode and space", 0)
    write(top / "linked", 30_000)
    os.link(top / "linked", top / "dir/second name")
    os.symlink("../large", top / "dir/symlink")
    write(top / "attributes", 100)
    os.setxattr(top / "attributes", "user.note", b"draft \xff")
    os.chown(top / "attributes", 1234, 5678)
    os.chmod(top / "attributes", 0o640)
    os.utime(top / "attributes", ns=(10**18, 10**18 + 123))
    os.chmod(top / "dir", 0o750)


def change_files(top: Path) -> None:
    """Changes files of `write_files`, by name and in place."""
    write(top / "edited", 5000, offset=68_000)
    os.rename(top / "moved", top / "dir/has moved")
    os.rename(top / "dir", top / "renamed dir")
    os.unlink(top / "gone")
    with open(top / "linked", "ab") as file:
        file.write(b"appended")


def sync(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    os.fsync(fd)
    os.close(fd)


def voter_names(c: Cluster) -> list[str]:
    return [name for name in c.servers() if name.startswith("meta")]


def have_voters_take_snapshots(c: Cluster) -> None:
    """`ebb up` has no setting for the size of the log, so the voters run by hand for a while."""
    by_hand = []
    with harness.paused_process(c.pid("controller")):
        for name in voter_names(c):
            c.kill9(name)
            settings = (c.dir / f"run/{name}.toml").read_text()
            small_log = c.dir.parent / f"{name}.toml"
            small_log.write_text(settings.replace("log_bytes = 67108864", "log_bytes = 4096"))
            command = [c.program, "serve", "meta", "--config", small_log]
            by_hand.append(subprocess.Popen(command, env=c.env(), stderr=subprocess.DEVNULL))
        for name in voter_names(c):
            wait_for("a snapshot", lambda d=c.dir / name: list(d.glob("snapshots/*.snapshot")))
        time.sleep(3)  # The purge follows within a second or two.
        for process in by_hand:
            process.terminate()
            process.wait()
    wait_for("the voters", lambda: c.ebb("ls", "/", ok=False).returncode == 0)


def wait_until_state_is_written(c: Cluster, mount: Path) -> dict[Path, int]:
    """Returns when the first voter has just written its state. That happens 5 s after an entry."""
    state = c.dir / "meta/state.redb"
    time.sleep(6)
    before = state.stat().st_mtime_ns
    os.mkdir(mount / "users/ada/last")
    sync(mount)
    wait_for("the state", lambda: state.stat().st_mtime_ns != before)
    time.sleep(0.5)
    return {state: state.stat().st_mtime_ns}


def store(c: Cluster, end: str) -> dict[str, object]:
    """Fills the cluster and ends it. Returns what a later program must find."""
    c.ebb("user", "add", "ada")
    c.ebb("volume", "create", "/users/ada", "--owner", "ada")
    token = c.ebb("token", "create", "--user", "ada").stdout.strip()
    has_zone = c.ebb("zone", "set", "east", "--node", "node-1", ok=False).returncode == 0
    mount = c.mount()
    for name in "clean", "changed":
        write_files(mount / name)
    write(mount / "users/ada/hers", 20)
    c.ebb("flush", "--wait")
    write_files(mount / "dirty")
    sync(mount)
    has_several_voters = len(voter_names(c)) > 1
    if has_several_voters:
        have_voters_take_snapshots(c)
    # With the files in the kernel's cache, the last description fits into the 5 s of the tail.
    describe_tree(mount)
    states = wait_until_state_is_written(c, mount) if end == "killed" else {}
    if has_several_voters and end == "killed":
        # One follower lacks the last entries.
        voters = json.loads(c.ebb("meta", "list", "--json").stdout)
        behind = next(v["id"] for v in voters if v["role"] == "follower" and v["id"] != 1)
        harness.pause_process(c.pid(f"meta-{behind}"))
    change_files(mount / "changed")
    write_files(mount / "users/ada/last/tail" if end == "killed" else mount / "users/ada/tail")
    sync(mount)
    expected = {"token": token, "tree": describe_tree(mount), "dir": str(c.dir)}
    if end == "killed":
        with contextlib.suppress(OSError), open(mount / "dirty/large", "r+b", buffering=0):
            harness.kill_all("EBB_DIR", c.dir)
        check(all(s.stat().st_mtime_ns == at for s, at in states.items()), "no unapplied tail")
    elif end == "kept":
        c.down("--keep")
    else:
        c.ebb("flush", "--wait")
        c.ebb("meta", "dump", c.dir.parent / "dump.jsonl")
        c.down()
    return expected | {"zone": "east" if has_zone and end != "down" else ""}


def freeze(program: str, archive: Path, shape: str, end: str) -> None:
    with cluster(start=False, size="256MiB", **SHAPES[shape]) as c:
        c.program, c.runs_final_fsck = program, False
        c.up()
        (c.dir.parent / "expected.json").write_text(json.dumps(store(c, end), indent=1))
        names = [
            n for n in ("cluster", "expected.json", "dump.jsonl") if (c.dir.parent / n).exists()
        ]
        # A process id would name another process where the archive is unpacked.
        options = ["--sparse", "--hole-detection=raw", "--exclude=cluster/log/*", "--exclude=*.pid"]
        subprocess.run(["tar", "-cJf", archive, *options, "-C", c.dir.parent, *names], check=True)
    print(f"{archive}: {archive.stat().st_size} bytes", flush=True)


def main() -> None:
    program, directory = os.path.abspath(sys.argv[1]), Path(sys.argv[2])
    directory.mkdir(parents=True, exist_ok=True)
    for shape in SHAPES:
        for end in ENDS:
            archive = directory / f"{shape}-{end}.tar.xz"
            if not archive.exists():
                freeze(program, archive, shape, end)


if __name__ == "__main__":
    main()
