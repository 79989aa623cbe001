"""`ebb up` finds a bucket as the AWS CLI does, and names a bad setting at once.

The stores are played by rules of the front, on MinIO.
"""

import contextlib
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time

from buckets import KEY
from front import refuse, reply
from harness import Skipped, check, cluster, slow, wait_for
from undo import refused

KEYS = f"aws_access_key_id = {KEY}\naws_secret_access_key = {KEY}\n"
ACCESS_POINT = "point-123456789012"
NO_KEYS = {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}


@contextlib.contextmanager
def stopped_cluster():
    """Its servers have a home of their own, and no way to another machine."""
    with cluster(start=False, nodes=1) as c:
        home = c.dir.parent / "home"
        (home / ".aws").mkdir(parents=True)
        c.extra_env = {"MINIO_DOMAIN": "store.test"}
        c.use_s3("minio", ms=0)
        c.extra_env |= {
            "HOME": str(home),
            "AWS_EC2_METADATA_DISABLED": "true",
            **dict.fromkeys(["HTTPS_PROXY", "https_proxy"], "http://127.0.0.1:1"),
            **dict.fromkeys(["NO_PROXY", "no_proxy"], "127.0.0.1"),
        }
        yield c, home / ".aws"


def up(c, *options, bucket="s3://ebb", host=None, ok=True):
    """With a `host`, the servers get an /etc/hosts of their own."""
    endpoint, inside = c.s3.front.url, []
    if host:
        if subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode:
            raise Skipped("no mount namespace can be made")
        endpoint, hosts = endpoint.replace("127.0.0.1", host), c.dir.parent / "hosts"
        hosts.write_text(f"127.0.0.1 {host} ebb.{host} {ACCESS_POINT}.{host}\n")
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        inside = ["unshare", "--mount", "sh", "-c", script, hosts]
    options = ["--size", "512MiB", "--bucket", bucket, "--s3-endpoint", endpoint, *options]
    return c.ebb("up", "--detach", "--nodes", 1, *options, ok=ok, timeout=100, inside=inside)


def check_upload(c, store, path, key=None):
    """The file is too large for the metadata plane, so a data node uploads it."""
    file = c.dir.parent / "file"
    file.write_bytes(os.urandom(100_000))
    c.ebb("cp", file, f"ebb:/{path}")
    c.ebb("flush", "--wait")
    check(store.get(key or path) == file.read_bytes(), f"the bucket lacks {path}")


def forget_cluster(c):
    c.down()
    shutil.rmtree(c.dir)
    c.s3.front.forget()


def signed_for(request):
    return request.headers["authorization"].split("/")[2]


def play_region(request):
    """AWS's reply for a bucket in eu-west-1: "Redirection" in the S3 User Guide, and
    `S3RegionRedirectorv2` in botocore."""
    if signed_for(request) != "eu-west-1":
        error = b"<Error><Code>PermanentRedirect</Code></Error>"
        return reply(301, error, {"x-amz-bucket-region": "eu-west-1"})


def check_only_first_listing(front, is_misdirected):
    """A slow listing is sent twice. A data node sends none."""
    wrong = [(r.op, r.query.get("max-keys")) for r in front.requests if is_misdirected(r)]
    check(set(wrong) == {("LIST", "1")}, f"these were sent to the wrong address: {wrong}")


def test_the_region_is_found_and_the_nodes_are_told():
    with stopped_cluster() as (c, _):
        front, other = c.s3.front, c.s3.another_bucket("other")
        front.rule = other.front.rule = play_region
        up(c)
        check_upload(c, c.s3, "a")
        add = ["bucket", "add", "/other", "s3://other", "--endpoint", other.front.url]
        c.ebb(*add, "--region", "us-west-2")
        c.ebb(*add, "--region", "us-west-2")
        check_upload(c, other, "other/b", "b")
        for each in front, other.front:
            check_only_first_listing(each, lambda r: r.status == 301)
        refused(up(c, "--region", "eu-west-1", ok=False), 2, "another region", "down --keep")
        forget_cluster(c)
        up(c, "--region", "eu-west-1")
        check(all(r.status != 301 for r in front.requests), "--region is not the first try")
        forget_cluster(c)
        # The endpoint of one region redirects whatever the signature says.
        front.rule = lambda _: reply(301, b"", {"x-amz-bucket-region": "ap-south-1"})
        refused(up(c, ok=False), 4, "in the region ap-south-1", "endpoint")


def is_path_style(request):
    return request.headers["host"].count(".") == 1


