"""The Python package (docs/use/LIBRARY.md): its own tests on a real cluster, faults, and the examples.

The short form uses the module that cargo has built beside `ebb`. The long form installs a wheel.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import tomllib
from pathlib import Path

import access
import harness
import pages
from front import refuse
from harness import Skipped, also_timed, check, cluster, large, slow, time_limit, wait_for
from pages import LARGE, TOOLS
from users import team

PACKAGE = pages.ROOT / "client/python"


def need(*modules, python=sys.executable):
    has_all = "import importlib.util as u, sys; sys.exit(not all(map(u.find_spec, sys.argv[1:])))"
    if not Path(python).exists() or subprocess.call([python, "-c", has_all, *modules]):
        raise Skipped(f"one of {', '.join(modules)} is not installed")


def install(c):
    """Installs the package beside the cluster, as pip would, and puts it on the cluster's path."""
    module, site = Path(harness.EBB).with_name("libebb_python.so"), c.dir.parent / "site"
    if not module.exists():
        raise Skipped(f"{module} is not built")
    shutil.copytree(PACKAGE / "ebbtide", site / "ebbtide")
    (site / "ebbtide/_native.abi3.so").symlink_to(module)
    points = tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]["entry-points"]
    (about := site / "ebbtide-0.dist-info").mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: ebbtide\nVersion: 0\n")
    (about / "entry_points.txt").write_text(
        f"[fsspec.specs]\nebb = {points['fsspec.specs']['ebb']}"
    )
    path = f"{Path(harness.EBB).parent}:{os.environ['PATH']}"
    c.extra_env |= {"PYTHONPATH": str(site), "PATH": path}


def run(c, *arguments, python=sys.executable, **env):
    done = subprocess.run(
        [python, *map(str, arguments)],
        env=c.env() | env,
        cwd=c.dir.parent,
        text=True,
        capture_output=True,
    )
    check(done.returncode == 0, f"exit {done.returncode}:\n{(done.stdout + done.stderr)[-5000:]}")
    return done.stdout


def suite(*files, python=sys.executable, **env):
    with cluster(nodes=1, size="1GiB", flush_after_ms=2000) as c:
        install(c)
        options = ["-q", "-p", "no:cacheprovider", "--tb=short", "--import-mode=importlib"]
        files = [PACKAGE / "tests" / file for file in files]
        return run(c, "-m", "pytest", *options, *files, python=python, **env).splitlines()[-1]


@also_timed
def test_the_calls_of_both_clients():
    need("pytest", "fsspec", "numpy")
    return suite("test_client.py", "test_async.py", JOB_END_SECONDS=str(time_limit(10)))


def test_forks_workers_signals_and_exits():
    need("pytest", "fsspec")
    return suite("test_processes.py")


def test_processes_share_the_memory_of_a_mapped_file():
    need("pytest")
    return suite("test_map.py")


def test_fsspec_and_its_users():
    need("pytest", "pandas", "pyarrow", "zarr")
    return suite("test_fsspec.py")


@slow
def test_dask_datasets_and_a_later_python():
    need("pytest", "distributed", "datasets", "zarr", python=LARGE)
    # Otherwise `datasets` reports each load to its makers.
    quiet = {"HF_UPDATE_DOWNLOAD_COUNTS": "0"}
    return suite("test_engines.py", "test_processes.py", python=LARGE, **quiet)


LOCAL_CACHE = """
import ebbtide, os, pickle, pytest, subprocess, sys
from concurrent.futures import ThreadPoolExecutor
cache, data = sys.argv[1], os.urandom(300_000)
ebbtide.Client().put("f", data)
subprocess.run(["ebb", "flush", "--wait"], check=True)
with ebbtide.Client(cache_dir=cache, cache_size=1e8) as client:
    assert client.get("f") == data and client.local_cache_stats().hits == 0
    while client.local_cache_stats().stored_bytes < len(data):
        assert not client.local_cache_stats().last_problem
    copy = pickle.loads(pickle.dumps(client))
    # The parent's threads for the cache are still there, and idle.
    for _ in range(8):
        if os.fork() == 0:
            os._exit(set(ThreadPoolExecutor(8).map(client.get, ["f"] * 32)) != {data})
    assert [os.wait()[1] for _ in range(8)] == [0] * 8
if os.fork() == 0:
    sys.exit(copy.get("f") != data or copy.local_cache_stats().hit_bytes != len(data))
assert os.wait()[1] == 0
broken = ebbtide.Client(cache_dir="/dev/null")
assert broken.get("f") == data and "Not a directory" in broken.local_cache_stats().last_problem
for wrong in {"cache_size": 1e9}, {"cache_dir": "cache"}, {"cache_dir": cache, "cache_size": 5}:
    with pytest.raises((ValueError, OSError), match="cache_"):
        ebbtide.Client(**wrong)
"""


