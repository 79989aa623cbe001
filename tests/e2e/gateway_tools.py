"""Programs of other projects use the S3 gateway with nothing but the variables of `ebb env`."""

import contextlib
import importlib.util
import os
import random
import shutil
import subprocess
import sys

from gateway import MIB, variables
from harness import Skipped, check, cluster, digest, same, slow


@contextlib.contextmanager
def tool(program=None, modules=()):
    """Yields a mount, a local folder, and a function that runs a command there."""
    if (program and not shutil.which(program)) or not all(map(importlib.util.find_spec, modules)):
        raise Skipped(f"{program or modules[-1]} is not installed")
    with cluster(nodes=1) as c:
        home = c.dir.parent / "home"
        home.mkdir()
        env = {"PATH": os.environ["PATH"], "HOME": str(home)} | variables(c)

        def run(*command):
            p = subprocess.run(
                command, env=env, cwd=home, text=True, capture_output=True, timeout=200
            )
            check(p.returncode == 0, f"{command}: {p.stdout[-2000:]}{p.stderr[-2000:]}")
            return p.stdout

        yield c.mount(), home, run


def make_files(root):
    for name, size in {
        "empty": 0,
        "a b+c%é": 10,
        "d/e/f": 5000,
        "d-1/f": 1,
        "large": 17 * MIB,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(random.randbytes(size))


def there_and_back(program, up, copy, down, remove):
    with tool(program) as (m, home, run):
        make_files(home / "in")
        for command, result in ((up, m / "up"), (copy, m / "copy"), (down, home / "out")):
            run(program, *command.split())
            same(digest(home / "in", attributes=False), digest(result, attributes=False), command)
        run(program, *remove.split())
        check(os.listdir(m) == ["copy"], f"{remove} leaves {os.listdir(m)}")


@slow
def test_s5cmd():
    there_and_back(
        "s5cmd",
        "cp -p 5 in/ s3://ebb/up/",
        "cp s3://ebb/up/* s3://ebb/copy/",
        "sync s3://ebb/copy/* out/",
        "rm s3://ebb/up/*",
    )


@slow
def test_the_aws_cli():
    there_and_back(
        "aws",
        "s3 sync in s3://ebb/up",
        "s3 cp --recursive s3://ebb/up s3://ebb/copy",
        "s3 sync s3://copy out",
        "s3 rm --recursive s3://ebb/up",
    )


@slow
def test_rclone():
    there_and_back(
        "rclone",
        "sync --s3-upload-cutoff 5M in ebb:ebb/up",
        "copy ebb:ebb/up ebb:ebb/copy",
        "sync --checksum ebb:copy out",
        "purge ebb:ebb/up",
    )


@slow
def test_boto3():
    with tool(modules=["boto3"]) as (m, home, run):
        make_files(home)
        run(
            sys.executable,
            "-c",
            """if True:
            import boto3, urllib.request
            s3 = boto3.client("s3")
            s3.upload_file("large", "ebb", "large")
            s3.copy({"Bucket": "ebb", "Key": "large"}, "ebb", "copy")
            s3.download_file("ebb", "copy", "back")
            s3.put_object(Bucket="ebb", Key="empty", Body=b"")
            urllib.request.urlretrieve(s3.generate_presigned_url("get_object", {"Bucket": "ebb", "Key": "copy"}), "by-url")""",
        )
        check(
            len(
                {
                    path.read_bytes()
                    for path in (home / "large", m / "copy", home / "back", home / "by-url")
                }
            )
            == 1,
            "the same bytes",
        )


@slow
def test_duckdb():
    with tool(modules=["duckdb", "duckdb_extension_httpfs"]) as (m, _, run):
        said = run(
            sys.executable,
            "-c",
            """if True:
            import duckdb, importlib.util, pathlib
            # DuckDB would download this extension. It checks this copy's signature, too.
            found = next(pathlib.Path(importlib.util.find_spec("duckdb_extension_httpfs").origin).parent.rglob("httpfs.duckdb_extension"))
            duckdb.sql(f"LOAD '{found}'")
            duckdb.sql("COPY (SELECT range AS n, range % 3 AS p FROM range(100000)) TO 's3://ebb/t' (FORMAT parquet, PARTITION_BY p)")
            print(*duckdb.sql("SELECT sum(n) FROM 's3://ebb/t/*/*.parquet'").fetchall()[0])""",
        )
        check(
            int(said) == sum(range(100_000))
            and sorted(os.listdir(m / "t")) == ["p=0", "p=1", "p=2"],
            said,
        )


@slow
def test_polars():
    with tool(modules=["polars"]) as (m, _, run):
        said = run(
            sys.executable,
            "-c",
            f"""if True:
            import polars as pl
            frame = pl.DataFrame({{"n": range(100000)}})
            frame.write_parquet("s3://ebb/t/by-s3.parquet")
            frame.write_parquet("{m}/t/by-mount.parquet")
            print(pl.scan_parquet("s3://ebb/t/*.parquet").sum().collect().item())""",
        )
        check(int(said) == 2 * sum(range(100_000)), said)


@slow
def test_obstore():
    with tool(modules=["obstore"]) as (m, home, run):
        make_files(home)
        run(
            sys.executable,
            "-c",
            """if True:
            import obstore.store, pathlib
            store, data = obstore.store.from_url("s3://ebb"), pathlib.Path("large").read_bytes()
            store.put("d/large", data)
            assert store.get_range("d/large", start=5, end=99) == data[5:99]
            first = {"e_tag": store.put("d/state", b"1", mode="create")["e_tag"]}
            store.put("d/state", b"2", mode=first)
            try:
                store.put("d/state", b"3", mode=first)
            except obstore.exceptions.PreconditionError:
                store.rename("d/state", "d/moved")
            assert [o["path"] for o in store.list().collect()] == ["d/large", "d/moved"]""",
        )
        check(
            (m / "d/large").read_bytes() == (home / "large").read_bytes()
            and (m / "d/moved").read_bytes() == b"2",
            "the same bytes",
        )
