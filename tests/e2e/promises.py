"""The times and the durability that docs/use/SEMANTICS.md and docs/run/SECURITY.md promise, where no other
module tests them. Each test with a mount also runs in a delegated directory.

A busy machine makes single rounds late. So a test that has several rounds checks their median.
"""

import contextlib
import errno
import itertools
import json
import mmap
import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from front import refuse
from guest import errno_of, overdue
from harness import (
    BUSY,
    also_delegated,
    check,
    cluster,
    directory,
    expect_delegated,
    is_delegated,
    kill_mount,
    mount_stats,
    names_in,
    paused_process,
    server_of,
    slow,
    stop_holders,
    wait_for,
)
from small_files import NOWSYNC
from through import DURABILITY
from users import User, team

# What a test adds to a promised time, in seconds: its own calls and pauses.
SLACK = 0.75

# Makes a directory every 5 ms, until a call fails. The C library repeats no call after EINTR.
MKDIRS = """
import ctypes, errno, itertools, signal, time
signal.signal(signal.SIGINT, lambda *_: None)
libc = ctypes.CDLL(None, use_errno=True)
print(flush=True)
for n in itertools.count():
    if libc.mkdir(b"%d" % n, 0o755):
        raise SystemExit(print(n, errno.errorcode[ctypes.get_errno()]))
    time.sleep(0.005)
"""


def seconds_of(call):
    begun = time.monotonic()
    call()
    return time.monotonic() - begun


def seconds_until(what, condition, limit=30):
    return seconds_of(lambda: wait_for(what, condition, limit, pause=0.01))


def check_times(what, times, promised):
    took = statistics.median(times)
    check(took <= promised + SLACK, f"{what}: {took:.2f} s, and {promised} s are promised: {times}")
    return f"{what} {took:.2f} s"


def sessions_of_mounts(c):
    return [session for session in c.status()["sessions"] if "mount" in str(session)]


def fill(d):
    """Makes and closes small files. Their last changes are still in a queue."""
    expect_delegated(d)
    for n in range(3):
        (d / f"f{n}").write_text("closed")


def check_filled(d):
    check([(d / f"f{n}").read_text() for n in range(3)] == ["closed"] * 3, f"the files of {d.name}")


@slow
@also_delegated
def test_a_reader_sees_the_writes_to_a_file_that_stays_open():
    """The writer neither syncs nor closes. Each second write makes the file longer."""
    with cluster(nodes=1) as c:
        d, other = directory(c.mount() / "d"), c.mount("other") / "d"
        times = {"overwrite": [], "append": []}
        with open(d / "f", "wb", buffering=0) as writer:
            writer.write(b"0")
            with open(other / "f", "rb", buffering=0) as reader:
                fd = reader.fileno()
                wait_for("the first write", lambda: os.pread(fd, 1, 0) == b"0")
                with mmap.mmap(fd, 1, prot=mmap.PROT_READ) as mapped:
                    for n in range(1, 6):
                        digit = b"%d" % n
                        os.pwrite(writer.fileno(), digit, 0)
                        times["overwrite"].append(seconds_until(n, lambda: mapped[:] == digit))
                        os.pwrite(writer.fileno(), digit, n)
                        times["append"].append(
                            seconds_until(n, lambda: os.pread(fd, 1, n) == digit)
                        )
        return ", ".join(check_times(what, took, 1) for what, took in times.items())


