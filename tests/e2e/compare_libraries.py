"""The ways in of compare_ways.py that are Python libraries. They run in compare_programs.py.

Each class has the methods of a way. Data comes from memory, and is dropped after a read. Files go
in batches, so that the peak of memory is the library's, and not that of its results.
"""

import itertools
import os

BATCH_FILES = 2000
READ_BYTES = 8 << 20


class Library:
    """A subclass has `open`, `paths`, `get_many`, `put_many` and `remove`."""

    def list(self, directory: str) -> int:
        return len(self.paths(directory))

    def read_files(self, directory: str) -> int:
        batches = itertools.batched(self.paths(directory), BATCH_FILES, strict=False)
        return sum(sum(map(len, self.get_many([*batch]))) for batch in batches)

    def read_large(self, path: str) -> int:
        with self.open(path, "rb") as file:
            return sum(map(len, iter(lambda: file.read(READ_BYTES), b"")))

    def write_files(self, directory: str, count: int, size: int) -> None:
        content = os.urandom(size)
        for batch in itertools.batched(range(count), BATCH_FILES, strict=False):
            self.put_many({f"{directory}/{number:07}": content for number in batch})

    def write_large(self, path: str, mib: int) -> None:
        block = os.urandom(1 << 20)
        with self.open(path, "wb") as file:
            for _ in range(mib):
                file.write(block)


class Package(Library):
    def __init__(self) -> None:
        import ebbtide

        self.client = client = ebbtide.Client()
        self.open, self.remove = client.open, client.delete_all
        self.get_many, self.put_many = client.get_many, client.put_many

    def paths(self, directory: str) -> list[str]:
        return [entry.path for entry in self.client.list(directory)]


class Fsspec(Library):
    def __init__(self, protocol: str = "ebb", **options: str) -> None:
        import fsspec

        self.fs = fs = fsspec.filesystem(protocol, **options)
        self.open, self.paths, self.put_many = fs.open, fs.find, fs.pipe

    def get_many(self, paths: list[str]) -> list[bytes]:
        return [*self.fs.cat(paths).values()]

    def remove(self, directory: str) -> None:
        self.fs.rm(directory, recursive=True)


class S3fs(Fsspec):
    def __init__(self) -> None:
        super().__init__("s3", endpoint_url=os.environ["S3_ENDPOINT_URL"])
