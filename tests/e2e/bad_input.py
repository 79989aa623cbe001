"""Wrong input by users, and unauthenticated connections: clear messages, an exit code, and nothing
lost."""

import json
import mmap
import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import harness
from harness import (
    HANG_SECONDS,
    check,
    cluster,
    free_port,
    paused_process,
    server_of,
    slow,
    wait_for,
)


def refused(p, code, *words):
    check(p.returncode == code, f"exit {p.returncode} instead of {code}: {p.stderr}")
    for word in words:
        check(word.lower() in p.stderr.lower(), f"{word!r} is not in: {p.stderr}")
    check("panicked" not in p.stderr, f"a panic is no error message: {p.stderr}")


def test_up_explains_each_bad_input():
    """--nodes 0, a directory with other files, ports in use, wrong buckets."""
    with cluster(start=False) as c:
        refused(c.ebb("up", "--detach", "--nodes", 0, ok=False), 2, "at least one data node")
        refused(
            c.ebb("up", "--detach", "--cluster", "127.0.0.1:1", ok=False), 2, "leave out --cluster"
        )
        c.dir.mkdir(parents=True)
        (c.dir / "thesis.tex").write_text("precious")
        refused(c.ebb("up", "--detach", ok=False), 1, "not empty")
        check(
            (c.dir / "thesis.tex").read_text() == "precious", "the directory's files are untouched"
        )
        (c.dir / "thesis.tex").unlink()
        with socket.socket() as s:
            s.bind(("127.0.0.1", 0))
            s.listen()
            port = s.getsockname()[1]
            refused(
                c.ebb("up", "--detach", "--address", f"127.0.0.1:{port}", ok=False),
                2,
                "port",
                "in use",
            )
        refused(c.ebb("up", "--detach", "--bucket", "bucket", ok=False), 2, "s3://")
        no_url = "--bucket", "s3://b", "--s3-endpoint", "minio:9000"
        refused(c.ebb("up", "--detach", *no_url, ok=False), 2, "http://minio:9000")
        refused(c.ebb("status", ok=False), 3, "ebb up")
        refused(c.ebb("down", ok=False), 3, "no cluster")
        refused(c.ebb("mount", c.dir.parent / "nowhere", ok=False), 2, "mkdir")
        refused(c.ebb("umount", c.dir.parent, ok=False), 2, "nothing is mounted")


@slow
def test_up_can_be_repeated_and_down_tells_of_a_stop_without_a_flush():
    with cluster(nodes=1) as c:
        mount = c.mount()
        said = c.ebb("up", "--detach", "--mount", mount).stdout
        check("was already up" in said, said)
        view = c.mount("view", "-o", "ro")
        refused(c.ebb("up", "--detach", "--mount", view, ok=False), 1, "already")
        c.ebb("umount", view)
        c.ebb("umount", mount)
        c.ebb("down", "--keep")
        refused(c.ebb("down", ok=False), 3, "data that the bucket lacks", "ebb up")
        c.up()
        c.ebb("down")
        said = c.ebb("down", ok=False).stderr
        check("not running" in said and "bucket lacks" not in said, said)


@slow
def test_down_refuses_while_a_file_is_open_for_writing():
    with cluster(nodes=1) as c:
        mount = c.mount()
        with open(mount / "log", "wb", buffering=0) as log:
            log.write(b"first")
            refused(c.ebb("down", ok=False), 5, f"{mount} are open for writing", "fuser")
            address = c.status()["voters"][0]["address"]
            remote = "--cluster", address, "--key-file", c.dir / "key"
            refused(c.ebb("down", *remote, ok=False), 5, "are open for writing")
            log.write(b" second")
        with open(mount / "log", "rb"):
            c.ebb("down")
        c.umount_all()
        c.up()
        check((c.mount("again") / "log").read_text() == "first second", "the whole file")


@slow
def test_down_looks_for_writers_again_after_its_flush():
    with cluster(nodes=1) as c, ThreadPoolExecutor() as pool:
        mount = c.mount()
        # In this process, each child would close the file, and wait for the paused mount.
        script = 'exec >"$0"; echo first; echo open >&2; read -r line; echo second'
        pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
        writer = subprocess.Popen(["sh", "-c", script, mount / "log"], **pipes)
        check(writer.stderr.readline() == b"open\n", "the file is open")
        # The first check gets no answer, and the flush waits for S3.
        with paused_process(c.pid("s3")), paused_process(server_of(mount)):
            down = pool.submit(c.ebb, "down", ok=False)
            wait_for("the shutdown", lambda: c.status()["shutting_down"])
        refused(down.result(), 5, "are open for writing")
        writer.communicate(b"\n")
        check((mount / "log").read_text() == "first\nsecond\n", "the whole file")


