"""A program for a pod: `kube_writer.py write VOLUME CONTROL`, or `kube_writer.py check VOLUME N`.

It writes numbered files, and a line for each into a log that it keeps open and locked. The file
CONTROL/mode has the bytes of the next files; 0 is a pause. CONTROL/state gets its counts.
"""

import fcntl
import json
import os
import random
import sys
import time
from pathlib import Path


def content(n, size):
    return (random.Random(n).randbytes(4099) * (size // 4099 + 1))[:size]


def write(control):
    log = os.open("log", os.O_RDWR | os.O_CREAT | os.O_APPEND)
    fcntl.flock(log, fcntl.LOCK_EX)
    state, sizes = {"acknowledged": 0, "lost": 0, "failed": [], "longest": 0, "mode": None}, []

    def call(function, *arguments):
        began = time.monotonic()
        try:
            return function(*arguments)
        finally:
            state["longest"] = max(state["longest"], time.monotonic() - began)

    while True:
        mode = (control / "mode").read_text()
        if mode != state["mode"]:
            state |= {"mode": mode, "longest": 0}
        try:
            if size := int(mode.split()[0]):
                n = len(sizes)
                fd = call(os.open, str(n), os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
                call(os.write, fd, content(n, size))
                call(os.fsync, fd)
                call(os.close, fd)
                call(os.write, log, b"%d %d\n" % (n, size))
                call(os.fsync, log)
                sizes.append(size)
                state["acknowledged"] += 1
                n = random.randrange(len(sizes))
                fd = call(os.open, str(n), os.O_RDONLY)
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                state["lost"] += call(os.read, fd, 1 << 16) != content(n, min(sizes[n], 1 << 16))
                call(os.close, fd)
        except OSError as e:
            state["failed"] = [*state["failed"], f"{time.strftime('%T')} {e}"][:20]
        (control / "new").write_text(json.dumps(state))
        (control / "new").rename(control / "state")
        time.sleep(0.05)  # The pace of the writes.


def check(files):
    """Prints how many of the first files are missing or wrong, or their lines."""
    lines = [tuple(map(int, line.split())) for line in Path("log").read_text().splitlines()]

    def is_right(n):
        path = Path(str(n))
        return lines[n][0] == n and path.exists() and path.read_bytes() == content(n, lines[n][1])

    print(sum(n >= len(lines) or not is_right(n) for n in range(files)))


if __name__ == "__main__":
    os.chdir(sys.argv[2])
    write(Path(sys.argv[3])) if sys.argv[1] == "write" else check(int(sys.argv[3]))
