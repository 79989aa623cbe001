"""Mounts and clients that remember names and attributes under leases (docs/change/PROTOCOL.md, R52 to
R55)."""

import contextlib
import errno
import fcntl
import itertools
import mmap
import os
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import linux
from guest import errno_of
from harness import (
    alone,
    also_delegated,
    also_timed,
    check,
    check_time,
    cluster,
    directory,
    expect_delegated,
    is_delegated,
    mount_stats,
    paused_process,
    server_of,
    slow,
    time_limit,
    wait_for,
)
from shared import shared_cluster
from supervisor import finish, python
from voters import leader


def counters(c):
    return dict(c.status()["counters"])


def is_there(path):
    try:
        return os.stat(path)
    except FileNotFoundError:
        return None


def check_stats_are_cached(c, paths):
    """Stats these paths 10,000 times or more, for as long as some leases last. Few of these calls
    may cause a request. Returns both counts as text."""
    before, calls, begun = counters(c)["queries"], 0, time.monotonic()
    while calls < 10_000 or time.monotonic() - begun < 2.5:
        for path in paths:
            os.stat(path)
        calls += len(paths)
    requests = counters(c)["queries"] - before
    said = f"{calls} stats caused {requests} requests"
    check(requests < calls / 20, said)
    return said


@slow
def test_mounts_see_each_others_changes_at_once():
    """Two mounts change the same directory, one after the other and both at once. Each sees the
    other's changes without waiting, and mostly without a request."""
    with cluster() as c:
        a, b = c.mount("a"), c.mount("b")
        (a / "d").mkdir()
        (a / "d/f").write_text("x")
        # The kernel asks for these without a name.
        held = {m: os.open(m / "d/f", os.O_PATH) for m in (a, b)}
        for n in range(150):
            here, there = ((a, b), (b, a))[n % 2]
            os.chmod(here, 0o700 + n % 64)
            check(os.stat(there).st_mode & 0o777 == 0o700 + n % 64, f"{n}: the root's mode")
            check(os.stat(there).st_mode & 0o777 == 0o700 + n % 64, f"{n}: the root's mode, again")
            check(is_there(there / f"d/n{n}") is None, f"{n}: the name must not be there yet")
            os.chmod(here / "d/f", 0o400 + n)
            check(
                os.fstat(held[there]).st_mode & 0o777 == 0o400 + n, f"{n}: the mode of an open file"
            )
            check(os.stat(there / "d/f").st_mode & 0o777 == 0o400 + n, f"{n}: the mode")
            check(
                os.fstat(held[here]).st_mode & 0o777 == 0o400 + n,
                f"{n}: the mode on the mount that changed it",
            )
            (here / f"d/n{n}").mkdir()
            check(is_there(there / f"d/n{n}") is not None, f"{n}: a new name")
            os.rename(here / f"d/n{n}", here / f"d/m{n}")
            check(
                is_there(there / f"d/n{n}") is None and is_there(there / f"d/m{n}") is not None,
                f"{n}: renamed",
            )
            os.rmdir(here / f"d/m{n}")
            check(is_there(there / f"d/m{n}") is None, f"{n}: removed")
            (here / "d/f").write_text("x" * (n + 1))
            check(os.fstat(held[there]).st_size == n + 1, f"{n}: the size of an open file")
            check(os.stat(there / "d/f").st_size == n + 1, f"{n}: the size")
        for fd in held.values():
            os.close(fd)
        # Paths that nobody changes cause no further requests.
        for i in range(50):
            (a / f"d/s{i}").write_text("")
        names = [b / "d" / name for name in os.listdir(b / "d")]
        for name in names:
            os.stat(name)
        return check_stats_are_cached(c, names)


@also_timed
def test_a_mount_that_stands_still_holds_up_others_for_a_second():
    """SIGSTOP of a mount that remembers inodes which another mount changes. When it continues, it
    shows the changes."""
    with cluster() as c:
        a, b = c.mount("a"), c.mount("b")
        (a / "f").write_text("x")
        pids = [server_of(b)]
        check(len(pids) == 1, f"one process serves {b}: {pids}")
        slowest, seconds = 0, []
        for n in range(3):
            check(
                os.stat(b / "f").st_mode & 0o777 == os.stat(a / "f").st_mode & 0o777,
                "both mounts show the same",
            )
            os.stat(b / "f")
            with paused_process(pids[0]):
                begun = time.monotonic()
                os.chmod(a / "f", 0o600 + n)
                took = time.monotonic() - begun
                check_time(took < 5, f"{took:.1f} s for a chmod")
                slowest = max(slowest, took)
                begun = time.monotonic()
                os.chmod(a / "f", 0o610 + n)
                seconds.append(time.monotonic() - begun)
            check(
                os.stat(b / "f").st_mode & 0o777 == 0o610 + n,
                "a paused mount must not show old attributes",
            )
        check_time(sorted(seconds)[1] < 0.5, f"the second changes waited, too: {seconds}")
        check_time(slowest > 0.2, f"a change waited for the paused mount: {slowest:.2f} s")
        return f"the slowest chmod took {slowest:.2f} s"


