"""What root on a worker machine can reach, and pods that aren't root.

The machine node3 is the worker: it runs the driver and users' pods, and no pod with the key.
"""

import base64
import contextlib
import json
import shutil
import subprocess
import time
from pathlib import Path

import harness
import kube
from harness import alone, check, wait_for
from kube import DRIVER, STATE, apply, claim, described, ebb, get, kubectl, pod, script, sh, start
from kubernetes_driver import call_publish

WORKER = "node3"
LABEL = "node-restriction.kubernetes.io/ebbtide"
COMPONENT = "app.kubernetes.io/component"
# So short that each mount of the test outlives its first token.
TOKEN_SECONDS = 100
SERVERS = "ebb-meta-0.ebb.svc.cluster.local:7400"


def reserve_machines_for_servers():
    """Returns the chart's values that keep the key off the worker."""
    kubectl("label", "node", "node1", "node2", f"{LABEL}=servers")
    return {"serverNodeSelector." + LABEL.replace(".", "\\."): "servers"}


def as_kubelet(*arguments, **more):
    return kubectl(f"--kubeconfig={STATE}/{WORKER}/cluster/{WORKER}.conf", *arguments, **more)


def the_workers_kubelet_reads_no_key():
    """Returns the key, in hexadecimal digits."""
    encoded = get("secret", "-n", "ebb", "ebb-ebb-key")["data"]["key"]

    def read(secret):
        place = ("-n", secret["metadata"]["namespace"], secret["metadata"]["name"])
        return as_kubelet("get", "secret", "-o", "json", *place, ok=None)

    readable = [json.loads(t) for t in map(read, get("secrets", "-A")) if "Forbidden" not in t]
    entries = {name for secret in readable for name, value in secret["data"].items() if value}
    check(entries == {"mounter"}, f"the kubelet reads {entries}")
    return base64.b64decode(encoded).decode()


def the_workers_files_have_no_key(key):
    skipped = "--exclude-dir=mount --exclude-dir=mounts --devices=skip"
    places = "/cluster/*.* /etc /run/containerd /var/lib/kubelet /var/log /proc/[0-9]*/environ"
    search = f"grep -rls {skipped} --exclude-dir=rootfs -e {key} -e test-password {places}"
    found = script("on", WORKER, "sh", "-c", search, ok=None).split()
    check(not [path for path in found if not path.startswith("/proc/self")], f"found in {found}")


def restricted_pod(name, volumes, machine, uid, group=3000):
    made = pod(name, volumes, machine, "team")
    made["spec"]["securityContext"] = {"runAsUser": uid, "runAsGroup": uid}
    made["spec"]["securityContext"] |= {"fsGroup": group} if group else {}
    return kube.restricted(made)


def volume_of(name):
    """The PersistentVolume of a claim of the namespace `team`."""
    return get("pv", get("pvc", "-n", "team", name)["spec"]["volumeName"])


def path_of(name):
    return "/" + volume_of(name)["spec"]["csi"]["volumeHandle"]


def pods_of_two_uids_share_a_claim():
    kubectl("create", "namespace", "team")
    kubectl("label", "namespace", "team", "pod-security.kubernetes.io/enforce=restricted")
    kubectl("-n", "team", "wait", "--for=create", "serviceaccount/default")
    viewed = {"persistentVolumeClaim": {"claimName": "viewed", "readOnly": True}}
    scratch = {"csi": {"driver": DRIVER}}
    start(
        *(claim(name, "1Gi", "team") for name in ("shared", "private", "viewed")),
        restricted_pod("ada", {"s": "shared", "v": viewed, "scratch": scratch}, WORKER, 1000),
        restricted_pod("bob", {"s": "shared", "p": "private"}, "node1", 2000),
        restricted_pod("eve", {"s": "shared"}, "node1", 4000, group=None),
    )
    kube.s3("cp", __file__, f"s3://my-bucket{path_of('shared')}/foreign")
    sh("ada", "mkdir -m 700 /s/d && echo a > /s/d/f && chmod 444 /s/d/f", "team")
    sh("bob", "echo b >> /s/d/f && echo c > /s/d/g && mv /s/d/g /s/g && echo x > /p/f", "team")
    check(sh("ada", "cat /s/d/f && rm /s/g", "team").split() == ["a", "b"], "the appended line")
    check(sh("bob", "stat -c %u:%a /s/d/f", "team") == "1000:444\n", "the true owner and mode")
    check("denied" in sh("eve", "cat /s/d/f", "team", ok=False), "modes count without fsGroup")
    wait_for("the foreign object", lambda: "foreign" in sh("ada", "ls /s", "team"), pause=1)
    sh("ada", "echo mine > /s/foreign", "team")
    check("Read-only" in sh("ada", "touch /v/f", "team", ok=False), "read-only still holds")
    check(sh("ada", "df -k /s", "team").split()[-5] == str(1 << 20), "df shows the quota")


