"""A mount in a container: `ebb mount --run`, the container's end, and its memory."""

import contextlib
import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from harness import (
    HANG_SECONDS,
    Skipped,
    calls_begun,
    check,
    cluster,
    mount_processes,
    mount_stats,
    paused_process,
    server_of,
    slow,
    wait_for,
)
from supervisor import python, server_waits_for_page

MIB = 1 << 20
# When the first process of these namespaces ends, the kernel kills all others.
CONTAINER = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"]
WRITE_FILES = 'mkdir "$0"; for n in $(seq 300); do echo $n > "$0/$n"; done'


def mount_point(c):
    (path := c.dir.parent / "run").mkdir(exist_ok=True)
    return path


@contextlib.contextmanager
def running(c, script, *options, mount_options=()):
    """Starts a script in `ebb mount --run`, and waits for its first line."""
    m, pipes = mount_point(c), dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    # After a failure, the last mount's processes outlive its command. A test would kill those.
    wait_for("the last mount's end", lambda: not any(mount_processes(m).values()))
    command = [harness.EBB, *options, "mount", m, *mount_options, "--run", "sh", "-c", script, m]
    with subprocess.Popen(command, env=c.env(), text=True, start_new_session=True, **pipes) as run:
        try:
            check(run.stdout.readline() == "ready\n", "the command has not begun")
            yield run
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(run.pid, signal.SIGKILL)


def server_under(supervisor):
    """`server_of` can't tell the server from `ebb mount --run`."""
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children")
    return int(wait_for("a child", children.read_text))


def check_ended(run, code, words=""):
    run.stdin.close()
    check(run.wait(3 * HANG_SECONDS) == code, f"exit code {run.returncode}, not {code}")
    if words:
        said = run.stderr.readline()
        check(words in said, said)


def test_a_container_that_ends_loses_no_file_and_holds_nothing():
    if os.geteuid():
        raise Skipped("namespaces need root")
    with cluster(nodes=1) as c:
        m, reader = mount_point(c), c.mount()
        done = c.ebb("mount", m, "--run", "sh", "-c", WRITE_FILES, m / "d", inside=CONTAINER)
        check(done.stdout == "", done.stdout)
        check(len(c.status()["sessions"]) == 1, "the container's session is left")
        texts = {path.name: path.read_text() for path in (reader / "d").iterdir()}
        check(texts == {str(n): f"{n}\n" for n in range(1, 301)}, f"{len(texts)} files")


@slow
def test_a_hundred_containers_that_end_right_after_their_last_close_lose_nothing():
    if os.geteuid():
        raise Skipped("namespaces need root")
    script = """"$0" mount "$1" >/dev/null && mkdir "$2" && cd "$2" || exit
        for n in $(seq 20); do echo $n > tmp && mv tmp $n; done; rm 1; chmod 600 2
        head -c 50000 /dev/zero > large; echo one >> log; echo two >> log; echo 1 > results.json"""
    wanted = {str(n): f"{n}\n" for n in range(2, 21)}
    wanted |= {"large": "\0" * 50_000, "log": "one\ntwo\n", "results.json": "1\n"}
    with cluster(nodes=1) as c:
        m, reader = mount_point(c), c.mount()
        for n in range(100):
            (reader / str(n)).mkdir()
        for n in range(100):
            command = [*CONTAINER, "sh", "-c", script, harness.EBB, m, m / f"{n}/out"]
            subprocess.run(command, env=c.env(), check=True)
        wait_for("the end of their sessions", lambda: c.status()["session_count"] == 1, 120)
        for n in range(100):
            found = {path.name: path.read_text() for path in (reader / f"{n}/out").iterdir()}
            harness.same(wanted, found, f"container {n}")
            check((reader / f"{n}/out/2").stat().st_mode & 0o777 == 0o600, "the chmod is lost")


