"""What somebody on the network can read or change, and what a program that can't join is told
(docs/change/PROTOCOL.md, R110 to R112)."""

import contextlib
import json
import os
import socket
import struct
import subprocess
import sys
import threading

import harness
from attacks import Wire
from harness import HANG_SECONDS, check, cluster, wait_for
from partitions import NODES, in_namespaces, machines, write

# Writes all frames of its namespace to a file, each after its length, until its input ends.
CAPTURE = """
import select, socket, struct, sys
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
s.setsockopt(socket.SOL_SOCKET, 33, 256 << 20)  # SO_RCVBUFFORCE
print(flush=True)
with open(sys.argv[1], "wb") as out:
    while s in select.select([s, sys.stdin], [], [])[0]:
        frame = s.recv(1 << 18)
        out.write(struct.pack("<I", len(frame)) + frame)
sys.exit(struct.unpack("II", s.getsockopt(263, 6, 8))[1] and "frames were dropped")  # PACKET_STATISTICS
"""


@contextlib.contextmanager
def capture(c, net):
    """Yields a dictionary. Afterwards it has the bytes of each TCP stream between the machines, and
    between the voters, by its two addresses. S3's own traffic is left out."""
    s3 = int(json.loads((c.dir / "run/endpoints.json").read_text())["s3"].rsplit(":")[-1])
    files = {where: c.dir.parent / f"{where}.frames" for where in ("wire", "meta")}
    taps = [
        subprocess.Popen(
            [*net.inside(where), sys.executable, "-c", CAPTURE, file],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        for where, file in files.items()
    ]
    streams = {}
    try:
        for tap in taps:
            tap.stdout.readline()
        yield streams
    finally:
        for tap in taps:
            tap.communicate()
    check(not any(tap.returncode for tap in taps), "the capture is not complete")
    for file in files.values():
        with open(file, "rb") as frames:
            while size := frames.read(4):
                frame = frames.read(struct.unpack("<I", size)[0])
                if frame[12:14] == b"\x08\0" and frame[23] == socket.IPPROTO_TCP:
                    tcp = frame[14 + (frame[14] & 15) * 4 :]
                    if s3 not in struct.unpack_from(">HH", tcp):
                        ends = socket.inet_ntoa(frame[26:30]), socket.inet_ntoa(frame[30:34])
                        streams.setdefault(ends, bytearray()).extend(tcp[(tcp[12] >> 4) * 4 :])


@in_namespaces
def test_a_capture_has_no_name_and_no_byte_of_a_file():
    """A mount, three voters and three nodes with two copies. With `encrypt = false` the same
    capture finds the bytes."""
    with machines(meta=3, replicas=2) as (c, net):
        nodes = {net.address(name) for name in NODES}

        def work(name):
            """Returns the name of a file, and 16 bytes that it is full of."""
            mark, m = os.urandom(16), c.mount(name)
            wait_for("two copies of each group", lambda: all(len(g) == 2 for g in c.groups()))
            write(m / name, mark * 65536)
            c.ebb("flush", "--wait")
            check(name in c.ebb("ls", "/").stdout, "the file is listed")
            c.ebb("cp", f"ebb:/{name}", c.dir.parent / "back")
            check((c.dir.parent / "back").read_bytes() == mark * 65536, "the file is read")
            c.umount(m)
            return name.encode(), mark

        def carriers(streams, what):
            return sorted(ends for ends, data in streams.items() if what in data)

        with capture(c, net) as streams:
            name, mark = work("a-secret-name")
        large = [ends for ends, data in streams.items() if len(data) > 1 << 20]
        check(
            any(set(ends) <= nodes for ends in large) and len(large) >= 3, f"the file went {large}"
        )
        check((net.address("meta"),) * 2 in streams, "the voters were heard")
        found = {"name": carriers(streams, name), "bytes": carriers(streams, mark)}
        check(not any(found.values()), f"in the clear: {found}")

        c.node_settings = "encrypt = false\n"
        for node in NODES:
            c.nodes[node].kill()
            c.nodes[node].wait()
            c.start_node(node)
        with capture(c, net) as streams:
            name, mark = work("another-name")
        clear = carriers(streams, mark)
        check(len(clear) >= 2, f"with `encrypt = false` the bytes were seen only {clear}")
        check(
            not any(net.address("meta") in ends for ends in carriers(streams, name)),
            "names stay encrypted",
        )


class Relay:
    """Passes connections on to a port, keeps what callers send, and leaves the server's side
    open."""

    def __init__(self, port):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.port, self.connections, self.threads = port, [], []
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                caller, server = (
                    self.listener.accept()[0],
                    socket.create_connection(("127.0.0.1", self.port)),
                )
                self.connections.append((server, said := []))
                for way in [(caller, server, said), (server, caller, [])]:
                    self.threads.append(threading.Thread(target=self.copy, args=way, daemon=True))
                    self.threads[-1].start()

    @staticmethod
    def copy(source, sink, kept):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                kept.append(data)
                with contextlib.suppress(OSError):
                    sink.sendall(data)

    def inject(self, data):
        """Sends the bytes on each connection, and waits until the server has dealt with them."""
        for server, _ in self.connections:
            with contextlib.suppress(OSError):
                server.sendall(data)
                server.shutdown(socket.SHUT_WR)
        for thread in self.threads:
            thread.join(60)
            check(not thread.is_alive(), "the server keeps the connection")


def test_a_relay_that_replays_a_command_changes_nothing():
    """The relay has no key. It has seen `ebb scale 2`, and says that again in another's name."""
    with cluster(nodes=1) as c:
        port = Wire(c).meta

        def through_a_relay(*args):
            relay = Relay(port)
            c.ebb("--cluster", relay.address, "--key-file", c.dir / "key", *args)
            relay.listener.shutdown(socket.SHUT_RDWR)
            return relay

        seen = [said for _, said in through_a_relay("scale", "2").connections]
        check(c.status()["desired_nodes"] == 2, "the relay passes commands on")
        c.ebb("scale", "1")
        # The first two messages are the handshake.
        through_a_relay("ls", "/").inject(b"".join(b"".join(said[2:]) for said in seen))
        for said in seen:
            with (
                socket.create_connection(("127.0.0.1", port), HANG_SECONDS) as s,
                contextlib.suppress(ConnectionError),
            ):
                s.sendall(b"".join(said))
                while s.recv(1 << 16):
                    pass
        check(c.status()["desired_nodes"] == 1, "the relay has resized the cluster")


def test_a_distant_release_a_wrong_key_and_junk_are_refused_with_advice():
    """Each case has servers of its own, because a server logs few refusals."""
    with cluster(meta=3, nodes=3) as c:
        wire, key = Wire(c), c.dir.parent / "wrong"
        key.write_text("00" * 32)
        voters = [
            int(a.rsplit(":")[-1])
            for a in json.loads((c.dir / "run/endpoints.json").read_text())["meta"]
        ]
        nodes = [node["ports"][0] for node in c.status()["map"]["nodes"]]

        def reply(port, data):
            with socket.create_connection(("127.0.0.1", port), HANG_SECONDS) as s:
                s.sendall(data)
                return s.makefile("rb").read()

        for distant, wrong, junk in (voters, nodes):
            said = wire.hello(distant, oldest=98, newest=99).receive()
            check(tuple(said[64:66]) == harness.protocol_versions(), f"its versions: {said}")
            said = c.ebb(
                "--cluster", f"127.0.0.1:{wrong}", "--key-file", key, "ls", "/", ok=False
            ).stderr
            check("another cluster key: check --key-file" in said, said)
            check(reply(junk, b"GET / HTTP/1.1\r\n\r\n") == b"", "junk gets no reply")
        release = c.ebb("--version").stdout.strip().removeprefix("ebb ")
        for kind in ("meta", "node"):
            for advice in (
                f"versions 98 to 99, and this program {release}: upgrade this program",
                "another cluster key: give both sides the same key file",
                "does not speak TLS: check the address",
            ):
                logs = list((c.dir / "log").glob(f"{kind}*.log"))
                wait_for(
                    f"{advice!r} in {logs}", lambda: any(advice in log.read_text() for log in logs)
                )
