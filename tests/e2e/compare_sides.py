"""The file systems that scripts/compare measures. Each is called a side.

A side lives for one workload, with servers and a bucket of its own. Then its processes are killed,
so no workload pays for another one's uploads. Only child processes use a side's files: a mount that
hangs must not hold the script.
"""

import contextlib
import functools
import json
import os
import re
import shlex
import signal
import subprocess
import urllib.request

import cloud
import harness
from small_files import synced_writes

REQUESTS = "leader_queries", "leader_changes", "node_reads", "node_writes"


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


class Side(contextlib.ExitStack):
    """A file system. `start` starts its servers, and the end of a `with` block kills them."""

    # The programs that must be on the PATH.
    needs = ()
    version_command = None
    # Where the data is: after close and rename, and after fsync.
    durability = "", ""
    s3 = "minio"

    def __init__(self, limit_seconds, file_mib):
        super().__init__()
        self.limit_seconds, self.space_mib = limit_seconds, 2 * file_mib + 1024

    def version(self):
        if self.version_command:
            said = shell(f"{self.version_command} 2>&1", "/", self.limit_seconds)
            return next(iter(re.findall(r"\d+\.\d[\d.]*", said)), None)

    def start(self, **options):
        self.c = self.enter_context(harness.cluster(start=False, s3=self.s3, **options))
        self.c.runs_final_fsck, self.base = False, self.c.dir.parent
        if self.s3:
            self.callback(self.c.s3.front.close)

    def mount(self, name):
        """Returns the path of a new mount."""
        raise NotImplementedError

    @functools.cached_property
    def dir(self):
        return self.mount("first")

    @functools.cached_property
    def other(self):
        return self.mount("other")

    def run(self, command):
        return shell(command, self.dir, self.limit_seconds)

    def flush(self):
        """Waits until the bucket has all data."""

    def fill_cache(self, read_command):
        self.run(read_command)

    def counts(self, mount):
        """The counters of a mount, by their names."""
        return {}


class Disk(Side):
    role, s3 = "disk", None
    durability = "in this machine's memory", "on this machine's disk"

    def mount(self, name):
        return self.base


class Peer(Side):
    role = "peer"

    def serve(self, command, is_ready):
        log = self.base / f"{command[0]}.log"
        with open(log, "a") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            process = subprocess.Popen(command, env=self.c.env(), start_new_session=True, **streams)
        self.callback(kill_group, process)

        def has_started():
            harness.check(process.poll() is None, log.read_text()[-600:])
            return is_ready()

        harness.wait_for(command[0], has_started, self.limit_seconds)

    def mount(self, name):
        path, cache = self.base / name, self.base / f"{name}-cache"
        path.mkdir()
        cache.mkdir()
        self.c.mounts.append(path)

        def is_mounted():
            with open("/proc/mounts") as mounts:
                return f" {path.resolve()} " in mounts.read()

        self.serve(self.mount_command(path, cache), is_mounted)
        return path


class JuiceFS(Peer):
    needs, version_command = ("juicefs", "redis-server"), "juicefs version"
    durability = (
        "data in this machine's cache directory; names on Redis' disk within about 1 s",
        "the same: `--writeback` doesn't wait for S3",
    )

    def start(self):
        super().start()
        port, log = harness.free_port(), self.base / "redis-server.log"
        redis = f"redis-server --bind 127.0.0.1 --port {port} --appendonly yes"
        redis = [*redis.split(), "--appendfsync", "everysec", "--save", "", "--dir", self.base]
        self.serve(redis, lambda: "Ready to accept" in log.read_text())
        self.url, s3 = f"redis://127.0.0.1:{port}/0", self.c.s3
        options = f"--storage minio --bucket {s3.front.url}/{s3.bucket} --trash-days 0"
        key = "--access-key {AWS_ACCESS_KEY_ID} --secret-key {AWS_SECRET_ACCESS_KEY}"
        command = f"juicefs format {options} {key.format(**s3.env)} {self.url} compare"
        shell(command, self.base, self.limit_seconds)

    def mount_command(self, path, cache):
        # By default JuiceFS stops caching on a disk that is nine tenths full.
        options = "--writeback --free-space-ratio=0.01 --backup-meta=0 --no-usage-report"
        return ["juicefs", "mount", *options.split(), f"--cache-dir={cache}", self.url, path]

    def flush(self):
        def is_uploaded():
            return re.search(r"^juicefs_staging_blocks 0$", self.run("cat .stats"), re.M)

        harness.wait_for("JuiceFS' uploads", is_uploaded, self.limit_seconds)


class GeeseFS(Peer):
    needs, version_command = ("geesefs",), "geesefs --version"
    durability = "in this machine's memory, until it is uploaded", "in S3"

    def mount_command(self, path, cache):
        s3 = self.c.s3
        # An fsync sometimes misses the end of an upload, and then sleeps until the timer for
        # retries wakes it. By default that takes 30 s.
        options = [f"--endpoint={s3.front.url}", f"--cache={cache}", "--retry-interval=200ms"]
        return ["geesefs", "-f", *options, s3.bucket, path]

    def flush(self):
        # An fsync of a directory waits for all files below it.
        self.run("sync .")


