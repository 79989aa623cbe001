"""What each release has stored opens whole (docs/change/PROTOCOL-VERSIONS.md, V7, V8).

The archives in `tests/released/stored` are clusters' directories, with their buckets, as the
releases' real programs have left them (freeze_stored.py). Each archive gets a test of its own.
"""

import contextlib
import functools
import hashlib
import json
import os
import shutil
import subprocess
from pathlib import Path

import harness
from bad_input import refused
from harness import check, cluster, digest, same, wait_for
from network import private_network

ARCHIVES = Path(__file__).parents[1] / "released/stored"
SHAPES = {
    "one_voter": {"nodes": 1},
    "three_voters": {"nodes": 2, "meta": 3, "replicas": 2, "meta_shards": 2},
}
# How the cluster has ended: by SIGKILL, by `ebb down --keep`, or by `ebb down`.
ENDS = ["killed", "kept", "down"]
# Only the bucket of this build opens.
BEFORE_FIRST_RELEASE = "before-0.1.0"
UNSIGNED_USERS = [BEFORE_FIRST_RELEASE, "0.1.0", "0.2.0-early"]


def describe_tree(root):
    """The `digest` of a tree, with extended attributes and hard links, as JSON has it."""
    tree, names_by_inode = digest(root), {}
    for name in tree:
        names_by_inode.setdefault((root / name).lstat().st_ino, []).append(name)
    for names in names_by_inode.values():
        for name in names:
            path = root / name
            xattrs = [] if path.is_symlink() else os.listxattr(path)
            tree[name] += ({x: os.getxattr(path, x).hex() for x in xattrs}, names)
    return json.loads(json.dumps(tree))


@contextlib.contextmanager
def unpacked(archive):
    """A cluster with the archive's directory, and the content of its `expected.json`."""
    # A stored cluster has its ports, which may be in use on this machine.
    with private_network(), cluster(start=False) as c:
        subprocess.run(["tar", "-xJf", archive, "-C", c.dir.parent], check=True)
        yield c, json.loads((c.dir.parent / "expected.json").read_text())


def start(c, release):
    """Starts a cluster on the stored files, with no other step than the one for unsigned users."""
    said = c.ebb("up", "--detach", ok=release not in UNSIGNED_USERS)
    if said.returncode != 0:
        check("--trust-users" in said.stderr, said.stderr)
        c.ebb("up", "--detach", "--trust-users")


def check_files_and_token(c, expected, what):
    mount = c.mount()
    same(expected["tree"], describe_tree(mount), what)
    c.umount(mount)
    (token := c.dir.parent / "token").write_text(expected["token"])
    c.ebb("--token-file", token, "stat", "/users/ada/hers")
    denied = c.ebb("--token-file", token, "stat", "/clean/large", ok=False)
    check(denied.returncode != 0, f"{what}: the token reaches outside of its volume")


def check_objects(c, expected):
    """Another tool finds exactly the files in the bucket."""
    copy = c.dir.parent / "objects"
    c.s5cmd("cp", "--exclude", ".ebb/*", "s3://ebb/*", f"{copy}/")
    files = {name: what[2] for name, what in expected["tree"].items() if what[0] == "file"}
    found = {name: what[2] for name, what in digest(copy).items() if what[0] == "file"}
    for name, what in expected["tree"].items():
        if what[0] == "link":
            files[name] = hashlib.sha256(what[1].encode()).hexdigest()
    same(files, found, "the bucket")


def check_each_voter(c, expected):
    """Each voter has the files, also a new one, which gets a snapshot and the entries after it."""

    def voters():
        return json.loads(c.ebb("meta", "list", "--json").stdout)

    c.ebb("meta", "replace", next(v["id"] for v in voters() if v["role"] == "leader"))
    for _ in range(2):
        wait_for("the voters", lambda: all(not v["lag"] and v["program"] for v in voters()))
        leader = next(v["id"] for v in voters() if v["role"] == "leader")
        c.kill9("meta" if leader == 1 else f"meta-{leader}")
        check_files_and_token(c, expected, f"after the end of the leader {leader}")
        c.check_sound()