@slow
def test_the_addressing_style_is_that_of_the_profile_or_of_the_store():
    with stopped_cluster() as (c, aws):
        front = c.s3.front
        # CoreWeave's documentation names this refusal.
        front.rule = lambda r: is_path_style(r) and refuse(400, "PathStyleRequestNotAllowed")
        up(c, host="store.test")
        check_upload(c, c.s3, "a")
        check_only_first_listing(front, is_path_style)
        forget_cluster(c)
        (aws / "config").write_text("[default]\ns3 =\n  addressing_style = virtual\n")
        up(c, host="store.test")
        check(not any(map(is_path_style, front.requests)), "the profile's style is ignored")
        forget_cluster(c)
        good = dict(c.extra_env)
        c.extra_env["AWS_SECRET_ACCESS_KEY"] = "wrong"
        refused(up(c, host="store.test", ok=False), 4, "SignatureDoesNotMatch")
        check(not any(map(is_path_style, front.requests)), "a wrong key has changed the style")
        c.extra_env = good
        front.forget()
        # Under this name, MinIO knows no buckets' names as hosts.
        front.rule = None
        up(c, host="plain.test")
        check_upload(c, c.s3, "b")
        check_only_first_listing(front, lambda r: not is_path_style(r))


@slow
def test_an_access_point_stands_for_a_bucket():
    """The S3 API Reference has the host's name under "Bucket", and the form of a copy's source
    under `x-amz-copy-source`."""
    arn, name = "arn:aws:s3:eu-west-1:123456789012:accesspoint/point", ACCESS_POINT
    with stopped_cluster() as (c, _):
        point = c.s3.another_bucket(name)
        rights = {"Effect": "Allow", "Principal": "*", "Action": "s3:*"}
        rights["Resource"] = [f"arn:aws:s3:::{name}", f"arn:aws:s3:::{name}/*"]
        policy = json.dumps({"Version": "2012-10-17", "Statement": [rights]})
        point.boto.put_bucket_policy(Bucket=name, Policy=policy)

        def play_access_point(request):
            source = request.headers.get("x-amz-copy-source", f"{arn}/object/")
            if signed_for(request) != "eu-west-1" or not source.startswith(f"{arn}/object/"):
                return refuse(400, "InvalidArgument")
            unsigned = re.sub(rb"(?i)authorization: .*\n", b"", request.head)
            request.head = unsigned.replace(f"{arn}/object".encode(), name.encode())

        c.s3.front.rule = play_access_point
        up(c, bucket=f"s3://{arn}/prefix", host="store.test")
        check_upload(c, point, "a", "prefix/a")
        gateway = json.loads(c.ebb("env", "--json").stdout)
        listed = subprocess.run(
            ["s5cmd", "ls", "s3://point/prefix/"], env=os.environ | gateway, capture_output=True
        )
        check(listed.stdout.endswith(b" a\n"), f"the gateway lacks the access point: {listed}")
        c.ebb("mv", "/a", "/b")
        c.ebb("flush", "--wait")
        check(point.keys("prefix/b") and not point.keys("prefix/a"), point.keys())


@slow
def test_a_requester_pays_only_with_the_option():
    """The S3 User Guide on Requester Pays: a request without the header gets 403."""

    def pays(request):
        return request.headers.get("x-amz-request-payer") == "requester"

    with stopped_cluster() as (c, _):
        front, other = c.s3.front, c.s3.another_bucket("other")
        front.rule = lambda r: None if pays(r) else refuse(403, "AccessDenied")
        refused(up(c, ok=False), 4, "--requester-pays")
        check(not any(map(pays, front.requests)), "the user was billed without the option")
        up(c, "--requester-pays")
        check_upload(c, c.s3, "a")
        c.ebb("bucket", "add", "/other", "s3://other", "--endpoint", other.front.url)
        check_upload(c, other, "other/b", "b")
        check(not any(map(pays, other.front.requests)), "an added bucket inherits the option")
        where = "--bucket", "s3://ebb", "--s3-endpoint", front.url
        said = c.ebb("doctor", *where, "--requester-pays", ok=False).stdout
        check("they may list" in said, said)
        c.down()
        refused(up(c, "--requester-pays=false", ok=False), 4, "--requester-pays")


def write_cached_token(path, token):
    path.parent.mkdir(parents=True)
    path.with_suffix(".json").write_text(json.dumps(token))


