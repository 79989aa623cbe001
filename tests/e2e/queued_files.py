"""Files of up to 1 MiB and renames in a mount's queue: what they cost, and what a crash leaves."""

import os
import random
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from harness import (
    Skipped,
    calls_begun,
    check,
    cluster,
    digest,
    kill_mount,
    large,
    mount_stats,
    same,
    server_of,
    slow,
    wait_for,
)
from small_files import NOWSYNC, round_trips, source_tree, synced_writes


def content(n, size):
    return random.Random(n).randbytes(size)


def leader_requests(mount):
    stats = mount_stats(mount)
    return stats["leader_queries"]["count"] + stats["leader_changes"]["count"]


def synced_writes_of_200_kib():
    """Writes 1,000 such files to a new cluster. Returns the synced writes for each."""
    files, size = 1000, 200 << 10
    with cluster(s3="any", nodes=1, size="1GiB") as c:
        m, second = c.mount("mnt", *NOWSYNC), c.mount("second")
        (m / "d").mkdir()
        before, trips = c.settle(), leader_requests(m)
        check(len(before["nodes"][0]["cores"]) == 1, "the node has one core")
        for n in range(files):
            (m / f"d/{n}").write_bytes(content(n, size))
        subprocess.run(["sync", m / "d"], check=True)
        after, trips = c.settle(), (leader_requests(m) - trips) / files
        logged = dict(after["counters"])["log_bytes"] - dict(before["counters"])["log_bytes"]
        said = f"for a file: {trips:.2f} round trips, {logged // files} bytes of log"
        check(trips <= 0.3 and logged < files * 2048, said)
        print(said, flush=True)
        for n in range(files):
            check((second / f"d/{n}").read_bytes() == content(n, size), f"the bytes of {n}")
        return (synced_writes(after) - synced_writes(before)) / files


@large
def test_files_of_200_kib_share_round_trips_and_syncs_and_stay_out_of_the_log():
    """A node's batch has the writes that arrive during its previous sync. So the count follows the
    disk's speed, and short runs differ by a factor of two. The limit is for their mean."""
    runs = [synced_writes_of_200_kib() for _ in range(5)]
    syncs = sum(runs) / len(runs)
    said = f"{syncs:.2f} synced writes for a file ({min(runs):.2f} to {max(runs):.2f})"
    check(syncs <= 0.3, said)
    return said


def test_each_size_at_a_limit_is_whole_for_another_mount():
    sizes = [limit + more for limit in (1, 16 << 10, 1 << 20) for more in (-1, 0, 1)] * 2
    with cluster(s3="any", nodes=1) as c:
        mounts = c.mount("queued", *NOWSYNC), c.mount("plain")
        for m, other in mounts, reversed(mounts):
            (d := m / m.name).mkdir()
            for n, size in enumerate(sizes):
                (d / "tmp").write_bytes(content(n, size))
                (d / "tmp").rename(d / str(n))
            for n, size in enumerate(sizes):
                check((other / d.name / str(n)).read_bytes() == content(n, size), f"{size} bytes")
        c.ebb("flush", "/", "--wait")
        c.ebb("fsck")


def test_a_small_new_file_costs_one_change_and_no_write_to_a_node_and_writers_share_changes():
    def untar(top, numbers):
        for n in numbers:
            with open(top / str(n), "xb", 0) as file:
                file.write(content(n, 16 << 10))
                os.utime(file.fileno(), (1, 1))
                os.chmod(file.fileno(), 0o600)

    def costs(work):
        before = mount_stats(m)
        work()
        after = mount_stats(m)
        return [after[k]["count"] - before[k]["count"] for k in ("leader_changes", "node_writes")]

    with cluster(nodes=1) as c, ThreadPoolExecutor(8) as pool:
        (d := (m := c.mount()) / "d").mkdir()
        untar(d, range(20))
        alone = costs(lambda: untar(d, range(20, 220)))
        check(200 <= alone[0] <= 220 and alone[1] == 0, f"changes and writes: {alone}")
        parts = [range(n, n + 50) for n in range(300, 700, 50)]
        together = costs(lambda: list(pool.map(untar, [d] * 8, parts)))
        check(together[0] < 400 and together[1] == 0, f"changes and writes: {together}")
    return f"{alone[0]} changes for 200 files, and {together[0]} for 400 of 8 writers"


