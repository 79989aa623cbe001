"""What a workload of scripts/compare is, and how it measures.

A workload is a function that gives a few rows of the table. It gets a `Turn` on a new side. Its
inputs, such as an archive or wheels, are made once on the local disk, and commands find them in
`$INPUTS`. So no measured command uses a package registry.

If the inputs have a directory `data`, the turn begins with that directory in the bucket, and
without a mount. Otherwise it begins with an empty directory on a mount.
"""

import collections
import collections.abc
import contextlib
import dataclasses
import json
import select
import shlex
import subprocess
import sys
import time
from pathlib import Path

import harness
from compare_sides import kill_group, shell

PYTHON = shlex.quote(sys.executable)
PREPARE_SECONDS_MAX = 600


@dataclasses.dataclass
class Workload:
    run: collections.abc.Callable
    make_inputs: collections.abc.Callable = lambda inputs, options: None
    # The programs that must be on the PATH, and the modules that Python must have.
    needs: tuple = ()
    modules: tuple = ()
    # Whether it has rows that a local cache could speed up.
    reads: bool = False
    # Whether it has rows that depend on the size of a data node.
    fills_node: bool = False
    # Brings its programs into the kernel's caches, for all turns of a run.
    warm_up: collections.abc.Callable = lambda: None


def size_text(mib):
    return f"{mib} MiB" if mib % 1024 else f"{mib // 1024} GiB"


class Programs:
    """The process of compare_programs.py. It starts with the first request."""

    process = None

    def ask(self, request, seconds):
        if not self.process:
            self.process = subprocess.Popen(
                [sys.executable, "-B", Path(__file__).with_name("compare_programs.py")],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        print(json.dumps(request), file=self.process.stdin, flush=True)
        has_ended = select.select([self.process.stdout], [], [], seconds)[0]
        line = self.process.stdout.readline() if has_ended else ""
        reply = json.loads(line or '{"error": "its process has died"}')
        if "error" in reply:
            # Its other processes may be left.
            self.stop()
            if not has_ended:
                raise subprocess.TimeoutExpired([request["name"]], seconds)
            raise harness.Failure(f"{request['name']} failed: {reply['error']}")
        return reply["value"]

    def stop(self):
        if self.process:
            kill_group(self.process)
            self.process = None


PROGRAMS = Programs()


class Turn:
    """One workload on one side. `record` gets each row's name, unit, value and counts."""

    def __init__(self, side, inputs, options, record):
        self.side, self.inputs, self.options, self.record = side, inputs, options, record
        # The directory on the side in which commands run.
        self.directory = "data" if (inputs / "data").exists() else "work"
        if self.directory == "data":
            side.begin_with_data(inputs)
            side.drop_local_pages()
        else:
            side.begin_empty()
            # The turn before may have dropped the inputs from the kernel's caches.
            shell("find . -type f -exec cat {} + >/dev/null", inputs, side.limit_seconds)
            side.run("mkdir work")
            self.flush()

    def run(self, command, mount="first"):
        return shell(command, self.side.mount(mount) / self.directory, self.options.limit)

    def program(self, name):
        """Returns a function of compare_programs.py, whose modules are imported by now."""
        PROGRAMS.ask({"name": name}, PREPARE_SECONDS_MAX)

        def call(*arguments):
            directory = str(self.side.dir / self.directory)
            request = {"name": name, "directory": directory, "arguments": arguments}
            return PROGRAMS.ask(request, self.options.limit)

        return call

    def flush(self):
        self.side.flush()
        shell("sync -f .", self.side.base, self.side.limit_seconds)

    def drop_caches(self):
        Path("/proc/sys/vm/drop_caches").write_text("3")
        # The next row should not include the time to load its program.
        shell("ls --version; grep --version", "/", self.options.limit)

    @contextlib.contextmanager
    def counting(self, row, mount="first"):
        """Yields a table, which gets the growth of the side's counters when the block ends. If a
        command of the block passes its time limit, that is the result of the row."""

        def requests():
            path = self.side.mounts.get(mount)
            return collections.Counter(self.side.requests(path) if path else {})

        growth, requests_before, usage_before = {}, requests(), self.side.usage()
        try:
            yield growth
        except subprocess.TimeoutExpired:
            self.record(row, "s", f"over {self.options.limit:g} s", growth)
            raise
        finally:
            growth.update(self.side.usage() - usage_before)
            growth.update(requests() - requests_before)

    @contextlib.contextmanager
    def timing(self, row, mount="first"):
        """Records the seconds of a block."""
        with self.counting(row, mount) as counts:
            began = time.monotonic()
            yield
            seconds = time.monotonic() - began
        self.record(row, "s", seconds, counts)

    def time(self, row, command, mount="first"):
        with self.timing(row, mount):
            self.run(command, mount)

    @contextlib.contextmanager
    def until_in_s3(self, row):
        """Records the seconds of a block and of the uploads that follow it, if there is an S3."""
        with self.timing(row) if self.side.s3 == "minio" else contextlib.nullcontext():
            yield
            self.side.flush()
