"""A mount outlives its server: kills, upgrades, passed descriptors, and systemd's store."""

import collections
import contextlib
import ctypes
import errno
import fcntl
import itertools
import json
import os
import random
import re
import resource
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

import harness
import linux
import supervisor_work
from bad_input import refused
from harness import (
    HANG_SECONDS,
    Skipped,
    also_delegated,
    also_timed,
    calls_begun,
    check,
    cluster,
    directory,
    is_running,
    paused_process,
    server_of,
    slow,
    stop_holders,
    supervisor_of,
    time_limit,
    wait_for,
)
from locks import HOLD, holder, is_free
from semantics import expect
from users import User, team


def replace_server(m):
    """Kills a mount's server. Returns the seconds until the mount has answered a call again."""
    pid, began = server_of(m), time.monotonic()
    os.kill(pid, signal.SIGKILL)
    wait_for("the server to die", lambda: not is_running(pid), pause=0.001)
    os.statvfs(m)
    return time.monotonic() - began


def python(code, *arguments, inside=()):
    """Starts a program, which prints a line when it is ready, and goes on after `finish`. A file
    that this process had open would be closed, and so synced, by each of its children."""
    start = "import os, sys\ndef wait(): print(flush=True); sys.stdin.readline()\n"
    command = [*inside, sys.executable, "-c", start + code, *map(str, arguments)]
    p = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    check(p.stdout.readline() == "\n", "the program is ready")
    return p


def finish(p):
    said = p.communicate("\n", timeout=100)[0].strip()
    check(p.returncode == 0, f"the program has ended with {p.returncode}")
    return said


# Leaves a write unsynced, and says what its fsync and a later read return.
UNSYNCED = """
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.write(fd, b"synced"); os.fsync(fd); os.write(fd, b" and not")
wait()
try: os.fsync(fd); print(open(sys.argv[1]).read())
except OSError as e: print(e.errno, os.pread(fd, 6, 0).decode())
"""


def work_under_kills(c, kills, more=(), options=()):
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 30)))
    print(f"EBB_SEED={seed}")
    rng, stop = random.Random(seed), c.dir.parent / "stop"
    a, b = c.mount("a", *options), c.mount("b", *options)
    directory(a / "w")
    (a / "w/counter").write_bytes(bytes(8))
    (a / "w/mapped").write_bytes(bytes(supervisor_work.PAGE * supervisor_work.PAGES))
    with contextlib.closing(sqlite3.connect(a / "w/bank.db")) as db, db:
        db.executescript("create table accounts (id, sum); create table moves (note)")
        db.executemany("insert into accounts values (?, 0)", zip(range(500)))
    here = ["names", "appends", "appends", "database", "mapping", "counter", *more]
    started = [(name, a) for name in here] + [("appends", b), ("counter", b)]
    programs = [
        (
            name,
            subprocess.Popen(
                [sys.executable, supervisor_work.__file__, name, m / "w", stop, str(rng.random())],
                stdout=subprocess.PIPE,
            ),
        )
        for name, m in started
    ]
    locker, stalls, served_at = holder(a / "locked"), [], time.monotonic()
    for n in range(kills):
        if time.monotonic() - served_at > 5:
            # The supervisor gives up if for 10 s each server dies before it has answered the
            # resent calls, or has served for a second. So this one lives longer than that.
            time.sleep(1.2)
            served_at = time.monotonic()
        # The programs work for a random time between two kills.
        time.sleep(rng.uniform(0, 0.6))
        if n % 5 == 4:
            # The next server dies, too, at a random point of its takeover.
            os.kill(server_of(a), signal.SIGKILL)
            time.sleep(rng.uniform(0.01, 0.08))
        stalls.append(replace_server(a))
        check(all(p.poll() is None for _, p in programs), f"a program has failed after kill {n}")
    stop.touch()
    stop_holders(a)
    rounds, appended = collections.Counter(), {}
    for name, p in programs:
        done = p.communicate(timeout=120)[0]
        check(p.returncode == 0, f"{name} has failed")
        rounds[name] += int(done)
        appended |= {p.pid: list(range(int(done)))} if name == "appends" else {}
    found = collections.defaultdict(list)
    for line in (b / "w/log").read_text().splitlines():
        pid, n, _ = line.split(" ")
        found[int(pid)].append(int(n))
    for pid, lines in appended.items():
        wrong = [pair for pair in itertools.zip_longest(found[pid], lines) if pair[0] != pair[1]]
        check(not wrong, f"each appended line is there once, in its order: {wrong[:3]}")
    check(int.from_bytes((b / "w/counter").read_bytes()) == rounds["counter"], "the lock has held")
    mapped = (b / "w/mapped").read_bytes()
    changes = sum(
        int.from_bytes(mapped[at : at + 8]) for at in range(0, len(mapped), supervisor_work.PAGE)
    )
    check(changes == rounds["mapping"], "each change of the mapping is there")
    with contextlib.closing(sqlite3.connect(b / "w/bank.db")) as db:
        asked = [
            "pragma integrity_check",
            "select sum(sum) from accounts",
            "select count(*) from moves",
        ]
        said = [db.execute(query).fetchone()[0] for query in asked]
    check(said == ["ok", 0, rounds["database"]], f"the database says {said}")
    check(not is_free(b / "locked"), "a lock that was held all the time is still there")
    locker.kill()
    wait_for("the lock to end with its program", lambda: is_free(b / "locked"))
    check(sum(f"mount on {a}," in s for s in c.status()["sessions"]) == 1, "it is one session")
    # A handle that a dead server has left would keep its file.
    before = len([*(b / "w").rglob("*")])
    shutil.rmtree(b / "w")
    wait_for("the removed files to go", lambda: c.status()["inodes"] <= 2)
    stalls.sort()
    return (
        f"{kills + kills // 5} kills, the next reply after {stalls[len(stalls) // 2]:.2f} s (at most "
        f"{stalls[-1]:.2f}); rounds: {dict(rounds)}; {before} files"
    )


