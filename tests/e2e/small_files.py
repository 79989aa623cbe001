"""Trees of small files through a mount: what they cost, and what a crash leaves of them."""

import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import threading
import time

from bad_input import refused
from harness import (
    alone,
    check,
    check_time,
    cluster,
    digest,
    kill_mount,
    mount_stats,
    paused_process,
    same,
    server_of,
    slow,
    wait_for,
)

NOWSYNC = ["-o", "nowsync"]


def source_tree(root, files, seed=1, size_max=1 << 20):
    """Makes a tree with seven files for each directory. 93 % of them have at most 32 KiB."""
    rng, dirs = random.Random(seed), [root]
    root.mkdir()
    for n in range(files * 744 // 5000):
        dirs.append(rng.choice(dirs) / f"{rng.randrange(1 << 16):04x}-{n}")
        dirs[-1].mkdir()
    for n in range(files):
        size = min(int(rng.lognormvariate(8.2, 1.5)), size_max)
        text = f"{n} {rng.randbytes(size // 2).hex()}\n"
        (rng.choice(dirs) / f"{rng.randrange(1 << 16):04x}-{n}.txt").write_text(text)
    return root


def round_trips(c, mount):
    """The requests of a mount so far, for which it has waited."""
    sent = json.loads(c.ebb("stats", mount, "--json").stdout)
    kinds = "leader_queries", "leader_changes", "node_reads", "node_writes"
    return sum(sent[kind]["count"] for kind in kinds)


def log_entries(status):
    return dict(status["counters"])["log_entries"]


def synced_writes(status):
    """The entries of the metadata log so far, and the batches of the nodes' journals."""
    cores = [core for node in status["nodes"] for core in node["cores"]]
    return sum(core["journal_batches"] for core in cores) + log_entries(status)


def archive(c, files, size_max=1 << 20):
    """A tree, and the command that unpacks it in the working directory."""
    source = source_tree(c.dir.parent / "tree", files, size_max=size_max)
    subprocess.run("tar c --format=posix -f tree.tar tree".split(), cwd=c.dir.parent, check=True)
    return source, ["tar", "xf", c.dir.parent / "tree.tar"]


def grep(tree):
    """All lines, each with its file's name."""
    found = subprocess.run(["grep", "-r", ""], cwd=tree, capture_output=True, check=True)
    return sorted(found.stdout.splitlines())


@slow
def test_a_first_grep_takes_three_round_trips_for_ten_files():
    files, said = 1500, []
    with cluster(s3="any", nodes=1) as c:
        source, m = source_tree(c.dir.parent / "tree", files), c.mount()
        subprocess.run(["cp", "-r", source, m], check=True)
        for state in "dirty", "flushed", "cold":
            if state == "flushed":
                c.ebb("flush", "/", "--wait")
            elif state == "cold":
                c.ebb("evict", "/")
            reader = c.mount(state)
            before = round_trips(c, reader)
            check(grep(reader / "tree") == grep(source), f"{state}: grep finds the same lines")
            each = (round_trips(c, reader) - before) / files
            check(each <= 0.3, f"{state}: {each:.2f} round trips for a file")
            said.append(f"{state} {each:.2f}")
            c.umount(reader)
    return "round trips for a file: " + ", ".join(said)


@slow
def test_stats_in_the_order_of_names_share_round_trips_and_miss_no_change():
    """As `git status` does: no listing comes first."""
    with cluster(s3="any", nodes=1) as c:
        (source, untar), m, reader = archive(c, 1000, 4096), c.mount(), c.mount("reader")
        subprocess.run(untar, cwd=m, check=True)
        c.ebb("flush", "/", "--wait")
        paths = sorted(str(file.relative_to(source.parent)) for file in source.rglob("*.txt"))
        before = round_trips(c, reader)
        for n, path in enumerate(paths):
            size = (source.parent / path).stat().st_size
            if n % 50 == 49:
                os.truncate(m / path, size := 1)
            check((reader / path).stat().st_size == size, f"the size of {path}")
        each = (round_trips(c, reader) - before) / len(paths)
        # Files that are due for a comparison with the bucket come one by one, until its LIST ends.
        check(each <= 0.6, f"{each:.2f} round trips for a file")
    return f"{each:.2f} round trips for a file"


# Two timers send batches that are not full, so their number grows with the time and not with the
# files. A mount sends its queue after 30 ms without a change, and a busy machine makes each program
# pause for so long. The leader logs the finished deletes of an earlier `rm` every 250 ms.
TIMED_BATCHES_PER_S = 1 / 0.03 + 1 / 0.25


@slow
@alone
def test_untar_and_rm_take_a_round_trip_and_a_synced_write_for_five_files():
    """With `nowsync` it is one for ten files on any machine, plus the most that the timers can add.

    The staged files of a batch are written all at once, which is one round trip. Such a batch takes
    two changes at the leader."""
    files, said = 2000, []
    with cluster(s3="any", nodes=1) as c:
        (source, untar), first = archive(c, files), c.mount("mnt", *NOWSYNC)
        second = c.mount("second", *NOWSYNC)

        sizes = [path.stat().st_size for path in source.rglob("*.txt")]
        staged_files = sum(16 << 10 < size <= 1 << 20 for size in sizes)

        def leader_changes(mount):
            return mount_stats(mount)["leader_changes"]["count"]

        def counted(what, mount, command):
            writes, trips = synced_writes(c.settle()), round_trips(c, mount)
            changes = leader_changes(mount)
            begun = time.monotonic()
            subprocess.run(command, cwd=mount, check=True)
            seconds = time.monotonic() - begun
            writes, trips = synced_writes(c.settle()) - writes, round_trips(c, mount) - trips
            if command is untar:
                trips += (leader_changes(mount) - changes) // 2 - staged_files
            said.append(f"{what} {trips / files:.2f}, {writes / files:.2f} in {seconds:.1f} s")
            check(min(trips, writes) > 0, said[-1])
            check(max(trips, writes) <= files / 10 + seconds * TIMED_BATCHES_PER_S, said[-1])
            check_time(max(trips, writes) <= files / 5, said[-1])

        counted("untar", first, untar)
        before = log_entries(c.status())
        c.ebb("flush", "/", "--wait")
        entries = log_entries(c.status()) - before
        check(entries < files / 3, f"the stores of a flush share log entries: {entries}")
        same(digest(source), digest(second / "tree"), "the second mount")
        counted("rm after a flush, second mount", second, ["rm", "-rf", "tree"])
        counted("untar", first, untar)
        counted("rm", first, ["rm", "-rf", "tree"])
        c.ebb("flush", "/", "--wait")
        check(not os.listdir(second) and not c.bucket_sizes(), "nothing is left")
    return "round trips, synced writes for a file: " + "; ".join(said)


@slow
def test_tar_and_rm_notice_no_kill_or_pause_of_the_mounts_server():
    with cluster(nodes=1) as c:
        (source, untar), m, second = archive(c, 1500), c.mount(), c.mount("second")
        rng, kills = random.Random(1), 0
        for command in [*untar, "-v"], ["rm", "-rv", "tree"]:
            with subprocess.Popen(command, cwd=m, stdout=subprocess.PIPE, pipesize=4096) as program:
                for n, _ in enumerate(program.stdout):
                    if n == 700:
                        # The write returns when the stopped mount has lost its lease.
                        os.listdir(m)
                        with paused_process(server_of(m)):
                            (second / command[0]).touch()
                    elif rng.randrange(100) == 0:
                        os.kill(server_of(m), signal.SIGKILL)
                        os.statvfs(m)
                        kills += 1
            check(program.returncode == 0, f"{command[0]} has failed")
            if command[0] == "tar":
                same(digest(source), digest(second / "tree"), "the second mount")
        check(not (second / "tree").exists(), "the tree is gone")
    return f"{kills} kills"


@slow
def test_a_dead_mount_leaves_a_beginning_of_an_untar():
    with cluster(nodes=1) as c:
        (source, untar), m, second = archive(c, 1500), c.mount(), c.mount("second")
        order = subprocess.check_output(["tar", "tf", untar[2]], text=True).split()[1:]
        order = [os.path.relpath(name, "tree") for name in order]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "pipesize": 4096}
        with subprocess.Popen([*untar, "-v"], cwd=m, **pipes) as tar:
            for n, _ in enumerate(tar.stdout):
                if n == 500:
                    subprocess.run(["sync", m], check=True)
                elif n == 800:
                    kill_mount(m)
        wait_for("the end of its session", lambda: len(c.status()["sessions"]) == 1)
        whole, left = digest(source, False), digest(second / "tree", False)
        check(len(left) >= 499, f"only {len(left)} names were synced")
        check(set(left) == set(order[: len(left)]), "the names are a beginning of the archive")
        # The last file may have been open.
        del left[order[len(left) - 1]]
        same({name: whole[name] for name in left}, left, "the closed files")
    return f"{len(left)} of {len(order)} names"