def opens_whole(archive):
    release = archive.parent.name
    oldest, newest = harness.protocol_versions()
    with unpacked(archive) as (c, expected):
        start(c, release)
        check_files_and_token(c, expected, "after the start")
        status = c.status()
        zones = [node.get("zone", "") for node in status["map"]["nodes"]]
        check(max(zones, default="") == expected["zone"], f"the zones are {zones}")
        version = status["upgrade"]["cluster_version"]
        check(oldest <= version <= newest, f"the cluster serves in version {version}")
        check(release != "0.2.0" or version == oldest, "the way back to the release is closed")
        c.ebb("flush", "--wait")
        check_objects(c, expected)
        if "three_voters-killed" in archive.name:
            check_each_voter(c, expected)


def bucket_and_dump_open_whole(archive):
    """A cluster on another machine has only the bucket and the key. Then it has a dump, too."""
    with unpacked(archive) as (c, expected):
        for loads_dump in False, True:
            for entry in c.dir.iterdir():
                if entry.name not in ("s3", "key"):
                    shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
            trusts_users = archive.parent.name in UNSIGNED_USERS and not loads_dump
            c.up(nodes=1, **({"trust_users": True} if trusts_users else {}))
            if loads_dump:
                # The cluster imports its volume by itself, which an older version can't undo.
                wait_for("the volume's import", lambda: c.status()["inodes"] > 20)
                if c.status()["upgrade"]["cluster_version"] < 3:
                    said = c.ebb("meta", "load", c.dir.parent / "dump.jsonl", ok=False)
                    refused(said, 1, "run `ebb upgrade finish` first")
                c.ebb("upgrade", "finish")
                c.ebb("meta", "load", c.dir.parent / "dump.jsonl")
            check_files_and_token(c, expected, "from the dump" if loads_dump else "from the bucket")
            c.check_sound()
            c.down()


def servers_take_their_settings(archive):
    """On several machines the operator keeps each server's settings, and `ebb up` writes none."""
    with unpacked(archive) as (c, expected):
        for kind, name in ("s3", "s3"), ("meta", "meta"), ("data", "node-1"):
            settings = c.dir / f"run/{name}.toml"
            settings.write_text(settings.read_text().replace(expected["dir"], str(c.dir)))
            subprocess.Popen([harness.EBB, "serve", kind, "--config", settings], env=c.env())
            wait_for(name, (c.dir / f"run/{name}.ready").exists)
        port = json.loads((c.dir / "run/meta.ready").read_text())["address"]
        copy = c.dir.parent / "large"
        c.ebb("--cluster", port, "--key-file", c.dir / "key", "cp", "ebb:/dirty/large", copy)
        found = hashlib.sha256(copy.read_bytes()).hexdigest()
        check(found == expected["tree"]["dirty/large"][2], "a file has other bytes")


def directory_is_refused_with_the_steps_to_take(archive):
    with unpacked(archive) as (c, _):
        before = digest(c.dir)
        said = c.ebb("up", "--detach", ok=False)
        refused(
            said, 1, "nothing was changed", "a build before 0.1.0", "`ebb down` with that build"
        )
        same(before, digest(c.dir), "the directory")


def add_test(test, archive):
    name = f"{archive.parent.name}_{archive.name.removesuffix('.tar.xz')}_{test.__name__}"
    globals()["test_" + name.replace(".", "_").replace("-", "_")] = functools.partial(test, archive)


for path in sorted(ARCHIVES.glob("*/*.tar.xz")):
    if path.name == "one_voter-down.tar.xz":
        add_test(bucket_and_dump_open_whole, path)
    if path.parent.name != BEFORE_FIRST_RELEASE:
        add_test(opens_whole, path)
        if path.name == "one_voter-kept.tar.xz":
            add_test(servers_take_their_settings, path)
    elif path.name == "one_voter-killed.tar.xz":
        add_test(directory_is_refused_with_the_steps_to_take, path)


def test_each_release_has_left_all_its_archives():
    lines = (ARCHIVES.parent / "commits.txt").read_text().splitlines()
    for release in [line.split()[0] for line in lines if not line.startswith("#")]:
        for archive in [f"{release}/{shape}-{end}.tar.xz" for shape in SHAPES for end in ENDS]:
            check((ARCHIVES / archive).exists(), f"{archive} is missing: run scripts/freeze")
