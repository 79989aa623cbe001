"""A proxy in front of an S3 server. It adds latency and faults, and records each request.

The front runs in threads of the test's own process, so a rule is a plain function:

    front.rule = lambda r: refuse(503, "SlowDown") if r.op == "GET" else None

A rule may wait before it returns. It returns None to pass the request on, or what `refuse` or
`reply` return, or LOSE_REQUEST or LOSE_REPLY.
"""

import bisect
import contextlib
import dataclasses
import html
import re
import socket
import threading
import time
import urllib.parse
from xml.sax.saxutils import escape

# The connection breaks before the server has the request, or after the server has carried it out.
LOSE_REQUEST, LOSE_REPLY = "lose the request", "lose the reply"
SYNTHETIC_ETAG = '"%s-2"' % ("5" * 32)
PIECE_BYTES = 64 << 10


@dataclasses.dataclass
class Request:
    # GET, HEAD, PUT, COPY, DELETE, DELETES, LIST, BEGIN, PART, PARTCOPY, PARTS, COMPLETE, ABORT,
    # UPLOADS, TAGS, BUCKET or POST.
    op: str
    # For DELETES, the first of `keys`.
    key: str
    query: dict
    headers: dict
    # These two are only for rules: a recorded request has neither.
    body: bytes = dataclasses.field(repr=False)
    head: bytes = dataclasses.field(repr=False)
    sent: int = 0
    received: int = 0
    # 0 if no reply was sent.
    status: int = 0
    # When the request has arrived, and when its reply was ready to be sent.
    at: float = dataclasses.field(default_factory=time.monotonic)
    ended: float = 0.0
    # The keys of a DELETES, which is S3's DeleteObjects.
    keys: list = dataclasses.field(default_factory=list, repr=False)

    @property
    def source(self):
        """The key that a copy reads."""
        source = urllib.parse.unquote(self.headers.get("x-amz-copy-source", ""))
        return source.lstrip("/").partition("/")[2]

    @property
    def copied(self):
        """The range that a PARTCOPY reads."""
        first, last = self.headers.get("x-amz-copy-source-range", "bytes=0--1")[6:].split("-", 1)
        return range(int(first), int(last) + 1)

    @property
    def message(self):
        """The request's bytes, with which `Front.pass_on` can send it late."""
        return self.head + self.body

    @property
    def changes(self):
        return self.op not in ("GET", "HEAD", "LIST", "PARTS", "UPLOADS", "TAGS", "BUCKET")


def reply(status, body=b"", headers=None):
    headers = {"Content-Length": len(body), **(headers or {})}
    lines = [f"HTTP/1.1 {status} S3", *(f"{name}: {value}" for name, value in headers.items())]
    return status, "\r\n".join([*lines, "", ""]).encode(), body


def refuse(status, code):
    return reply(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())


def operation(method, key, query, headers):
    copy = "x-amz-copy-source" in headers
    if "uploadId" in query:
        part = "PARTCOPY" if copy else "PART"
        return {"PUT": part, "POST": "COMPLETE", "GET": "PARTS", "DELETE": "ABORT"}[method]
    if "uploads" in query:
        return "BEGIN" if method == "POST" else "UPLOADS"
    if method == "GET" and ("tagging" in query or "acl" in query):
        return "TAGS"
    if method == "POST" and "delete" in query:
        return "DELETES"
    if not key:
        return {"GET": "LIST", "HEAD": "BUCKET"}.get(method, method)
    return "COPY" if copy else method


def read_head(stream):
    """Returns the bytes of a message's head, the words of its first line, and its headers."""
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (line := stream.readline()):
            raise EOFError
        head += line
    first, *lines = head.decode("latin1").split("\r\n")[:-2]
    pairs = (line.split(":", 1) for line in lines)
    return head, first.split(" "), {name.lower(): value.strip() for name, value in pairs}


def read_body(stream, headers, took=lambda _: None):
    """Returns a message's body as it was sent."""
    pieces = []
    if "chunked" in headers.get("transfer-encoding", ""):
        while True:
            if not (line := stream.readline()):
                raise EOFError
            size = int(line.split(b";")[0], 16)
            pieces += [line, stream.read(size + 2)]
            if not size:
                return b"".join(pieces)
    left = int(headers.get("content-length", 0))
    while left:
        if not (piece := stream.read(min(left, PIECE_BYTES))):
            raise EOFError
        pieces.append(piece)
        took(len(piece))
        left -= len(piece)
    return b"".join(pieces)


