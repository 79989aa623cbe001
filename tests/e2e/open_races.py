"""Opens that the kernel can't check alone, because the file changes between its check and the
mount's work. No request can be held in that gap, so each test runs many rounds with short pauses of
seeded lengths. Each outcome that it accepts is one that a local disk can give."""

import collections
import errno
import os
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import calls_begun, check, cluster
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


# As another user, opens each name that it is given, and says whose file that is.
OPEN_AS_NOBODY = f"""
os.chdir(sys.argv[1]); os.setgroups([{TEAM}]); os.setgid({NOBODY}); os.setuid({NOBODY})
wait()
while name := sys.stdin.readline().strip():
    try:
        fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        print(os.fstat(fd).st_uid, flush=True)
        os.close(fd)
    except OSError as e:
        print(e.strerror, flush=True)
"""


def start_nobody(directory):
    """Returns a function that opens a name in `directory` as another user, and its process."""
    nobody = python(OPEN_AS_NOBODY, directory)
    print(file=nobody.stdin, flush=True)

    def open_as_nobody(name):
        print(name, file=nobody.stdin, flush=True)
        return nobody.stdout.readline().strip()

    return open_as_nobody, nobody


def test_a_create_opens_no_private_file_that_another_mount_has_just_named():
    with cluster(s3="any", nodes=1) as c:
        open_to_all(c)
        m, other = c.mount(), c.mount("other")
        # Without the sticky bit, only the file's own mode protects it.
        (other / "shared").mkdir()
        (other / "shared").chmod(0o777)
        (other / "private").mkdir(0o700)
        open_as_nobody, nobody = start_nobody(m / "shared")

        def one_round(seed):
            secret, shared = other / f"private/{seed}", other / f"shared/{seed}"
            secret.write_bytes(b"secret")
            secret.chmod(0o600)
            said, _ = race(seed, lambda: open_as_nobody(seed), lambda: secret.rename(shared))
            return said, shared.read_bytes()

        allowed = {(str(NOBODY), b"secret"), ("Permission denied", b"secret")}
        said = check_outcomes("a private file", one_round, allowed)
        finish(nobody)
        return said


def test_a_create_of_a_shared_file_needs_no_repeat():
    """The kernel repeats a call only once, and a busy lock file may need that (R72)."""
    with cluster(s3="any", nodes=1) as c:
        open_to_all(c)
        m, other = c.mount(), c.mount("other")
        (other / "shared").mkdir()
        (other / "shared").chmod(0o777)
        open_as_nobody, nobody = start_nobody(m / "shared")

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

        for open_as in open_as_nobody, open_as_root:
            check_no_refusal(open_as)
        finish(nobody)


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
