"""The chart, the driver and the controller, in a real cluster: `scripts/test kubernetes`.

The tests check counts. They print times, and check none. Two run at a time: the first one
mostly waits, and the last one then has the machine to itself.
"""

import concurrent.futures
import contextlib
import datetime
import json
import os
import random
import re
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import harness
import kube
import pages
from harness import Skipped, check, wait_for
from kube import DRIVER, STATE, apply, claim, described, ebb, get, kubectl, of_kind, pod, sh, start

PAGE = "docs/run/KUBERNETES.md"
SET = ("-n", "ebb", "statefulset", "ebb-data")
# The server of an added bucket. It doesn't take the servers' own key.
SECOND = {
    "endpoint": "http://10.200.0.1:9002",
    "key": {"AWS_ACCESS_KEY_ID": "second-user", "AWS_SECRET_ACCESS_KEY": "second-password"},
}


def follows_the_load(writer):
    kubectl("scale", *SET, "--replicas=0")
    kube.wait_for_nodes(0)
    ebb("scale", "auto", "--max", "3")
    writer.set(20_000)
    writer.goes_on()
    # Data that the bucket doesn't take off the nodes.
    fill = "for n in $(seq 80); do dd if=/dev/urandom of=/s/$n bs=1M count=4 conv=fsync; done; sleep inf"
    start(pod("load", {"s": inline()}, "node2", command=["sh", "-ec", fill], restartPolicy="Never"))
    wait_for("three nodes", lambda: get(*SET)["spec"]["replicas"] == 3, 180, 0.2)
    kube.wait_for_nodes(3)
    check(get("pod", "load")["status"]["phase"] == "Running", "no write of the job has failed")
    kubectl("delete", "pod", "load")
    ebb("flush", "/", "--wait")
    kube.wait_for_nodes(1, 400)
    writer.goes_on()
    writer.set(0)
    ebb("flush", "/", "--wait")
    kube.wait_for_nodes(0, 400)


def s3_is_away(writer):
    writer.set(20_000)
    kube.wait_for_nodes(1)
    writer.goes_on()
    writer.set(0)
    with kube.away("minio"):
        # The pod ends with dirty data, and is started again.
        before = get("pod", "-n", "ebb", "ebb-data-0")["metadata"]["uid"]
        kubectl("scale", *SET, "--replicas=0")
        uid = lambda: [
            p["metadata"]["uid"]
            for p in get("pods", "-n", "ebb", "--field-selector=metadata.name=ebb-data-0")
        ]  # noqa: E731
        wait_for("the next pod", lambda: uid() not in ([], [before]), 90, 1)
    kube.wait_for_nodes(0)


def uninstalls_only_with_all_in_the_bucket():
    check("still mounted" in kube.helm("uninstall", ok=False), "pods have volumes")
    revision = json.loads(kube.run(STATE / "bin/helm", "history", "ebb", "-n", "ebb", "-ojson"))[
        -1
    ]["revision"]
    kube.run(STATE / "bin/helm", "rollback", "ebb", revision, "-n", "ebb")
    # The default. A PUT may lose its reply in the outage, and a shutdown then waits 50 s for it.
    kube.upgrade({"uninstall.timeoutSeconds": 60})
    sh("reader", "echo last > /data/last")
    path = path_of("work")
    kubectl("delete", "pod", "writer", "reader")
    ebb("job", "begin", "--label", "pod.left")
    with kube.away("minio"):
        check("not in the bucket" in kube.helm("uninstall", ok=False), "the bucket is away")
    check(len(get("pvc", "-n", "ebb")) >= 4, "the servers have their volumes")
    kube.helm("uninstall", None, "--wait")
    check(kube.s3("cat", f"s3://my-bucket/{path}/last") == "last\n", "the bucket has the last file")


def test_the_load_sizes_the_cluster_and_an_uninstall_loses_nothing():
    with kube.cluster():
        values = {"data.copies": 1, "data.size": "500Mi", "data.handOverSeconds": 10}
        kube.install(values | {"meta.config.timings.flush_after_ms": 3_600_000})
        writer = kube.Writer()
        follows_the_load(writer)
        s3_is_away(writer)
        said = writer.finish()
        uninstalls_only_with_all_in_the_bucket()
        return said


