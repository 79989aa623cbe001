"""What a changed or renamed object keeps, and stores whose rules or replies differ from the usual
ones (docs/use/OTHER-TOOLS.md). MinIO has the objects, and the front plays the rest."""

import gzip
import os
import re

import gateway
from front import refuse, reply
from harness import check, cluster, slow, wait_for

MIB = 1 << 20
LARGE = 17 * MIB
SSE = "x-amz-server-side-encryption"
KMS = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "k"}
TAGS = [{"Key": "team", "Value": "a"}]
CLASS = "REDUCED_REDUNDANCY"
FRIEND, PUBLIC = 'id="friend"', 'uri="http://acs.amazonaws.com/groups/global/AllUsers"'
DENIED = refuse(403, "AccessDenied")


def use_minio_with_kms(c):
    c.extra_env["MINIO_KMS_SECRET_KEY"] = f"k:{'A' * 43}="
    c.extra_env["AWS_EC2_METADATA_DISABLED"] = "true"
    c.use_s3("minio", ms=0)


def head(c, key):
    return c.s3.boto.head_object(Bucket="ebb", Key=key)


def tags(c, key):
    return c.s3.boto.get_object_tagging(Bucket="ebb", Key=key)["TagSet"]


def append(path):
    with path.open("ab") as file:
        file.write(b"more")


def set_default_encryption(c, **default):
    rules = {"Rules": [{"ApplyServerSideEncryptionByDefault": default}]}
    c.s3.boto.put_bucket_encryption(Bucket="ebb", ServerSideEncryptionConfiguration=rules)


def test_no_change_weakens_the_encryption():
    """A request's encryption wins over the bucket's default (AWS's reference for CopyObject). The
    AWS SDK for Java 1 takes an etag for an MD5 unless the reply names a KMS key
    (`SkipMd5CheckStrategy.metadataInvolvesSse`)."""
    with cluster(start=False, nodes=1) as c:
        use_minio_with_kms(c)
        older = {"written": 1, "renamed": 1, "large": LARGE, "plain": 1}
        for key, size in older.items():
            c.s3.put(key, bytes(size), ServerSideEncryption="AES256")
        c.s3.put("locked", Tagging="team=a", **KMS)
        c.up()
        m = c.mount()
        append(m / "plain")
        c.ebb("flush", "--wait")
        check(head(c, "plain").get("ServerSideEncryption") == "AES256", "without a default")
        c.down()

        set_default_encryption(c, SSEAlgorithm="aws:kms", KMSMasterKeyID="k")
        c.up()
        m = c.mount()
        append(m / "written")
        append(m / "large")
        (m / "renamed").rename(m / "moved")
        (m / "ours").write_text("text")
        c.ebb("flush", "--wait")
        set_default_encryption(c, SSEAlgorithm="AES256")
        append(m / "ours")
        c.ebb("flush", "--wait")
        found = {
            k: head(c, k)["ServerSideEncryption"] for k in ("written", "large", "moved", "ours")
        }
        check(set(found.values()) == {"aws:kms"}, f"the default, or the object's key: {found}")

        key_id = head(c, "locked")["SSEKMSKeyId"]
        shown = gateway.client(c).head_object(Bucket="ebb", Key="locked")
        check(shown.get("SSEKMSKeyId") == key_id, f"the gateway names the key: {shown}")
        c.down()

        c.up(sse="AES256")
        c.s3.front.rule = lambda r: DENIED if r.headers.get(SSE) == "aws:kms" else None
        append(c.mount() / "locked")
        said = c.ebb("flush", "--wait", ok=False)
        check(said.returncode and f"KMS key {key_id}" in said.stdout, f"the flush: {said}")
        wait_for("the key in the status", lambda: any(key_id in w for w in c.warnings()))
        check(c.s3.get("locked") == b"x", "nothing is stored without the key")
        c.s3.front.rule = None
        c.ebb("flush", "--wait")
        check(head(c, "locked")["SSEKMSKeyId"] == key_id and tags(c, "locked") == TAGS, "later")


