"""`ebb://`: fsspec's own tests, and the libraries that use it."""

import errno

import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet
import pytest
import zarr
from fsspec.tests import abstract


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return fsspec.filesystem("ebb")

    @pytest.fixture
    def fs_path(self, top):
        return top


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


@pytest.fixture
def fs():
    return fsspec.filesystem("ebb")


def test_ranges_and_files_are_read_together_and_errors_stay_in_their_place(fs, top):
    fs.pipe({f"ebb://{top}/a": b"0123456789", f"{top}/b": b"abc"})
    paths = [f"{top}/{name}" for name in ("a", "no", "b", "a")]
    got = fs.cat_ranges(paths, [2, 0, None, -2], [4, 1, None, None])
    assert isinstance(got.pop(1), FileNotFoundError) and got == [b"23", b"abc", b"89"]
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges(paths, 0, 1, on_error="raise")
    both = {paths[0]: b"0123456789", paths[2]: b"abc"}
    assert fs.cat(f"{top}/*") == fs.cat(paths, on_error="omit") == both
    assert dict(fs.get_mapper(top)) == {"a": b"0123456789", "b": b"abc"}


def test_a_move_is_a_rename_and_copies_only_out_of_a_job(fs, client, top):
    fs.pipe(f"{top}/a/file", b"1")
    inode = fs.ukey(f"{top}/a/file").split("-")[0]
    fs.mv(f"{top}/a", f"{top}/b", recursive=True)
    fs.mv(f"{top}/b/file", top)
    assert fs.find(top) == [f"{top}/file"] and fs.ukey(f"{top}/file").startswith(f"{inode}-")
    with client.job() as job:
        job.put("d/e", b"2")
        fs.mv(f"{job.url}/d", f"{top}/kept")
        assert fs.cat(f"{top}/kept/e") == b"2" and not job.list()


def test_directories_are_as_on_a_local_disk(fs, top):
    with pytest.raises(FileNotFoundError):
        fs.mkdir(f"{top}/a/b", create_parents=False)
    fs.makedirs(f"{top}/a/b")
    fs.touch(f"{top}/a/file")
    for call, number in [
        (lambda: fs.mkdir(f"{top}/a"), errno.EEXIST),
        (lambda: fs.makedirs(f"{top}/a/file", exist_ok=True), errno.EEXIST),
        (lambda: fs.rmdir(f"{top}/a"), errno.ENOTEMPTY),
        (lambda: fs.rm(f"{top}/a"), errno.ENOTEMPTY),
        (lambda: fs.rm(f"{top}/no", recursive=True), errno.ENOENT),
        (lambda: fs.ls(f"{top}/no"), errno.ENOENT),
    ]:
        with pytest.raises(OSError) as error:
            call()
        assert error.value.errno == number
    assert fs.ls(f"{top}/a/file", detail=False) == [f"{top}/a/file"]
    assert "tests" in fs.ls("ebb://", detail=False)
    assert fs.modified(f"{top}/a/file").tzinfo
    fs.rm(top, recursive=True)
    assert not fs.exists(top)


def test_files_of_a_transaction_appear_only_at_its_end(fs, top):
    with pytest.raises(KeyError), fs.transaction:
        fs.pipe(f"{top}/no", b"1")
        raise KeyError
    with fs.transaction:
        with fs.open(f"{top}/yes", "w") as file:
            file.write("1")
        assert fs.find(top) == []
    assert fs.find(top) == [f"{top}/yes"]


def test_a_wrong_option_is_refused():
    with pytest.raises(TypeError, match="tokn"):
        fsspec.filesystem("ebb", tokn="x")


def test_pandas_reads_and_writes(client, top):
    table = pd.DataFrame({"n": range(1000), "kind": ["a", "b"] * 500})
    table.to_parquet(f"ebb://{top}/t.parquet")
    table[:500].to_csv(f"ebb://{top}/t.csv.gz", index=False)
    table[500:].to_csv(f"ebb://{top}/t.csv.gz", index=False, header=False, mode="a")
    table.to_parquet(f"ebb://{top}/parts", partition_cols=["kind"])
    for back in [
        pd.read_parquet(f"ebb://{top}/t.parquet", storage_options=client.storage_options),
        pd.read_csv(f"ebb://{top}/t.csv.gz"),
    ]:
        pd.testing.assert_frame_equal(back, table)
    assert pd.read_parquet(f"ebb://{top}/parts").n.sum() == table.n.sum()


def test_pyarrow_reads_and_writes(fs, top):
    table = pa.table({"n": range(100_000), "part": [0, 1, 2, 3] * 25_000})
    pa.parquet.write_table(table, f"{top}/t.parquet", filesystem=fs, row_group_size=10_000)
    assert pa.parquet.read_table(f"{top}/t.parquet", filesystem=fs) == table
    how = {"filesystem": fs, "format": "parquet"}
    pa.dataset.write_dataset(table, f"{top}/d", partitioning=["part"], **how)
    assert pa.dataset.dataset(f"{top}/d", **how).count_rows() == 100_000


@pytest.mark.parametrize("shards", [None, (200, 200)])
def test_zarr_reads_and_writes(top, shards):
    data = np.arange(160_000, dtype="f4").reshape(400, 400)
    group = zarr.open_group(f"ebb://{top}", mode="w")
    group.create_array("a", shape=data.shape, dtype="f4", chunks=(50, 100), shards=shards)[:] = data
    back = zarr.open_group(f"ebb://{top}", mode="r")
    assert list(back) == ["a"] and np.array_equal(back["a"][30:330, 7:], data[30:330, 7:])
