"""`ebb://`: fsspec's own tests, and the libraries that use it."""

import asyncio
import contextlib
import errno
import io
import subprocess
from pathlib import Path

import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet
import pytest
import zarr
from fsspec.implementations.asyn_wrapper import AsyncFileSystemWrapper
from fsspec.tests import abstract

import ebbtide
from ebbtide.fs import EbbFileSystem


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


def test_the_etag_changes_with_the_content_and_only_then(fs, top):
    path, seen = f"{top}/rows", []

    def tags():
        listed = fs.ls(top)[0], fs.find(top, detail=True)[path], fs.glob(path, detail=True)[path]
        assert {entry["ETag"] for entry in listed} == {fs.info(path)["ETag"]}
        return fs.info(path)["ETag"], fs.ukey(path), fs.checksum(path)

    for mode, data in ("wb", b"1"), ("wb", b"2"), ("ab", b"3"), ("wb", b"1"):
        with fs.open(path, mode) as file:
            file.write(data)
        seen.append(tags())
        assert tags() == seen[-1]
    assert all(len(set(values)) == len(seen) for values in zip(*seen))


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


TREE = {name: name for name in ["a", "b1", "b[1]", "d/x", "d/d/x", "d/d/d/x", "e/x"]}


def below(top, path):
    return [below(top, one) for one in path] if isinstance(path, list) else f"{top}/{path}"


def tree(fs, top):
    return {path[len(top) + 1 :]: fs.cat_file(path).decode() for path in fs.find(top)}


@pytest.mark.parametrize(
    ("source", "target", "how", "moved"),
    [
        ("d/*", "d/", {}, {}),
        ("d/*", "n", {}, {"d/x": "n/x"}),
        ("d/d/**", "n", {"recursive": True}, {"d/d/x": "n/x", "d/d/d/x": "n/d/x"}),
        ("d/d/*", "e", {"recursive": True}, {"d/d/x": "e/x", "d/d/d/x": "e/d/x"}),
        ("d/d/", "e", {}, {"d/d/x": "e/x", "d/d/d/x": "e/d/x"}),
        ("d", "n", {"recursive": True, "maxdepth": 1}, {"d/x": "n/x"}),
        (["a", "d/x"], "d/", {}, {"a": "d/a"}),
        (["a", "b1"], ["n", "m"], {}, {"a": "n", "b1": "m"}),
        ("b[1]", "n", {}, {"b[1]": "n"}),
        (["a", "b1"], ["b1", "a"], {}, OSError),
        (["d/x", "e/x"], "n/", {}, ValueError),
        ("d/d/", "d", {}, OSError),
    ],
)
def test_a_move_loses_no_file(fs, top, source, target, how, moved):
    fs.pipe({below(top, name): text.encode() for name, text in TREE.items()})
    is_refused = not isinstance(moved, dict)
    with pytest.raises(moved) if is_refused else contextlib.nullcontext():
        fs.mv(below(top, source), below(top, target), **how)
    moved = {} if is_refused else moved
    stayed = {name: text for name, text in TREE.items() if name not in moved}
    assert tree(fs, top) == stayed | {new: old for old, new in moved.items()}


def test_to_remove_a_name_with_brackets_removes_no_other_file(fs, top):
    fs.pipe({f"{top}/b1": b"1", f"{top}/b[1]": b"2"})
    fs.rm([])
    fs.rm(f"{top}/b[1]")
    assert tree(fs, top) == {"b1": "1"}


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    path = tmp_path_factory.mktemp("mount")
    subprocess.run(["ebb", "mount", path], check=True)
    yield path
    subprocess.run(["ebb", "umount", path], check=True)


@pytest.fixture
def links(fs, mount, top):
    """The directory `w` has links: to the directory `data`, to nothing, and in circles."""
    fs.pipe({f"{top}/data/x": b"x", f"{top}/w/own": b"own"})
    for name, target in {"dir": "../data", "none": "no", "loop": "loop", "self": "."}.items():
        (mount / top / "w" / name).symlink_to(target)


