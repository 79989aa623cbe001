"""`ebb warm --keep` in the commands, in Python and on the web page (docs/use/CACHE.md)."""

import json
import os
import re
import shutil

import python
from browser import browser
from harness import check, cluster, slow, wait_for
from page import link_of
from users import team

MIB = 1 << 20


def kept(c):
    """The cached bytes of each kept path whose run is done."""
    return {k["path"]: k["fetched_bytes"] for k in c.status()["kept"] if k["done"]}


def test_a_kept_path_is_shown_and_returns_after_down_and_up():
    with cluster(s3="any", nodes=1) as c:
        c.s3.put("models/a", os.urandom(2 * MIB))
        for arguments, text in (
            (["--keep", "/missing"], "no such file"),
            (["--no-keep", "/models"], "not a kept path"),
        ):
            said = c.ebb("warm", *arguments, ok=False)
            check(said.returncode != 0 and text in said.stderr.lower(), said.stderr)
        said = c.ebb("warm", "--keep", "--wait", "/models/").stdout
        check(said == "1 file, 2.0 MiB fetched\n", said)
        said = c.ebb("status").stdout
        check(re.search(r"/models: 2.0 MiB of 2.0 MiB cached \d.* ago\n", said), said)
        ada, _ = team(c)
        said = ada.ebb("warm", "--keep", "/users/ada", ok=False)
        check(said.returncode != 0 and "the cluster's key" in said.stderr, said.stderr)

        c.down()
        c.remove_local_user_table()
        c.up()
        wait_for("the kept path to return", lambda: kept(c) == {"models": 2 * MIB})
        c.s3.front.forget()
        c.ebb("cp", "ebb:/models/a", c.dir.parent / "copy")
        check(not c.s3.front.seen("GET", under="models/"), "the read went to S3")
        c.ebb("warm", "--no-keep", "/models")
        check(not c.status()["kept"], "it is still kept")


PYTHON = """
import asyncio, ebbtide
client = ebbtide.Client()
client.put("a/file", b"1" * 100_000)
client.put("b/file", b"2")
client.keep_warm("b")
client.stop_keeping_warm("/b/")
try:
    client.keep_warm("missing")
    assert False
except FileNotFoundError:
    pass
asyncio.run(ebbtide.AsyncClient().keep_warm("a"))
"""


def test_python_keeps_a_path():
    with cluster(nodes=1) as c:
        python.install(c)
        python.run(c, "-c", PYTHON)
        wait_for("the kept path", lambda: kept(c) == {"a": 100_000})


@slow
def test_the_page_and_the_bill_show_kept_data_and_it_holds_a_node():
    with cluster(s3="any") as c, browser() as b:
        c.s3.put("models/a", os.urandom(2 * MIB))
        c.ebb("warm", "--keep", "--wait", "/models")
        c.ebb("scale", "auto")
        c.ebb("scale", "0")
        wait_for("sizing", lambda: "of kept data need 1 node" in c.status()["sizing"][1])

        def billed():
            return json.loads(c.ebb("usage", "--json").stdout)

        wait_for("the bill", billed, seconds=180, pause=2)
        check(billed()[0]["path"] == "/models" and billed()[0]["byte_seconds"]["kept"], billed())
        said = c.ebb("usage").stdout.splitlines()
        check(said[0].endswith("kept") and said[2].endswith("MiB·s"), said)
        b.open(link_of(c))
        b.sees("#kept-list li", "/models 2.0 MiB of 2.0 MiB")
        b.click("#show-bill")
        b.sees("#bill", "Kept")


@slow
def test_a_read_only_cluster_keeps_nothing():
    with cluster(s3="any", nodes=1) as c:
        c.s3.put("models/a", b"weights")
        c.ebb("warm", "--keep", "/models")
        key = (c.dir / "key").read_text()
        c.down()
        # The directory remembers that its cluster writes. With the same key, the table is trusted.
        shutil.rmtree(c.dir)
        c.dir.mkdir()
        (c.dir / "key").write_text(key)
        c.up(read_only=True)
        check(not c.status()["kept"], "it keeps the paths of the cluster that writes")
        said = c.ebb("warm", "--keep", "/models", ok=False)
        check(said.returncode != 0 and "doesn't write there" in said.stderr, said.stderr)