@slow
def test_a_replaced_file_keeps_its_kms_key_and_a_changed_one_its_tags():
    with cluster(start=False, nodes=1) as c:
        use_minio_with_kms(c)
        for key in "renamed onto", "copied onto", "conflict":
            c.s3.put(key, **KMS)
        c.up()
        m = c.mount()
        for name in "temporary", "conflict", "ours":
            (m / name).write_text("new")
        c.s3.put("conflict", b"theirs", **KMS)
        (m / "temporary").rename(m / "renamed onto")
        c.ebb("cp", __file__, "ebb:/copied onto")
        c.ebb("flush", "--wait", ok=False)
        c.ebb("flush", "--wait")
        keys = ["renamed onto", "copied onto", *c.s3.keys("conflict.")]
        found = [head(c, key).get("ServerSideEncryption") for key in keys]
        check(found == ["aws:kms"] * 3, f"the encryption of {keys}: {found}")

        c.s3.boto.put_object_tagging(Bucket="ebb", Key="ours", Tagging={"TagSet": TAGS})
        once = [DENIED]
        c.s3.front.rule = lambda r: once and (r.op, r.key) == ("PUT", "ours") and once.pop()
        append(m / "ours")
        c.ebb("flush", "--wait")
        check(not once and tags(c, "ours") == TAGS, "the tags outlast a passing refusal")


class Grants:
    """A rule that keeps who may read each object, because MinIO has no access lists. A copy has
    only the grants of its request (AWS's reference for CopyObject)."""

    def __init__(self):
        self.readers, self.is_refused = {}, lambda _: False

    def __call__(self, r):
        if r.op in ("PUT", "COPY", "BEGIN"):
            if self.is_refused(r.headers):
                return DENIED
            self.readers[r.key] = re.findall(r'\w+=".*?"', r.headers.get("x-amz-grant-read", ""))
        if "acl" not in r.query:
            return None
        grants = ""
        for kind, name, _ in (reader.split('"') for reader in self.readers.get(r.key, [])):
            tag, kind = ("ID", "CanonicalUser") if kind == "id=" else ("URI", "Group")
            grantee = f'<Grantee xmlns:xsi="x" xsi:type="{kind}"><{tag}>{name}</{tag}></Grantee>'
            grants += f"<Grant>{grantee}<Permission>READ</Permission></Grant>"
        inner = f"<Owner><ID>owner</ID></Owner><AccessControlList>{grants}</AccessControlList>"
        return reply(200, f"<AccessControlPolicy>{inner}</AccessControlPolicy>".encode())


def test_a_rename_keeps_tags_grants_and_class_and_loses_only_refused_ones():
    """A multipart upload takes no tags from its sources (AWS's reference for UploadPartCopy)."""
    with cluster(start=False, nodes=1, outside_ms=3_600_000) as c:
        use_minio_with_kms(c)
        c.up()
        m, sizes = c.mount(), {"empty": 0, "small": 5, "large": LARGE}
        c.s3.front.rule = grants = Grants()
        for name, size in sizes.items():
            (m / name).write_bytes(bytes(size))
        c.ebb("flush", "--wait")
        check(not c.s3.front.seen("TAGS"), "a new file has no settings to read")
        for name in sizes:
            c.s3.boto.put_object_tagging(Bucket="ebb", Key=name, Tagging={"TagSet": TAGS})
            grants.readers[name] = [FRIEND, PUBLIC]

        def after_transition(r):
            """A lifecycle rule changes the class, and keeps the etag and the time."""
            if r.op == "HEAD" and r.key in sizes:
                status, top, body = c.s3.front.pass_on("HEAD", r.message)
                return status, top[:-2] + f"x-amz-storage-class: {CLASS}\r\n\r\n".encode(), body
            return grants(r)

        def settings(key):
            return tags(c, key), grants.readers[key], head(c, key).get("StorageClass")

        def rename_all(old, new):
            for name in sizes:
                (m / f"{name}{old}").rename(m / f"{name}{new}")
            c.ebb("flush", "--wait")
            return [settings(f"{name}{new}") for name in sizes]

        c.s3.front.rule = after_transition
        found = rename_all("", ".html")
        check(found == [(TAGS, [FRIEND, PUBLIC], CLASS)] * 3, f"after a rename: {found}")
        check(head(c, "small.html")["ContentType"] == "text/html", "the type follows the name")
        check(not c.warnings(), c.warnings())

        grants.is_refused = lambda headers: PUBLIC in headers.get("x-amz-grant-read", "")
        found = rename_all(".html", ".1")
        check(found == [(TAGS, [FRIEND], CLASS)] * 3, f"with Block Public Access: {found}")
        said = "".join(c.warnings())
        check("without its public grants," in said and "2 more" in said, f"the status: {said}")

        # A data node sends this upload.
        grants.is_refused = lambda headers: "x-amz-storage-class" in headers
        c.s3.put("theirs", Tagging="team=a", StorageClass=CLASS)
        grants.readers["theirs"] = [FRIEND]
        c.down()
        c.up()
        append(c.mount() / "theirs")
        c.ebb("flush", "--wait")
        check(settings("theirs") == (TAGS, [FRIEND], None), f"the class: {settings('theirs')}")
        said = "".join(c.warnings())
        check("'theirs' is stored without its storage class," in said, f"the status: {said}")


