"""`ebb up --size` on an existing cluster: new nodes replace the old ones, and no data is lost."""

import contextlib
import os
import random
import signal
import subprocess
import time

import harness
from front import refuse
from harness import Cluster, check, cluster, slow, wait_for
from limits import cluster_on_a_disk

MIB = 1 << 20


def sizes_mib(c: Cluster) -> list[int]:
    """The size of each node's device file. The controller may just be removing an old one."""
    sizes = []
    for file in c.dir.glob("nodes/node-*/shard-0.ebb"):
        with contextlib.suppress(FileNotFoundError):
            sizes.append(file.stat().st_size // MIB)
    return sizes


def refuse_uploads(c: Cluster) -> None:
    c.s3.front.rule = lambda r: (
        refuse(500, "InternalError")
        if r.changes and r.key.startswith(("file", "large", ".ebb/tmp/"))
        else None
    )


def write_dirty(c: Cluster, name: str, mib: int) -> bytes:
    data, source = os.urandom(mib * MIB), c.dir.parent / "source"
    source.write_bytes(data)
    c.ebb("cp", source, f"ebb:/{name}")
    return data


def check_files(c: Cluster, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        c.ebb("cp", f"ebb:/{name}", c.dir.parent / "copy")
        check((c.dir.parent / "copy").read_bytes() == data, f"{name} has other bytes")


def test_the_size_changes_while_a_cluster_runs_and_while_it_is_down():
    with cluster(nodes=1, size="512MiB", s3="any") as c:
        # The old node must hand its data to the new one.
        refuse_uploads(c)
        files = {"file-1": write_dirty(c, "file-1", 20)}
        said = c.up(size="256MiB")
        check(sizes_mib(c) == [256] and "up: 1 data node " in said.stdout, (sizes_mib(c), said))
        files["file-2"] = write_dirty(c, "file-2", 20)
        c.down("--keep")
        c.up(size="300MiB")
        check(sizes_mib(c) == [300], sizes_mib(c))
        check_files(c, files)
        check(c.s3.keys("file") == [], "the bucket has taken a file")
        c.s3.front.rule = None
        refused = c.up(size="900TiB", ok=False)
        check(refused.returncode == 2 and "has room for 0" in refused.stderr, refused)
        c.down()
        c.ebb("up", "--detach")
        check(sizes_mib(c) == [300], f"the cluster forgets its size: {sizes_mib(c)}")
        c.down()
        c.up(size="256MiB")
        check(sizes_mib(c) == [256], sizes_mib(c))
        check_files(c, files)


@slow
def test_ebb_up_returns_when_dirty_data_has_its_two_copies_again():
    with cluster(nodes=2, replicas=2, size="512MiB") as c:
        files = {"file": write_dirty(c, "file", 20)}
        for mib in 256, 300, 256:
            said = c.up(size=f"{mib}MiB").stdout
            check("up: 2 data nodes" in said and "too few" not in said, said)
            check(sizes_mib(c) == [mib, mib], sizes_mib(c))
        check_files(c, files)


@slow
def test_a_node_leaves_first_if_the_disk_has_no_room_for_two():
    with cluster_on_a_disk("900m", s3="any") as c:
        files = {"first": write_dirty(c, "first", 20)}
        c.up(size="512MiB")
        check(sizes_mib(c) == [512], sizes_mib(c))
        files["large"] = write_dirty(c, "large", 280)
        c.up(size="256MiB")
        check(sizes_mib(c) == [256], sizes_mib(c))
        check_files(c, files)


@slow
def test_a_node_stays_while_its_dirty_data_fits_nowhere_else():
    with cluster(nodes=1, size="1GiB", s3="any") as c:
        refuse_uploads(c)
        files = {"large": write_dirty(c, "large", 320)}
        said = c.up(size="256MiB", ok=False)
        check(said.returncode == 1 and "node-1 can't hand over yet" in said.stderr, said)
        check(1024 in sizes_mib(c), sizes_mib(c))
        check_files(c, files)
        c.s3.front.rule = None
        c.up(size="256MiB")
        check(sizes_mib(c) == [256], sizes_mib(c))
        check_files(c, files)


@slow
def test_kills_during_a_change_of_the_size_lose_nothing():
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 32)))
    print(f"EBB_SEED={seed}")
    rng = random.Random(seed)
    for nodes, replicas in (1, 1), (2, 2):
        with cluster(nodes=nodes, replicas=replicas, size="512MiB") as c:
            files = {}
            for n, mib in enumerate((256, 384, 300, 512, 256)):
                files[f"file-{n}"] = write_dirty(c, f"file-{n}", 24)
                up = [harness.EBB, "up", "--detach", "--size", f"{mib}MiB"]
                pipes = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
                with subprocess.Popen(up, env=c.env(), **pipes) as command:
                    check(b"replace the old ones" in command.stderr.readline(), "no change begins")
                    time.sleep(rng.uniform(0, 1.5 * nodes))
                    command.kill()
                names = ["controller", "meta", *(p.name for p in c.dir.glob("nodes/node-*"))]
                for name in rng.sample(names, rng.randint(1, len(names))):
                    with contextlib.suppress(ProcessLookupError):
                        if pid := c.pid(name):
                            os.kill(pid, signal.SIGKILL)
                # The controller finishes the change by itself.
                c.ebb("up", "--detach")
                sizes = [mib] * nodes
                wait_for(f"nodes of {mib} MiB", lambda sizes=sizes: sizes_mib(c) == sizes, 120)
                check_files(c, files)
