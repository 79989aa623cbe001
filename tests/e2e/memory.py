"""Latency-sensitive jobs and their memory node (PROTOCOL R92)."""

import errno
import itertools

from harness import check, cluster, slow, wait_for
from jobs import begin, spilled
from lost_nodes import lose, write
from spills import content, write_all

SIZE = 128 << 20
# A file of this size is too large for inline data, and goes to a node.
NOT_INLINE_BYTES = 140_000


def in_memory(c):
    """The core of the memory node, if that has all its groups."""
    status = c.status()
    holders = {
        member["node"]
        for group in status["map"]["pgs"][-64:]
        for member in group["members"] + group["syncing"]
    }
    memory = {node["id"] for node in status["map"]["nodes"] if node["capacity_bytes"] <= SIZE}
    cores = [core for node in status["nodes"] if node["node"] in memory for core in node["cores"]]
    return cores[0] if holders == memory and len(cores) == 1 else {}


def directory(c):
    (link,) = (c.dir / "nodes").glob("memory-*")
    return link.name, link.resolve()


def read_all(c, mount, job, sizes):
    there = c.mount(mount) / ".ebb/jobs" / job.name
    for n, size in enumerate(sizes):
        check((there / str(n)).read_bytes() == content(n, size), f"{mount}: file {n}")


def test_files_in_memory_survive_a_kill_and_a_scale_in_to_zero():
    """The node comes with the job, while the job writes. `ebb down` frees its memory."""
    with cluster(nodes=1, meta_shards=2, memory_bytes=SIZE) as c:
        job, sizes = begin(c, c.mount(), "--latency-sensitive"), [NOT_INLINE_BYTES] * 40
        write_all(job, sizes)
        wait_for(
            "the files to be in memory", lambda: in_memory(c).get("dirty_bytes", 0) >= sum(sizes)
        )
        name, first = directory(c)
        c.kill9(name)
        read_all(c, "killed", job, sizes)
        check(not spilled(c), "nothing went to S3")
        c.ebb("scale", 0, "--wait")
        wait_for("the memory to be free", lambda: not first.exists())
        read_all(c, "woken", job, sizes)
        wait_for("a new memory node", lambda: in_memory(c))
        _, second = directory(c)
        c.down("--end-jobs")
        check(not second.exists(), "the memory is free after `ebb down`")


@slow
def test_lost_memory_takes_only_files_of_its_jobs_along():
    """As in a reboot. Files that came when the memory was half full are on the device."""
    with cluster(nodes=1, memory_bytes=SIZE) as c:
        m = c.mount()
        fast, plain = begin(c, m, "--latency-sensitive"), begin(c, m)
        capacity = wait_for("a memory node", lambda: in_memory(c).get("capacity_bytes"))
        write(m / "checkpoint", b"dirty")
        write_all(plain, [NOT_INLINE_BYTES] * 20)
        write(fast / "large", bytes(capacity * 6 // 10))
        c.settle()
        check(in_memory(c)["pressure_permille"] >= 500, "the memory is half full")
        late = c.mount("late") / fast.relative_to(m) / "late"
        late.mkdir()
        probes = (late / f"probe-{n}" for n in itertools.count())

        def pool(path):
            return path.stat().st_ino >> 8 & 0xF

        def is_on_device():
            write(probe := next(probes), b"")
            return pool(probe) != pool(fast / "large")

        # Another metadata shard knows later than the first.
        wait_for("a new file on the device", is_on_device, pause=0.01)
        write_all(late, [NOT_INLINE_BYTES] * 60)
        lose(c, directory(c)[0])
        other = c.mount("other")

        def read(path):
            try:
                return (other / fast.relative_to(m) / path).read_bytes()
            except OSError as e:
                check(e.errno in (errno.EIO, errno.ESTALE), f"{path}: {e}")
                return None

        check((other / "checkpoint").read_bytes() == b"dirty", "an ordinary file")
        read_all(c, "plain", plain, [NOT_INLINE_BYTES] * 20)
        check(read("large") is None, "the file in memory is lost")
        found = [read(f"late/{n}") for n in range(60)]
        check(
            any(found)
            and all(data in (None, content(n, NOT_INLINE_BYTES)) for n, data in enumerate(found)),
            "later files are on the device",
        )
        wait_for("a new memory node, and no other", lambda: in_memory(c))
        write(fast / "large", b"again")
        check(read("large") == b"again", "the job goes on")
        return f"{sum(map(bool, found))} of 60 later files were on the device"


def test_a_job_uses_devices_if_the_machine_lacks_the_memory():
    """`ebb status` says why."""
    with cluster(nodes=1, memory_bytes=1 << 43) as c:
        job = begin(c, c.mount(), "--latency-sensitive")
        write_all(job, [NOT_INLINE_BYTES] * 5)
        read_all(c, "other", job, [NOT_INLINE_BYTES] * 5)
        wait_for(
            "the warning",
            lambda: any("memory_bytes" in warning for warning in c.status()["warnings"]),
        )