@also_delegated
def test_programs_notice_no_kill_of_the_server():
    harness.need_linux_6_9("a crash without failed calls")
    with cluster(flush_after_ms=2000) as c:
        return work_under_kills(c, 15)


def test_a_mount_whose_servers_die_young_lets_others_append():
    """No server lives so long that its claim to the file's end would be due."""
    harness.need_linux_6_9("a crash without failed calls")
    with cluster() as c:
        a, b, stop = c.mount("a"), c.mount("b"), c.dir.parent / "stop"
        (a / "log").touch()
        first = subprocess.Popen(
            [sys.executable, supervisor_work.__file__, "appends", a, stop, "1"]
        )
        wait_for("the first line", lambda: (a / "log").stat().st_size > 0)
        replace_server(a)
        second = subprocess.Popen(["sh", "-c", f"echo second >> {b}/log"])
        kills = 0
        while second.poll() is None and kills < 30:
            time.sleep(0.1)  # The life of each server.
            replace_server(a)
            kills += 1
        stop.touch()
        check(kills < 30, "the second program has appended meanwhile")
        check(first.wait(60) == second.wait(60) == 0, "no call has failed")


@slow
def test_programs_notice_none_of_200_kills():
    """Also fio and cargo, with two metadata shards and S3 far away."""
    if not shutil.which("fio") or not shutil.which("cargo"):
        raise Skipped("fio or cargo is not installed")
    with cluster(s3="any", flush_after_ms=2000, meta_shards=2, size="1GiB") as c:
        return work_under_kills(c, 170, ["fio", "cargo"])


