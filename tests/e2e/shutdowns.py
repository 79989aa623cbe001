"""The orderly shutdown of `ebb up` after a signal, and `ebb up --run` (R292).

Each cluster would wait ten minutes before an upload, so all that the bucket has is the shutdown's
work.
"""

import contextlib
import os
import random
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
import pages
from containers import CONTAINER
from front import refuse
from harness import (
    HANG_SECONDS,
    Cluster,
    Skipped,
    check,
    cluster,
    large,
    own_cgroup,
    slow,
    wait_for,
)
from preemptions import TRAINER, TRAP, signal_all

UP = '"$EBB" up --nodes 1 --size 512MiB --bucket s3://ebb --s3-endpoint "$S3" --config "$TUNING"'
# Each script starts a cluster, and runs the trainer that its arguments name.
JOBS = {
    "plain": TRAP + UP + ' --detach --mount "$M" >/dev/null; "$@"',
    "mount-run": UP + ' --detach >/dev/null; exec "$EBB" mount "$M" --run "$@"',
    "up-run": f'exec {UP} --mount "$M" --run "$@"',
}


def other_machine(c, name):
    """A cluster with another directory, for the same bucket."""
    other = Cluster(c.dir.parent / name, **c.up_options)
    other.s3, other.extra_env = c.s3, c.extra_env
    return other


def mount_point(c):
    path = c.dir.with_suffix(".mount")
    # A dead mount there fails each `stat`.
    with contextlib.suppress(FileExistsError):
        os.mkdir(path)
    return path


