"""Shared by the end-to-end tests: clusters of real processes, trees of real files, foreign tools.

Nothing is simulated: `ebb up` starts the servers, the mount is a kernel mount, and s5cmd and moto
are programs of other projects.

run.py starts each test in a process of its own, in a `Sandbox`. The test gets a `cluster`,
whose S3 server may be one of buckets.py, behind the faults of front.py. It mounts (`Cluster.mount`)
and works with plain system calls. Before it reads a counter or a warning it calls `Cluster.settle`.
For an effect of background work it calls `wait_for`. `check` states the property. At the end
`cluster` runs `ebb fsck`, and kills all processes.
"""

import contextlib
import glob
import hashlib
import json
import os
import random
import shutil
import signal
import socket
import stat
import subprocess
import tempfile
import threading
import time
from pathlib import Path

EBB = "ebb"  # set by run.py
# A wait that is not about time ends after this. Only a hang takes so long, also on a slow machine.
HANG_SECONDS = 60
TARGET_DIR = Path(
    os.environ.get("CARGO_TARGET_DIR", Path(__file__).parents[2] / "target")
).resolve()
# Where the tests' Python programs keep their compiled modules.
BYTECODE_DIR = TARGET_DIR / "pycache"


class Failure(AssertionError):
    """A property that does not hold."""


class Skipped(Exception):
    """This machine lacks something that the test needs."""


KERNEL_VERSION = tuple(map(int, os.uname().release.split(".")[:2]))


def need_linux_6_9(feature):
    if KERNEL_VERSION < (6, 9):
        raise Skipped(f"{feature} needs Linux 6.9")


def check(condition, message):
    if not condition:
        raise Failure(message)


def wait_for(what, condition, seconds=HANG_SECONDS, pause=None):
    """Waits until a condition is true, and returns its value. The condition should be the effect
    itself, not a sign of it. A limit below `HANG_SECONDS` must come from `time_limit`.

    Without a `pause`, the pauses grow from 0.05 s to 0.2 s. Many conditions start a process."""
    check(seconds >= HANG_SECONDS or not IS_SHORT_FORM, f"{what}: {seconds} s need `time_limit`")
    begun = time.monotonic()
    while True:
        value = condition()
        if value:
            return value
        waited = time.monotonic() - begun
        if waited > seconds:
            raise Failure(f"waited {seconds} s for {what}, in vain")
        time.sleep(min(max(waited / 5, 0.05), 0.2) if pause is None else pause)


def state(stat):
    """The state letter of a process or a thread in /proc; "" if it is gone."""
    try:
        return Path(stat).read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""


def is_running(pid):
    """Whether a thread of a process runs. A zombie doesn't count. The first thread may be a
    zombie while another still holds the process's files, and takes a request from /dev/fuse."""
    return any(state(t) not in ("Z", "X", "") for t in glob.glob(f"/proc/{pid}/task/*/stat"))


def pause_process(pid):
    """Sends SIGSTOP, and waits until all threads are stopped. Until then some of them may still
    reply."""
    os.kill(pid, signal.SIGSTOP)
    wait_for(
        f"process {pid} to stop",
        lambda: all(state(t / "stat") in ("T", "") for t in Path(f"/proc/{pid}/task").iterdir()),
        pause=0.001,
    )