class Rclone(Peer):
    needs, version_command = ("rclone",), "rclone version"
    durability = "in this machine's cache directory, until it is uploaded", "the same"

    def start(self):
        super().start()
        self.addresses = []

    def mount_command(self, path, cache):
        self.addresses.append(f"127.0.0.1:{harness.free_port()}")
        s3 = ["--s3-env-auth", "--s3-provider=Minio", f"--s3-endpoint={self.c.s3.front.url}"]
        caching = ["--vfs-cache-mode=full", f"--cache-dir={cache}", "--transfers=16", "--links"]
        control = ["--rc", f"--rc-addr={self.addresses[-1]}"]
        return ["rclone", "mount", f":s3:{self.c.s3.bucket}", path, *s3, *caching, *control]

    def flush(self):
        def is_uploaded():
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            url = f"http://{self.addresses[0]}/vfs/stats"
            with opener.open(url, b"", self.limit_seconds) as reply:
                cache = json.load(reply)["diskCache"]
            return cache["uploadsQueued"] + cache["uploadsInProgress"] == 0

        harness.wait_for("rclone's uploads", is_uploaded, self.limit_seconds)


class SeaweedFS(Peer):
    needs, version_command, s3 = ("weed",), "weed version", "seaweedfs"
    durability = "on its own servers, not synced; there is no bucket", "the same"

    def mount_command(self, path, cache):
        options = dict(word.split("=") for word in self.c.s3.process.args if "=" in word)
        filer = f"127.0.0.1:{options['-filer.port']}.{options['-filer.port.grpc']}"
        return ["weed", "mount", f"-filer={filer}", f"-dir={path}", f"-cacheDir={cache}"]


class Ebbtide(Side):
    role = "ours"
    durability = (
        "on the cluster's disks; within about 0.2 s for a new file of up to 1 MiB and for a "
        "rename, which are queued if only this mount uses the directory",
        "on the cluster's disks; in S3 later",
    )
    # The command that runs a mount in its network namespace.
    inside = ()

    def __init__(self, ebb, *more):
        super().__init__(*more)
        self.ebb = os.path.abspath(ebb)
        self.version_command = f"{shlex.quote(self.ebb)} --version"

    def start(self, **options):
        harness.EBB = self.ebb
        super().start(nodes=1, size=f"{self.space_mib}MiB", flush_after_ms=5000, **options)
        self.c.up()

    def mount(self, name):
        return self.c.mount(name, inside=self.inside)

    def flush(self):
        self.run("sync .")
        self.c.ebb("flush", "/", "--wait", timeout=self.limit_seconds)

    def stats(self, mount):
        return json.loads(self.c.ebb("stats", mount, "--json", timeout=self.limit_seconds).stdout)

    def counts(self, mount):
        stats = self.stats(mount)
        counts = {kind: stats[kind]["count"] for kind in REQUESTS}
        # A node reports its syncs with each heartbeat, so the last ones may be missing.
        counts["synced_writes"] = synced_writes(self.c.status())
        for call, counters in stats["calls"].items():
            counts |= {f"calls.{call}": counters["count"], f"us.{call}": counters["total_us"]}
        return counts


class Cached(Ebbtide):
    """Ebbtide with a local cache. Only the workloads that read run on it."""

    def mount(self, name):
        cache = self.base / f"{name}-cache"
        return self.c.mount(name, "-o", f"cache_dir={cache},cache_size={self.space_mib}MiB")

    def fill_cache(self, read_command):
        """The cache skips data while its disk is busy, so one read may not fill it."""

        def counter(name):
            return self.stats(self.dir)["local_cache"][name]

        def is_filled():
            misses = counter("misses")
            self.run(read_command)
            harness.wait_for("the cache's queue", lambda: counter("queued_bytes") == 0)
            return counter("misses") == misses

        harness.wait_for("a full cache", is_filled, self.limit_seconds)


class Near(Ebbtide):
    """Ebbtide with its own S3 server, which has no added latency."""

    s3 = None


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


# The name of each side on the command line, with its column's title and its class.
OURS = {
    "ebb": ("Ebbtide", Ebbtide),
    "cached": ("Ebbtide, local cache", Cached),
    "near": ("Ebbtide, S3 near", Near),
    "0ms": ("Ebbtide, +0 ms", functools.partial(InCloud, 0)),
    "2ms": ("Ebbtide, +2 ms", functools.partial(InCloud, 2)),
}
OTHERS = {
    "juicefs": ("JuiceFS", JuiceFS),
    "geesefs": ("GeeseFS", GeeseFS),
    "rclone": ("rclone", Rclone),
    "seaweedfs": ("SeaweedFS", SeaweedFS),
    "disk": ("the local disk", Disk),
}