def test_open_things_outlive_the_server_and_others_wait_for_nothing():
    """With a token: a working directory above its volume, a removed file, a file that only the
    server knew of, and a listing whose names are removed."""
    with cluster(nodes=1) as c:
        ada, _ = team(c)
        m, other = ada.mount(), c.mount("other")
        p = python(
            """
os.chdir(sys.argv[1]); above = os.open("..", os.O_RDONLY)
os.mkdir("many"); [open(f"many/{i:04}", "w").close() for i in range(300)]
listing = os.scandir("many"); os.unlink(next(listing).path)
open("read", "w").write("leased"); leased = open("read")
gone = open("gone", "w+"); gone.write("gone"); gone.flush(); os.unlink("gone")
os.mkdir("new"); new = [open(f"new/{i}", "w") for i in range(20)]
[(file.write("new"), file.flush()) for file in new]
wait()
[os.unlink(entry.path) for entry in listing]; os.rmdir("many"); [file.close() for file in new]
print(leased.read(), os.pread(gone.fileno(), 9, 0).decode(), *os.listdir(above))
""",
            m / "users/ada",
        )
        replace_server(m)
        home = other / "users/ada"
        check(len(os.listdir(home / "new")) == 20, "another mount finds the new files")
        (home / "read").unlink()
        c.ebb("flush", "--wait")
        check(finish(p) == "leased gone ada", "the open files and directories work")
        check((home / "new/19").read_text() == "new", "the unsynced bytes are there")
        check(
            f"pid {server_of(m)}" in str(c.status()["sessions"]), "the label names the new server"
        )
        status = Path(f"/proc/{supervisor_of(m)}/status").read_text()
        own, shared = (int(status.split(n)[1].split()[0]) for n in ("RssAnon:", "RssFile:"))
        check(own < 5 << 10, f"the supervisor has {own} KiB of its own")
        return f"the supervisor has {own} KiB, and {shared} KiB of the program's file"


def test_the_next_server_knows_directories_that_are_removed_or_moved():
    with cluster(nodes=1) as c:
        a, b = c.mount("a"), c.mount("b")
        for path in ("x/d", "y", "z", "gone"):
            (a / path).mkdir(parents=True)
        p = python(
            """
os.chdir(sys.argv[1]); file = open("x/d/f", "w"); gone = os.open("gone", os.O_RDONLY)
os.chmod(gone, 0o710); os.rmdir("gone"); before = os.fstat(gone); wait()
assert os.fstat(gone) == before; os.rename("y/d", "z/d"); print(os.fstat(gone).st_nlink, os.listdir(gone))
""",
            a,
        )
        replace_server(a)
        (b / "x/d").rename(b / "y/d")
        check(finish(p) == "0 []" and (b / "z/d/f").exists(), "they work as without the kill")


def test_a_lock_that_a_dead_server_has_got_is_not_reported_as_interrupted():
    harness.need_linux_6_9("a crash without failed calls")
    with cluster(nodes=1) as c:
        a, b = c.mount("a"), c.mount("b")
        first = holder(b / "locked")
        p = python(
            """
import ctypes, signal
signal.signal(signal.SIGALRM, lambda *_: None); fd = os.open(sys.argv[1], os.O_RDWR)
print(flush=True); print(ctypes.CDLL(None).flock(fd, 2))
""",
            a / "locked",
        )
        wait_for("it to wait for the lock", lambda: calls_begun(a, "setlk") == 1)
        harness.pause_process(server_of(a))
        before = calls_begun(b, "release")
        first.kill()
        p.send_signal(signal.SIGALRM)
        wait_for("the first lock to end", lambda: calls_begun(b, "release") > before)
        replace_server(a)
        check(finish(p) == "0", "the call has its lock")


def test_a_detached_mount_leaves_the_next_one_at_its_place_alone():
    with cluster(nodes=1) as c:
        m = c.mount()
        old, p = (supervisor_of(m), server_of(m)), python(UNSYNCED, m / "f")
        c.ebb("umount", "--lazy", m)
        c.ebb("mount", m)
        os.kill(old[1], signal.SIGKILL)
        children = Path(f"/proc/{old[0]}/task/{old[0]}/children")
        wait_for("the next server", lambda: {*children.read_text().split()} - {str(old[1])})
        os.kill(old[0], signal.SIGTERM)
        wait_for("it to end", lambda: not is_running(old[0]))
        p.kill()
        check(os.path.ismount(m), "the new mount is still there")