@slow
def test_tar_notices_no_pause_that_outlasts_the_mounts_session():
    with cluster(nodes=1, flush_after_ms=200) as c, contextlib.ExitStack() as pauses:
        # Only the result of a request that was under way would be unknown, so no file needs one.
        (source, untar), reader, tars = archive(c, 600, 100_000), c.mount(), {}
        for name in "abc":
            mount = c.mount(name, *NOWSYNC)
            (mount / name).mkdir()
            pipe = {"stdout": subprocess.PIPE, "pipesize": 4096}
            tars[name] = subprocess.Popen([*untar, "-v"], cwd=mount / name, **pipe)
            list(itertools.islice(tars[name].stdout, 200))
            pauses.enter_context(paused_process(server_of(mount)))
        wait_for("the end of their sessions", lambda: len(c.status()["sessions"]) == 1)
        c.ebb("flush", "/", "--wait")
        pauses.close()
        for name, tar in tars.items():
            tar.communicate()
            check(tar.returncode == 0, "tar has failed")
            same(digest(source), digest(reader / name / "tree"), name)


@slow
def test_an_unmount_loses_no_closed_file_while_the_leader_is_away():
    with cluster(nodes=1) as c:
        m, second, leader, names = c.mount("mnt", *NOWSYNC), c.mount("second"), c.pid("meta"), []
        (m / "d").mkdir()

        def unmounts_with_a_queue():
            for _ in range(30):
                names.append(str(len(names)))
                (m / "d" / names[-1]).write_text("closed")
            with paused_process(leader):
                if mount_stats(m)["queued_batches"]:
                    refused(c.ebb("umount", m, ok=False), 5, "has not confirmed")
                    c.ebb("umount", "--lazy", m)
                    return True

        wait_for("a queue", unmounts_with_a_queue)
        c.mounts.remove(m)
        check(all((second / "d" / name).read_text() == "closed" for name in names), "the files")


