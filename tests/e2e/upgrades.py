"""Rolling upgrades on one machine (docs/run/UPGRADE.md). kubernetes_releases.py has Helm's.

The short form upgrades to a copy of the same program. The long form upgrades from the previous
release, which `scripts/previous-release` builds.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tomllib
from pathlib import Path

import gateway
import harness
import python
from bad_input import refused
from fallbacks import WITHOUT_IO_URING
from front import refuse
from harness import Skipped, alone, check, check_time, cluster, digest, slow, wait_for
from sizing import node_program
from supervisor import copy_of_ebb
from writers import MountWriter, PackageWriter, all_write_during, longest_call

PREVIOUS = harness.TARGET_DIR / "previous"
REDUNDANT = {"meta": 3, "replicas": 2, "nodes": 2}


def previous_program():
    if not (PREVIOUS / "site").exists():
        raise Skipped("`scripts/test upgrades` builds the previous release")
    return PREVIOUS / "debug/ebb"


def running(c, program):
    """The names of the cluster's processes that run this program."""

    def runs_it(name):
        try:
            return os.path.samefile(f"/proc/{c.pid(name)}/exe", shutil.which(program))
        except OSError:
            return False

    return set(filter(runs_it, ["controller", *c.servers()]))


def roll_to(c, program):
    c.program = program
    c.ebb("up", "--detach")
    check(running(c, program) == {"controller", *c.servers()}, f"{running(c, program)}")


def roll_one_step_and_kill(c, program):
    """Kills `ebb up` and the controller as soon as one more server runs the program. Returns
    whether a server is left."""
    before = running(c, program) | {"controller"}
    up = subprocess.Popen([program, "up", "--detach"], env=c.env(), stdout=subprocess.DEVNULL)
    wait_for("a restart", lambda: running(c, program) - before, pause=0.01)
    up.send_signal(signal.SIGKILL)
    up.wait()
    c.kill9("controller")
    return bool(set(c.servers()) - running(c, program))


def upgrade_status(c):
    return json.loads(c.ebb("upgrade", "--json").stdout)


def recorded_versions(c):
    """The cluster version in the directory of each voter, of all shards."""
    identities = (json.loads(path.read_text()) for path in c.dir.glob("meta*/**/voter.json"))
    return [identity["cluster_version"] for identity in identities]


def serve_by_hand(c, program, kind, name):
    """Runs a server of the cluster until it ends by itself."""
    command = [program, "serve", kind, "--config", c.dir / f"run/{name}.toml"]
    env = c.env()
    return subprocess.run(command, env=env, text=True, capture_output=True, timeout=60)


def test_ebb_up_of_another_program_restarts_each_server_and_no_call_fails():
    with cluster(**REDUNDANT) as c:
        writer = MountWriter(c, c.mount() / "work")
        with writer.during("an upgrade that is killed after its first step"):
            other = copy_of_ebb(c, "ebb")
            check(roll_one_step_and_kill(c, other), "all servers have restarted at once")
            roll_to(c, other)
        said = c.ebb("upgrade").stdout
        check("node 2: " in said and "metadata server 3: " in said and "down" not in said, said)
        return writer.finish()


def test_a_multipart_upload_outlives_the_replacement_of_its_gateway():
    parts = [os.urandom(5 << 20), os.urandom(1 << 20)]
    with cluster(nodes=1) as c:
        s3, sent = gateway.client(c), []
        upload = {"Bucket": "ebb", "Key": "big"}
        upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]

        def send(n):
            etag = s3.upload_part(**upload, PartNumber=n, Body=parts[n - 1])["ETag"]
            sent.append({"PartNumber": n, "ETag": etag})

        send(1)
        old_gateway = c.pid("gateway")
        roll_to(c, copy_of_ebb(c, "ebb"))
        check(
            not (c.dir / "run/gateway.closed").exists(), "the old gateway's pid could match again"
        )
        send(2)
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": sent})
        wait_for("the old gateway to end", lambda: not harness.is_running(old_gateway))
        check(s3.get_object(Bucket="ebb", Key="big")["Body"].read() == b"".join(parts), "the file")
        # A signal by hand brings a successor, too. `ebb down` then waits for no upload.
        s3.create_multipart_upload(Bucket="ebb", Key="unfinished")
        os.kill(second := c.pid("gateway"), signal.SIGTERM)
        has_successor = lambda: c.pid("gateway") not in (None, second)  # noqa: E731
        wait_for("a successor", lambda: has_successor() and (c.dir / "run/gateway.ready").exists())
        s3.create_multipart_upload(Bucket="ebb", Key="unfinished")
        gateways = [second, c.pid("gateway")]
        check(harness.is_running(second), "the successor has waited for the second gateway's end")
        c.down()
        wait_for("the gateways to end", lambda: not any(map(harness.is_running, gateways)))
        check(not list(c.dir.glob("run/released/*")), "the controller has left a gateway alone")


