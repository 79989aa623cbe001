"""Bad input at the S3 gateway: each request gets a refusal, changes nothing, and holds up no
other."""

import base64
import contextlib
import datetime
import hashlib
import hmac
import http.client
import os
import random
import re
import resource
import socket
import time
import urllib.parse
from pathlib import Path

from gateway import MIB, at_once, client, get, keys, put, variables
from harness import check, cluster, slow

CHUNKED = {
    "x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER",
    "x-amz-trailer": "x-amz-checksum-crc32",
    "content-encoding": "aws-chunked",
}


class Signer:
    """Makes requests by hand, so that they can be wrong."""

    def __init__(self, c, key=None):
        v = key or variables(c)
        self.access, self.secret = v["AWS_ACCESS_KEY_ID"], v["AWS_SECRET_ACCESS_KEY"]
        self.host = v["AWS_ENDPOINT_URL"].removeprefix("http://")

    def head(self, method, path, length=0, signed=None, unsigned=None, secret=None, skew_s=0):
        stamp = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=skew_s)).strftime(
            "%Y%m%dT%H%M%SZ"
        )
        headers = dict(
            sorted(
                (
                    {
                        "host": self.host,
                        "x-amz-date": stamp,
                        "x-amz-content-sha256": "UNSIGNED-PAYLOAD",
                    }
                    | (signed or {})
                ).items()
            )
        )
        bare, _, query = path.partition("?")
        names, scope = ";".join(headers), f"{stamp[:8]}/us-east-1/s3/aws4_request"
        request = "\n".join(
            [
                method,
                bare,
                query,
                *(f"{n}:{v}" for n, v in headers.items()),
                "",
                names,
                headers["x-amz-content-sha256"],
            ]
        )
        key = f"AWS4{secret or self.secret}".encode()
        for text in [
            *scope.split("/"),
            f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}",
        ]:
            key = hmac.digest(key, text.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.access}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        )
        headers |= {"content-length": length} | (unsigned or {})
        return "".join(
            [
                f"{method} {path} HTTP/1.1\r\n",
                *(f"{n}: {v}\r\n" for n, v in headers.items() if v is not None),
                "\r\n",
            ]
        ).encode()

    def connect(self):
        host, port = self.host.split(":")
        return socket.create_connection((host, int(port)), 60)

    def send(self, message):
        """The code of the reply's error, or else its status. A message that lacks bytes is
        ended."""
        with self.connect() as connection:
            connection.sendall(message)
            head, _, body = message.partition(b"\r\n\r\n")
            if (length := re.search(rb"content-length: (\d+)\r?$", head, re.M)) and int(
                length[1]
            ) > len(body):
                connection.shutdown(socket.SHUT_WR)
            return code_in(connection)

    def ask(self, method, path, body=b"", **more):
        return self.send(self.head(method, path, **{"length": len(body)} | more) + body)


def code_in(connection):
    reply = http.client.HTTPResponse(connection)
    try:
        reply.begin()
        code = re.search(rb"<Code>(.*?)</Code>", reply.read())
    except (OSError, http.client.HTTPException):
        return "closed"
    return code[1].decode() if code else reply.status


