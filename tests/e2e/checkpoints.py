"""Real libraries save checkpoints through a mount, and all the cluster's disks are lost.

In each round a library (checkpoint_writer.py) trains in a new directory, and the bucket gets its
first checkpoint. The library saves more of them, about as fast as the link to S3 carries them. At a
random moment the test cuts that link, kills the servers and the mount, and deletes their files. A
new cluster starts on the bucket alone. There the library must load a checkpoint, and find no marker
without its files.

A test runs all its rounds and prints its counts before it fails, so it also measures older builds.
EBB_ROUNDS sets the number of rounds. EBB_SEED repeats the pauses and the moments of a run.
"""

import collections
import contextlib
import json
import math
import os
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path

from front import LOSE_REQUEST
from harness import HANG_SECONDS, Failure, check, cluster, kill_all, slow
from pages import LARGE, blocks
from python import need

PROGRAM = Path(__file__).with_name("checkpoint_writer.py")
ROUNDS = int(os.environ.get("EBB_ROUNDS", 20))
# A checkpoint has 5 MB, so its upload takes a second. Spark's output has twice as much.
LINK_BYTES_PER_S = 5_000_000
# After the shortest pauses, a checkpoint is removed before the bucket has it.
PAUSE_SECONDS = 0.5, 2.5
MOMENT_SECONDS = 0, 5


class Writer:
    """Steers checkpoint_writer.py."""

    def __init__(self, library, python, home):
        self.log = home / "writer.log"
        [resume] = [b for b in blocks("docs/use/TRAIN.md", "python") if b.startswith("# resume.py")]
        (home / "resume.py").write_text(resume)
        env = {"PYTHONPATH": str(home), "TMPDIR": str(home), "SPARK_LOCAL_DIRS": str(home)}
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(
                [python, PROGRAM, library],
                # A process with threads can't fork.
                env=os.environ | env | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"},
                cwd=home,
                text=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )

    def send(self, *words):
        print(*words, file=self.process.stdin, flush=True)

    def last_output(self):
        return self.log.read_text()[-3000:]

    def events_until(self, last):
        """The next events by their names, up to the first with the name `last`."""
        events = collections.defaultdict(list)
        for line in self.process.stdout:
            event = json.loads(line)
            events[event["event"]].append(event)
            if last in events:
                return events
            if "ended" in events:
                break
        raise Failure(f"the writer has ended before `{last}`:\n{self.last_output()}")

    def begin_training(self, directory):
        """Returns when the first checkpoint is saved."""
        self.send("train", directory)
        self.saves = self.events_until("saved")["saving"]

    def save_once_more(self):
        self.send("next")
        self.saves += self.events_until("saved")["saving"]

    def end_training(self):
        self.send("stop")
        self.saves += self.events_until("ended")["saving"]

    def load(self, directory):
        """The events of a load. Each loaded state must be one that the last training has saved."""
        self.send("load", directory)
        events = self.events_until("ended")
        for state in events["loaded"]:
            check(state | {"event": "saving"} in self.saves, f"{state} is not in {self.saves}")
        return events


@contextlib.contextmanager
def running_writer(library, python, home):
    writer = Writer(library, python, home)
    try:
        # The first training and the first load import the library. They use the local disk.
        writer.begin_training(home / "local")
        writer.end_training()
        events = writer.load(home / "local")
        check(events["loaded"], f"a local checkpoint doesn't load: {events['failed']}")
        yield writer
    finally:
        # Java ends with its parent.
        writer.process.kill()
        writer.process.wait()


def train_until_a_moment(writer, front, rng, must_upload):
    """Lets the writer take steps, and returns at a random moment. With `must_upload`, moments are
    drawn until one finds the link to S3 busy."""
    # On a slow machine, too, the moment comes after the second checkpoint.
    writer.save_once_more()
    begun = time.monotonic()
    next_step, moment = begun + rng.uniform(*PAUSE_SECONDS), begun + rng.uniform(*MOMENT_SECONDS)
    while True:
        # The pauses are the workload, and the moment is the fault.
        time.sleep(max(0, min(next_step, moment) - time.monotonic()))
        if next_step < moment:
            writer.send("next")
            next_step += rng.uniform(*PAUSE_SECONDS)
        elif must_upload and front.link_free_at < time.monotonic():
            check(moment < begun + HANG_SECONDS, f"nothing is uploaded:\n{writer.last_output()}")
            moment += rng.uniform(0, 0.5)
        else:
            return