def check_container_ends_while_its_server_waits_for_a_page(*arguments):
    """The container's first process is `ebb mount`, and gets SIGTERM."""
    if os.geteuid():
        raise Skipped("namespaces need root")
    with cluster(nodes=1) as c:
        m = mount_point(c)
        command = [*CONTAINER, harness.EBB, "mount", m, *arguments]
        with subprocess.Popen(command, env=c.env()) as container:
            try:
                server = server_under(harness.supervisor_of(m))
                inside = Path(f"/proc/{server}/root{m}")
                wait_for("the mount", lambda: inside.stat().st_dev != m.stat().st_dev)
                # A file that stays open for writing makes `--run` end without stopping the mount.
                writer = python("log = open(sys.argv[1], 'w'); wait()", inside / "log")
                with writer, server_waits_for_page(c, inside, server):
                    os.kill(server_under(container.pid), signal.SIGTERM)
                    wait_for("the container to end", lambda: container.poll() is not None)
            finally:
                container.kill()


@slow
def test_a_container_of_a_command_ends_although_the_server_waits_for_a_page():
    check_container_ends_while_its_server_waits_for_a_page("--run", "sleep", "600")


@slow
def test_a_container_of_a_mount_ends_although_the_server_waits_for_a_page():
    check_container_ends_while_its_server_waits_for_a_page("--foreground")


def test_a_command_in_a_mount_keeps_its_exit_code_signals_umask_and_directory():
    with cluster(nodes=1) as c:
        m, reader = mount_point(c), c.mount()
        for command, code in (["sh", "-c", "exit 7"], 7), (["no-such-program", "--help"], 127):
            said = c.ebb("mount", m, "--run", *command, ok=False)
            check(said.returncode == code, said)
        inside = ["sh", "-c", 'umask 002; cd "$0"; exec "$@"', m]
        c.ebb("mount", ".", "--run", "--", "touch", "here", inside=inside)
        check((reader / "here").stat().st_mode & 0o777 == 0o664, "the umask has changed")
        for number in signal.SIGTERM, signal.SIGUSR1:
            script = f"trap 'echo saved > \"$0/{number}\"; exit 3' {number}; echo ready; "
            with running(c, script + "while :; do sleep 0.1; done") as run:
                run.send_signal(number)
                check_ended(run, 3)
            check((reader / str(number)).read_text() == "saved\n", "the handler's file is lost")
        with running(c, "echo ready; exec sleep 600") as run:
            run.terminate()
            check_ended(run, 128 + signal.SIGTERM)
        check(not m.is_mount() and not any(m.iterdir()), "something is left")
        check(not any(mount_processes(m).values()), "a process is left")


@slow
def test_a_command_in_a_mount_fails_if_anything_is_not_durable():
    with cluster(nodes=1) as c:
        m, reader = mount_point(c), c.mount()
        with running(c, 'echo ready; read _; umount --lazy "$0"') as run:
            check_ended(run, 5, "unmounted while the command ran")

        with running(c, 'sleep 600 > "$0/log" 2>&1 & echo ready; read _; true') as run:
            check_ended(run, 5, "open for writing")
        wait_for("the mount's end", lambda: not any(mount_processes(m).values()))

        # A `tee` ends a moment after its command. Its file is open before that.
        late_writer = 'exec > "$0/tee"; (sleep 1; echo late) &'
        c.ebb("mount", m, "--run", "sh", "-c", late_writer, m)
        check((reader / "tee").read_text() == "late\n", "the late write is lost")

        # The shell ignores the error of the close.
        c.ebb("user", "add", "ada")
        c.ebb("volume", "create", "/v", "--owner", "ada", "--bytes", "1MiB")
        (token := c.dir.parent / "token").write_text(
            c.ebb("token", "create", "--user", "ada").stdout
        )
        script = 'head -c 80M /dev/zero > "$0/v/large" 2> /dev/null; true'
        said = c.ebb("--token-file", token, "mount", m, "--run", "sh", "-c", script, m, ok=False)
        check(said.returncode == 5 and "were lost" in said.stderr, said)

        # The mount's next server knows of the loss.
        script = script.replace("true", "echo ready; read _; true")
        with running(c, script, "--token-file", token) as run:
            wait_for("the loss", lambda: mount_stats(m)["has_ever_lost_data"])
            os.kill(server_under(harness.supervisor_of(m)), signal.SIGKILL)
            check_ended(run, 5, "were lost")

        with running(c, "echo ready; read _; true") as run:
            os.kill(run.pid, signal.SIGSTOP)
            supervisor = harness.supervisor_of(m)
            harness.pause_process(supervisor)
            for pid in server_under(supervisor), supervisor:
                os.kill(pid, signal.SIGKILL)
            os.kill(run.pid, signal.SIGCONT)
            check_ended(run, 5, "processes have ended")
        check(not m.is_mount(), "the dead mount is left")


