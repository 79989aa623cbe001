"""The workloads of scripts/compare that train or serve a model, with the real programs.

A job that reads finds its data only in the bucket. Its first row counts from the start of the
mount, because some sides begin to fetch then.
"""

import io
import json
import os
import shlex
import tarfile
import time

import harness
from compare_sides import shell
from compare_turns import PREPARE_SECONDS_MAX, PYTHON, Workload, size_text

# The average image of ImageNet.
SAMPLE_BYTES = 110_000
SHARDS, CLASSES = 16, 20
RECORD_BYTES = 50
# Without -P, imports would search the measured file system.
PYTHON_CODE = f"{PYTHON} -P -c"
# Prints the first token. It leaves at once, because a server would not end here.
ANSWER = f"HF_HUB_OFFLINE=1 {PYTHON_CODE} " + shlex.quote("""
import os, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(".")
model = transformers.AutoModelForCausalLM.from_pretrained(".")
question = tokenizer("The capital of France is", return_tensors="pt")
print(model.generate(**question, max_new_tokens=1, do_sample=False).tolist(), flush=True)
os._exit(0)
""")
# DLIO imports TensorFlow for a profiler that is off here. An empty module saves that gigabyte.
DLIO = f"{PYTHON_CODE} " + shlex.quote("""
import sys, types
sys.modules["tensorflow"] = types.ModuleType("tensorflow")
import dlio_benchmark.main
del sys.modules["tensorflow"]
dlio_benchmark.main.main()
""")
# UNet3D of MLPerf Storage has 168 files of 140 MiB, in batches of 7. Here they are smaller, and the
# accelerator wants this much in a second.
DLIO_FILES, DLIO_BATCH_FILES, DLIO_MIB_PER_S = 168, 7, 250


def dlio_command(options, output, *settings):
    file_mib = options.job_mib / DLIO_FILES
    settings = [
        "dataset.data_folder=.",
        f"dataset.record_length={int(file_mib * 2**20)}",
        "dataset.record_length_stdev=0",
        "dataset.record_length_resize=65536",
        "workflow.checkpoint=False",
        # DLIO makes up a model for checkpoints even so, which would take seconds.
        "checkpoint.model_size=1024",
        "train.epochs=2",
        f"train.computation_time={DLIO_BATCH_FILES * file_mib / DLIO_MIB_PER_S:.4f}",
        *settings,
    ]
    # DLIO would load its tracer's native library.
    mpirun = "DFTRACER_ENABLE=0 mpirun --allow-run-as-root --bind-to none -np 1"
    words = ["workload=unet3d_a100", f"hydra.run.dir={output}"]
    words += [f"++workload.{setting}" for setting in settings]
    return f"{mpirun} {DLIO} {shlex.join(words)}"


# -- inputs ----------------------------------------------------------------


def samples_in_shard(options):
    return (options.job_mib << 20) // SHARDS // SAMPLE_BYTES


def make_shards(inputs, options):
    (inputs / "data").mkdir()
    for shard in range(SHARDS):
        with tarfile.open(inputs / f"data/{shard:03}.tar", "w") as archive:
            for sample in range(samples_in_shard(options)):
                member = tarfile.TarInfo(f"{shard:03}-{sample:06}.jpg")
                member.size = SAMPLE_BYTES
                archive.addfile(member, io.BytesIO(os.urandom(SAMPLE_BYTES)))


def make_samples(inputs, options):
    for sample in range(options.samples):
        path = inputs / f"data/{sample % CLASSES:02}/{sample:07}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(SAMPLE_BYTES))


def download_model(inputs, options):
    download = (
        "import huggingface_hub, sys; huggingface_hub.snapshot_download(sys.argv[1],"
        " local_dir='data', allow_patterns=['*.json', '*.txt', '*.safetensors'],"
        " ignore_patterns='*/*')"
    )
    command = f"{PYTHON} -c {shlex.quote(download)} {shlex.quote(options.model)}"
    shell(
        f"{command}; rm -rf data/.cache; cd data; {ANSWER} >../answer", inputs, PREPARE_SECONDS_MAX
    )


def make_dlio_files(inputs, options):
    (inputs / "data").mkdir()
    only_files = "workflow.generate_data=True", "workflow.train=False"
    command = dlio_command(options, inputs / "output", *only_files)
    # DLIO lists this directory. In a bucket it exists only if it has a file.
    shell(f"{command}; echo >valid/unused", inputs / "data", PREPARE_SECONDS_MAX)


def load_model_program():
    shell(f"cd $INPUTS/data; {ANSWER}", "/", PREPARE_SECONDS_MAX)


