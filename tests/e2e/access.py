"""The access that people have to a bucket: few rights, none, keys that expire (docs/run/BUCKETS.md)."""

import base64
import errno
import http.server
import importlib.util
import json
import os
import subprocess
import threading
import time
from pathlib import Path

from emulators import pose_as
from front import refuse
from harness import Cluster, Failure, Skipped, check, cluster, slow, time_limit, wait_for

PAGE = Path(__file__).parents[2] / "docs/run/BUCKETS.md"
PREFIX = "some/prefix/"
ALL = ["arn:aws:s3:::*"]
MIB = 1 << 20
# An empty variable counts as one that isn't set.
NO_KEY = {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": "", "AWS_EC2_METADATA_DISABLED": "true"}


def smallest_policy():
    """The text on the page, for the bucket of the tests."""
    return PAGE.read_text().split("```json\n")[1].split("```")[0].replace("my-bucket", "ebb")


def allow(*actions):
    return [{"Effect": "Allow", "Action": list(actions), "Resource": ALL}]


def without_key(c):
    """Takes the key out of the environment. Returns the profile files, which don't exist yet."""
    files = c.dir.parent / "credentials", c.dir.parent / "config"
    c.extra_env |= NO_KEY | {
        "AWS_SHARED_CREDENTIALS_FILE": str(files[0]),
        "AWS_CONFIG_FILE": str(files[1]),
    }
    return files


def fails(code, what, call):
    try:
        call()
    except OSError as e:
        return check(e.errno == code, f"{what}: {e}")
    raise Failure(f"{what} succeeds")


def replace(path, text):
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").rename(path)


def test_read_only_clusters_read_beside_a_writer_and_write_nothing():
    """One has a key that may only read, and one has none. Jobs work in them."""
    with cluster(start=False, s3="minio", nodes=1) as c:
        c.s3.put("set/a", b"text")
        c.s3.put(
            ".ebb/owner",
            owner := json.dumps(
                {
                    "cluster": "0" * 31 + "7",
                    "incarnation": 1,
                    "n": 1,
                    "asleep": False,
                    "writer": "7",
                    "renewed_ms": int(time.time() * 1000),
                }
            ).encode(),
        )
        reading = allow("s3:GetObject", "s3:ListBucket")
        c.extra_env |= c.s3.key_with(reading)
        said = c.up(ok=False)
        check(said.returncode == 4 and "--read-only" in said.stderr, f"the option: {said.stderr}")
        c.s3.front.forget()
        c.up(read_only=True)
        m = c.mount()
        a = m / "set/a"
        check(a.read_text() == "text", "the file is read")
        for what, call in {
            "create": lambda: (m / "new").touch(),
            "write": lambda: a.open("r+"),
            "append": lambda: a.open("a"),
            "truncate": lambda: os.truncate(a, 0),
            "chmod": lambda: a.chmod(0o600),
            "unlink": a.unlink,
            "mkdir": (m / "d").mkdir,
            "rename": lambda: a.rename(m / "b"),
            "link": lambda: os.link(a, m / "b"),
            "symlink": lambda: os.symlink("a", m / "b"),
            "setxattr": lambda: os.setxattr(a, "user.a", b"1"),
            "O_TMPFILE": lambda: os.open(m, os.O_TMPFILE | os.O_WRONLY),
        }.items():
            fails(errno.EROFS, what, call)
        work = f"""cd "$EBB_JOB"; mkdir d; for i in $(seq 30); do cp {a} d/$i; done
                   echo more >> d/1; mv d/1 b; rm -r d; cat b; ! cp b {m}/b"""
        check(c.ebb("job", "run", "--", "sh", "-ec", work).stdout == "textmore\n", "a job works")
        c.ebb("flush", "--wait")
        status = c.status()
        check(
            status["read_only"] and all("is slow: " in w for w in status["warnings"]),
            f"no warning: {status['warnings']}",
        )

        public = [
            reading[0]
            | {"Principal": {"AWS": ["*"]}, "Resource": ["arn:aws:s3:::ebb", "arn:aws:s3:::ebb/*"]}
        ]
        c.s3.boto.put_bucket_policy(
            Bucket="ebb", Policy=json.dumps({"Version": "2012-10-17", "Statement": public})
        )
        other = Cluster(c.dir.parent / "other", **c.up_options)
        other.extra_env = dict(c.s3.env)
        without_key(other)
        try:
            said = other.up(ok=False).stderr
            check("--read-only" in said, f"without a key the option is named, too: {said}")
            other.up(read_only=True)
            check(other.ebb("cat", "/set/a").stdout == "text", "a public bucket needs no key")
            other.down()
            # MinIO answers 403, as the instance metadata service of a sandbox does.
            imds = {"DISABLED": "false", "SERVICE_ENDPOINT": c.s3.url}
            other.extra_env |= {f"AWS_EC2_METADATA_{name}": v for name, v in imds.items()}
            other.up(read_only=True)
            other.down()
        finally:
            other.destroy()
        c.s3.put("set/a", b"changed")
        wait_for("the new object", lambda: c.ebb("cat", "/set/a", ok=False).stdout == "changed")
        c.check_sound()
        c.down()
        changes = [r for r in c.s3.front.requests if r.changes]
        check(not changes and c.s3.get(".ebb/owner") == owner, f"nothing is written: {changes}")


@slow
def test_a_read_only_cluster_with_shards_survives_zero_nodes_and_restarts():
    """A job that outgrows the nodes gets ENOSPC, and the cluster goes on."""
    with cluster(start=False, s3="any", nodes=1, size="256MiB", meta=3, meta_shards=2) as c:
        for i in range(4):
            c.s3.put(f"d{i}/a", b"text")
        c.up(read_only=True)
        m = c.mount()
        for i in range(4):
            fails(errno.EROFS, "rename", lambda: (m / f"d{i}/a").rename(m / f"d{(i + 1) % 4}/b"))
        fill = 'dd if=/dev/zero of="$EBB_JOB/f" bs=1M count=300 oflag=sync'
        said = c.ebb("job", "run", "--", "sh", "-c", fill, ok=False).stderr
        check("No space left" in said, f"a job that doesn't fit is told so: {said}")
        c.ebb("scale", "0", "--wait")
        check((m / "d0/a").read_text() == "text", "a read brings a node back")
        for how in (["--keep"], []):
            c.down(*how)
            c.up()
            check(c.ebb("cat", "/d1/a").stdout == "text", "the file is read after a restart")
            check(c.ebb("rm", "/d1/a", ok=False).returncode == 1, "the cluster stays read-only")
        check(not [r for r in c.s3.front.requests if r.changes], "nothing is written")


def test_the_policy_on_the_page_is_enough():
    """With exactly that text. As AWS may do, the front answers 403 for a missing key."""
    with cluster(start=False, s3="minio", nodes=1, bucket=f"s3://ebb/{PREFIX}") as c:
        c.s3.put(f"{PREFIX}theirs/a", b"text", Tagging="team=a")
        c.extra_env |= c.s3.key_with(smallest_policy())
        c.s3.front.rule = lambda r: (
            refuse(403, "AccessDenied")
            if r.op == "HEAD" and r.key.endswith("owner") and not c.s3.keys(r.key)
            else None
        )
        said = c.up().stdout
        check("credentials" not in said, f"no right is missed: {said}")
        m, big = c.mount(), os.urandom(17 * MIB)
        (m / "big").write_bytes(big)
        (m / "gone").write_text("1")
        with (m / "theirs/a").open("a") as file:
            file.write(" more")
        c.ebb("flush", "--wait")
        (m / "gone").unlink()
        (m / "big").rename(m / "theirs/big")
        (m / "theirs").rename(m / "ours")
        c.down()
        files = [k for k in c.s3.keys() if ".ebb/" not in k and not k.endswith("/")]
        check(files == [f"{PREFIX}ours/a", f"{PREFIX}ours/big"], f"the bucket is the tree: {files}")
        check(c.s3.get(files[0]) == b"text more" and c.s3.get(files[1]) == big, "the bytes")
        tags = c.s3.boto.get_object_tagging(Bucket="ebb", Key=files[0])["TagSet"]
        check(tags == [{"Key": "team", "Value": "a"}], f"the tags stay: {tags}")


@slow
def test_a_key_that_may_not_delete_starts_and_names_the_missing_rights():
    with cluster(start=False, s3="minio", nodes=1) as c:
        c.s3.put("theirs/a", b"text")
        c.extra_env |= c.s3.key_with(allow("s3:ListBucket", "s3:GetObject", "s3:PutObject"))
        said = c.up().stdout
        check("s3:DeleteObject" in said and "s3:AbortMultipartUpload" in said, f"rights: {said}")
        check("s3:GetObjectTagging" in said, f"tags are at risk: {said}")
        m = c.mount()
        fails(errno.EPERM, "unlink", (m / "theirs/a").unlink)
        fails(errno.EPERM, "rename", lambda: (m / "theirs/a").rename(m / "b"))
        fails(errno.EPERM, "rename of a directory", lambda: (m / "theirs").rename(m / "b"))
        check("s3:DeleteObject" in c.ebb("rm", "/theirs/a", ok=False).stderr, "rm names the right")
        # As an editor saves a file.
        (m / "draft").write_text("saved")
        (m / "draft").rename(m / "theirs/a")
        fails(errno.EPERM, "rename of a changed directory", lambda: (m / "theirs").rename(m / "b"))
        fails(errno.EPERM, "unlink of the new file", (m / "theirs/a").unlink)
        (m / "new").mkdir()
        (m / "new/f").write_text("1")
        (m / "new").rename(m / "newer")
        (m / "scratch").write_text("1")
        (m / "scratch").unlink()
        c.down("--timeout", time_limit(20))
        check(c.s3.get("theirs/a") == b"saved", "a file is replaced")
        before = c.s3.keys()
        c.up()
        check(c.s3.keys() == before, "a start leaves no more objects behind")


@slow
def test_new_objects_get_the_encryption_and_the_storage_class():
    """Small, large and renamed ones. A value that S3 refuses fails the start."""
    with cluster(start=False, nodes=1) as c:
        c.extra_env["MINIO_KMS_SECRET_KEY"] = "ours:" + base64.b64encode(bytes(32)).decode()
        c.use_s3("minio")
        said = c.up(ok=False, storage_class="COLD_CELLAR")
        check(said.returncode == 4 and "--storage-class" in said.stderr, f"a typo: {said.stderr}")
        class_ = "REDUCED_REDUNDANCY"
        for sse, more in (("aws:kms", {"sse_kms_key_id": "ours"}), ("AES256", {})):
            d = sse.replace(":", "-")
            c.s3.put(f"{d}/theirs", b"text")
            c.up(sse=sse, storage_class=class_, **more)
            m = c.mount() / d
            wanted = {"small": b"1", "big": os.urandom(17 * MIB)}
            for name, data in wanted.items():
                (m / name).write_bytes(data)
            (m / "theirs").rename(m / "moved")
            c.ebb("flush", "--wait")
            c.ebb("evict", "/")
            for name, data in (wanted | {"moved": b"text"}).items():
                check(c.ebb("stat", f"/{d}/{name}") and (m / name).read_bytes() == data, name)
                head = c.s3.boto.head_object(Bucket="ebb", Key=f"{d}/{name}")
                found = head.get("ServerSideEncryption"), head.get("StorageClass")
                check(found == (sse, class_), f"{name}: {found}")
                check(head.get("SSEKMSKeyId", "").endswith(more.get("sse_kms_key_id", "")), "key")
            check(sorted(os.listdir(m)) == ["big", "moved", "small"], "there is no conflict")
            owner = c.s3.boto.head_object(Bucket="ebb", Key=".ebb/owner")
            check(owner.get("StorageClass") != class_, "the owner object has the usual class")
            check(c.up(ok=False, sse="none").returncode == 2, "running servers can't change it")
            c.down()


NEW_CERTIFICATE = ["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


def openssl(*args, data=None):
    return subprocess.run(
        ["openssl", *map(str, args)], input=data, capture_output=True, check=True
    ).stdout


@slow
def test_a_private_authority_is_trusted_if_the_bundle_names_it():
    with cluster(start=False, nodes=1) as c:
        d = c.dir.parent / "certificates"
        d.mkdir()
        new = NEW_CERTIFICATE
        openssl(*new, "-subj", "/CN=authority", "-keyout", d / "ca.key", "-out", d / "ca.pem")
        openssl(
            *new,
            "-subj",
            "/CN=server",
            "-keyout",
            d / "private.key",
            "-out",
            d / "public.crt",
            "-CA",
            d / "ca.pem",
            "-CAkey",
            d / "ca.key",
            "-addext",
            "subjectAltName=IP:127.0.0.1",
            "-addext",
            "basicConstraints=CA:FALSE",
        )
        c.use_s3("minio", certificates=d)
        c.up_options["s3_endpoint"] = c.s3.url
        c.extra_env |= {"NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
        c.s3.put("a", b"text")
        for bundle in ("", d / "missing.pem", d / "ca.key"):
            c.extra_env["AWS_CA_BUNDLE"] = str(bundle)
            said = c.up(ok=False).stderr
            check("TLS" in said and str(bundle) in said, f"{bundle}: {said}")
        c.extra_env["AWS_CA_BUNDLE"] = str(d / "ca.pem")
        c.up()
        check(c.ebb("cat", "/a").stdout == "text", "the data node reads over TLS")


@slow
def test_a_self_signed_certificate_is_trusted_if_it_is_in_the_bundle_and_names_the_server():
    with cluster(start=False, nodes=1) as c:
        d = c.dir.parent / "certificates"
        d.mkdir()
        for key, certificate in (("private.key", "public.crt"), ("other.key", "other.crt")):
            openssl(
                *NEW_CERTIFICATE,
                "-subj",
                "/CN=server",
                "-keyout",
                d / key,
                "-out",
                d / certificate,
                "-addext",
                "subjectAltName=IP:127.0.0.1",
            )
        c.use_s3("minio", certificates=d)
        c.extra_env |= dict.fromkeys(("NO_PROXY", "no_proxy"), "127.0.0.1,localhost")
        by_name = c.s3.url.replace("127.0.0.1", "localhost")
        for bundle, url in (("other.crt", c.s3.url), ("public.crt", by_name)):
            c.extra_env["AWS_CA_BUNDLE"] = str(d / bundle)
            said = c.up(ok=False, s3_endpoint=url).stderr
            check("invalid peer certificate" in said, f"{bundle} for {url}: {said}")
        c.up(s3_endpoint=c.s3.url)
        m, big = c.mount(), os.urandom(17 * MIB)
        (m / "big").write_bytes(big)
        c.ebb("flush", "--wait")
        c.ebb("evict", "/")
        c.ebb("cp", "ebb:/big", d / "back")
        check((d / "back").read_bytes() == big == c.s3.get("big"), "data goes both ways")


@slow
def test_s3_is_reached_through_a_proxy_with_the_machines_certificates():
    if not importlib.util.find_spec("cryptography"):
        raise Skipped("cryptography is not installed")
    with cluster(start=False, s3="minio", nodes=1) as c:
        c.s3.put("a", b"text")
        c.extra_env |= pose_as(c.s3, "s3.example") | {"AWS_CA_BUNDLE": ""}
        c.up(s3_endpoint="https://s3.example")
        check(c.ebb("cat", "/a").stdout == "text", "the data node doesn't read")
        (c.mount() / "b").write_bytes(data := os.urandom(3 * MIB))
        c.ebb("flush", "--wait")
        check(c.s3.get("b") == data, "the object differs")


def goes_on_after(c, renew):
    """The keys that the cluster has used expire after `renew()`. All servers take new ones."""
    c.s3.put("cold", b"text")
    c.up()
    m = c.mount()
    (m / "before").write_text("1")
    c.ebb("flush", "--wait")
    check((m / "cold").stat().st_size == 4, "the file is known")

    def key_of(request):
        return request.headers.get("authorization", "").partition("Credential=")[2].split("/")[0]

    old = {key_of(r) for r in c.s3.front.requests} - {""}
    renew()
    c.s3.front.rule = lambda r: refuse(400, "ExpiredToken") if key_of(r) in old else None
    check((m / "cold").read_text() == "text", "a data node reads with the new key")
    (m / "after").write_text("2")
    c.ebb("flush", "--wait")
    check(c.s3.get("after") == b"2", "a file is stored with the new key")
    c.down()


def test_renewed_credentials_in_a_file_are_used():
    with cluster(start=False, s3="minio", nodes=1) as c:
        file, _ = without_key(c)

        def renew():
            lines = (f"{k.lower()}={v}\n" for k, v in c.s3.key_with(allow("s3:*")).items())
            replace(file, "[default]\n" + "".join(lines))

        renew()
        goes_on_after(c, renew)


@slow
def test_renewed_credentials_of_a_process_are_used():
    """No profile file changes, and the credentials name no end: only S3's refusal tells."""
    with cluster(start=False, s3="minio", nodes=1) as c:
        (_, config), printed = without_key(c), c.dir.parent / "printed.json"
        config.write_text(f"[default]\ncredential_process = cat {printed}\n")

        def renew():
            key = c.s3.key_with(allow("s3:*"))
            replace(
                printed,
                json.dumps(
                    {
                        "Version": 1,
                        "AccessKeyId": key["AWS_ACCESS_KEY_ID"],
                        "SecretAccessKey": key["AWS_SECRET_ACCESS_KEY"],
                        "SessionToken": key["AWS_SESSION_TOKEN"],
                    }
                ),
            )

        renew()
        goes_on_after(c, renew)


@slow
def test_a_web_identity_gets_credentials_from_minio():
    """The test is the OpenID provider that MinIO trusts."""

    def text(data):
        data = data if isinstance(data, bytes) else json.dumps(data).encode()
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    with cluster(start=False, nodes=1) as c:
        key, token = c.dir.parent / "provider.key", c.dir.parent / "token"
        openssl("genrsa", "-out", key, 2048)
        modulus = bytes.fromhex(openssl("rsa", "-in", key, "-noout", "-modulus").decode()[8:])

        class Provider(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(200)
                self.end_headers()
                self.wfile.write(
                    json.dumps(
                        {
                            "issuer": url,
                            "jwks_uri": url,
                            "keys": [
                                {
                                    "kty": "RSA",
                                    "alg": "RS256",
                                    "kid": "1",
                                    "e": "AQAB",
                                    "n": text(modulus),
                                }
                            ],
                        }
                    ).encode()
                )

            def log_message(self, *_):
                pass

        provider = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider)
        url = f"http://127.0.0.1:{provider.server_port}"
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        c.extra_env |= {
            "MINIO_IDENTITY_OPENID_CONFIG_URL": url,
            "MINIO_IDENTITY_OPENID_CLIENT_ID": "ebb",
        }
        c.use_s3("minio")
        without_key(c)
        c.extra_env["AWS_WEB_IDENTITY_TOKEN_FILE"] = str(token)

        def renew():
            claims = {
                "iss": url,
                "aud": "ebb",
                "sub": "pod",
                "policy": "readwrite",
                "exp": int(time.time()) + 3600,
            }
            signed = f"{text({'alg': 'RS256', 'typ': 'JWT', 'kid': '1'})}.{text(claims)}"
            signature = openssl("dgst", "-sha256", "-sign", key, data=signed.encode())
            replace(token, f"{signed}.{text(signature)}\n")

        renew()
        goes_on_after(c, renew)


def test_objects_of_other_tools_belong_to_the_user_that_was_named():
    """That user works in their folders, which have a date. An object's own owner still counts."""
    with cluster(start=False, s3="any", nodes=1) as c:
        begun = time.time()
        c.s3.put("project/data/a.csv", b"1")
        c.s3.put("project/train.ipynb", b"{}")
        c.s3.put("project/own", Metadata={"file-owner": "7", "file-permissions": "0100600"})
        c.up(uid=1000, gid=100, file_mode="664", dir_mode="775")
        c.dir.parent.chmod(0o755)
        m = c.mount()
        for path, wanted in {
            "": (1000, 100, 0o775),
            "project/data": (1000, 100, 0o775),
            "project/train.ipynb": (1000, 100, 0o664),
            "project/own": (7, 100, 0o600),
        }.items():
            found = (m / path).stat()
            check((found.st_uid, found.st_gid, found.st_mode & 0o7777) == wanted, str(found))
            check(found.st_mtime > begun - 60, f"{path} has a date: {found}")
        work = "echo 1 > project/train.ipynb; mkdir new project/new; rm project/data/a.csv"
        subprocess.run(
            ["sh", "-ec", work], cwd=m, user=1001, group=100, extra_groups=[], check=True
        )
        check(c.up(ok=False, uid=5).returncode == 2, "a change needs `ebb down`")
        said = c.ebb("mount", "-o", "uid=5", m, ok=False).stderr
        check("ebb up --uid" in said, f"a mount names the option: {said}")


@slow
def test_a_deleted_owner_object_is_written_again():
    """Servers answer If-Match for a missing key in different ways: run this with each `--s3`."""
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        for name in ("renewal", "shutdown"):
            c.s3.boto.delete_object(Bucket="ebb", Key=".ebb/owner")
            if name == "renewal":
                wait_for("the owner object", lambda: c.s3.get(".ebb/owner"), 30)
            (m / name).write_text("1")
            c.ebb("flush", "--wait")
            check(c.s3.get(name) == b"1", "files are stored")
        c.down("--timeout", "10")
        check(json.loads(c.s3.get(".ebb/owner"))["asleep"], "the next cluster may take the bucket")


@slow
def test_a_cluster_that_lost_the_bucket_does_not_take_it_when_the_owner_object_is_deleted():
    """The other cluster may still run."""
    with cluster(s3="any", nodes=1) as c:
        theirs = json.loads(c.s3.get(".ebb/owner")) | {"cluster": "7" * 32, "writer": "7"}
        c.s3.put(".ebb/owner", json.dumps(theirs).encode())
        wait_for("the warning", lambda: "doesn't own" in str(c.status()["warnings"]))
        said = c.ebb("cp", __file__, "ebb:/new", ok=False).stderr
        check("copy them out" in said, f"a file that can never be stored is refused: {said}")
        c.s3.boto.delete_object(Bucket="ebb", Key=".ebb/owner")
        # This renews the ownership at once.
        said = c.down("--abandon", "--timeout", "1", ok=False).stderr
        check("another cluster" in said and c.s3.get(".ebb/owner") is None, said)