@contextlib.contextmanager
def paused_process(pid):
    pause_process(pid)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def own_cgroup():
    """A new cgroup below this process's, as a batch job or a service has. Yields its directory, and
    the words that run a command in it."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    root = next((words[1] for words in mounts if words[2] == "cgroup2"), None)
    own = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    if not root or not os.access(root + own, os.W_OK):
        raise Skipped("no cgroup can be made")
    cgroup = Path(tempfile.mkdtemp(prefix="ebb-e2e-", dir=root + own))

    def kill_and_remove():
        with contextlib.suppress(OSError):
            for pid in (cgroup / "cgroup.procs").read_text().split():
                os.kill(int(pid), signal.SIGKILL)
            cgroup.rmdir()
        return not cgroup.exists()

    try:
        yield cgroup, ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', cgroup]
        wait_for("the cgroup's processes to end", lambda: not (cgroup / "cgroup.procs").read_text())
    finally:
        wait_for("the cgroup's removal", kill_and_remove)


def protocol_versions(program=None):
    """The oldest and the newest protocol version that a program supports."""
    said = subprocess.run([program or EBB, "--version"], capture_output=True, text=True).stdout
    versions = [
        int(word) for word in said.partition("(")[2].rstrip(")\n").split() if word.isdigit()
    ]
    return versions[0], versions[-1]


def mount_processes(mount):
    """The running supervisors and servers of a mount, by their names."""
    found = {"ebb-supervisor": [], "ebb": []}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, KeyError):
            words = (process / "cmdline").read_bytes().split(b"\0")
            if b"mount" in words and bytes(mount) in words and b"--upgrade" not in words:
                found[(process / "comm").read_text().strip()].append(int(process.name))
    return found


def options_in_table(m):
    line = next(x for x in Path("/proc/mounts").read_text().splitlines() if f" {m} " in x)
    return set(line.split()[3].split(","))


def server_of(mount):
    """The process that serves a mount."""
    return wait_for("a server", lambda: mount_processes(mount)["ebb"], pause=0.002)[0]


def supervisor_of(mount):
    return wait_for("a supervisor", lambda: mount_processes(mount)["ebb-supervisor"])[0]


def device_holders(mount):
    """The processes of a mount that have /dev/fuse open."""

    def has_it(pid):
        with contextlib.suppress(OSError):
            return "/dev/fuse" in map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())

    return [pid for pids in mount_processes(mount).values() for pid in pids if has_it(pid)]


def kill_mount(mount):
    """Kills a mount's supervisor and its server, so that neither replaces the other."""
    both = supervisor_of(mount), server_of(mount)
    pause_process(both[0])
    # `map` lets no other thread run between the kills. That thread could wait for the dead server
    # while it holds Python's lock, as `mmap.flush` does, and the supervisor would live on.
    list(map(os.kill, reversed(both), [signal.SIGKILL] * 2))
    wait_for("the mount to die", lambda: not any(map(is_running, both)), pause=0.001)


def mount_stats(path):
    """What `ebb stats --json` shows for the mount of a path. This starts no process."""
    return json.loads(os.getxattr(path, "system.ebb.stats"))


def calls_begun(path, name):
    """How many FUSE calls of a kind the mount of a path has begun."""
    return mount_stats(path)["calls"].get(name, {}).get("count", 0)


def waits_for_mount(process):
    """Whether a program waits for the reply to a request of FUSE."""
    place = Path(f"/proc/{process.pid}/wchan").read_text()
    return "request_wait" in place or "fuse_" in place


# -- markers of tests, which run.py reads ----------------------------------


def slow(test):
    """Puts a test into the long form. It is for tests that take more than about 5 s of processor
    time, that repeat another test in another way, or that work only if the machine keeps up with a
    clock. Each feature keeps a test in the short form, and each kind of fault one in core.py."""
    test.slow = True
    return test


def large(test):
    """Puts a test into the large form, `scripts/test large`. It is for counts at full size, which
    need a release build, and the machine for themselves."""
    test.large = True
    return alone(test)


def alone(test):
    """No other test runs beside this one, because it measures, or uses all processors."""
    test.alone = True
    return test


# -- checks of time, which only the long form makes -------------------------

IS_SHORT_FORM = False  # set by run.py
# Whether the running test has called `check_time` or `time_limit`.
has_timed_checks = False


def also_timed(test):
    """Has run.py run a test of the short form a second time, in the long form. Only that run
    enforces the test's `check_time` and `time_limit`."""
    test.also_timed = True
    return test


def check_time(condition, message):
    """A `check` that a slow machine can fail. The short form leaves it out: see `also_timed`."""
    global has_timed_checks
    has_timed_checks = True
    check(condition or IS_SHORT_FORM, message)


