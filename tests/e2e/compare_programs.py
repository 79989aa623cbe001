"""The Python programs that scripts/compare measures, and the process that starts them.

PyTorch takes seconds to import. So one process imports a program's modules, and forks for each run.
A request is a line of JSON on the standard input. With only a `name`, it asks for the imports. With
`arguments` and a `directory`, it runs the function of that name there. The reply is a line with
`value` or `error`, and with what the run has used. A request may also have more `modules` to
import, a `path` in which to find them, and the `environment` of its run.
"""

import gc
import importlib
import json
import mmap
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
import warnings
from pathlib import Path

RANKS = 4
TENSOR_BYTES_MAX = 16 << 20
BATCH_SAMPLES = 32
# A reader takes so many files at a time, as a worker of a DataLoader takes a batch.
FILES_IN_TASK = 7
# A log ends after so many records, or after so many seconds.
RECORDS_MAX, LOG_SECONDS_MAX = 2000, 2
IMPORTS = {
    "save_checkpoint": ["torch.distributed.checkpoint", "torch.distributed.tensor"],
    "epoch_of_shards": ["torch.utils.data", "webdataset"],
    "epoch_of_files": ["torch.utils.data", "torchvision.datasets"],
    "log_scalars": ["torch.utils.tensorboard"],
}


def save_rank(rank, mib, meeting_point):
    import torch
    import torch.distributed.checkpoint

    torch.distributed.init_process_group("gloo", meeting_point, world_size=RANKS, rank=rank)
    rank_bytes = (mib << 20) // RANKS
    tensors = -(-rank_bytes // TENSOR_BYTES_MAX)
    weights = torch.empty(rank_bytes // tensors // 8, dtype=torch.int64).random_()
    state = {f"stage{rank}.layer{n}": weights.view(torch.float32) for n in range(tensors)}
    torch.distributed.barrier()
    began = time.monotonic()
    # This syncs each file, but not the rename with which it ends.
    torch.distributed.checkpoint.save(state, checkpoint_id="checkpoint")
    if rank == 0:
        os.fsync(os.open("checkpoint", os.O_RDONLY))
    return began, time.monotonic()


def save_checkpoint(mib):
    """Returns when the first rank has begun, and when the last one has ended."""
    with (
        tempfile.TemporaryDirectory() as scratch,
        multiprocessing.get_context("fork").Pool(RANKS) as pool,
    ):
        ranks = [(rank, mib, f"file://{scratch}/ranks") for rank in range(RANKS)]
        began, ended = zip(*pool.starmap(save_rank, ranks, 1))
    return min(began), max(ended)


def bytes_of_epoch(data_set, **options):
    """The samples are lengths. Decoding would only measure the processors."""
    from torch.utils.data import DataLoader

    batches = DataLoader(data_set, BATCH_SAMPLES, multiprocessing_context="fork", **options)
    return sum(int(batch.sum()) for batch in batches)


def epoch_of_shards():
    import webdataset

    shards = sorted(os.listdir())
    samples = webdataset.WebDataset(shards, shardshuffle=len(shards))
    return bytes_of_epoch(samples.map(lambda sample: len(sample["jpg"])), num_workers=4)


def epoch_of_files():
    from torch import tensor
    from torchvision.datasets import DatasetFolder

    samples = DatasetFolder(".", lambda path: len(Path(path).read_bytes()), (".jpg",))

    def lengths(batch):
        return tensor([length for length, _ in batch])

    return bytes_of_epoch(samples, num_workers=8, shuffle=True, collate_fn=lengths)


def steps():
    deadline = time.monotonic() + LOG_SECONDS_MAX
    return (step for step in range(RECORDS_MAX) if time.monotonic() < deadline)


def log_scalars():
    """Returns the number of records, and their seconds."""
    from torch.utils.tensorboard import SummaryWriter

    began = time.monotonic()
    with SummaryWriter("run") as writer:
        for step in steps():
            writer.add_scalar("loss", 1 / (1 + step), step)
    return step + 1, time.monotonic() - began


def count_scalars():
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    (log,) = Path("run").iterdir()
    return sum(event.HasField("summary") for event in LegacyEventFileLoader(str(log)).Load())


def append_records(size):
    """Returns the number of records, and their seconds."""
    began, records = time.monotonic(), 0
    os.mkdir("log")
    for _ in steps():
        with open("log/records", "ab") as log:
            log.write(b"x" * size)
        records += 1
    return records, time.monotonic() - began


def map_and_touch(path):
    """Returns the seconds to open and map a file, and to read a byte of each page."""
    began = time.monotonic()
    with open(path) as file, mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ) as pages:
        pages[:: mmap.PAGESIZE]
        return time.monotonic() - began


def command(line: str) -> str:
    done = subprocess.run(["bash", "-eo", "pipefail", "-c", line], capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError((done.stdout + done.stderr).strip())
    return done.stdout


def length_of(path: str) -> int:
    return len(Path(path).read_bytes())


def read_shuffled(root: str, readers: int) -> int:
    """Lists the files below a directory, and reads them in several processes. Returns the bytes."""
    paths = sorted(f"{top}/{name}" for top, _, names in os.walk(root) for name in names)
    random.Random(1).shuffle(paths)
    with multiprocessing.get_context("fork").Pool(readers) as pool:
        return sum(pool.imap_unordered(length_of, paths, FILES_IN_TASK))


def write_and_sync(directory: str, files: int, mib: int) -> None:
    block = os.urandom(1 << 20)
    os.mkdir(directory)
    for number in range(files):
        with open(f"{directory}/{number}", "wb") as file:
            file.writelines([block] * mib)
            file.flush()
            os.fsync(file.fileno())


def use_library(name: str, method: str, *arguments: object) -> object:
    """Calls a method of a class of compare_libraries.py, on a new connection."""
    import compare_libraries

    return getattr(getattr(compare_libraries, name)(), method)(*arguments)


def run(request):
    try:
        os.environ.update(request.get("environment", {}))
        os.chdir(request["directory"])
        return {"value": globals()[request["name"]](*request["arguments"])}
    # A checkpoint's errors are no `Exception`.
    except BaseException as error:
        return {"error": f"{type(error).__name__}: {str(error)[-300:]}"}


def run_in_child(request):
    """The reply waits for the child's end, so that no file of a mount is open any more."""
    with tempfile.TemporaryFile("w+") as reply:
        if (child := os.fork()) == 0:
            print(json.dumps(run(request)), file=reply, flush=True)
            os._exit(0)
        _, status, used = os.wait4(child, 0)
        if status != 0:
            return {"error": f"exit status {os.waitstatus_to_exitcode(status)}"}
        reply.seek(0)
        # The peak is that of the largest process, among the child and its own children.
        usage = {"used_seconds": used.ru_utime + used.ru_stime, "peak_kib": used.ru_maxrss}
        return json.load(reply) | usage


def main():
    # The programs' own output must not mix with the replies.
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    # As torchrun does. Threads would not survive the fork.
    os.environ["OMP_NUM_THREADS"] = "1"
    warnings.filterwarnings("ignore", "This DataLoader will create")
    for request in map(json.loads, sys.stdin):
        sys.path[:0] = request.get("path", ())
        for module in *IMPORTS.get(request["name"], ()), *request.get("modules", ()):
            importlib.import_module(module)
        # A child's garbage collector would touch, and so copy, all these objects.
        gc.freeze()
        reply = run_in_child(request) if "arguments" in request else {"value": None}
        print(json.dumps(reply), file=replies, flush=True)


if __name__ == "__main__":
    main()
