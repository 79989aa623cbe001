"""Added buckets in the gateway, Python, the bill, the metrics, the web page and `ebb doctor`."""

import contextlib
import json
import os

import doctor
import gateway
import page
import python
from browser import browser
from front import Front, refuse
from harness import check, cluster, slow, wait_for
from metrics import MIB, add_bucket, address_of, scrape
from users import User


@contextlib.contextmanager
def cluster_with_buckets():
    """Yields a cluster, and the front of its directory /more, which is the bucket `second`. /open
    is the read-only bucket `third`, with the file `a`."""
    with cluster(s3="any", nodes=1) as c:
        for name in "second", "third":
            c.s3.boto.create_bucket(Bucket=name)
        c.s3.boto.put_object(Bucket="third", Key="a", Body=b"open")
        front = Front(c.s3.front.server_port, 0)
        add_bucket(c, "/more", "s3://second", endpoint=front.url)
        add_bucket(c, "/open", "s3://third", "--read-only")
        yield c, front


def files_in(c, bucket):
    """The objects of files that a bucket has after a flush, with their bytes."""
    c.ebb("flush", "--wait")
    keys = gateway.keys(c.s3.boto, Bucket=bucket)
    keys = [key for key in keys if not key.startswith(".ebb/") and not key.endswith("/")]
    return {key: gateway.get(c.s3.boto, key, Bucket=bucket) for key in keys}


@slow
def test_the_gateway_and_cp_store_each_object_in_its_own_bucket():
    with cluster_with_buckets() as (c, _):
        s3, parts = gateway.client(c), [os.urandom(size) for size in (5 * MIB, 6 * MIB, 9)]
        names = {bucket["Name"] for bucket in s3.list_buckets()["Buckets"]}
        check(names == {"ebb", "more", "open"}, names)
        # The last object of a folder takes the folder with it, but not a bucket's directory.
        gateway.put(s3, "more/only/one")
        s3.delete_object(Bucket="ebb", Key="more/only/one")
        check(gateway.code_of(s3.delete_bucket, Bucket="more") == "AccessDenied", "it is pinned")
        # Parts of unequal sizes need further temporary files.
        place, listed = {"Bucket": "more", "Key": "new/large"}, []
        place["UploadId"] = s3.create_multipart_upload(**place)["UploadId"]
        for number, body in enumerate(parts, 1):
            etag = s3.upload_part(**place, PartNumber=number, Body=body)["ETag"]
            listed.append({"PartNumber": number, "ETag": etag})
        s3.complete_multipart_upload(**place, MultipartUpload={"Parts": listed})
        s3.copy_object(Bucket="more", Key="copy", CopySource="open/a")
        s3.copy_object(Bucket="ebb", Key="back", CopySource="more/copy")
        for bucket, key in ("open", "b"), ("more", ".ebb/owner"):
            code = gateway.code_of(s3.put_object, Bucket=bucket, Key=key, Body=b"x")
            check(code == "AccessDenied", f"{bucket}/{key}: {code}")
        code = gateway.code_of(s3.get_object, Bucket="more", Key=".ebb/owner")
        check(code in ("NoSuchKey", "AccessDenied"), f"the owner object is shown: {code}")
        # The second copy replaces a file, and so goes through a temporary one.
        for content in b"old", b"new":
            (c.dir.parent / "local").write_bytes(content)
            c.ebb("cp", c.dir.parent / "local", "ebb:/more/cp")
        wanted = {"new/large": b"".join(parts), "copy": b"open", "cp": b"new"}
        found = files_in(c, "second")
        check(found == wanted, f"the added bucket has {list(found)}")
        check(files_in(c, "ebb") == {"back": b"open"}, f"the first bucket has {c.s3.keys()}")


PYTHON = """
import ebbtide, errno, fsspec, pytest
client = ebbtide.Client()
client.put("more/a", b"a")
with pytest.raises(OSError, match="use copy") as refused:
    client.rename("more/a", "a")
assert refused.value.errno == errno.EXDEV
with pytest.raises(OSError, match="ebb bucket list") as refused:
    client.put("open/b", b"b")
assert refused.value.errno == errno.EROFS
fsspec.filesystem("ebb").mv("more/a", "moved")
with client.open("more/checkpoint", "wb") as file:
    file.write(bytes(1 << 20))
with client.job("keep") as job:
    job.put("out/result", b"kept")
    job.keep("out", "more/out")
client.close()
"""