def test_a_record_in_a_reopened_log_costs_one_change():
    records = 200
    with cluster(nodes=1) as c:
        (d := (m := c.mount()) / "run").mkdir()
        before = mount_stats(m)["leader_changes"]["count"]
        for _ in range(records):
            with open(d / "events.out.tfevents.0", "ab") as log:
                log.write(b"record")
        changes = mount_stats(m)["leader_changes"]["count"] - before
        check(records <= changes < 1.7 * records, f"{changes} changes for {records} records")
        kept = (c.mount("second") / "run/events.out.tfevents.0").read_bytes()
        check(kept == b"record" * records, f"the log has {len(kept)} bytes")
    return f"{changes} changes for {records} records"


@large
def test_rsync_takes_three_round_trips_for_ten_files():
    files = 600
    with cluster(s3="any", nodes=1) as c:
        source, m = source_tree(c.dir.parent / "tree", files), c.mount("mnt", *NOWSYNC)
        # rsync doesn't set a time that is right to the second.
        subprocess.run(
            ["find", source, "-exec", "touch", "-hd", "yesterday", "{}", "+"], check=True
        )
        before = round_trips(c, m)
        subprocess.run(["rsync", "-a", source, m], check=True)
        subprocess.run(["sync", m], check=True)
        each = (round_trips(c, m) - before) / files
        check(each <= 0.3, f"{each:.2f} round trips for a file")
        same(digest(source), digest(c.mount("second") / "tree"), "the second mount")
    return f"{each:.2f} round trips for a file"


@large
def test_pip_makes_one_change_at_the_leader_for_five_renames():
    """pip installs its own wheel, which comes with Python. Each compiled module is renamed."""
    with cluster(s3="any", nodes=1) as c:
        m = c.mount("mnt", *NOWSYNC)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", m / "env"], check=True)
        before = mount_stats(m)["leader_changes"]["count"]
        subprocess.run([m / "env/bin/python", "-Im", "ensurepip"], check=True, capture_output=True)
        changes = mount_stats(m)["leader_changes"]["count"] - before
        said = f"{changes} changes at the leader for {calls_begun(m, 'rename')} renames"
        check(changes <= 0.2 * calls_begun(m, "rename"), said)
    return said


@large
def test_pip_install_pandas_makes_one_change_at_the_leader_for_five_renames():
    """Many of the compiled modules are staged, and pip computes between them."""
    # Without -I, the modules would be compiled into the PYTHONPYCACHEPREFIX of run.py.
    pip = [sys.executable, "-Im", "pip", "--disable-pip-version-check", "-q"]
    with cluster(s3="any", nodes=1, size="1GiB", flush_after_ms=5000) as c:
        m, wheels = c.mount("mnt", *NOWSYNC), c.dir.parent / "wheels"
        download = [*pip, "download", "--only-binary", ":all:", "-d", wheels, "pandas"]
        if subprocess.run(download, capture_output=True).returncode:
            raise Skipped("pip cannot download pandas")
        install = [
            *pip,
            "install",
            "--no-index",
            "-f",
            wheels,
            "--prefix",
            m / "py",
            "-I",
            "pandas",
        ]
        with subprocess.Popen(install, stderr=subprocess.DEVNULL) as process:
            # A busy machine makes such a pause by itself.
            while process.poll() is None and calls_begun(m, "rename") < 300:
                time.sleep(0.1)
            process.send_signal(signal.SIGSTOP)
            time.sleep(1)
            process.send_signal(signal.SIGCONT)
        check(process.returncode == 0, f"pip ended with {process.returncode}")
        changes, renames = mount_stats(m)["leader_changes"]["count"], calls_begun(m, "rename")
        said = f"{changes} changes at the leader for {renames} renames"
        check(changes <= 0.2 * renames, said)
    return said


def put(path, flags, data):
    file = os.open(path, flags | os.O_WRONLY)
    os.write(file, data)
    os.close(file)


def fill(path, data, way):
    """Makes a new file in one of the ways that installers have."""
    if way == "append":
        return put(path, os.O_CREAT | os.O_EXCL | os.O_APPEND, data)
    with open(path, "x+b", buffering=0) as file:
        if way == "close empty":
            file.close()
        elif way == "ftruncate":
            file.truncate(len(data))
        elif way == "fallocate":
            os.posix_fallocate(file.fileno(), 0, len(data))
        if way in ("second open", "close empty"):
            put(path, os.O_TRUNC, data)
        else:
            check(os.fstat(file.fileno()).st_size == len(data), f"the size after {way}")
            file.write(data)


WAYS = ["second open", "close empty", "ftruncate", "fallocate", "append"]