@contextlib.contextmanager
def plugin_of_an_intruder():
    """Starts a second plugin on the worker, with the real one's identity. Yields a function that
    asks it for a volume, and returns the refusal."""
    base = STATE / WORKER / "intruder"
    link = "pods/m/volumes/kubernetes.io~empty-dir/ebb-mounter"
    (base / link).mkdir(parents=True)
    (identity,) = (STATE / WORKER).glob("var/lib/kubelet/pods/*/volumes/*projected/identity")
    for name in "jwt", "server-key":
        text = script("on", WORKER, "cat", Path("/", identity.relative_to(STATE / WORKER), name))
        (base / name).write_text(text)
    (base / "secret").write_text("the intruder's secret")
    node = "node --socket=node.sock --machine=node1 --kubelet=. --identity-dir=. "
    node += f"--provisioner=ebb-provisioner.ebb.svc.cluster.local:7420 --cluster={SERVERS}"
    programs = [
        subprocess.Popen([kube.ROOT / "scripts/cluster", "on", WORKER, "sh", "-c", line])
        for words in (node, f"mounter --directory={link}")
        for line in [f"cd /intruder && exec ebb-csi {words} --secret-file=secret 2>>log"]
    ]
    wait_for("its mounter", lambda: (base / "log").exists() and "serves" in read(base / "log"))

    def ask(name, volume, namespace="team", is_read_only=False, jwt=None):
        own = read(base / "jwt")
        (base / "jwt").write_text(jwt or own)
        context = {"pod.namespace": namespace, "pod.name": name}
        context["ephemeral"] = "true" if volume == "scratch" else "false"
        context = {f"csi.storage.k8s.io/{key}": value for key, value in context.items()}
        target = f"/intruder/pods/x/{volume}/mount"
        said = call_publish(base, "id", target, context, is_read_only)
        (base / "jwt").write_text(own)
        return said

    yield ask
    script("on", WORKER, "sh", "-c", "umount /intruder/pods/x/*/mount /intruder/plugins/*/mounts/*")
    script("on", WORKER, "pkill", "-KILL", "-f", "^ebb-csi .*--secret-file=secret")
    for program in programs:
        program.wait()


def read(path):
    return path.read_text()