@slow
def test_workers_share_a_local_cache():
    need("pytest")
    with cluster(nodes=1) as c:
        install(c)
        run(c, "-c", LOCAL_CACHE, c.dir.parent / "cache")


TOKENS = """
import ebbtide, fsspec, pickle, pytest, subprocess, sys
ada, bob, file = sys.argv[1:]
client = ebbtide.Client(token=ada)
client.put("users/ada/a", b"1")
assert ebbtide.Client(token_file=file).get("users/ada/a") == b"1"
copy = pickle.loads(pickle.dumps(client))
assert fsspec.filesystem("ebb", token=ada).cat("users/ada/a") == copy.get("users/ada/a") == b"1"
# fsspec keeps file systems by the text of their options.
for options in {"token": bob}, ebbtide.Client(token=bob).storage_options:
    assert fsspec.filesystem("ebb", **client.storage_options).exists("users/ada/a")
    assert not fsspec.filesystem("ebb", **options).exists("users/ada/a")
with pytest.raises(PermissionError):
    client.put("elsewhere", b"")
said = subprocess.run(["ebb", "--token-file", ada, "ls"], capture_output=True, text=True).stderr
assert "in place of a token file" in said and ada not in said, said
changed = lambda at: ada[:at] + ("A" if ada[at] != "A" else "B") + ada[at + 1 :]
for wrong in "nonsense", ada[:-9], *map(changed, range(5, len(ada) - 2, 9)):
    with pytest.raises(PermissionError, match="token") as refused:
        ebbtide.Client(token=wrong)
    assert wrong not in str(refused.value)
subprocess.run(["ebb", "user", "revoke", "ada"], check=True)
with pytest.raises(PermissionError):
    while True:
        client.put("users/ada/a", b"2")
"""


def test_a_token_reaches_its_volumes_and_a_wrong_one_is_a_permission_error():
    need("pytest", "fsspec")
    with cluster(nodes=1) as c:
        install(c)
        ada, bob = team(c)
        run(c, "-c", TOKENS, ada.token, bob.token, ada.file)


FLUSH = """
import asyncio, ebbtide, fsspec, pytest, sys
client, fs = ebbtide.Client(), fsspec.filesystem("ebb")
for name in "sync/a", "async/a", "url/a", "target/a", "users/ada/a", "refused/a":
    client.put(name, bytes(100_000))
client.put("sync/queued", b"1", sync=False)
client.flush("sync")
fs.flush("ebb://url")
client.flush("link")
ebbtide.Client(token=sys.argv[1]).flush()
async def main():
    async with ebbtide.AsyncClient() as client:
        await client.flush("async/a", timeout="5m")
asyncio.run(main())
with pytest.raises(OSError, match="refused/a: .*AccessDenied"):
    client.flush("refused")
with pytest.raises(TimeoutError, match="goes on"):
    client.flush("refused", timeout=0)
with pytest.raises(FileNotFoundError):
    client.flush("missing")
with client.job() as job, pytest.raises(OSError, match="keep them"):
    job.flush()
"""


def test_flush_waits_for_the_bucket_and_names_refused_files():
    need("pytest", "fsspec")
    with cluster(nodes=1, s3="any") as c:
        install(c)
        ada, _ = team(c)
        (c.mount() / "link").symlink_to("target")
        c.s3.front.rule = lambda r: (
            refuse(403, "AccessDenied") if r.op == "PUT" and r.key == "refused/a" else None
        )
        run(c, "-c", FLUSH, ada.token)
        stored = {key for key in c.s3.keys() if key.endswith(("/a", "/queued"))}
        flushed = {"sync/a", "sync/queued", "async/a", "url/a", "target/a", "users/ada/a"}
        check(flushed <= stored and "refused/a" not in stored, stored)
        c.s3.front.rule = None


