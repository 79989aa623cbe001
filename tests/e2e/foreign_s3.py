"""A foreign S3 server (moto)."""

import contextlib
import pathlib
import shutil
import socket
import subprocess

from harness import Failure, cluster, digest, free_port, make_tree, same, slow, wait_for


@contextlib.contextmanager
def moto():
    program = shutil.which("moto_server")
    if not program:
        raise Failure("moto_server is missing: pip install 'moto[server]'")
    port = free_port()
    p = subprocess.Popen(
        [program, "-H", "127.0.0.1", "-p", str(port)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )

    def serves():
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
            return True

    try:
        wait_for("moto to serve", serves, 60)
        yield f"http://127.0.0.1:{port}"
    finally:
        p.kill()
        p.wait()


# Runs with moto's own Python, which has boto3. `put` makes pages with all headers that an object
# may have; `check` asserts that they are still there.
THEIRS = """
import boto3, sys
s3 = boto3.client("s3")
carried = dict(ContentType="text/x-theirs", CacheControl="max-age=60", ContentEncoding="gzip", ContentLanguage="de",
               ContentDisposition="inline", WebsiteRedirectLocation="/x", StorageClass="STANDARD_IA",
               ServerSideEncryption="aws:kms", Metadata={"camera": "7"})
for name in sys.argv[2:]:
    at = dict(Bucket="ebb", Key="some/prefix/pages/" + name)
    if sys.argv[1] == "put":
        s3.put_object(Body=b"page", Tagging="team=a", ACL="public-read", **at, **carried)
        continue
    head = s3.head_object(**at)
    for header, value in carried.items():
        assert header == "Metadata" or head.get(header) == value, f"{name}: {header} is {head.get(header)}"
    assert head["Metadata"]["camera"] == "7", f"{name}: {head['Metadata']}"
    assert s3.get_object_tagging(**at)["TagSet"] == [{"Key": "team", "Value": "a"}], f"{name}: no tags"
    public = [g for g in s3.get_object_acl(**at)["Grants"] if g["Permission"] == "READ"]
    assert public, f"{name}: nobody else may read it any more"
"""


@slow
def test_plain_path_against_moto():
    """Copy in, flush, down, up, compare, with the conditions of another server. Headers and
    metadata of other tools' objects stay."""
    with moto() as url, cluster(start=False) as c:
        c.extra_env = {
            "AWS_ACCESS_KEY_ID": "a",
            "AWS_SECRET_ACCESS_KEY": "b",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": url,
            "S3_ENDPOINT_URL": url,
        }
        subprocess.run(
            ["s5cmd", "mb", "s3://ebb"], env=c.env(), check=True, stdout=subprocess.DEVNULL
        )
        python = pathlib.Path(shutil.which("moto_server")).with_name("python3")

        def theirs(what, *names):
            subprocess.run([str(python), "-c", THEIRS, what, *names], env=c.env(), check=True)

        theirs("put", "chmod.html", "mv.html", "append.html")
        tree = make_tree(c.dir.parent / "tree", 150, seed=3)
        want = digest(tree)
        c.up(bucket="s3://ebb/some/prefix", s3_endpoint=url)
        m = c.mount()
        subprocess.run(["cp", "-a", str(tree), str(m / "tree")], check=True)
        (m / "pages/chmod.html").chmod(0o600)
        (m / "pages/mv.html").rename(m / "pages/moved.html")
        with open(m / "pages/append.html", "a") as f:
            f.write("more")
        c.ebb("flush", "/", "--wait")
        theirs("check", "chmod.html", "moved.html", "append.html")
        c.down()
        shutil.rmtree(c.dir)
        c.up(bucket="s3://ebb/some/prefix", s3_endpoint=url)
        same(want, digest(c.mount() / "tree"), "after everything but the bucket was wiped")
        return "; ".join(c.status()["notes"]) or "all conditions are there"