@slow
@also_delegated
def test_a_reader_sees_a_change_that_its_mounts_dead_server_has_missed():
    with cluster(nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        d = directory(m / "d")
        (d / "f").write_text("old")
        with open(d / "f", "rb", buffering=0) as reader:
            check(reader.read() == b"old", "the first bytes")
            os.fsync(reader.fileno())
            (other / "d/f").stat()
            server = server_of(m)
            with contextlib.suppress(ProcessLookupError), paused_process(server):
                with open(other / "d/f", "r+") as writer:
                    writer.write("new")
                os.kill(server, signal.SIGKILL)
            wait_for("the new bytes", lambda: os.pread(reader.fileno(), 3, 0) == b"new", 20)


@slow
@also_delegated
def test_an_open_and_a_truncate_wait_a_second_for_a_program_that_appends():
    with cluster(nodes=1) as c:
        d, other = directory(c.mount() / "d"), c.mount("other") / "d"
        loop = "exec 3>>log; while echo line >&3; do sleep 0.02; done"
        with subprocess.Popen(["sh", "-c", loop], cwd=d) as appender:
            try:
                times = []
                for call in [
                    lambda log: open(log, "r+").close(),
                    lambda log: os.truncate(log, 0),
                ] * 3:
                    wait_for("lines", lambda: (d / "log").exists() and (d / "log").stat().st_size)
                    times.append(seconds_of(lambda: call(other / "log")))
            finally:
                appender.kill()
        return check_times("a wait", times, 1)


@slow
@also_delegated
def test_the_first_call_of_another_client_waits_briefly_and_sees_each_closed_file():
    with cluster(nodes=1) as c:
        m, other, times = c.mount("mnt", *NOWSYNC), c.mount("other"), []
        for n in range(5):
            fill(d := directory(m / f"d{n}"))
            begun = time.monotonic()
            times.append(seconds_of((other / d.name / "f2").stat))
            check_filled(other / d.name)
            stop_holders(d)

        def is_delegated_again():
            (d / "x").mkdir()
            (d / "x").rmdir()
            return is_delegated(d)

        expected = 10 if (d / BUSY).exists() else 0
        wait_for("a new delegation", is_delegated_again, pause=0.01)
        check(time.monotonic() - begun >= expected, "the directory was delegated again too early")
        return check_times("the first call", times, 0.1)


@slow
@also_delegated
def test_closed_files_become_durable_by_themselves_and_before_a_hard_link():
    """Both processes of each mount die. Its directory opens to others with its session's end."""
    with cluster(nodes=1) as c:
        other, times = c.mount("other"), []
        idle, links = c.mount("idle", *NOWSYNC), c.mount("links", *NOWSYNC)
        d = directory(idle / "idle")
        for _ in range(5):
            fill(d)
            # Older batches end first, and one is under way at a time.
            sent = mount_stats(idle)["leader_changes"]["count"]

            def is_sent():
                now = mount_stats(idle)
                return not now["queued_batches"] or now["leader_changes"]["count"] >= sent + 3

            times.append(seconds_until("the batch", is_sent))
            for name in names_in(d):
                (d / name).rename(d / f"{name}.{len(times)}")
        fill(d)
        stop_holders(d)
        wait_for("an empty queue", lambda: not mount_stats(idle)["queued_batches"], pause=0.001)
        kill_mount(idle)
        (links / "temporary").touch()
        fill(directory(links / "links"))
        (links / "_SUCCESS").hardlink_to(links / "temporary")
        kill_mount(links)
        took = seconds_of(lambda: (check_filled(other / "idle"), check_filled(other / "links")))
        check(took < 30 + 5, f"the directories of dead mounts were closed for {took:.0f} s")
        return check_times("a batch", times, 0.2)


@slow
@also_delegated
def test_changes_wait_while_the_leader_does_not_answer():
    with cluster(nodes=1) as c:
        m, times = c.mount("mnt", *NOWSYNC), []
        for n in range(3):
            d, returned = directory(m / f"d{n}"), [time.monotonic()]

            def work():
                for name in range(300):
                    (d / str(name)).mkdir()
                    returned.append(time.monotonic())
                    time.sleep(0.005)  # The pace of the program.

            with ThreadPoolExecutor() as pool, paused_process(c.pid("meta")):
                stopped, working = time.monotonic(), pool.submit(work)
                wait_for("the calls to wait", lambda: time.monotonic() > returned[-1] + 1)
                times.append(returned[-1] - stopped)
            working.result()
            stop_holders(d)
        # The first batch leaves after 0.2 s, and calls return for 0.1 s more. A lease lasts 1 s.
        check(statistics.median(times) < 0.6, f"calls have returned for {times} s")


def until_waiting(program):
    """Returns when a program has stopped using the processor."""
    seen = []

    def waits():
        seen.append(Path(f"/proc/{program.pid}/schedstat").read_text())
        return seen[-10:] == seen[-1:] * 10

    wait_for("a call to wait", waits)


@slow
@also_delegated
def test_a_signal_ends_a_call_that_waits_for_the_queue():
    with cluster(nodes=1) as c:
        d = directory(c.mount() / "d")
        (d / "sub").mkdir()
        with subprocess.Popen(
            [sys.executable, "-c", MKDIRS], cwd=d / "sub", stdout=subprocess.PIPE, text=True
        ) as program:
            program.stdout.readline()
            expect_delegated(d)
            with paused_process(c.pid("meta")):
                until_waiting(program)
                program.send_signal(signal.SIGINT)
                begun = time.monotonic()
                name, error = program.communicate(timeout=20)[0].split()
                took = time.monotonic() - begun
        # A request that was sent may have been applied, and then the call gets EIO.
        check(error == "EIO" or error == "EINTR" and not (d / "sub" / name).exists(), error)
        return check_times(error, [took], 2.5)


@slow
@also_delegated
def test_a_flush_stores_each_closed_file_and_waits_for_no_paused_mount():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        fill(d := directory(m / "d"))
        os.setxattr(d / "f0", "user.note", b"kept")
        (d / "gone").touch()
        c.ebb("flush", "--wait")
        expect_delegated(d)
        (d / "gone").unlink()
        (d / "last").write_text("closed")
        c.ebb("flush", "--wait")
        check(
            c.bucket_sizes() == dict.fromkeys(["d/f0", "d/f1", "d/f2", "d/last"], 6), "the bucket"
        )
        expect_delegated(d)
        with paused_process(server_of(m)):
            took = seconds_of(lambda: c.ebb("flush", "--wait"))
            check(sessions_of_mounts(c), f"the flush has waited {took:.0f} s for the session's end")
        c.forget_all_but_the_bucket()
        check(os.getxattr(c.mount() / "d/f0", "user.note") == b"kept", "the extended attribute")


@slow
@also_delegated
def test_each_close_is_durable_once_its_directory_is_write_through_or_has_copies():
    with cluster(s3="any", nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        (m / "through").mkdir()
        os.setxattr(m / "through", DURABILITY, b"through")
        ways = {
            "itself": lambda: os.setxattr(m / "itself/d", DURABILITY, b"through"),
            "above": lambda: os.setxattr(m / "above", DURABILITY, b"through"),
            "by-another": lambda: os.setxattr(other / "by-another", DURABILITY, b"through"),
            "moved": lambda: (m / "moved").rename(m / "through/moved"),
        }
        for name, make_through in ways.items():
            fill(directory(m / name / "d"))
            make_through()
            key = f"through/{name}/d/new" if name == "moved" else f"{name}/d/new"
            for n in range(8):
                (m / f"{key}{n}").write_text("stored")
                check(c.s3.get(f"{key}{n}") == b"stored", f"{key}{n} is not in the bucket")
            stop_holders(m)
        fill(d := directory(m / "copies"))
        os.setxattr(d, "user.ebb.replicas", b"1")
        for n in range(8):
            (d / f"new{n}").write_text("closed")
        kill_mount(m)
        for n in range(8):
            check((other / f"copies/new{n}").read_text() == "closed", f"copies/new{n} is lost")


def outside_changes(c, d):
    """By its name: a change of another tool in a `directory`, and whether the mount shows it."""
    key = f"{d.name}/"

    def delete(name):
        c.s3.boto.delete_object(Bucket="ebb", Key=key + name)

    def read(name):
        with contextlib.suppress(OSError):
            return (d / name).read_bytes()

    return {
        "made": (lambda: c.s3.put(key + "new"), (d / "new").exists),
        "listed": (lambda: c.s3.put(key + "new"), lambda: "new" in os.listdir(d)),
        "made-below": (lambda: c.s3.put(key + "new/f"), (d / "new/f").exists),
        "resized": (lambda: c.s3.put(key + "f0"), lambda: (d / "f0").stat().st_size == 1),
        "replaced": (lambda: c.s3.put(key + "f0", b"theirs"), lambda: read("f0") == b"theirs"),
        "removed": (lambda: delete("f0"), lambda: not (d / "f0").exists()),
        "unlisted": (lambda: delete("f0"), lambda: "f0" not in os.listdir(d)),
        "folder": (lambda: (delete("f0"), c.s3.put(key + "f0/f")), (d / "f0").is_dir),
    }


@slow
@also_delegated
def test_changes_of_other_tools_are_seen_after_five_seconds():
    """One way at a time, because one LIST compares all keys, and a found name recalls all
    delegations. The last round comes after more than a minute in which no file was used."""
    with cluster(s3="any", nodes=1) as c:
        m, times = c.mount(), {}
        ways = list(outside_changes(c, m))
        for way in [*ways, "made-late"]:
            fill(d := directory(m / way))
            change, is_seen = outside_changes(c, d)[way.removesuffix("-late")]
            c.ebb("flush", "--wait")
            expect_delegated(d)
            check(not is_seen(), f"{way}: it is seen before the change")
            if way == "made-late":
                begun = time.monotonic()

                def is_quiet():
                    lists = [r.at for r in c.s3.front.seen("LIST")]
                    return time.monotonic() > min(max(begun + 60, lists[-1] + 5), begun + 75)

                wait_for("the end of the listings", is_quiet, 90, pause=0.5)
                expect_delegated(d)
            change()
            times[way] = round(seconds_until(way, is_seen), 1)
            stop_holders(d)
        check(max(times.values()) <= 5 + SLACK, f"{times}")
        return times


@slow
@also_delegated
def test_a_directory_chooses_the_age_of_its_comparisons():
    with cluster(s3="any", nodes=1, outside_ms=600_000) as c:
        m, times = c.mount(), {}
        for policy, promised in ("open", 0), ("3s", 3):
            (m / policy).mkdir()
            fill(d := directory(m / policy / "d"))
            c.ebb("flush", "--wait")
            expect_delegated(d)
            os.setxattr(m / policy, "user.ebb.outside", policy.encode())
            for n in range(3):
                (d / "f0").read_bytes()
                c.s3.put(f"{policy}/d/f0", new := b"theirs %d" % n)

                def is_seen():
                    with contextlib.suppress(OSError):
                        return (d / "f0").read_bytes() == new

                check(promised or is_seen(), f"round {n}: an open has not asked S3")
                times.setdefault(promised, []).append(seconds_until(policy, is_seen))
        return check_times("with 3s", times[3], 3)


@slow
@also_delegated
def test_calls_wait_a_second_for_a_silent_s3_and_get_the_cached_metadata():
    with cluster(s3="any", nodes=1, outside_ms=1000) as c:
        fill(d := directory(c.mount() / "d"))
        c.ebb("flush", "--wait")
        expect_delegated(d)
        back, times, end = threading.Event(), [], time.monotonic() + 8
        c.s3.front.rule = lambda r: None if ".ebb/" in r.key else back.wait(60) and None
        try:
            for n in itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()):
                for call in (d / "none").exists, (d / "f0").stat, (d / f"new{n}").touch:
                    times.append(seconds_of(call))
                times.append(seconds_of(lambda: os.listdir(d)))
                time.sleep(0.05)  # The pace of the program.
        finally:
            back.set()
        return check_times("the slowest call", [max(times)], 1)


@slow
@also_delegated
def test_calls_fail_after_a_minute_without_the_leader_a_node_or_s3():
    """Three clusters wait at the same time."""
    # No thread starts a program while another one's mount stands still. The program would inherit
    # that thread's open file, and wait in its close, with this whole process.
    together = threading.Barrier(3, timeout=180)

    @contextlib.contextmanager
    def with_the_others():
        together.wait()
        try:
            yield
        finally:
            # A broken barrier must not replace this thread's own error.
            with contextlib.suppress(threading.BrokenBarrierError):
                together.wait()

    def check_minute(what, call, promised=60):
        begun = time.monotonic()
        code, took = errno_of(call), time.monotonic() - begun
        check(code == errno.EIO and 40 < took < promised + 10, f"{what}: {code} after {took:.0f} s")
        return f"{what} {took:.0f} s"

    def without_leader():
        with cluster(nodes=1) as c:
            d = directory(c.mount() / "d")
            fd, leader = os.open(d, os.O_RDONLY), c.pid("meta")
            # A call of the holder would keep the kernel's lock of the directory for its own minute.
            stop_holders(d)
            with with_the_others(), paused_process(leader):
                calls = (os.mkdir(str(n), dir_fd=fd) for n in itertools.count())
                return check_minute("leader", lambda: all(call is None for call in calls))

    def without_node():
        with cluster(nodes=1) as c:
            fd = os.open(directory(c.mount() / "d") / "f", os.O_CREAT | os.O_WRONLY)
            os.write(fd, bytes(200_000))
            os.fsync(fd)
            node = c.pid("node-1")
            with with_the_others(), paused_process(node):
                os.write(fd, bytes(200_000))
                return check_minute("node", lambda: os.fsync(fd))

    def without_s3():
        with cluster(s3="any", nodes=1) as c:
            d = directory(c.mount() / "d")
            os.setxattr(d, DURABILITY, b"through")
            stop_holders(d)
            c.s3.front.rule = lambda r: refuse(500, "InternalError") if r.key == "d/f" else None
            with with_the_others():
                return check_minute("S3", lambda: (d / "f").write_text("kept"))

    def run(test):
        try:
            return test()
        except BaseException:
            # If the setup has failed, the others would wait for this thread.
            together.abort()
            raise

    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(run, test) for test in (without_leader, without_node, without_s3)]
    # A broken barrier is only the effect of another thread's error, so that error is raised first.
    runs.sort(key=lambda r: isinstance(r.exception(), threading.BrokenBarrierError))
    return ", ".join(r.result() for r in runs)