@slow
def test_python_publishes_in_an_added_bucket_and_gets_its_errors():
    python.need("pytest", "fsspec")
    with cluster_with_buckets() as (c, _):
        python.install(c)
        python.run(c, "-c", PYTHON)
        found = files_in(c, "second")
        check(found == {"checkpoint": bytes(MIB), "out/result": b"kept"}, list(found))
        check(files_in(c, "ebb") == {"moved": b"a"}, f"the first bucket has {c.s3.keys()}")


@slow
def test_the_bill_the_metrics_and_the_doctor_know_each_bucket():
    with cluster_with_buckets() as (c, front):
        own = address_of(c)
        ids = {
            b["directory"]: b["id"] for b in json.loads(c.ebb("--json", "bucket", "list").stdout)
        }
        state = lambda name, of: f'ebb_bucket_state{{bucket="{ids[name]}",state="{of}"}}'
        dirty = lambda name: scrape(own).get(f'ebb_bucket_dirty_bytes{{bucket="{ids[name]}"}}')
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/more", "--owner", "ada")
        (c.dir.parent / "local").write_bytes(os.urandom(MIB))
        User(c, "ada").ebb("cp", c.dir.parent / "local", "ebb:/more/f")
        wait_for("the dirty bytes of /more", lambda: (dirty("more") or 0) >= MIB)
        wait_for("none of the others", lambda: dirty("open") == dirty("") == 0)

        def is_billed():
            lines = json.loads(c.ebb("usage", "--json").stdout)
            hers = [line for line in lines if (line["user"], line["path"]) == ("ada", "/more")]
            return hers and hers[0]["byte_seconds"]["stored"] >= MIB

        wait_for("the bill", is_billed)

        gets = lambda: c.settle()["totals"]["s3"]["get"]
        for n in range(40):
            c.s3.boto.put_object(Bucket="third", Key=f"many/{n}", Body=b"x")
        before = gets()
        c.ebb("warm", "--wait", "/open/many")
        check(gets() >= before + 40, "the requests to an added bucket are counted")

        c.ebb("flush", "--wait")
        found = doctor.findings(c)
        check(not any(f["level"] == "error" for f in found), found)
        check(any("at /more is ready" in f["found"] for f in found), found)
        check(any("/more: the bucket keeps no versions" in f["found"] for f in found), found)
        safety = json.loads(c.ebb("top", "--json").stdout)["cluster"]["safety"]
        check("server lacks" not in str(safety["warnings"]), f"a lack is only a note: {safety}")

        front.rule = lambda r: refuse(403, "AccessDenied")
        doctor.names(c, "error", "the bucket of /more")
        wait_for(
            "the state",
            lambda: {state("more", "failing"), state("open", "ready")} <= {*scrape(own)},
        )
        secret = "of/an+added+bucket"
        (c.dir / "credentials/unused").write_text(f"AZURE_STORAGE_KEY={secret}\n")
        (c.dir / "log/other.log").write_text(f"a line with {secret}\n")
        texts = doctor.bundled(c)
        check("a line with" in texts["other.log"] and not {"unused", "login"} & {*texts}, [*texts])
        doctor.check_hidden([secret, c.s3.env["AWS_SECRET_ACCESS_KEY"]], texts)
        front.rule = None
        wait_for("the bucket to be ready", lambda: state("more", "ready") in scrape(own))


@slow
def test_the_page_shows_each_bucket_to_operators_only():
    with cluster_with_buckets() as (c, front), browser() as b:
        link = page.link_of(c)
        page.put(c, "/more/f")
        b.open(link)
        b.sees("#bucket-list li", "s3://ebb/")
        b.sees("#bucket-list li", "read-only s3://third/")
        b.sees("#bucket-list li", "to flush s3://second/")
        b.click("#bucket-list li:nth-child(2) a")
        page.shows_file(b, "f", "dirty")
        b.click("#flush-all")
        b.sees("#bucket-list li", "all flushed s3://second/")
        front.rule = lambda r: refuse(403, "AccessDenied")
        b.sees("#bucket-list .bad", "failing")
        b.sees("#warnings", "The bucket of /more")
        front.rule = None
        c.ebb("user", "add", "ada")
        b.open(page.with_token(link, User(c, "ada").token))
        b.sees("#headline", "Your volumes")
        check(not b.texts("#buckets"), "a user sees the buckets")