def test_a_failed_release_of_a_gateway_stops_no_restart_of_a_node():
    with cluster(nodes=1) as c:
        gateway.client(c).create_multipart_upload(Bucket="ebb", Key="unfinished")
        # The controller can't make this directory, as on a full disk.
        (c.dir / "run/released").write_text("")
        os.kill(old_gateway := c.pid("gateway"), signal.SIGTERM)
        wait_for("the closed port", (c.dir / "run/gateway.closed").exists)
        old_node = c.kill9("node-1")
        wait_for("the node's restart", lambda: c.pid("node-1") not in (None, old_node))
        check(c.pid("gateway") == old_gateway, "the gateway was released, or has ended")
        (c.dir / "run/released").unlink()
        wait_for("a successor", lambda: c.pid("gateway") not in (None, old_gateway))


def test_at_most_two_replaced_gateways_go_on():
    with cluster(nodes=1) as c:
        s3, uploads, replaced = gateway.client(c), [], []
        ready = c.dir / "run/gateway.ready"
        for _ in range(4):
            uploads.append(s3.create_multipart_upload(Bucket="ebb", Key="f")["UploadId"])
            replaced.append(c.pid("gateway"))
            os.kill(replaced[-1], signal.SIGTERM)
            wait_for(
                "a successor", lambda: c.pid("gateway") not in (None, *replaced) and ready.exists()
            )

        def have_oldest_ended_despite_requests():
            for upload in uploads:
                with contextlib.suppress(s3.exceptions.ClientError):
                    s3.upload_part(Bucket="ebb", Key="f", UploadId=upload, PartNumber=1, Body=b"x")
            return not any(map(harness.is_running, replaced[:2]))

        wait_for("the oldest to end", have_oldest_ended_despite_requests, pause=1)
        check(all(map(harness.is_running, replaced[2:])), "one of the two youngest has ended")


@slow
def test_an_upgrade_restarts_the_only_voter_while_the_bucket_fails():
    with cluster(s3="minio", nodes=1, flush_after_ms=100) as c:
        c.s3.front.rule = lambda request: refuse(503, "SlowDown") if request.changes else None
        c.ebb("cp", __file__, "ebb:/f")
        wait_for("a failed flush", lambda: c.status()["s3_failing"])
        roll_to(c, copy_of_ebb(c, "ebb"))
        check(c.ebb("cat", "/f").stdout == Path(__file__).read_text(), "the unflushed file")
        c.s3.front.rule = None
        wait_for("the flush", lambda: c.status()["dirty_inodes"] == 0)
        check(c.s3.get("f") == Path(__file__).read_bytes(), "the object")


@slow
def test_a_start_after_a_stop_of_the_previous_release_calls_no_node_down():
    old = previous_program()
    with cluster(start=False, nodes=2) as c:
        c.program = old
        c.up()
        said = subprocess.check_output([harness.EBB, "upgrade", "finish"], env=c.env(), text=True)
        check("newer than all servers" in said, said)
        c.down("--keep")
        c.program = harness.EBB
        said = c.ebb("up", "--detach")
        check("abandon" not in said.stdout + said.stderr, said)


