"""The S3 gateway: its objects are the files of a mount, also with several gateways."""

import concurrent.futures
import contextlib
import datetime
import functools
import hashlib
import http.client
import json
import os
import random
import re
import subprocess
import time
import urllib.parse
from typing import Any

import harness
from front import refuse
from harness import check, cluster, slow, wait_for

MIB = 1 << 20


def variables(c):
    return json.loads(c.ebb("env", "--json").stdout)


def client(c, url=None, verify=None, **config):
    """A boto3 client of the cluster's gateway, or of the one at `url`. It repeats no request."""
    import boto3
    import botocore.config

    v = variables(c) | config.pop("key", {})
    config = botocore.config.Config(
        proxies={}, retries={"total_max_attempts": 1}, max_pool_connections=32, **config
    )
    return boto3.client(
        "s3",
        endpoint_url=url or v["AWS_ENDPOINT_URL"],
        region_name="us-east-1",
        config=config,
        verify=verify,
        aws_access_key_id=v["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=v["AWS_SECRET_ACCESS_KEY"],
    )


@contextlib.contextmanager
def another_gateway(c, toml="", **more):
    """Starts `ebb serve gateway` as an operator does. Yields its address and its process."""
    file = c.dir.parent / f"gateway-{random.getrandbits(32)}.toml"
    ready, meta = (
        file.with_suffix(".ready"),
        json.loads((c.dir / "run/endpoints.json").read_text())["meta"],
    )
    keys = {
        "listen": "127.0.0.1:0",
        "meta": meta,
        "key_file": c.dir / "key",
        "bucket": "s3://ebb",
        "ready_file": ready,
    } | more
    file.write_text(
        "".join(f"{name} = {json.dumps(value, default=str)}\n" for name, value in keys.items())
        + toml
    )
    file.chmod(0o600)
    with open(c.dir / "log" / f"{file.stem}.log", "w") as log:
        process = subprocess.Popen(
            [harness.EBB, "serve", "gateway", "--config", file], env=c.env(), stdout=log, stderr=log
        )
    try:
        wait_for("a gateway", lambda: ready.exists() or process.poll() is not None)
        yield json.loads(ready.read_text())["address"], process
    finally:
        process.terminate()
        process.wait()


def code_of(call, **arguments):
    """S3's code of the error of a call; None if it succeeds."""
    import botocore.exceptions

    try:
        call(**{"Bucket": "ebb"} | arguments)
    except botocore.exceptions.ClientError as e:
        return e.response["Error"]["Code"]
    return None


def get(s3, key, **more):
    return s3.get_object(**{"Bucket": "ebb", "Key": key} | more)["Body"].read()


def put(s3, key, body=b"x", **more):
    return s3.put_object(**{"Bucket": "ebb", "Key": key, "Body": body} | more)["ETag"]


def head(s3, key, **more):
    return s3.head_object(Bucket="ebb", Key=key, **more)


def keys(s3, page=1000, **more):
    pages = s3.get_paginator("list_objects_v2").paginate(
        **{"Bucket": "ebb"} | more, PaginationConfig={"PageSize": page}
    )
    return [
        entry.get("Key") or entry["Prefix"]
        for p in pages
        for entry in p.get("Contents", []) + p.get("CommonPrefixes", [])
    ]


def in_bucket(c):
    c.ebb("flush", "--wait")
    return [key for key in c.s3.keys() if not key.startswith(".ebb/")]


def at_once(function, arguments, threads=16):
    with concurrent.futures.ThreadPoolExecutor(threads) as pool:
        return list(pool.map(function, arguments))


def md5(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


class Upload:
    """A multipart upload."""

    def __init__(self, s3, key, **more):
        self.s3, self.etags = s3, {}
        self.names = {"Bucket": "ebb", "Key": key}
        self.names["UploadId"] = s3.create_multipart_upload(**self.names, **more)["UploadId"]

    def part(self, number, body, s3=None):
        self.etags[number] = (s3 or self.s3).upload_part(
            **self.names, PartNumber=number, Body=body
        )["ETag"]

    def complete(self, numbers=None, s3=None, **more):
        parts = [{"PartNumber": n, "ETag": self.etags[n]} for n in numbers or sorted(self.etags)]
        return (s3 or self.s3).complete_multipart_upload(
            **self.names | more, MultipartUpload={"Parts": parts}
        )


def test_objects_are_the_files_of_a_mount_at_once_and_both_ways():
    with cluster(nodes=1) as c:
        m, s3, large = c.mount(), client(c), random.randbytes(9 * MIB + 5)
        for n in range(10):
            text = f"round {n}".encode()
            check(
                put(s3, "a/b/f", text) == md5(text) and (m / "a/b/f").read_bytes() == text,
                "the mount reads a PUT",
            )
            (m / "a/b/f").write_bytes(text.upper())
            check(get(s3, "a/b/f") == text.upper(), "a GET reads the mount's write")
        etags = {put(s3, "f", large)}
        with open(m / "f", "r+b", buffering=0) as file:
            check(
                head(s3, "f")["ETag"].endswith('-1"'),
                "a file that may change has no MD5 as its etag",
            )
            for change in (
                lambda: file.write(b"A"),
                lambda: file.write(b"B"),
                lambda: file.truncate(5 * MIB),
            ):
                etags.add(head(s3, "f")["ETag"])
                change()
                os.fsync(file.fileno())
                check(head(s3, "f")["ETag"] not in etags, "each change gives a new etag")
        check(
            get(s3, "f") == b"AB" + large[2 : 5 * MIB],
            "the old checksum is not sent with new bytes",
        )
        check(
            get(s3, "f", Range=f"bytes={MIB - 1}-{3 * MIB}") == large[MIB - 1 : 3 * MIB + 1],
            "a range",
        )
        (m / "top").mkdir()
        (m / "top/link").symlink_to("../f")
        (m / "top/up").symlink_to("..")
        check(
            get(s3, "link", Bucket="top") == b"../f",
            "a top-level folder is a bucket, and a link is an object",
        )
        check(code_of(s3.get_object, Key="top/up/f") == "NoSuchKey", "no link is followed")
        check(
            code_of(s3.put_object, Key="top/up/g")
            == code_of(s3.put_object, Key="a/b")
            == "KeyConflict",
            "a name is one thing",
        )
        os.link(m / "f", m / "second")
        put(s3, "second", b"own", IfMatch=head(s3, "f")["ETag"])
        os.rename(m / "a", m / "moved")
        check(keys(s3, Delimiter="/") == ["f", "second", "moved/", "top/"], keys(s3, Delimiter="/"))
        s3.delete_object(Bucket="ebb", Key="f")
        check(
            not (m / "f").exists() and os.listxattr(m / "second") == [],
            "the mount sees the DELETE, and no headers",
        )


def test_the_gateway_shows_the_keys_that_the_bucket_will_have():
    with cluster(s3="any", nodes=1) as c:
        c.s3.put("old/theirs", b"text", ContentType="x/y", Metadata={"k": "v"})
        m, s3 = c.mount(), client(c)
        names = ["d/a-b/f", "d/a.c", "d/a/b/c", "d/a/b!", "d/a0", "d/e/", "d/e/f", "old/ours"]
        for key in names:
            put(s3, key, b"")
        wanted = sorted([*names, "old/theirs"])
        check(
            keys(s3) == keys(s3, page=1) == wanted == in_bucket(c),
            f"{keys(s3)}, and in the bucket {in_bucket(c)}",
        )
        found = head(s3, "old/theirs")
        check(
            (found["ETag"], found["ContentType"], found["Metadata"])
            == (md5(b"text"), "x/y", {"k": "v"}),
            found,
        )
        for key in ("d/e/", "d/a/b/c"):
            s3.delete_object(Bucket="ebb", Key=key)
            wanted.remove(key)
        check(
            keys(s3) == wanted == in_bucket(c) and os.listdir(m / "d/a") == ["b!"],
            f"{keys(s3)}, {in_bucket(c)}",
        )
        s3.delete_objects(Bucket="ebb", Delete={"Objects": [{"Key": key} for key in wanted]})
        check(
            os.listdir(m) == [] == in_bucket(c),
            f"the last DELETE removes the folders: {os.listdir(m)}, {in_bucket(c)}",
        )

        sent = {
            "ContentType": "a/b",
            "CacheControl": "no-store",
            "Metadata": {"own": "a b", "file-owner": "7", "ebb": "forged"},
        }
        etag = put(s3, "h", b"text", ACL="public-read", StorageClass="GLACIER", **sent)
        in_bucket(c)
        stored = c.s3.boto.head_object(Bucket="ebb", Key="h")
        check(
            (stored["ContentType"], stored["CacheControl"], stored["Metadata"]["own"])
            == ("a/b", "no-store", "a b"),
            stored,
        )
        check(
            stored["Metadata"]["file-owner"] != "7"
            and stored["Metadata"]["ebb"] != "forged"
            and "StorageClass" not in stored,
            stored,
        )
        c.s3.put("many/0")
        at_once(lambda n: c.s3.put(f"many/{n}"), range(1, 40))
        c.down()
        c.up()
        found = head(s3, "h", ChecksumMode="ENABLED")
        check(
            {name: found[name] for name in sent} == sent
            and found["ETag"] == etag
            and "ChecksumCRC32" in found,
            found,
        )
        c.s3.front.forget()
        check(len(keys(s3, page=7, Prefix="many/")) == 40, "all objects of another program")
        heads = [r.key for r in c.s3.front.seen("HEAD", under="many/") if r.key != "many/"]
        check(not heads, f"a listing sends no HEAD: {heads}")


@slow
def test_a_thousand_readers_fetch_each_byte_once_and_a_hit_sends_nothing():
    with cluster(s3="any", nodes=1, outside_ms=600_000) as c:
        data = random.randbytes(MIB + 5)
        c.s3.put("set/cold", data)
        c.ebb("ls", "/set")
        url = urllib.parse.urlsplit(
            client(c, signature_version="s3v4").generate_presigned_url(
                "get_object", {"Bucket": "ebb", "Key": "set/cold"}
            )
        )

        def read(readers):
            connections = [
                http.client.HTTPConnection(url.netloc, timeout=120) for _ in range(readers)
            ]
            for connection in connections:
                connection.request("GET", f"{url.path}?{url.query}")
            for connection in connections:
                check(connection.getresponse().read() == data, "each reader gets the object")
                connection.close()

        read(1000)
        fetched = sum(r.received for r in c.s3.front.seen("GET", under="set/"))
        check(fetched == len(data), f"{fetched} bytes were fetched for {len(data)}")
        c.s3.front.forget()
        read(50)
        sent = [r for r in c.s3.front.seen() if not r.key.startswith(".ebb/")]
        check(not sent, f"a hit sends nothing to the bucket: {sent}")


@slow
def test_two_gateways_serve_one_cluster():
    with cluster(nodes=1) as c, another_gateway(c) as (address, process):
        one, two = both = [client(c), client(c, f"http://{address}")]
        for n in range(6):
            put(both[n % 2], "d/f", b"%d" % n)
            check(get(both[1 - n % 2], "d/f") == b"%d" % n, "each reads what the other has written")
        codes = at_once(
            lambda n: code_of(both[n % 2].put_object, Key="lock", Body=b"%d" % n, IfNoneMatch="*"),
            range(16),
        )
        check(
            codes.count(None) == 1 and get(one, "lock") == b"%d" % codes.index(None),
            f"one PUT wins: {codes}",
        )

        def add_one(n):
            while True:
                found = both[n % 2].get_object(Bucket="ebb", Key="count")
                code = code_of(
                    both[n % 2].put_object,
                    Key="count",
                    Body=b"%d" % (int(found["Body"].read()) + 1),
                    IfMatch=found["ETag"],
                )
                if code != "PreconditionFailed":
                    return check(code is None, code)

        put(one, "count", b"0")
        at_once(add_one, range(40), 4)
        check(get(two, "count") == b"40", f"no update is lost: {get(two, 'count')}")

        def come_and_go(n):
            for _ in range(25):
                put(both[n % 2], f"x/y/{n}")
                check(
                    get(both[1 - n % 2], f"x/y/{n}") == b"x",
                    "a PUT outlasts the removal of its folders",
                )
                both[n % 2].delete_object(Bucket="ebb", Key=f"x/y/{n}")

        at_once(come_and_go, range(3))
        check(keys(one, Delimiter="/") == ["count", "lock", "d/"], keys(one, Delimiter="/"))

        upload, parts = Upload(two, "parts"), [random.randbytes(5 * MIB), b"end"]
        upload.part(1, parts[0], one)
        upload.part(2, parts[1], two)
        upload.complete(s3=one)
        check(get(one, "parts") == b"".join(parts), "an upload goes on at any gateway")
        upload = Upload(two, "lost")
        process.kill()
        process.wait()
        check(
            code_of(one.upload_part, **upload.names, PartNumber=1) == "NoSuchUpload",
            "an upload ends with its gateway",
        )
        pid = c.kill9("gateway")
        wait_for(
            "the controller to start the gateway",
            lambda: c.pid("gateway") != pid and (c.dir / "run/gateway.ready").exists(),
        )
        check(get(client(c), "d/f") == b"5", "the new gateway has the same address")


def uploads(s3, page=1000, **more):
    pages = s3.get_paginator("list_multipart_uploads").paginate(
        Bucket="ebb", **more, PaginationConfig={"PageSize": page}
    )
    return [
        entry.get("Prefix") or (entry["Key"], entry["UploadId"])
        for p in pages
        for entry in p.get("Uploads", []) + p.get("CommonPrefixes", [])
    ]


def test_each_gateway_lists_the_uploads_of_all():
    with cluster(nodes=1) as c, another_gateway(c) as (address, process):
        one, two = both = [client(c), client(c, f"http://{address}")]
        # A registry of container images keeps no id: it finds its upload by the key.
        Upload(two, "blob +&é").part(1, b"layer")
        found = uploads(one, Prefix="blob +&é")
        check(len(found) == 1, f"the other gateway's upload is missing: {found}")
        names = {"Bucket": "ebb", "Key": found[0][0], "UploadId": found[0][1]}
        parts = [{"PartNumber": 1, "ETag": one.list_parts(**names)["Parts"][0]["ETag"]}]
        one.complete_multipart_upload(**names, MultipartUpload={"Parts": parts})
        check(get(two, "blob +&é") == b"layer" and not uploads(one), "the upload has not ended")

        # The second gateway has more than it sends in one reply.
        made = at_once(lambda n: Upload(both[n % 10 > 0], f"d{n % 3}/{n % 7}"), range(300))
        wanted = sorted((u.names["Key"], u.names["UploadId"]) for u in made)
        for s3 in both:
            check(uploads(s3) == uploads(s3, 37) == wanted, "the listings differ")
            check(uploads(s3, 1, Delimiter="/") == ["d0/", "d1/", "d2/"], "the folders differ")
            check(uploads(s3, Prefix="d1") == [u for u in wanted if "d1" in u[0]], "the prefix")

        process.kill()
        process.wait()
        check(len(uploads(one)) == 30, "the uploads of a dead gateway have not ended")


def test_an_upload_is_exactly_its_listed_parts():
    with cluster(nodes=1) as c:
        m, s3 = c.mount(), client(c, signature_version="s3v4")
        a, b, longer = (random.randbytes(5 * MIB + n) for n in (1, 1, 2))
        (m / "copies").mkdir()
        os.setxattr(m / "copies", "user.ebb.replicas", b"2")
        for key, sent, listed in [
            ("again", [(1, a), (2, a), (3, b"end"), (2, b)], None),
            ("uneven", [(1, a), (2, longer), (3, b)], None),
            ("unlisted", [(1, a), (2, b), (3, b"end")], [1, 2]),
            ("copies/new/gaps", [(7, b"end"), (2, a)], None),
        ]:
            upload = Upload(s3, key)
            for number, body in sent:
                upload.part(number, body)
            check(not (m / key).exists(), "the file has no name yet")
            etag = upload.complete(listed)["ETag"]
            check(
                (m / key).read_bytes()
                == b"".join(dict(sent)[n] for n in listed or sorted(dict(sent))),
                key,
            )
            check(
                upload.complete(listed)["ETag"] == etag == head(s3, key)["ETag"],
                "a Complete may be sent again",
            )

        # A request for a part hangs, and goes on after the upload is complete.
        upload = Upload(s3, "late")
        url = urllib.parse.urlsplit(
            s3.generate_presigned_url("upload_part", upload.names | {"PartNumber": 1})
        )
        late = http.client.HTTPConnection(url.netloc, timeout=60)
        late.request(
            "PUT",
            f"{url.path}?{url.query}",
            headers={"Content-Length": "8", "Expect": "100-continue"},
        )
        check(b" 100 " in late.sock.recv(1024), "the gateway has given the part a place")
        upload.part(1, b"complete")
        upload.complete()
        late.send(b"too late")
        check(late.getresponse().status == 404, "a part after the Complete is refused")
        c.ebb("flush", "--wait")
        check(
            get(s3, "late") == b"complete" == (m / "late").read_bytes(),
            "a late part changes no published file",
        )


def expect(found: dict[str, tuple[object, object]]) -> None:
    """Checks pairs of a result and its wanted value, and names all that differ."""
    wrong = [f"{what}: {got}, not {want}" for what, (got, want) in found.items() if got != want]
    check(not wrong, "\n".join(wrong))


def send(method: str, url: str, body: bytes = b"") -> str | int:
    """Sends a presigned URL without headers. Returns the error's code, or else the status."""
    parts = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=60)
    connection.request(method, f"{parts.path}?{parts.query}", body)
    reply = connection.getresponse()
    code = re.search(rb"<Code>(.*?)</Code>", reply.read())
    connection.close()
    return code[1].decode() if code else reply.status


def presigned(c: Any, method: str, key: str, query: dict[str, str], session: str = "") -> str:
    """A URL of version 4 that has `query`. With a session token, a URL of version 2."""
    from botocore.auth import HmacV1QueryAuth, S3SigV4QueryAuth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    v = variables(c)
    request = AWSRequest(method, f"{v['AWS_ENDPOINT_URL']}/ebb/{key}", params=query)
    login = Credentials(v["AWS_ACCESS_KEY_ID"], v["AWS_SECRET_ACCESS_KEY"], session or None)
    signer = HmacV1QueryAuth(login) if session else S3SigV4QueryAuth(login, "s3", "us-east-1")
    signer.add_auth(request)
    return request.url


def test_the_parameters_of_a_presigned_url_count_as_headers() -> None:
    """SDKs move `x-amz-` headers into the URL: see `moveHeadersToQuery` in @smithy/signature-v4,
    and `HmacV1QueryAuth` in botocore. S3 ignores a checksum there (aws/aws-sdk-go-v2#2610)."""
    with cluster(nodes=1) as c:
        s3, found = client(c), {}

        def metadata(key: str) -> object:
            return code_of(s3.head_object, Key=key) or head(s3, key)["Metadata"]

        query = {"x-amz-meta-own": "a b+c", "x-amz-checksum-crc32": "AAAAAA=="}
        status = send("PUT", presigned(c, "PUT", "f", query), b"good")
        found["version 4"] = (status, metadata("f")), (200, {"own": "a b+c"})
        send("POST", presigned(c, "POST", "parts", {"uploads": "", "X-Amz-Meta-Own": "1"}))
        names = {"Bucket": "ebb", "Key": "parts"}
        names["UploadId"] = s3.list_multipart_uploads(Bucket="ebb")["Uploads"][0]["UploadId"]
        part = {"uploadId": names["UploadId"], "partNumber": "1"}
        etag = s3.upload_part(**names, PartNumber=1, Body=b"x")["ETag"]
        url = presigned(c, "GET", "parts", part | {"part": ""})
        found["GetPart"] = send("GET", url), "NotImplemented"
        url = presigned(c, "PUT", "parts", part | {"partNumber": "2", "x-amz-copy-source": "ebb/f"})
        found["the copy of a part"] = send("PUT", url), "NotImplemented"
        parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
        s3.complete_multipart_upload(**names, MultipartUpload=parts)
        found["an upload"] = metadata("parts"), {"own": "1"}
        for name, value in {
            "x-amz-server-side-encryption": "aws:kms",
            "x-amz-object-lock-legal-hold": "ON",
            "x-amz-write-offset-bytes": "4",
            "x-amz-copy-source": "ebb/parts",
            "uploadId": names["UploadId"],
            "partNumber": "1",
        }.items():
            found[name] = send("PUT", presigned(c, "PUT", "f", {name: value})), "NotImplemented"
        url = presigned(c, "PUT", "f", {"x-amz-meta-own": "a\nb"})
        found["a line break"] = send("PUT", url), "InvalidArgument"
        found["the object after refusals"] = get(s3, "f"), b"good"

        presign = client(c, signature_version="s3").generate_presigned_url
        url = presign("put_object", {"Bucket": "ebb", "Key": "old", "Metadata": {"own": "a b+c"}})
        found["version 2"] = (send("PUT", url), metadata("old")), (200, {"own": "a b+c"})
        for added in "x-amz-meta-added=1", "X-Amz-Copy-Source=ebb/f":
            found[f"an unsigned {added}"] = send("PUT", f"{url}&{added}"), "SignatureDoesNotMatch"
        # After a login, an SDK has a session token.
        found["a session token"] = send("GET", presigned(c, "GET", "f", {}, "5e55")), 200
        expect(found)


def test_a_call_succeeds_only_if_its_arguments_hold() -> None:
    """The comments name entries of AWS's API reference, as in botocore's service-2.json."""
    with cluster(nodes=1) as c:
        s3, found = client(c), {}
        # AWS's guide "How to perform conditional deletes". For a missing key S3 replies 404, as
        # measured in ministackorg/ministack#1475.
        etag = put(s3, "locks/a")
        codes = at_once(lambda _: code_of(s3.delete_object, Key="locks/a", IfMatch=etag), range(16))
        found["deletes with one etag"] = (codes.count(None), codes.count("NoSuchKey")), (1, 15)
        found["a plain delete"] = code_of(s3.delete_object, Key="locks/a"), None
        put(s3, "any")
        objects = [{"Key": key, "ETag": "*"} for key in ("any", "missing")]
        errors = s3.delete_objects(Bucket="ebb", Delete={"Objects": objects}).get("Errors", [])
        errors = [(error["Key"], error["Code"]) for error in errors]
        found["deletes of any etag"] = (errors, keys(s3)), ([("missing", "NoSuchKey")], [])

        # ListObjectsV2Request.Delimiter and ListObjectsRequest.Delimiter
        at_once(lambda key: put(s3, key), ["a/1", "a/2", "b/1"])
        for call, name in (s3.list_objects_v2, "StartAfter"), (s3.list_objects, "Marker"):
            for after in "a/", "a/1":
                page = call(Bucket="ebb", Delimiter="/", **{name: after})
                found[f"{name} {after}"] = page["CommonPrefixes"], [{"Prefix": "b/"}]
        found["inside"] = keys(s3, Prefix="a/", Delimiter="/", StartAfter="a/1"), ["a/2"]

        # CopyObjectRequest.MetadataDirective
        code = code_of(s3.copy_object, Key="c", CopySource="ebb/a/1", MetadataDirective="replace")
        found["an unknown directive"] = code, "InvalidArgument"
        # CreateBucketRequest.ObjectLockEnabledForBucket
        for is_locked, wanted in (True, "NotImplemented"), (False, None):
            code = code_of(s3.create_bucket, Bucket="new", ObjectLockEnabledForBucket=is_locked)
            found[f"a bucket with locks: {is_locked}"] = code, wanted
        # HeadBucketOutput.BucketRegion
        region = s3.head_bucket(Bucket="ebb").get("BucketRegion")
        found["the region"] = region, variables(c)["AWS_REGION"]

        # AbortMultipartUploadRequest.IfMatchInitiatedTime
        abort = functools.partial(code_of, s3.abort_multipart_upload, **Upload(s3, "u").names)
        begun = s3.list_multipart_uploads(Bucket="ebb")["Uploads"][0]["Initiated"]
        codes = [abort(IfMatchInitiatedTime=begun - datetime.timedelta(days)) for days in (1, 0)]
        found["aborts with a time"] = codes, ["PreconditionFailed", None]

        def complete(upload: Upload, listed: dict[str, str], **more: str) -> str | None:
            parts = {"Parts": [{"PartNumber": 1, "ETag": upload.etags[1]} | listed]}
            call = s3.complete_multipart_upload
            return code_of(call, **upload.names, MultipartUpload=parts, **more)

        # CompletedPart.ChecksumSHA1 and CompleteMultipartUploadRequest.ChecksumType
        for listed, more, wanted in [
            ({"ChecksumSHA1": "A" * 27 + "="}, {}, "InvalidPart"),
            ({}, {"ChecksumType": "FULL_OBJECT"}, "BadDigest"),
            ({}, {"ChecksumType": "COMPOSITE"}, None),
        ]:
            upload = Upload(s3, "u", ChecksumAlgorithm="CRC32")
            upload.part(1, b"x")
            found[f"a Complete with {listed | more}"] = complete(upload, listed, **more), wanted
        # CompleteMultipartUpload: the error NoSuchUpload
        upload = Upload(s3, "u")
        upload.part(1, bytes(5 * MIB))
        upload.part(2, b"end")
        upload.complete()
        found["a second Complete with other parts"] = complete(upload, {}), "NoSuchUpload"
        expect(found)


def test_a_put_in_a_write_through_directory_returns_when_the_bucket_has_it():
    with cluster(s3="any", nodes=1) as c:
        m, s3 = c.mount(), client(c)
        (m / "out").mkdir()
        os.setxattr(m / "out", "user.ebb.durability", b"through")
        put(s3, "elsewhere")
        put(s3, "out/new/f", b"text")
        check(
            c.s3.get("out/new/f") == b"text" and c.s3.get("elsewhere") is None,
            "only that PUT has waited",
        )
        upload = Upload(s3, "out/parts")
        upload.part(1, b"part")
        upload.complete()
        s3.delete_object(Bucket="ebb", Key="out/new/f")
        check(c.s3.get("out/parts") == b"part" and c.s3.get("out/new/f") is None, c.s3.keys())
        c.s3.front.rule = lambda r: (
            refuse(403, "AccessDenied") if r.op == "PUT" and r.key == "out/refused" else None
        )
        check(
            code_of(s3.put_object, Key="out/refused", Body=b"x") == "AccessDenied",
            "the bucket's refusal reaches the client",
        )
        c.s3.front.rule = None


@slow
def test_a_gateway_keeps_no_node_and_no_cluster_from_ending():
    with cluster(nodes=1) as c:
        s3 = client(c)
        put(s3, "f", b"text")
        get(s3, "f")
        upload = Upload(s3, "parts")
        upload.part(1, b"part")
        c.ebb("scale", "0", "--wait", timeout=60)
        check(keys(s3) == ["f"] and c.status()["desired_nodes"] == 0, "a listing needs no node")
        upload.complete()
        check(get(s3, "f") + get(s3, "parts") == b"textpart", "a GET brings a node back")
        Upload(s3, "unfinished").part(1, b"part")
        gateway, begun = c.pid("gateway"), time.monotonic()
        c.down(timeout=25)
        took = time.monotonic() - begun
        check(not harness.is_running(gateway), "the gateway ends with the cluster")
        c.up(gateway="")
        check(
            c.pid("gateway") is None and "--bucket" in c.ebb("env", ok=False).stderr,
            "a cluster may have no gateway",
        )
        return f"`ebb down` took {took:.1f} s"


@slow
def test_a_new_certificate_is_used_without_a_restart():
    import botocore.exceptions

    from access import NEW_CERTIFICATE, openssl

    with cluster(nodes=1) as c:
        d = c.dir.parent
        for name in ("old", "new"):
            openssl(
                *NEW_CERTIFICATE,
                "-subj",
                f"/CN={name}",
                "-keyout",
                d / f"{name}.key",
                "-out",
                d / f"{name}.crt",
                "-addext",
                "subjectAltName=IP:127.0.0.1",
            )
        (d / "crt").write_bytes((d / "old.crt").read_bytes())
        with another_gateway(c, certificate_file=d / "crt", private_key_file=d / "old.key") as (
            address,
            _,
        ):

            def works(name):
                with contextlib.suppress(botocore.exceptions.SSLError):
                    # Over TLS boto3 sends chunks, with the checksum in a trailer.
                    s3, data = (
                        client(c, f"https://{address}", verify=str(d / f"{name}.crt")),
                        random.randbytes(3 * MIB),
                    )
                    return put(s3, "f", data) == md5(data) and get(s3, "f") == data

            check(works("old") and not works("new"), "the first certificate")
            (d / "crt").write_bytes((d / "new.crt").read_bytes())
            wait_for(
                "a warning",
                lambda: (
                    check(works("old"), "half of a renewal changes nothing")
                    or "former certificate" in c.logs()
                ),
            )
            os.rename(d / "new.key", d / "old.key")
            wait_for("the new certificate", lambda: works("new"))