def test_a_dead_supervisor_is_replaced_and_the_death_of_both_ends_the_mount():
    with cluster(nodes=1) as c:
        m = c.mount()
        first, p = supervisor_of(m), python(UNSYNCED, m / "f")
        os.kill(first, signal.SIGKILL)
        wait_for("a new supervisor", lambda: supervisor_of(m) != first)
        wait_for("it to have the device", lambda: len(harness.device_holders(m)) == 2)
        replace_server(m)
        check(finish(p) == "synced and not", "the new supervisor hands the mount over")
        harness.kill_mount(m)
        expect(
            (errno.ENOTCONN, errno.ECONNABORTED), lambda: os.listdir(m), "a call after both died"
        )
        with harness.own_cgroup() as (_, inside):
            c.ebb("mount", m, inside=inside)
            check((m / "f").read_text() == "synced and not", "the dead mount is replaced")
            both = supervisor_of(m), server_of(m)
            os.kill(both[0], signal.SIGTERM)
            wait_for("both to end at SIGTERM", lambda: not any(map(is_running, both)))
        check(not os.path.ismount(m), "it is unmounted")
        c.mounts.clear()


# Maps a file, and reads its first page after `wait`.
MAPPED = """
import mmap
pages = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)
wait()
pages[0]
"""


@contextlib.contextmanager
def server_waits_for_page(c, m, server):
    """A thread of the server drops a page that is being read. No signal ends that wait, and the
    thread keeps /dev/fuse open. Yields the reader."""
    other, connection = c.mount(f"other-{server}"), os.minor(m.stat().st_dev)
    (other / "f").write_bytes(bytes(1 << 20))
    p = python(MAPPED, m / "f")

    def waits_for_page():
        with contextlib.suppress(OSError):
            places = Path(f"/proc/{server}/task").glob("*/wchan")
            return any(re.search("folio|page", place.read_text()) for place in places)

    try:
        with paused_process(c.pid("node-1")):
            print(file=p.stdin, flush=True)
            stats = m, "system.ebb.stats"
            wait_for("the read", lambda: "read" in json.loads(os.getxattr(*stats))["calls"])
            os.truncate(other / "f", 2 << 20)
            wait_for("the server to drop the page", waits_for_page)
            yield p
    finally:
        if is_running(server):
            abort = f'mount -t fusectl none "$0" && echo 1 > "$0/{connection}/abort"'
            subprocess.run(["unshare", "--mount", "sh", "-c", abort, c.dir], check=False)
        p.kill()
        p.wait(HANG_SECONDS)


# Opens a socket that is named like that of a mount's supervisor, as another user.
FALSE_SUPERVISOR = """
import socket
os.setuid(65534)
listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
listener.bind(f"\\0ebb-supervisor-0:{sys.argv[1]}-x")
listener.listen(1000)
wait()
"""


def test_the_death_of_both_ends_a_mount_whose_server_waits_for_a_page():
    """That holds although another user poses as the supervisor."""
    if os.geteuid():
        raise Skipped("another user needs root")
    with cluster(nodes=1) as c:
        m = c.mount()
        server, impostor = server_of(m), python(FALSE_SUPERVISOR, os.minor(m.stat().st_dev))
        try:
            with impostor, server_waits_for_page(c, m, server) as reader:
                for pid in supervisor_of(m), server, reader.pid:
                    os.kill(pid, signal.SIGKILL)
                wait_for("the server to end", lambda: not is_running(server))
        finally:
            subprocess.run(["umount", "--force", "--lazy", "--no-canonicalize", m], check=False)
            c.mounts.remove(m)


@also_timed
def test_calls_wait_while_the_cluster_is_away_during_a_takeover():
    with cluster(nodes=1) as c:
        m = c.mount()
        p = python(UNSYNCED, m / "f")
        with paused_process(c.pid("meta")):
            first = server_of(m)
            os.kill(first, signal.SIGKILL)
            wait_for("the next server", lambda: server_of(m) != first)
            waiting, killed = (subprocess.Popen(["mkdir", m / name]) for name in ("d", "never"))
            wait_for("both to wait", lambda: all(map(harness.waits_for_mount, (waiting, killed))))
            killed.kill()
            killed.wait(time_limit(10))
        check(waiting.wait(60) == 0 and finish(p) == "synced and not", "the calls go on")
        check(sorted(os.listdir(m)) == ["d", "f"], "the killed program's call has had no effect")