def peak_mib(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


def test_an_oversized_xml_body_is_the_clients_mistake() -> None:
    """SDKs repeat a request after status 500."""
    with cluster(nodes=1) as c:
        signer, path = Signer(c), "/ebb?delete="
        xml = b"<Delete><Object><Key>k</Key></Object></Delete>".ljust(4 * MIB)
        check(signer.ask("POST", path, xml) == 200, "the largest body")
        for how, message in {
            "whole": signer.head("POST", path, len(xml) + 1) + xml + b" ",
            "only its start": signer.head("POST", path, len(xml) + 1) + xml[:100],
        }.items():
            code = signer.send(message)
            check(code == "MaxMessageLengthExceeded", f"{how}: {code}")


def test_a_bad_request_is_refused_and_changes_nothing():
    with cluster(nodes=1) as c:
        m, s3, signer = c.mount(), client(c), Signer(c)
        put(s3, "secret", b"secret")
        check(signer.ask("PUT", "/ebb/b", b"good") == 200, "a request that is made by hand")
        now = time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime())
        old = base64.b64encode(
            hmac.digest(signer.secret.encode(), f"PUT\n\n\n{now}\n/ebb/b".encode(), "sha1")
        ).decode()
        chunks = CHUNKED | {"x-amz-decoded-content-length": "3"}
        for path in ("/ebb/b", "/ebb/new/folder/f"):
            for wanted, body, how in [
                ("SignatureDoesNotMatch", b"bad", {"secret": "guess"}),
                ("AccessDenied", b"bad", {"unsigned": {"authorization": None}}),
                ("AccessDenied", b"", {"unsigned": {"x-amz-copy-source": "ebb/secret"}}),
                ("AccessDenied", b"bad", {"unsigned": {"x-amz-meta-added": "later"}}),
                ("RequestTimeTooSkewed", b"bad", {"skew_s": 1000}),
                ("RequestTimeTooSkewed", b"bad", {"skew_s": -1000}),
                ("IncompleteBody", b"bad", {"length": 4}),
                ("IncompleteBody", bytes(3 * MIB), {"length": 4 * MIB}),
                ("EntityTooLarge", b"bad", {"length": 6 << 30}),
                (
                    "XAmzContentSHA256Mismatch",
                    b"bad",
                    {"signed": {"x-amz-content-sha256": hashlib.sha256(b"god").hexdigest()}},
                ),
                ("BadDigest", b"bad", {"signed": {"content-md5": "A" * 22 + "=="}}),
                ("BadDigest", b"bad", {"signed": {"x-amz-checksum-crc64nvme": "A" * 11 + "="}}),
                (
                    "BadDigest",
                    b"3\r\nbad\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n",
                    {"signed": chunks},
                ),
                ("BadDigest", b"3\r\nbad\r\n", {"signed": chunks}),
                ("IncompleteBody", b"2\r\nba\r\n", {"signed": chunks}),
                ("IncompleteBody", b"4\r\nbadd\r\n", {"signed": chunks}),
                ("NotImplemented", b"bad", {"signed": {"x-amz-server-side-encryption": "aws:kms"}}),
                ("MetadataTooLarge", b"bad", {"signed": {"x-amz-meta-long": "x" * 1500}}),
                (
                    "NotImplemented",
                    b"bad",
                    {"signed": {"x-amz-server-side-encryption-customer-algorithm": "AES256"}},
                ),
            ]:
                found = signer.ask("PUT", path, body, **how)
                check(
                    found == wanted or (found == "closed" and "length" in how),
                    f"{found}, not {wanted}: {how}",
                )
        replayed = {
            "authorization": f"AWS {signer.access}:{old}",
            "date": now,
            "x-amz-date": None,
            "x-amz-content-sha256": None,
        }
        found = signer.ask("PUT", "/ebb/b", b"bad", unsigned=replayed)
        check(found == "AccessDenied", f"a signature of version 2 gets {found}")
        for version in ("s3", "s3v4"):
            url = urllib.parse.urlsplit(
                client(c, signature_version=version).generate_presigned_url(
                    "put_object", {"Bucket": "ebb", "Key": "b"}
                )
            )
            begin = f"PUT {url.path}?{url.query} HTTP/1.1\r\nhost: {signer.host}\r\n"
            check(
                signer.send(f"{begin}content-length: 4\r\n\r\ngood".encode()) == 200,
                f"a presigned PUT of {version}",
            )
            found = signer.send(f"{begin}x-amz-copy-source: ebb/secret\r\n\r\n".encode())
            check(
                found in ("AccessDenied", "SignatureDoesNotMatch"),
                f"a presigned PUT is no copy: {found}",
            )
        url = urllib.parse.urlsplit(
            s3.generate_presigned_url("put_object", {"Bucket": "ebb", "Key": "b"}, ExpiresIn=-5)
        )
        check(
            signer.send(
                f"PUT {url.path}?{url.query} HTTP/1.1\r\nhost: {signer.host}\r\n\r\n".encode()
            )
            == "AccessDenied",
            "a URL ends",
        )
        for key in (
            "a/../b",
            "../b",
            "./b",
            "/b",
            "a//b",
            "b%00",
            "x" * 256,
            ".ebb/owner",
            ".ebb/jobs/1/f",
        ):
            for method in ("PUT", "GET", "DELETE"):
                found = signer.ask(method, f"/ebb/{key}")
                check(
                    found in ("InvalidArgument", "KeyTooLongError", "AccessDenied"),
                    f"{method} {key}: {found}",
                )
            found = signer.ask("PUT", "/ebb/copy", signed={"x-amz-copy-source": f"ebb/{key}"})
            check(
                found != 200 and keys(s3, Prefix=urllib.parse.unquote(key)) == [],
                f"a copy of {key}: {found}",
            )
        check(sorted(os.listdir(m)) == ["b", "secret"] and get(s3, "b") == b"good", os.listdir(m))


