"""`ebb doctor`: each injected fault is named, with what to do. A bundle has no secret."""

import contextlib
import glob
import json
import os
import signal
import socket
import subprocess
import tarfile
from pathlib import Path

import front
import harness
from harness import check, cluster, wait_for


def findings(c, *args, **how):
    p = c.ebb("doctor", "--json", *args, ok=False, **how)
    said = json.loads(p.stdout)
    check(p.returncode == (1 if said["errors"] else 0), f"exit {p.returncode}: {p.stdout}")
    check(all(f["advice"] or f["level"] == "ok" for f in said["findings"]), p.stdout)
    return said["findings"]


def names(c, level, words, *args, **how):
    """Waits until a finding of this level has these words."""
    seen = []

    def has():
        seen[:] = [f for f in findings(c, *args, **how) if f["level"] != "ok"]
        return any(f["level"] == level and words in f["found"] for f in seen)

    try:
        wait_for(words, has)
    except harness.Failure:
        raise harness.Failure(f"no {level} with {words!r}: {seen}") from None


def test_a_sound_cluster_has_no_error_and_its_bundle_no_secret():
    with cluster(start=False, nodes=1) as c:
        check(not any(f["level"] == "error" for f in findings(c)), "before there is a cluster")
        check(not c.dir.exists(), "the doctor makes no directory")
        c.up()
        c.ebb("user", "add", "ada")
        token = c.ebb("token", "create", "--user", "ada").stdout.strip()
        keys = [json.loads(c.ebb("env", "--json", *of).stdout) for of in ([], ["--bucket"])]
        secrets = [token, (c.dir / "key").read_text().strip()]
        secrets += [key["AWS_SECRET_ACCESS_KEY"] for key in keys[1:]]
        (c.dir / "log/other.log").write_text(f"a line with {' and '.join(secrets)}\n")
        secrets.append(keys[0]["AWS_SECRET_ACCESS_KEY"])
        bundle = c.dir.parent / "bundle.tar.gz"
        found = findings(c, "--bundle", bundle)
        check(not any(f["level"] == "error" for f in found), str(found))
        wanted = {"kernel", "io_uring", "fuse", "limits", "disk", "clocks", "ports", "credentials"}
        check({f["check"] for f in found} >= wanted | {"bucket"}, str(found))
        with tarfile.open(bundle) as archive:
            texts = {Path(m.name).name: archive.extractfile(m).read().decode() for m in archive}
        check({"doctor.txt", "status.json", "cluster.toml", "meta.log"} <= set(texts), str(texts))
        check("a line with" in texts["other.log"], "logs are in it")
        for name, text in texts.items():
            check(not any(secret in text for secret in secrets), f"a secret is in {name}")
        check(c.ebb("doctor", "--bundle", bundle, ok=False).returncode == 1, "it replaces no file")
        check(not c.bucket_sizes().keys() & {".ebb/probe"}, "the probe leaves nothing")
        port = json.loads((c.dir / "run/endpoints.json").read_text())["meta"][0].split(":")[1]
        c.down("--keep")
        with socket.create_server(("127.0.0.1", int(port))):
            names(c, "error", f"{port} is taken")
        c.up()


def test_a_refusing_bucket_a_wrong_clock_and_a_dead_node_are_named():
    with cluster(s3="any", nodes=1) as c:
        c.s3.front.rule = lambda r: front.refuse(403, "AccessDenied") if r.changes else None
        names(c, "error", "AccessDenied")
        c.s3.front.rule = lambda r: None
        names(
            c, "error", "can't be listed", "--bucket", "s3://none", "--s3-endpoint", c.s3.front.url
        )
        if library := glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1"):
            ahead = [f"LD_PRELOAD={library[0]}", "FAKETIME=+300", "FAKETIME_DONT_FAKE_MONOTONIC=1"]
            names(c, "warning", "ahead of S3's", inside=["env", *ahead])
        c.ebb("cp", __file__, "ebb:/dirty")
        with harness.standing_still(c.pid("controller")):
            os.kill(c.pid("node-1"), signal.SIGKILL)
            names(c, "error", "data node 1")


@contextlib.contextmanager
def small_disk(place):
    """ext4 on a loop device, with the device's number."""
    image, point = place / "image", place / "disk"
    point.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-m0", image, "1G"], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, point]).returncode != 0:
        raise harness.Skipped("no right to mount a loop device")
    try:
        yield point
    finally:
        subprocess.run(["umount", "--lazy", point])


def test_a_full_disk_and_a_disk_that_stands_still_are_named():
    with cluster(start=False) as c, small_disk(c.dir.parent) as disk:
        there = ["--dir", disk / "cluster"]
        subprocess.run(["fsfreeze", "--freeze", disk], check=True)
        try:
            doctor = subprocess.Popen(
                [harness.EBB, "doctor", *there], stdout=subprocess.PIPE, text=True
            )
            check(any("the disk is slow" in line for line in doctor.stdout), "a frozen disk")
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", disk])
        doctor.communicate()
        room = os.statvfs(disk)
        with open(disk / "full", "wb") as full:
            os.posix_fallocate(full.fileno(), 0, room.f_bavail * room.f_frsize - (4 << 20))
        names(c, "error", "the disk is full", *there)
