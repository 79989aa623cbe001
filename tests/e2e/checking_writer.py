"""A program that writes numbered files, and checks that it can read each acknowledged one.

    checking_writer.py write DIR CONTROL   through a mount, with a log that it keeps open and locked
    checking_writer.py put DIR CONTROL     through the Python package; every other file in a job
    checking_writer.py check DIR N         prints how many of the first N files of `write` are wrong

The file CONTROL/mode has the bytes of the next files; 0 is a pause. CONTROL/state gets the counts.
It also runs in pods, so it imports nothing of the tests.
"""

import datetime
import fcntl
import json
import os
import random
import sys
import time
from pathlib import Path

CHECKED_BYTES = 1 << 16
state = {"acknowledged": 0, "lost": 0, "failed": [], "longest": 0, "longest_call": "", "mode": None}


def content(n, size):
    return (random.Random(n).randbytes(4099) * (size // 4099 + 1))[:size]


def time_of_day():
    """In UTC, like the servers' logs."""
    return datetime.datetime.now(datetime.UTC).time().isoformat("milliseconds")


def call(function, *arguments):
    began = time.monotonic()
    try:
        return function(*arguments)
    finally:
        if (took := time.monotonic() - began) > state["longest"]:
            state.update(longest=took, longest_call=f"{function.__name__} until {time_of_day()}")


class ThroughMount:
    # `check` reads all files through another mount.
    checks_all_at_a_pause = False

    def __init__(self, directory):
        os.chdir(directory)
        self.log = os.open("log", os.O_RDWR | os.O_CREAT | os.O_APPEND)
        fcntl.flock(self.log, fcntl.LOCK_EX)

    def write(self, n, size):
        fd = call(os.open, str(n), os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        call(os.write, fd, content(n, size))
        call(os.fsync, fd)
        call(os.close, fd)
        call(os.write, self.log, b"%d %d\n" % (n, size))
        call(os.fsync, self.log)

    def read(self, n):
        fd = call(os.open, str(n), os.O_RDONLY)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        data = call(os.read, fd, CHECKED_BYTES)
        call(os.close, fd)
        return data


class ThroughPackage:
    checks_all_at_a_pause = True

    def __init__(self, directory):
        import ebbtide

        client = ebbtide.Client()
        self.directory, self.places = directory, [client, client.job("writer")]

    def write(self, n, size):
        call(self.places[n % 2].put, f"{self.directory}/{n}", content(n, size))

    def read(self, n):
        return call(self.places[n % 2].get, f"{self.directory}/{n}")[:CHECKED_BYTES]


def run(files, control):
    sizes = []

    def is_wrong(n):
        return files.read(n) != content(n, min(sizes[n], CHECKED_BYTES))

    while True:
        mode = (control / "mode").read_text()
        is_new_mode = mode != state["mode"]
        if is_new_mode:
            state.update(mode=mode, longest=0)
        try:
            if size := int(mode.split()[0]):
                files.write(len(sizes), size)
                sizes.append(size)
                state["acknowledged"] += 1
                state["lost"] += is_wrong(random.randrange(len(sizes)))
            elif is_new_mode and files.checks_all_at_a_pause:
                state["lost"] += sum(map(is_wrong, range(len(sizes))))
        except OSError as e:
            state["failed"] = [*state["failed"], f"{time_of_day()} {e}"][:20]
        (control / "new").write_text(json.dumps(state))
        (control / "new").rename(control / "state")
        time.sleep(0.05)  # The pace of the writes.


def check(directory, files):
    """Prints how many of the first files are missing or wrong, or their lines."""
    log = (directory / "log").read_text()
    lines = [tuple(map(int, line.split())) for line in log.splitlines()]

    def is_right(n):
        path = directory / str(n)
        return lines[n][0] == n and path.exists() and path.read_bytes() == content(n, lines[n][1])

    print(sum(n >= len(lines) or not is_right(n) for n in range(files)))


if __name__ == "__main__":
    _, verb, directory, last = sys.argv
    if verb == "check":
        check(Path(directory), int(last))
    else:
        run({"write": ThroughMount, "put": ThroughPackage}[verb](directory), Path(last))