@contextlib.contextmanager
def job(c, way, *command, inside=()):
    tuning = c.dir.with_suffix(".toml")
    tuning.write_text("flush_after_ms = 600000")
    values = {"EBB": harness.EBB, "M": mount_point(c), "S3": c.s3.front.url, "TUNING": tuning}
    words = [*inside, "sh", "-c", JOBS[way], "job", *command]
    with subprocess.Popen(
        words, env=c.env() | values, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
            process.wait(3 * HANG_SECONDS)
        finally:
            process.kill()


def wait_for_end(c):
    wait_for("all processes to end", lambda: not harness.processes("EBB_DIR", c.dir))


def terminate_servers(c):
    for name in ["controller", *c.servers()]:
        os.kill(c.pid(name), signal.SIGTERM)


def preempt(c, way, number, name):
    m = mount_point(c)
    trainer = [sys.executable, "-c", TRAINER, m / name]
    with own_cgroup() as (cgroup, inside), job(c, way, *trainer, inside=inside) as process:
        check(process.stdout.readline() == "ready\n", f"{name}: the trainer has not begun")
        signal_all(cgroup, number)
    check(process.returncode == 0, f"{name}: exit code {process.returncode}\n{c.logs()}")
    check(not m.is_mount() and not any(m.iterdir()), f"{name}: a file is on the local disk")
    check(c.s3.get(f"{name}/model") == b"weights", f"{name}: the bucket lacks the checkpoint")


def test_a_preempted_job_uploads_its_checkpoint_and_the_next_machine_takes_the_bucket():
    with cluster(start=False, s3="any", nodes=1) as c:
        for way in JOBS:
            preempt(other_machine(c, way), way, signal.SIGTERM, way)
        # The first machine's metadata is two owners old.
        first = other_machine(c, "plain")
        check("Everything is in the bucket" in first.ebb("down", ok=False).stderr, "`ebb down`")
        first.up()
        for way in JOBS:
            check(first.ebb("cat", f"/{way}/model").stdout == "weights", f"the file of {way}")
        first.down()


@slow
def test_each_other_signal_to_a_whole_job_uploads_its_checkpoint():
    with cluster(start=False, s3="any", nodes=1) as c:
        for number in signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT:
            for way in JOBS:
                preempt(c, way, number, f"{way}-{number}")


def test_servers_upload_at_once_after_a_signal_serve_their_mount_and_return_with_their_cache():
    data = os.urandom(100_000)
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        (m / "before").write_bytes(data)
        with open(m / "log", "w", buffering=1) as log:
            log.write("synced\n")
            os.fsync(log.fileno())
            pids = [c.pid(name) for name in c.servers()]
            terminate_servers(c)
            wait_for("the uploads", lambda: c.s3.get("before") and c.s3.get("log") == b"synced\n")
            for text in b"first", b"second":
                (m / "after").write_bytes(text)
                wait_for("a later upload", lambda text=text: c.s3.get("after") == text)
            log.write("last\n")
        check(pids == [c.pid(name) for name in c.servers()], "a server has restarted")
        c.umount_all()
        wait_for_end(c)
        check(c.s3.get("log") == b"synced\nlast\n", "the last flush")
        c.s3.front.forget()
        c.up()
        check((c.mount() / "before").read_bytes() == data, "the file")
        check(not c.s3.front.seen("GET"), "the cache is gone")


def test_data_that_the_bucket_lacks_stays_although_another_cluster_has_stolen_the_bucket():
    """An earlier release of the bucket must not count for a later stop."""
    with cluster(s3="any", nodes=1) as c:
        terminate_servers(c)
        wait_for_end(c)
        c.up()
        (c.mount() / "dirty").write_text("precious")
        c.down("--keep")
        check(c.s3.get("dirty") is None, "`ebb down --keep` has uploaded")
        thief = other_machine(c, "thief")
        check(thief.up(ok=False).returncode == 5, "`ebb down --keep` has released the bucket")
        thief.up(steal_bucket=True)
        thief.down()
        check(c.up(ok=False).returncode != 0, "the cluster has started from the bucket")
        c.up()
        check(c.ebb("cat", "/dirty").stdout == "precious", "the file is gone")


def test_a_signal_to_one_server_restarts_it_and_the_files_of_a_job_keep_the_bucket():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()
        name = c.ebb("job", "begin").stdout.strip()
        (m / name.lstrip("/") / "scratch").write_bytes(os.urandom(100_000))
        (m / "result").write_text("done")
        c.umount_all()
        os.kill(node := c.pid("node-1"), signal.SIGTERM)
        wait_for("the node's restart", lambda: c.pid("node-1") not in (None, node))
        check(c.s3.get("result") is None, "one server's signal has begun a shutdown")
        os.kill(c.pid("controller"), signal.SIGTERM)
        wait_for_end(c)
        check(c.s3.get("result") == b"done", "the bucket lacks the file")
        check(other_machine(c, "next").up(ok=False).returncode == 5, "the bucket was released")
        c.up()
        check((c.mount() / name.lstrip("/") / "scratch").stat().st_size == 100_000, "the job")


def test_up_run_stops_only_a_cluster_of_its_own_that_is_unused_and_keeps_unstored_data():
    def run(script, inside=()):
        with job(c, "up-run", "sh", "-c", script, mount_point(c), inside=inside) as process:
            output = process.stdout.read()
        return process.returncode, output, harness.is_running(c.pid("controller"))

    with cluster(start=False, s3="any", nodes=1) as c:
        said = run('umask; printf a > "$0/a"; exit 7', ["sh", "-c", 'umask 002; exec "$@"', "-"])
        check(said == (7, "0002\n", False) and c.s3.get("a") == b"a", said)
        check((c.dir / "key").stat().st_mode & 0o077 == 0, "others can read the key")

        c.mounts.append(second := c.dir.parent / "second")
        said = run(f'mkdir {second}; "$EBB" mount {second} >/dev/null; printf b > "$0/b"')
        check(said == (0, "", True) and c.s3.get("b") == b"b", f"beside another mount: {said}")
        c.umount_all()
        said = run('printf c > "$0/c"')
        check(said == (0, "", True) and c.s3.get("c") == b"c", f"in a running cluster: {said}")
        c.down()

        c.s3.front.rule = lambda r: (
            refuse(403, "AccessDenied") if r.key == "d" and r.changes else None
        )
        check(run('printf d > "$0/d"') == (5, "", True), "a refused upload is no failure")
        c.s3.front.rule = None
        c.down()
        check(c.s3.get("d") == b"d", "the refused file is lost")


@slow
def test_up_run_after_a_kill_uploads_the_remaining_data_and_releases_the_bucket():
    with cluster(start=False, s3="any", nodes=1) as c:
        m = mount_point(c)
        with job(c, "up-run", "sh", "-c", 'printf a > "$0/a"; echo ready; sleep 600', m) as first:
            first.stdout.readline()
            harness.kill_all("EBB_DIR", c.dir)
        with job(c, "up-run", "true") as second:
            pass
        check(second.returncode == 0 and c.s3.get("a") == b"a", "the first run's file")
        other_machine(c, "next").up()


@slow
def test_a_cluster_that_returns_with_its_cache_sees_the_changes_of_other_tools():
    with cluster(start=False, s3="any", nodes=1) as c:
        m = mount_point(c)
        with job(c, "up-run", "sh", "-c", 'cd "$0"; printf old > a; printf old > b; ls', m):
            pass
        c.s3.put("a", b"newer")
        c.s3.put("c", b"!")
        c.s3.boto.delete_object(Bucket=c.s3.bucket, Key="b")
        time.sleep(5)  # For so long, metadata may be old.
        with job(c, "up-run", "sh", "-c", 'cd "$0"; cat *', m) as second:
            check((found := second.stdout.read()) == "newer!", found)


def test_a_container_of_up_run_uploads_the_checkpoint_after_docker_stop():
    if os.geteuid():
        raise Skipped("namespaces need root")
    with cluster(start=False, s3="any", nodes=1) as c:
        trainer = [sys.executable, "-c", TRAINER, mount_point(c) / "box"]
        with job(c, "up-run", *trainer, inside=CONTAINER) as container:
            check(container.stdout.readline() == "ready\n", "the trainer has not begun")
            first = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()
            os.kill(int(first), signal.SIGTERM)
        # The pid files are those of the container.
        c.runs_final_fsck = False
        check(container.returncode == 0 and c.s3.get("box/model") == b"weights", c.logs())


def test_the_script_for_slurm():
    (script,) = pages.blocks("docs/use/TRAIN.md", "sh", "Slurm and spot machines")
    with cluster(start=False, s3="any") as c:
        home = c.dir.parent
        c.s3.boto.create_bucket(Bucket="my-bucket")
        (home / "job.sh").write_text(script.replace("20GiB", "512MiB"))
        (home / "finetune.py").write_text(TRAINER)
        path = f"{Path(harness.EBB).parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        env = c.env() | {"PATH": path, "TMPDIR": home, "AWS_ENDPOINT_URL": c.s3.url}
        with own_cgroup() as (cgroup, inside):
            command = [*inside, "sh", "job.sh"]
            with subprocess.Popen(command, cwd=home, env=env, stdout=subprocess.PIPE) as process:
                check(process.stdout.readline() == b"ready\n", "the trainer has not begun")
                signal_all(cgroup, signal.SIGTERM)
        check(process.returncode == 0, f"exit code {process.returncode}")
        saved = c.s3.boto.get_object(Bucket="my-bucket", Key="run/model")["Body"].read()
        check(saved == b"weights", "the checkpoint")


REAL_TRAINER = """
import signal, sys, transformers
from transformers.trainer_utils import get_last_checkpoint
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))

class SaveAtSignal(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("resumed", state.global_step, flush=True)

    def on_step_end(self, args, state, control, **_):
        if signals:
            control.should_save = control.should_training_stop = True

config = transformers.GPT2Config(vocab_size=1536, n_positions=8, n_embd=128, n_layer=1, n_head=2)
arguments = transformers.TrainingArguments(
    sys.argv[1], max_steps=10**6, save_steps=25, save_total_limit=2, use_cpu=True,
    disable_tqdm=True, logging_strategy="no")
trainer = transformers.Trainer(
    transformers.GPT2LMHeadModel(config), arguments, callbacks=[SaveAtSignal()],
    train_dataset=[{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}])
trainer.train(resume_from_checkpoint=get_last_checkpoint(sys.argv[1]))
print("saved", trainer.state.global_step, flush=True)
"""


def preempt_real_trainer(way, rounds):
    """Each round has a new cluster, which must resume from the step that the last one has saved."""

    def next_step(process, word):
        line = next((line for line in process.stdout if line.startswith(word)), None)
        check(line, f"{way}: the trainer hasn't {word}")
        return int(line.split()[1])

    saved, moments = 0, random.Random(way)
    with cluster(start=False, s3="any") as c:
        for number in range(rounds + 1):
            machine = other_machine(c, f"machine-{number}")
            m = mount_point(machine)
            trainer = [pages.LARGE, "-c", REAL_TRAINER, m / "run"]
            with (
                own_cgroup() as (cgroup, inside),
                job(machine, way, *trainer, inside=inside) as run,
            ):
                resumed = next_step(run, "resumed")
                check(resumed == saved, f"{way}: step {saved} was saved, and {resumed} resumed")
                time.sleep(moments.uniform(0, 2))  # The moment of the preemption.
                signal_all(cgroup, signal.SIGTERM)
                saved = next_step(run, "saved")
            check(run.returncode == 0, f"{way}: exit code {run.returncode}\n{machine.logs()}")
            check(not m.is_mount() and not any(m.iterdir()), f"{way}: a file is on the local disk")
            subprocess.run(["rm", "-r", machine.dir], check=True)
    return f"{way}: step {resumed}"


@large
def test_hugging_faces_trainer_resumes_from_its_last_step_after_each_of_twenty_preemptions():
    if not pages.LARGE.exists():
        raise Skipped("PyTorch is not installed")
    with ThreadPoolExecutor() as pool:
        return "; ".join(pool.map(preempt_real_trainer, JOBS, [20] * len(JOBS)))
