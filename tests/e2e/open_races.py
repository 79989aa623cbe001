"""Opens that the kernel can't check alone, because the file changes between its check and the
mount's work. No request can be held in that gap, so each test runs many rounds with short pauses of
seeded lengths. Each outcome that it accepts is one that a local disk can give."""

import collections
import contextlib
import errno
import os
import random
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import PIPE

import harness
from harness import calls_begun, check, cluster, slow
from suites import open_to_all
from supervisor import finish, python

ROUNDS = 80
PAUSE_SECONDS_MAX = 0.002
NOBODY, TEAM = 65534, 50
PROGRAM = Path(shutil.which("sleep")).read_bytes()


def race(seed, *calls):
    """Runs the calls at about the same time. Returns their results."""
    pauses = random.Random(seed)

    def run(call, pause):
        time.sleep(pause)
        return call()

    with ThreadPoolExecutor(len(calls)) as pool:
        started = [pool.submit(run, call, pauses.uniform(0, PAUSE_SECONDS_MAX)) for call in calls]
        return [call.result() for call in started]


def check_outcomes(what, one_round, allowed):
    """Runs `one_round(seed)` for each seed. Returns how often each outcome came."""
    outcomes = collections.Counter(map(one_round, range(ROUNDS)))
    check(set(outcomes) <= allowed, f"{what}: {dict(outcomes)}")
    return f"{what}: {sorted(outcomes.values())}"


def try_open(path, flags):
    try:
        os.close(os.open(path, flags, 0o644))
        return "opened"
    except OSError as e:
        return errno.errorcode[e.errno]


def write_program(path):
    path.write_bytes(PROGRAM)
    path.chmod(0o755)


# Opens each name that it is given, and says whose file that is. A *caller* runs before this: it
# takes another user's ids, and may replace `open_file`.
OPEN_NAMES = """
os.chdir(sys.argv[1]); open_file = os.open
{caller}
wait()
while name := sys.stdin.readline().strip():
    try:
        fd = open_file(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        print(os.fstat(fd).st_uid, flush=True)
        os.close(fd)
    except OSError as e:
        print(e.strerror, flush=True)
"""
MEMBER = f"os.setgroups([{TEAM}]); os.setgid({NOBODY}); os.setuid({NOBODY})"
# Takes the id `sys.argv[2]` in its own PID namespace.
NAMESAKE = f"""
wanted = int(sys.argv[2])
for _ in range(100):
    with open("/proc/sys/kernel/ns_last_pid", "w") as last: last.write(str(wanted - 1))
    if (child := os.fork()) == 0: break
    status = os.wait()[1]
    if child == wanted: sys.exit(status != 0)
if os.getpid() != wanted: sys.exit("that id is taken")
os.setgroups([]); os.setgid({NOBODY}); os.setuid({NOBODY})
"""
HAS_IO_URING = "from ctypes import *; exit(CDLL(None).syscall(425, 1, (c_uint32 * 30)()) < 0)"
# Opens through io_uring(7), and leaves the team after the ring's worker has started.
FORMER_MEMBER = f"""
import ctypes, mmap, struct
libc, params = ctypes.CDLL(None), (ctypes.c_uint32 * 30)()
SETUP, ENTER, OPENAT, AT_FDCWD, IN_WORKER, ENTRIES_OFFSET = 425, 426, 18, -100, 16, 1 << 28
ring = libc.syscall(SETUP, 1, params)
queues = memoryview(mmap.mmap(ring, 4096)).cast("i")
entry = mmap.mmap(ring, 64, offset=ENTRIES_OFFSET)
sent, taken, results = (params[field] // 4 for field in (11, 20, 25))
def open_file(name, flags, mode):
    path = ctypes.create_string_buffer(name.encode())
    entry[:32] = struct.pack("BBiQQII", OPENAT, IN_WORKER, AT_FDCWD, 0, ctypes.addressof(path), mode, flags)
    queues[sent] += 1
    libc.syscall(ENTER, ring, 1, 1, 1, None, None)
    result = queues[results + queues[taken] % 2 * 4 + 2]
    queues[taken] += 1
    if result < 0: raise OSError(-result, os.strerror(-result))
    return result
os.setgroups([{TEAM}]); libc.setfsgid({NOBODY}); libc.setfsuid({NOBODY})
os.close(open_file(".", os.O_RDONLY, 0))
os.setgroups([])
"""


