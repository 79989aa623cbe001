"""Clusters on machines that forbid io_uring, or whose disk has no direct I/O (ADR 0026).

Any other test runs without io_uring as `scripts/without-io-uring tests/e2e/run.py …`.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import harness
from doctor import findings, names
from harness import Skipped, check, cluster, slow, wait_for

ROOT = Path(__file__).resolve().parents[2]
WITHOUT_IO_URING = [ROOT / "scripts/without-io-uring"]


def fallbacks(c):
    """For each core of each data node, the names of the fallbacks that it reports."""
    # A node that has just registered reports no cores until it has opened its devices.
    wait_for("a core", lambda: any(node["cores"] for node in c.status()["nodes"]))
    cores = [core for node in c.settle()["nodes"] for core in node["cores"]]
    return [[name for name, is_on in core["io_fallbacks"].items() if is_on] for core in cores]


def node_log(c):
    return (c.dir / "log/node-1.log").read_text()


def check_that_a_write_survives_a_kill(c):
    """The bucket doesn't have the file yet, so it comes back from the nodes' devices."""
    data, sent, got = os.urandom(9 << 20), c.dir.parent / "sent", c.dir.parent / "got"
    sent.write_bytes(data)
    c.ebb("cp", sent, "ebb:/file")
    check(c.status()["dirty_inodes"] > 0, "the file is in the bucket already")
    c.kill9("node-1")
    c.ebb("cp", "ebb:/file", got)
    check(got.read_bytes() == data, "the file has other bytes after the kill")


def test_a_cluster_falls_back_to_threads_and_says_so():
    with cluster(start=False, nodes=2, replicas=2) as c:
        c.up(inside=WITHOUT_IO_URING)
        check(fallbacks(c) == [["uses_threads"]] * 2, f"{fallbacks(c)}")
        for words in ("no io_uring: threads do the I/O", "is forbidden here", "seccomp"):
            check(words in node_log(c), f"the log lacks {words!r}")
        status = c.ebb("status").stdout
        check(re.search(r"note: no io_uring on nodes \d, \d: .* seccomp", status), status)
        names(c, "warning", "no io_uring on nodes")
        found = findings(c, inside=WITHOUT_IO_URING)
        check(not any(f["level"] == "error" for f in found), str(found))
        check(any("is forbidden here" in f["found"] for f in found), str(found))
        check_that_a_write_survives_a_kill(c)


def test_the_setting_demands_io_uring_or_never_calls_it():
    with cluster(start=False, nodes=1) as c:
        # The next start must work, although this one has left the metadata of a new cluster.
        said = c.up(inside=WITHOUT_IO_URING, ok=False, io="io_uring")
        check(said.returncode != 0 and "io_uring is forbidden here" in said.stderr, said.stderr)
        killing = [*WITHOUT_IO_URING, "--kill"]
        c.up(inside=killing, io="threads")
        check(fallbacks(c) == [["uses_threads"]], f"{fallbacks(c)}")
        found = findings(c, inside=killing)
        check(not any(f["level"] == "error" for f in found), str(found))


def test_a_node_without_direct_io_uses_the_page_cache_and_says_so():
    with tempfile.TemporaryDirectory() as ramfs:
        if subprocess.run(["mount", "-t", "ramfs", "ramfs", ramfs], capture_output=True).returncode:
            raise Skipped("only root can mount a ramfs")
        try:
            with cluster(nodes=1, size="256MiB") as c:
                check("uses_page_cache" not in fallbacks(c)[0], f"{fallbacks(c)}")
                # A ramfs reports no free space, so `ebb up` wouldn't make a node there.
                c.down("--keep")
                node = c.dir / "nodes/node-1"
                node.symlink_to(shutil.move(node, ramfs))
                c.up()
                check("uses_page_cache" in fallbacks(c)[0], f"{fallbacks(c)}")
                check("no direct I/O on this file system" in node_log(c), node_log(c))
                status = c.ebb("status").stdout
                check(re.search(r"note: no direct I/O on node \d: .* ext4", status), status)
                names(c, "warning", "no direct I/O on node")
                names(c, "warning", "has no direct I/O", "--config", c.dir / "run/node-1.toml")
                check_that_a_write_survives_a_kill(c)
        finally:
            subprocess.run(["umount", "--lazy", ramfs], check=True)


# Answers as `zpl_getattr` in OpenZFS's zpl_inode.c does, for the default record size.
STATX_OF_ZFS = """
#define _GNU_SOURCE
#include <linux/stat.h>
#include <sys/syscall.h>
#include <unistd.h>
int statx(int dir, const char *path, int flags, unsigned mask, struct statx *found) {
    long result = syscall(SYS_statx, dir, path, flags, mask, found);
    if (result == 0 && mask & STATX_DIOALIGN) {
        found->stx_mask |= STATX_DIOALIGN;
        found->stx_dio_mem_align = 4096;
        found->stx_dio_offset_align = 128 << 10;
    }
    return result;
}
"""


@slow
def test_a_node_uses_the_page_cache_where_direct_io_needs_large_blocks():
    with cluster(start=False, nodes=1, size="256MiB") as c:
        library = c.dir.parent / "zfs.so"
        build = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library]
        subprocess.run(build, input=STATX_OF_ZFS, text=True, check=True)
        c.up(inside=["env", f"LD_PRELOAD={library}"])
        check("uses_page_cache" in fallbacks(c)[0], f"{fallbacks(c)}")
        fds = Path(f"/proc/{c.pid('node-1')}/fd")
        device = next(fd for fd in fds.iterdir() if fd.resolve().suffix == ".ebb")
        flags = re.search(r"flags:\s*(\d+)", (fds.parent / "fdinfo" / device.name).read_text())[1]
        check(not int(flags, 8) & os.O_DIRECT, "the device file still has O_DIRECT")
        check_that_a_write_survives_a_kill(c)


@slow
def test_servers_without_a_controller_serve_a_put_and_a_get_on_threads():
    """scripts/arm64 runs this under qemu, where `ebb up` can't start programs."""
    with cluster(start=False, s3="ebb") as c:
        home, address = c.dir.parent, f"127.0.0.1:{harness.free_port()}"
        (c.dir / "log").mkdir(parents=True)
        (home / "key").write_text(os.urandom(32).hex())
        settings = {
            "meta": f'listen = "{address}"\nservers = ["{address}"]\nnodes = 1\npg_count = 4\n'
            f'bucket = {{ bucket = "ebb", endpoint = "{c.s3.url}" }}\n'
            "timings = { flush_after_ms = 600000 }\n",
            "data": f'meta = ["{address}"]\ncapacity_bytes = {256 << 20}\n',
        }
        for kind, text in settings.items():
            (home / f"{kind}.toml").write_text(f'dir = "{kind}"\nkey_file = "key"\n{text}')
            with open(c.dir / f"log/{kind}.log", "w") as log:
                command = [*WITHOUT_IO_URING, harness.EBB, "serve", kind, f"--config={kind}.toml"]
                subprocess.Popen(command, env=c.env(), cwd=home, stderr=log)

        def ebb(*arguments, ok=True):
            return c.ebb("--cluster", address, "--key-file", home / "key", *arguments, ok=ok).stdout

        nodes = lambda: json.loads(ebb("--json", "node", "list", ok=False) or "[]")
        wait_for("the node", lambda: [n["groups"] for n in nodes()] == [4], 300, pause=1)
        said = (c.dir / "log/data.log").read_text()
        check("no io_uring: threads do the I/O" in said, said)

        data = os.urandom((5 << 20) + 77)
        (home / "sent").write_bytes(data)
        ebb("cp", home / "sent", "ebb:/file")
        ebb("cp", "ebb:/file", home / "got")
        check((home / "got").read_bytes() == data, "the node returns other bytes")
        ebb("flush", "--wait")
        check(c.s3.get("file") == data, "the bucket has other bytes")