@slow
def test_silent_mounts_do_not_keep_a_cluster_running():
    """Asked in turn, they would outlast the shutdown's lease."""
    with cluster(nodes=1) as c, ExitStack() as paused:
        for server in [server_of(c.mount(f"m{i}")) for i in range(4)]:
            paused.enter_context(paused_process(server))
        c.ebb("down")


@slow
def test_a_mount_warns_if_it_hides_files():
    with cluster(nodes=1) as c:
        point = c.mount()
        c.ebb("umount", point)
        check("not empty" not in c.ebb("mount", point).stderr, "a warning for an empty directory")
        c.ebb("umount", point)
        (point / "mine").touch()
        check("is not empty" in c.ebb("mount", point).stderr, "no warning")


@slow
def test_wrong_s3_is_told_in_words():
    """No S3 server, no such bucket, wrong keys."""
    with cluster(start=False) as c:
        c.extra_env = {
            "AWS_ACCESS_KEY_ID": "x",
            "AWS_SECRET_ACCESS_KEY": "y",
            "AWS_REGION": "us-east-1",
        }
        url = f"http://127.0.0.1:{free_port()}"
        refused(
            c.ebb("up", "--detach", "--bucket", "s3://b", "--s3-endpoint", url, ok=False), 4, url
        )
    with cluster() as c:
        url = c.s3_env()["AWS_ENDPOINT_URL"]
        other = harness.Cluster(c.dir.parent / "other")
        other.extra_env = {k: v for k, v in c.s3_env().items() if k.startswith("AWS_")}
        try:
            refused(
                other.ebb(
                    "up", "--detach", "--bucket", "s3://not-there", "--s3-endpoint", url, ok=False
                ),
                4,
                "not-there",
            )
        finally:
            other.destroy()
        wrong = harness.Cluster(c.dir.parent / "wrong")
        wrong.extra_env = {"AWS_ACCESS_KEY_ID": "nobody", "AWS_SECRET_ACCESS_KEY": "nothing"}
        try:
            refused(
                wrong.ebb("up", "--detach", "--bucket", "s3://ebb", "--s3-endpoint", url, ok=False),
                4,
                "s3",
            )
        finally:
            wrong.destroy()


def test_unauthenticated_peers_change_nothing():
    """Random bytes and a wrong key on every port. The mount goes on."""
    with cluster() as c:
        m = c.mount()
        (m / "f").write_text("safe")
        s = c.status()
        ports = [p for n in s["map"]["nodes"] for p in n["ports"]]
        import json

        ports.append(
            int(json.loads((c.dir / "run/endpoints.json").read_text())["meta"][0].rsplit(":", 1)[1])
        )
        for port in ports:
            for junk in (
                b"GET / HTTP/1.1\r\n\r\n",
                b"\xff" * 5000,
                b"EBB1" + b"\0" * 60,
                os.urandom(3000),
            ):
                with socket.create_connection(("127.0.0.1", port), HANG_SECONDS) as sock:
                    sock.sendall(junk)
                    try:
                        sock.shutdown(socket.SHUT_WR)
                        check(sock.recv(100) == b"", "a client without the key gets no reply")
                    except OSError:
                        pass
        key = c.dir.parent / "key"
        key.write_text("00" * 32)
        meta = f"127.0.0.1:{ports[-1]}"
        p = c.ebb("--cluster", meta, "--key-file", key, "status", ok=False)
        refused(p, 3, "key")
        check((m / "f").read_text() == "safe", "the file is undamaged")
        (m / "g").write_text("still writable")