def start_opener(directory, caller, *arguments, inside=()):
    """Returns a function that opens a name in `directory` as `caller`, and its process."""
    opener = python(OPEN_NAMES.format(caller=caller), directory, *arguments, inside=inside)
    print(file=opener.stdin, flush=True)

    def open_as_caller(name):
        print(name, file=opener.stdin, flush=True)
        return opener.stdout.readline().strip()

    return open_as_caller, opener


def mount_with_shared_directory(c):
    """Makes the directories `shared` and `private` through a second mount, and returns that."""
    open_to_all(c)
    other = c.mount("other")
    # Without the sticky bit, only the file's own mode protects it.
    (other / "shared").mkdir()
    (other / "shared").chmod(0o777)
    (other / "private").mkdir(0o700)
    return other


def check_stays_private(other, open_as_caller, opener, group=TEAM):
    """The caller isn't in `group`. It creates each name to which `other` moves a file of that."""

    def one_round(seed):
        secret, shared = other / f"private/{seed}", other / f"shared/{seed}"
        secret.write_bytes(b"secret")
        os.chown(secret, 0, group)
        secret.chmod(0o660)
        said, _ = race(seed, lambda: open_as_caller(seed), lambda: secret.rename(shared))
        return said, shared.read_bytes()

    allowed = {(str(NOBODY), b"secret"), ("Permission denied", b"secret")}
    said = check_outcomes("a private file", one_round, allowed)
    finish(opener)
    return said


def test_a_create_opens_no_private_file_that_another_mount_has_just_named():
    with cluster(s3="any", nodes=1) as c:
        other = mount_with_shared_directory(c)
        return check_stays_private(other, *start_opener(c.mount() / "shared", MEMBER), group=0)


def test_a_create_gets_no_rights_from_a_worker_of_io_uring():
    if subprocess.run([sys.executable, "-c", HAS_IO_URING]).returncode:
        raise harness.Skipped("io_uring is forbidden here")
    with cluster(s3="any", nodes=1) as c:
        other = mount_with_shared_directory(c)
        return check_stays_private(other, *start_opener(c.mount() / "shared", FORMER_MEMBER))


@contextlib.contextmanager
def mount_in_namespaces(c, *namespaces, prepare=lambda pid: None):
    """Yields a mount's path, and a process in its `namespaces`. It has this machine's /proc."""
    (m := c.dir.parent / "m").mkdir()
    script = 'echo; read _; exec "$0" mount "$1" --run sh -c "echo; cat"'
    command = ["unshare", *namespaces, "sh", "-c", script, harness.EBB, m]
    with subprocess.Popen(command, env=c.env(), stdin=PIPE, stdout=PIPE, text=True) as mount:
        check(mount.stdout.readline() == "\n", "there are no namespaces")
        prepare(mount.pid)
        print(file=mount.stdin, flush=True)
        check(mount.stdout.readline() == "\n", "there is no mount")
        yield m, mount.pid


@slow
def test_a_create_gets_no_rights_from_its_namesake_in_another_pid_namespace():
    with cluster(s3="any", nodes=1) as c:
        other = mount_with_shared_directory(c)
        with mount_in_namespaces(c, "--pid", "--fork") as (m, pid):
            _, member = start_opener("/", MEMBER)
            inside = ["nsenter", f"--pid=/proc/{pid}/ns/pid_for_children"]
            opener = start_opener(m / "shared", NAMESAKE, member.pid, inside=inside)
            said = check_stays_private(other, *opener)
            finish(member)
            return said