@large
def test_five_new_files_take_one_change_at_the_leader_however_they_are_filled():
    files, said = 100, {}
    with cluster(s3="any", nodes=1) as c:
        m, second = c.mount("mnt", *NOWSYNC), c.mount("second")
        for way in WAYS:
            (m / way).mkdir()
            for n in range(8):
                (m / way / f"first{n}").write_bytes(b"x")
            before = mount_stats(m)["leader_changes"]["count"]
            for n in range(files):
                fill(m / way / str(n), content(n, 3000), way)
            said[way] = (mount_stats(m)["leader_changes"]["count"] - before) / files
        check(max(said.values()) <= 0.2, f"changes for a file: {said}")
        for way in WAYS:
            for n in range(files):
                check((second / way / str(n)).read_bytes() == content(n, 3000), f"{way}: {n}")
    return f"changes for a file: {said}"


def kill_server_while(mount, program, creates):
    """Kills the mount's server each time that it has made some files. Returns how often."""
    kills = 0
    while True:
        goal = calls_begun(mount, "create") + creates
        is_due = lambda: program.done() or calls_begun(mount, "create") >= goal
        wait_for("more files", is_due, pause=0.01)
        if program.done():
            program.result()
            return kills
        os.kill(server_of(mount), signal.SIGKILL)
        os.statvfs(mount)
        kills += 1


@slow
def test_no_way_to_fill_a_new_file_notices_a_kill_of_the_mounts_server():
    return [fill_files_beside_kills(options) for options in ([], NOWSYNC)]