@slow
def test_a_supervisor_gives_up_if_no_server_stays_alive():
    with cluster(nodes=1) as c:
        m = c.mount()
        log = Path(os.readlink(f"/proc/{supervisor_of(m)}/fd/2"))
        # The supervisor has its stack already. Each program that it starts dies at once.
        resource.prlimit(supervisor_of(m), resource.RLIMIT_STACK, (32 << 10, 32 << 10))
        os.kill(server_of(m), signal.SIGKILL)
        expect((errno.ENOTCONN, errno.ECONNABORTED), lambda: os.listdir(m), "a call that waited")
        wait_for("the reason in the log", lambda: "giving up" in log.read_text())


@slow
def test_the_next_server_needs_no_token_file_and_waits_for_a_new_token():
    with cluster(nodes=1) as c:
        ada, _ = team(c)
        m = ada.mount()
        log = Path(os.readlink(f"/proc/{supervisor_of(m)}/fd/2"))
        p = python(UNSYNCED, m / "users/ada/f")
        ada.file.unlink()
        replace_server(m)
        check(finish(p) == "synced and not", "the mount goes on without the file")

        p = python(UNSYNCED, m / "users/ada/g")
        with paused_process(supervisor_of(m)):
            os.kill(server_of(m), signal.SIGKILL)
            short = User(c, "ada", "--for", "1s")
            ada.file.write_text(short.token)
            wait_for("the token to end", lambda: short.ebb("ls", "/", ok=False).returncode == 6)
        # A supervisor gives up after 10 s, and the next server logs this line every 10 s.
        wait_for("two refusals", lambda: log.read_text().count("take the session over yet") > 1)
        ada.file.write_text(ada.token)
        check(finish(p) == "synced and not", "the mount goes on with the new token")


def test_lost_writes_are_reported_if_the_journal_has_failed():
    """A limit of file sizes also holds for the journal."""
    with cluster(nodes=1) as c:
        m = c.mount("m", inside=["prlimit", f"--fsize={1 << 20}:{resource.RLIM_INFINITY}"])
        p = python(UNSYNCED, m / "f")
        replace_server(m)
        check(finish(p) == f"{errno.EIO} synced", "fsync says EIO, and the synced bytes are there")


@slow
def test_calls_under_way_fail_on_a_kernel_without_resend():
    with cluster(nodes=1) as c:
        c.extra_env["EBB_FUSE_NO_RESEND"] = "1"
        m = c.mount()
        first, p = holder(m / "locked"), python(UNSYNCED, m / "f")
        waiting = subprocess.Popen(
            [sys.executable, "-c", HOLD, m / "locked"], stderr=subprocess.PIPE
        )
        wait_for("it to wait for the lock", lambda: calls_begun(m, "setlk") == 2)
        # Many later requests: the wait is far behind the last one.
        for _ in range(15_000):
            os.close(os.open(m, os.O_RDONLY))
        replace_server(m)
        check(
            b"Input/output error" in waiting.communicate(timeout=HANG_SECONDS)[1], "the call fails"
        )
        check(finish(p) == "synced and not" and not is_free(m / "locked"), "all else goes on")
        first.kill()


def copy_of_ebb(c, name):
    """The same program in another file."""
    return Path(shutil.copy(shutil.which(harness.EBB), c.dir.parent / name))


@slow
def test_a_cluster_keeps_its_program_when_another_is_installed_over_it():
    with cluster(start=False, nodes=1) as c:
        installed, new = copy_of_ebb(c, "ebb"), harness.EBB
        old = installed.stat().st_ino

        def runs_the_old_program(pid):
            with contextlib.suppress(OSError):
                return os.stat(f"/proc/{pid}/exe").st_ino == old

        up = [installed, "up", "--detach", "--nodes", "1", "--size", "512MiB"]
        subprocess.run(up, env=c.env(), check=True, capture_output=True)
        copy_of_ebb(c, "next").rename(installed)
        c.ebb("cp", __file__, "ebb:/f")
        c.kill9("node-1")
        c.ebb("scale", 2, "--wait")
        check(c.ebb("cat", "/f").stdout == Path(__file__).read_text(), "the file")
        for name in ("controller", *c.servers()):
            check(runs_the_old_program(c.pid(name)), f"{name} runs another program")
            check(Path(f"/proc/{c.pid(name)}/comm").read_text() == "ebb\n", f"the name of {name}")
        with paused_process(c.pid("meta")):
            down = subprocess.Popen([new, "down"], env=c.env(), stdout=subprocess.PIPE)
            wait_for("the old program to do the work", lambda: runs_the_old_program(down.pid))
        check(b"everything is in the bucket" in down.communicate()[0], "`ebb down`")
        c.up()
        check(not runs_the_old_program(c.pid("meta")), "the next cluster runs the new program")