@slow
def test_mutated_requests_end_no_gateway():
    seed = int(os.environ.get("EBB_SEED", random.getrandbits(32)))
    rng = random.Random(seed)
    print(f"seed {seed}")
    with cluster(nodes=1) as c:
        s3, signer, pid = client(c), Signer(c), c.pid("gateway")
        put(s3, "d/f", b"text")
        upload = s3.create_multipart_upload(Bucket="ebb", Key="u", ChecksumAlgorithm="CRC32")[
            "UploadId"
        ]
        part = (
            b"<Part><PartNumber>1</PartNumber><ETag>1cb251ec0d568de6a929b520c4aed8d1</ETag></Part>"
        )
        valid = [
            (
                "GET",
                "/ebb/d/f",
                {"range": "bytes=1-2", "if-modified-since": "Thu, 01 Jan 1970 00:00:00 GMT"},
                b"",
            ),
            ("GET", "/ebb/d/f?partNumber=1", {"x-amz-checksum-mode": "ENABLED"}, b""),
            ("GET", "/ebb?delimiter=-&list-type=2&max-keys=1&prefix=d&start-after=d-", {}, b""),
            ("GET", "/ebb?key-marker=a&max-uploads=1&uploads=", {}, b""),
            ("GET", "/?max-buckets=1", {}, b""),
            (
                "PUT",
                "/ebb/d/g",
                CHUNKED | {"x-amz-decoded-content-length": "1"},
                b"1\r\na\r\n0\r\nx-amz-checksum-crc32:6Le+Qw==\r\n\r\n",
            ),
            (
                "PUT",
                "/ebb/d/h",
                {
                    "x-amz-copy-source": "ebb/d/f",
                    "x-amz-metadata-directive": "REPLACE",
                    "x-amz-meta-a": "b",
                },
                b"",
            ),
            (
                "PUT",
                f"/ebb/u?partNumber=1&uploadId={upload}",
                {"x-amz-copy-source": "ebb/d/f", "x-amz-copy-source-range": "bytes=0-3"},
                b"",
            ),
            (
                "POST",
                f"/ebb/u?uploadId={upload}",
                {"if-match": "*"},
                b"<CompleteMultipartUpload>%s</CompleteMultipartUpload>" % part,
            ),
            (
                "POST",
                "/ebb?delete=",
                {},
                b"<Delete><Object><Key>d/g</Key><Size>1</Size></Object></Delete>",
            ),
        ]

        def changed(text):
            at = rng.randrange(len(text) + 1)
            new = rng.choice(
                [
                    "",
                    "0",
                    "-",
                    "-1",
                    ".",
                    "a",
                    "%2F",
                    "%C3%A9",
                    "%00",
                    "2147483647",
                    "9223372036854775807",
                    "f" * 16,
                ]
            )
            return text[:at] + new + text[at + rng.randrange(3) :]

        # With checks for overflow, as in a debug build, s3s panics at this date.
        codes = {signer.ask("GET", "/ebb/d/f", unsigned={"x-amz-date": "2026-226T000000Z"})}
        for _ in range(int(os.environ.get("EBB_SEEDS", 1500))):
            method, path, headers, body = rng.choice(valid)
            what = rng.choice(["path", "bytes", *headers, *(["body"] * 2 if body else [])])
            headers = {
                name: changed(value) if name == what else value for name, value in headers.items()
            }
            body = changed(body.decode()).encode() if what == "body" else body
            # The signature is right, so that the request reaches its handler.
            message = (
                signer.head(method, changed(path) if what == "path" else path, len(body), headers)
                + body
            )
            if what == "bytes":
                first, _, rest = message.decode().partition("\r\ncontent-length")
                message = f"{changed(first)}\r\ncontent-length{rest}".encode()
            codes.add(signer.send(message))
        panics = set(re.findall(r"panicked at (\S+)", (c.dir / "log/gateway.log").read_text()))
        check(all("utils/parser.rs" in place for place in panics), f"seed {seed}: {panics}")
        check(c.pid("gateway") == pid and get(s3, "d/f") == b"text", f"seed {seed}")
        return f"seed {seed}: {len(codes)} kinds of replies"


@slow
def test_ten_thousand_idle_connections_lock_no_client_out():
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with cluster(nodes=1) as c, contextlib.ExitStack() as idle:
        signer = Signer(c)
        put(client(c), "f")
        running = idle.enter_context(signer.connect())
        running.sendall(signer.head("PUT", "/ebb/slow", 2, {"expect": "100-continue"}))
        check(b" 100 " in running.recv(1024), "the request has begun")
        for n in range(10_000):
            connection = idle.enter_context(signer.connect())
            # The first ones are more than the gateway keeps, and have had a signed request.
            if n < 1_600:
                connection.sendall(signer.head("GET", "/ebb/f"))
                check(code_in(connection) == 200, f"connection {n}")
            elif n % 2:
                connection.sendall(b"GET /ebb/f HTTP/1.1\r\nhost")
        check(signer.ask("GET", "/ebb/f") == 200, "a client behind all these")
        begun = time.monotonic()
        check(
            signer.ask("GET", "/ebb/f") == 200 and time.monotonic() - begun < 1,
            "a new client is served at once",
        )
        running.sendall(b"ok")
        check(code_in(running) == 200, "a request in progress keeps its connection")
        return f"{peak_mib(c.pid('gateway'))} MiB"


