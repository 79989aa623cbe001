"""What an attacker can do with an object, a presigned URL or a connection (docs/change/PROTOCOL.md, R58,
R103 and R104)."""

import contextlib
import errno
import hashlib
import hmac
import http.client
import json
import os
import pty
import re
import select
import socket
import stat
import struct
import subprocess
import time
import urllib.parse
from pathlib import Path

import harness
import tls
from harness import check, cluster, slow, wait_for
from semantics import expect
from users import volumes

HELLO, WRITE = 1, 0x12
HELLO_BYTES = 272
MIB = 1 << 20


def test_a_forged_mark_joins_no_object_to_a_file():
    """The attacker knows the file's mark, bytes and attributes, and writes only below `mallory/`.
    The new cluster has nothing but the bucket, and finds the attacker's objects first."""
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        (m / "alice").mkdir()
        (m / "alice/secret").write_text("old")
        os.link(m / "alice/secret", m / "alice/same")
        c.ebb("flush", "--wait")
        theirs = c.s3.boto.head_object(Bucket="ebb", Key="alice/secret")["Metadata"]
        theirs = {name.lower(): value for name, value in theirs.items()}
        c.s3.put("mallory/copied", b"old", Metadata=theirs)
        at = int.from_bytes(hashlib.sha256(b"mallory/forged").digest()[:8], "big")
        forged = f"{theirs['ebb-link'].rpartition('.')[0]}.{at:x}"
        c.s3.put("mallory/forged", b"old", Metadata=theirs | {"ebb-link": forged})
        c.forget_all_but_the_bucket()
        m = c.mount()
        names = ["mallory/copied", "mallory/forged", "alice/secret", "alice/same"]
        check([(m / name).read_text() for name in names] == ["old"] * 4, "all can be read")
        (m / "alice/secret").write_text("private")
        c.ebb("flush", "--wait")
        found = [c.s3.get(name) for name in names]
        check(found == [b"old", b"old", b"private", b"private"], f"{found}")


def test_objects_give_a_local_copy_no_privileges_and_lead_it_nowhere():
    with cluster(s3="any", nodes=1) as c:

        def put(key, mode, body=b"x", **more):
            c.s3.put(key, body, Metadata={"file-permissions": f"0{mode:o}", **more})

        out, victim = c.dir.parent / "out", c.dir.parent / "victim"
        (out / "drop").mkdir(parents=True)
        victim.mkdir(0o700)
        (victim / "file").write_text("precious")
        before = harness.digest(victim), victim.stat().st_mode
        put("drop/program", stat.S_IFREG | 0o6755)
        put("drop/disk", stat.S_IFBLK | 0o666, b"8:0")
        put("drop/memory", stat.S_IFCHR | 0o666, b"1:1")
        put("drop/pipe", stat.S_IFIFO | 0o4640, b"")
        put("drop/nobodys", stat.S_IFREG | 0o644, **{"file-owner": str(2**32 - 1)})
        put("drop/dir/", stat.S_IFDIR | 0o2777, b"")
        for key in ("dir/file", "soft", "hard", "was a pipe", "\x9b31m"):
            put(f"drop/{key}", stat.S_IFREG | 0o666)
        put("link", stat.S_IFLNK | 0o777, bytes(victim))
        # As an earlier copy of the attacker's objects may have left them.
        (out / "drop/dir").symlink_to(victim)
        (out / "drop/soft").symlink_to(victim / "file")
        os.link(victim / "file", out / "drop/hard")
        os.mkfifo(out / "drop/was a pipe")
        reader = os.open(out / "drop/was a pipe", os.O_RDONLY | os.O_NONBLOCK)
        m = c.mount()
        wait_for("the objects", lambda: sorted(os.listdir(m)) == ["drop", "link"])

        said = c.ebb("cp", "-r", "ebb:/drop", out).stderr
        os.close(reader)
        check((harness.digest(victim), victim.stat().st_mode) == before, "a link was followed")
        modes = {p.name: p.lstat().st_mode for p in out.rglob("*")}
        check(not any(mode & 0o6000 for mode in modes.values()), f"set-ID bits: {modes}")
        check(modes["program"] & 0o777 == 0o755 and modes["pipe"] == stat.S_IFIFO | 0o640, modes)
        for device in ("disk", "memory"):
            check(device not in modes and f"{device}: devices are left out" in said, said)
        for name in ("dir/file", "soft", "hard", "was a pipe"):
            check((out / "drop" / name).read_text() == "x", name)

        c.ebb("cp", "-r", "ebb:/link", out / "top")
        said = c.ebb("cp", "-r", "ebb:/drop", out / "top", ok=False).stderr
        check("is a symbolic link" in said and os.listdir(victim) == ["file"], said)
        c.ebb("cp", "ebb:/drop/soft", f"{out}/top/")
        check((victim / "soft").exists(), "with a slash the user asks for the link's directory")
        os.mknod(out / "null", stat.S_IFCHR | 0o600, os.makedev(1, 3))
        c.ebb("cp", "ebb:/drop/program", out / "null")
        check((out / "null").stat().st_mode == stat.S_IFCHR | 0o600, "a device stays as it is")

        (m / "drop/nobodys").unlink()
        ours, terminal = pty.openpty()
        subprocess.run([harness.EBB, "ls", "/drop"], env=c.env(), stdout=terminal, check=True)
        shown = b""
        while b"31m" not in shown:
            shown += os.read(ours, 4096)
        check(b"?31m" in shown, f"a key has sent a command to the terminal: {shown}")