@slow
def test_closed_files_outlive_the_expiry_of_a_token():
    with cluster(nodes=1) as c:
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/v", "--owner", "ada")
        reader, token = c.mount(), c.dir.parent / "token"
        token.write_text(c.ebb("token", "create", "--user", "ada", "--for", "8s").stdout)
        own = c.mount("ada", "--token-file", token, *NOWSYNC) / "v"
        with contextlib.suppress(OSError):
            for closed in itertools.count():
                (own / str(closed)).write_text("closed")
        token.write_text(c.ebb("token", "create", "--user", "ada").stdout)
        wait_for(
            "a sync", lambda: not subprocess.run(["sync", own], capture_output=True).returncode
        )
        last = range(closed)[-500:]
        check(last and all((reader / f"v/{n}").read_text() == "closed" for n in last), "the files")


def write_and_sync(path, size):
    with open(path, "wb", buffering=0) as file:
        file.write(bytes(size))
        os.fsync(file.fileno())


@slow
def test_a_long_queue_of_dirty_files_delays_no_other_top_level_directory():
    with cluster(s3="any", nodes=1, flush_after_ms=500) as c:
        m, files, is_open, puts = c.mount("mnt", *NOWSYNC), 5000, threading.Event(), []

        def gate(request):
            if request.op == "PUT" and not request.key.startswith(".ebb"):
                is_open.wait()
                puts.append(request.key)

        c.s3.front.rule = gate
        for n in range(files):
            (m / f"busy/{n // 100}").mkdir(parents=True, exist_ok=True)
            (m / f"busy/{n // 100}/{n}").write_text("x")
        (m / "other").mkdir()
        write_and_sync(m / "other/f", 100)
        is_open.set()
        wait_for("the other file", lambda: "other/f" in puts, 200)
        before = puts.index("other/f")
        check(before < files / 2, f"{before} of {files} older files were stored first")
        return f"{before} of {files} older files were stored first"


def test_status_and_doctor_name_the_cost_of_a_lost_disk():
    with cluster(nodes=2, replicas=2) as c:

        def costs(*texts):
            wait_for(f"{texts}", lambda: all(text in c.status()["disk_loss"] for text in texts))
            for command in ("status", "doctor"):
                said = c.ebb(command, ok=False).stdout
                check(all(text in said for text in texts), said)
            return "only one metadata server" in said

        check(
            costs("would now cost nothing", "bucket itself is in"),
            "a warning of two copies with one voter",
        )
        m = c.mount()
        write_and_sync(m / "small", 100)
        write_and_sync(m / "large", 1 << 20)
        costs("would now cost 2 changes (the metadata server's disk).")
        c.ebb("meta", "add")
        costs("would now cost 2 changes (a metadata server's disk: the others would be no majority")
        c.ebb("meta", "add")
        check(not costs("would now cost nothing", "they share would cost 2 changes"), "a warning")
        follower = next(v["id"] for v in c.status()["voters"] if v["role"].lower() == "follower")
        with paused_process(c.pid("meta" if follower == 1 else f"meta-{follower}")):
            wait_for("a silent voter", lambda: "be no majority" in c.status()["disk_loss"])
        with paused_process(c.pid("node-2")):
            wait_for("a silent node", lambda: "(the disk of node " in c.status()["disk_loss"])
        c.ebb("scale", 1, "--wait")
        write_and_sync(m / "later", 1 << 20)
        costs("would now cost up to ", "(the disk of node ")
        said = c.ebb("meta", "remove", follower).stderr
        check("two voters are left" in said, f"no warning of two voters: {said}")