def time_limit(seconds):
    """The limit of a wait, if that limit is part of what the test checks. In the short form the
    wait may take `HANG_SECONDS`: see `also_timed`."""
    global has_timed_checks
    has_timed_checks = True
    return max(seconds, HANG_SECONDS) if IS_SHORT_FORM else seconds


# -- second runs, in delegated directories ---------------------------------

IS_DELEGATED_RUN = False  # set by run.py
# The subdirectory in which a `DelegationHolder` works. Its key comes last: a LIST that begins there
# shows no neighbour.
BUSY = "~busy"
holders = []


def also_delegated(test):
    """Has run.py run a test a second time, in which each `directory` is delegated to its mount."""
    test.also_delegated = True
    return test


def directory(path):
    """Makes a directory on a mount. In a second run it is delegated when this returns."""
    path.mkdir(parents=True)
    if IS_DELEGATED_RUN:
        (path / BUSY).mkdir()
        holders.append(DelegationHolder(path))
        expect_delegated(path)
    return path


def is_delegated(path):
    return os.getxattr(path, "system.ebb.delegated") == b"1"


def expect_delegated(path):
    """In a second run, waits until a `directory` is delegated. After a call of another client
    there, that takes 10 s."""
    if IS_DELEGATED_RUN:
        wait_for(f"the delegation of {path.name}", lambda: is_delegated(path), pause=0.01)


def names_in(path):
    """The names in a `directory`, without those of its `DelegationHolder`."""
    return sorted(name for name in os.listdir(path) if not name.startswith(BUSY))


class DelegationHolder(threading.Thread):
    """Keeps a directory delegated by changes below it. If the mount has lost the delegation,
    changes in the directory itself bring it back."""

    def __init__(self, path):
        super().__init__(daemon=True)
        self.path, self.stop_asked = path, threading.Event()
        self.start()

    def run(self):
        while not self.stop_asked.wait(0.04):
            # A test may kill the mount, or take its rights.
            with contextlib.suppress(OSError):
                scratch = self.path / (f"{BUSY}/x" if is_delegated(self.path) else f"{BUSY}-x")
                scratch.mkdir(exist_ok=True)
                scratch.rmdir()


def stop_holders(below):
    for holder in holders:
        if holder.path.is_relative_to(below):
            holder.stop_asked.set()
            holder.join(10)


