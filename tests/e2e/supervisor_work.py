"""Programs that work on a mount while its server is killed: `supervisor_work.py NAME DIR STOP SEED`.

Each works in DIR until the file STOP exists, and prints its number of rounds. No call may fail.
"""

import fcntl
import mmap
import os
import random
import shutil
import sqlite3
import subprocess
import sys

import linux

PAGE, PAGES = 4096, 2048


def names(rounds, rng):
    """Each of these calls fails, or has another result, if it is carried out twice."""
    for n in rounds:
        d = f"names-{os.getpid()}"
        os.mkdir(d)
        files = {f"{d}/{i}": rng.randbytes(rng.choice([1, 5_000, 1_500_000])) for i in range(6)}
        for path, data in files.items():
            fd = os.open(path + ".new", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
            assert os.write(fd, data + b"tail") == len(data) + 4
            os.fchmod(fd, 0o640)
            os.utime(fd, (n, n))
            os.close(fd)
            st = os.stat(path + ".new")
            assert (st.st_mode & 0o777, st.st_mtime, st.st_size) == (0o640, n, len(data) + 4), st
            os.rename(path + ".new", path)
            os.truncate(path, len(data))
        os.link(path, f"{d}/link")
        os.symlink("0", f"{d}/symlink")
        os.setxattr(path, "user.a", b"1", os.XATTR_CREATE)
        os.removexattr(path, "user.a")
        assert os.stat(path).st_nlink == 2 and len(os.listdir(d)) == len(files) + 2
        for path, data in files.items():
            with open(path, "rb") as file:
                assert file.read() == data, path
        shutil.rmtree(d)


def appends(rounds, rng):
    fd = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    for n in rounds:
        line = b"%d %d %s\n" % (os.getpid(), n, b"x" * rng.choice([1, 100, 3_000]))
        linux.pwrite_with_flags(
            fd, bytearray(line), -1, linux.RWF_DSYNC if rng.random() < 0.05 else 0
        )
        if rng.random() < 0.02:
            os.fsync(fd)
    os.close(fd)


def database(rounds, rng):
    """Moves money between accounts, and counts that in the same transaction."""
    db = sqlite3.connect("bank.db", timeout=120, isolation_level=None)
    for _ in rounds:
        db.execute("begin immediate")
        for change in (-7, 7):
            db.execute(
                "update accounts set sum = sum + ? where id = ?", (change, rng.randrange(500))
            )
        db.execute("insert into moves values (?)", (rng.randbytes(300),))
        db.execute("commit")


def mapping(rounds, rng):
    """Each page of a shared mapping counts how often it was changed."""
    with open("mapped", "r+b") as file:
        pages, counts = mmap.mmap(file.fileno(), 0), [0] * PAGES
        for n in rounds:
            at = rng.randrange(PAGES)
            assert pages[at * PAGE : at * PAGE + 8] == counts[at].to_bytes(8), at
            counts[at] += 1
            pages[at * PAGE : at * PAGE + 8] = counts[at].to_bytes(8)
            if n % 50 == 0:
                pages.flush()
                pages.madvise(mmap.MADV_DONTNEED)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        pages.flush()


def counter(rounds, _):
    """Counts under a lock, as does a program on another mount."""
    for _ in rounds:
        with open("counter", "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            os.pwrite(file.fileno(), (int.from_bytes(file.read()) + 1).to_bytes(8), 0)


def fio(rounds, rng):
    for _ in rounds:
        job = "--name=fio --size=32m --rw=randwrite --bsrange=4k-256k --verify=crc32c --verify_fatal=1"
        more = f"--verify_state_save=0 --end_fsync=1 --randseed={rng.randrange(1 << 30)}"
        subprocess.run(["fio", *job.split(), *more.split()], check=True, stdout=subprocess.DEVNULL)


def cargo(rounds, _):
    subprocess.run(["cargo", "new", "-q", "--vcs=none", "program"], check=True)
    for n in rounds:
        with open("program/src/main.rs", "w") as file:
            file.write(f'fn main() {{ print!("{n}") }}')
        run = ["cargo", "run", "-q", "--offline", "--target-dir=target"]
        assert subprocess.check_output(run, cwd="program") == b"%d" % n


def main(name, directory, stop, seed):
    done = 0

    def rounds():
        nonlocal done
        while not os.path.exists(stop):
            yield done
            done += 1

    os.chdir(directory)
    globals()[name](rounds(), random.Random(seed))
    print(done)


if __name__ == "__main__":
    main(*sys.argv[1:])
