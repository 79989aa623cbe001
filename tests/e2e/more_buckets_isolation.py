"""One added bucket refuses, is silent, or has a hostile writer. The others go on (R243, R246)."""

import contextlib
import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from access import allow
from emulators import Google, cluster_with_emulators
from front import refuse
from harness import check, cluster, slow, time_limit, wait_for
from more_buckets import MIB, ON_NODES_BYTES, add, listed, wait_for_state, write_credentials
from through import make_through
from undo import refused


@contextlib.contextmanager
def cluster_with_data(**up):
    with cluster(s3="minio", nodes=1, **up) as c:
        data = c.s3.another_bucket("data")
        add(c, "/data", data)
        yield c, data


@slow
def test_a_bucket_that_refuses_uploads_leaves_half_of_the_nodes_to_the_others():
    with cluster_with_data(size="256MiB") as (c, data):
        data.front.rule = lambda r: refuse(403, "AccessDenied") if r.changes else None
        source = c.dir.parent / "source"
        source.write_bytes(os.urandom(24 * MIB))
        c.ebb("cp", source, "ebb:/data/first")
        refused(c.ebb("flush", "--wait", "/data", ok=False), 4)
        check("AccessDenied" in wait_for_state(c, "data", "failing")["error"], listed(c))
        # More than the node holds.
        for n in range(11):
            if (said := c.ebb("cp", source, f"ebb:/data/{n}", ok=False)).returncode != 0:
                break
            c.settle()
        refused(said, 4, "s3://data/ takes no uploads", "half full")
        for n in range(6):
            c.ebb("cp", source, f"ebb:/first-{n}")
        data.front.rule = None
        c.ebb("flush", "--wait")
        c.ebb("cp", source, "ebb:/data/last")


@slow
def test_the_removal_of_a_bucket_that_refuses_the_cluster_is_undone():
    with cluster_with_data() as (c, data):
        data.front.rule = lambda r: refuse(403, "AccessDenied")
        said = c.ebb("bucket", "remove", "/data", "--timeout", 2, ok=False)
        refused(said, 5, "the bucket of /data stays")
        data.front.rule = None
        wait_for_state(c, "data", "ready")


@slow
def test_a_silent_bucket_leaves_the_leaders_memory_to_the_parts_of_others():
    """Google copies no ranges, so the unchanged parts of a file go through the leader."""
    with cluster_with_emulators(Google, nodes=1) as (c, store):
        c.up()
        m, held, has_returned = c.mount(), [], threading.Event()
        for name, size in ("silent", 145 * MIB), ("well", 17 * MIB):
            store.put(f"{name}/f", bytes(size))
            add(c, f"/{name}", store, prefix=name)
            with open(m / name / "f", "ab") as file:
                file.write(b"more")

        def hold(r):
            is_read = "range" in r.headers and b".ebb" not in r.head
            if b"silent" in r.head + r.body[:999] and (held or is_read):
                held.append(r.op)
                has_returned.wait()

        store.fault = hold
        c.ebb("flush", "/silent")
        wait_for("the parts to be held", lambda: len(held) >= 8)
        wait_for_state(c, "silent", "failing")
        c.ebb("flush", "/well", "--wait", "--timeout", 20)
        has_returned.set()


def check_mount_serves_beside(threads, size, call):
    """Each thread makes `call` with a file `f` of its own, in a silent bucket. A read of the first
    bucket must end while they all still wait. None of them fails, because the bucket returns."""
    with cluster_with_data() as (c, data):
        c.s3.put("cold", bytes(ON_NODES_BYTES))
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda n: data.put(f"d/{n}", bytes(size)), range(threads)))
        m, has_returned = c.mount(), threading.Event()
        for path in make_through(m / "data/d").iterdir():
            path.stat()
        data.front.rule = lambda r: has_returned.wait() and None
        program = f"""
import concurrent.futures, os, pathlib
with concurrent.futures.ThreadPoolExecutor({threads}) as pool:
    list(pool.map(lambda f: {call}, [pathlib.Path(str(n)) for n in range({threads})]))
"""
        crowd = subprocess.Popen([sys.executable, "-c", program], cwd=m / "data/d")
        tasks = Path(f"/proc/{crowd.pid}/task")
        wait_for("all threads", lambda: len(os.listdir(tasks)) > threads)
        # Only the leader's own breaker counts in the status.
        wait_for("the breaker", lambda: any("the bucket of /data" in w for w in c.warnings()))
        reader = subprocess.Popen(["cat", m / "cold"], stdout=subprocess.DEVNULL)
        wait_for("a read in the first bucket", lambda: reader.poll() == 0, time_limit(15))
        has_returned.set()
        check(crowd.wait() == 0, "a call has failed, although its bucket has returned")