class Cluster:
    """A local cluster in a directory of its own."""

    run = staticmethod(subprocess.run)

    def __init__(self, directory, **up):
        self.dir = Path(directory)
        self.up_options = up
        self.mounts = []
        self.extra_env = {}
        self.runs_final_fsck = True
        self.s3 = None
        self.program = None  # another executable than the one under test

    # -- commands ----------------------------------------------------------
    def env(self):
        env = dict(os.environ, EBB_DIR=str(self.dir), **self.extra_env)
        for name in ("EBB_CLUSTER", "EBB_TOKEN", "EBB_TOKEN_FILE"):
            env.pop(name, None)
        return env

    def ebb(self, *args, ok=True, timeout=300, inside=()):
        p = self.run(
            [*inside, self.program or EBB, *map(str, args)],
            env=self.env(),
            text=True,
            timeout=timeout,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        if ok and p.returncode != 0:
            raise Failure(
                f"ebb {' '.join(map(str, args))}: exit {p.returncode}: {p.stderr.strip()}\n{p.stdout[-2000:]}{self.logs()}"
            )
        return p

    def use_s3(self, kind, **more):
        """Starts an S3 server outside of the cluster, and makes it the cluster's: see
        buckets.py."""
        import buckets

        kind = os.environ.get("EBB_E2E_S3", "ebb") if kind == "any" else kind
        its_own = {name: v for name, v in self.extra_env.items() if name.startswith("MINIO_")}
        self.s3 = buckets.S3(kind, self.dir.parent / "far-s3", os.environ | its_own, **more)
        self.extra_env |= self.s3.env
        self.up_options = self.s3.options | self.up_options

    def up(self, inside=(), ok=True, **more):
        shards = (
            {"meta_shards": int(os.environ["EBB_E2E_META_SHARDS"])}
            if "EBB_E2E_META_SHARDS" in os.environ
            else {}
        )
        options = {
            "nodes": 2,
            "size": "512MiB",
            "flush_after_ms": 600000,
            **shards,
            **self.up_options,
        }
        if (self.dir / "cluster.toml").exists():
            # The cluster keeps the number of nodes that it had.
            del options["nodes"]
        options |= more
        args, tuning = [], self.dir.parent / "tuning.toml"
        with open(tuning, "w") as file:
            for name, value in options.items():
                if name in (
                    "nodes",
                    "size",
                    "meta",
                    "replicas",
                    "bucket",
                    "s3_endpoint",
                    "address",
                    "steal_bucket",
                    "trust_users",
                    "read_only",
                    "at",
                    "sse",
                    "sse_kms_key_id",
                    "storage_class",
                    "uid",
                    "gid",
                    "file_mode",
                    "dir_mode",
                ):
                    args += [
                        f"--{name.replace('_', '-')}",
                        *([] if value is True else [str(value)]),
                    ]
                else:
                    print(f"{name} = {json.dumps(value)}", file=file)
        return self.ebb("up", "--detach", "--config", tuning, *args, inside=inside, ok=ok)

    def remove_local_user_table(self):
        """Makes the next cluster take its users from the bucket, as one on another machine does."""
        for path in self.dir.glob("users-*"):
            path.unlink()

    def forget_all_but_the_bucket(self, **up):
        """Deletes everything except the bucket, after a flush. The cluster begins again from
        there."""
        self.down()
        for entry in self.dir.iterdir():
            if entry.name != "s3":
                shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        self.up(**up)

    def down(self, *args, **kw):
        self.umount_all()
        controller = self.pid("controller")
        said = self.ebb("down", *args, **kw)
        check(
            said.returncode != 0 or not is_running(controller),
            "`ebb down` returned before the controller has ended",
        )
        return said

    def down_after_kills(self):
        """A killed leader may leave a request that S3 could still apply, and `ebb down` waits until
        it has expired (R32). If all files are stored, the test goes on without that wait."""
        said = self.down(ok=False)
        if said.returncode != 0:
            reasons = [line for line in said.stderr.splitlines() if line.startswith("  ")]
            check(reasons and all("its signature expires" in why for why in reasons), said.stderr)
            check(self.status()["dirty_inodes"] == 0, f"a file is not stored: {said.stderr}")
            self.down("--abandon")

    def status(self):
        return json.loads(self.ebb("status", "--json").stdout)

    def settle(self, *mounts):
        """Returns a status that includes each call that has returned so far.

        1. Each mount sends its queue, and the leader applies it. Name the mounts if some of the
           cluster's are paused or dead.
        2. The leader gets two more heartbeats from each data node that is not cut off. The first
           may have been under way, and so have old counters.

        It doesn't wait for work in the background, such as flushes, deletes in S3, and moves of
        groups. Use `ebb flush --wait` for these, or `wait_for` with the effect.
        """
        for mount in mounts or self.mounts:
            fd = os.open(mount, os.O_RDONLY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)
        self.status_after_a_heartbeat()
        return self.status_after_a_heartbeat()

    def status_after_a_heartbeat(self):
        """The first status for which each node's last heartbeat has arrived during this call."""
        begun = time.monotonic()

        def new_status():
            waited_ms, status = (time.monotonic() - begun) * 1000, self.status()
            cut_off = {node["node"] for node in status["cut_off"]}
            ages = [n["heartbeat_age_ms"] for n in status["nodes"] if n["node"] not in cut_off]
            return all(age is not None and age + 1 <= waited_ms for age in ages) and status

        return wait_for("a heartbeat of each node", new_status, pause=0.1)

    def warnings(self):
        """The warnings of `ebb status`, except the lasting ones about the S3 server and about a
        single voter, and those about a slow disk: other tests share it."""
        usual = ("the S3 server lacks", "there is only one metadata server", "is slow: ")
        return [w for w in self.status()["warnings"] if not any(text in w for text in usual)]

    def mount(self, name="mnt", *args, inside=()):
        path = self.dir.parent / name
        path.mkdir(exist_ok=True)
        self.ebb("mount", *args, path, inside=inside)
        self.mounts.append(path)
        return path

    def umount(self, path):
        stop_holders(path)
        self.ebb("umount", path)
        self.mounts.remove(path)

    def umount_all(self):
        for path in list(self.mounts):
            self.umount(path)

    # -- processes ---------------------------------------------------------
    def pid(self, name):
        if name == "s3" and self.s3:
            return self.s3.process.pid
        try:
            return int((self.dir / "run" / f"{name}.pid").read_text().split()[0])
        except (FileNotFoundError, IndexError, ValueError):
            return None

    def servers(self):
        nodes = sorted(p.name for p in (self.dir / "nodes").glob("node-*"))
        s3 = ["s3"] if (self.dir / "run" / "s3.pid").exists() else []
        voters = sorted(p.stem for p in (self.dir / "run").glob("meta*.pid"))
        return [*nodes, *voters, *s3]

    def kill9(self, name):
        pid = self.pid(name)
        check(pid, f"{name} has no pid")
        os.kill(pid, signal.SIGKILL)
        wait_for(f"{name} to die", lambda: not is_running(pid), pause=0.001)
        return pid

    def logs(self, lines=8):
        text = []
        for log in sorted((self.dir / "log").glob("*.log")):
            told = [t for t in log.read_text(errors="replace").splitlines() if " INFO " not in t]
            if told:
                text += [f"--- {log.name}", *told[-lines:]]
        return "\n".join(text)

    # -- the bucket, by a foreign tool --------------------------------------
    def s3_env(self):
        env = dict(os.environ)
        env.update(json.loads(self.ebb("env", "--bucket", "--json").stdout))
        env.update(self.s3.env if self.s3 else {})
        return env

    def s5cmd(self, *args, ok=True, data=None):
        p = subprocess.run(
            ["s5cmd", *map(str, args)],
            env={**self.s3_env(), **self.extra_env},
            text=True,
            input=data,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            timeout=120,
        )
        if ok and p.returncode != 0:
            raise Failure(f"s5cmd {' '.join(map(str, args))}: {p.stderr.strip()}")
        return p

    def bucket_sizes(self, bucket="ebb"):
        """key -> size, without directory markers and the reserved prefix."""
        out = self.s5cmd("--json", "ls", f"s3://{bucket}/*", ok=False).stdout
        sizes = {}
        for line in out.splitlines():
            o = json.loads(line)
            key = o["key"].split(f"s3://{bucket}/", 1)[1]
            if o.get("type") == "directory" or key.endswith("/") or key.startswith(".ebb/"):
                continue
            sizes[key] = o.get("size", 0)
        return sizes

    # -- the end -------------------------------------------------------------
    def check_sound(self):
        """After each test, the namespace of a cluster that still serves must be sound, and nodes
        must have no data that it doesn't know."""
        if self.runs_final_fsck and is_running(self.pid("controller")):
            p = self.ebb("--json", "fsck", ok=False)
            said = json.loads(p.stdout) if p.stdout.startswith("{") else {"error": p.stderr}
            sound = p.returncode == 0 or "no metadata server" in p.stderr
            check(
                sound, f"the namespace is not sound: {json.dumps(said, indent=1)[:3000]} {p.stderr}"
            )

    def destroy(self):
        """Kills everything at once, the mounts' daemons first: calls that wait for servers end with
        them."""
        kill_all("EBB_DIR", self.dir)
        for path in list(self.mounts):
            subprocess.run(["umount", "-l", str(path)], stderr=subprocess.DEVNULL)
        self.mounts.clear()
        free_memory(self.dir)


def free_memory(directory):
    """Removes what a cluster's memory nodes have on tmpfs."""
    for link in Path(directory).glob("nodes/memory-*"):
        shutil.rmtree(link.resolve(), ignore_errors=True)


@contextlib.contextmanager
def cluster(start=True, kind=Cluster, s3=None, within=None, **up):
    """A cluster in a new directory on a real disk. It is removed afterwards. `s3` names an S3
    server of buckets.py; without it, `run.py` decides whether the cluster starts its own."""
    within = within or os.environ.get("EBB_E2E_DIR", "/var/tmp")
    base = Path(tempfile.mkdtemp(prefix="ebb-e2e-", dir=within))
    c = kind(base / "cluster", **up)
    try:
        if s3 or (start and "EBB_E2E_S3_ALWAYS" in os.environ and "bucket" not in up):
            c.use_s3(s3 or "any")
        if start:
            c.up()
        yield c
        stop_holders(base)
        c.check_sound()
    except BaseException as e:
        print(f"{e or type(e).__name__}\n{c.logs(12)}", flush=True)
        if keep := os.environ.get("EBB_KEEP"):
            for name in ("meta", "log"):
                shutil.copytree(c.dir / name, Path(keep) / f"{base.name}-{name}")
        raise
    finally:
        c.destroy()
        if c.s3:
            c.s3.process.kill()
            c.s3.process.wait()
        shutil.rmtree(base, ignore_errors=True)


def processes(name, value):
    """Processes with this value in their environment, even if they were detached."""
    found, want = [], f"{name}={value}".encode()
    for entry in os.listdir("/proc"):
        with contextlib.suppress(OSError):
            if entry.isdigit() and want in Path(f"/proc/{entry}/environ").read_bytes().split(b"\0"):
                found.append(int(entry))
    return found


def kill_all(name, value):
    """Kills these processes, and those that they start meanwhile."""
    for _ in range(200):
        left = processes(name, value)
        if not left:
            return
        for pid in left:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)  # The pause between two polls.


