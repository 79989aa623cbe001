"""The program of soak.py. It changes files until it is killed, and records what was acknowledged.

    soak_work.py DIRECTORY RECORD SEED

A line of the record is `PATH STATE`. The last line of a path counts. STATE is `?` while a change is
under way, `-` after a removal, or the MD5 of the content. Of a log it is `N+`: it has N lines or
more.
"""

import hashlib
import itertools
import os
import random
import sys
import time


def log_line(n):
    return b"%d %s\n" % (n, b"x" * (n % 50))


class Work:
    def __init__(self, record, seed):
        self.record, self.rng = record, random.Random(seed)
        self.files, self.numbers, self.lines = {}, itertools.count(), 0
        self.log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_DSYNC)

    def note(self, path, state):
        print(path, state, file=self.record, flush=True)

    def acknowledged(self, path, data):
        self.files[path] = data
        self.note(path, hashlib.md5(data).hexdigest())

    def take(self):
        """An acknowledged file that is about to change, and its content."""
        path = self.rng.choice(sorted(self.files))
        self.note(path, "?")
        return path, self.files.pop(path)

    def sync(self, path):
        fd = os.open(path, os.O_RDONLY)
        os.fsync(fd)
        os.close(fd)

    def small_files(self):
        """Enough of them for a delegation. One fsync of their directory acknowledges all."""
        os.mkdir(directory := f"d{next(self.numbers)}")
        sizes = self.rng.choices([0, 100, 5000, 100_000], [1, 5, 5, 3], k=self.rng.randrange(5, 30))
        made = {f"{directory}/{n}": self.rng.randbytes(size) for n, size in enumerate(sizes)}
        for path, data in made.items():
            with open(path, "wb") as file:
                file.write(data)
        self.sync(directory)
        for path, data in made.items():
            self.acknowledged(path, data)

    def large_file(self):
        path, data = f"f{next(self.numbers)}", self.rng.randbytes(self.rng.randrange(1 << 20))
        with open(path, "wb", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())
        self.acknowledged(path, data)

    def append(self):
        for _ in range(5):
            os.write(self.log, log_line(self.lines))
            self.lines += 1
            self.note("log", f"{self.lines}+")

    def overwrite(self):
        (path, old), new = self.take(), self.rng.randbytes(3000)
        fd = os.open(path, os.O_WRONLY | os.O_SYNC)
        os.pwrite(fd, new, at := self.rng.randrange(len(old) + 1))
        self.acknowledged(path, old[:at] + new + old[at + len(new) :])
        os.close(fd)

    def rename(self):
        (old, data), new = self.take(), f"r{next(self.numbers)}"
        os.rename(old, new)
        self.note(old, "-")
        self.acknowledged(new, data)

    def remove(self):
        os.unlink(path := self.take()[0])
        self.sync(".")
        self.note(path, "-")


def main(directory, record, seed):
    os.mkdir(directory)
    os.chdir(directory)
    with open(record, "w") as file:
        work = Work(file, seed)
        new = [work.small_files, work.large_file, work.append]
        while True:
            work.rng.choice(new + [work.overwrite, work.rename, work.remove] * bool(work.files))()
            time.sleep(work.rng.uniform(0, 0.2))  # The pace of the changes.


if __name__ == "__main__":
    main(*sys.argv[1:])
