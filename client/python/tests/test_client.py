"""The verbs of the blocking client."""

import array
import ctypes
import errno
import gc
import io
import os
import pathlib
import pickle
import random
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import fsspec
import numpy as np
import pytest

import ebbtide
from ebbtide import _steps

LARGE = random.Random(1).randbytes((9 << 20) + 17)


@pytest.mark.parametrize("size", [0, 1, 4096, (256 << 10) + 1, 1 << 20, (1 << 20) + 1, len(LARGE)])
def test_each_way_to_read_returns_the_bytes_of_the_put(client, top, size):
    data, buffer = LARGE[:size], bytearray(size + 1)
    meta = client.put(top, data)
    assert (meta.path, meta.kind, meta.size) == (top, "file", size)
    assert type(client.get(top)) is bytes and client.get(f"ebb://{top}") == data
    assert client.read_into(pathlib.Path(top), buffer) == size and buffer == data + b"\0"
    assert client.get_many([top, f"/{top}"]) == [data, data]
    with client.open(top) as file:
        assert file.read(10) + file.read() == data
    assert client.get_and_delete(top) == data and not client.exists(top)


def test_ranges_are_slices(client, top):
    client.put(top, LARGE)
    bounds = [None, 0, 5, -5, 3 << 20, -(2 << 20), len(LARGE), 1 << 40, -(1 << 40)]
    ranges = [(start, end) for start in bounds for end in bounds]
    buffer = bytearray(len(LARGE))
    for (start, end), part in zip(ranges, client.get_ranges(top, ranges), strict=True):
        assert part == client.get(top, start, end) == LARGE[start:end], (start, end)
        assert buffer[: client.read_into(top, buffer, start, end)] == part


def test_any_buffer_can_be_put_and_filled(client, top):
    matrix = np.arange(24, dtype=">f4").reshape(4, 6)
    for data in matrix, matrix.T, matrix[::2], matrix[:0], array.array("q", [1, 2]), np.int8(7):
        client.put(top, data)
        assert client.get(top) == bytes(memoryview(data))
    client.put(top, matrix)
    for buffer in np.zeros_like(matrix), (ctypes.c_float * 24)(), np.zeros(24, [("Old", "f4")]):
        assert client.read_into(top, buffer) == 96 and bytes(buffer) == matrix.tobytes()


def test_a_wrong_buffer_is_refused_and_stays_as_it_was(client, top):
    client.put(top, b"0123456789abcdef")
    small = bytearray(b"same")
    for buffer, error, text in [
        (small, ValueError, "has 4 bytes, and needs 16"),
        (bytes(16), TypeError, "read-only"),
        (np.zeros(64, "u1")[::2], ValueError, "contiguous"),
        (np.array([None, None]), TypeError, "Python objects"),
        ([0] * 16, TypeError, "no buffer"),
    ]:
        with pytest.raises(error, match=text):
            client.read_into(top, buffer)
    assert small == b"same"
    with pytest.raises(TypeError, match="encode it"):
        client.put(top, "text")


def test_errors_are_those_of_python_and_name_the_path(client, top):
    client.put(f"{top}/file", b"1")
    for call, error in [
        (lambda: client.get(f"{top}/no"), FileNotFoundError),
        (lambda: client.get_many([f"{top}/file", f"{top}/no"]), FileNotFoundError),
        (lambda: client.get(top), IsADirectoryError),
        (lambda: client.put(top, b""), IsADirectoryError),
        (lambda: client.open(top, "wb"), IsADirectoryError),
        (lambda: client.list(f"{top}/file"), NotADirectoryError),
        (lambda: client.put(f"{top}/file/x", b""), NotADirectoryError),
        (lambda: client.put(f"{top}/file", b"", if_absent=True), FileExistsError),
        (lambda: client.open(f"{top}/file", "xb"), FileExistsError),
        (lambda: client.wait_for(f"{top}/no", 0.01), TimeoutError),
        (lambda: client.delete(top), OSError),
        (lambda: client.get(f"{top}/a\0b"), OSError),
        (lambda: client.get(f"s3://{top}"), ValueError),
        (lambda: client.get_array(f"{top}/file"), ValueError),
    ]:
        with pytest.raises(error, match=top):
            call()
    assert client.get(f"{top}/file") == b"1"


