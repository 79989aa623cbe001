"""The ways into a side of scripts/compare: a mount, `ebb cp`, an S3 client, and Python's libraries.

Each way has the same methods, which take paths from the bucket's root. `list` returns the number
of files, and each read the bytes, or None if they are in `copy`. A command writes the files `small`
and `large` of the inputs. All run in compare_programs.py, which tells what they have used.
"""

import shlex
import shutil

import python
from compare_sides import files_below
from compare_turns import PREPARE_SECONDS_MAX, PROGRAMS, Turn

READERS = 8


class Way:
    title = ""
    # What its programs import before their time begins.
    modules = ()

    def __init__(self, turn: Turn) -> None:
        self.side, self.options = turn.side, turn.options
        self.inputs = shlex.quote(str(turn.inputs))
        self.environment = self.side.environment()
        # Commands run here, and copy to `copy`.
        self.directory = self.side.local
        # A run should not count the memory of modules that another way has imported.
        PROGRAMS.stop()
        path = self.environment.get("PYTHONPATH", "").split(":")
        request = {"name": "command", "modules": self.modules, "path": [*filter(None, path)]}
        PROGRAMS.ask(request, PREPARE_SECONDS_MAX)

    def call(self, name: str, *arguments: object) -> object:
        request = {"name": name, "arguments": arguments, "directory": str(self.directory)}
        return PROGRAMS.ask(request | {"environment": self.environment}, self.options.limit)

    def run(self, line: str) -> str:
        return self.call("command", line)

    def remove_copy(self) -> int:
        """Returns the bytes that it had."""
        copy = self.side.local / "copy"
        size = sum(path.stat().st_size for path in files_below(copy))
        shutil.rmtree(copy, ignore_errors=True)
        return size


class Mount(Way):
    title = "the mount"

    def __init__(self, turn: Turn) -> None:
        super().__init__(turn)
        self.directory = self.side.dir

    def list(self, directory: str) -> int:
        return int(self.run(f"ls -lR {directory} | grep -c ^-"))

    def remove(self, directory: str) -> None:
        self.run(f"rm -r {directory}")

    def read_files(self, directory: str, readers: int = READERS) -> int:
        return self.call("read_shuffled", directory, readers)

    def read_large(self, path: str) -> int:
        return int(self.run(f"cat {path} >/dev/null; stat -c %s {path}"))

    def write_files(self, directory: str) -> None:
        self.run(f"cp -r {self.inputs}/small {directory}")

    def write_large(self, path: str) -> None:
        self.run(f"dd if={self.inputs}/large of={path} bs=1M conv=fsync")


class Commands(Way):
    title = "`ebb` commands"

    def ebb(self, words: str) -> str:
        return self.run(f"{shlex.quote(self.side.ebb)} {words}")

    def list(self, directory: str) -> int:
        return int(self.ebb(f"ls -l /{directory} | grep -c ^-"))

    def remove(self, directory: str) -> None:
        self.ebb(f"rm -r /{directory}")

    def read_files(self, directory: str) -> None:
        self.ebb(f"cp -r ebb:/{directory} copy")

    def read_large(self, path: str) -> None:
        (self.directory / "copy").mkdir()
        self.ebb(f"cp ebb:/{path} copy/large")

    def write_files(self, directory: str) -> None:
        self.ebb(f"cp -r {self.inputs}/small ebb:/{directory}")

    def write_large(self, path: str) -> None:
        self.ebb(f"cp {self.inputs}/large ebb:/{path}")


class S5cmd(Way):
    """On Ebbtide it talks to the gateway, and on its own side to the bucket."""

    title = "`s5cmd`"

    def __init__(self, turn: Turn) -> None:
        super().__init__(turn)
        self.root = f"s3://{self.side.c.s3.bucket}"

    def s5cmd(self, words: str) -> None:
        self.run(f"s5cmd --log error {words}")

    def list(self, directory: str) -> int:
        return int(self.run(f"s5cmd ls '{self.root}/{directory}/*' | wc -l"))

    def remove(self, directory: str) -> None:
        self.s5cmd(f"rm '{self.root}/{directory}/*'")

    def read_files(self, directory: str, readers: int | None = None) -> None:
        """It keeps its own number of workers."""
        self.s5cmd(f"cp '{self.root}/{directory}/*' copy/")

    def read_large(self, path: str) -> None:
        self.s5cmd(f"cp {self.root}/{path} copy/large")

    def write_files(self, directory: str) -> None:
        self.s5cmd(f"cp {self.inputs}/small/ {self.root}/{directory}/")

    def write_large(self, path: str) -> None:
        self.s5cmd(f"cp {self.inputs}/large {self.root}/{path}")


class Package(Way):
    title, modules = "the Python package", ("ebbtide",)
    # Its class in compare_libraries.py, and what comes before each path.
    library, root = "Package", ""

    def __init__(self, turn: Turn) -> None:
        if turn.side.role == "ours":
            python.install(turn.side.c)
        super().__init__(turn)

    def use(self, method: str, path: str, *more: int) -> int | None:
        return self.call("use_library", self.library, method, self.root + path, *more)

    def list(self, directory: str) -> int:
        return self.use("list", directory)

    def remove(self, directory: str) -> None:
        self.use("remove", directory)

    def read_files(self, directory: str) -> int:
        return self.use("read_files", directory)

    def read_large(self, path: str) -> int:
        return self.use("read_large", path)

    def write_files(self, directory: str) -> None:
        self.use("write_files", directory, self.options.files, self.options.file_bytes)

    def write_large(self, path: str) -> None:
        self.use("write_large", path, self.options.mib)


class Fsspec(Package):
    """`ebb://`, or `s3://` on the side of s3fs."""

    title, modules, library = "fsspec", ("ebbtide.fs",), "Fsspec"

    def __init__(self, turn: Turn) -> None:
        if turn.side.role != "ours":
            self.modules, self.library, self.root = ("s3fs",), "S3fs", f"{turn.side.c.s3.bucket}/"
        super().__init__(turn)