def test_the_command_of_the_compose_file_serves_s3_tools_and_flushes_at_its_stop_signal():
    compose = (ROOT / "deploy/compose.yaml").read_text()
    words = re.findall(r"- (.*)", re.search(r"command:\n((?: +- .*\n)+)", compose)[1])
    check("stop_signal" not in compose, "Docker sends its default signal")
    with cluster(start=False, s3="any") as c:
        c.runs_final_fsck = False
        tuning, port = c.dir.parent / "compose-tuning.toml", harness.free_port()
        settings = (ROOT / "deploy" / tuning.name).read_text().replace("9000", str(port))
        tuning.write_text(settings + "flush_after_ms = 600000\n")
        values = {"EBB_BUCKET": "s3://ebb", "EBB_SIZE": "256MiB"}
        args = [re.sub(r"\$\{(\w+).*\}", lambda m: values[m[1]], word) for word in words[1:]]
        args = [arg.replace("/tuning.toml", str(tuning)) for arg in args]
        env = c.env() | {"AWS_ENDPOINT_URL": c.s3.options["s3_endpoint"]}
        command = [*WITHOUT_IO_URING, harness.EBB, *args]
        with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as up:
            try:
                check(any("in the foreground" in line for line in up.stdout), "it has ended")
                url, data = f"http://127.0.0.1:{port}", os.urandom(2 << 20)
                keys = json.loads(c.ebb("env", "--json", "--gateway", url).stdout)
                put = ["s5cmd", "pipe", "s3://ebb/object"]
                subprocess.run(
                    put, env=os.environ | keys, input=data, stdout=subprocess.PIPE, check=True
                )
                up.terminate()
                wait_for("the end of `ebb up`", lambda: up.poll() is not None)
                check(up.returncode == 0, f"exit {up.returncode}")
                check(c.s3.get("object") == data, "the bucket lacks the object")
            finally:
                up.kill()
