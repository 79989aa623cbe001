"""Sorts numbers on a dask.distributed cluster. The parts between its two steps go through a job."""

import sys

import distributed
import numpy as np

import ebbtide

TASKS = 8


def split(job: ebbtide.Job, task: int, count: int) -> None:
    numbers = np.random.default_rng(task).random(count)
    owners = (numbers * TASKS).astype(np.uint8)
    for owner in range(TASKS):
        job.put_array(f"to-{owner}/from-{task}", numbers[owners == owner])


def merge(job: ebbtide.Job, task: int) -> tuple[int, float, float]:
    numbers = np.sort(np.concatenate([job.get_array(m.path) for m in job.list(f"to-{task}")]))
    job.delete_all(f"to-{task}")
    job.put_array(f"samples/{task}.npy", numbers[::1000])
    return len(numbers), numbers[0], numbers[-1]


if __name__ == "__main__":
    count = int(sys.argv[1]) if sys.argv[1:] else 1_000_000
    client = ebbtide.Client()
    engine = distributed.Client(n_workers=2, threads_per_worker=1, dashboard_address=None)
    with engine, client.job("shuffle", capacity=8 * count * TASKS) as job:
        engine.gather([engine.submit(split, job, task, count) for task in range(TASKS)])
        parts = engine.gather([engine.submit(merge, job, task) for task in range(TASKS)])
        client.delete_all("shuffled")
        job.keep("samples", "shuffled")
    ends = [end for _, *both in parts for end in both]
    print(f"{sum(part[0] for part in parts):,} numbers, in order: {ends == sorted(ends)}")
    print(
        f"kept {len(client.list('shuffled'))} files; the job is gone: {not client.exists(job.dir)}"
    )