@slow
def test_a_node_takes_more_files_than_its_index_has_entries():
    """A file leaves its minimum generation in each group that it reached, so 2,400 sparse files
    count like 150,000 small ones (R96)."""
    with cluster(nodes=1, size="256MiB", flush_after_ms=3_600_000) as c:
        m = c.mount()
        with open(m / "log", "wb", buffering=0) as log:
            for i in range(2400):
                with open(m / f"f{i}", "wb", buffering=0) as f:
                    os.pwrite(f.fileno(), b"x", 4 << 30)
                    f.truncate(0)
                    f.write(b"%d" % i)
                log.write(b"%d\n" % i)
                # Not by time: a flush before the truncate would upload 4 GiB.
                if i % 100 == 99:
                    c.ebb("flush", "--wait")
        other = c.mount("other")
        check(
            (other / "log").read_text().split() == [str(i) for i in range(2400)],
            "the file that stayed open",
        )
        for i in range(2400):
            check((other / f"f{i}").read_text() == str(i), f"f{i}: wrong content")


def test_a_cluster_on_an_ipv6_address_takes_a_copy_of_a_link():
    """The copy of a symbolic link has the link's name, and doesn't replace its target's copy."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        address = f"[::1]:{free_port()}"
    except OSError:
        address = "127.0.0.1"
    with cluster(start=False) as c:
        c.ebb("up", "--detach", "--size", "256MiB", "--address", address)
        (model := c.dir.parent / "model").write_bytes(data := os.urandom(1 << 20))
        (latest := c.dir.parent / "latest").symlink_to("model")
        c.ebb("cp", model, "ebb:/")
        c.ebb("cp", latest, "ebb:/")
        c.ebb("flush", "--wait")
        m = c.mount()
        check(os.readlink(m / "latest") == "model", "the link")
        check((m / "model").read_bytes() == data, "the link's target")
        return address


def test_help_and_versions_are_there():
    """--help of every command."""
    p = subprocess.run([harness.EBB, "--help"], capture_output=True, text=True)
    check(p.returncode == 0, p.stderr)
    for command in (
        "up",
        "down",
        "status",
        "scale",
        "mount",
        "umount",
        "cp",
        "ls",
        "cat",
        "stat",
        "mkdir",
        "mv",
        "rm",
        "flush",
        "bench",
    ):
        q = subprocess.run([harness.EBB, command, "--help"], capture_output=True, text=True)
        check(q.returncode == 0 and "Usage" in q.stdout, f"ebb {command} --help")
        check(command != "up" or q.stdout.count("\n") <= 24, f"it fits on a screen: {q.stdout}")
        check(
            ("--key-file" in q.stdout) != (command == "up") or command == "bench",
            f"options that `ebb {command}` takes",
        )
    check(Path(harness.EBB).exists(), "the binary")


def test_fsck_finds_damaged_blocks_on_a_device():
    """A sound device, one in use, one with a flipped bit, and one of another format."""
    with cluster(nodes=1) as c:
        m = c.mount()
        data = os.urandom(1 << 20)
        (m / "f").write_bytes(data)
        (m / "small").write_text("small")
        (device,) = c.dir.glob("nodes/node-*/shard-0.ebb")
        refused(c.ebb("fsck", "--device", device, ok=False), 1, "1 of 1 devices")
        check(
            "in use" in c.ebb("fsck", "--device", device, ok=False).stdout,
            "the message names the reason",
        )
        c.down("--keep")
        check(
            c.ebb("fsck", "--device", device).stdout.rstrip().endswith("sound"),
            "there is nothing to report",
        )
        (report,) = json.loads(c.ebb("fsck", "--json", "--device", device).stdout)
        check(report["bytes_compared"] > len(data) and report["bad_blocks"] == [], str(report))
        with open(device, "r+b") as f:
            with mmap.mmap(f.fileno(), 0) as all_of_it:
                at = all_of_it.find(data[8192:12288])
                check(at > 0 and at % 4096 == 0, "the block is on the device")
                all_of_it[at + 77] ^= 1
        p = c.ebb("fsck", "--device", device, ok=False)
        refused(p, 1, "1 of 1 devices")
        check(f"bad block at {at}:" in p.stdout and "DIRTY" in p.stdout, p.stdout)
        with open(device, "r+b") as f:
            f.seek(at + 77)
            f.write(bytes([data[8192 + 77]]))
        check(c.ebb("fsck", "--device", device).returncode == 0, "the file has its old content")
        c.up()
        check((c.mount() / "f").read_bytes() == data, "the check changed nothing")
        c.down()
        garbage = c.dir.parent / "garbage"
        garbage.write_bytes(os.urandom(1 << 20))
        refused(
            c.ebb("fsck", "--device", garbage, c.dir / "nothing", ok=False), 1, "2 of 2 devices"
        )
