"""Real libraries save checkpoints beside a TensorBoard log, and each state of the bucket is checked.

The test replays the requests that S3 has carried out. A checkpoint's last file must arrive after
its other files, and the newest checkpoint that has its last file must be whole. Once there was a
whole checkpoint, there must always be one. Each library saves at the mount's root and below it,
with a fast S3 and with one that is slower than the saves.
"""

import contextlib
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from checkpoints import history, running_writer
from front import refuse
from harness import check, check_time, cluster, large, slow, wait_for
from pages import LARGE
from python import need

SAVE_COUNT = 12
PAUSE_SECONDS = 1.5
# With the slow S3, the upload of one checkpoint takes this long.
UPLOAD_SECONDS = 4
LOGGER = """
import sys, time
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.summary.writer.event_file_writer import EventFileWriter
log = EventFileWriter(sys.argv[1])
print(flush=True)
while True:
    log.add_event(Event(wall_time=time.time()))
    log.flush()
    time.sleep(0.3)
"""


@contextlib.contextmanager
def tensorboard_log(directory):
    with subprocess.Popen([LARGE, "-c", LOGGER, directory], stdout=subprocess.PIPE) as logger:
        try:
            check(logger.stdout.readline(), "TensorBoard has not started")
            yield
        finally:
            logger.kill()


def files_of(checkpoint):
    files = [p for p in [checkpoint, *checkpoint.rglob("*")] if p.is_file()]
    # Hadoop closes this file after `_SUCCESS`, and reads without it.
    return [p for p in files if p.name != "._SUCCESS.crc"]


def save_checkpoints(writer, front, mount, run, name, last_file, is_slow):
    """Returns the key of each checkpoint's last file, with the keys of all its files."""
    checkpoints, previous = {}, None
    for step in range(1, SAVE_COUNT + 1):
        writer.save_once_more() if previous else writer.begin_training(run)
        checkpoint = run / name.format(step)
        files = files_of(checkpoint)
        check(checkpoint / last_file in files, f"{checkpoint} has only {files}")
        last = str((checkpoint / last_file).relative_to(mount))
        checkpoints[last] = {str(p.relative_to(mount)) for p in files}
        if is_slow:
            front.bytes_per_s = sum(p.stat().st_size for p in files) / UPLOAD_SECONDS
        if previous and previous.exists():
            # Spark removes nothing by itself.
            shutil.rmtree(previous)
        previous = checkpoint
        time.sleep(PAUSE_SECONDS)
    writer.end_training()
    return checkpoints


def replay(requests, checkpoints):
    """Checks each state. Returns their number, and when each newer whole checkpoint arrived."""
    keys, arrivals, state_count = set(), {}, 0
    for r in sorted(requests, key=lambda r: r.ended):
        if r.op in ("PUT", "COPY", "COMPLETE") and r.status == 200:
            keys.add(r.key)
        elif r.op in ("DELETE", "DELETES") and r.status in (200, 204):
            keys -= set(r.keys or [r.key])
        else:
            continue
        state_count += 1
        marked = [last for last in checkpoints if last in keys]
        check(marked or not arrivals, f"{r.op} {r.key} has left no whole checkpoint")
        # The deletes of an older checkpoint have no order among themselves.
        for last in marked[-1:] + [r.key] * (r.key in marked):
            missing = checkpoints[last] - keys
            check(not missing, f"after {r.op} {r.key}, {last} lacks {missing}")
        if marked:
            arrivals.setdefault(marked[-1], r.ended)
    check(list(arrivals)[-1:] == list(checkpoints)[-1:], "the last checkpoint has not arrived")
    return state_count, list(arrivals.values())


def check_states(writer, place, is_slow, name, last_file):
    with cluster(s3="minio", nodes=1, size="512MiB", flush_after_ms=1000) as c:
        front, mount = c.s3.front, c.mount()
        with tensorboard_log(mount / place / "logs"):
            began = time.monotonic()
            saved = save_checkpoints(writer, front, mount, mount / place, name, last_file, is_slow)
            ended = time.monotonic()
        front.bytes_per_s = 0
        c.ebb("flush", "--wait")
        changes = [r for r in front.seen() if r.changes]
        try:
            state_count, arrivals = replay(changes, saved)
        except AssertionError:
            print(history(changes, began))
            raise
        arrivals = [at for at in arrivals if at < ended]
        pause = max(b - a for a, b in itertools.pairwise([began, *arrivals, ended]))
        said = (
            f"/{place}, {'slow' if is_slow else 'fast'} S3: {state_count} states, "
            f"{len(arrivals)} of {SAVE_COUNT} whole during the saves, at most {pause:.1f} s apart"
        )
        check_time(pause < 3 * UPLOAD_SECONDS, said)
        return said


def check_library(library, name, last_file, python=LARGE):
    need("tensorboard", python=LARGE)
    with tempfile.TemporaryDirectory() as home, running_writer(library, python, Path(home)) as w:
        cases = itertools.product(["", "team/run"], [False, True])
        return "; ".join(check_states(w, *case, name, last_file) for case in cases)


@slow
def test_each_state_of_the_bucket_has_a_whole_checkpoint_of_hugging_faces_trainer():
    need("torch", "transformers", "accelerate", python=LARGE)
    return check_library("trainer", "checkpoint-{}", "trainer_state.json")


@slow
def test_each_state_of_the_bucket_has_a_whole_distributed_checkpoint_of_pytorch():
    need("torch", python=LARGE)
    return check_library("dcp", "step-{}", ".metadata")


@slow
def test_each_state_of_the_bucket_has_a_checkpoint_of_lightning():
    need("torch", "lightning", python=LARGE)
    return check_library("lightning", "step-{}.ckpt", "")


@slow
def test_each_state_of_the_bucket_has_a_whole_checkpoint_of_orbax():
    need("orbax.checkpoint", python=LARGE)
    return check_library("orbax", "{}", "commit_success.txt")


@slow
def test_each_state_of_the_bucket_has_a_whole_output_of_spark():
    need("pyspark")
    return check_library("spark", "step-{}", "_SUCCESS", sys.executable)


def processor_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@large
def test_an_idle_leader_with_200000_waiting_deletes_takes_under_two_percent_of_a_processor():
    with cluster(s3="any", nodes=1, size="512MiB") as c:
        front = c.s3.front
        front.set_synthetic_objects({f"run/old/{n // 1000}/{n}": 1 for n in range(200_000)})
        c.s3.put("run/log")
        front.rule = lambda r: (
            refuse(403, "AccessDenied") if r.key == "run/new" and r.changes else None
        )
        m = c.mount()
        wait_for("the directory", (m / "run").exists)
        (m / "run/new").write_bytes(bytes(100_000))
        c.ebb("rm", "-r", "/run/old", timeout=1800)
        # The comparisons with the bucket go on for a while after the removal.
        time.sleep(120)
        before = processor_seconds(c.pid("meta"))
        # This includes one pass that reads all deletes again.
        time.sleep(600)
        percent = (processor_seconds(c.pid("meta")) - before) / 6
        waiting = c.status()["pending_keys"]
        said = f"{percent:.1f} % of a processor with {waiting} waiting deletes"
        check(waiting >= 200_000 and not front.seen("DELETE", "DELETES") and percent < 2, said)
        return said
