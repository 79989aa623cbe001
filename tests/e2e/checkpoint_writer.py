"""Saves and loads checkpoints with a real library, for checkpoints.py and bucket_states.py.

    checkpoint_writer.py LIBRARY

Importing a library takes longer than a round of the test, so this program serves all rounds. It
reads one command from each line of its input, and prints its events as lines of JSON.

    train DIR   Saves a checkpoint after each step, until a save fails. It prints `saving` before a
                save and `saved` after it. Then it reads a line, and goes on only if that is `next`.
    load DIR    Loads what a user would resume from, and prints `loaded` or `failed`.

Both commands end with `ended`. `saving` and `loaded` have a step, and a checksum of its state.
"""

import contextlib
import hashlib
import itertools
import json
import os
import shutil
import sys
import traceback
from pathlib import Path

# Without a buffer, so that a child process reads only its own lines.
COMMANDS = open(0, "rb", buffering=0)
EVENTS = open(os.dup(1), "w", buffering=1)
# The libraries print, too.
os.dup2(2, 1)


class Stop(Exception):
    """Leaves a library's training loop."""


def report(event, **fields):
    print(json.dumps({"event": event, **fields}), file=EVENTS)


def wait_for_next_step():
    report("saved")
    if COMMANDS.readline() != b"next\n":
        raise Stop


def report_state(event, step, model, optimizer):
    checksum = hashlib.sha256()
    for weight in model.parameters():
        moments = optimizer.state[weight]
        for tensor in weight, moments["exp_avg"], moments["exp_avg_sq"]:
            checksum.update(tensor.detach().numpy().tobytes())
    report(event, step=step, checksum=checksum.hexdigest())


def step_of(path):
    return int(path.stem.rpartition("-")[2])


def newest(paths):
    return max(paths, key=step_of, default=None)


def small_model():
    """With Adam's state it has 5 MB."""
    import torch

    return torch.nn.Sequential(*(torch.nn.Linear(320, 320) for _ in range(4)))


class DistributedCheckpoint:
    """torch.distributed.checkpoint writes four files, and then renames `.metadata` into place. The
    program removes the previous checkpoint."""

    def train(self, directory):
        import torch
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict

        model = small_model()
        optimizer = torch.optim.Adam(model.parameters())
        for step in itertools.count(1):
            optimizer.zero_grad()
            model(torch.randn(2, 320)).square().mean().backward()
            optimizer.step()
            report_state("saving", step, model, optimizer)
            weights, moments = get_state_dict(model, optimizer)
            files = dcp.FileSystemWriter(directory / f"step-{step}", thread_count=4)
            dcp.save({"model": weights, "optimizer": moments, "step": step}, storage_writer=files)
            if step > 1:
                shutil.rmtree(directory / f"step-{step - 1}")
            wait_for_next_step()

    def load(self, directory):
        import torch
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

        marked = [marker.parent for marker in directory.glob("step-*/.metadata")]
        while checkpoint := newest(marked):
            marked.remove(checkpoint)
            model = small_model()
            optimizer = torch.optim.Adam(model.parameters())
            weights, moments = get_state_dict(model, optimizer)
            state = {"model": weights, "optimizer": moments, "step": 0}
            with reporting_failure(checkpoint):
                dcp.load(state, checkpoint_id=checkpoint)
                set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
                return report_state("loaded", state["step"], model, optimizer)


class HuggingFaceTrainer:
    """Trainer writes a directory without a marker, and then removes the previous one."""

    def run(self, directory, checkpoint=None):
        import transformers

        class Reporter(transformers.TrainerCallback):
            def on_train_begin(self, args, state, control, model, optimizer, **_):
                if checkpoint:
                    report_state("loaded", state.global_step, model, optimizer)
                    raise Stop

            def on_step_end(self, args, state, control, model, optimizer, **_):
                report_state("saving", state.global_step, model, optimizer)

            def on_save(self, *_, **__):
                wait_for_next_step()

        config = transformers.GPT2Config(
            vocab_size=1536, n_positions=8, n_embd=128, n_layer=1, n_head=2
        )
        arguments = transformers.TrainingArguments(
            directory, max_steps=1000, save_steps=1, save_total_limit=1, use_cpu=True
        )
        trainer = transformers.Trainer(
            transformers.GPT2LMHeadModel(config),
            arguments,
            train_dataset=[{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}],
            callbacks=[Reporter()],
        )
        trainer.train(resume_from_checkpoint=checkpoint)

    train = run

    def load(self, directory):
        # The test has copied this module from docs/use/TRAIN.md.
        from resume import last_whole_checkpoint

        if checkpoint := last_whole_checkpoint(directory):
            if Path(checkpoint) != newest(directory.glob("checkpoint-*")):
                report("skipped")
            with reporting_failure(checkpoint):
                self.run(directory, checkpoint)


