"""A mount's server is replaced on purpose, and the kernel can't resend requests (R133).

EBB_FUSE_NO_RESEND makes any kernel look like one before Linux 6.9. EBB_ROUNDS sets the number of
replacements, and EBB_SEED their moments.
"""

import contextlib
import ctypes
import os
import random
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import harness
import linux
import supervisor_work
from harness import (
    HANG_SECONDS,
    calls_begun,
    check,
    cluster,
    is_running,
    paused_process,
    server_of,
    slow,
    wait_for,
)
from locks import HOLD, holder, is_free
from supervisor_work import PAGE, PAGES

ROUNDS = int(os.environ.get("EBB_ROUNDS", 50))
# A server that still has requests after this time is killed.
DRAIN_SECONDS = 10


@contextlib.contextmanager
def cluster_without_resend(**options):
    with cluster(nodes=1, **options) as c:
        c.extra_env["EBB_FUSE_NO_RESEND"] = "1"
        yield c


def upgrade(c, m):
    """Upgrades a mount. Returns the seconds that this has taken."""
    began = time.monotonic()
    c.ebb("mount", "--upgrade", m)
    return time.monotonic() - began


def replace_under_work(c, m, replace):
    """Calls `replace` in each round, while programs append, and read and change a mapping."""
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 30)))
    print(f"EBB_SEED={seed}")
    rng, stop = random.Random(seed), c.dir.parent / "stop"
    (m / "mapped").write_bytes(bytes(PAGE * PAGES))
    programs = [
        subprocess.Popen(
            [sys.executable, supervisor_work.__file__, name, m, stop, str(rng.random())],
            stdout=subprocess.PIPE,
        )
        for name in ("appends", "appends", "mapping")
    ]
    wait_for("the programs to work", lambda: calls_begun(m, "read") and (m / "log").exists())
    for n in range(ROUNDS):
        # The programs work for a random time. Most of these times are short.
        time.sleep(0.3 * rng.random() ** 3)
        replace()
        check(all(p.poll() is None for p in programs), f"a call has failed in round {n}")
    stop.touch()
    done = [p.communicate(timeout=HANG_SECONDS)[0] for p in programs]
    check(all(p.returncode == 0 for p in programs), "a call has failed")
    other = c.mount("other")
    lines = [line.split() for line in (other / "log").read_bytes().splitlines()]
    for p, count in zip(programs[:2], done):
        numbers = [int(n) for pid, n, _ in lines if int(pid) == p.pid]
        check(numbers == list(range(int(count))), "each appended line is there once, in its order")
    mapped = (other / "mapped").read_bytes()
    changes = sum(int.from_bytes(mapped[at : at + 8]) for at in range(0, len(mapped), PAGE))
    check(changes == int(done[2]), "each change of the mapping is there")
    return f"{ROUNDS} rounds, {len(lines)} appends, {changes} changes of the mapping"


@slow
def test_upgrades_under_appends_and_mapped_reads_fail_no_call():
    with cluster_without_resend() as c:
        m = c.mount()
        return replace_under_work(c, m, lambda: upgrade(c, m))


@slow
def test_sigusr1_ends_the_command_of_a_passed_descriptor_and_fails_no_call():
    """The CSI driver hands its mounts over in this way. The signal comes at any point of the
    command's start."""
    with cluster_without_resend() as c, contextlib.ExitStack() as stack:
        m = c.dir.parent / "m"
        m.mkdir()
        fds = os.open("/dev/fuse", os.O_RDWR), linux.memfd_create("journal")
        for fd in fds:
            stack.callback(os.close, fd)
        options = f"fd={fds[0]},rootmode=40000,user_id=0,group_id=0,default_permissions"
        failed = ctypes.CDLL(None).mount(b"ebb", bytes(m), b"fuse.ebb", 0, options.encode())
        check(not failed, "mount")
        c.mounts.append(m)

        def start():
            line = [harness.EBB, "mount", "--fd", f"{fds[0]},{fds[1]}", m]
            return subprocess.Popen(line, env=c.env(), pass_fds=fds)

        def replace():
            nonlocal command
            command.send_signal(signal.SIGUSR1)
            check(command.wait(HANG_SECONDS) in (0, -signal.SIGUSR1), "the command's exit")
            command = start()

        command = start()
        return replace_under_work(c, m, replace)


def has_request_threads(pid):
    return any(
        name.read_text() == "ebb-fuse\n" for name in Path(f"/proc/{pid}").glob("task/*/comm")
    )


@slow
def test_a_server_answers_its_calls_if_sigusr1_comes_during_its_takeover():
    with cluster_without_resend() as c:
        m = c.mount()
        first = server_of(m)
        with paused_process(c.pid("meta")):
            os.kill(first, signal.SIGKILL)
            wait_for("the next server", lambda: server_of(m) != first)
            second, waiting = server_of(m), subprocess.Popen(["mkdir", m / "d"])
            wait_for("the call to wait", lambda: harness.waits_for_mount(waiting))
            wait_for("the server to read", lambda: has_request_threads(second))
            os.kill(second, signal.SIGUSR1)
            time.sleep(3)  # The fault: the leader is away for longer than one pause of the reading.
        check(waiting.wait(HANG_SECONDS) == 0, "the call has failed")
        wait_for("the server to end", lambda: not is_running(second))


@slow
def test_a_silent_bucket_delays_an_upgrade_by_10_s():
    with cluster_without_resend(s3="any") as c:
        c.s3.put("cold", bytes(100_000))
        m, is_asked, is_back = c.mount(), threading.Event(), threading.Event()
        usual = upgrade(c, m)
        os.stat(m / "cold")

        def hold(request):
            if request.op == "GET" and request.key == "cold":
                is_asked.set()
                is_back.wait(2 * HANG_SECONDS)

        c.s3.front.rule = hold
        read = ["dd", f"if={m}/cold", "of=/dev/null", "bs=4096", "iflag=direct"]
        reader = subprocess.Popen(read, stderr=subprocess.PIPE)
        wait_for("the read to reach the bucket", is_asked.is_set)
        seconds = upgrade(c, m)
        is_back.set()
        check(
            DRAIN_SECONDS <= seconds < DRAIN_SECONDS + 3 + 2 * usual,
            f"the upgrade took {seconds:.1f} s, and {usual:.1f} s before",
        )
        check(
            b"Input/output error" in reader.communicate(timeout=HANG_SECONDS)[1], "the read fails"
        )
        check((m / "cold").read_bytes() == bytes(100_000), "the next read works")
        return f"{seconds:.1f} s"


@slow
def test_a_wait_for_a_lock_fails_and_does_not_delay_a_drain():
    with cluster_without_resend() as c:
        m = c.mount()
        first = holder(m / "locked")
        waiting = subprocess.Popen(
            [sys.executable, "-c", HOLD, m / "locked"], stderr=subprocess.PIPE
        )
        wait_for("it to wait for the lock", lambda: calls_begun(m, "setlk") == 2)
        # No supervisor has sent this signal, so none kills the server after 10 s.
        os.kill(server := server_of(m), signal.SIGUSR1)
        wait_for("the server to end", lambda: not is_running(server))
        said = waiting.communicate(timeout=HANG_SECONDS)[1]
        check(b"Input/output error" in said and not is_free(m / "locked"), "only the wait fails")
        first.kill()