@slow
def test_an_upgrade_replaces_the_program_or_leaves_the_old_one():
    with cluster(nodes=1) as c:
        port = harness.free_port()
        m = c.mount("m", "-o", f"metrics=127.0.0.1:{port}")
        p, first = python(UNSYNCED, m / "f"), server_of(m)

        def upgrade(program, *before):
            command = [*before, program, "mount", "--upgrade", m]
            return subprocess.run(command, env=c.env(), text=True, capture_output=True)

        new = copy_of_ebb(c, "new")
        fds = Path(f"/proc/{first}/fd").iterdir()
        path = next(fd for fd in fds if "ebb-journal" in os.readlink(fd))
        with open(path, "r+b", buffering=0) as journal:
            # The journal's version is the byte after its magic.
            own = os.pread(journal.fileno(), 1, 12)
            os.pwrite(journal.fileno(), bytes([99]), 12)
            refused(said := upgrade(new), 1, "has protocol version 99", "nothing was changed")
            check("newer release" not in said.stderr and "mount again" in said.stderr, said.stderr)
            os.pwrite(journal.fileno(), own, 12)
        for above in c.dir.parents[:2]:
            above.chmod(above.stat().st_mode | 0o011)
        refused(upgrade(new, "setpriv", "--reuid=65534"), 1, "only root and the user")
        with paused_process(c.pid("meta")):
            refused(upgrade(new), 1, "goes on with its present program")
        refused(c.ebb("mount", "--upgrade", c.dir, ok=False), 1, "no mount")
        refused(upgrade(shutil.copy(new, m)), 1, "copy it to a local disk")
        check(server_of(m) == first, "a refused upgrade changes nothing")
        check(upgrade(new).returncode == 0, "the upgrade")
        new.unlink()
        replace_server(m)
        check(
            os.readlink(f"/proc/{server_of(m)}/exe").startswith(str(new)),
            "later servers are new, too",
        )
        check(finish(p) == "synced and not", "the open file goes on")
        wait_for("the metrics' port", lambda: socket.socket().connect_ex(("127.0.0.1", port)) == 0)


@also_timed
def test_another_user_cannot_pose_as_a_supervisor():
    with cluster(nodes=1) as c:
        m = c.mount()
        pretend = """
import socket
os.setuid(65534); names = ["\\0" + f"ebb-supervisor-0:{sys.argv[1]}-{n}" for n in range(100)]
sockets = [socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) for _ in names]
[(s.bind(name), s.listen()) for s, name in zip(sockets, names)]; wait()
"""
        first, p = server_of(m), python(pretend, os.minor(m.stat().st_dev))
        c.ebb("mount", "--upgrade", m, timeout=time_limit(30))
        check(server_of(m) != first and finish(p) == "", "the real supervisor has made the upgrade")