@slow
@alone
def test_a_change_during_a_first_lookup_is_seen():
    """The kernel creates an inode only when the thread that looked it up runs again. That thread
    has a low priority here, so a recall often comes earlier."""
    with cluster(nodes=1) as c, contextlib.ExitStack() as hogs:
        a, b, names = c.mount("a"), c.mount("b"), [str(n) for n in range(2000)]
        for name in names:
            (a / name).touch(0o600)
        c.settle()
        for _ in os.sched_getaffinity(0):
            hog = hogs.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            hogs.callback(hog.kill)

        def seconds_of_stat(path):
            begun = time.monotonic()
            os.stat(path)
            return time.monotonic() - begun

        checked, end = 0, time.monotonic() + 30
        with ThreadPoolExecutor(1, initializer=os.nice, initargs=[19]) as pool:
            while names and time.monotonic() < end:
                name = names.pop()
                lookup = pool.submit(seconds_of_stat, b / name)
                time.sleep(len(names) % 30 / 10_000)
                os.chmod(a / name, 0o644)
                # SEMANTICS.md excepts waits of over 30 ms, and the kernel's clock ticks each 10 ms.
                if lookup.result() < 0.02:
                    check(os.stat(b / name).st_mode & 0o777 == 0o644, f"{name} has its old mode")
                    checked += 1
        return f"{checked} changes"


@slow
def test_mounts_are_right_while_leaders_are_killed():
    """Two mounts take turns by a number in a file's mode, and a third one watches. The leader is
    killed meanwhile."""
    with cluster(meta=3) as c:
        mounts = [c.mount(name) for name in "abc"]
        (mounts[0] / "f").write_text("x")
        stop, wrong, polls, latest = threading.Event(), [], [0], [0]

        def poll():
            seen = 0
            while not stop.is_set():
                known = latest[0]
                seen = os.stat(mounts[2] / "f").st_mode & 0o777
                if seen < known:
                    wrong.append(f"{seen} after {known} had been told")
                    return
                polls[0] += 1

        poller = threading.Thread(target=poll)
        os.chmod(mounts[0] / "f", 0)
        poller.start()
        try:
            killed = []
            for n in range(1, 0o777):
                if n % 120 == 60:
                    killed.append(name := leader(c))
                    old = c.kill9(name)
                    if n > 60:
                        wait_for(
                            f"{name} to be back",
                            lambda name=name, old=old: c.pid(name) not in (None, old),
                            30,
                        )
                here = mounts[n % 2]
                check(
                    os.stat(here / "f").st_mode & 0o777 == n - 1,
                    f"{n}: the other mount's last change",
                )
                os.chmod(here / "f", n)
                latest[0] = n
                check(not wrong, f"{wrong}")
        finally:
            stop.set()
            poller.join()
        check(not wrong, f"{wrong}")
        check(len(killed) >= 4 and polls[0] > 1000, f"{killed}, {polls[0]} polls")
        return f"{n} changes, {polls[0]} polls, {len(killed)} leaders killed"


@also_timed
def test_a_mount_can_at_once_use_directories_that_another_moved_or_filled():
    """A mount can at once move directories that another mount has just moved, also to where they
    came from, and finds files that it has just made. While a program writes a file, it sees
    attributes that others set."""
    with shared_cluster() as c:
        a, b = c.mount("a"), c.mount("b")
        for d in ("p/dir", "q", "r"):
            (a / d).mkdir(parents=True)
        for n, (here, there, back) in enumerate(
            [("p", "q", "r"), ("r", "p", "q"), ("q", "r", "r/x"), ("r/x", "q", "p")]
        ):
            (a / back).mkdir(exist_ok=True)
            subprocess.run(["ls", "-lR", b], check=True, stdout=subprocess.DEVNULL)
            os.rename(a / here / "dir", a / there / "dir")
            os.rename(b / there / "dir", b / back / "dir")
            check(
                (a / back / "dir").is_dir() and not (a / there / "dir").exists(),
                f"{n}: the directory was moved again",
            )
        took = []
        for n in range(10):
            (a / f"new{n}").mkdir()
            (a / f"new{n}/f").write_text("x")
            begun = time.monotonic()
            check(os.listdir(b / f"new{n}") == ["f"], f"{n}: the file of the other mount is there")
            took.append(time.monotonic() - begun)
        took.sort()
        check_time(took[5] < 0.15, f"the first stat of a new file took {took}")
        with open(a / "q/written", "w") as f:
            f.write("x")
            f.flush()
            for n in range(20):
                os.chmod(b / "q/written", 0o600 + n)
                check(
                    os.fstat(f.fileno()).st_mode & 0o777 == 0o600 + n,
                    f"{n}: the mode of a file that is being written",
                )
        return f"half of the listings of new directories took {took[5] * 1000:.0f} ms at most"