@pytest.mark.parametrize("maxdepth", [None, 3])
@pytest.mark.parametrize("path", ["w", "w/*", "w/**", ["w/dir"], "w/none", "w/loop"])
def test_to_remove_a_link_leaves_its_target(fs, client, links, top, path, maxdepth):
    before = len(client.walk(top))
    fs.rm(below(top, path), recursive=True, maxdepth=maxdepth)
    assert fs.cat(f"{top}/data/x") == b"x" and len(client.walk(top)) < before


@pytest.mark.parametrize("maxdepth", [None, 3])
def test_to_move_a_link_leaves_its_target(fs, links, top, maxdepth):
    fs.mv(f"{top}/w/*", f"{top}/n", recursive=True, maxdepth=maxdepth)
    assert fs.ls(f"{top}/w") == [] and fs.cat(f"{top}/n/dir/x") == fs.cat(f"{top}/data/x")


def test_links_in_a_circle_are_listed_once(fs, links, top):
    assert list(fs.walk(f"{top}/w")) == [(f"{top}/w", [], ["dir", "loop", "none", "own", "self"])]
    assert fs.glob(f"{top}/w/*/x") == [f"{top}/w/dir/x"]


def test_a_cluster_that_is_away_is_not_an_empty_directory(fs, top, monkeypatch):
    def away(_):
        raise OSError(errno.ETIMEDOUT, "no reply")

    fs.pipe(f"{top}/a.csv", b"1")
    assert list(fs.walk(f"{top}/no")) == []
    monkeypatch.setattr(fs._client, "list", away)
    for call in lambda: fs.glob(f"{top}/*.csv"), lambda: list(fs.walk(top)):
        with pytest.raises(TimeoutError):
            call()


@pytest.mark.parametrize("cache", ["simplecache", "filecache", "blockcache"])
def test_the_caches_of_fsspec_keep_a_copy(fs, top, tmp_path, cache):
    fs.pipe(f"{top}/a", b"the content")
    with fsspec.open(f"{cache}::ebb://{top}/a", **{cache: {"cache_storage": str(tmp_path)}}) as f:
        assert f.read() == b"the content"
    assert b"the content" in [file.read_bytes() for file in tmp_path.iterdir()]


def test_json_without_the_password_has_no_token():
    token = subprocess.check_output(["ebb", "page"], text=True).split("token=")[1].split()[0]
    fs = fsspec.filesystem("ebb", token=token)
    assert token in fs.to_json() and token not in fs.to_json(include_password=False)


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


@pytest.mark.parametrize("call", ["pipe_file", "put_file"])
def test_only_the_mode_overwrite_replaces_a_file(
    fs: EbbFileSystem, client: ebbtide.Client, top: str, tmp_path: Path, call: str
) -> None:
    """`AbstractFileSystem.pipe_file` has the modes "overwrite" and "create"."""
    path, local = f"{top}/lock", tmp_path / "local"
    local.write_bytes(b"mine")
    arguments = (path, b"mine") if call == "pipe_file" else (local, path)
    with pytest.raises(FileExistsError), fs.transaction:
        getattr(fs, call)(*arguments, mode="create")
        client.put(path, b"theirs")
    with pytest.raises(ValueError, match="append"):
        getattr(fs, call)(*arguments, mode="append")
    assert fs.cat(path) == b"theirs"
    with fs.transaction:
        getattr(fs, call)(*arguments)
        assert fs.cat(path) == b"theirs"
    assert fs.cat(path) == b"mine"