def test_conditional_puts_of_several_threads_lose_no_increment(client, top):
    client.put(top, b"0")

    def increment(_):
        while True:
            with client.open(top) as file:
                try:
                    return client.put(
                        top, b"%d" % (int(file.read()) + 1), if_version=file.meta.version
                    )
                except ebbtide.ChangedError:
                    continue

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(increment, range(20)))
    assert client.get(top) == b"20"


def test_names_are_listed_renamed_copied_and_removed(client, top):
    client.put_many({f"{top}/a/{n:02}": b"%d" % n for n in range(40)})
    client.create_dir(f"{top}/empty")
    client.rename(f"{top}/a", f"{top}/b")
    assert client.copy(f"{top}/b/07", f"{top}/c").size == 1
    names = [(m.path.removeprefix(top), m.kind) for m in client.list(top)]
    assert names == [("/b", "directory"), ("/c", "file"), ("/empty", "directory")]
    files = [m.path for m in client.walk(f"{top}/b")]
    assert client.get_many(files) == [b"%d" % n for n in range(40)]
    with pytest.raises(FileExistsError):
        client.rename(f"{top}/c", files[0], if_absent=True)
    client.delete_dir(f"{top}/empty")
    client.delete_all(top)
    assert not client.exists(top)


ARRAYS = {
    "scalar": np.float32(3),
    "empty": np.zeros((0, 3)),
    "small": np.arange(12).reshape(3, 4),
    "large": np.arange(2 << 20, dtype="f4").reshape(1024, -1),
    "fortran": np.arange(1 << 20).reshape(512, -1).T,
    "strided": np.arange(4 << 20)[::3],
    "dates": np.arange(1 << 20).astype("datetime64[s]"),
    "fields": np.ones(1 << 19, [("größe€", "f8"), ("b", "i1")]),
}


@pytest.mark.filterwarnings("ignore:Stored array in format")
@pytest.mark.parametrize("kind", ARRAYS)
def test_arrays_are_npy_files(client, top, kind):
    client.put_array(top, ARRAYS[kind])
    back = client.get_array(top)
    assert back.flags.writeable
    for got in back, np.load(client.open(top)):
        np.testing.assert_array_equal(got, ARRAYS[kind], strict=True)


def test_an_array_that_is_cut_short_or_has_objects_is_refused(client, top):
    client.put_array(top, ARRAYS["large"])
    client.put(top, client.get(top, 0, -1))
    with pytest.raises(ValueError, match="not the size"):
        client.get_array(top)
    with client.open(top, "wb") as file:
        np.save(file, np.array([None, LARGE], dtype=object))
    with pytest.raises(ValueError, match="Python objects"):
        client.get_array(top)
    with pytest.raises(TypeError, match="put_object"):
        client.put_array(top, [{}])


def test_objects_are_pickles(client, top):
    value = {"arrays": [ARRAYS["large"], ARRAYS["fortran"]], "rest": [LARGE, bytearray(LARGE), "é"]}
    client.put_object(top, value)
    for back in client.get_object(top), pickle.load(client.open(top)):
        assert back["rest"] == value["rest"]
        assert all(map(np.array_equal, back["arrays"], value["arrays"]))


def test_a_written_file_appears_at_its_close_and_never_in_part(client, top):
    client.put(top, b"old")
    for mode, new in ("wb", b"new"), ("w", "new"), ("ab", b"new"):
        with pytest.raises(KeyError), client.open(top, mode) as file:
            file.write(new)
            file.flush()
            raise KeyError
        del file
        with pytest.warns(RuntimeWarning, match="never closed"):
            client.open(top, mode).write(new)
            gc.collect()
        assert client.get(top) == b"old"
    reader = client.open(top)
    with client.open(top, "a") as text:
        text.write(" and né\n2\n")
    assert list(client.open(top, "r")) == ["old and né\n", "2\n"]
    assert reader.read(1 << 60) == b"old"
    with pytest.raises(ValueError, match="closed"):
        text.buffer.write(b"")