class Front:
    def __init__(self, server_port, ms):
        self.ms = ms
        # Of all requests' bodies together. 0: no limit.
        self.bytes_per_s = 0
        # While this is a number, each reply stops after that many bytes of its body.
        self.stall_replies_after = None
        self.rule = None
        # Each request that has ended.
        self.requests = []
        self.server_port = server_port
        self.synthetic_sizes, self.synthetic_keys = {}, []
        self.link, self.link_free_at = threading.Lock(), 0.0
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def set_synthetic_objects(self, sizes):
        """Adds objects that only the front has, as {key: size}. All their bytes are `w`. A listing
        whose prefix has such objects shows only them."""
        self.synthetic_sizes, self.synthetic_keys = sizes, sorted(sizes)

    def seen(self, *ops, under=""):
        """The requests of these kinds, or of all. Those for keys in `.ebb/` only if asked for."""
        return [
            r
            for r in list(self.requests)
            if (not ops or r.op in ops)
            and r.key.startswith(under)
            and (".ebb/" in under or ".ebb/" not in r.key)
        ]

    def forget(self):
        self.requests.clear()

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def use_link(self, size):
        """Takes as long as a link with `bytes_per_s` needs for these bytes."""
        if self.bytes_per_s:
            with self.link:
                begins = max(self.link_free_at, time.monotonic())
                self.link_free_at = ends = begins + size / self.bytes_per_s
            time.sleep(max(0, ends - time.monotonic()))

    def serve(self, client):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with client, client.makefile("rb") as stream, contextlib.suppress(OSError, EOFError):
            while self.serve_one(client, stream):
                pass

    def serve_one(self, client, stream):
        head, (method, target, _), headers = read_head(stream)
        path, _, query = target.partition("?")
        key = urllib.parse.unquote(path[1:].partition("/")[2])
        query = dict(urllib.parse.parse_qsl(query, keep_blank_values=True))
        request = Request(operation(method, key, query, headers), key, query, headers, b"", head)

        def took(size):
            request.sent += size
            self.use_link(size)

        try:
            if "expect" in headers:
                client.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.body = read_body(stream, headers, took)
            if request.op == "DELETES":
                keys = re.findall("<Key>(.*?)</Key>", request.body.decode(), re.S)
                request.keys = [html.unescape(key) for key in keys]
                request.key = request.keys[0] if keys else ""
            time.sleep(self.ms / 1000)  # The distance of S3.
            rule = self.rule
            answer = rule(request) if rule else None
            if answer == LOSE_REPLY:
                self.pass_on(method, request.message)
            if answer in (LOSE_REQUEST, LOSE_REPLY):
                return False
            answer = (
                answer or self.synthetic_reply(request) or self.pass_on(method, request.message)
            )
            request.status, top, body = answer
            body = b"" if method == "HEAD" else body
            request.received = len(body)
        finally:
            request.body = request.head = b""
            request.ended = time.monotonic()
            self.requests.append(request)
        if (first := self.stall_replies_after) is not None and len(body) > first:
            client.sendall(top + body[:first])
            top, body = b"", body[first:]
            while self.stall_replies_after is not None:
                time.sleep(0.01)  # The stall is the fault.
        client.sendall(top + body)
        return b"connection: close" not in top.lower()

    def pass_on(self, method, message):
        server = socket.create_connection(("127.0.0.1", self.server_port))
        with server, server.makefile("rb") as stream:
            # The server may refuse a request before it has read the body.
            with contextlib.suppress(OSError):
                server.sendall(message)
            status = 100
            while status == 100:
                head, first, headers = read_head(stream)
                status = int(first[1])
            return status, head, b"" if method == "HEAD" else read_body(stream, headers)

    def synthetic_reply(self, request):
        if request.op == "LIST":
            return self.synthetic_listing(request.query)
        if request.op not in ("HEAD", "GET") or request.key not in self.synthetic_sizes:
            return None
        size = self.synthetic_sizes[request.key]
        headers = {"ETag": SYNTHETIC_ETAG, "Last-Modified": "Fri, 02 Jan 2026 03:04:05 GMT"}
        if request.op == "HEAD":
            return reply(200, headers={**headers, "Content-Length": size})
        if "range" not in request.headers:
            return reply(200, b"w" * size, headers)
        first, last = request.headers["range"][6:].split("-")
        first, last = int(first), min(int(last or size), size - 1)
        headers["Content-Range"] = f"bytes {first}-{last}/{size}"
        return reply(206, b"w" * (last - first + 1), headers)

    def synthetic_listing(self, query):
        keys, prefix, delimiter = (
            self.synthetic_keys,
            query.get("prefix", ""),
            query.get("delimiter"),
        )
        at = bisect.bisect_left(keys, prefix)

        def has_more():
            return at < len(keys) and keys[at].startswith(prefix)

        if not has_more():
            return None
        after = query.get("continuation-token") or query.get("start-after", "")
        at, found = max(at, bisect.bisect_right(keys, after)), []
        while has_more() and len(found) < int(query.get("max-keys", 1000)):
            key = keys[at]
            if delimiter and delimiter in key[len(prefix) :]:
                folder = key[: key.index(delimiter, len(prefix)) + 1]
                at = bisect.bisect_left(keys, folder + "\U0010ffff")
                if folder > after:
                    name = f"<Prefix>{escape(folder)}</Prefix>"
                    found.append(f"<CommonPrefixes>{name}</CommonPrefixes>")
                continue
            found.append(
                f"<Contents><Key>{escape(key)}</Key><Size>{self.synthetic_sizes[key]}</Size>"
                "<LastModified>2026-01-02T03:04:05.000Z</LastModified>"
                f"<ETag>{SYNTHETIC_ETAG}</ETag></Contents>"
            )
            at += 1
        found.append(f"<IsTruncated>{str(has_more()).lower()}</IsTruncated>")
        if has_more():
            found.append(f"<NextContinuationToken>{escape(keys[at - 1])}</NextContinuationToken>")
        return reply(200, f"<ListBucketResult>{''.join(found)}</ListBucketResult>".encode())