def lose_the_cluster(c, writer):
    """Kills the servers and the mount, and deletes their files. Returns the moment of the loss."""
    front, moment = c.s3.front, time.monotonic()
    # The kernel would still deliver the bytes that a killed process has left in its sockets.
    cut_until = math.inf
    front.rule = lambda request: LOSE_REQUEST if request.at < cut_until else None
    kill_all("EBB_DIR", c.dir)
    shutil.rmtree(c.dir)
    front.bytes_per_s = 0
    # The dead mount stays until now, so that the writer can't reach the directory below it.
    writer.end_training()
    c.destroy()
    cut_until = time.monotonic()
    return moment


def history(requests, moment):
    """The changes of the bucket, with their seconds since the moment."""
    return "\n".join(
        f"  {r.at - moment:6.2f} to {r.ended - moment:6.2f}: {r.status or 'lost'} {r.op} "
        + " ".join(r.keys or [r.key])
        for r in requests
    )


def lose_clusters_under(library, python=LARGE):
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 32)))
    print(f"seed {seed}", flush=True)
    counts = collections.Counter()
    with (
        cluster(s3="minio", nodes=1, size="256MiB", flush_after_ms=300) as c,
        running_writer(library, python, c.dir.parent) as writer,
    ):
        front, mount = c.s3.front, c.mount()
        for number in range(ROUNDS):
            run, rng = f"run-{number}", random.Random(f"{seed} {number}")
            writer.begin_training(mount / run)
            c.ebb("flush", "--wait")
            front.forget()
            front.bytes_per_s = LINK_BYTES_PER_S
            train_until_a_moment(writer, front, rng, must_upload=number % 4 != 3)
            moment = lose_the_cluster(c, writer)

            c.up(steal_bucket=True)
            events = writer.load(c.mount() / run)
            changes = [r for r in front.seen(under=f"{run}/") if r.changes and r.at < moment]
            counts["during uploads"] += any(r.sent and not r.status for r in changes if not r.keys)
            counts["after deletes"] += any(r.status and "DELETE" in r.op for r in changes)
            counts["with a later checkpoint"] += any(e["step"] > 1 for e in events["loaded"])
            counts["with a partial newest directory"] += bool(events["skipped"])
            counts["with nothing loaded"] += not events["loaded"]
            counts["with a failed load"] += bool(events["failed"])
            if events["failed"] or not events["loaded"]:
                print(f"{run}: {dict(events)}\nThe bucket has {c.s3.keys(f'{run}/')}, after")
                print(history(changes, moment), flush=True)

    for name, count in counts.items():
        print(f"{count:3} of {ROUNDS} moments {name}")
    check(not counts["with a failed load"], "a checkpoint looked whole, and wasn't")
    check(not counts["with nothing loaded"], "the bucket has lost its last whole checkpoint")
    check(2 * counts["during uploads"] >= ROUNDS, "too few moments fell during uploads")
    check(counts["with a later checkpoint"], "the bucket never got a second checkpoint")
    check(counts["after deletes"] or library == "spark", "the bucket never got a delete")


@slow
def test_a_distributed_checkpoint_of_pytorch_outlasts_all_disks():
    need("torch", python=LARGE)
    lose_clusters_under("dcp")


@slow
def test_a_checkpoint_of_hugging_faces_trainer_outlasts_all_disks():
    need("torch", "transformers", "accelerate", python=LARGE)
    lose_clusters_under("trainer")


@slow
def test_a_checkpoint_of_lightning_outlasts_all_disks():
    need("torch", "lightning", python=LARGE)
    lose_clusters_under("lightning")


@slow
def test_each_success_marker_of_spark_has_its_files():
    need("pyspark")
    lose_clusters_under("spark", sys.executable)