def test_metadata_and_a_bucket_of_an_unknown_version_are_refused_and_stay_as_they_are():
    own = harness.protocol_versions()[1]
    release = subprocess.check_output([harness.EBB, "--version"], text=True)[4:].strip()
    advice = ("protocol version 99", release, "run the newer release again")
    with cluster(nodes=1) as c:
        c.ebb("cp", __file__, "ebb:/f")
        c.down("--keep")
        identity = next(c.dir.glob("meta/**/voter.json"))
        good = json.loads(identity.read_text())
        check(good["cluster_version"] == own, f"{good}")
        identity.write_text(json.dumps(good | {"cluster_version": 99}))
        before = digest(c.dir / "meta")
        refused(c.up(ok=False), 1, "nothing was changed", *advice)
        refused(serve_by_hand(c, harness.EBB, "meta", "meta"), 1, *advice)
        harness.same(before, digest(c.dir / "meta"), "the metadata")
        identity.write_text(json.dumps(good))
        c.up()
        check(c.ebb("cat", "/f").stdout == Path(__file__).read_text(), "the file")
    with cluster(nodes=1, s3="any") as c:
        env, key = c.s3_env(), c.up_options["bucket"] + "/.ebb/owner"
        c.down()

        def s5cmd(*words, data=None):
            return subprocess.check_output(["s5cmd", *words], env=env, input=data, text=True)

        newer = json.dumps(json.loads(s5cmd("cat", key)) | {"cluster_version": 99})
        s5cmd("pipe", key, data=newer)
        refused(c.up(ok=False), 4, *advice)
        check(s5cmd("cat", key) == newer, "the owner object has changed")


def test_a_hold_outlives_ebb_down():
    with cluster(nodes=1) as c:
        for command, is_held in ("hold", True), ("finish", False):
            c.ebb("upgrade", command)
            c.down()
            c.up()
            check(upgrade_status(c)["is_held"] == is_held, f"after `ebb upgrade {command}`")


@slow
def test_a_read_only_cluster_keeps_its_version_and_its_hold_over_ebb_down():
    oldest, newest = harness.protocol_versions()
    with cluster(start=False, s3="any", nodes=1, read_only=True) as c:

        def restart():
            c.down()
            c.up()
            return [upgrade_status(c)[key] for key in ("cluster_version", "is_held")]

        said = c.up().stderr
        check(restart() == [newest, False], "a new cluster")
        c.down()
        # The `ebb down` of 0.1.0 leaves no such file.
        (c.dir / "run/upgrade.json").unlink(missing_ok=True)
        c.up()
        c.ebb("upgrade", "hold")
        check(restart() == [oldest, True], "after the previous release, and a hold")
        c.ebb("upgrade", "finish")
        check(restart() == [newest, False], "after the finish")
        check("check the URL's prefix" in said, "no note of a bucket without objects")


@slow
def test_a_read_only_cluster_keeps_its_version_and_its_hold_if_systemd_starts_it():
    oldest, newest = harness.protocol_versions()
    with cluster(start=False, s3="any", nodes=1, read_only=True) as c:

        def start_as_systemd_does():
            with open(c.dir / "log/controller.log", "a") as log:
                command = [harness.EBB, "serve", "controller", c.dir]
                controller = subprocess.Popen(command, env=c.env(), stdout=log, stderr=log)
            wait_for("the cluster", lambda: c.ebb("ls", "/", ok=False).returncode == 0)
            state = [upgrade_status(c)[key] for key in ("cluster_version", "is_held")]
            c.ebb("upgrade", "hold")
            c.down()
            controller.wait(harness.HANG_SECONDS)
            return state

        # A first start that fails leaves a configuration, but no metadata.
        c.s3.front.rule = lambda _: refuse(403, "AccessDenied")
        check(c.up(ok=False).returncode != 0, "the start has worked")
        c.s3.front.rule = None
        c.up()
        check(upgrade_status(c)["cluster_version"] == newest, "after a failed start")
        c.down()
        # The `ebb down` of 0.1.0 leaves no such file.
        (c.dir / "run/upgrade.json").unlink()
        found = [start_as_systemd_does(), start_as_systemd_does()]
        check(found == [[oldest, False], [oldest, True]], f"without and with a hold: {found}")


@slow
def test_a_roll_that_has_failed_under_a_seccomp_filter_goes_on_without_the_filter():
    with cluster(nodes=1, io="io_uring") as c:
        c.program = other = copy_of_ebb(c, "ebb")
        said = c.ebb("up", "--detach", inside=WITHOUT_IO_URING, ok=False)
        check("the upgrade has stopped" in said.stderr and "forbidden" in said.stderr, said.stderr)
        roll_to(c, other)
        c.ebb("cp", __file__, "ebb:/f")


