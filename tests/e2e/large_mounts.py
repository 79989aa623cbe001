"""The option `memory`, and a mount whose buffers have grown with the cluster (PROTOCOL R279)."""

import os

from bad_input import refused
from harness import (
    check,
    cluster,
    mount_stats,
    paused_process,
    server_of,
    slow,
    supervisor_of,
    wait_for,
)
from supervisor import finish, python, replace_server

MIB = 1 << 20


def test_the_option_memory_is_checked_and_sets_the_buffer_scale():
    with cluster(nodes=1, cores_per_node=4, arena_bytes=48 * MIB, io="threads") as c:
        for memory, scale, limit in ("256MiB", 1, 1), ("1GiB", 2, 4):
            m = c.mount(memory, "-o", f"memory={memory}")
            line = f"buffer scale    {scale} (its machine or the option `memory` allows {limit})"
            said = c.ebb("stats", m).stdout
            check(line in said, said)
        for option, why in {
            "memory=4": "at least 256 MiB",
            "memory=255MiB": "at least 256 MiB",
            "memory=much": "unknown unit",
            "memory=": "not a number",
            "memory": "write memory=SIZE",
        }.items():
            refused(c.ebb("mount", "-o", option, c.dir.parent / "refused", ok=False), 2, why)


# Each MiB begins with its number. The first byte is synced, so that the file has its grant.
WRITES_A_GIB = """
fd, rest = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), bytes(range(256)) * 4096
os.write(fd, b"x"); os.fsync(fd)
wait()
for n in range(1024): os.pwrite(fd, n.to_bytes(8, "big") + rest[8:], n << 20)
wait()
os.fsync(fd)
"""


def journal_bytes(m):
    """The memory that the journal of a mount takes."""
    fds = f"/proc/{supervisor_of(m)}/fd"
    paths = [f"{fds}/{fd}" for fd in os.listdir(fds)]
    return next(os.stat(p).st_blocks * 512 for p in paths if "ebb-journal" in os.readlink(p))


@slow
def test_a_gib_of_buffered_writes_survives_a_kill_of_the_server():
    wide = {"cores_per_node": 32, "arena_bytes": 48 * MIB, "io": "threads", "size": "8GiB"}
    with cluster(nodes=1, **wide) as c:
        m = c.mount("m", "-o", "memory=4GiB")
        check(mount_stats(m)["buffer_scale"] == 16, mount_stats(m))
        writer, first_server = python(WRITES_A_GIB, m / "f"), server_of(m)
        with paused_process(c.pid("node-1")):
            writer.stdin.write("\n")
            writer.stdin.flush()
            check(writer.stdout.readline() == "\n", "the writer has failed")
            check(mount_stats(m)["write_buffer_bytes"] == 1024 * MIB, mount_stats(m))
            replace_server(m)
        finish(writer)
        check(server_of(m) != first_server, "the server is the same")
        # The slots of its records stay.
        wait_for("the journal to free its pages", lambda: journal_bytes(m) < 4 * MIB)
        rest = bytes(range(256)) * 4096
        with open(c.mount("other") / "f", "rb") as file:
            for n in range(1024):
                check(file.read(MIB) == n.to_bytes(8, "big") + rest[8:], f"MiB {n} is wrong")
            check(not file.read(1), "the file is too long")
        (m / "f").unlink()
