"""`deploy/change-disks` in a real Kubernetes cluster. It runs with the tests of kubernetes.py."""

import itertools
import json
import os
import tempfile
from pathlib import Path

import kube
from harness import check, wait_for
from kube import STATE, ebb, get

SCRIPT = (kube.ROOT / "deploy/change-disks", "ebb", "ebb")
# Kills the script after each change in Kubernetes, unless an earlier run was killed there.
KILLING_KUBECTL = f"""#!/bin/sh
{STATE}/bin/kubectl "$@" || exit
case $3 in create | delete | patch)
    if mkdir "$(dirname "$0")/$3 $4 $5" 2>/dev/null; then kill -KILL 0; fi
esac
"""


def change_disks(*arguments, first_in_path=STATE / "bin", **more):
    env = os.environ | {"PATH": f"{first_in_path}:{os.environ['PATH']}"}
    return kube.run(*SCRIPT, *arguments, env=env, start_new_session=True, **more)


def change_disks_with_kills(*arguments):
    """Runs the script until it comes to its end, and returns the number of kills."""
    with tempfile.TemporaryDirectory(dir=STATE) as folder:
        (Path(folder) / "kubectl").write_text(KILLING_KUBECTL)
        (Path(folder) / "kubectl").chmod(0o755)
        for kills in itertools.count():
            said = change_disks(*arguments, first_in_path=folder, ok=None)
            if "helm upgrade" in said:
                return kills
            check(len(os.listdir(folder)) == kills + 2, f"it has failed by itself: {said}")


def of_part(kind, part):
    return get(kind, "-n", "ebb", "-l", f"app.kubernetes.io/component={part}")


def claim_sizes(part):
    return [c["spec"]["resources"]["requests"]["storage"] for c in of_part("pvc", part)]


def wait_for_data_disks(mib):
    wait_for("new claims", lambda: claim_sizes("data") == [f"{mib}Mi"] * 2, 240, 1)
    kube.wait_for_nodes(2)
    wanted = (mib << 20) // 100 * 85 - (256 << 20)
    for claim in of_part("pvc", "data"):
        machine, number = claim["spec"]["volumeName"].split("-")
        size = (STATE / machine / "volumes" / number / "data/shard-0.ebb").stat().st_size
        check(0 <= wanted - size < 4096, f"a device file has {size} bytes, not {wanted}")


def test_both_disks_change_under_a_writer_although_the_script_is_killed():
    with kube.cluster():
        # So that each change meets data that the bucket lacks.
        values = {"data.nodes": 2, "meta.config.timings.flush_after_ms": 30_000}
        kube.install(values | {"data.size": "600Mi"})
        writer = kube.Writer()
        check("smaller" in change_disks("meta", "9Gi", ok=False), "the metadata can't shrink")
        with writer.during("larger disks of the voters"):
            kills = change_disks_with_kills("meta", "11Gi")
        check(claim_sizes("meta") == ["11Gi"] * 3, f"{claim_sizes('meta')}")
        voters = sorted(v["id"] for v in json.loads(ebb("--json", "meta", "list")))
        check(len(voters) == 3 and voters[0] > 10, f"the voters are {voters}")
        with writer.during("smaller disks of the nodes"):
            kills += change_disks_with_kills("data", "500Mi")
            wait_for_data_disks(500)
        with writer.during("larger disks of the nodes"):
            change_disks("data", "700Mi")
            wait_for_data_disks(700)

        def specs():
            return [of_part("statefulsets", part)[0]["spec"] for part in ("meta", "data")]

        before = specs()
        kube.upgrade({"meta.size": "11Gi", "data.size": "700Mi"})
        check(specs() == before, f"Helm has changed {before} to {specs()}")
        # Helm still owns the pods' template, and still doesn't own the number of pods.
        kube.helm("upgrade", {"data.handOverSeconds": 500}, "--reuse-values")
        check(specs()[1]["replicas"] == 2, "Helm has changed the number of pods")
        kube.kubectl("-n", "ebb", "rollout", "status", "statefulset/ebb-data")
        return f"{kills} kills; {writer.finish()}"
