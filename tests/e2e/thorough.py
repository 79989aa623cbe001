"""`ebb doctor --thorough`: it passes on each store, finds a bad one, and always cleans up."""

import json
import signal
import subprocess
import threading

import harness
from emulators import Azure, Google, cloud_cluster
from front import refuse, reply
from harness import check, cluster, slow, wait_for

# Objects beside the doctor's prefix, which must stay.
OTHERS = ["team/.ebb/doctor-0/file", "team/.ebb/owner", "team/large", "z"]


def start_doctor(c, store):
    """Puts `OTHERS` into the bucket, and starts the doctor on its prefix `team`."""
    for key in OTHERS:
        store.put(key, b"theirs")
    (c.dir.parent / "tmp").mkdir()
    url, endpoint = f"{c.up_options['bucket']}/team", c.up_options["s3_endpoint"]
    return subprocess.Popen(
        [harness.EBB, "doctor", "--json", "--thorough", "--bucket", url, "--s3-endpoint", endpoint],
        # The throw-away cluster takes no token of the shell.
        env=c.env() | {"TMPDIR": str(c.dir.parent / "tmp"), "EBB_TOKEN": "of-another-cluster"},
        stdout=subprocess.PIPE,
        text=True,
    )


def report_of(doctor, c, store):
    """Waits for the doctor, and checks that it has left nothing. Returns its own findings."""
    said = doctor.communicate()[0]
    report = json.loads(said)
    check(doctor.returncode == (1 if report["errors"] else 0), f"exit {doctor.returncode}: {said}")
    secrets = [value for name, value in c.extra_env.items() if name.endswith("_KEY")]
    check(not any(secret in said for secret in secrets), f"a secret is in {said}")
    check(store.keys() == OTHERS, f"the bucket has {store.keys()}: {said}")
    check(all(store.get(key) == b"theirs" for key in OTHERS), "another object has changed")
    check(not [*(c.dir.parent / "tmp").iterdir()] and not c.dir.exists(), "a directory is left")
    check(not harness.processes("TMPDIR", c.dir.parent / "tmp"), "a process is left")
    *found, cleanup = [f for f in report["findings"] if f["check"] in ("thorough", "cleanup")]
    check((cleanup["check"], cleanup["level"]) == ("cleanup", "ok"), said)
    return found


def check_store_passes(c, store):
    found = report_of(start_doctor(c, store), c, store)
    check(all(finding["level"] == "ok" for finding in found), str(found))
    check("compare all objects" in found[-1]["found"], f"a step is missing: {found}")


@slow
def test_minio_passes():
    with cluster(start=False, s3="minio") as c:
        check_store_passes(c, c.s3)


@slow
def test_the_emulator_of_google_passes():
    with cloud_cluster(Google, start=False) as (c, store):
        check_store_passes(c, store)


@slow
def test_the_emulator_of_azure_passes():
    with cloud_cluster(Azure, start=False) as (c, store):
        check_store_passes(c, store)


@slow
def test_a_store_that_drops_an_object_fails():
    with cluster(start=False, s3="minio") as c:
        dropped = reply(200, headers={"ETag": '"%s"' % ("0" * 32)})
        c.s3.front.rule = lambda r: dropped if r.op == "PUT" and r.key.endswith("/medium") else None
        last = report_of(start_doctor(c, c.s3), c, c.s3)[-1]
        check(last["level"] == "error" and "medium" in last["found"], str(last))


@slow
def test_a_secret_in_an_error_of_the_store_is_not_in_the_report():
    with cluster(start=False, s3="minio") as c:
        refusal = refuse(403, c.extra_env["AWS_SECRET_ACCESS_KEY"])
        c.s3.front.rule = lambda r: refusal if r.op == "PUT" and r.key.endswith("/medium") else None
        last = report_of(start_doctor(c, c.s3), c, c.s3)[-1]
        check(last["level"] == "error" and "[removed]" in last["found"], str(last))


@slow
def test_a_key_without_the_right_to_delete_starts_no_work_that_it_cannot_remove():
    with cluster(start=False, s3="minio") as c:
        denied = refuse(403, "AccessDenied")
        c.s3.front.rule = lambda r: denied if r.op in ("DELETE", "DELETES") else None
        doctor = start_doctor(c, c.s3)
        said = doctor.communicate()[0]
        check(doctor.returncode == 1 and "s3:DeleteObject" in said and "not run" in said, said)
        left = [key for key in c.s3.keys() if not key.startswith("team/.ebb/probe/")]
        check(left == OTHERS, f"the bucket has {left}")
        check(all(c.s3.get(key) == b"theirs" for key in OTHERS), "another object has changed")
        check(not harness.processes("TMPDIR", c.dir.parent / "tmp"), "a process is left")


@slow
def test_ctrl_c_during_an_upload_leaves_nothing():
    with cluster(start=False, s3="minio") as c:
        keys, has_ended = [], threading.Event()

        def hold_complete(request):
            if request.op == "COMPLETE" and request.key.endswith("/large"):
                keys.append(request.key)
                has_ended.wait()
                return refuse(500, "InternalError")

        c.s3.front.rule = hold_complete
        doctor = start_doctor(c, c.s3)
        wait_for("the upload of the large file", lambda: keys, 240)
        doctor.send_signal(signal.SIGINT)
        last = report_of(doctor, c, c.s3)[-1]
        has_ended.set()
        check(last["level"] == "error" and "SIGINT" in last["found"], str(last))
        uploads = c.s3.boto.list_multipart_uploads(Bucket="ebb", Prefix=keys[0]).get("Uploads")
        check(not uploads, f"an upload is left: {uploads}")
