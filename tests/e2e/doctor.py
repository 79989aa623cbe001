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
from access import PREFIX, allow, smallest_policy
from full import filled
from harness import check, cluster, slow, wait_for
from shards import fair, seats
from users import team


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


def bundled(c, **how):
    """The texts of a new bundle, by their names."""
    bundle = c.dir.parent / "bundle.tar.gz"
    bundle.unlink(missing_ok=True)
    findings(c, "--bundle", bundle, **how)
    with tarfile.open(bundle) as archive:
        return {Path(m.name).name: archive.extractfile(m).read().decode() for m in archive}


def check_hidden(secrets, texts):
    for name, text in texts.items():
        check(not [s for s in secrets if s in text], f"a secret is in {name}: {secrets}")


def test_a_sound_cluster_has_no_error_and_its_bundle_no_secret():
    with cluster(start=False, nodes=1) as c:
        check(not any(f["level"] == "error" for f in findings(c)), "before there is a cluster")
        check(not c.dir.exists(), "the doctor makes no directory")
        names(c, "error", "Not a directory", "--dir", __file__)
        c.up()
        c.ebb("user", "add", "ada")
        token = c.ebb("token", "create", "--user", "ada").stdout.strip()
        keys = [json.loads(c.ebb("env", "--json", *of).stdout) for of in ([], ["--bucket"])]
        secrets = [token, (c.dir / "key").read_text().strip()]
        secrets += [key["AWS_SECRET_ACCESS_KEY"] for key in keys]
        secrets += [c.ebb("page").stdout.strip().partition("#token=")[2], "of/a+profile"]
        profiles = c.dir.parent / "credentials"
        profiles.write_text(f"[other]\naws_secret_access_key = {secrets[-1]}\n")
        c.extra_env["AWS_SHARED_CREDENTIALS_FILE"] = str(profiles)
        (c.dir / "log/other.log").write_text(f"a line with {' and '.join(secrets)}\n")
        found = findings(c)
        check(not any(f["level"] == "error" for f in found), str(found))
        wanted = {"kernel", "io_uring", "fuse", "limits", "disk", "clocks", "ports", "credentials"}
        check({f["check"] for f in found} >= wanted | {"bucket"}, str(found))
        check(all(f["check"] != "production" for f in found), f"on a laptop: {found}")
        texts = bundled(c, inside=["env", "TOKENIZERS_PARALLELISM=false"])
        check(json.loads(texts["status.json"])["s3_failing"] is False, "a plain word is removed")
        check({"doctor.txt", "status.json", "cluster.toml", "meta.log"} <= set(texts), str(texts))
        check("a line with" in texts["other.log"], "logs are in it")
        check_hidden(secrets, texts)
        names(c, "error", "File exists", "--bundle", c.dir.parent / "bundle.tar.gz")
        check("probe/" not in c.s5cmd("ls", "s3://ebb/*").stdout, "the probe leaves objects")
        port = json.loads((c.dir / "run/endpoints.json").read_text())["meta"][0].split(":")[1]
        c.down("--keep")
        with socket.create_server(("127.0.0.1", int(port))):
            names(c, "error", f"{port} is taken")
        names(c, "warning", "may have unflushed files")
        # The error of the parser quotes the line.
        settings, secret = (c.dir / "cluster.toml").read_text(), keys[1]["AWS_SECRET_ACCESS_KEY"]
        (c.dir / "cluster.toml").write_text(settings.replace(f'{secret}"', secret))
        check_hidden(secrets, bundled(c))
        (c.dir / "cluster.toml").write_text(settings)
        c.up()


def test_a_cluster_for_other_machines_is_checked_against_the_production_list():
    def check_missed(c, *wanted):
        found = [f for f in findings(c) if f["check"] == "production" and f["level"] != "ok"]
        check(len(found) == len(wanted) and all(w in str(found) for w in wanted), str(found))

    exposed = {"address": "0.0.0.0", "nodes_elsewhere": True}
    with cluster(start=False, nodes=1, **exposed) as c:
        c.up()
        check_missed(c, "isn't encrypted", "has one copy", "fewer than three machines")
    # With two copies, the status itself warns of the only metadata server.
    with cluster(start=False, nodes=2, replicas=2, **exposed) as c:
        c.up()
        wait_for("the first leader to log the setting", lambda: c.status()["replicas"] == 2)
        names(c, "warning", "only one metadata server")
        check_missed(c, "isn't encrypted")


@slow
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
            names(c, "warning", "ahead of the bucket's", inside=["env", *ahead])
        c.ebb("cp", __file__, "ebb:/dirty")
        with harness.paused_process(c.pid("controller")):
            os.kill(c.pid("node-1"), signal.SIGKILL)
            names(c, "error", "Node 1 is away")


