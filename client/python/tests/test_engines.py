"""dask and Hugging Face `datasets` over `ebb://`. Only the long form installs them."""

import gzip
import io
import tarfile

import dask.array
import dask.dataframe
import datasets
import distributed
import pandas as pd
import pytest


def test_dask_reads_and_writes_in_worker_processes(top):
    table = pd.DataFrame({"n": range(10_000), "key": [0, 1, 2, 3] * 2_500})
    with distributed.Client(n_workers=2, threads_per_worker=2, dashboard_address=None):
        frame = dask.dataframe.from_pandas(table, npartitions=6)
        frame.to_parquet(f"ebb://{top}/parquet")
        frame.to_csv(f"ebb://{top}/csv/*.csv", index=False)
        dask.array.arange(100_000, chunks=10_000).to_zarr(f"ebb://{top}/zarr")
        assert (
            dask.dataframe.read_parquet(f"ebb://{top}/parquet").n.sum().compute() == table.n.sum()
        )
        csv = dask.dataframe.read_csv(f"ebb://{top}/csv/*.csv", blocksize=5_000)
        assert csv.n.sum().compute() == table.n.sum()
        assert dask.array.from_zarr(f"ebb://{top}/zarr").sum().compute() == sum(range(100_000))


def test_datasets_reads_and_writes(top, tmp_path):
    rows = {"text": [f"row {n}" for n in range(1000)]}
    data = datasets.Dataset.from_dict(rows)
    data.save_to_disk(f"ebb://{top}/saved", num_shards=2, num_proc=2)
    assert datasets.load_from_disk(f"ebb://{top}/saved").to_dict() == rows
    data.to_parquet(f"ebb://{top}/train.parquet")
    how = {"data_files": f"ebb://{top}/*.parquet", "split": "train", "cache_dir": str(tmp_path)}
    assert datasets.load_dataset("parquet", **how).to_dict() == rows
    streamed = datasets.load_dataset("parquet", streaming=True, **how)
    assert [row["text"] for row in streamed] == rows["text"]


def tar_of(files: dict[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    return archive.getvalue()


TEXTS = [f"row {n}" for n in range(100)]
LINES = "".join(f"{text}\n" for text in TEXTS).encode()


@pytest.mark.parametrize("has_options", [False, True])
@pytest.mark.parametrize(
    ("kind", "suffix", "data"),
    [
        ("csv", "csv", b"text\n" + LINES),
        ("csv", "csv.gz", gzip.compress(b"text\n" + LINES)),
        ("text", "txt", LINES),
        ("json", "jsonl", "".join(f'{{"text": "{text}"}}\n' for text in TEXTS).encode()),
        ("webdataset", "tar", tar_of({f"{n}.text": t.encode() for n, t in enumerate(TEXTS)})),
    ],
    ids=["csv", "csv.gz", "text", "json", "tar"],
)
def test_datasets_streams(client, top, tmp_path, kind, suffix, data, has_options):
    client.put_many({f"{top}/part-{n}.{suffix}": data for n in range(2)})
    streamed = datasets.load_dataset(
        kind,
        data_files=f"ebb://{top}/*.{suffix}",
        split="train",
        streaming=True,
        cache_dir=str(tmp_path),
        storage_options=client.storage_options if has_options else None,
    )
    assert [row["text"] for row in streamed] == TEXTS * 2