def test_an_append_that_another_writer_overtakes_fails(client, top):
    client.put(top, b"1")
    file = client.open(top, "ab")
    file.write(b"2")
    client.put(top, b"other")
    with pytest.raises(ebbtide.ChangedError):
        file.close()
    assert client.get(top) == b"other"


def test_files_seek(client, top):
    with client.open(top, "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("large", LARGE)
        archive.writestr("small", "text")
    with client.open(top) as file, zipfile.ZipFile(file) as archive:
        assert (archive.read("small"), archive.read("large")) == (b"text", LARGE)
        assert file.seek(5, io.SEEK_END) == file.size + 5 and file.read(1) == b""


def test_transfers_report_their_progress(client, top, tmp_path, capsys):
    local, seen = tmp_path / "new" / "file", []
    for transfer in [
        lambda p: client.put(top, LARGE, progress=p),
        lambda p: client.get(top, progress=p),
        lambda p: client.download(top, local, progress=p),
        lambda p: client.upload(local, top, progress=p),
    ]:
        seen.clear()
        transfer(lambda *both: seen.append(both))
        assert seen == sorted(seen) and seen[-1] == (len(LARGE), len(LARGE))
        transfer(None)
        assert capsys.readouterr().err == ""
        transfer(True)
        assert capsys.readouterr().err.endswith("#] 9 of 9 MB\n")
    assert local.read_bytes() == client.get(top) == LARGE


def test_a_download_that_fails_leaves_the_local_file(client, top, tmp_path):
    client.put(top, LARGE)
    (tmp_path / "file").write_text("old")
    with pytest.raises(ZeroDivisionError):
        client.download(top, tmp_path / "file", progress=lambda *_: 1 / 0)
    assert [p.read_text() for p in tmp_path.iterdir()] == ["old"]
    client.download(top, os.devnull)
    assert not os.path.isfile(os.devnull)


def test_a_waiting_call_lets_other_threads_run(client, top):
    waits = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        found = thread.submit(lambda: waits.set() or client.wait_for(top, 60))
        waits.wait()
        client.put(top, b"here")
        assert found.result().size == 4


def test_a_job_has_its_own_paths_and_goes_with_its_block(client, top):
    with client.job("sort", latency_sensitive=True, concurrency=2, capacity=1e6) as job:
        meta = job.put("parts/0", b"b")
        assert meta.path == f"{job.dir}/parts/0" and [m.path for m in job.list("parts")] == [
            meta.path
        ]
        assert job.get(meta.path) == client.get(f"{job.url}/parts/0") == b"b"
        with pickle.loads(pickle.dumps(job)) as copy, client.job_at(f"/{job.dir}") as joined:
            assert copy.get("parts/0") == joined.get("parts/0") == b"b"
        with pytest.raises(OSError, match="keep") as refused:
            job.rename("parts/0", f"/{top}")
        assert refused.value.errno == errno.EXDEV
        assert job.keep("parts", top) == 1
    assert client.get(f"{top}/0") == b"b" and not client.exists(job.dir)
    with pytest.raises(FileNotFoundError):
        job.put("late", b"")
    job.end()
    with pytest.raises(OSError, match="label"):
        client.job("a/b")


def test_a_closed_client_says_so_and_its_jobs_have_ended(client, top):
    with ebbtide.Client() as own:
        job, writer = own.job(), own.open(f"{top}/unfinished", "wb")
        own.put(f"{top}/lazy", b"1", sync=False)
        reader = own.open(f"{top}/lazy")
    own.close()
    for call in own.list, job.list, reader.read, writer.close, lambda: pickle.dumps(own):
        with pytest.raises(ValueError, match="client is closed"):
            call()
    assert [m.path for m in client.list(top)] == [f"{top}/lazy"]
    # The leader ends the job after its session (R87). Without the close that takes 30 s.
    deadline = time.monotonic() + float(os.environ.get("JOB_END_SECONDS", 10))
    while client.exists(job.dir):
        assert time.monotonic() < deadline


def test_no_text_has_the_secret(client, top):
    secret = client._session.settings.access.secret
    client.put(top, b"")
    fs = fsspec.filesystem("ebb", **client.storage_options)
    with client.job() as job:
        for value in client, job, client.storage_options, client.open(top), fs, vars(fs), vars(job):
            assert secret not in f"{value} {value!r}"
    assert secret.encode() in pickle.dumps(client)


def test_a_cluster_that_is_not_there_is_a_connection_error(tmp_path):
    with pytest.raises(ConnectionError, match="`ebb up` starts one"):
        ebbtide.Client(directory=tmp_path)
    with pytest.raises(ConnectionError, match="is the cluster running"):
        ebbtide.Client("127.0.0.1:1", timeout=0.3)
    for wrong in {"timeout": -1}, {"timeout": float("nan")}, {"token": "a", "key_file": "b"}:
        with pytest.raises(ValueError):
            ebbtide.Client(**wrong)


def test_a_token_in_place_of_a_path_is_not_shown():
    token = f"ebb1.{'a' * 40}.{'b' * 80}"
    for name in "token_file", "key_file", "directory":
        with pytest.raises(ValueError, match="token=") as error:
            ebbtide.Client(**{name: token})
        assert token not in str(error.value)


def test_ranges_are_of_one_version_also_if_the_file_changes():
    steps = _steps.get_ranges(mock.Mock(), "file", [(0, 3), (3, 6)])
    next(steps)
    steps.send([b"old", ebbtide.ChangedError()])
    with pytest.raises(StopIteration) as end:
        steps.send([b"new", b"NEW"])
    assert end.value.value == [b"new", b"NEW"]


def test_a_file_that_is_cut_short_is_not_downloaded(client, top, tmp_path):
    reader = mock.Mock(meta=client.put(top, b"whole"))
    steps = _steps.download(mock.Mock(), top, tmp_path / "file", _steps.Meter())
    next(steps)
    steps.send(reader)
    with pytest.raises(ebbtide.ChangedError):
        steps.send(b"wh")
    assert not list(tmp_path.iterdir())


def test_both_clients_have_storage_options(client):
    assert ebbtide.AsyncClient().storage_options == client.storage_options


def test_a_wrong_name_with_the_number_of_a_job_does_not_end_it(client):
    with client.job("theirs") as job:
        job.put("part", b"1")
        client.job_at(job.dir.replace("theirs", "mine")).end()
        assert job.get("part") == b"1"


def test_sizes_and_timeouts_may_have_units(tmp_path: Path, top: str) -> None:
    with ebbtide.Client(
        cache_dir=tmp_path, cache_size="1GiB", memory="1Gi", timeout="2m"
    ) as client:
        settings = client._session.settings
        assert settings.cache_size == settings.memory == 1 << 30
        assert settings.timeout.total_seconds() == 120
        client.job(capacity="1.5G", peak="10MB").end()
        with pytest.raises(TimeoutError):
            client.wait_for(f"{top}/never", "10ms")
        with pytest.raises(ValueError, match="with its unit"):
            client.wait_for(f"{top}/never", "soon")


def test_memory_is_checked_and_goes_with_a_pickle(top):
    for wrong in 100, -1, float("nan"), "much":
        with pytest.raises((ValueError, OSError), match="memory"):
            ebbtide.Client(memory=wrong)
    with ebbtide.Client(memory=4e9) as client:
        client.put(f"{top}/large", LARGE)
        copy = pickle.loads(pickle.dumps(client))
        assert copy._session.settings.memory == 4e9 and copy.get(f"{top}/large") == LARGE