def test_a_presigned_url_allows_only_the_signed_request():
    import boto3
    import botocore.config

    def put(url, headers):
        parts = urllib.parse.urlsplit(url)
        with contextlib.closing(http.client.HTTPConnection(parts.netloc)) as to:
            to.request("PUT", f"{parts.path}?{parts.query}", b"", headers)
            return to.getresponse().status

    with cluster(start=False, s3="ebb") as c:
        c.s3.put("secret", b"secret")
        key = c.s3.env["AWS_ACCESS_KEY_ID"]
        copy = {"x-amz-copy-source": "/ebb/secret"}
        claim = {"Authorization": "AWS4-HMAC-SHA256 SignedHeaders=host;x-amz-copy-source"}
        for version in ("s3v4", "s3"):
            config = botocore.config.Config(signature_version=version)
            signer = boto3.client(
                "s3",
                "us-east-1",
                endpoint_url=c.s3.url,
                config=config,
                aws_access_key_id=key,
                aws_secret_access_key=key,
            )
            upload = {"Bucket": "ebb", "Key": version}
            url = signer.generate_presigned_url("put_object", upload)
            hidden = url.replace("X-Amz-SignedHeaders", "X-Amz-%53ignedHeaders")
            for at, headers in [
                (url, copy),
                (hidden, copy),
                (url, copy | claim),
                (url, {"x-amz-meta-file-permissions": "0104755"}),
            ]:
                check(put(at, headers) == 403 and c.s3.get(version) is None, f"{at}: {headers}")
            check(put(url, {}) == 200, "what was signed is done")
            url = signer.generate_presigned_url("put_object", upload | {"Metadata": {"a": "b"}})
            check(put(url, {"x-amz-meta-a": "b"}) == 200, "a signed header is taken")


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


class Wire:
    """Frames by hand, for the ports of one cluster."""

    def __init__(self, c):
        self.key = bytes.fromhex((c.dir / "key").read_text().strip())
        endpoints = json.loads((c.dir / "run/endpoints.json").read_text())
        self.meta = int(endpoints["meta"][0].rsplit(":")[-1])
        self.s3 = int(endpoints["s3"].rsplit(":")[-1])
        self.data = c.status()["map"]["nodes"][0]["ports"][0]

    def frame(self, opcode, body=b"", payload=0):
        head = struct.pack(
            "<4sBBHQII24xIII",
            b"EBB1",
            1,
            opcode,
            0,
            1,
            len(body),
            payload,
            payload,
            0,
            crc32c(body),
        )
        return head + struct.pack("<I", crc32c(head)) + body

    def hello(self, port, oldest=1, newest=1):
        """Sends the hello of a client with these protocol versions. Returns the connection."""
        s = tls.Client(port)
        signed = b"".join(struct.pack("<Q", len(part)) + part for part in [b"ebb-hello", s.binding])
        fields = bytes([oldest, newest, 0, 0, 0]) + hmac.digest(self.key, signed, "sha256")
        s.sendall(self.frame(HELLO, fields.ljust(HELLO_BYTES, b"\0") + b"\1"))
        return s

    def authenticated(self):
        """A connection to the data node, after its handshake."""
        s = self.hello(self.data)
        reply = s.receive()
        check(reply[24:26] == b"\0\0", f"refused: {reply}")
        return s


def is_answered(s, seconds=0):
    """Whether the server has replied, or has closed the connection."""
    poll = select.poll()
    poll.register(s, select.POLLIN)
    return bool(poll.poll(seconds * 1000))