def test_csi_sanity_finds_no_fault():
    """The driver's three programs run on this machine, without Kubernetes."""
    driver = Path(harness.EBB).with_name("ebb-csi")
    if not driver.exists() or not shutil.which("csi-sanity") or os.geteuid():
        raise Skipped("`scripts/test kubernetes` builds what this needs, as root")
    with harness.cluster(s3="any") as c:
        base = c.dir.parent
        link = base / "pods/a/volumes/kubernetes.io~empty-dir/ebb-mounter"
        link.mkdir(parents=True)
        (base / "secret").write_text(os.urandom(16).hex())
        (base / "parameters").write_text("csi.storage.k8s.io/pvc/namespace: sanity")
        meta = ",".join(json.loads((c.dir / "run/endpoints.json").read_text())["meta"])
        common = [f"--cluster={meta}", f"--key-file={c.dir}/key"]
        for words in (
            ["controller", "--socket=controller.sock", *common],
            [
                "node",
                "--socket=node.sock",
                "--machine=m",
                "--kubelet=.",
                "--secret-file=secret",
                *common,
            ],
            ["mounter", f"--directory={link}", "--secret-file=secret"],
        ):
            with open(c.dir / "log/csi.log", "a") as log:
                subprocess.Popen([driver, *words], cwd=base, env=c.env(), stdout=log, stderr=log)
        wait_for("the mounter", lambda: "a mounter serves" in (c.dir / "log/csi.log").read_text())
        options = {"endpoint": "node.sock", "controllerendpoint": "controller.sock"}
        options |= {
            "mountdir": "target",
            "stagingdir": "staging",
            "testvolumeparameters": "parameters",
        }
        options = [f"--csi.{name}={base / value}" for name, value in options.items()]
        said = kube.run("csi-sanity", "--ginkgo.v", "--ginkgo.no-color", *options)
        reasons = sorted(set(re.findall(r"\[SKIPPED\] (?!in \[|\[)(.*)", said)))
        declared = re.compile(
            "CreateVolume not|DeleteVolume not|ControllerExpandVolume not|Stats not"
        )
        check(not any(map(declared.search, reasons)), f"a declared call is skipped: {reasons}")
        wait_for("the mounts to end", lambda: str(base) not in Path("/proc/mounts").read_text())
        check(c.ebb("volume", "list").stdout == "", "each volume is deleted")
        return re.search(r"\d+ Passed .* Skipped", said)[0] + f" ({'; '.join(reasons)})"


def test_the_page_leads_from_an_empty_cluster_to_a_model():
    with kube.cluster():
        home = STATE / "home"
        home.mkdir()
        (home / "deploy").symlink_to(kube.ROOT / "deploy")
        for block in pages.blocks(PAGE, "yaml"):
            (home / re.match(r"# (\S+)", block)[1]).write_text(block)
        small = " ".join(f"--set={name}={value}" for name, value in kube.SMALL.items())
        before = f"""set -e -o pipefail
{pages.MODEL_HUB}
helm() {{ if [ $1 = install ]; then command helm "$@" {small}; else command helm "$@"; fi; }}
s5cmd() {{ nsenter --net --target $(cat {STATE}/control.pid) s5cmd --endpoint-url {kube.ENDPOINT} "$@"; }}
"""
        path = f"{STATE}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        for command, shown in pages.commands(PAGE):
            said = kube.run("bash", "-c", before + command, cwd=home, env=kube.KEY | {"PATH": path})
            for line in shown:
                pattern = ".*".join(map(re.escape, line.split("…")))
                check(re.search(pattern, said), f"{command} prints {line!r}, not {said!r}")
        wait_for("the servers' volumes to go", lambda: not get("pvc", "-n", "ebb"), pause=1)
        # A new release serves the old claims.
        kube.install()
        start(pod("again", {"results": "results"}))
        check(sh("again", "cat /results/last") == "1000\n", "the claim has its file")


