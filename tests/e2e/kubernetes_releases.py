"""Upgrades, also from the previous release, and the Compose file, in a real Kubernetes cluster.

They run with those of kubernetes.py. They print times, and check none.
"""

import ast
import json
import os
import re
import shutil
import sys
from pathlib import Path

import harness
import kube
import upgrades
import writers
from harness import Skipped, alone, check, wait_for
from kube import STATE, claim, ebb, get, kubectl, of_kind, on_machine_with_key, pod, sh, start


def test_the_compose_file_is_valid_and_its_container_serves_under_the_default_profile():
    if not shutil.which("docker-compose"):
        raise Skipped("docker-compose is not installed")
    settings = kube.KEY | {"EBB_BUCKET": "s3://my-bucket", "EBB_SIZE": "256MiB"}
    env = settings | {"AWS_ENDPOINT_URL": kube.ENDPOINT, "PATH": os.environ["PATH"]}
    deploy = kube.ROOT / "deploy"
    said = kube.run(
        "docker-compose", "-f", deploy / "compose.yaml", "config", "--format=json", env=env
    )
    service = json.loads(said)["services"]["ebb"]
    container = {
        "name": "ebb",
        "image": service["image"],
        "command": service["command"],
        "env": [{"name": n, "value": v} for n, v in service["environment"].items() if v],
        "readinessProbe": {
            "exec": {"command": service["healthcheck"]["test"][1:]},
            "timeoutSeconds": 9,
        },
        "volumeMounts": [
            {"name": "state", "mountPath": "/state"},
            {"name": "tuning", "mountPath": "/tuning.toml", "subPath": "tuning.toml"},
        ],
        "securityContext": {
            "seccompProfile": {"type": "RuntimeDefault"},
            "readOnlyRootFilesystem": service["read_only"],
            "capabilities": {"drop": service["cap_drop"]},
            "allowPrivilegeEscalation": False,
        },
    }
    volumes = [
        {"name": "state", "emptyDir": {}},
        {"name": "tuning", "configMap": {"name": "tuning"}},
    ]
    with kube.cluster():
        tuning = {"tuning.toml": (deploy / "compose-tuning.toml").read_text()}
        spec = {"containers": [container], "volumes": volumes}
        start(of_kind("ConfigMap", "tuning", data=tuning), of_kind("Pod", "cache", spec=spec))
        url = f"http://{get('pod', 'cache')['status']['podIP']}:9000"

        def inside(*words):
            return kubectl("exec", "cache", "--", "ebb", *words)

        wait_for("the start", lambda: "in the foreground" in kubectl("logs", "cache"), pause=1)
        keys = json.loads(inside("env", "--json", "--gateway", url))
        kube.s3("cp", __file__, "s3://my-bucket/object", endpoint=url, key=keys)
        inside("flush", "--wait")
        for where in {"endpoint": url, "key": keys}, {}:
            said = kube.s3("cat", "s3://my-bucket/object", **where)
            check(said == Path(__file__).read_text(), f"{where}: {said[:300]}")
        check("io_uring" in inside("status"), "the status doesn't say that the node uses threads")


def bytes_sent_by_s3():
    """All that MinIO has written, to sockets and to files."""
    (pid,) = kube.processes("control", "minio")
    return int(re.search(r"wchar: (\d+)", Path(f"/proc/{pid}/io").read_text())[1])


def test_a_helm_upgrade_keeps_the_cache():
    files, total_bytes = 96, 96 << 20
    # Each reader is on another machine, so no kernel and no mount has the bytes.
    read_all = f"for n in $(seq {files}); do cat /data/$n; done | md5sum"

    def data_pods():
        pods = get("pods", "-n", "ebb", "-l", "app.kubernetes.io/component=data")
        return {p["metadata"]["uid"] for p in pods}

    def node_ids():
        kube.wait_for_nodes(3, 240)
        return [n["node"] for n in wait_for("the list of nodes", kube.nodes, pause=1)]

    with kube.cluster():
        kube.install({"data.nodes": 3})
        ids, old_pods = node_ids(), data_pods()
        start(
            claim("warm"), pod("writer", {"data": "warm"}), pod("cold", {"data": "warm"}, "node2")
        )
        write = "dd if=/dev/urandom of=/data/$n bs=1M count=1 conv=fsync"
        sh("writer", f"for n in $(seq {files}); do {write} || exit 1; done")
        digest = sh("writer", read_all)
        ebb("flush", "/", "--wait")
        ebb("evict", "/")
        before = bytes_sent_by_s3()
        check(sh("cold", read_all) == digest, "wrong bytes from the bucket")
        warm = bytes_sent_by_s3()
        check(warm - before >= total_bytes, f"the counter misses a cold read: {warm - before}")

        kube.script("add", "ebbtide:next", Path(harness.EBB).parents[1] / "image")
        kube.upgrade({"image": "ebbtide:next"})
        for name in "meta", "data":
            kubectl("-n", "ebb", "rollout", "status", f"statefulset/ebb-{name}")
        check(node_ids() == ids, "the nodes are new ones")
        check(not data_pods() & old_pods, "a data pod was not replaced")
        start(pod("warm", {"data": "warm"}, "node3"))
        check(sh("warm", read_all) == digest, "wrong bytes after the upgrade")
        percent = 100 * (bytes_sent_by_s3() - warm) / total_bytes
        check(percent < 5, f"{percent:.1f} % of the bytes came from S3 again")
        return f"{percent:.1f} % of the bytes came from S3 again"