class Sandbox:
    """The directory of one test. Each process that the test starts has its path in the environment,
    so that the process can be found and ended."""

    def __init__(self):
        self.base = tempfile.mkdtemp(
            prefix="ebb-e2e-", dir=os.environ.get("EBB_E2E_DIR", "/var/tmp")
        )
        # A test may open its own directory to another user.
        os.chmod(self.base, 0o711)
        self.env = {"EBB_E2E_DIR": self.base}

    def describe(self, to):
        """Prints where each thread of each process waits, with its kernel stack, and the end of
        each log."""
        time.sleep(1)  # Processes that were asked for their stacks need a moment.
        for pid in processes("EBB_E2E_DIR", self.base):
            with contextlib.suppress(OSError):
                print(
                    f"--- process {pid}:",
                    Path(f"/proc/{pid}/cmdline")
                    .read_bytes()
                    .replace(b"\0", b" ")
                    .decode(errors="replace")[:200],
                    file=to,
                )
            for task in sorted(Path(f"/proc/{pid}/task").glob("*")):
                with contextlib.suppress(OSError):
                    stack = [
                        line.split("]", 1)[-1].strip()
                        for line in (task / "stack").read_text().splitlines()
                    ]
                    print(
                        f"    {(task / 'comm').read_text().strip()} {(task / 'stat').read_text().rsplit(')', 1)[1].split()[0]}: {' < '.join(stack[:6])}",
                        file=to,
                    )
        for log in sorted(Path(self.base).glob("*/cluster/log/*.log")):
            print(
                f"--- {log.name}",
                *log.read_text(errors="replace").splitlines()[-12:],
                sep="\n",
                file=to,
            )
        to.flush()

    def sweep(self):
        """Ends all remaining processes. When a mount's daemon ends, its calls end, too."""
        kill_all("EBB_E2E_DIR", self.base)
        for line in reversed(Path("/proc/mounts").read_text().splitlines()):
            point = line.split()[1].replace("\\040", " ")
            if point.startswith(self.base + "/"):
                subprocess.run(["umount", "-l", point], stderr=subprocess.DEVNULL)
        for directory in Path(self.base).glob("*/cluster"):
            free_memory(directory)
        shutil.rmtree(self.base, ignore_errors=True)
        shutil.rmtree(f"{BYTECODE_DIR}/{self.base}", ignore_errors=True)