WARM = """
import asyncio, ebbtide, fsspec, pytest
client = ebbtide.Client()
with pytest.raises(OSError, match="lost: not all of it is cached"):
    client.warm("lost")
with pytest.warns(RuntimeWarning, match="dangling"):
    client.warm("sync")
fsspec.filesystem("ebb").warm("ebb://url/a")
async def main():
    async with ebbtide.AsyncClient() as client:
        await client.warm("async", timeout=300)
asyncio.run(main())
"""


def test_warm_returns_when_reads_need_no_bucket():
    need("pytest", "fsspec")
    with cluster(nodes=1, s3="any") as c:
        install(c)
        data, m = os.urandom(5 << 20), c.mount()
        for name in "sync", "async", "url", "lost":
            c.s3.put(f"{name}/a", data)
        (m / "sync/dangling").symlink_to("nowhere")

        def refuse_reads(*keys):
            c.s3.front.rule = lambda r: (
                refuse(403, "AccessDenied") if r.op == "GET" and r.key in keys else None
            )

        refuse_reads("lost/a")
        run(c, "-c", WARM)
        refuse_reads("sync/a", "async/a", "url/a")
        for name in "sync", "async", "url":
            check((m / name / "a").read_bytes() == data, f"{name}/a has other bytes")


BUCKET_IN_URL = """
import asyncio, ebbtide, fsspec, pandas, pytest, sys
token, root = sys.argv[1:]
client, fs, name = ebbtide.Client(), fsspec.filesystem("ebb"), root.split("/")[0]
url = f"ebb://{root}/out/x"
client.put("a", b"1")
async def put():
    async with ebbtide.AsyncClient() as client:
        await client.put(url, b"")
for call in (
    lambda: pandas.DataFrame({"n": [1]}).to_csv(url),
    lambda: pandas.read_csv(url),
    lambda: fsspec.open(url, "wb").open(),
    lambda: fs.exists(url),
    lambda: fs.glob(f"{url}/*"),
    lambda: fs.cat_ranges([url], 0, 1),
    lambda: fs.pipe({url: b""}),
    lambda: fs.mv("a", url),
    lambda: client.put(url, b""),
    lambda: client.get_many(["a", url]),
    lambda: client.copy("a", url),
    lambda: asyncio.run(put()),
    lambda: ebbtide.Client(token=token).get(url),
):
    with pytest.raises(ValueError, match="use ebb://out"):
        call()
with pytest.raises(ValueError, match=f"ebb://PATH means .*://{root}/PATH"):
    client.put(f"ebb://{name}/teammate/x", b"")
assert not client.exists(name)
client.put(f"ebb://{name}2/x", b"")
client.create_dir(name)
fs.pipe(url, b"meant")
assert client.get(url) == client.get(f"{root}/out/x") == b"meant"
"""


def test_a_url_that_begins_with_the_buckets_name_is_refused_with_the_right_one():
    need("pytest", "fsspec", "pandas")
    with cluster(start=False, nodes=1, s3="any") as c:
        bucket = f"{c.up_options['bucket']}/team"
        c.up(bucket=bucket)
        install(c)
        run(c, "-c", BUCKET_IN_URL, team(c)[0].token, bucket.partition("://")[2])


AMONG_OTHERS = """
import ebbtide, fsspec, pathlib, sys
one, two = map(pathlib.Path, sys.argv[1:])
client, fs = ebbtide.Client(), fsspec.filesystem("ebb")
assert client.get("theirs/a") == b"of boto3"
for n in range(20):
    client.put("set/f", b"%d" % n)
    assert (one / "set/f").read_bytes() == b"%d" % n
    (two / "set/f").write_bytes(b"mount %d" % n)
    assert fs.cat("set/f") == client.get("set/f") == b"mount %d" % n
fs.pipe("set/big", bytes(17 << 20))
fs.mv("theirs/a", "set/a")
fs.rm("set/f")
assert sorted(path.name for path in (two / "set").iterdir()) == ["a", "big"]
"""


