"""The least of a TLS 1.3 client (RFC 8446), for tests that make frames by hand. It checks nothing
of the server. Python's `ssl` can't take a raw public key. The package `cryptography` comes with
moto."""

import hashlib
import hmac
import os
import socket

HANDSHAKE, DATA = 22, 23
FINISHED = 20


def sized(width, data):
    return len(data).to_bytes(width, "big") + data


def expand(secret, label, context=b"", size=32):
    info = size.to_bytes(2, "big") + sized(1, b"tls13 " + label) + sized(1, context)
    return hmac.digest(secret, info + b"\1", "sha256")[:size]


def derive(secret, label, transcript=b""):
    return expand(secret, label, hashlib.sha256(transcript).digest())


class Direction:
    """The key of one direction, and the number of its next record."""

    def __init__(self, secret):
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self.secret, self.cipher = secret, AESGCM(expand(secret, b"key", size=16))
        self.iv, self.count = int.from_bytes(expand(secret, b"iv", size=12), "big"), 0

    def nonce(self):
        self.count += 1
        return (self.iv ^ self.count - 1).to_bytes(12, "big")


class Client:
    """A connection after TLS, before any frame."""

    def __init__(self, port):
        from cryptography.hazmat.primitives.asymmetric import x25519
        from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

        self.socket = socket.create_connection(("127.0.0.1", port), 30)
        private = x25519.X25519PrivateKey.generate()
        share = b"\0\x1d" + sized(
            2, private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        )
        # TLS 1.3, X25519, its key, Ed25519, a raw public key of the server.
        extensions = {
            43: b"\2\3\4",
            10: b"\0\2\0\x1d",
            51: sized(2, share),
            13: b"\0\2\x08\7",
            20: b"\1\2",
        }
        listed = b"".join(
            kind.to_bytes(2, "big") + sized(2, value) for kind, value in extensions.items()
        )
        said = b"\1" + sized(3, b"\3\3" + os.urandom(32) + b"\0\0\2\x13\1\1\0" + sized(2, listed))
        self.socket.sendall(b"\x16\3\1" + sized(2, said))
        reply = self.record()[1]
        said += reply
        theirs = reply[reply.index(b"\0\x33\0\x24\0\x1d\0\x20") + 8 :][:32]
        shared = private.exchange(x25519.X25519PublicKey.from_public_bytes(theirs))
        secret = hmac.digest(
            derive(hmac.digest(bytes(32), bytes(32), "sha256"), b"derived"), shared, "sha256"
        )
        self.out, self.back = (
            Direction(derive(secret, side + b" hs traffic", said)) for side in (b"c", b"s")
        )
        while said[-36:-32] != bytes([FINISHED, 0, 0, 32]):
            said += self.receive()
        mac = hmac.digest(
            expand(self.out.secret, b"finished"), hashlib.sha256(said).digest(), "sha256"
        )
        self.sendall(bytes([FINISHED]) + sized(3, mac), HANDSHAKE)
        secret = hmac.digest(derive(secret, b"derived"), bytes(32), "sha256")
        self.out, self.back = (
            Direction(derive(secret, side + b" ap traffic", said)) for side in (b"c", b"s")
        )
        self.binding = derive(
            derive(derive(secret, b"exp master", said), b"EXPORTER-Channel-Binding"), b"exporter"
        )

    def exactly(self, size):
        data = b""
        while len(data) < size:
            more = self.socket.recv(size - len(data))
            if not more:
                raise ConnectionError("the server has closed the connection")
            data += more
        return data

    def record(self):
        head = self.exactly(5)
        return head, self.exactly(int.from_bytes(head[3:], "big"))

    def receive(self):
        """The content of the next encrypted record."""
        while True:
            head, body = self.record()
            if head[0] == DATA:
                return self.back.cipher.decrypt(self.back.nonce(), body, head)[:-1]

    def sendall(self, data, kind=DATA):
        for at in range(0, len(data), 1 << 14):
            plain = data[at : at + (1 << 14)] + bytes([kind])
            head = b"\x17\3\3" + (len(plain) + 16).to_bytes(2, "big")
            self.socket.sendall(head + self.out.cipher.encrypt(self.out.nonce(), plain, head))

    def fileno(self):
        return self.socket.fileno()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()