@slow
@also_delegated
def test_a_revoked_token_changes_nothing_from_then_on_and_loses_the_nodes_in_time():
    with cluster(nodes=1) as c:
        _, bob = team(c)
        d, seen = directory(bob.mount() / "users/bob/d"), c.mount() / "users/bob/d"
        (d / "large").write_bytes(bytes(1 << 20))
        fd = os.open(d / "large", os.O_RDONLY | os.O_DIRECT)
        os.fsync(fd)  # A revoke drops the calls that are still queued.
        expect_delegated(d)
        c.ebb("user", "revoke", "bob")
        begun, numbers = time.monotonic(), itertools.count()
        wait_for("a refusal", lambda: errno_of((d / f"late{next(numbers)}").mkdir), pause=0.01)
        wait_for("a refused read", lambda: errno_of(lambda: os.pread(fd, 4096, 0)), pause=0.01)
        took = time.monotonic() - begun
        check(names_in(seen) == ["large"], f"made after the revoke: {names_in(seen)}")
        return check_times("the last call", [took], 3.5)


@slow
@also_delegated
def test_open_files_outlive_the_end_of_their_token_by_less_than_40_seconds():
    with cluster(nodes=1) as c:
        team(c)
        bob, end = User(c, "bob", "--for", "12s"), time.monotonic() + 12
        d, seen = directory(bob.mount() / "users/bob/d"), c.mount() / "users/bob/d"
        (d / "large").write_bytes(bytes(1 << 20))
        fd = os.open(d / "large", os.O_RDONLY | os.O_DIRECT)
        expect_delegated(d)
        wait_for("the token's end", lambda: time.monotonic() > end)
        numbers = itertools.count()
        wait_for("a refusal", lambda: errno_of((d / f"late{next(numbers)}").mkdir), 5, pause=0.01)
        wait_for("a refused read", lambda: errno_of(lambda: os.pread(fd, 4096, 0)), pause=0.2)
        took = time.monotonic() - end
        check(names_in(seen) == ["large"], f"made after the token's end: {names_in(seen)}")
        return check_times("the last read", [took], 40)


