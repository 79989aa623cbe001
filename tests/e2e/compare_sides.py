"""The file systems that scripts/compare measures. Each is called a side.

A side lives for one workload, with servers and a bucket of its own. Then its processes are killed,
so no workload pays for another one's uploads. Only child processes use a side's files: a mount that
hangs must not hold the script.

A file system has a side with its defaults, and sides with its best settings, whose cache is on the
local disk or in memory. The tables compare only sides of one such group.
"""

import collections
import concurrent.futures
import contextlib
import functools
import importlib.metadata
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

import cloud
import harness
from compare_s3 import CHEAP, CheapS3
from small_files import synced_writes

REQUESTS = "leader_queries", "leader_changes", "node_reads", "node_writes"
DEFAULTS, DISK, MEMORY = "defaults", "disk", "memory"
# The seconds between two polls for something that a row's time includes.
POLL_SECONDS = 0.01
EXIT_SECONDS_MAX = 5
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
# The kind of a process, by a word of its command line. All others are "servers".
KINDS = dict.fromkeys(["mount", "geesefs", "mount-s3", "gateway"], "mount")
KINDS |= {"meta": "meta", "redis-server": "meta", "data": "nodes"}


def kill_group(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def shell(command, directory, seconds):
    """Returns the output of a command. A command that passes its time limit is killed, but not
    waited for: a call on a mount that hangs ends only with the mount."""
    process = subprocess.Popen(
        ["sh", "-ec", f"cd {shlex.quote(str(directory))}; {command}"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        output, errors = process.communicate(timeout=seconds)
    except BaseException:
        kill_group(process)
        raise
    harness.check(process.returncode == 0, f"`{command}` failed: {(output + errors)[-600:]}")
    return output


def link_tree(source, target):
    shutil.copytree(source, target, copy_function=os.link, dirs_exist_ok=True)


def files_below(directory):
    return sorted(path for path in directory.rglob("*") if path.is_file())


def idle_seconds():
    """The time for which the machine's processors had nothing to do, or waited for a disk."""
    _, _, _, _, idle, iowait, *_ = Path("/proc/stat").read_text().split()
    return (int(idle) + int(iowait)) / TICKS_PER_SECOND


def used_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND


def kind_of_process(pid: int) -> str:
    # JuiceFS joins its arguments with spaces.
    words = re.split("[\0 ]", Path(f"/proc/{pid}/cmdline").read_text())
    return next((KINDS[word] for word in words if word in KINDS), "servers")


class Side(contextlib.ExitStack):
    """A file system. `start` starts its S3 server. Then `begin_empty` or `begin_with_data` makes
    it ready for mounts. The end of a `with` block kills all its processes."""

    # The programs that must be on the PATH, and the modules that Python must have.
    needs = modules = ()
    # Its ways in: see compare_ways.py.
    ways = ("mount",)
    version_command = None
    # Where the data is: after close and rename, and after fsync.
    durability = "", ""
    # Where a side with its defaults finds data again, which the kernel has dropped.
    default_source = ""
    # The options of its mounts, other than addresses and directories.
    options = ""
    s3 = "minio"
    # The name of the directory, among the inputs, with the objects of a data set in its format.
    objects = "objects"

    def __init__(self, limit_seconds, file_mib, group=DEFAULTS):
        super().__init__()
        self.limit_seconds, self.space_mib = limit_seconds, 2 * file_mib + 1024
        self.group = group
        # The path of each mount, by its name.
        self.mounts = {}
        # The kind and the processor seconds of each process, also if it has ended since.
        self.last_usage = {}

    def version(self):
        if self.version_command:
            said = shell(f"{self.version_command} 2>&1", "/", self.limit_seconds)
            return next(iter(re.findall(r"\d+\.\d[\d.]*", said)), None)

    @property
    def source(self):
        sources = {DISK: "the local disk", MEMORY: "RAM (tmpfs)"}
        return sources.get(self.group, self.default_source)

    def suits(self, workload):
        """Whether a workload says something about this side. An fsync to RAM doesn't."""
        return workload.reads or self.group != MEMORY

    def can_run(self, ways: tuple[str, ...], s3: str | None) -> bool:
        """The cheap S3 is only for sides that show a bucket's objects as they are."""
        has_way = not set(self.ways).isdisjoint(ways)
        return has_way and (s3 != CHEAP or self.objects == Side.objects)

    def start(self, **options):
        if self.group == MEMORY:
            memory = tempfile.TemporaryDirectory(prefix="ebb-compare-", dir="/dev/shm")
            self.local = Path(self.enter_context(memory))
        s3 = None if self.s3 == CHEAP else self.s3
        self.c = self.enter_context(harness.cluster(start=False, s3=s3, **options))
        self.c.runs_final_fsck, self.base = False, self.c.dir.parent
        if self.group != MEMORY:
            self.local = self.base / "local"
            self.local.mkdir()
        if self.s3 == CHEAP:
            self.c.s3 = CheapS3()
            self.c.extra_env |= self.c.s3.env
            self.c.up_options |= self.c.s3.options
        elif self.s3:
            self.callback(self.c.s3.front.close)

    @property
    def s3_url(self) -> str:
        return self.c.s3.url if self.s3 == CHEAP else self.c.s3.front.url

    def environment(self) -> dict[str, str]:
        """The variables with which a program finds this side without a mount."""
        return self.c.env()

    def begin_empty(self):
        pass

    # -- mounts --------------------------------------------------------------

    def start_mount(self, name, cache, warm):
        """Returns the path of a new mount. If it can, the mount fetches the directory `warm` in
        the background."""
        raise NotImplementedError

    def stop_mount(self, path):
        raise NotImplementedError

    def mount(self, name="first", warm=None):
        """Returns the path of a mount. A new one finds the cache of the last one of its name."""
        if name not in self.mounts:
            cache = self.local / name
            cache.mkdir(exist_ok=True)
            self.mounts[name] = self.start_mount(name, cache, warm)
        return self.mounts[name]

    def unmount(self):
        self.stop_mount(self.mounts.pop("first"))

    @property
    def dir(self):
        return self.mount()

    def run(self, command):
        return shell(command, self.dir, self.limit_seconds)

    def flush(self):
        """Waits until the bucket has all data."""

    def fill_cache(self, path):
        self.run(f"cat {path} >/dev/null")

    def drop_local_pages(self):
        """Has the kernel drop its pages of this side's files on the local disk, and no others."""
        shell("sync -f .", self.local, self.limit_seconds)
        for path in files_below(self.local):
            with contextlib.suppress(FileNotFoundError), open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    # -- data sets -----------------------------------------------------------

    @property
    def bucket_dir(self):
        return self.c.s3.dir / "data" / self.c.s3.bucket

    def save_objects(self, inputs):
        """Stores `inputs/data`, and keeps MinIO's files of it. So a turn needs no upload."""
        self.c.s3.front.ms = 0
        self.upload(inputs)
        link_tree(self.bucket_dir, inputs / "incomplete")
        (inputs / "incomplete").rename(inputs / self.objects)

    def upload(self, inputs):
        def put(path):
            self.c.s3.boto.upload_file(path, self.c.s3.bucket, str(path.relative_to(inputs)))

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            list(pool.map(put, files_below(inputs / "data")))

    def copy_through_mount(self, inputs):
        self.begin_empty()
        self.run(f"cp -r {shlex.quote(str(inputs))}/data .")
        self.flush()
        self.unmount()

    def restore_objects(self, inputs):
        link_tree(inputs / self.objects, self.bucket_dir)
        # S3 should not wait for this machine's disk.
        shell("find . -type f -exec cat {} + >/dev/null", self.bucket_dir, self.limit_seconds)

    def begin_with_data(self, inputs):
        """Gives the side a directory `data`, which no cache has. Nothing is mounted."""
        if self.objects:
            self.restore_objects(inputs)
            self.begin_empty()
        else:
            self.copy_through_mount(inputs)

    # -- counts --------------------------------------------------------------

    def requests(self, mount):
        """The counters of a mount, by their names."""
        return {}

    def usage(self):
        """The clock, the requests to S3, and the processor seconds of each kind of process."""
        for pid in harness.processes("EBB_DIR", self.c.dir):
            with contextlib.suppress(OSError):
                self.last_usage[pid] = f"cpu.{kind_of_process(pid)}", used_seconds(pid)
        used = collections.Counter()
        for kind, seconds in self.last_usage.values():
            used[kind] += seconds
        if self.s3 == CHEAP:
            used.update(self.c.s3.counts())
            used["cpu.s3"] = used_seconds(self.c.s3.process.pid)
        elif self.s3:
            used["s3_requests"] = len(self.c.s3.front.requests)
            # The front runs in this process.
            used["cpu.s3"] = used_seconds(self.c.s3.process.pid) + time.process_time()
        used["seconds"] = time.monotonic()
        used["cpu.machine"] = used["seconds"] * os.cpu_count() - idle_seconds()
        return used

    def take_peaks(self) -> dict[str, int]:
        """The peaks since the last call: resident memory by kind of process, and S3's requests in
        flight. The memory of a kind is the sum of its processes' peaks."""
        peaks = collections.Counter(self.c.s3.take_peaks() if self.s3 == CHEAP else {})
        for pid in harness.processes("EBB_DIR", self.c.dir):
            with contextlib.suppress(OSError):
                if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
                    peaks[f"peak_kib.{kind_of_process(pid)}"] += int(found[1])
                Path(f"/proc/{pid}/clear_refs").write_text("5")
        return peaks


class Local(Side):
    """The local disk, or tmpfs."""

    role, s3, objects = "local", None, None

    @property
    def durability(self):
        synced = "the same" if self.group == MEMORY else "on this machine's disk"
        return "in this machine's memory", synced

    def suits(self, workload):
        return True

    def start_mount(self, name, cache, warm):
        return self.local

    def stop_mount(self, path):
        pass

    def begin_with_data(self, inputs):
        copy = shutil.copytree if self.group == MEMORY else link_tree
        copy(inputs / "data", self.local / "data")


class Peer(Side):
    role = "peer"
    default_options = best_options = ""

    def __init__(self, *sizes, **more):
        super().__init__(*sizes, **more)
        best = "" if self.group == DEFAULTS else self.best_options
        self.options = f"{self.default_options} {best}".strip()
        # The process of each mount, by its path.
        self.processes = {}

    def spawn(self, command):
        with open(self.base / f"{command[0]}.log", "a") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            # Mountpoint would ask for the type of its machine.
            env = self.c.env() | {"AWS_EC2_METADATA_DISABLED": "true"}
            process = subprocess.Popen(command, env=env, start_new_session=True, **streams)
        self.callback(kill_group, process)
        return process

    def serve(self, command, is_ready):
        process, log = self.spawn(command), self.base / f"{command[0]}.log"

        def has_started():
            harness.check(process.poll() is None, log.read_text()[-600:])
            return is_ready()

        harness.wait_for(command[0], has_started, self.limit_seconds, POLL_SECONDS)
        return process

    def start_mount(self, name, cache, warm):
        path = self.base / name
        path.mkdir(exist_ok=True)
        self.c.mounts.append(path)

        def is_mounted():
            with open("/proc/mounts") as mounts:
                return f" {path.resolve()} " in mounts.read()

        self.processes[path] = self.serve(self.mount_command(path, cache), is_mounted)
        return path

    def stop_mount(self, path):
        shell(f"umount -l {shlex.quote(str(path))}", "/", self.limit_seconds)
        self.c.mounts.remove(path)
        process = self.processes.pop(path)
        # It goes on if another mount namespace has a copy of the mount.
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_SECONDS_MAX)
        kill_group(process)


class JuiceFS(Peer):
    needs, version_command = ("juicefs", "redis-server"), "juicefs version"
    default_source, objects = "the local disk", "objects-of-juicefs"
    # By default JuiceFS stops caching on a disk that is nine tenths full.
    default_options = "--free-space-ratio=0.01 --backup-meta=0 --no-usage-report"
    best_options = (
        "--writeback --buffer-size=1024 --max-uploads=50 --verify-cache-checksum=none"
        " --attr-cache=60 --entry-cache=60 --dir-entry-cache=60 --open-cache=60"
    )

    @property
    def durability(self):
        names = "names on Redis' disk within about 1 s"
        if self.group == DEFAULTS:
            return f"data in S3; {names}", "the same"
        closed = f"data in this machine's cache directory; {names}"
        return closed, "the same: `--writeback` doesn't wait for S3"

    def start(self):
        super().start()
        port, log = harness.free_port(), self.base / "redis-server.log"
        # Its title would overwrite the environment, by which `usage` finds it.
        redis = f"redis-server --bind 127.0.0.1 --port {port} --appendonly yes --set-proc-title no"
        redis = [*redis.split(), "--appendfsync", "everysec", "--save", "", "--dir", self.base]
        self.serve(redis, lambda: "Ready to accept" in log.read_text())
        self.url, s3 = f"redis://127.0.0.1:{port}/0", self.c.s3
        key = "--access-key {AWS_ACCESS_KEY_ID} --secret-key {AWS_SECRET_ACCESS_KEY}"
        self.bucket_options = f"--bucket {s3.front.url}/{s3.bucket} {key.format(**s3.env)}"

    def juicefs(self, arguments, directory="/"):
        shell(f"juicefs {arguments}", directory, self.limit_seconds)

    def upload(self, inputs):
        self.copy_through_mount(inputs)
        self.juicefs(f"dump {self.url} juicefs.json", inputs)

    def begin_empty(self):
        options = f"--storage minio {self.bucket_options} --trash-days 0"
        self.juicefs(f"format {options} {self.url} compare")

    def begin_with_data(self, inputs):
        self.restore_objects(inputs)
        self.juicefs(f"load {self.url} juicefs.json", inputs)
        self.juicefs(f"config {self.url} {self.bucket_options} --force")

    def start_mount(self, name, cache, warm):
        path = super().start_mount(name, cache, warm)
        if warm and self.group != DEFAULTS:
            self.spawn(["juicefs", "warmup", "--background", path / warm])
        return path

    def mount_command(self, path, cache):
        return ["juicefs", "mount", *self.options.split(), f"--cache-dir={cache}", self.url, path]

    def flush(self):
        def is_uploaded():
            return re.search(r"^juicefs_staging_blocks 0$", self.run("cat .stats"), re.M)

        harness.wait_for("JuiceFS' uploads", is_uploaded, self.limit_seconds)

    def fill_cache(self, path):
        # A read doesn't fill it, because the cache skips blocks while its disk is busy.
        self.run(f"juicefs warmup {path}")


class GeeseFS(Peer):
    """It reads from its own memory even with a cache directory. So it has no side for disks."""

    needs, version_command = ("geesefs",), "geesefs --version"
    durability = "in this machine's memory, until it is uploaded", "in S3"
    source = "RAM (the mount's own); a new mount reads from S3"
    # An fsync sometimes misses the end of an upload, and then sleeps until the timer for retries
    # wakes it. By default that takes 30 s.
    default_options = "--retry-interval=200ms"
    best_options = (
        "--memory-limit=4000 --max-flushers=32 --max-parallel-parts=32 --part-sizes=25"
        " --no-checksum"
    )

    def suits(self, workload):
        return True

    def mount_command(self, path, cache):
        options = f"--endpoint={self.s3_url} {self.options}"
        return ["geesefs", "-f", *options.split(), self.c.s3.bucket, path]

    def flush(self):
        # An fsync of a directory waits for all files below it.
        self.run("sync .")


class Rclone(Peer):
    needs, version_command, default_source = ("rclone",), "rclone version", "S3"
    best_options = (
        "--vfs-cache-mode=full --vfs-write-back=1s --transfers=16 --links --attr-timeout=60s"
        " --vfs-read-chunk-streams=16 --vfs-read-chunk-size=4M --vfs-fast-fingerprint"
        " --use-server-modtime --s3-upload-concurrency=8 --s3-disable-checksum --s3-no-head"
    )

    @property
    def durability(self):
        if self.group == DEFAULTS:
            return "in S3", "in this machine's memory, until the file is closed"
        return "in this machine's cache directory, until it is uploaded", "the same"

    def start(self):
        super().start()
        self.addresses = {}

    def mount_command(self, path, cache):
        self.addresses[path] = f"127.0.0.1:{harness.free_port()}"
        s3 = ["--s3-env-auth", "--s3-provider=Minio", f"--s3-endpoint={self.s3_url}"]
        options = [*self.options.split(), f"--cache-dir={cache}"]
        control = ["--rc", f"--rc-addr={self.addresses[path]}"]
        return ["rclone", "mount", f":s3:{self.c.s3.bucket}", path, *s3, *options, *control]

    def flush(self):
        def is_uploaded():
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            url = f"http://{self.addresses[self.dir]}/vfs/stats"
            with opener.open(url, b"", self.limit_seconds) as reply:
                cache = json.load(reply)["diskCache"]
            return cache["uploadsQueued"] + cache["uploadsInProgress"] == 0

        if self.group != DEFAULTS:
            harness.wait_for("rclone's uploads", is_uploaded, self.limit_seconds)


class Mountpoint(Peer):
    needs, version_command, default_source = ("mount-s3",), "mount-s3 --version", "S3"
    durability = "in S3", "in S3; no write can follow"
    best_options = "--metadata-ttl=indefinite --allow-delete --allow-overwrite"

    def mount_command(self, path, cache):
        options = f"--foreground --endpoint-url={self.s3_url} --force-path-style {self.options}"
        caching = [] if self.group == DEFAULTS else [f"--cache={cache}"]
        return ["mount-s3", *options.split(), *caching, self.c.s3.bucket, path]


class SeaweedFS(Peer):
    needs, version_command, s3, objects = ("weed",), "weed version", "seaweedfs", None
    durability = "on its own servers, not synced; there is no bucket", "the same"
    default_source = "its own servers, or the local disk"

    def mount_command(self, path, cache):
        options = dict(word.split("=") for word in self.c.s3.process.args if "=" in word)
        filer = f"127.0.0.1:{options['-filer.port']}.{options['-filer.port.grpc']}"
        return ["weed", "mount", f"-filer={filer}", f"-dir={path}", f"-cacheDir={cache}"]


class S5cmd(Peer):
    """It is no mount. It copies between the bucket and the local disk."""

    needs, version_command, default_source = ("s5cmd",), "s5cmd version", "S3"
    ways, durability = ("s3",), ("in S3", "")


class S3fs(Peer):
    """fsspec's `s3://`. It is no mount."""

    modules, default_source = ("s3fs",), "S3"
    ways, durability = ("fsspec",), ("in S3", "")

    def version(self) -> str:
        return importlib.metadata.version("s3fs")


class Ebbtide(Side):
    """A cluster with the defaults of `ebb up`, and mounts without options."""

    role, default_source = "ours", "the data nodes' disk"
    durability = "on the cluster's disks", "on the cluster's disks; in S3 later"
    ways = "mount", "cp", "python", "fsspec", "s3"
    # The command that runs a mount in its network namespace.
    inside = ()
    # With a size, the cluster has one data node.
    node_size = None

    def __init__(self, ebb, *sizes, **more):
        super().__init__(*sizes, **more)
        self.ebb = os.path.abspath(ebb)
        self.version_command = f"{shlex.quote(self.ebb)} --version"

    def start(self, **options):
        harness.EBB = self.ebb
        super().start(**options)

    def begin_empty(self):
        # `Cluster.up` would add the settings of the tests.
        up = self.c.up_options | ({"nodes": 1, "size": self.node_size} if self.node_size else {})
        self.c.ebb("up", "--detach", *(f"--{name.replace('_', '-')}={up[name]}" for name in up))

    def start_mount(self, name, cache, warm):
        return self.c.mount(name, inside=self.inside)

    def stop_mount(self, path):
        self.c.umount(path)

    def flush(self):
        if self.mounts:
            self.run("sync .")
        self.c.ebb("flush", "/", "--wait", timeout=self.limit_seconds)

    def environment(self) -> dict[str, str]:
        return self.c.env() | json.loads(self.c.ebb("env", "--json").stdout)

    def requests(self, mount):
        stats = json.loads(self.c.ebb("stats", mount, "--json", timeout=self.limit_seconds).stdout)
        counts = {kind: stats[kind]["count"] for kind in REQUESTS}
        # A node reports its syncs with each heartbeat, so the last ones may be missing.
        counts["synced_writes"] = synced_writes(self.c.status())
        for call, counters in stats["calls"].items():
            counts |= {f"calls.{call}": counters["count"], f"us.{call}": counters["total_us"]}
        return counts


class Queued(Ebbtide):
    """Ebbtide with `nowsync`, which only writes use."""

    options, ways = "nowsync", Side.ways
    durability = (
        "on the cluster's disks; within about 0.2 s for a new file of up to 1 MiB, for an append "
        "to it, and for a rename, which are queued if only this mount uses the directory",
        Ebbtide.durability[1],
    )

    def suits(self, workload):
        return not workload.reads

    def start_mount(self, name, cache, warm):
        return self.c.mount(name, "-o", self.options)


class Cached(Ebbtide):
    """Ebbtide with a local cache, which only reads use."""

    ways = Side.ways

    @property
    def options(self):
        return f"cache_size={self.space_mib}MiB"

    def suits(self, workload):
        return workload.reads

    def mount_options(self, cache, warm):
        return f"cache_dir={cache},{self.options}"

    def start_mount(self, name, cache, warm):
        return self.c.mount(name, "-o", self.mount_options(cache, warm))

    def fill_cache(self, path):
        self.c.ebb("warm", "--local", self.dir / path, timeout=self.limit_seconds)


class Passthrough(Cached):
    """The same with its best settings."""

    @property
    def options(self):
        return f"{super().options},passthrough"

    def mount_options(self, cache, warm):
        return super().mount_options(cache, warm) + (f",warm={warm}" if warm else "")


class OneNode(Ebbtide):
    """Ebbtide with one data node of a given size, for the workloads that fill half of 2 GiB."""

    def __init__(self, size, *more):
        super().__init__(*more)
        self.node_size = size

    def suits(self, workload):
        return workload.fills_node


class Near(Ebbtide):
    """Ebbtide with its own S3 server, which has no added latency."""

    s3 = objects = None

    @property
    def node_size(self):
        return f"{self.space_mib}MiB"

    def begin_with_data(self, inputs):
        super().begin_with_data(inputs)
        self.c.ebb("evict", "/")


class InCloud(Near):
    """Ebbtide with the disk and the network of cloud.py, each of which adds `ms`."""

    def __init__(self, ms, *more):
        super().__init__(*more)
        self.seconds = ms / 1000

    def start(self):
        base = self.enter_context(harness.cluster(start=False)).dir.parent
        disk = self.enter_context(cloud.disk(base, self.seconds))
        address, self.inside = self.enter_context(cloud.link(self.seconds))
        super().start(within=disk, address=address)


def in_group(group, kind):
    return functools.partial(kind, group=group)


# The name of each side on the command line, with its column's title and its class.
OURS = {
    "ebb": ("Ebbtide", Ebbtide),
    "ebb-nowsync": ("Ebbtide, nowsync", in_group(DISK, Queued)),
    "ebb-disk": ("Ebbtide, cache on disk", in_group(DISK, Cached)),
    "ebb-disk-best": ("Ebbtide, disk, passthrough and warm", in_group(DISK, Passthrough)),
    "ebb-memory": ("Ebbtide, cache in memory", in_group(MEMORY, Cached)),
    "ebb-memory-best": ("Ebbtide, memory, passthrough and warm", in_group(MEMORY, Passthrough)),
    "ebb-2g": ("Ebbtide, a node of 2 GiB", functools.partial(OneNode, "2GiB")),
    "ebb-8g": ("Ebbtide, a node of 8 GiB", functools.partial(OneNode, "8GiB")),
    "near": ("Ebbtide, S3 near", Near),
    "0ms": ("Ebbtide, +0 ms", functools.partial(InCloud, 0)),
    "2ms": ("Ebbtide, +2 ms", functools.partial(InCloud, 2)),
}
OTHERS = {
    "juicefs": ("JuiceFS", JuiceFS),
    "juicefs-disk": ("JuiceFS, disk", in_group(DISK, JuiceFS)),
    "juicefs-memory": ("JuiceFS, memory", in_group(MEMORY, JuiceFS)),
    "geesefs": ("GeeseFS", GeeseFS),
    "geesefs-memory": ("GeeseFS, memory", in_group(MEMORY, GeeseFS)),
    "rclone": ("rclone", Rclone),
    "rclone-disk": ("rclone, disk", in_group(DISK, Rclone)),
    "rclone-memory": ("rclone, memory", in_group(MEMORY, Rclone)),
    "mountpoint": ("Mountpoint", Mountpoint),
    "mountpoint-disk": ("Mountpoint, disk", in_group(DISK, Mountpoint)),
    "mountpoint-memory": ("Mountpoint, memory", in_group(MEMORY, Mountpoint)),
    "s5cmd": ("s5cmd", S5cmd),
    "s3fs": ("s3fs", S3fs),
    "seaweedfs": ("SeaweedFS", SeaweedFS),
    "disk": ("the local disk", in_group(DISK, Local)),
    "tmpfs": ("tmpfs", in_group(MEMORY, Local)),
}
# The sides that run only if `--sides` names them.
ON_REQUEST = "near", "0ms", "2ms", "seaweedfs"