@slow
def test_a_profile_goes_before_the_variables_and_may_be_a_login():
    """The files are those of `sso/cache.rs` and `login/cache.rs` in the crate aws-config."""
    with stopped_cluster() as (c, aws):
        session, never = "arn:aws:iam::123456789012:user/ada", "2100-01-01T00:00:00Z"
        (aws / "config").write_text(
            "[profile sso]\nsso_session = work\nsso_account_id = 1\nsso_role_name = r\n"
            "[sso-session work]\nsso_region = us-east-1\nsso_start_url = http://127.0.0.1:1\n"
            f"[profile login]\nlogin_session = {session}\nregion = eu-north-1\n"
        )
        token = {"accessToken": "of-sso", "expiresAt": never}
        write_cached_token(aws / "sso/cache" / hashlib.sha1(b"work").hexdigest(), token)
        keys = {"accessKeyId": KEY, "secretAccessKey": KEY, "sessionToken": ""}
        token = dict.fromkeys(["refreshToken", "idToken", "clientId", "dpopKey"], "x")
        token["accessToken"] = keys | {"accountId": "123456789012", "expiresAt": never}
        token["tokenType"] = "aws_sigv4"
        write_cached_token(
            aws / "login/cache" / hashlib.sha256(session.encode()).hexdigest(), token
        )
        portal, other = c.s3.another_bucket("portal").front, c.s3.another_bucket("other")
        role = json.dumps({"roleCredentials": keys | {"expiration": 4_000_000_000_000}}).encode()
        portal.rule = lambda r: r.headers["x-amz-sso_bearer_token"] == "of-sso" and reply(200, role)
        c.extra_env |= {"AWS_ENDPOINT_URL_SSO": portal.url, "AWS_SECRET_ACCESS_KEY": "wrong"}
        c.extra_env["AWS_REGION"] = ""
        refused(up(c, "--profile", "typo", ok=False), 4, "no profile 'typo'")
        up(c, "--profile", "sso")
        check_upload(c, c.s3, "a")
        add = ["bucket", "add", "/other", "s3://other", "--endpoint", other.front.url]
        c.ebb(*add, "--profile", "login")
        check_upload(c, other, "other/b", "b")
        check(set(map(signed_for, other.front.requests)) == {"eu-north-1"}, "not its region")
        c.down()
        refused(up(c, "--profile", "none", ok=False), 4, "SignatureDoesNotMatch")


@slow
def test_white_space_is_dropped_and_other_bad_settings_are_named():
    with stopped_cluster() as (c, aws):
        good = dict(c.extra_env)
        for variables, file, *words in [
            ({"AWS_ACCESS_KEY_ID": "two\nlines"}, "", "AWS_ACCESS_KEY_ID has", "position 4"),
            ({"AWS_ACCESS_KEY_ID": "\udcff"}, "", "AWS_ACCESS_KEY_ID is not UTF-8"),
            ({"AWS_SECRET_ACCESS_KEY": "hush\thush"}, "", "AWS_SECRET_ACCESS_KEY has"),
            ({"AWS_SECRET_ACCESS_KEY": ""}, f"[default]\n{KEYS}", "AWS_SECRET_ACCESS_KEY is not"),
            ({"AWS_SESSION_TOKEN": "hush\u200b"}, "", "AWS_SESSION_TOKEN has"),
            ({"AWS_REGION": "EU (Ireland)"}, "", "AWS_REGION has"),
            ({"AWS_EXECUTION_ENV": "X\r\n"}, "", "AWS_EXECUTION_ENV has"),
            (NO_KEYS, "[default]\naws_access_key_id: hush\n", ".aws/credentials on line 2"),
            (NO_KEYS, f"\ufeff[default]\n{KEYS}", ".aws/credentials on line 1"),
            (NO_KEYS, f"[default]\n{KEYS}aws_session_token = a\n hush", "aws_session_token has"),
        ]:
            c.extra_env = good | variables
            (aws / "credentials").write_text(file)
            said = up(c, ok=False)
            refused(said, 4, *words)
            check("hush" not in said.stderr, f"the error has a secret: {said.stderr}")
        check(not c.s3.front.requests, "a request was sent with a bad setting")
        names = "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"
        c.extra_env = good | dict.fromkeys(names, f" {KEY}\r\n")
        c.extra_env |= {"AWS_REGION": "us-east-1\n", "AWS_SESSION_TOKEN": "\n"}
        c.extra_env |= {"AWS_MAX_ATTEMPTS": "0", "AWS_RETRY_MODE": "legacy"}
        c.extra_env["AWS_USE_FIPS_ENDPOINT"] = "true"
        up(c)
        check_upload(c, c.s3, "a")


@slow
def test_a_second_start_says_how_the_servers_get_new_credentials():
    with stopped_cluster() as (c, _):
        good, file = dict(c.extra_env), c.dir.parent / "file"
        file.write_bytes(os.urandom(100_000))
        c.up()
        check("down --keep" not in c.up().stderr, "the same credentials are called new")
        c.ebb("cp", file, "ebb:/a")
        c.down("--keep")
        c.extra_env = good | NO_KEYS
        c.up()
        wait_for("the cure in the status", lambda: "down --keep" in " ".join(c.warnings()))
        c.extra_env = good
        said = c.up().stderr
        check("AWS_ACCESS_KEY_ID" in said and "`ebb down --keep`, then `ebb up`" in said, said)
        c.down("--keep")
        c.up()
        c.ebb("flush", "--wait")
        check(c.s3.get("a") == file.read_bytes(), "the cure has lost the file")


@slow
def test_a_start_names_a_server_that_keeps_dying():
    with stopped_cluster() as (c, _):
        lock = threading.Lock()

        def crash(_):
            with lock, contextlib.suppress(OSError):
                os.kill(c.pid("meta"), signal.SIGABRT)
            return refuse(503, "SlowDown")

        c.s3.front.rule = crash
        began = time.monotonic()
        refused(up(c, ok=False), 1, "meta does not start", "3 times, of SIGABRT", "meta.log")
        print(f"the error came after {time.monotonic() - began:.1f} s")