@slow
def test_no_port_buffers_the_unfinished_message_of_an_unauthenticated_peer():
    """Each message lacks its end. A server that waits for it holds the rest in memory."""
    with cluster(nodes=1) as c:
        wire = Wire(c)

        def plain(port):
            return socket.create_connection(("127.0.0.1", port), 30)

        # A ClientHello of 4 MiB, in records of 16 KiB.
        endless = b"".join(
            b"\x16\3\1\x40\0" + start.ljust(1 << 14, b"x")
            for start in [b"\1\x40\0\0"] + [b""] * 255
        )
        form = (
            b"POST /ebb HTTP/1.1\r\nHost: s3\r\nContent-Length: 99999999\r\n"
            b"Content-Type: multipart/form-data; boundary=b\r\n\r\n--b\r\n"
            b'Content-Disposition: form-data; name="file"; filename="f"\r\n'
            b"Content-Type: text/plain\r\n\r\n"
        )
        most = b"x" * (4 * MIB - 1)
        cases = [("s3", plain, wire.s3, form + most)]
        for name, port in [("meta", wire.meta), ("node-1", wire.data)]:
            cases += [(name, plain, port, endless)]
            cases += [
                (name, how, port, wire.frame(HELLO, payload=4 * MIB) + most)
                for how in (plain, tls.Client)
            ]

        def memory(name):
            status = Path(f"/proc/{c.pid(name)}/status").read_text()
            return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) << 10

        for name, connect, port, message in cases:
            before = memory(name)
            with contextlib.ExitStack() as peers:
                for _ in range(50):
                    s = peers.enter_context(connect(port))
                    with contextlib.suppress(ConnectionError):
                        s.sendall(message)
                grown = memory(name) - before
                check(grown < 32 * MIB, f"50 peers cost {name} {grown // MIB} MiB")
        with socket.create_connection(("127.0.0.1", wire.s3)) as s:
            with contextlib.suppress(ConnectionError):
                s.sendall(b"GET / HTTP/1.1\r\nLong: " + b"x" * 100_000)
            check(is_answered(s, 30), "the S3 server waits for the end of 100 KB of headers")


@slow
def test_writes_that_never_end_stall_no_core():
    """Headers alone hold no buffer. Writes that stop halfway lose theirs when others need them."""
    with cluster(nodes=1) as c:
        wire, m = Wire(c), c.mount()
        for sent in (0, 20_000):
            with contextlib.ExitStack() as stack:
                held = [stack.enter_context(wire.authenticated()) for _ in range(128)]
                began = time.monotonic()
                for s, size in zip(held, [MIB, 4 * MIB] * 64):
                    s.sendall(wire.frame(WRITE, bytes(64), size) + bytes(sent))
                data = os.urandom(8 * MIB)
                (m / "f").write_bytes(data)
                c.ebb("cp", "ebb:/f", c.dir.parent / "back")
                check((c.dir.parent / "back").read_bytes() == data, "the bytes are right")
                # After 30 s the node closes every connection with half a frame.
                took = time.monotonic() - began
                check(took < 25, f"after {sent} bytes of each payload, others waited {took:.0f} s")
                check(sent or not any(map(is_answered, held)), "a header alone is left alone")


@slow
def test_unlinked_files_and_tmpfiles_count_in_their_quota():
    with cluster(nodes=1) as c:
        m = c.mount()
        c.ebb("volume", "create", "/team", "--bytes", "20MiB")

        def fill(fd, mebibytes):
            for _ in range(mebibytes):
                os.write(fd, bytes(MIB))
            os.fsync(fd)

        def unlinked():
            (m / "team/gone").mkdir()
            fd = os.open(m / "team/gone/f", os.O_CREAT | os.O_WRONLY)
            (m / "team/gone/f").unlink()
            (m / "team/gone").rmdir()
            return fd

        for make in (unlinked, lambda: os.open(m / "team", os.O_TMPFILE | os.O_WRONLY)):
            fd = make()
            fill(fd, 12)
            check(volumes(c)["/team"]["bytes"] == 12 * MIB, f"{volumes(c)}")
            expect(errno.EDQUOT, lambda: fill(fd, 60), "a file without a name grows")
            (m / "team/other").touch()
            expect(errno.EDQUOT, lambda: os.truncate(m / "team/other", 9 * MIB), "another grows")
            c.check_sound()
            with contextlib.suppress(OSError):
                os.close(fd)
            # The space is back at once, although the mount reports a close later.
            os.truncate(m / "team/other", 19 * MIB)
            (m / "team/other").unlink()