@slow
def test_a_rollback_replaces_a_new_server_that_has_started_and_hangs():
    with cluster(**REDUNDANT) as c:
        roll_to(c, copy_of_ebb(c, "ebb"))
        harness.pause_process(c.pid("node-2"))
        wait_for("the node to be down", lambda: "down" in c.ebb("upgrade").stdout)
        roll_to(c, harness.EBB)


@slow
def test_a_rollback_replaces_voters_that_all_hang():
    with cluster(**REDUNDANT) as c:
        c.ebb("cp", __file__, "ebb:/f")
        roll_to(c, copy_of_ebb(c, "ebb"))
        for name in "meta", "meta-2", "meta-3":
            harness.pause_process(c.pid(name))
        roll_to(c, harness.EBB)
        check(c.ebb("cat", "/f").stdout == Path(__file__).read_text(), "the file")


@slow
def test_ebb_up_holds_the_upgrade_while_nodes_are_on_other_machines():
    old = previous_program()
    with cluster(start=False, nodes=1) as c:
        c.program = old
        c.up(exec=str(node_program(c)))
        c.ebb("cp", __file__, "ebb:/f")
        roll_to(c, harness.EBB)
        check(upgrade_status(c)["is_held"], f"{upgrade_status(c)}")
        check(c.ebb("cat", "/f").stdout == Path(__file__).read_text(), "the file")


