"""What a workload of scripts/compare is, and how it measures.

A workload is a function that gives a few rows of the table. It gets a `Turn` on a new side. Its
inputs, such as an archive or wheels, are made once on the local disk, and commands find them in
`$INPUTS`. So no measured command uses a package registry.

If the inputs have a directory `data`, the turn begins with that directory in the bucket, and
without a mount. Otherwise it begins with an empty directory on a mount. A workload on the cheap S3
fills the bucket itself, and then calls the side's `begin_empty`.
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
from compare_s3 import CHEAP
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
    # `CHEAP` replaces the side's own S3 server.
    s3: str | None = None
    # A side takes part if it has one of these ways in.
    ways: tuple = ("mount",)
    # Each part has a turn of its own, so one that passes the time limit doesn't end the others.
    parts: tuple = (None,)
    # The name of its directory of inputs, if it shares one with other workloads.
    shared_inputs: str | None = None


def size_text(mib):
    return f"{mib} MiB" if mib % 1024 else f"{mib // 1024} GiB"


class Programs:
    """The process of compare_programs.py. It starts with the first request."""

    process = None
    # The processor seconds of all runs, and the peak of memory of the last one.
    used_seconds = peak_kib = 0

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
        self.used_seconds += reply.get("used_seconds", 0)
        self.peak_kib = reply.get("peak_kib", 0)
        return reply["value"]

    def stop(self):
        if self.process:
            kill_group(self.process)
            self.process = None


PROGRAMS = Programs()


class Turn:
    """One workload on one side. `record` gets each row's name, unit, value and counts."""

    def __init__(self, side, inputs, options, record, part=None):
        self.side, self.inputs, self.options, self.record = side, inputs, options, record
        self.part = part
        # The directory on the side in which commands run.
        self.directory = "data" if (inputs / "data").exists() else "work"
        if side.s3 == CHEAP:
            self.directory = "."
        elif self.directory == "data":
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

        def usage() -> collections.Counter:
            return self.side.usage() + collections.Counter({"cpu.program": PROGRAMS.used_seconds})

        self.side.take_peaks()
        PROGRAMS.peak_kib = 0
        growth, requests_before, usage_before = {}, requests(), usage()
        try:
            yield growth
        except subprocess.TimeoutExpired:
            self.record(row, "s", f"over {self.options.limit:g} s", growth)
            raise
        finally:
            growth.update(usage() - usage_before)
            growth.update(self.side.take_peaks(), **{"peak_kib.program": PROGRAMS.peak_kib})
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
        with self.timing(row) if self.side.s3 in ("minio", CHEAP) else contextlib.nullcontext():
            yield
            self.side.flush()