@slow
def test_it_works_with_the_smallest_key_beside_two_mounts_and_another_tool():
    need("fsspec")
    with cluster(start=False, s3="minio", nodes=1, bucket=f"s3://ebb/{access.PREFIX}") as c:
        c.s3.put(f"{access.PREFIX}theirs/a", b"of boto3")
        c.extra_env |= c.s3.key_with(access.smallest_policy())
        c.up()
        install(c)
        run(c, "-c", AMONG_OTHERS, c.mount("one"), c.mount("two"))
        c.down()
        files = [key for key in c.s3.keys() if ".ebb/" not in key and not key.endswith("/")]
        check(files == [f"{access.PREFIX}set/{name}" for name in ("a", "big")], files)
        check(c.s3.get(files[0]) == b"of boto3", "the bytes")


OUTAGE = """
import asyncio, ebbtide, fsspec, glob, os, pytest, signal, sys, time
servers = [int(pid) for pid in sys.argv[1:]]
client, fs = ebbtide.Client(timeout=2), fsspec.filesystem("ebb", timeout=2)
other = ebbtide.AsyncClient(timeout=2)
client.put("a", bytes(8 << 20))
assert fs.exists("a") and asyncio.run(other.exists("a"))

def stands(pid):
    return all(") T " in open(stat).read() for stat in glob.glob(f"/proc/{pid}/task/*/stat"))

def outage():
    [os.kill(pid, signal.SIGSTOP) for pid in servers]
    try:
        while not all(map(stands, servers)):
            time.sleep(0.01)
        # A put first: until its lease ends, a client may answer a read by itself.
        for call in lambda path: asyncio.run(other.put(path, b"")), client.get, fs.exists:
            with pytest.raises((TimeoutError, ConnectionError), match="ebb status"):
                call("b")
    finally:
        [os.kill(pid, signal.SIGCONT) for pid in servers]

outage()
assert len(client.get("a")) == 8 << 20
# A child has none of its parent's threads, so it needs its own for the clock of the timeouts.
if not os.fork():
    assert client.exists("a")
    outage()
    sys.exit()
assert os.wait()[1] == 0
# The exit doesn't wait long for servers that are gone.
[os.kill(pid, signal.SIGSTOP) for pid in servers]
"""


@slow
def test_calls_end_with_a_timeout_while_the_cluster_is_away_also_in_a_child():
    need("pytest", "fsspec")
    with cluster(nodes=1) as c:
        install(c)
        c.runs_final_fsck = False
        run(c, "-c", OUTAGE, *map(c.pid, c.servers()))


@slow
def test_the_package_and_the_examples_have_strict_types():
    need("mypy", "torch", "distributed", "safetensors", python=LARGE)
    with tempfile.TemporaryDirectory() as cache:
        command = [LARGE, "-m", "mypy", "--strict", "--cache-dir", cache, "ebbtide", "examples"]
        done = subprocess.run(command, cwd=PACKAGE, text=True, capture_output=True)
    check(done.returncode == 0, done.stdout + done.stderr)
    return done.stdout.strip()


def example(c, name, *arguments):
    """Runs an example, whose output must be in the page."""
    said = run(c, PACKAGE / "examples" / name, *arguments, python=LARGE)
    check(
        said and said in (pages.ROOT / "docs/use/LIBRARY.md").read_text(),
        f"{name} printed:\n{said}",
    )
    return said


@slow
def test_a_loader_reads_small_files_in_workers():
    need("torch", python=LARGE)
    with cluster(s3="any", nodes=1) as c:
        install(c)
        example(c, "loader.py")


@slow
def test_a_checkpoint_is_read_back_after_its_node_died():
    need("torch", python=LARGE)
    with cluster(s3="any", nodes=2, replicas=2) as c:
        install(c)
        example(c, "checkpoint.py")
        check(not c.s3.keys("runs/line/c"), "only the nodes have the checkpoint")
        # The controller must not start the node again before its disk is gone.
        with harness.paused_process(c.pid("controller")):
            c.kill9("node-1")
            shutil.rmtree(c.dir / "nodes/node-1")
        check("resumed at step 100" in example(c, "checkpoint.py"), "it begins anew")
        c.runs_final_fsck = False


@slow
def test_a_model_is_loaded_with_safetensors():
    need("safetensors", python=LARGE)
    model = TOOLS / "minilm/model.safetensors"
    if not model.exists():
        raise Skipped("the model is not downloaded")
    with cluster(s3="any", nodes=1) as c:
        install(c)
        example(c, "model.py", model)
        c.ebb("scale", 0, "--wait")
        example(c, "model.py")