def test_a_wrong_release_says_why():
    with kube.cluster():
        for values, text in (
            ({"bucket": "tide"}, "bucket"),
            ({"bucket": "az://account"}, "bucket"),
            ({"buckets[0].path": "/a/b", "buckets[0].url": "s3://c"}, "path"),
            ({"credentials.name": "key"}, "credentials.secret"),
            ({"data.node": 3}, "node"),
            ({"meta.voters": 2}, "voters"),
            ({"meta.shards": 65}, "shards"),
            ({"data.groups": 4097}, "groups"),
            ({"meta.config.pg_count": 64}, "data.groups"),
            ({"data.nodes": 1}, "data.copies"),
        ):
            said = kube.helm("template", {"bucket": "s3://b"} | values, ok=False)
            check(text in said, said)
        said = kube.helm(
            "template", {"bucket": "s3://b"}, "--api-versions=monitoring.coreos.com/v1"
        )
        check("kind: ServiceMonitor" in said, "a ServiceMonitor where that kind exists")
        for url, settings in (
            ("gs://b", {"store": "google", "bucket": "b", "prefix": ""}),
            ("az://a/c/p/q", {"store": "azure", "account": "a", "bucket": "c", "prefix": "p/q"}),
        ):
            text = re.search(
                r"ebbtide.dev/config: (.*\[bucket\].*)", kube.helm("template", {"bucket": url})
            )[1]
            check(tomllib.loads(json.loads(text))["bucket"] == settings, text)

        def again(values, part):
            kube.helm("upgrade", values, "--reuse-values")
            # A StatefulSet replaces no pod while one isn't ready.
            its = f"app.kubernetes.io/component={part}"
            kubectl("-n", "ebb", "delete", "pod", "-l", its, "--wait=false")

        voter, node = ("-n", "ebb", "pod", "ebb-meta-0"), ("-n", "ebb", "pod", "ebb-data-0")
        kubectl("create", "namespace", "ebb")
        apply(
            of_kind("Secret", "wrong", "ebb", stringData=kube.KEY | {"AWS_SECRET_ACCESS_KEY": "x"})
        )
        demand = {"data.ownSeccompProfile": "false", "data.config.io": "io_uring"}
        kube.install({"s3.secret": "wrong"} | demand, wait=False)
        described("SignatureDoesNotMatch", *voter)
        again({"bucket": "s3://none", "s3.secret": "s3"}, "meta")
        described("'none'", *voter)
        again({"bucket": "s3://my-bucket"}, "meta")
        described("blocks io_uring", *node)
        described("blocks io_uring", *SET)
        check(kube.nodes() == [], "no node has registered")
        memory = "data.pod.resources.{}.memory".format
        values = {memory("requests"): "100Mi", memory("limits"): "128Mi"}
        again(values | {"data.config.io": "auto"}, "data")
        described("limit is 128 MiB", *node)
        again({memory("limits"): "244Mi", "data.pod.resources.requests.cpu": 999}, "data")
        described("Insufficient cpu", *SET)
        check(get(*SET)["spec"]["replicas"] == 2, "pods that never run bring no more")
        again({"data.pod.resources.requests.cpu": "100m"}, "data")
        kube.wait_for_nodes(2)
        log = kubectl("-n", "ebb", "logs", "ebb-data-0")
        check("no io_uring: threads do the I/O" in log, f"under the default profile: {log}")
        the_least_memory_is_enough()
        for values, text in ({"meta.voters": 1}, "lowered"), ({"data.size": "2Gi"}, "changed"):
            check(text in kube.helm("upgrade", values, "--reuse-values", ok=False), f"{values}")
        kube.upgrade({"meta.voters": 5})
        check(voters() == [1, 2, 3, 14, 15], "more voters")
        # A key that is wrong only later stops no server.
        again({"s3.secret": "wrong"}, "meta")
        described("SignatureDoesNotMatch", *SET)


def make_second_bucket():
    """Starts a second S3 server, and returns the values that add its bucket as /more."""
    kube.start_minio("second", **SECOND)
    kube.s3("cp", __file__, "s3://second/team/theirs", **SECOND)
    profile = "".join(f"{name.lower()} = {value}\n" for name, value in SECOND["key"].items())
    kubectl("create", "namespace", "ebb")
    apply(of_kind("Secret", "logins", "ebb", stringData={"second": f"[default]\n{profile}"}))
    entry = {"path": "/more", "url": "s3://second", "endpoint": SECOND["endpoint"]}
    entry |= {"credentials": "second", "uid": 1000}
    return {"credentials.secret": "logins"} | {f"buckets[0].{k}": v for k, v in entry.items()}


def an_added_bucket_is_a_volume():
    """Data nodes read the other tool's file, and upload the large one, with the bucket's key."""
    start(
        *volume("more", "more", path="/more", namespaces="default"), pod("more", {"more": "more"})
    )
    check(sh("more", "cat /more/team/theirs") == Path(__file__).read_text(), "it reads")
    sh("more", "seq 200000 > /more/team/ours")
    ebb("flush", "/", "--wait")
    stored = kube.s3("cat", "s3://second/team/ours", **SECOND)
    check(stored.split() == [str(n + 1) for n in range(200000)], f"it has {stored[:200]}")
    check("ours" not in kube.s3("ls", "s3://my-bucket/*"), "the first bucket has the file")


