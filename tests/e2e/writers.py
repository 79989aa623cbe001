"""Starts and steers checking_writer.py."""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path

from harness import check, wait_for

PROGRAM = Path(__file__).with_name("checking_writer.py")


class Writer:
    """One writer, which is steered through the directory `control`. `start` starts its program."""

    def __init__(self, control, start):
        self.control, self.phases = control, 0
        control.mkdir(exist_ok=True)
        control.chmod(0o777)
        (control / "state").unlink(missing_ok=True)
        self.set(0, wait=False)
        start()
        wait_for("the writer", (control / "state").exists)

    def state(self):
        return json.loads((self.control / "state").read_text())

    def set(self, size, wait=True):
        """Sets the bytes of each file, and forgets the longest call."""
        self.phases += 1
        mode = f"{size} {self.phases}"
        (self.control / "next").write_text(mode)
        (self.control / "next").rename(self.control / "mode")
        wait_for("the writer", lambda: not wait or self.state()["mode"] == mode, 90)

    def goes_on(self):
        before = self.state()["acknowledged"]
        has_written = lambda s: s["acknowledged"] > before + 2 or s["failed"]  # noqa: E731
        wait_for("more writes", lambda: has_written(self.state()), 90)
        check(not self.state()["failed"] and not self.state()["lost"], f"{self.state()}")

    def during(self, what):
        return all_write_during([self], what)

    def count_wrong_files(self, acknowledged):
        """Reads the files in another way than the writer does."""
        return 0

    def finish(self):
        """Checks all files, and returns the counts."""
        self.set(0)
        state = self.state()
        lost = state["lost"] + self.count_wrong_files(state["acknowledged"])
        check(lost == 0 and not state["failed"], f"{lost} lost; {state}")
        return f"{state['acknowledged']} files acknowledged, 0 lost, 0 calls failed"


@contextlib.contextmanager
def all_write_during(writers, what):
    for writer in writers:
        writer.set(20_000)
    began = time.monotonic()
    yield
    for writer in writers:
        writer.goes_on()
    took = time.monotonic() - began
    states = [writer.state() for writer in writers]
    calls = ", ".join(f"{s['longest']:.1f} s ({s['longest_call']})" for s in states)
    print(f"{what}: {took:.0f} s; each writer's longest call: {calls}", flush=True)


def longest_call(writers):
    """In seconds, since the writers were last set."""
    return max(writer.state()["longest"] for writer in writers)


class MountWriter(Writer):
    """Writes into a new directory of a mount of the local cluster `c`."""

    def __init__(self, c, directory):
        self.c, self.name, control = c, directory.name, c.dir.parent / f"control-{directory.name}"
        directory.mkdir()
        command = [sys.executable, PROGRAM, "write", directory, control]
        super().__init__(control, lambda: subprocess.Popen(command, env=c.env()))

    def count_wrong_files(self, acknowledged):
        directory = self.c.mount(f"reader-{self.name}") / self.name
        command = [sys.executable, PROGRAM, "check", directory, str(acknowledged)]
        return int(subprocess.check_output(command))


class PackageWriter(Writer):
    """Writes to the local cluster `c` with the Python package in `site`, also into a job."""

    def __init__(self, c, site, name):
        control, env = c.dir.parent / f"control-{name}", c.env() | {"PYTHONPATH": str(site)}
        command = [sys.executable, PROGRAM, "put", name, control]
        super().__init__(control, lambda: subprocess.Popen(command, env=env))