def test_a_recursive_cat_returns_the_files(fs: EbbFileSystem, top: str) -> None:
    """`AbstractFileSystem.cat`: "get all the contained files"."""
    files = {f"{top}/a": b"1", f"{top}/d/b": b"2"}
    fs.pipe(files)
    fs.mkdir(f"{top}/empty")
    for on_error in "raise", "return", "omit":
        assert fs.cat(top, recursive=True, on_error=on_error) == files
    assert fs.cat(f"{top}/empty", recursive=True) == {}
    assert fs.cat(f"{top}/a", recursive=True) == b"1"
    with pytest.raises(FileNotFoundError):
        fs.cat(f"{top}/no", recursive=True)


@pytest.mark.parametrize(
    ("maxdepth", "gone"), [(1, ["a", "b1", "b[1]"]), (2, ["a", "b1", "b[1]", "d/x", "e/x"])]
)
def test_a_removal_leaves_only_the_files_below_its_depth(
    fs: EbbFileSystem, top: str, maxdepth: int, gone: list[str]
) -> None:
    """As `LocalFileSystem.rm` does."""
    fs.pipe({below(top, name): text.encode() for name, text in TREE.items()})
    fs.rm(top, recursive=True, maxdepth=maxdepth)
    assert tree(fs, top).keys() == TREE.keys() - gone


def test_a_depth_of_zero_is_refused(fs: EbbFileSystem, top: str) -> None:
    """As in `AbstractFileSystem.expand_path`."""
    fs.pipe(f"{top}/d/a", b"1")
    with pytest.raises(ValueError, match="maxdepth"):
        fs.mv(f"{top}/d", f"{top}/n", recursive=True, maxdepth=0)
    with pytest.raises(ValueError, match="maxdepth"):
        fs.rm(f"{top}/d/a", recursive=True, maxdepth=0)


def test_an_append_changes_no_old_byte(fs: EbbFileSystem, top: str) -> None:
    """A local file appends after a seek, and `AbstractBufferedFile.seek` fails with ESPIPE."""
    fs.pipe(f"{top}/log", b"old")
    with fs.open(f"{top}/log", "ab") as file:
        file.seek(0)
        with pytest.raises(OSError) as error:
            file.write(b"new")
        file.seek(0, io.SEEK_END)
        file.write(b"new")
    assert error.value.errno == errno.ESPIPE and fs.cat(f"{top}/log") == b"oldnew"


def test_get_file_and_walk_have_the_forms_of_the_base_class(fs: EbbFileSystem, top: str) -> None:
    """`AsyncFileSystemWrapper` takes a `walk` that is no generator for a plain call."""

    async def walk() -> list[object]:
        return [level async for level in AsyncFileSystemWrapper(fs)._walk(top)]

    fs.pipe(f"{top}/a", b"1")
    assert asyncio.run(walk()) == [(top, [], ["a"])]
    fs.get_file(f"{top}/a", outfile=(file := io.BytesIO()))
    assert file.getvalue() == b"1"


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


def test_a_move_out_of_a_job_leaves_a_version_that_it_has_not_copied(fs, client, top, monkeypatch):
    copy = ebbtide.Client.copy
    with client.job() as job:
        job.put("file", b"old")

        def overtaken(*arguments):
            copy(*arguments)
            job.put("file", b"new")

        monkeypatch.setattr(ebbtide.Client, "copy", overtaken)
        with pytest.raises(ebbtide.ChangedError):
            fs.mv(f"{job.url}/file", top)
        assert job.get("file") == b"new"


def test_the_options_that_datasets_passes_are_taken_and_others_refused(client, top):
    client.put(top, "é\r\n".encode("latin-1"))
    options = {"block_size": 0, "client_kwargs": {}, "encoding": "latin-1", "newline": ""}
    fs = fsspec.filesystem("ebb", **options, **client.storage_options)
    assert (fs.open(top, "r").read(), fs.open(top).read()) == ("é\r\n", b"\xe9\r\n")
    assert fs.open(top, "r", newline=None).read() == "é\n"
    with pytest.raises(TypeError, match="tokn"):
        fsspec.filesystem("ebb", tokn="")