@slow
def test_a_create_gets_no_rights_from_a_group_that_a_user_namespace_lacks():
    """/proc shows such a group as 65534."""

    def map_ids(pid):
        for name in "uid_map", "gid_map":
            Path(f"/proc/{pid}/{name}").write_text(f"0 0 {NOBODY + 1}")

    with cluster(s3="any", nodes=1) as c:
        other = mount_with_shared_directory(c)
        with mount_in_namespaces(c, "--user", "--mount", prepare=map_ids) as (m, pid):
            inside = ["setpriv", f"--groups={NOBODY + 1}", "nsenter", f"--target={pid}"]
            inside += ["--user", "--mount", "--preserve-credentials"]
            opener = start_opener(m / "shared", f"os.setgid(1); os.setuid({NOBODY})", inside=inside)
            return check_stays_private(other, *opener, group=NOBODY)


def test_a_create_of_a_shared_file_needs_no_repeat():
    """The kernel repeats a call only once, and a busy lock file may need that (R72)."""
    with cluster(s3="any", nodes=1) as c:
        m, other = c.mount(), mount_with_shared_directory(c)
        open_as_member, member = start_opener(m / "shared", MEMBER)

        def open_as_root(name):
            return try_open(m / f"shared/{name}", os.O_RDWR | os.O_CREAT)

        def count_requests():
            return calls_begun(m, "create") + calls_begun(m, "open")

        def check_no_refusal(open_as):
            def one_round(seed):
                old, new = other / "shared/old", other / f"shared/{open_as.__name__}-{seed}"
                old.touch()
                os.chown(old, 1, TEAM)
                old.chmod(0o660)
                return race(seed, lambda: open_as(new.name), lambda: old.rename(new))[0]

            before = count_requests()
            check_outcomes(open_as.__name__, one_round, {"opened", "1", str(NOBODY)})
            repeats = count_requests() - before - ROUNDS
            check(repeats == 0, f"{open_as.__name__}: {repeats} opens were repeated")

        for open_as in open_as_member, open_as_root:
            check_no_refusal(open_as)
        finish(member)


def test_a_create_follows_a_link_and_spares_a_program_that_another_mount_has_just_named():
    with cluster(s3="any", nodes=1) as c:
        m, other = c.mount(), c.mount("other")

        def create_beside_rename(seed, old, flags):
            new = f"{old}.new"
            flags |= os.O_CREAT | os.O_TRUNC
            calls = lambda: try_open(m / new, flags), lambda: (other / old).rename(other / new)
            return race(seed, *calls)[0]

        def link(seed):
            (other / f"link-{seed}").symlink_to("target")
            return create_beside_rename(seed, f"link-{seed}", os.O_WRONLY)

        def program(seed):
            write_program(other / (name := f"program-{seed}"))
            with subprocess.Popen([m / name, "600"]) as process:
                said = create_beside_rename(seed, name, [os.O_WRONLY, os.O_RDONLY][seed % 2])
                process.kill()
            return said, (other / f"{name}.new").stat().st_size

        whole = {("opened", len(PROGRAM)), ("ETXTBSY", len(PROGRAM))}
        links = check_outcomes("a link", link, {"opened"})
        return f"{links}; {check_outcomes('a program', program, whole)}"


def test_a_program_that_starts_during_a_truncate_runs_whole_or_not_at_all():
    with cluster(s3="any", nodes=1) as c:
        m = c.mount()

        def run(path):
            try:
                return subprocess.run([path, "0.02"]).returncode
            except OSError as e:
                return errno.errorcode[e.errno]

        def one_round(seed):
            write_program(path := m / str(seed))
            said = race(seed, lambda: try_open(path, os.O_RDONLY | os.O_TRUNC), lambda: run(path))
            return *said, path.stat().st_size

        allowed = {("opened", result, 0) for result in (0, "ENOEXEC", "ETXTBSY")}
        return check_outcomes("a start", one_round, allowed | {("ETXTBSY", 0, len(PROGRAM))})