def test_claims_spread_over_metadata_shards():
    """The release also has an added bucket, which saves another cluster's start."""
    with kube.cluster():
        kube.install({"meta.shards": 3, "data.nodes": 2} | make_second_bucket())
        an_added_bucket_is_a_volume()
        names = [f"c{n}" for n in range(16)]
        start(*map(claim, names), pod("all", {name: name for name in names}))
        sh("all", "for c in /c[0-9]*; do echo $c > $c/name; done")
        folders = {path_of(name).split("/")[0] for name in names}
        check(len(folders) > 1, f"the claims are in {folders}")
        # Each shard replaces the voter whose volume comes back empty.
        empty("ebb-meta-1", "meta")
        seats = lambda: json.loads(ebb("--json", "meta", "list"))  # noqa: E731
        is_new = lambda v: v["id"] == 12 and v["role"] != "learner"  # noqa: E731
        wait_for("a new voter in each shard", lambda: sum(map(is_new, seats())) == 3, 180, 1)
        check(sh("all", "cat /c[0-9]*/name | wc -l").strip() == "16", "each claim has its file")
        for values in {"meta.shards": 2}, {"data.groups": 64}, {"driver.reclaimPolicy": "Delete"}:
            said = kube.helm("upgrade", values, "--reuse-values", ok=False)
            check("can't be changed" in said, said)
        # The hook runs again, and changes nothing.
        buckets = lambda: [(b["id"], b["url"]) for b in json.loads(ebb("--json", "bucket", "list"))]  # noqa: E731
        before = buckets()
        kube.upgrade({})
        check(len(before) == 2 and buckets() == before, f"{before} have become {buckets()}")


def the_least_memory_is_enough():
    start(claim("a"), pod("a", {"a": "a"}))
    each = "for n in 1 2 3 4; do {} & done; wait".format
    sh("a", each("dd if=/dev/zero of=/a/$n bs=1M count=100 conv=fsync"))
    ebb("flush", "/", "--wait")
    ebb("evict", "/")
    read = sh("a", each("dd if=/a/$n bs=1M iflag=direct | wc -c"))
    check(read.split() == [str(100 << 20)] * 4, f"it reads {read}")
    pods = get("pods", "-n", "ebb", "-l", "app.kubernetes.io/component=data")
    restarts = [p["status"]["containerStatuses"][0]["restartCount"] for p in pods]
    check(restarts == [0, 0], "no node has run out of memory")


def volume(name, handle, namespace="default", options=(), **attributes):
    """A PersistentVolume, and its claim."""
    csi = {"driver": DRIVER, "volumeHandle": handle, "volumeAttributes": attributes}
    spec = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteMany"], "csi": csi}
    made = of_kind("PersistentVolume", name, spec=spec | {"mountOptions": options})
    return made, claim(name, namespace=namespace, kind="", volumeName=name)


def inline(**attributes):
    return {"csi": {"driver": DRIVER, "volumeAttributes": attributes}}


def path_of(name):
    bound = get("pvc", name)["spec"]["volumeName"]
    return get("pv", bound)["spec"]["csi"]["volumeHandle"]


def claims_grow_and_are_shared():
    start(
        claim("a", "4Mi"),
        pod("a1", {"a": "a"}),
        pod("a2", {"a": "a"}),
        pod("a3", {"a": "a"}, "node2"),
    )
    fill = "dd if=/dev/zero of=/a/{} bs=1M count=3 conv=fsync"
    sh("a1", fill.format("one"))
    check(
        "quota" in sh("a3", f"{fill.format('two')} && {fill.format('three')}", ok=False), "EDQUOT"
    )
    kubectl("patch", "pvc", "a", "-p", '{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}')
    wait_for(
        "the claim to grow",
        lambda: get("pvc", "a")["status"]["capacity"]["storage"] == "2Gi",
        pause=1,
    )
    sh("a3", fill.format("three"))
    wait_for("the new size in df", lambda: sh("a1", "df -k /a").split()[-5] == str(2 << 20), 30, 1)
    check(sh("a1", "stat -c %d /a") == sh("a2", "stat -c %d /a"), "both pods have one mount")
    sh("a1", "python -c 'import os; os.close(os.open(\"/a/one\", os.O_RDONLY))'")
    trail = "".join(kubectl("-n", "ebb", "logs", f"ebb-meta-{n}") for n in range(3))
    check('"user":"default@default"' in trail, "the audit trail names the service account")

    def volume_stats():
        pods = json.loads(kubectl("get", "--raw", "/api/v1/nodes/node1/proxy/stats/summary"))[
            "pods"
        ]
        return [v for p in pods for v in p.get("volume", []) if v["name"] == "a"]

    is_right = lambda v: v["capacityBytes"] == 2 << 30 and v["usedBytes"] >= 6 << 20  # noqa: E731
    wait_for("the kubelet's stats", lambda: any(map(is_right, volume_stats())), 200, 2)