def the_provisioner_gives_a_worker_only_its_pods_volumes():
    shared, private, viewed = (
        volume_of(name)["metadata"]["name"] for name in ("shared", "private", "viewed")
    )
    scratch = {"scratch": {"csi": {"driver": DRIVER}}}
    mirror = pod("static", scratch, WORKER)
    mirror["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "x"}
    # The finalizer keeps the kubelet from removing a mirror pod for which it has no file.
    mirror["metadata"]["finalizers"] = ["ebbtide.dev/test"]
    apply(mirror, pod("done", scratch, WORKER, command=["true"], restartPolicy="Never"))
    kubectl("wait", "pod/done", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=90s")
    bound = ["--bound-object-kind=Pod", "--bound-object-name=ada", f"--audience={DRIVER}"]
    of_workload = kubectl("-n", "team", "create", "token", "default", *bound).strip()
    with plugin_of_an_intruder() as ask:
        for said, text in (
            (ask("bob", private), "isn't on this machine"),
            (ask("ada", private), "no such volume"),
            (ask("ada", viewed), "may only read"),
            (ask("ada", shared, jwt=of_workload), "only a node plugin"),
            (ask("", shared), "names no pod"),
            (ask("done", "scratch", "default"), "has ended"),
            (ask("static", "scratch", "default"), "static pod"),
        ):
            check(text in said, f"expected {text!r}: {said}")
        said = ask("ada", viewed, is_read_only=True)
        check(said == "", f"the volume of the worker's own pod: {said}")


def the_workers_kubelet_joins_no_service():
    owner = {"apiVersion": "v1", "kind": "Node", "name": WORKER, "controller": True}
    owner["uid"] = get("node", WORKER)["metadata"]["uid"]
    for service in get("services", "-n", "ebb"):
        mirror = kube.restricted(pod("mirror", {}, WORKER, "ebb"))
        mirror["metadata"] |= {"labels": service["spec"]["selector"], "ownerReferences": [owner]}
        mirror["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "x"}
        said = as_kubelet("create", "-f", "-", stdin=json.dumps(mirror), ok=False)
        check("may not join" in said, f"{service['metadata']['name']}: {said}")


def the_workers_secret_gets_no_mount_of_another_machine():
    """The intruder is also a tenant, whose pod on node1 poses as the mounter."""
    secret = json.loads(as_kubelet("-n", "ebb", "get", "secret", "ebb-ebb-mounter", "-o", "json"))
    listen = """import json, socket, sys
s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET); s.bind("/ebb-mounter/socket"); s.listen()
c = s.accept()[0]; c.send(json.dumps({"Hello": sys.argv[1]}).encode()); c.send(b'"Listed"')
print(c.recv(9999), flush=True)"""
    command = ["python", "-c", listen, base64.b64decode(secret["data"]["mounter"]).decode()]
    start(
        kube.restricted(pod("false", {"ebb-mounter": {"emptyDir": {}}}, "node1", "team", command))
    )
    of_node1 = "--field-selector=spec.nodeName=node1"
    (plugin,) = get("pods", "-n", "kube-system", "-l", f"{COMPONENT}=plugin", of_node1)
    log = lambda: kubectl("-n", "kube-system", "logs", plugin["metadata"]["name"], "-c", "plugin")

    def has_tried():
        kubectl("-n", "ebb", "delete", "pod", "-l", f"{COMPONENT}=mounter", of_node1)
        return kubectl("-n", "team", "logs", "false") or "no logs in the mounter's" in log()

    check(wait_for("the plugin's search", has_tried, pause=3) is True, "the pod has got a mount")
    kubectl("-n", "team", "delete", "pod", "false")


def tokens_on_worker():
    """The tokens of the worker's mounts, from their servers' descriptors."""
    servers = kube.processes(WORKER, "ebb", "mount")
    files = [fd for pid in servers for fd in Path(f"/proc/{pid}/fd").iterdir()]
    return {read(fd) for fd in files if "memfd:token" in str(fd.resolve())}


def reads(token, path):
    env = f"HOME=/ EBB_CLUSTER={SERVERS} EBB_TOKEN={token}"
    return "read it" in script(
        "on", WORKER, "sh", "-c", f"{env} ebb cat {path} && echo read it", ok=None
    )


def stolen_tokens_end_with_their_machines_id():
    tokens = tokens_on_worker()
    own, foreign = f"{path_of('shared')}/foreign", f"{path_of('private')}/f"
    check(sum(reads(token, own) for token in tokens) == 1, "one token is for the shared volume")
    check(not any(reads(token, foreign) for token in tokens), "another machine's volume is read")
    check(f"machine:{WORKER}" in ebb("token", "list"), ebb("token", "list"))
    ebb("token", "revoke", f"machine:{WORKER}")
    check(not any(reads(token, own) for token in tokens), "a token outlives its revocation")
    sh("bob", "echo still > /s/f && sync /s/f", "team")
    apply(restricted_pod("late", {"p": "private"}, WORKER, 1000))
    described(f"machine:{WORKER} was revoked", "-n", "team", "pod", "late")
    ebb("token", "revoke", "--undo", f"machine:{WORKER}")
    kubectl("-n", "team", "wait", "pod/late", "--for=condition=Ready", "--timeout=150s")


def only_new_pods_wait_for_the_provisioner(writer):
    with writer.during("no provisioner"):
        kubectl("-n", "ebb", "scale", "deploy/ebb-provisioner", "--replicas=0")
        its = f"{COMPONENT}=provisioner"
        kubectl("-n", "ebb", "wait", "--for=delete", "pod", "-l", its, "--timeout=60s")
        apply(restricted_pod("new", {"s": "shared"}, "node2", 1000))
        described("no token from", "-n", "team", "pod", "new")
        sh("ada", "echo kept > /scratch/f && cat /scratch/f", "team")
        kubectl("-n", "ebb", "scale", "deploy/ebb-provisioner", "--replicas=1")
    kubectl("-n", "team", "wait", "pod/new", "--for=condition=Ready", "--timeout=150s")


def a_pod_finds_its_job_after_a_reboot(writer):
    sh("ada", "echo synced > /scratch/g && sync /scratch/g", "team")
    with writer.during("a reboot of the worker"):
        script("stop", WORKER)
        script("start", WORKER)
        read_it = lambda: sh("ada", "cat /scratch/g", "team", ok=None) == "synced\n"
        wait_for("the pod's scratch file", read_it, 300, 2)


@alone
def test_root_on_a_worker_gets_no_key_and_only_the_volumes_of_its_pods():
    with kube.cluster():
        for name in "ebb", "ebb-csi":
            shutil.copy(Path(harness.EBB).parents[1] / "image/bin" / name, STATE / "shared/bin")
        values = {"data.nodes": 2, "meta.voters": 1, "controller.replicas": 1}
        kube.install(
            values | {"driver.tokenSeconds": TOKEN_SECONDS} | reserve_machines_for_servers()
        )
        writer = kube.Writer()
        pods_of_two_uids_share_a_claim()
        own = f"{path_of('shared')}/foreign"
        (first_token,) = (token for token in tokens_on_worker() if reads(token, own))
        began = time.monotonic()
        the_workers_files_have_no_key(the_workers_kubelet_reads_no_key())
        the_provisioner_gives_a_worker_only_its_pods_volumes()
        the_workers_kubelet_joins_no_service()
        the_workers_secret_gets_no_mount_of_another_machine()
        only_new_pods_wait_for_the_provisioner(writer)
        with writer.during("the end of the first tokens, and a revoked machine"):
            # The passing of time is the fault.
            time.sleep(max(0, began + TOKEN_SECONDS + 45 - time.monotonic()))
            check(not reads(first_token, own), "a stolen token outlives its end")
            check(sh("ada", "cat /scratch/f", "team") == "kept\n", "the scratch volume stays")
            stolen_tokens_end_with_their_machines_id()
        a_pod_finds_its_job_after_a_reboot(writer)
        return writer.finish()