@slow
def test_a_command_in_a_mount_fails_if_the_cluster_confirms_nothing():
    with cluster(nodes=1) as c:
        m, reader = mount_point(c), c.mount()
        (reader / "d").mkdir()
        names = []
        with running(c, "echo ready; read _; true", mount_options=["-o", "nowsync"]) as run:

            def ends_with_a_queue():
                for _ in range(30):
                    names.append(str(len(names)))
                    (m / "d" / names[-1]).write_text("closed")
                with paused_process(c.pid("meta")):
                    if mount_stats(m)["queued_batches"]:
                        check_ended(run, 5, "has not confirmed")
                        return True

            wait_for("a queue", ends_with_a_queue)
        wait_for("the mount's end", lambda: not any(mount_processes(m).values()))
        check(all((reader / "d" / name).read_text() == "closed" for name in names), "the files")


@slow
def test_readers_writers_and_a_local_cache_keep_a_mount_within_256_mib():
    """That is the chart's memory for a mount. The program's own pages are shared by all mounts."""
    with cluster(nodes=1, size="1GiB") as c, ThreadPoolExecutor(80) as pool:
        data, writer = os.urandom(8 * MIB), c.mount("writer")
        for n in range(64):
            (writer / str(n)).write_bytes(data)
        c.ebb("flush", "--wait")
        m = c.mount("cached", "-o", f"cache_dir={c.dir.parent}/cache")
        server = Path(f"/proc/{server_of(m)}")
        journal = next(f for f in (server / "fd").iterdir() if "ebb-journal" in os.readlink(f))

        def used_mib():
            heap_kib = int((server / "status").read_text().split("RssAnon:")[1].split()[0])
            return (heap_kib * 1024 + journal.stat().st_blocks * 512) // MIB

        def read(path):
            """The first round fills the local cache, and the others read from it."""
            for _ in range(3):
                with open(path, "rb", 0) as file:
                    if any(file.read(MIB) != data[at : at + MIB] for at in range(0, 8 * MIB, MIB)):
                        return False
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return True

        def make_files():
            (m / "d").mkdir()
            return all((m / f"d/{n}").write_bytes(data[:1_000_000]) for n in range(60))

        work = [pool.submit(read, m / str(n)) for n in range(64)] + [pool.submit(make_files)]
        work += [pool.submit((m / f"new{n}").write_bytes, 3 * data) for n in range(8)]
        wait_for("the first reads", lambda: calls_begun(m, "read") > 64)
        peak, rounds = 0, 0
        while not all(one.done() for one in work):
            rounds += 1
            is_stalled = rounds in (1, 3, 5)
            with paused_process(c.pid("node-1")) if is_stalled else contextlib.nullcontext():
                # The passing of time is the fault: the node stalls for a second.
                for _ in range(20):
                    peak = max(peak, used_mib())
                    time.sleep(0.05)
        check(all(one.result() for one in work), "wrong bytes")
        check(peak <= 256, f"{peak} MiB")
    return f"{peak} MiB"