@slow
@also_delegated
def test_a_store_that_fails_is_named_after_ten_seconds_and_tried_again():
    with cluster(s3="any", nodes=1, flush_after_ms=200) as c:
        d, tries = directory(c.mount() / "d"), []
        c.s3.front.rule = lambda r: (
            tries.append(time.monotonic()) or refuse(500, "InternalError")
            if r.changes and r.key == "d/f0"
            else None
        )
        fill(d)
        wait_for("the first try", lambda: tries)
        wait_for("a warning", lambda: overdue(c, "/d/f0"), pause=0.5)
        named = time.monotonic() - tries[0]
        check(named < 15, f"the warning has come after {named:.0f} s")
        wait_for("a minute of tries", lambda: tries[-1] > tries[0] + 60, 100, pause=0.5)
        c.s3.front.rule = None
        wait_for("the object", lambda: c.s3.get("d/f0") == b"closed", pause=0.5)
        tries.append(time.monotonic())
        return check_times("the longest pause", [max(b - a for a, b in zip(tries, tries[1:]))], 31)


@slow
def test_the_operators_link_ends_after_seven_days():
    with cluster(nodes=1) as c:
        token = c.ebb("page").stdout.strip().partition("#token=")[2]
        shown = c.ebb("token", "show", "--json", inside=["env", f"EBB_TOKEN={token}"])
        days = (json.loads(shown.stdout)["until"] - time.time()) / 86_400
        check(6.99 < days <= 7, f"it ends after {days} days")