def overwrite(path):
    with open(path, "r+b") as file:
        file.write(b"new!")


def overwrite_with_the_same_times(path):
    old = path.stat()
    with open(path, "r+b", buffering=0) as file:
        file.write(b"new!")
        os.utime(file.fileno(), ns=(old.st_atime_ns, old.st_mtime_ns))


def overwrite_through_a_mapping(path):
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:4] = b"new!"
        mapped.flush()


def truncate_and_extend(path):
    size = path.stat().st_size
    os.truncate(path, 0)
    os.truncate(path, size)


def write_anew(path):
    path.write_bytes(b"new!" * (path.stat().st_size // 4))


def start_of_mapping(mapped):
    """The first four bytes, or None while the reader's mount still sees the file truncated. The
    kernel copies them, so that the test gets EFAULT then, and not SIGBUS."""
    with open(linux.memfd_create("start"), "r+b", buffering=0) as copy:
        try:
            os.pwrite(copy.fileno(), memoryview(mapped)[:4], 0)
        except OSError as e:
            check(e.errno == errno.EFAULT, e)
            return None
        return copy.read()


@also_timed
@also_delegated
def test_open_files_and_mappings_show_the_changes_of_another_mount():
    """Each file is read in one way only, so that no other call makes the kernel drop its pages."""
    changes = {
        overwrite: b"new!",
        overwrite_with_the_same_times: b"new!",
        overwrite_through_a_mapping: b"new!",
        write_anew: b"new!",
        truncate_and_extend: bytes(4),
    }
    with cluster(nodes=1) as c:
        reader, writer, cases = c.mount("reader"), c.mount("writer"), []
        for maker in reader, writer:
            d = directory(maker / f"of-{maker.name}")
            for change in changes:
                for size in 400, 400_000:
                    for way in "read", "map":
                        name = f"{d.name}/{change.__name__}-{size}-{way}"
                        expect_delegated(d)
                        (maker / name).write_bytes(b"old!" * (size // 4))
                        cases.append((name, change, way))
        first_bytes = {}
        for name, _, way in cases:
            fd = os.open(reader / name, os.O_RDONLY)
            if way == "map":
                mapped = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
                first_bytes[name] = lambda mapped=mapped: start_of_mapping(mapped)
            else:
                first_bytes[name] = lambda fd=fd: os.pread(fd, 4, 0)
            check(first_bytes[name]() == b"old!", f"{name}: the first bytes")
        for name, change, _ in cases:
            change(writer / name)
        for name, change, _ in cases:
            wait_for(
                f"the change of {name}",
                lambda: first_bytes[name]() == changes[change],
                time_limit(20),
            )


# Reads the start of a mapping while the file is short, and its end when the file is whole again.
# It doesn't sleep, so that it also finds a size that comes only a moment after the new start.
MAPS_A_FILE_THAT_IS_WRITTEN_ANEW = """
import mmap
with open(sys.argv[1], "rb") as file: mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
def until(start):
    while mapped[:1] != start: pass
mapped[:]; wait(); until(b"1"); print(flush=True); until(b"2"); print(mapped[-1:].decode())
"""


def wait_until_pages_stay(mount):
    """After a short read a mount may drop the file's last page again, and a busy program then
    faults. A page that isn't cached shows another client's bytes before the mount knows of them."""
    read_counts = []

    def has_no_new_reads():
        read_counts.append(mount_stats(mount)["calls"]["read"]["count"])
        return read_counts[-4:] == read_counts[-1:] * 4

    wait_for("the last page fault", has_no_new_reads, pause=0.1)


def test_a_mapping_has_the_whole_file_again_after_it_was_short():
    with cluster(nodes=1) as c:
        writer, reader, size = c.mount("writer"), c.mount("reader"), 400_000
        # With 100 bytes, the file's start is in its last page.
        for short_size in 8192, 100:
            name = f"f{short_size}"
            (writer / name).write_bytes(b"0" * size)
            program = python(MAPS_A_FILE_THAT_IS_WRITTEN_ANEW, reader / name)
            with paused_process(server_of(reader)):
                (writer / name).write_bytes(b"1" * short_size)
            print(file=program.stdin, flush=True)
            program.stdout.readline()
            wait_until_pages_stay(reader)
            with paused_process(server_of(reader)), open(writer / name, "r+b") as file:
                file.write(b"2" * size)
            check(finish(program) == "2", "the end of the mapping")


def test_a_file_that_another_mount_keeps_open_ends_no_delegation():
    with cluster(nodes=1) as c:
        a, b = c.mount("a"), c.mount("b")
        (a / "d").mkdir()
        (a / "d/script").write_text("x")
        c.ebb("flush", "--wait")
        program = python("file = open(sys.argv[1]); file.read(); wait()", b / "d/script")
        names = (a / f"d/{n}" for n in itertools.count())
        wait_for("a delegation", lambda: next(names).touch() or is_delegated(a / "d"), pause=0)
        asked, before = mount_stats(b)["leader_queries"]["count"], mount_stats(a)["recalls"]
        wait_for(
            "three questions for the file's version",
            lambda: next(names).touch() or mount_stats(b)["leader_queries"]["count"] >= asked + 3,
            pause=0.01,
        )
        check(mount_stats(a)["recalls"] == before, "the delegation was recalled")
        finish(program)


MAP_LOCKED = 0x2000


def test_a_mount_keeps_the_pages_of_a_file_that_only_it_changes():
    with cluster(nodes=1) as c:
        m, other, size = c.mount(), c.mount("other"), 1 << 20
        (m / "clock").write_bytes(b"0")
        with open(m / "f", "w+b", buffering=0) as file, open(m / "clock", "rb", 0) as clock:
            fd = file.fileno()
            file.write(bytes(size))
            # Linux may reclaim a page at any time, unless it is locked. A mount can still drop it.
            locked = mmap.mmap(fd, size, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ)

            def read_bytes():
                return mount_stats(m)["node_reads"]["bytes"]

            changes = [
                lambda: os.pwrite(fd, bytes(4096), 0),
                lambda: os.pwrite(fd, bytes(4096), size),
                lambda: os.posix_fallocate(fd, 0, 3 * size),
                lambda: (other / "f").chmod(0o600),
            ]
            for n, change in enumerate(changes, 1):
                os.pread(fd, size, 0)
                before = read_bytes()
                change()
                os.fsync(fd)
                # When this shows, the mount has checked its other open file, too.
                os.pread(clock.fileno(), 1, 0)
                (other / "clock").write_bytes(b"%d" % n)
                wait_for("a refresh", lambda: os.pread(clock.fileno(), 1, 0) == b"%d" % n)
                os.pread(fd, size, 0)
                check(read_bytes() - before < size / 2, f"change {n} has dropped the pages")
            locked.close()


@slow
def test_a_mount_waits_for_no_lease_or_delegation_of_its_own():
    """As the caches of compilers work. A call that waits has the leader recall something."""

    def temporary(top, n):
        folder = top / f"tmp{n}"
        folder.mkdir()
        (folder / "f").write_text("x")
        return folder

    def move_out(top, n):
        folder = temporary(top, n)
        (folder / "f").rename(top / f"f{n}")
        folder.rmdir()

    def move_out_while_open(top, n):
        (folder := top / f"tmp{n}").mkdir()
        with open(folder / "f", "w"):
            (folder / "f").rename(top / f"f{n}")
            folder.rmdir()

    def remove_parents(top, n):
        (key := top / f"key{n}").mkdir()
        move_out(key, n)
        check(errno_of(key.rmdir) == errno.ENOTEMPTY, "the parent has the file")

    def remove_too_early(top, n):
        folder = temporary(top, n)
        check(errno_of(folder.rmdir) == errno.ENOTEMPTY, "the folder has the file")
        shutil.rmtree(folder)

    def publish_a_folder(top, n):
        folder = temporary(top, n)
        (folder / "f").rename(folder / "g")
        folder.rename(top / f"done{n}")

    def lose_a_race(top, n):
        winner, loser = temporary(top, f"{n}a"), temporary(top, f"{n}b")
        check(errno_of(lambda: loser.rename(winner)) == errno.ENOTEMPTY, "the target has a file")
        shutil.rmtree(loser)

    def replace_an_emptied_folder(top, n):
        old, new = temporary(top, f"{n}a"), temporary(top, f"{n}b")
        (old / "f").rename(new / "old")
        new.rename(old)

    def replace_and_link(top, n):
        folder = temporary(top, n)
        (folder / "g").write_text("y")
        (folder / "f").read_text()
        (folder / "g").rename(folder / "f")
        os.link(folder / "f", top / f"f{n}")
        shutil.rmtree(folder)

    def change_a_file(top, n):
        path = temporary(top, n) / "f"
        with open(path, "a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(path.read_text())
            os.posix_fallocate(file.fileno(), 0, path.stat().st_size + 9)
        os.truncate(path, 1)
        for each in path, path.parent:
            each.chmod(0o700)
            os.setxattr(each, "user.note", b"x")
        os.mkfifo(path.parent / "pipe")
        shutil.rmtree(path.parent)

    def set_copies(top, n):
        (folder := top / f"tmp{n}").mkdir()
        os.setxattr(folder, "user.ebb.replicas", b"1")

    ways = [move_out, move_out_while_open, remove_parents, remove_too_early, publish_a_folder]
    ways += [lose_a_race, replace_an_emptied_folder, replace_and_link, change_a_file, set_copies]
    with cluster(nodes=1) as c:
        m, recalls, rounds = c.mount(), {}, 12

        def count(name, work):
            (top := m / name).mkdir()
            before = mount_stats(m)["recalls"]
            work(top)
            recalls[name] = mount_stats(m)["recalls"] - before

        for way in ways:
            count(way.__name__, lambda top: [way(top, n) for n in range(rounds)])
        # A stall of a second ends a lease, and with it what the mount knows.
        check(max(recalls.values()) <= 2, f"recalls in {rounds} rounds: {recalls}")
        with ThreadPoolExecutor(4) as threads:
            count("threads", lambda top: list(threads.map(lambda n: move_out(top, n), range(100))))
        check(recalls["threads"] <= 2, f"recalls in 100 rounds: {recalls}")
        return recalls


def filled(path):
    """Makes a directory with files, which is delegated and whose names are in the kernel."""
    path.mkdir()
    names = (path / f"f{n}" for n in itertools.count())
    wait_for("a delegation", lambda: next(names).touch() or is_delegated(path), pause=0)
    (path / "last").write_text("x")
    return path


def calls_that_end_delegations(c, m):
    """Calls for which the leader recalls a delegation of their own mount. Each takes a `filled`
    directory below `m/here`, and returns the new path of that directory."""
    here = m / "here"
    here.mkdir()
    (here / "probe").touch()
    for n in range(100):
        (there := m / f"there{n}").mkdir()
        # A file can't have names in two metadata shards.
        if errno_of(lambda there=there: os.link(here / "probe", there / "probe")) == errno.EXDEV:
            break
    (deep := here / ("a" * 200) / ("b" * 200) / ("c" * 200)).mkdir(parents=True)

    def move_a_file_to_another_shard(folder):
        (folder / "f0").rename(there / f"of-{folder.name}")
        return folder

    def move_to_another_shard(folder):
        return folder.rename(there / folder.name)

    def make_keys_long(folder):
        return folder.rename(deep / folder.name)

    def set_durability(folder):
        os.setxattr(folder, "user.ebb.durability", b"through")
        return folder

    def set_copies(folder):
        os.setxattr(folder, "user.ebb.replicas", b"1")
        return folder

    moves = [move_a_file_to_another_shard, move_to_another_shard, make_keys_long]
    return [*moves, set_durability, set_copies]


def test_a_mount_sees_changes_that_follow_the_early_end_of_its_delegation():
    """R162: the kernel of `a` has the name and the attributes when the delegation is recalled."""
    with cluster(nodes=1, meta_shards=2) as c:
        a, b = c.mount("a"), c.mount("b")

        def recall_by_another_mount(folder):
            return folder

        for call in [*calls_that_end_delegations(c, a), recall_by_another_mount]:
            recalls = mount_stats(a)["recalls"]
            for n in range(6):
                folder = filled(a / f"here/{call.__name__}{n}")
                # Calls through this descriptor don't depend on the names above the directory.
                own = os.open(folder, os.O_RDONLY)
                os.stat("last", dir_fd=own)
                theirs = b / call(folder).relative_to(a) / "last"
                if n % 2:
                    theirs.chmod(0o600)
                    is_seen = os.stat("last", dir_fd=own).st_mode & 0o777 == 0o600
                else:
                    theirs.rename(theirs.with_name("other"))
                    is_seen = errno_of(lambda: os.stat("last", dir_fd=own)) == errno.ENOENT
                check(is_seen, f"{call.__name__}, round {n}: the other mount's change")
                os.close(own)
            check(mount_stats(a)["recalls"] > recalls, f"{call.__name__} caused no recall")
