"""Real S3 servers for the tests: MinIO, SeaweedFS or our own, each behind a front (`front.py`).

    with cluster(s3="minio") as c:           # started, on the bucket `ebb`, 25 ms away
        c.s3.put("a", b"text")               # as another program; `c.s3.boto` can do the rest
        c.s3.front.rule = ...                # faults
        c.s3.front.seen("HEAD")              # the cluster's requests
        data = c.s3.another_bucket("data")   # with the same methods, and a front of its own

    with cluster(start=False, s3="minio") as c:
        c.extra_env |= c.s3.key_with(policy)
        c.up()

`s3="any"` takes the server that `run.py` has chosen: use it unless the test needs MinIO's keys and
policies. A test whose server isn't installed is skipped.
"""

import contextlib
import copy
import functools
import http.client
import json
import shutil
import socket
import subprocess
import warnings

import harness
from front import Front

KEY = "far-away-key"
BUCKET = "ebb"
PROGRAMS = {"minio": "minio", "seaweedfs": "weed", "ebb": None}


def is_installed(kind):
    return PROGRAMS[kind] is None or shutil.which(PROGRAMS[kind]) is not None


def is_minio_ready(port):
    """MinIO listens before it serves. boto3 would repeat its request after pauses of seconds."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as server:
        server.request("GET", "/minio/health/cluster")
        return server.getresponse().status == 200


def drop_expect(request):
    request.headers.pop("Expect", None)


class S3:
    """An S3 server, and one of its buckets. The caller ends `process`."""

    def __init__(self, kind, directory, env, ms=25, certificates=None):
        """With a folder of `certificates`, MinIO speaks TLS, and only `url` works."""
        if not is_installed(kind):
            raise harness.Skipped(f"{PROGRAMS[kind]} is not installed")
        self.kind, self.dir, port = kind, directory, harness.free_port()
        self.url = f"{'https' if certificates else 'http'}://127.0.0.1:{port}"
        directory.mkdir()
        env = dict(
            env,
            MINIO_ROOT_USER=KEY,
            MINIO_ROOT_PASSWORD=KEY,
            MINIO_UPDATE="off",
            MINIO_BROWSER="off",
            AWS_ACCESS_KEY_ID=KEY,
            AWS_SECRET_ACCESS_KEY=KEY,
        )
        with open(directory / "log", "w") as log:
            self.process = subprocess.Popen(
                self.command(port, certificates),
                env=env,
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
            )
        self.bucket, self.front = BUCKET, Front(port, ms)
        # For the cluster. Other tools don't pass the front.
        self.env = {
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": KEY,
            "AWS_REGION": "us-east-1",
            "S3_ENDPOINT_URL": self.url,
        }
        harness.wait_for(f"{kind} to make a bucket", lambda: self.has_bucket(port), 120)

    def command(self, port, certificates):
        data = self.dir / "data"
        data.mkdir()
        if self.kind == "minio":
            return [
                "minio",
                "server",
                "--quiet",
                "--address",
                f"127.0.0.1:{port}",
                "--certs-dir",
                certificates or self.dir / "certificates",
                data,
            ]
        if self.kind == "seaweedfs":
            servers = ("master", "volume", "filer")
            ports = [f"{s}.{p}" for s in servers for p in ("port", "port.grpc")] + ["s3.port.grpc"]
            return [
                "weed",
                "server",
                f"-dir={data}",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
                "-master.telemetry=false",
                "-master.volumeSizeLimitMB=256",
                "-volume.max=40",
                "-s3",
                f"-s3.port={port}",
                "-s3.port.iceberg=0",
                *(f"-{name}={harness.free_port()}" for name in ports),
            ]
        config = self.dir / "s3.toml"
        config.write_text(
            f'[server]\ndir = "{data}"\nlisten = "127.0.0.1:{port}"\n'
            f'access_key = "{KEY}"\nsecret_key = "{KEY}"\n'
        )
        return [harness.EBB, "serve", "s3", "--config", config]

    def has_bucket(self, port):
        import botocore.exceptions

        harness.check(self.process.poll() is None, (self.dir / "log").read_text()[-2000:])
        with contextlib.suppress(OSError, botocore.exceptions.ClientError):
            socket.create_connection(("127.0.0.1", port), 1).close()
            if self.kind == "minio" and self.url.startswith("http:") and not is_minio_ready(port):
                return None
            made = self.boto.create_bucket(Bucket=BUCKET)
            if self.kind == "seaweedfs":
                # Its first PUT may take longer than `ebb up` waits, and others fail meanwhile.
                self.boto.put_object(Bucket=BUCKET, Key="first", Body=b"x")
                self.boto.delete_object(Bucket=BUCKET, Key="first")
            return made

    def client(self, service):
        import boto3
        import botocore.config

        warnings.filterwarnings("ignore", "Unverified HTTPS request")
        config = botocore.config.Config(proxies={}, request_checksum_calculation="when_required")
        return boto3.client(
            service,
            endpoint_url=self.url,
            region_name="us-east-1",
            verify=False,
            aws_access_key_id=KEY,
            aws_secret_access_key=KEY,
            config=config,
        )

    @functools.cached_property
    def boto(self):
        """A boto3 client with all rights."""
        client = self.client("s3")
        # After an empty PUT with this header, boto3 waits a minute for the next reply.
        client.meta.events.register("before-send.s3", lambda request, **_: drop_expect(request))
        return client

    @property
    def options(self):
        """The options of `ebb up` for this bucket."""
        return {"bucket": f"s3://{self.bucket}", "s3_endpoint": self.front.url}

    def another_bucket(self, name):
        self.boto.create_bucket(Bucket=name)
        other = copy.copy(self)
        other.bucket, other.front = name, Front(self.front.server_port, self.front.ms)
        return other

    def put(self, key, body=b"x", **more):
        return self.boto.put_object(Bucket=self.bucket, Key=key, Body=body, **more)

    def get(self, key):
        """The bytes of an object, or None."""
        with contextlib.suppress(self.boto.exceptions.NoSuchKey):
            return self.boto.get_object(Bucket=self.bucket, Key=key)["Body"].read()

    def keys(self, prefix=""):
        listing = self.boto.get_paginator("list_objects_v2")
        pages = listing.paginate(Bucket=self.bucket, Prefix=prefix)
        return [found["Key"] for page in pages for found in page.get("Contents", [])]

    def key_with(self, policy):
        """The variables of a temporary key with this policy, a text or a list of statements."""
        if not isinstance(policy, str):
            policy = json.dumps({"Version": "2012-10-17", "Statement": policy})
        key = self.client("sts").assume_role(
            RoleArn="arn:aws:iam::0:role/of-a-test", RoleSessionName="test", Policy=policy
        )["Credentials"]
        return {
            "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
            "AWS_SESSION_TOKEN": key["SessionToken"],
            "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
        }
