"""`map`: a file of the local cache as shared memory."""

import errno
import mmap
import os
import re
import subprocess
import warnings
from pathlib import Path

import pytest

import ebbtide

MIB = 1 << 20
DATA = os.urandom(10 * MIB + 5)

pytestmark = pytest.mark.filterwarnings("error")


def ebb(*arguments):
    subprocess.run(["ebb", *arguments], check=True, capture_output=True)


@pytest.fixture
def cached(tmp_path):
    """A client whose cache has room for one file of `DATA`."""
    with ebbtide.Client(cache_dir=tmp_path / "cache", cache_size=16 * MIB) as client:
        yield client


@pytest.fixture
def stored(cached, top):
    """The path of a file that S3 has. The client's lease may still say that it doesn't."""
    cached.put(f"{top}/f", DATA)
    ebb("flush", "--wait")
    return f"{top}/f"


def test_two_processes_share_the_pages(cached, stored, tmp_path, program):
    view = cached.map(stored)
    assert view.readonly and bytes(view) == DATA
    maps = program(
        """
        import asyncio, zlib
        client = ebbtide.AsyncClient(cache_dir=sys.argv[1], cache_size=16 << 20)
        view = asyncio.run(client.map(f"{top}/f"))
        zlib.crc32(view)
        assert client.local_cache_stats().stored_bytes == 0
        print(open("/proc/self/smaps").read())
        """,
        tmp_path / "cache",
    )
    # The proportional size counts half of each page that two processes have mapped.
    sizes = re.search(r"r--s [^\n]*/ebb-cache-.*?Rss: +(\d+).*?Pss: +(\d+)", maps, re.S)
    resident, proportional = map(int, sizes.groups())
    assert resident * 1024 >= len(DATA) and proportional == resident // 2


def test_a_file_is_evicted_only_after_its_mapping_has_ended(cached, stored, tmp_path):
    def map_with_all_files_unused():
        for path in (tmp_path / "cache").glob("*/*"):
            # Without its count of the space, the cache scans its files at once.
            path.unlink() if path.name == "usage" else os.utime(path, (0, 0))
        with ebbtide.Client(cache_dir=tmp_path / "cache", cache_size=16 * MIB) as other:
            return other.map(stored)

    view = cached.map(stored)
    cached.put(stored, DATA[::-1])
    cached.close()
    ebb("flush", "--wait")
    with pytest.raises(OSError, match="full.*raise cache_size") as raised:
        map_with_all_files_unused()
    assert raised.value.errno == errno.ENOSPC
    assert bytes(view) == DATA
    del view
    assert bytes(map_with_all_files_unused()) == DATA[::-1]


def test_a_mapping_outlasts_its_file_its_cache_and_its_client(cached, stored, tmp_path):
    view = cached.map(stored)
    ebb("cache", "clear", "--local", tmp_path / "cache")
    cached.put(stored, DATA[::-1])
    ebb("flush", "--wait")
    assert bytes(cached.map(stored)) == DATA[::-1]
    cached.delete(stored)
    cached.close()
    assert bytes(view) == DATA
    del view
    assert str(tmp_path) not in Path("/proc/self/maps").read_text()


def test_the_cache_cannot_be_written_through_a_mapping(cached, stored):
    mapping = cached.map(stored).obj
    assert isinstance(mapping, mmap.mmap)
    with pytest.raises(TypeError):
        mapping[0] = 0
    with pytest.raises(TypeError):
        mapping.resize(1)


def test_a_small_or_empty_file_is_a_copy(cached, top):
    for data in b"", b"small", DATA[: MIB - 1]:
        cached.put(top, data)
        view = cached.map(top)
        assert view.readonly and bytes(view) == data


def test_a_file_that_is_not_in_s3_is_a_copy_with_a_warning(cached):
    with cached.job() as job, warnings.catch_warnings(record=True, action="always") as said:
        job.put("f", DATA)
        view = job.map("f")
    assert view.readonly and bytes(view) == DATA
    assert [("isn't in S3" in str(w.message), w.filename) for w in said] == [(True, __file__)]


def test_each_error_names_its_cause(client, cached, top):
    cached.put(f"{top}/large", DATA * 2)
    ebb("flush", "--wait")
    with pytest.raises(OSError, match="raise cache_size") as raised:
        cached.map(f"{top}/large")
    assert raised.value.errno == errno.ENOSPC
    with pytest.raises(OSError, match="no local cache.*cache_dir"):
        client.map(f"{top}/large")
    with ebbtide.Client(cache_dir="/dev/null") as broken:
        with pytest.raises(OSError, match="Not a directory"):
            broken.map(f"{top}/large")
    with pytest.raises(FileNotFoundError):
        cached.map(f"{top}/missing")
    with pytest.raises(IsADirectoryError):
        cached.map(top)