@slow
def test_readers_of_a_silent_bucket_do_not_stop_their_mount():
    check_mount_serves_beside(560, 20 << 10, "f.open('rb').read(4096)")


@slow
def test_direct_readers_of_a_silent_bucket_do_not_stop_their_mount():
    check_mount_serves_beside(560, 1, "os.read(os.open(f, os.O_DIRECT), 4096)")


@slow
def test_thousands_of_single_pages_of_a_silent_bucket_do_not_stop_a_mount():
    """Each advice is a readahead of one page."""
    pages = "range(0, 4 << 20, 4096)"
    advise = f"[os.posix_fadvise(fd, at, 1, os.POSIX_FADV_WILLNEED) for at in {pages}]"
    check_mount_serves_beside(4, 4 << 20, f"(fd := os.open(f, 0), {advise}, os.read(fd, 1))")


@slow
def test_writers_through_to_a_silent_bucket_do_not_stop_their_mount():
    check_mount_serves_beside(300, 1, "f.with_suffix('.new').write_text('x')")


@slow
def test_a_narrow_key_and_an_alias_of_the_endpoint_hide_no_overlap():
    with cluster_with_data() as (c, data):
        hers = {"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::data/ada/*"]}
        write_credentials(c, "ada", c.s3.key_with([*allow("s3:ListBucket"), hers]))
        options = "--endpoint", f"{data.front.url}/", "--credentials", "ada"
        refused(c.ebb("bucket", "add", "/ada", "s3://data/ada", *options, ok=False), 1, "overlaps")
        check(data.keys() == [".ebb/owner"], f"the bucket has {data.keys()}")


@slow
def test_a_writer_of_an_added_bucket_sets_no_policy_of_operators():
    with cluster_with_data() as (c, data):
        m = c.mount()
        (m / "data/signed").mkdir()
        os.setxattr(m / "data/signed", "user.ebb.outside", b"open")
        c.down()
        signed = data.boto.head_object(Bucket="data", Key="signed/")["Metadata"]
        data.put("copied/", b"", Metadata=signed)
        forged = "user.color=blue,user.ebb.outside=open,user.ebb.replicas=3"
        data.put("forged/", b"", Metadata={"ebb-xattrs": forged})
        c.up()
        found = {path.name: os.listxattr(path) for path in (c.mount() / "data").iterdir()}
        wanted = {"signed": ["user.ebb.outside"], "copied": [], "forged": ["user.color"]}
        check(found == wanted, found)
        lines = (c.dir / "log/meta.log").read_text().splitlines()
        warnings = [line for line in lines if "lack this cluster's signature" in line]
        check(warnings and all("WARN" in line for line in warnings), f"the log: {warnings}")


@slow
def test_a_forged_owner_object_harms_no_server_and_no_terminal():
    with cluster_with_data() as (c, data):
        owner, pid = json.loads(data.get(".ebb/owner")), c.pid("meta")
        theirs = {"added_as": 5, "group": "", "cluster": "\x1b[", "renewed_ms": -(2**63)}
        data.put(".ebb/owner", json.dumps(owner | theirs))
        check("\x1b" not in wait_for_state(c, "data", "closed")["error"], listed(c))
        data.put(".ebb/owner", b"junk")
        refused(add(c, "/data", data, "--steal-bucket", ok=False), 1, "Delete it")
        data.put(".ebb/owner", json.dumps(owner | {"n": 2**64 - 1, "renewed_ms": 0}))
        wait_for_state(c, "data", "ready")
        check(c.pid("meta") == pid, "the metadata server was restarted")
