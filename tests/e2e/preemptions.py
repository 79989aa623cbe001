"""Signals to all processes of a job, as Slurm and a spot instance's shutdown send them (R288)."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import termios
import time
from pathlib import Path

import harness
from containers import CONTAINER
from harness import HANG_SECONDS, check, cluster, own_cgroup, slow, wait_for

# It has no file of the mount open while it waits. After a signal it finishes its step, and saves.
TRAINER = """
import os, signal, sys, time
signals = []
for name in "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGINT":
    signal.signal(getattr(signal, name), lambda *_: signals.append(1))
while not os.path.ismount(os.path.dirname(sys.argv[1])):
    time.sleep(0.02)
print("ready", flush=True)
while not signals:
    time.sleep(0.02)
time.sleep(1)
os.makedirs(sys.argv[1])
with open(sys.argv[1] + "/model", "w") as file:
    file.write("weights")
"""
# The scripts of jobs. Each goes on after a signal, and ends with its last process.
TRAP = "trap : TERM HUP USR1 USR2 INT; "
JOBS = {
    "background": TRAP + '"$EBB" mount "$M" >/dev/null; "$PYTHON" -c "$TRAINER" "$OUT"',
    "foreground": TRAP + '"$EBB" mount -f "$M" & "$PYTHON" -c "$TRAINER" "$OUT"; wait $!',
    "run": 'exec "$EBB" mount "$M" --run "$PYTHON" -c "$TRAINER" "$OUT"',
    "pipe": TRAP + '"$EBB" mount -fo rw "$M" | (trap "" TERM HUP USR1 USR2 INT; exec cat >&2) & '
    '"$PYTHON" -c "$TRAINER" "$OUT"; wait $!',
}


@contextlib.contextmanager
def job(c, script, name, inside=(), code=0, **more):
    """Starts a script, and waits until its trainer is ready. At the end the cluster must have the
    checkpoint, the job and its mount must have ended, and nothing may be on the local disk."""
    (m := c.dir.parent / f"mount-{name}").mkdir()
    values = {"EBB": harness.EBB, "M": m, "OUT": m / name, "PYTHON": sys.executable}
    env = c.env() | values | {"TRAINER": TRAINER}
    command = [*inside, "sh", "-c", script]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True, **more) as process:
        try:
            check(process.stdout.readline() == "ready\n", f"{name}: the trainer has not begun")
            yield process
            check(process.wait(HANG_SECONDS) == code, f"{name}: exit code {process.returncode}")
        finally:
            process.kill()
    wait_for(f"the mount of {name} to end", lambda: not any(harness.mount_processes(m).values()))
    check(not m.is_mount() and not any(m.iterdir()), f"{name}: a file is on the local disk")
    check(c.ebb("cat", f"/{name}/model").stdout == "weights", f"{name}: the checkpoint")


def signal_all(cgroup, number):
    for pid in (cgroup / "cgroup.procs").read_text().split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), number)


def descendants(pid):
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for path in lists for child in path.read_text().split()]
    return children + [below for child in children for below in descendants(child)]


def preempt(c, way, number):
    with own_cgroup() as (cgroup, inside), job(c, JOBS[way], f"{way}-{number}", inside):
        signal_all(cgroup, number)


def test_a_job_saves_its_checkpoint_after_sigterm_to_all_its_processes():
    with cluster(nodes=1) as c:
        for way in JOBS:
            preempt(c, way, signal.SIGTERM)


@slow
def test_a_job_saves_its_checkpoint_after_each_other_signal_to_all_its_processes():
    with cluster(nodes=1) as c:
        for number in signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT:
            for way in JOBS:
                preempt(c, way, number)


def test_run_waits_for_the_trainer_of_a_script_that_a_signal_has_killed():
    script = """exec "$EBB" mount "$M" --run sh -c '"$PYTHON" -c "$TRAINER" "$OUT"; true'"""
    code = 128 + signal.SIGTERM
    with cluster(nodes=1) as c:
        with own_cgroup() as (cgroup, inside), job(c, script, "all", inside, code):
            signal_all(cgroup, signal.SIGTERM)
        # As `docker stop` does it.
        with job(c, script, "first", code=code) as process:
            process.terminate()


def test_run_keeps_closed_files_when_sigusr1_ends_its_command_and_its_server_at_once():
    save = 'mkdir "$OUT"; printf weights > "$OUT/model"; echo ready; exec sleep 600'
    script = f"""exec "$EBB" mount "$M" --run sh -c '{save}'"""
    with cluster(nodes=1) as c, own_cgroup() as (cgroup, inside):
        for name in "abc":
            with job(c, script, name, inside, 128 + signal.SIGUSR1, stderr=subprocess.PIPE) as run:
                signal_all(cgroup, signal.SIGUSR1)
                check((errors := run.stderr.read()) == "", errors)


def test_a_mount_under_nohup_ignores_sighup():
    with cluster(nodes=1) as c, own_cgroup() as (cgroup, inside):
        (m := c.dir.parent / "mount").mkdir()
        command = [*inside, "nohup", harness.EBB, "mount", "-f", m]
        mount = subprocess.Popen(command, env=c.env(), stdout=subprocess.DEVNULL)
        wait_for("the mount", m.is_mount)
        signal_all(cgroup, signal.SIGHUP)
        time.sleep(2)
        check(m.is_mount(), "SIGHUP has ended the mount")
        mount.terminate()
        check(mount.wait(HANG_SECONDS) == 0, "SIGTERM has not ended the mount")


def test_a_mount_outlasts_the_short_commands_of_a_script_after_a_signal():
    copy = 'i=0; while [ $i -lt 500 ]; do /bin/echo $i >> "$OUT/steps"; i=$((i + 1)); done'
    with cluster(nodes=1) as c:
        script = f"{JOBS['background']}; {copy}"
        with own_cgroup() as (cgroup, inside), job(c, script, "short", inside):
            signal_all(cgroup, signal.SIGTERM)
        check(len(c.ebb("cat", "/short/steps").stdout.split()) == 500, "a line is missing")


def test_a_container_ends_by_itself_when_its_trainer_has_saved_after_a_signal():
    # The container's shell only waits for the mount, and the other tests share its cgroup.
    with cluster(nodes=1) as c, job(c, JOBS["foreground"], "box", CONTAINER) as container:
        for pid in descendants(container.pid):
            os.kill(pid, signal.SIGTERM)


def test_ctrl_c_ends_a_mount_in_the_foreground_after_the_programs_that_get_it_too():
    keyboard, terminal = os.openpty()
    options = {
        "stdin": terminal,
        "start_new_session": True,
        "preexec_fn": lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    }
    with cluster(nodes=1) as c:
        with job(c, JOBS["foreground"], "script", **options):
            os.write(keyboard, b"\x03")
        (m := c.dir.parent / "alone").mkdir()
        mount = subprocess.Popen([harness.EBB, "mount", "-f", m], env=c.env(), **options)
        wait_for("the mount", m.is_mount)
        # The other programs of this cgroup keep the mount after SIGTERM, but not after Ctrl-C.
        mount.terminate()
        time.sleep(1)
        check(m.is_mount(), "SIGTERM has taken the mount from this program")
        os.write(keyboard, b"\x03")
        check(mount.wait(HANG_SECONDS) == 0 and not m.is_mount(), "Ctrl-C has left the mount")