def a_deleted_claim_keeps_its_files_and_their_removal_takes_no_lock():
    start(claim("b"), pod("b", {"b": "b"}))
    sh("b", "mkdir -p /b/c/d && echo e > /b/c/d/e")
    path, holder = (
        path_of("b"),
        "import fcntl, time; f = open('/a/one'); fcntl.flock(f, fcntl.LOCK_EX)",
    )
    sh(
        "a1",
        f"python -c \"{holder}; open('/a/held', 'w').close(); time.sleep(999)\" >/dev/null 2>&1 &",
    )
    wait_for("the lock", lambda: "held" in sh("a3", "ls /a"))
    ebb("flush", "/", "--wait")
    check("c/d/e" in kube.s3("ls", f"s3://my-bucket/{path}/*"), "the bucket has the file")
    bound = get("pvc", "b")["spec"]["volumeName"]
    kubectl("delete", "pod/b", "pvc/b")
    wait_for("the release", lambda: get("pv", bound)["status"]["phase"] == "Released", pause=1)
    check(ebb("cat", f"/{path}/c/d/e") == "e\n", "the file stays")
    kubectl("patch", "pv", bound, "-p", '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}')
    wait_for(
        "the files to go",
        lambda: "no object found" in kube.s3("ls", f"s3://my-bucket/{path}*"),
        pause=1,
    )
    check(path not in ebb("volume", "list"), "the volume is gone")
    check(
        "Blocking" in sh("a3", f'python -c "{holder[:-1]} | fcntl.LOCK_NB)"', ok=False),
        "the lock holds",
    )


def inline_volumes_are_jobs():
    start(pod("j1", {"s": inline(capacity="3Mi", concurrency="7")}), pod("j2", {"s": inline()}))
    sh("j1", "echo one > /s/f")
    check(sh("j2", "ls /s") == "", "each pod has its own")
    jobs = ebb("--json", "job", "list")
    check(
        '"pod.j1.' in jobs and str(3 << 20) in jobs, f"the job has its pod's name and hints: {jobs}"
    )
    kubectl("delete", "pod", "j1", "j2")
    wait_for("the jobs to end", lambda: not json.loads(ebb("--json", "job", "list")), pause=1)


def classes_and_volumes_keep_their_folders():
    def kept():
        return {path["path"] for path in json.loads(ebb("status", "--json"))["kept"]}

    kind = of_kind("StorageClass", "kept", version="storage.k8s.io/v1", provisioner=DRIVER)
    apply(kind | {"parameters": {"keep": "true"}}, claim("kept", kind="kept"))
    apply(volume("by-hand", "by-hand", path="/by/hand/", keep="true")[0])
    wait_for("both paths", lambda: len(kept()) == 2, pause=1)
    wait_for("the claim", lambda: get("pvc", "kept")["spec"].get("volumeName"), pause=1)
    check(kept() == {"by/hand", path_of("kept")}, kept())
    # After a reinstall the StatefulSet lacks the controller's list of paths.
    kubectl("-n", "ebb", "annotate", "statefulset/ebb-data", "ebbtide.dev/kept-")
    annotations = lambda: get("-n", "ebb", "statefulset/ebb-data")["metadata"]["annotations"]  # noqa: E731
    wait_for("a new list", lambda: "by/hand" in annotations().get("ebbtide.dev/kept", ""), pause=1)
    kubectl("delete", "pvc/kept", "pv/by-hand")
    wait_for("their end", lambda: not kept(), pause=1)