class Lightning:
    """ModelCheckpoint writes one file, and then removes the previous one."""

    def run(self, directory, checkpoint=None):
        import lightning
        import torch

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.model = small_model()

            def configure_optimizers(self):
                return torch.optim.Adam(self.parameters())

            def training_step(self, batch):
                return self.model(batch).square().mean()

            def on_train_start(self):
                if checkpoint:
                    report_state("loaded", self.global_step, self, self.trainer.optimizers[0])
                    raise Stop

            def on_save_checkpoint(self, _):
                report_state("saving", self.global_step, self, self.trainer.optimizers[0])

            def on_train_batch_start(self, *_):
                if self.global_step:
                    wait_for_next_step()

        saver = lightning.pytorch.callbacks.ModelCheckpoint(
            directory, "step-{step}", every_n_train_steps=1, auto_insert_metric_name=False
        )
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, logger=False, callbacks=saver)
        batches = torch.utils.data.DataLoader(torch.randn(1000, 320))
        trainer.fit(Module(), batches, ckpt_path=checkpoint)

    train = run

    def load(self, directory):
        if checkpoint := newest(directory.glob("*.ckpt")):
            with reporting_failure(checkpoint):
                self.run(directory, checkpoint)


class Orbax:
    """CheckpointManager writes a temporary directory, renames it, and removes the previous one."""

    def manager(self, directory):
        import orbax.checkpoint as ocp

        options = ocp.CheckpointManagerOptions(max_to_keep=1)
        return ocp, ocp.CheckpointManager(directory, options=options)

    def report_state(self, event, step, state):
        report(event, step=step, checksum=hashlib.sha256(state["weights"].tobytes()).hexdigest())

    def train(self, directory):
        import numpy

        ocp, manager = self.manager(directory)
        with manager:
            for step in itertools.count(1):
                state = {"weights": numpy.random.default_rng(step).random((800, 800))}
                self.report_state("saving", step, state)
                manager.save(step, args=ocp.args.StandardSave(state))
                manager.wait_until_finished()
                wait_for_next_step()

    def load(self, directory):
        _, manager = self.manager(directory)
        with manager:
            step = manager.latest_step()
            self.report_state("loaded", step, manager.restore(step))


class Spark:
    """Each job writes two files, renames them into its directory, and then makes `_SUCCESS`. No
    output is removed, so each `_SUCCESS` must have its files."""

    # Each has 50 bytes.
    ROWS = 200_000

    def __init__(self):
        from pyspark.sql import SparkSession

        options = {
            "spark.ui.enabled": "false",
            "spark.driver.host": "127.0.0.1",
            "spark.sql.parquet.compression.codec": "none",
            "spark.hadoop.parquet.enable.dictionary": "false",
            # The optimising compiler would take more processor time than the jobs.
            "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
        }
        self.spark = SparkSession.builder.master("local[2]").config(map=options).getOrCreate()

    def train(self, directory):
        table = self.spark.range(self.ROWS, numPartitions=2).selectExpr(
            "lpad(string(id), 46) AS text"
        )
        for step in itertools.count(1):
            report("saving", step=step, checksum=self.ROWS)
            table.write.parquet(f"file://{directory}/step-{step}")
            wait_for_next_step()

    def load(self, directory):
        outputs = [marker.parent for marker in directory.glob("step-*/_SUCCESS")]
        if not outputs:
            return
        table = self.spark.read.schema("text string").parquet(*(f"file://{o}" for o in outputs))
        # A plain count would read only the files' footers.
        rows = table.where("length(text) = 46").count()
        if rows != self.ROWS * len(outputs):
            raise ValueError(f"{len(outputs)} outputs of {self.ROWS} rows have {rows} rows")
        report("loaded", step=step_of(newest(outputs)), checksum=self.ROWS)


LIBRARIES = {
    "dcp": DistributedCheckpoint,
    "trainer": HuggingFaceTrainer,
    "lightning": Lightning,
    "orbax": Orbax,
    "spark": Spark,
}


@contextlib.contextmanager
def reporting_failure(path):
    """PyTorch's `CheckpointException` is no `Exception`."""
    try:
        yield
    except Stop:
        pass
    except BaseException as error:
        traceback.print_exc()
        report("failed", why=f"{Path(path).name}: {str(error).strip()[-200:]}")


def run(library, command, directory):
    with reporting_failure(directory):
        getattr(library, command)(Path(directory))


def main():
    library = LIBRARIES[sys.argv[1]]()
    has_imported = set()
    for line in iter(COMMANDS.readline, b""):
        command, _, directory = line.decode().strip().partition(" ")
        if command not in ("train", "load"):
            # The line was meant for a training that has failed.
            continue
        # PyTorch may abort its process when a write fails, so it runs in a child. Only the first
        # use of each command runs here, to import all that it needs. The others have threads.
        if isinstance(library, (Orbax, Spark)) or command not in has_imported:
            has_imported.add(command)
            run(library, command, directory)
        elif child := os.fork():
            os.waitpid(child, 0)
        else:
            run(library, command, directory)
            os._exit(0)
        report("ended")


if __name__ == "__main__":
    main()