@slow
def test_unread_listings_need_less_than_512_mib():
    with cluster(nodes=1) as c, contextlib.ExitStack() as connections:
        # XML has six bytes for each of these.
        signer, folder = Signer(c), c.mount().joinpath(*['"' * 250] * 3)
        folder.mkdir(parents=True)
        for n in range(1000):
            (folder / str(n).ljust(250, '"')).touch()
        statuses = set()
        for _ in range(100):
            connection = connections.enter_context(signer.connect())
            connection.sendall(signer.head("GET", "/ebb"))
            statuses.add(connection.recv(12).split()[1])
        peak = peak_mib(c.pid("gateway"))
        check(statuses == {b"200", b"503"} and peak < 512, f"{statuses}, {peak} MiB")
        return f"{peak} MiB"


@slow
def test_200_uploads_of_1_gib_and_readers_that_stall_need_less_than_512_mib():
    with cluster(nodes=1, size="2GiB") as c, contextlib.ExitStack() as connections:
        signer, s3, piece = Signer(c), client(c), bytes(MIB)
        put(s3, "large", bytes(64 * MIB))

        def upload(n):
            connection = connections.enter_context(signer.connect())
            if n % 4:
                connection.sendall(signer.head("PUT", f"/ebb/up/{n}", 1 << 30))
            else:
                # One chunk, which s3s would keep until its end.
                head = signer.head(
                    "PUT",
                    f"/ebb/up/{n}",
                    2 << 30,
                    CHUNKED | {"x-amz-decoded-content-length": str(1 << 30)},
                )
                connection.sendall(head + b"40000000\r\n")
            with contextlib.suppress(ConnectionError):
                for _ in range(6 if n % 4 else 16):
                    connection.sendall(piece)

        at_once(upload, range(200), 200)
        for _ in range(200):
            connection = connections.enter_context(signer.connect())
            connection.sendall(signer.head("GET", "/ebb/large"))
            check(b" 200 " in connection.recv(64), "the reply begins")
        put(s3, "other", piece)
        check(get(s3, "other") == piece, "others are served meanwhile")
        peak = peak_mib(c.pid("gateway"))
        check(peak < 512, f"the gateway has had {peak} MiB")
        connections.close()
        check(keys(s3) == ["large", "other"], keys(s3))
        return f"{peak} MiB"


@slow
def test_a_body_that_comes_byte_by_byte_keeps_no_buffer_for_each_byte():
    chunked = CHUNKED | {"x-amz-decoded-content-length": str(MIB)}
    form = "content-type: application/x-www-form-urlencoded\r\ncontent-length: 30000"
    heads = {
        "a chunk": lambda s: s.head("PUT", "/ebb/f", 2 * MIB, chunked) + b"100000\r\n",
        "XML": lambda s: s.head("POST", "/ebb?delete=", MIB, {"content-md5": "A" * 22 + "=="}),
        "a login": lambda s: f"POST / HTTP/1.1\r\nhost: {s.host}\r\n{form}\r\n\r\n".encode(),
    }
    growths = {}
    for kind, head in heads.items():
        with cluster(nodes=1) as c, contextlib.ExitStack() as stack:
            signer, before = Signer(c), peak_mib(c.pid("gateway"))
            connections = [stack.enter_context(signer.connect()) for _ in range(50)]
            for connection in connections:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection.sendall(head(signer))
            for _ in range(500):
                for connection in connections:
                    connection.sendall(b" ")
                # The passing of time is the workload: each byte is a piece of its own.
                time.sleep(0.003)
            growths[kind] = peak_mib(c.pid("gateway")) - before
    check(max(growths.values()) < 48, f"the gateway has grown by so many MiB: {growths}")
    return f"MiB: {growths}"


def test_a_marker_that_is_longer_than_a_key_costs_no_more_than_a_key():
    with cluster(nodes=1) as c:
        signer = Signer(c)
        check(signer.ask("PUT", "/ebb/d/z", b"1") == 200, "a PUT")
        queries = lambda: dict(c.status()["counters"])["queries"]
        before = queries()
        check(signer.ask("GET", f"/ebb?marker=d%2F{'-' * 12_000}") == 200, "the listing")
        check(queries() - before < 1_100, f"{queries() - before} queries for one listing")