def wrong_volumes_are_refused_in_words():
    path = path_of("a")
    sh("a1", "ln -s / /a/out")
    kubectl("create", "namespace", "other")
    wait_for("its account", lambda: get("serviceaccount", "-n", "other"))
    classes = {"typo": {"replica": "2"}, "nine": {"replicas": "9"}}
    for name, parameters in classes.items():
        kind = of_kind("StorageClass", name, version="storage.k8s.io/v1", provisioner=DRIVER)
        apply(kind | {"parameters": parameters}, claim(name, kind=name))
    pods = {
        "unknown mount option": volume("option", "option", options=["noexek"], path=path),
        "unknown attribute": volume("attribute", "attribute", folder="/a"),
        "has no folder /none": volume("none", "none", namespaces="*"),
        "no folder below the root": volume("root", "root", path="/", namespaces="*"),
        "symbolic links": volume("link", "link", path=f"{path}/out", namespaces="*"),
        "default@other may not write": volume("theirs", path, "other"),
        "is for the namespaces other": volume("named", "named", path=path, namespaces="other"),
    }
    for made, its in pods.values():
        name, namespace = its["metadata"]["name"], its["metadata"]["namespace"]
        apply(made, its, pod(name, {"v": name}, "node3", namespace))
    apply(pod("path", {"v": inline(path=f"/{path}")}, "node3", "other"))
    described('unknown parameter "replica"', "pvc", "typo")
    described("1 to 5", "pvc", "nine")
    described('unknown attribute of an inline volume "path"', "-n", "other", "pod", "path")
    for text, (_, its) in pods.items():
        described(text, "-n", its["metadata"]["namespace"], "pod", its["metadata"]["name"])
    kubectl("delete", "pod", "option", "attribute", "none", "root", "link", "named")
    kubectl("delete", "-n", "other", "pod", "--all")
    # An operator can let the other namespace read.
    ebb("user", "add", "default@other")
    ebb("volume", "share", f"/{path}", "default@other")
    source = {"persistentVolumeClaim": {"claimName": "theirs", "readOnly": True}}
    start(pod("guest", {"v": source}, "node3", "other"))
    check("one" in sh("guest", "ls /v", "other"), "it reads")
    check("Read-only" in sh("guest", "touch /v/new", "other", ok=False), "it doesn't write")
    kubectl("delete", "-n", "other", "pod", "guest")
    wait_for("the mounts of node3 to end", lambda: not kube.processes("node3", "ebb", "mount"))


def two_accounts_map_the_cached_model():
    """kubernetes_driver.py counts the pages. Here the driver has the chart's own settings."""
    kube.upgrade({"driver.cache.size": "1Gi", "driver.cache.passthrough": "true"})
    kubectl("-n", "ebb", "rollout", "status", "daemonset/ebb-mounter")
    sh("a1", "dd if=/dev/urandom of=/a/model bs=1M count=8 conv=fsync")
    ebb("flush", "/", "--wait")
    apply(*volume("warm", "warm", path=path_of("a"), namespaces="*", warm="/model"))
    look = """import json, os
with open("/m/model", "rb") as file:
    print(json.loads(os.getxattr("/m", "system.ebb.stats"))["passthrough"]["backing_ids"])"""
    for name in "ada", "bob":
        start(of_kind("ServiceAccount", name), pod(name, {"m": "warm"}, serviceAccountName=name))
        wait_for(
            "passthrough", lambda n=name: sh(n, f"python -c {shlex.quote(look)}") == "1\n", pause=1
        )
    kubectl("delete", "pod", "ada", "bob")


def a_false_mounter_gets_nothing():
    listen = """import os, socket
os.chdir("/ebb-mounter"); s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
s.bind("socket"); s.listen()
while True:
    c = s.accept()[0]; c.send(b'{"Hello": "a guess"}')
    try: c.send(b'"Listed"'); print("got", c.recv(9999), flush=True)
    except OSError: print("got b''", flush=True)"""
    volumes = {"ebb-mounter": {"emptyDir": {}}}
    start(kube.restricted(pod("false", volumes, namespace="ebb", command=["python", "-c", listen])))

    def has_tried():
        kill("mounter")
        return kubectl("-n", "ebb", "logs", "false")

    check(set(wait_for("its try", has_tried).splitlines()) == {"got b''"}, "it has got no mount")
    kubectl("-n", "ebb", "delete", "pod", "false")