@slow
def test_a_shuffle_on_dask_brings_nodes_and_leaves_nothing_behind():
    need("distributed", python=LARGE)
    with cluster(s3="any", nodes=1, size="256MiB", flush_after_ms=1000) as c:
        install(c)
        example(c, "shuffle.py")
        c.ebb("scale", "auto", "--min", 1, "--max", 3)
        counts, ended = [], threading.Event()

        def nodes():
            counts.append(sum(n["state"] == "active" for n in c.status()["map"]["nodes"]))
            return counts[-1]

        def watch():
            while not ended.wait(0.5):
                nodes()

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            said = run(c, PACKAGE / "examples/shuffle.py", 6_000_000, python=LARGE)
        finally:
            ended.set()
            watcher.join()
        check("48,000,000 numbers, in order: True" in said, said)
        check(max(counts) > 1, f"384 MB have brought no node: {counts}")
        wait_for("one node again", lambda: nodes() == 1, 200, pause=0.5)
        c.ebb("flush", "--wait")
        check(json.loads(c.ebb("job", "list", "--json").stdout) == [], "no job is left")
        wait_for("no spilled objects", lambda: not c.s3.keys(".ebb/jobs/"))
        check(len(c.bucket_sizes()) == 8, f"the bucket has only the result: {c.bucket_sizes()}")
        check("Python, pid" not in json.dumps(c.status()), "no session is left")
        return f"nodes: 1, {max(counts)}, 1"


@slow
def test_the_code_of_the_page_runs():
    need("fsspec", "pandas", "pyarrow", "zarr")
    with cluster(nodes=1) as c:
        install(c)
        (c.dir.parent / "page.py").write_text(
            "\n".join(pages.blocks("docs/use/LIBRARY.md", "python"))
        )
        run(c, "page.py")


@large
def test_pip_installs_the_package_from_a_git_url():
    """Builds the last commit, outside of this tree, with the profile `dev`."""
    with cluster(nodes=1) as c:
        home = c.dir.parent
        run(c, "-m", "venv", home / "new")
        python, url = home / "new/bin/python", f"git+file://{pages.ROOT}#subdirectory=client/python"
        install = "-m", "pip", "install", "-q", "--no-cache-dir", "-Cbuild-args=--profile=dev", url
        run(c, *install, python=python, CARGO_TARGET_DIR=str(home / "target"))
        use = "import ebbtide, fsspec; ebbtide.Client().put('a', b'1')\n"
        said = run(c, "-c", f"{use}print(fsspec.open('ebb://a').open().read())", python=python)
        check(said == "b'1'\n", said)
        check(not (home / "new/bin/ebb").exists(), "INSTALL.md says that this gives no `ebb`")


@slow
def test_a_wheel_works_in_a_new_environment_without_rust():
    wheels = Path(os.environ.get("CARGO_TARGET_DIR", pages.ROOT / "target")).resolve() / "wheels"
    if not (wheel := next(wheels.glob("ebbtide-*"), None)):
        raise Skipped("needs the wheel that `scripts/test all` builds")
    with cluster(start=False, nodes=1) as c:
        home = c.dir.parent
        check(re.search(r"-cp311-abi3-", wheel.name), f"one wheel for 3.14 and later: {wheel.name}")
        run(c, "-m", "venv", home / "new")
        new = {"python": home / "new/bin/python", "PATH": str(home / "new/bin")}
        run(c, "-m", "pip", "install", "-q", "--no-index", "-f", wheels, "ebbtide", **new)
        c.program = home / "new/bin/ebb"
        c.up()
        use = "import ebbtide, fsspec; ebbtide.Client().put('a', b'1')\n"
        check(
            run(c, "-c", f"{use}print(fsspec.open('ebb://a').open().read())", **new) == "b'1'\n",
            use,
        )
        check(any(home.glob("new/lib/*/site-packages/ebbtide/py.typed")), "the wheel has types")
        check((c.mount() / "a").read_bytes() == b"1", "the wheel's `ebb` mounts")
        return f"{wheel.name}, {wheel.stat().st_size / 1e6:.1f} MB"