# -- trees -----------------------------------------------------------------


def make_tree(root, files, seed):
    """A tree like one of source files: many small files, some large ones, links, odd names, modes,
    times."""
    rng = random.Random(seed)
    root = Path(root)
    root.mkdir(parents=True)
    dirs = [root]
    for i in range(max(4, files // 25)):
        parent = rng.choice(dirs)
        d = parent / rng.choice([f"dir{i}", f"with space {i}", f"ünïcode-{i}", f"d.{i}"])
        d.mkdir(exist_ok=True)
        dirs.append(d)
    for i in range(files):
        path = rng.choice(dirs) / f"f{i}{rng.choice(['', '.rs', '.txt', ' copy', '+x', '%41'])}"
        size = rng.choice([0, 1, 100, 4095, 4096, 4097, rng.randrange(20_000)])
        if i % 500 == 7:
            size = rng.randrange(1 << 20, 6 << 20)
        path.write_bytes(rng.randbytes(size))
        os.chmod(path, rng.choice([0o644, 0o600, 0o755, 0o444]))
        if i % 50 == 3:
            os.symlink(f"../{path.name}", path.parent / f"link{i}")
        when = rng.randrange(1_000_000_000, 1_700_000_000) * 10**9 + rng.randrange(10**9)
        os.utime(path, ns=(when, when))
    # Special files as in /dev and /run. The device numbers are the largest possible ones.
    for name, kind, device in (
        ("fifo", stat.S_IFIFO, 0),
        ("socket", stat.S_IFSOCK, 0),
        ("char", stat.S_IFCHR, os.makedev(4095, 1048575)),
        ("block", stat.S_IFBLK, os.makedev(8, 300)),
    ):
        os.mknod(dirs[-1] / name, 0o640 | kind, device)
    for d in reversed(dirs):
        when = rng.randrange(1_000_000_000, 1_700_000_000) * 10**9
        os.utime(d, ns=(when, when))
    return root


def digest(root, attributes=True):
    """Relative path -> everything that must survive."""
    root = Path(root)
    seen = {}
    for path in sorted(root.rglob("*")):
        st = path.lstat()
        if path.is_symlink():
            what = ("link", os.readlink(path))
        elif path.is_dir():
            what = ("dir",)
        elif not path.is_file():
            device = f"{os.major(st.st_rdev)}:{os.minor(st.st_rdev)}" if st.st_rdev else ""
            what = ("special", device, stat.S_IFMT(st.st_mode))
        else:
            what = ("file", st.st_size, hashlib.sha256(path.read_bytes()).hexdigest())
        if attributes and not path.is_symlink():
            what += (oct(st.st_mode), st.st_uid, st.st_gid, st.st_mtime_ns)
        seen[str(path.relative_to(root))] = what
    return seen


def same(a, b, what):
    if a == b:
        return
    lost = sorted(a.keys() - b.keys())[:5]
    extra = sorted(b.keys() - a.keys())[:5]
    differ = [(k, a[k], b[k]) for k in sorted(a.keys() & b.keys()) if a[k] != b[k]][:5]
    raise Failure(f"{what}: missing {lost}, extra {extra}, different {differ}")


def free_port():
    """A port below those that connections get, reserved for a minute against other tests and
    `ebb up`. `reserve` in client/cli/src/cluster/ports.rs says how. Its server must set
    SO_REUSEADDR, as those of Rust, Go and Python do."""
    while True:
        port = random.randrange(20_000, 32_000)
        with socket.socket() as s, contextlib.suppress(OSError):
            s.bind(("127.0.0.1", port))
            s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            s.listen()
            with socket.create_connection(("127.0.0.1", port)):
                s.accept()[0].close()
            return port