def a_container_recovers_from_the_death_of_both():
    made = pod("sub", {"a": "a", "s": inline()}, "node3", command=["sleep", "888"])
    made["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = "below"
    start(made)
    sh("sub", "echo 1 > /a/f && echo 2 > /s/f")
    both = [kube.processes("node3", "ebb-csi", part)[0] for part in ("mounter", "node")]
    harness.pause_process(both[0])
    for pid in *reversed(both), *kube.processes("node3", "sleep", "888"):
        os.kill(pid, signal.SIGKILL)
    wait_for("its files", lambda: sh("sub", "cat /a/f /s/f", ok=None) == "1\n2\n", 120, 1)
    kubectl("delete", "pod", "sub")


def seconds(work, *arguments):
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def starts_of_pods():
    took = {"with": [], "without": []}
    for n in range(10):
        kind = list(took)[n % 2]
        made = pod(
            f"start{n}", {"a": "a"} if kind == "with" else {}, "node3", command=["sleep", f"99{n}"]
        )
        apply(made)
        took[kind].append(
            seconds(wait_for, "the pod", lambda n=n: kube.processes("node3", "sleep", f"99{n}"))
        )
        kubectl("delete", "pod", f"start{n}")
    return "a pod starts in " + ", ".join(
        f"{statistics.median(t):.1f} s {k} a volume" for k, t in took.items()
    )


def reads_beside_a_mount_of_the_host():
    sh("a1", "dd if=/dev/urandom of=/a/large bs=1M count=256 conv=fsync")
    ebb("flush", "/", "--wait")
    shutil.copy(Path(harness.EBB).parents[1] / "image/bin/ebb", STATE / "shared/bin")
    kube.on_machine_with_key("ebb mount /mnt")
    read = """import os, sys, time
fd = os.open(sys.argv[1], os.O_RDONLY); os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
began = time.monotonic()
while os.read(fd, 1 << 20): pass
print(256 / (time.monotonic() - began))"""
    there, rates = f"/mnt/{path_of('a')}/large", {"in a pod": [], "on the host": []}
    for _ in range(7):
        rates["in a pod"].append(float(sh("a1", f"python -c {shlex.quote(read)} /a/large")))
        rates["on the host"].append(float(kube.script("on", "node1", "python3", "-c", read, there)))
    kube.script("on", "node1", "umount", "/mnt")
    return "reads: " + ", ".join(f"{statistics.median(r):.0f} MiB/s {k}" for k, r in rates.items())


def first_byte_from_zero():
    kubectl("scale", *SET, "--replicas=0")
    kube.wait_for_nodes(0)
    read = """import os, time
began = time.time(); os.pread(os.open("/a/large", os.O_RDONLY), 1, 0); print(began, time.time())"""
    with concurrent.futures.ThreadPoolExecutor() as pool:
        reading = pool.submit(sh, "a3", f"python -c {shlex.quote(read)}")
        wait_for("a node", lambda: kube.processes("node", "ebb", "serve", "data"), pause=0.1)
        running = time.time()
        began, ended = map(float, reading.result().split())
    log = kubectl("-n", "ebb", "logs", "-l", "app.kubernetes.io/component=controller", "--tail=-1")
    scaled = datetime.datetime.fromisoformat(
        max(re.findall(r"(\S+) .*Scale\([1-9]", log))
    ).timestamp()
    return f"first byte from zero nodes: {ended - began:.1f} s, of which the pod's start {running - scaled:.1f}"


def test_pods_get_their_volumes_and_no_others():
    with kube.cluster():
        kube.install({"data.nodes": 2})
        claims_grow_and_are_shared()
        a_deleted_claim_keeps_its_files_and_their_removal_takes_no_lock()
        inline_volumes_are_jobs()
        classes_and_volumes_keep_their_folders()
        wrong_volumes_are_refused_in_words()
        a_false_mounter_gets_nothing()
        a_container_recovers_from_the_death_of_both()
        check(
            "Ebbtide" in sh("a1", "wget -qO- http://ebb-gateway.ebb.svc.cluster.local:9001/"),
            "the page is served",
        )
        times = [starts_of_pods(), reads_beside_a_mount_of_the_host(), first_byte_from_zero()]
        two_accounts_map_the_cached_model()
        return "; ".join(times)


def kill(part):
    """Kills the mounter or the plugin (`node`) of node1, and waits until the next one has the
    mounts."""

    def holder():
        for pid in kube.processes("node1", "ebb-csi", part):
            with contextlib.suppress(OSError):
                if any(
                    os.readlink(fd).endswith("/fuse") for fd in Path(f"/proc/{pid}/fd").iterdir()
                ):
                    return pid

    old = wait_for(f"the {part}", holder)
    os.kill(old, signal.SIGKILL)
    namespace, label = ("ebb", "mounter") if part == "mounter" else ("kube-system", "plugin")
    pods = ["pods", "-n", namespace, "-l", f"app.kubernetes.io/component={label}"]

    def has_come():
        # After a change of its pod the kubelet checks it again. Otherwise it would wait 10 s.
        kubectl(
            "annotate",
            *pods,
            "--field-selector=spec.nodeName=node1",
            "--overwrite",
            f"t={time.time()}",
        )
        return holder() not in (None, old)

    wait_for(f"the next {part}", has_come, 90, 0.4)


def machine_of(name):
    return get("pod", "-n", "ebb", name)["spec"]["nodeName"]


def empty(name, part):
    """Kills a server, and empties its volume before it starts again."""
    machine, bound = (
        machine_of(name),
        get("pvc", "-n", "ebb", f"state-{name}")["spec"]["volumeName"],
    )
    for pid in kube.processes(machine, "ebb", "serve", part):
        if f"POD_NAME={name}\0" in Path(f"/proc/{pid}/environ").read_text():
            harness.pause_process(pid)
            shutil.rmtree(STATE / machine / "volumes" / bound.partition("-")[2] / part)
            os.kill(pid, signal.SIGKILL)


def voters():
    return sorted(
        v["id"] for v in json.loads(ebb("--json", "meta", "list")) if v["role"] != "learner"
    )


def roll(*what):
    for verb in "restart", "status":
        for namespace, kind in what:
            kubectl("-n", namespace, "rollout", verb, kind)


def scales_by_hand(writer):
    for count in 3, 1, 2:
        with writer.during(f"kubectl scale to {count}"):
            kubectl("scale", *SET, f"--replicas={count}")
            kube.wait_for_nodes(count)


def restarts(writer):
    with writer.during("a restart of the voters"):
        roll(("ebb", "statefulset/ebb-meta"))
    with writer.during("a restart of the data nodes"):
        roll(("ebb", "statefulset/ebb-data"))
        kube.wait_for_nodes(2)
    with writer.during("an upgrade of all pods"):
        image = Path(harness.EBB).parents[1] / "image"
        kube.script("add", "ebbtide:next", image)
        kube.upgrade({"image": "ebbtide:next"})
        kube.wait_for_nodes(2)


def empty_volumes(writer):
    with writer.during("an empty volume of a node"):
        before = {n["node"] for n in kube.nodes()}
        empty("ebb-data-0", "data")
        wait_for("a new node", lambda: {n["node"] for n in kube.nodes()} - before, pause=1)
        kube.wait_for_nodes(2)
    for after in [2, 3, 11], [2, 3, 21]:
        with writer.during("an empty volume of a voter"):
            empty("ebb-meta-0", "meta")
            wait_for("a new voter", lambda after=after: voters() == after, pause=1)


def lost_machines(writer):
    with writer.during("a stopped machine"):
        machine = next(m for m in map(machine_of, ["ebb-data-0", "ebb-data-1"]) if m != "node1")
        kube.script("stop", machine)
        writer.goes_on()
        wait_for("one more pod", lambda: get(*SET)["spec"]["replicas"] == 3, 120, 1)
        kube.script("start", machine)
        kube.wait_for_nodes(2, 240)
    with writer.during("a drained machine"):
        machine = next(m for m in map(machine_of, ["ebb-data-0", "ebb-data-1"]) if m != "node1")
        kubectl("drain", machine, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=200s")
        kube.wait_for_nodes(2)
        kubectl("uncordon", machine)
        kubectl("-n", "ebb", "rollout", "status", "statefulset/ebb-meta")


def no_api_server_and_two_controllers(writer):
    with writer.during("the API server away"), kube.away("kube-apiserver"):
        began = time.monotonic()
        wait_for("15 s of writes", lambda: writer.goes_on() or time.monotonic() > began + 15)
    with writer.during("a controller that stands still"):
        holder = lambda: get("lease", "-n", "ebb", "ebb-data")["spec"].get("holderIdentity")  # noqa: E731
        old = holder()
        is_it = lambda pid: f"POD_NAME={old}\0" in Path(f"/proc/{pid}/environ").read_text()  # noqa: E731
        with harness.paused_process(next(filter(is_it, kube.processes("node", "ebb-kubernetes")))):
            wait_for("the other one", lambda: holder() != old, pause=1)
            kubectl("scale", *SET, "--replicas=3")
            kube.wait_for_nodes(3)
        kubectl("scale", *SET, "--replicas=2")
        kube.wait_for_nodes(2)


def kills_of_the_driver(writer, times=50):
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 30)))
    print(f"EBB_SEED={seed}")
    rng = random.Random(seed)
    with writer.during(f"{times} kills of the mounter and {times} of the plugin"):
        for part in rng.sample(["mounter", "node"] * times, 2 * times):
            time.sleep(rng.uniform(0, 0.3))  # This varies the moment of the kill.
            kill(part)


def test_no_call_fails_and_nothing_is_lost_while_all_changes():
    with kube.cluster():
        # So that each change meets data that the bucket lacks.
        kube.install({"data.nodes": 2, "meta.config.timings.flush_after_ms": 30_000})
        writer = kube.Writer()
        scales_by_hand(writer)
        restarts(writer)
        empty_volumes(writer)
        lost_machines(writer)
        no_api_server_and_two_controllers(writer)
        kills_of_the_driver(writer)
        return writer.finish()