@slow
@also_delegated
def test_a_directory_that_is_slow_to_list_is_compared_as_often():
    with cluster(s3="any", nodes=1) as c:
        fill(d := directory(c.mount() / "d"))
        c.ebb("flush", "--wait")
        # The fault: each LIST takes half a second.
        c.s3.front.rule = lambda r: time.sleep(0.5) if r.op == "LIST" else None
        times = []
        for name in "first", "second", "third":
            expect_delegated(d)
            c.s3.put(f"d/{name}")
            times.append(seconds_until(name, lambda: name in names_in(d)))
        return check_times("with listings of 0.5 s", times, 5)


@slow
@also_delegated
def test_a_signal_from_another_pid_namespace_ends_a_call_after_20_seconds():
    if os.geteuid():
        raise harness.Skipped("a PID namespace needs root")
    with cluster(nodes=1) as c:
        (m := c.dir.parent / "m").mkdir()
        c.mounts.append(m)
        command = ["unshare", "--pid", "--fork", harness.EBB, "mount", "--foreground", m]
        subprocess.Popen(command, env=c.env())
        wait_for("the mount", lambda: os.path.ismount(m))
        (directory(m / "d") / "sub").mkdir()
        program = subprocess.Popen(
            [sys.executable, "-c", MKDIRS], cwd=m / "d/sub", stdout=subprocess.PIPE, text=True
        )
        program.stdout.readline()
        expect_delegated(m / "d")
        with paused_process(c.pid("meta")):
            begun = time.monotonic()
            until_waiting(program)
            program.send_signal(signal.SIGINT)
            error = program.communicate(timeout=40)[0].split()[1]
            took = time.monotonic() - begun
        check(error in ("EIO", "EINTR") and took > 19, f"{error} after {took:.1f} s")
        return check_times(error, [took], 21)


@slow
def test_a_lost_request_to_the_embedded_s3_server_delays_a_down_by_seconds():
    """A request to another server would block its key for a minute or more."""
    with cluster(nodes=1) as c:
        (f := c.mount() / "f").write_bytes(bytes(2 << 20))
        harness.pause_process(c.pid("s3"))
        flush = subprocess.Popen([harness.EBB, "flush", "--wait"], env=c.env())
        wait_for("the request to be overdue", lambda: c.warnings())
        c.kill9("s3")
        f.unlink()
        begun = time.monotonic()
        c.down()
        took = time.monotonic() - begun
        flush.kill()
        return check_times("`ebb down`", [took], 15 + 10)