def cached_bytes_are_hit(c, mount, data):
    """Whether the nodes serve the file `warm` without a request to S3."""
    misses = lambda: sum(core["misses"] for n in c.settle()["nodes"] for core in n["cores"])  # noqa: E731
    before = misses()
    with open(mount / "warm", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        check(file.read() == data, "the cached file")
    return misses() == before


@slow
@alone
def test_the_previous_release_is_upgraded_under_load_with_a_rollback():
    old, new, data = previous_program(), harness.EBB, os.urandom(40 << 20)
    before, after = harness.protocol_versions()
    with cluster(start=False, flush_after_ms=3000, meta_shards=2, **REDUNDANT) as c:
        c.program = old
        c.up()
        old_mount = c.mount("old")
        (old_mount / "warm").write_bytes(data)
        c.ebb("flush", "--wait")
        # Clients of both releases stay from the beginning to the end.
        c.program = new
        python.install(c)
        writers = [
            MountWriter(c, old_mount / "old-mount"),
            PackageWriter(c, PREVIOUS / "site", "old-wheel"),
            MountWriter(c, c.mount("new") / "new-mount"),
            PackageWriter(c, c.dir.parent / "site", "new-package"),
        ]
        for what, program in ("an upgrade", new), ("a rollback", old), ("again", new):
            with all_write_during(writers, what):
                roll_to(c, program)
            check_time(longest_call(writers) <= 3, f"a call took {longest_call(writers):.1f} s")
            check(upgrade_status(c)["cluster_version"] == before, "the version has risen")
        check(0 < upgrade_status(c)["finishes_in_ms"] <= 3_600_000, f"{upgrade_status(c)}")
        c.ebb("upgrade", "hold")
        check(upgrade_status(c)["finishes_in_ms"] is None, f"{upgrade_status(c)}")
        check(recorded_versions(c) == [before] * 6, f"before the finish: {recorded_versions(c)}")
        with all_write_during(writers, "the finish"):
            c.ebb("upgrade", "finish")
            wait_for("each voter's raise", lambda: recorded_versions(c) == [after] * 6)
        status = upgrade_status(c)
        check(status["cluster_version"] == after and not status["is_held"], f"{status}")
        check(status["older_client_count"] == 2, f"the old mount and the old wheel: {status}")
        check(cached_bytes_are_hit(c, old_mount, data), "the cache is cold")
        with all_write_during(writers, "a map of the new version"):
            c.ebb("zone", "set", "a", "--node", "node-1", "--meta", 1)
            c.ebb("scale", 3, "--wait")
        subprocess.check_output([old, "status"], env=c.env())
        with all_write_during(writers, "a rollback that is too late"):
            c.program = old
            refused(c.ebb("up", "--detach", ok=False), 1, "nothing was changed", "newer release")
            c.program = new
        with all_write_during(writers, "the old mount's upgrade"):
            c.ebb("mount", "--upgrade", old_mount)
        return "; ".join(writer.finish() for writer in writers)


@slow
def test_ebb_up_does_not_roll_over_an_upgrade_that_is_not_finished():
    old = previous_program()
    before = harness.protocol_versions(old)[0]
    with cluster(start=False, s3="any", nodes=1) as c:
        c.program = old
        c.up()
        c.ebb("upgrade", "hold")
        env, key = c.s3_env(), c.up_options["bucket"] + "/.ebb/owner"
        c.down()
        # A new cluster begins with the version of its bucket.
        owner = json.loads(subprocess.check_output(["s5cmd", "cat", key], env=env))
        older = json.dumps(owner | {"cluster_version": before}).encode()
        subprocess.run(["s5cmd", "pipe", key], env=env, input=older, check=True)
        c.up()
        c.program = harness.EBB
        advice = "nothing was changed", "`ebb upgrade finish`"
        refused(c.ebb("up", "--detach", ok=False), 1, *advice)
        check(running(c, old) == {"controller", *c.servers()}, "a server has restarted")
        check("`ebb upgrade finish`" in c.ebb("ls", "/", ok=False).stderr, "a client is served")
        c.ebb("upgrade", "finish")
        roll_to(c, harness.EBB)
        c.ebb("ls", "/")


@slow
def test_an_upgrade_is_killed_at_each_step_and_rolled_back_halfway():
    old, new = previous_program(), harness.EBB
    with cluster(start=False, **REDUNDANT) as c:
        c.program = old
        c.up()
        writer = MountWriter(c, c.mount() / "work")
        with writer.during("half of an upgrade, and its rollback"):
            for _ in range(3):
                roll_one_step_and_kill(c, new)
            roll_to(c, old)
        with writer.during("an upgrade with a kill at each step"):
            while roll_one_step_and_kill(c, new):
                c.program = new
                if any(name.startswith("meta") for name in running(c, new)):
                    wait_for("the leader to notice", lambda: "waits" in c.ebb("upgrade").stdout)
                    said = c.ebb("upgrade", "finish", ok=False)
                    refused(said, 1, "nothing was changed, because the upgrade waits for")
            roll_to(c, new)
        c.ebb("upgrade", "finish")
        return writer.finish()


@slow
def test_old_servers_that_return_after_an_upgrade_end_and_change_nothing():
    old, new = previous_program(), harness.EBB
    after = harness.protocol_versions()[1]
    advice = (f"protocol version {after}", "run the newer release again")
    with cluster(start=False, **REDUNDANT) as c:
        c.program = old
        c.up()
        writer = MountWriter(c, c.mount() / "work")
        roll_to(c, new)
        with writer.during("old servers return"), harness.paused_process(c.pid("controller")):
            # This voter was put back just as the version rose, so its directory doesn't know that.
            is_follower = lambda v: v["role"] == "follower" and v["id"] != 1  # noqa: E731
            voters = json.loads(c.ebb("meta", "list", "--json").stdout)
            name = f"meta-{next(filter(is_follower, voters))['id']}"
            c.kill9(name)
            c.ebb("upgrade", "finish")
            refused(serve_by_hand(c, old, "meta", name), 1, *advice)
            c.kill9("node-1")
            refused(serve_by_hand(c, old, "data", "node-1"), 1, *advice)
        wait_for("the servers", lambda: all(s["is_up"] for s in upgrade_status(c)["servers"]))
        wait_for("each voter's raise", lambda: recorded_versions(c) == [after] * 3)
        # Now the voter's directory has the version.
        directory = Path(tomllib.loads((c.dir / f"run/{name}.toml").read_text())["dir"])
        with harness.paused_process(c.pid("controller")):
            c.kill9(name)
            before = digest(directory)
            refused(serve_by_hand(c, old, "meta", name), 1, *advice)
            harness.same(before, digest(directory), "the voter's directory")
        return writer.finish()