def load_dlio_program():
    shell(f"{PYTHON} -c 'import hydra, mpi4py.MPI, pandas, torch'", "/", PREPARE_SECONDS_MAX)


# -- workloads -------------------------------------------------------------


def checkpoint(turn):
    """four ranks save a checkpoint with torch.distributed.checkpoint"""
    title, save = (
        f"checkpoint of {size_text(turn.options.job_mib)}",
        turn.program("save_checkpoint"),
    )
    synced, stored = f"{title}, until it is synced", f"{title}, until it is in S3"
    with turn.counting(synced) as counts:
        began, ended = save(turn.options.job_mib)
    turn.record(synced, "s", ended - began, counts)
    if turn.side.s3 == "minio":
        with turn.counting(stored) as counts:
            turn.side.flush()
            ended = time.monotonic()
        turn.record(stored, "s", ended - began, counts)


def epochs(turn, title, program, samples):
    epoch = turn.program(program)

    def read_all():
        read, expected = epoch(), samples * SAMPLE_BYTES
        harness.check(read == expected, f"the epoch has read {read} bytes of {expected}")

    with turn.timing(f"{title}: mount and first epoch"):
        turn.side.mount(warm="data")
        read_all()
    # As if the data set were larger than the kernel's caches.
    turn.side.drop_local_pages()
    turn.drop_caches()
    with turn.timing(f"{title}: second epoch"):
        read_all()


def shards(turn):
    """two epochs over the tar files of WebDataset, with four workers"""
    title = f"{size_text(turn.options.job_mib)} in shards"
    epochs(turn, title, "epoch_of_shards", SHARDS * samples_in_shard(turn.options))


def samples(turn):
    """two epochs over small files in shuffled order, with eight workers of a DataLoader"""
    count = turn.options.samples
    epochs(turn, f"{count:,} shuffled files", "epoch_of_files", count)


def model(turn):
    """a model's first answer, from the start of a new mount and a new process: cold, then warm"""
    name, expected = turn.options.model.rpartition("/")[2], (turn.inputs / "answer").read_text()
    for state in "cold", "warm":
        with turn.timing(f"mount and first answer of {name}, {state}"):
            turn.side.mount(warm="data")
            answer = turn.run(ANSWER)
        harness.check(answer == expected, f"the answer is {answer}, and not {expected}")
        turn.side.unmount()
        turn.side.drop_local_pages()


def tensorboard(turn):
    """TensorBoard's SummaryWriter logs 2,000 scalars, for at most 2 s"""
    row, log = "records in TensorBoard's log", turn.program("log_scalars")
    with turn.counting(row) as counts:
        records, seconds = log()
    found = turn.program("count_scalars")()
    harness.check(found == records, f"the log has {found} records of {records}")
    turn.record(row, "/s", records / seconds, counts | {"records": records})


def append(turn):
    """open, append and close one file 2,000 times, for at most 2 s"""
    row, log = "open, append, close", turn.program("append_records")
    with turn.counting(row) as counts:
        records, seconds = log(RECORD_BYTES)
    size = int(turn.run("wc -c <log/records"))
    harness.check(size == records * RECORD_BYTES, f"{records} records have left {size} bytes")
    turn.record(row, "/s", records / seconds, counts | {"records": records})


def dlio(turn):
    """DLIO's UNet3D with small files: the share of time in which its accelerator is busy"""
    output, title = turn.side.base / "dlio", f"DLIO at {DLIO_MIB_PER_S} MiB/s"
    with turn.counting(f"{title}: busy in the first epoch") as counts:
        turn.side.mount(warm="data")
        turn.run(dlio_command(turn.options, output))
    first, second = json.loads((output / "summary.json").read_text())["metric"][
        "train_au_percentage"
    ]
    turn.record(f"{title}: busy in the first epoch", "%", first, counts)
    # One command runs both epochs, so the kernel keeps its caches between them.
    turn.record(f"{title}: busy in the second, kernel's caches kept", "%", second, {})


JOBS = {
    "checkpoint": Workload(checkpoint, modules=("torch",)),
    "shards": Workload(shards, make_shards, modules=("torch", "webdataset"), reads=True),
    "samples": Workload(samples, make_samples, modules=("torchvision",), reads=True),
    "model": Workload(
        model,
        download_model,
        modules=("torch", "transformers"),
        reads=True,
        warm_up=load_model_program,
    ),
    "tensorboard": Workload(tensorboard, modules=("torch", "tensorboard")),
    "append": Workload(append),
    "dlio": Workload(
        dlio,
        make_dlio_files,
        ("mpirun",),
        ("torch", "dlio_benchmark", "mpi4py"),
        reads=True,
        warm_up=load_dlio_program,
    ),
}