def fill_files_beside_kills(options):
    files = 200
    with cluster(nodes=1, size="1GiB") as c, ThreadPoolExecutor() as pool:
        m, second = c.mount("mnt", *options), c.mount("second")
        (m / "d").mkdir()
        one = lambda n: fill(m / f"d/{n}", content(n, size_of(n) // 10), WAYS[n % len(WAYS)])
        kills = kill_server_while(m, pool.submit(lambda: [*map(one, range(files))]), 15)
        check(kills > 0, "the server was never killed")
        for n in range(files):
            check((second / f"d/{n}").read_bytes() == content(n, size_of(n) // 10), f"file {n}")
        c.ebb("fsck")
    return f"{kills} kills"


def install_pandas_with_uv(c, target):
    """Copies from a cache beside the cluster. Returns whether that has worked."""
    if not shutil.which("uv"):
        raise Skipped("uv is not on the PATH")
    uv = ["uv", "pip", "install", "-q", "--python", sys.executable, "--link-mode", "copy"]
    places = ["--cache-dir", c.dir.parent / "uv", "--target", target]
    return subprocess.run([*uv, *places, "pandas"]).returncode == 0


@large
def test_uv_installs_pandas_with_300_changes_at_the_leader_and_notices_no_kill():
    with cluster(s3="any", nodes=1, size="2GiB") as c, ThreadPoolExecutor() as pool:
        m, second, plain = c.mount("mnt", *NOWSYNC), c.mount("second"), c.dir.parent / "plain"
        if not install_pandas_with_uv(c, plain):
            raise Skipped("uv cannot download pandas")
        check(install_pandas_with_uv(c, m / "calm"), "uv has failed")
        changes = mount_stats(m)["leader_changes"]["count"]
        check(changes <= 300, f"{changes} changes at the leader")
        program = pool.submit(install_pandas_with_uv, c, m / "killed")
        kills = kill_server_while(m, program, 300)
        check(program.result() and kills > 1, f"uv has failed, or ended after {kills} kills")
        for name in "calm", "killed":
            subprocess.run(["diff", "-r", plain, second / name], check=True)
    return f"{changes} changes at the leader; {kills} kills"


def size_of(n):
    return [100, 50_000, 300_000][n % 3]


def install(top, n):
    """Renames a new file into place from another directory, and then over `latest`."""
    for name, data in (str(n), content(n, size_of(n))), ("latest", str(n).encode()):
        (top / "tmp/new").write_bytes(data)
        (top / "tmp/new").rename(top / name)


def check_installed(top):
    """Checks that the files are a whole beginning of what was installed. Returns their number."""
    found = sorted(int(name) for name in os.listdir(top) if name not in ("tmp", "latest"))
    check(found == list(range(len(found))), f"a gap in {found}")
    for n in found:
        check((top / str(n)).read_bytes() == content(n, size_of(n)), f"the bytes of {n}")
    check(len(found) - int((top / "latest").read_text()) in (1, 2), "`latest` is out of order")
    return len(found)


@slow
def test_renames_notice_no_kill_of_the_mounts_server():
    return [rename_beside_kills(options) for options in ([], NOWSYNC)]


def rename_beside_kills(options):
    with cluster(nodes=1, size="1GiB") as c, ThreadPoolExecutor() as pool:
        m, second, kills, progress = c.mount("mnt", *options), c.mount("second"), 0, []
        (m / "d/tmp").mkdir(parents=True)
        program = pool.submit(lambda: [progress.append(install(m / "d", n)) for n in range(900)])
        while not program.done():
            goal = len(progress) + 45
            wait_for("more files", lambda: program.done() or len(progress) >= goal, pause=0.003)
            os.kill(server_of(m), signal.SIGKILL)
            os.statvfs(m)
            kills += 1
        program.result()
        check(check_installed(second / "d") == 900, "all files are there")
        c.ebb("fsck")
    return f"{kills} kills"


@slow
def test_a_dead_mount_leaves_whole_files_in_order_and_with_wsync_all_of_them():
    with cluster(nodes=1, size="1GiB") as c:
        second = c.mount("second")
        for name, options in ("queued", NOWSYNC), ("wsync", []):
            m = c.mount(name, *options)
            (m / name / "tmp").mkdir(parents=True)
            for n in range(150):
                install(m / name, n)
            check(("nowsync" in c.ebb("stats", m).stdout) == bool(options), "the stats' line")
            (m / name / "tmp/target").write_text("old")
            still_open = os.open(m / name / "tmp/open", os.O_CREAT | os.O_WRONLY)
            os.write(still_open, b"new")
            if not options:
                os.rename(m / name / "tmp/open", m / name / "tmp/target")
            check(options or not mount_stats(m)["queued_batches"], "a call has left a batch")
            kill_mount(m)
        wait_for("the end of their sessions", lambda: len(c.status()["sessions"]) == 1)
        check(check_installed(second / "wsync") == 150, "wsync has lost a file")
        check((second / "wsync/tmp/target").read_text() == "new", "the file that was still open")
        c.ebb("fsck")
        return f"{check_installed(second / 'queued')} of 150 queued files are left"


def append_records(path, numbers):
    for n in numbers:
        with open(path, "ab") as log:
            log.write(b"%049d\n" % n)


def records(count):
    return b"".join(b"%049d\n" % n for n in range(count))


def test_records_that_are_closed_one_by_one_share_changes_and_reach_a_follower():
    with cluster(s3="any", nodes=1) as c, ThreadPoolExecutor() as pool:
        m, second = c.mount("mnt", *NOWSYNC), c.mount("second")
        (m / "alone").mkdir()
        (m / "followed").mkdir()
        before, began = mount_stats(m)["leader_changes"]["count"], time.monotonic()
        append_records(m / "alone/log", range(2000))
        changes = mount_stats(m)["leader_changes"]["count"] - before
        # Records leave every 0.2 s, so an overloaded machine needs more bursts. The scripted test
        # has the same count in simulated time, without this allowance.
        seconds = time.monotonic() - began
        allowed = min(max(200, 30 * seconds), 2000)
        check(changes <= allowed, f"{changes} changes at the leader in {seconds:.1f} s")
        check((m / "alone/log").read_bytes() == records(2000), "the writer's mount has all")
        check((second / "alone/log").read_bytes() == records(2000), "the other mount has all")

        for n in range(100):
            append_records(m / "followed/log", [n])
            if n % 10 == 9:
                check((m / "followed/log").read_bytes() == records(n + 1), f"{n + 1} own records")
        writer = pool.submit(append_records, m / "followed/log", range(100, 300))
        with open(second / "followed/log", "rb", buffering=0) as log:
            seen = bytearray(log.read())
            check(seen.startswith(records(100)), "the open sees each closed record")
            wait_for("all records", lambda: seen.extend(log.read()) or len(seen) >= 300 * 50)
        writer.result()
        check(seen == records(300), "the follower has each record once")
    return f"{changes} changes for 2,000 records in {seconds:.1f} s"


def test_queued_appends_survive_kills_of_the_server_and_an_unmount():
    with cluster(s3="any", nodes=1) as c:
        m, second = c.mount("mnt", *NOWSYNC), c.mount("second")
        for run in range(4):
            (m / f"{run}").mkdir()
            append_records(m / f"{run}/log", range(20))
            if run < 3:
                os.kill(server_of(m), signal.SIGKILL)
                os.statvfs(m)
            else:
                c.ebb("umount", m)
            check((second / f"{run}/log").read_bytes() == records(20), f"the records of run {run}")