def test_a_passed_descriptor_is_served_by_one_command_after_another():
    with cluster(nodes=1) as c, contextlib.ExitStack() as stack:
        m = c.dir.parent / "m"
        m.mkdir()
        device, journal = os.open("/dev/fuse", os.O_RDWR), linux.memfd_create("journal")
        for fd in (device, journal):
            stack.callback(os.close, fd)

        def start(*fds, **more):
            command = [harness.EBB, "mount", "--fd", ",".join(map(str, fds)), m]
            return subprocess.Popen(
                command, env=c.env(), pass_fds=(device, journal), text=True, **more
            )

        for fd, why in ((device, "not mounted"), (journal, "/dev/fuse"), (99, "not open")):
            check(
                why in start(fd, stderr=subprocess.PIPE).communicate()[1], f"the error says: {why}"
            )
        options = f"fd={device},rootmode=40000,user_id=0,group_id=0,default_permissions"
        check(
            ctypes.CDLL(None).mount(b"ebb", bytes(m), b"fuse.ebb", 0, options.encode()) == 0,
            "mount",
        )
        c.mounts.append(m)
        command = start(device, journal)
        for end in (signal.SIGKILL, signal.SIGTERM):
            first, p = holder(m / "locked"), python(UNSYNCED, m / f"f{end}")
            command.send_signal(end)
            command.wait(HANG_SECONDS)
            command = start(device, journal)
            check(
                finish(p) == "synced and not" and not is_free(m / "locked"), "the next one goes on"
            )
            first.kill()
            wait_for("the lock to end", lambda: is_free(m / "locked"))
        p = python(UNSYNCED, m / "without")
        harness.kill_mount(m)
        command = start(device)
        check(finish(p) == f"{errno.EIO} synced", "without the journal, fsync says EIO")
        c.umount(m)
        check(command.wait(HANG_SECONDS) == 0, "it ends with the mount")


def test_descriptors_come_back_from_the_store_of_systemd():
    """This test has systemd's part: sd_notify(3) and sd_listen_fds(3)."""
    with (
        cluster(nodes=1) as c,
        harness.own_cgroup() as (_, in_unit),
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
    ):
        m, store = c.dir.parent / "m", {}
        m.mkdir()
        manager.bind(str(c.dir.parent / "notify"))
        manager.settimeout(60)

        def take_until(last):
            while True:
                text, fds, _, _ = socket.recv_fds(manager, 4096, 2)
                said = dict(line.split("=") for line in text.decode().splitlines())
                if "FDSTORE" in said:
                    store[said["FDNAME"]] = fcntl.fcntl(fds[0], fcntl.F_DUPFD, 10)
                    os.close(fds[0])
                elif "FDSTOREREMOVE" in said and said["FDNAME"] in store:
                    os.close(store.pop(said["FDNAME"]))
                if last(said):
                    return

        def start():
            env = {"NOTIFY_SOCKET": manager.getsockname(), "LISTEN_FDNAMES": ":".join(store)}
            moved = " ".join(f"{new}<&{old}" for new, old in enumerate(store.values(), 3))
            line = (
                f'LISTEN_PID=$$ LISTEN_FDS={len(store)} exec "$0" mount --foreground "$1" {moved}'
            )
            p = subprocess.Popen(
                [*in_unit, "bash", "-c", line, harness.EBB, m],
                env=c.env() | env,
                pass_fds=[*store.values()],
            )
            take_until(lambda said: "READY" in said)
            return p

        start()
        c.mounts.append(m)
        p = python(UNSYNCED, m / "f")
        harness.kill_mount(m)
        service = start()
        check(finish(p) == "synced and not", "the restarted service goes on")
        service.terminate()
        take_until(lambda _: not store)
        check(
            service.wait(HANG_SECONDS) == 0 and not os.path.ismount(m), "a stopped service unmounts"
        )
        c.mounts.clear()


def test_a_user_other_than_root_has_a_supervisor_too():
    if not os.stat("/dev/fuse").st_mode & 0o002:
        raise Skipped("only root may open /dev/fuse")
    with cluster(nodes=1) as c, harness.own_cgroup() as (_, inside):
        ada, _ = team(c)
        m, nobody = (
            c.dir.parent / "m",
            ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"],
        )
        m.mkdir()
        os.chown(m, 65534, 65534)
        for above in c.dir.parents[:2]:
            above.chmod(above.stat().st_mode | 0o011)
        command = [*nobody, copy_of_ebb(c, "ebb"), "mount", "--foreground", "--dir", m, m]
        mount = subprocess.Popen(
            [*inside, *ada.env(), f"EBB_TOKEN={ada.token}", *command], env=c.env()
        )
        c.mounts.append(m)
        wait_for("the mount", lambda: f" {m} fuse.ebb " in Path("/proc/mounts").read_text())
        os.kill(server_of(m), signal.SIGKILL)
        check(subprocess.check_output([*nobody, "ls", m / "users"]) == b"ada\n", "it goes on")
        mount.terminate()
        check(mount.wait(HANG_SECONDS) == 0, "it unmounts at SIGTERM")