@slow
def test_a_file_that_s3_refuses_and_a_lost_bucket_are_errors_until_they_end():
    with cluster(s3="any", nodes=1, flush_after_ms=100) as c:
        c.s3.front.rule = lambda r: front.refuse(403, "AccessDenied") if r.key == "clock" else None
        c.ebb("cp", __file__, "ebb:/clock")
        names(c, "warning", "/clock is overdue")
        names(c, "error", "don't reach the bucket")
        found = findings(c)
        check(all(f["level"] == "ok" for f in found if f["check"] == "clocks"), str(found))
        c.s3.front.rule = None
        c.ebb("flush", "--wait")
        wait_for("no finding of the past", lambda: "AccessDenied" not in str(findings(c)))
        theirs = json.loads(c.s3.get(".ebb/owner")) | {"cluster": "7" * 32, "writer": "7"}
        c.s3.put(".ebb/owner", json.dumps(theirs).encode())
        names(c, "error", "Another cluster has taken the bucket")
        top = c.ebb("top").stdout
        check("Another cluster has taken the bucket" in top, top)


@slow
def test_a_narrow_key_another_shell_and_a_user_get_no_false_error():
    def check_sound(found):
        check(not any(f["level"] == "error" for f in found), str(found))
        return str(found)

    with cluster(start=False, s3="minio", nodes=1, bucket=f"s3://ebb/{PREFIX}") as c:
        c.extra_env |= c.s3.key_with(smallest_policy())
        c.up()
        check("credentials lack" not in check_sound(findings(c)), "the policy is enough")
        check_sound(findings(c, inside=["env", "AWS_SECRET_ACCESS_KEY=of-another-job"]))
        other = [f"{name}={v}" for name, v in c.s3.key_with(allow("s3:GetObject")).items()]
        names(c, "error", "s3:ListBucket", inside=["env", *other])
        for server in ("meta", "node-1", "gateway"):
            check_sound(findings(c, "--config", c.dir / f"run/{server}.toml"))
        # The server runs, but its next start would fail.
        typo, text = c.dir.parent / "meta.toml", (c.dir / "run/meta.toml").read_text()
        typo.write_text(f"{text}\n[bucket.credentials]\naccess_key = 'a'\nsecret_key = 'typo'\n")
        names(c, "error", "can't be listed: list of the bucket", "--config", typo)
        names(c, "error", "not the file of a server", "--config", c.dir.parent / "tuning.toml")
        ada, _ = team(c)
        found = findings(ada)
        check(all(f["level"] == "ok" for f in found if f["check"] == "cluster"), str(found))
        check("1 port of data nodes" in check_sound(found), str(found))
        m = ada.mount()
        harness.kill_mount(m)
        names(ada, "warning", f"{m} has died")
        c.ebb("user", "revoke", "ada")
        names(ada, "error", "revoked")


@slow
def test_the_data_is_not_called_safe_while_a_metadata_shard_is_silent():
    with cluster(nodes=1, meta=2, meta_shards=2, meta_voters=1) as c:
        wait_for("a server for each shard", lambda: seats(c)[0] == {0: {1}, 1: {2}})
        with harness.paused_process(c.pid("controller")):
            c.kill9("meta-2")
            names(c, "error", "It is not known whether the bucket has their files")
            wait_for("`ebb top`", lambda: "It is not known" in c.ebb("top", ok=False).stdout)


@slow
def test_a_silent_voter_counts_in_any_metadata_shard():
    with cluster(nodes=1, meta=4, meta_shards=4, meta_voters=3) as c:
        fair(c, {1, 2, 3, 4})
        (server,) = {1, 2, 3, 4} - seats(c)[0][0]
        m = c.mount()
        with open(m / "dirty", "wb") as dirty:
            dirty.write(bytes(1 << 20))
            dirty.flush()
            os.fsync(dirty.fileno())
            with harness.paused_process(c.pid("meta" if server == 1 else f"meta-{server}")):
                wait_for("the risk", lambda: "be no majority" in c.ebb("status", ok=False).stdout)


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


@slow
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
        space = os.statvfs(disk)
        with open(disk / "full", "wb") as full:
            os.posix_fallocate(full.fileno(), 0, space.f_bavail * space.f_frsize - (4 << 20))
        names(c, "error", "the disk is full", *there)
        # The disk of the cluster's directory has room, and that of its metadata hasn't.
        (disk / "full").unlink()
        c.dir.mkdir()
        (c.dir / "meta").symlink_to(disk)
        c.up(nodes=1)
        with filled(disk, 100 << 20):
            names(c, "error", f"the disk is full. {c.dir}/meta")
            names(c, "error", "new files and directories are refused")
        c.down("--keep")