def test_a_policy_that_demands_conditions_is_met():
    """The rules of "Enforce conditional writes" and "Enforce conditional deletes" in S3's user
    guide. The first page also says that a CopyObject with a condition gets 501."""
    for conditional_copy in refuse(501, "NotImplemented"), None:

        def policy(r, conditional_copy=conditional_copy):
            if r.op == "DELETES":
                return DENIED if r.body.count(b"<ETag>") < len(r.keys) else None
            if r.op not in ("PUT", "COPY", "COMPLETE", "DELETE"):
                return None
            if "if-match" not in r.headers and "if-none-match" not in r.headers:
                return DENIED
            return conditional_copy if r.op == "COPY" else None

        with cluster(start=False, nodes=1) as c:
            c.extra_env["AWS_EC2_METADATA_DISABLED"] = "true"
            c.use_s3("ebb", ms=0)
            c.s3.put("tagged", b"text", Tagging="team=a")
            c.s3.put("crowded", Metadata={"essay": "y" * 2000})
            c.s3.front.rule = policy
            c.up()
            check(not c.warnings(), c.warnings())
            check(not c.status()["notes"], c.status()["notes"])
            m, large = c.mount(), os.urandom(LARGE)
            for name, data in {"large": large, "gone": b"1", "gone too": b"2"}.items():
                (m / name).write_bytes(data)
            c.ebb("flush", "--wait")
            for name in "large", "tagged":
                (m / name).rename(m / f"{name}.moved")
            (m / "crowded").chmod(0o600)
            (m / "gone").unlink()
            (m / "gone too").unlink()
            c.forget_all_but_the_bucket()
            left = [k for k in c.s3.keys() if not re.match(r"\.ebb/(owner|attrs/|users)", k)]
            wanted = [".ebb/sums/large.moved", "crowded", "large.moved", "tagged.moved"]
            check(left == wanted, f"the bucket: {left}")
            check(c.s3.get("large.moved") == large and c.s3.get("tagged.moved") == b"text", "bytes")
            check(tags(c, "tagged.moved") == TAGS, "the tags stay")
            check((c.mount() / "crowded").stat().st_mode == 0o100600, "the mode is stored")


def test_files_have_the_stored_bytes_on_a_store_that_packs_and_unpacks():
    """Cloudflare R2 unpacks an object with `Content-Encoding: gzip` unless the request accepts
    gzip, and packs other objects if it does. Neither reply has a length (rclone's issue 8137)."""
    text = os.urandom(MIB).hex().encode()
    stored = {"packed": gzip.compress(text), "plain": text}

    def like_r2(r):
        accepts_gzip = "gzip" in r.headers.get("accept-encoding", "")
        if (
            r.op not in ("GET", "HEAD")
            or r.key not in stored
            or accepts_gzip == (r.key == "packed")
        ):
            return None
        body = gzip.compress(text) if accepts_gzip else text
        lines = ["HTTP/1.1 200 OK", f"ETag: W/{etags[r.key]}", "Transfer-Encoding: chunked"]
        lines += ["Content-Encoding: gzip"] * accepts_gzip
        top = "\r\n".join([*lines, "", ""]).encode()
        return 200, top, b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)

    with cluster(start=False, nodes=1) as c:
        c.extra_env["AWS_EC2_METADATA_DISABLED"] = "true"
        c.use_s3("ebb", ms=0)
        etags = {
            "packed": c.s3.put("packed", stored["packed"], ContentEncoding="gzip")["ETag"],
            "plain": c.s3.put("plain", text)["ETag"],
        }
        c.s3.front.rule = like_r2
        c.up()
        m = c.mount()
        for name, data in stored.items():
            check((m / name).read_bytes() == data, f"{name} differs")
        (m / "packed").rename(m / "moved")
        c.ebb("flush", "--wait")
        check(head(c, "moved")["ContentEncoding"] == "gzip", "the encoding stays")