def writers_of_the_previous_release():
    """A mount and a wheel on a machine, which no upgrade replaces."""
    shutil.copy(upgrades.PREVIOUS / "image/bin/ebb", STATE / "shared/bin")
    shutil.copytree(upgrades.PREVIOUS / "site", STATE / "node1/site")
    shutil.copy(writers.PROGRAM, STATE / "node1")
    on_machine_with_key("ebb mount /mnt && mkdir /mnt/old-mount")

    def writer(verb, directory):
        program = f"python3 /checking_writer.py {verb} {directory} /control-{verb}"
        line = f"PYTHONPATH=/site setsid --fork {program} </dev/null >/var/log/{verb}.log 2>&1"
        return writers.Writer(STATE / f"node1/control-{verb}", lambda: on_machine_with_key(line))

    return [writer("write", "/mnt/old-mount"), writer("put", "old-wheel")]


def a_multipart_upload_outlives_its_gateway_pod():
    def pod_urls():
        pods = get("pods", "-n", "ebb", "-l", "app.kubernetes.io/component=gateway")
        staying = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
        return [f"http://{pod['status'].get('podIP')}:9000" for pod in staying]

    def call(operation, **arguments):
        """Makes one call of boto3 at the current pod, from the cluster's network."""
        (url,) = pod_urls()
        keys = json.loads(ebb("env", "--json", "--gateway", url))
        arguments |= {"Bucket": "my-bucket", "Key": "parts"}
        program = f"import boto3; print(boto3.client('s3').{operation}(**{arguments}))"
        env = keys | {"PATH": os.environ["PATH"]}
        return ast.literal_eval(kube.on_control_network(sys.executable, "-c", program, env=env))

    upload = {"UploadId": call("create_multipart_upload")["UploadId"]}
    kubectl("-n", "ebb", "rollout", "restart", "deploy/ebb-gateway")
    kubectl("-n", "ebb", "rollout", "status", "deploy/ebb-gateway")
    part = {"PartNumber": 1, "ETag": call("upload_part", **upload, PartNumber=1, Body=b"x")["ETag"]}
    call("complete_multipart_upload", **upload, MultipartUpload={"Parts": [part]})
    check(ebb("cat", "/parts") == "x", "the object")


@alone
def test_helm_upgrades_the_previous_release_under_load_with_a_rollback():
    old = harness.protocol_versions(upgrades.previous_program())[1]

    def wait_until_all_run(version):
        def is_so():
            servers = json.loads(ebb("--json", "upgrade"))["servers"]
            return all(
                s["is_up"] and s["program"]["versions"]["newest"] == version for s in servers
            )

        for name in "meta", "data":
            kubectl("-n", "ebb", "rollout", "status", f"statefulset/ebb-{name}")
        kube.wait_for_nodes(2)
        wait_for(f"servers of version {version}", is_so, pause=1)

    with kube.cluster():
        for n, zone in enumerate("abc", 1):
            kubectl("label", "node", f"node{n}", f"topology.kubernetes.io/zone={zone}")
        kube.script("import", upgrades.PREVIOUS / "image.tar")
        values = {"data.nodes": 2, "meta.config.timings.flush_after_ms": 30_000}
        # An upgrade with the chart's default must keep the policy of an existing class.
        values["driver.reclaimPolicy"] = "Delete"
        kube.install(values, source=upgrades.PREVIOUS / "source")
        everyone = [kube.Writer(), *writers_of_the_previous_release()]
        upgrade = ("upgrade", {"driver.reclaimPolicy": ""}, "--reset-then-reuse-values"), old + 1
        rollback = ("rollback", {}), old
        for command, version in upgrade, rollback, upgrade:
            with writers.all_write_during(everyone, f"helm {command[0]}"):
                kube.helm(*command, "--wait")
                wait_until_all_run(version)
            policy = get("storageclass", "ebbtide")["reclaimPolicy"]
            check(policy == "Delete", f"after helm {command[0]} the class has {policy}")
        with writers.all_write_during(everyone, "the finish, and the zones"):
            ebb("upgrade", "finish")
            expected = "a, b, c; any one of them may be lost"
            wait_for(expected, lambda: expected in ebb("zone"), pause=1)
        secrets = [secret.get("data", {}) for secret in get("secrets", "-n", "kube-system")]
        check(not any(data.get("key") for data in secrets), "the plugin's namespace has the key")
        status = json.loads(ebb("--json", "upgrade"))
        check(status["older_client_count"] == 2, f"the old mount and the old wheel: {status}")
        a_multipart_upload_outlives_its_gateway_pod()
        finished = "; ".join(writer.finish() for writer in everyone)
        check("machine:node2" in ebb("token", "list"), "the reader's new mount has no id")
        return finished
