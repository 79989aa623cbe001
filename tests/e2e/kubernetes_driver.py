"""The real node plugin and the real mounter, without a cluster: the tests act as the kubelet.

They run with those of kubernetes.py, because only that form builds `ebb-csi`.
"""

import contextlib
import ctypes
import json
import mmap
import os
import shutil
import signal
import socket
import struct
import subprocess
import threading
import urllib.parse
from pathlib import Path

import harness
import kube
import linux
from harness import HANG_SECONDS, Skipped, calls_begun, check, cluster, wait_for

MIB = 1 << 20
MOUNTER_UID, NOBODY = 7400, 65534
SECRET = "the mounter's secret"


def protobuf(*fields):
    """Encodes pairs of a field's number and its value: a small number, a text, or a message."""

    def varint(n):
        return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)

    def encode(number, value):
        if isinstance(value, int):
            return varint(number << 3) + varint(value)
        data = value if isinstance(value, bytes) else str(value).encode()
        return varint(number << 3 | 2) + varint(len(data)) + data

    return b"".join(encode(*field) for field in fields)


def call_publish(directory, handle, target, context, is_read_only):
    """Calls NodePublishVolume at `node.sock` in `directory`. Returns the error, or ""."""
    many_readers, many_writers = 3, 5
    mode = protobuf((1, many_readers if is_read_only else many_writers))
    entries = [(8, protobuf((1, name), (2, value))) for name, value in context.items()]
    message = protobuf((1, handle), (4, target), (5, protobuf((2, b""), (3, mode))), *entries)
    curl = ["curl", "-sS", "--http2-prior-knowledge", "--unix-socket", "node.sock", "-D-"]
    curl += ["-Hcontent-type: application/grpc", "--data-binary", "@-", "-o/dev/null"]
    said = subprocess.run(
        [*curl, "http://plugin/csi.v1.Node/NodePublishVolume"],
        input=struct.pack(">BI", 0, len(message)) + message,
        cwd=directory,
        stdout=subprocess.PIPE,
    ).stdout.decode()
    return "" if "grpc-status: 0" in said else urllib.parse.unquote(said) or "no reply"


class Machine:
    """The kubelet's directory, with a plugin, and with a mounter that has the chart's user."""

    def __init__(self, c):
        self.c, self.base, self.log = c, c.dir.parent, c.dir / "log/csi.log"
        for directory in self.base, self.base.parent:
            directory.chmod(directory.stat().st_mode | 0o055)
        # Other users may have no access to the build's directory.
        for name in "ebb", "ebb-csi":
            program = Path(harness.EBB).with_name(name)
            try:
                os.link(program, self.base / name)
            except OSError:
                shutil.copy(program, self.base)
        volume = self.base / "pods/mounter/volumes/kubernetes.io~empty-dir/ebb-mounter"
        self.link, self.cache = self.base / "link", self.base / "cache"
        for directory in volume, self.cache:
            directory.mkdir(parents=True)
            os.chown(directory, MOUNTER_UID, MOUNTER_UID)
        # The volume's own path is too long for a socket.
        self.link.symlink_to(volume)
        (self.base / "secret").write_text(SECRET)
        self.log.touch()
        self.plugin = self.mounter = None

    def start(self, *command, **env):
        with open(self.log, "a") as log:
            output = {"stdout": log, "stderr": log}
            return subprocess.Popen(command, cwd=self.base, env=self.c.env() | env, **output)

    @contextlib.contextmanager
    def until_linked(self):
        count = lambda: self.log.read_text().count("a mounter serves")  # noqa: E731
        before = count()
        yield
        wait_for("the plugin to find the mounter", lambda: count() > before)

    def start_plugin(self):
        meta = ",".join(json.loads((self.c.dir / "run/endpoints.json").read_text())["meta"])
        options = ["--socket=node.sock", "--machine=m", "--kubelet=.", "--secret-file=secret"]
        options += [f"--cluster={meta}", f"--key-file={self.c.dir}/key"]
        self.plugin = self.start("./ebb-csi", "node", *options)

    def start_mounter(self):
        """As in a container, its servers die with it."""
        container = ["unshare", "--pid", "--fork", "--mount-proc"]
        container += [f"--setuid={MOUNTER_UID}", f"--setgid={MOUNTER_UID}"]
        options = [f"--directory={self.link}", "--secret-file=secret"]
        options += [f"--mount-options=cache_dir={self.cache},cache_size=1GiB"]
        env = {"EBB_MOUNTER_PASSTHROUGH": "true", "EBB_MOUNTER_MEMORY": str(1024 * MIB)}
        self.mounter = self.start(*container, "./ebb-csi", "mounter", *options, **env)

    def kill_plugin(self):
        self.plugin.kill()
        self.plugin.wait()

    def kill_mounter(self):
        pid = self.mounter.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGKILL)
        self.mounter.wait()

    def publish(self, account, **attributes):
        """Calls NodePublishVolume for the folder /models. Returns the pod's directory, and the
        error that Kubernetes would show as an event."""
        target = self.base / f"pods/{account}/volumes/kubernetes.io~csi/models/mount"
        pod = {"pod.namespace": "default", "serviceAccount.name": account}
        context = {f"csi.storage.k8s.io/{name}": value for name, value in pod.items()}
        context |= {"namespaces": "*"} | attributes
        return target, call_publish(self.base, "models", target, context, is_read_only=True)

    def pod(self, account, **attributes):
        target, error = self.publish(account, **attributes)
        check(not error, error)
        return target

    def unmount_all(self):
        for line in reversed(Path("/proc/mounts").read_text().splitlines()):
            point = Path(line.split()[1])
            if point.is_relative_to(self.base) and point not in self.c.mounts:
                subprocess.run(["umount", "-l", point])


@contextlib.contextmanager
def machine(files):
    """A cluster whose folder /models has these files, and a machine on which nothing runs yet."""
    if not Path(harness.EBB).with_name("ebb-csi").exists() or os.geteuid():
        raise Skipped("`scripts/test kubernetes` builds what this needs, as root")
    harness.need_linux_6_9("passthrough")
    with cluster(nodes=1) as c:
        (models := c.mount() / "models").mkdir()
        for name, data in files.items():
            (models / name).write_bytes(data)
        c.ebb("flush", "--wait")
        m = Machine(c)
        try:
            yield m
        finally:
            m.unmount_all()


def physical_pages(mapping):
    """The numbers of the physical pages of a private mapping, after a read of each."""
    address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
    count = len(mapping[:: mmap.PAGESIZE])
    with open("/proc/self/pagemap", "rb", 0) as table:
        entries = os.pread(table.fileno(), count * 8, address // mmap.PAGESIZE * 8)
    pages = [entry % (1 << 55) for (entry,) in struct.iter_unpack("Q", entries)]
    check(all(pages), "a page is not in memory")
    return pages


def mapped(file):
    return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)


def is_passed_through(path, data):
    """Whether the kernel reads a file without the mount's server. The bytes must be right."""
    with open(path, "rb", 0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        before = calls_begun(path.parent, "read")
        with mapped(file) as mapping:
            check(mapping[:] == data, f"{path.name} has wrong bytes")
            pages = physical_pages(mapping)
        if calls_begun(path.parent, "read") > before:
            return False
    # The server may also have filled the mount's own pages unasked. So compare with the cache's.
    for cached in path.parents[6].glob("cache/*/*"):
        if cached.stat().st_size == len(data):
            with open(cached, "rb") as file, mapped(file) as mapping:
                if physical_pages(mapping) == pages:
                    return True
    return False


def test_pods_of_two_service_accounts_hold_a_model_once():
    data = os.urandom(16 * MIB)
    with machine({"model": data, "other": bytes(4 * MIB)}) as m:
        with m.until_linked():
            m.start_plugin()
            m.start_mounter()
        for warm, words in ("../x", "write paths in the volume"), ('a"b', "double quote"):
            error = m.publish("wrong", warm=warm)[1]
            check("the attribute warm" in error and words in error, error)
        pods = [m.pod(account, warm="/model, /missing") for account in ("ada", "bob")]
        check(pods[0].stat().st_dev != pods[1].stat().st_dev, "the pods share a mount")

        def cached_bytes():
            return sum(path.stat().st_blocks * 512 for path in m.cache.glob("*/*"))

        wait_for("the model in the cache, before any read", lambda: cached_bytes() >= len(data))
        for pod in pods:
            wait_for("passthrough", lambda pod=pod: is_passed_through(pod / "model", data))
        reads = [calls_begun(pod, "read") for pod in pods]
        with open(pods[0] / "model", "rb") as a, open(pods[1] / "model", "rb") as b:
            with mapped(a) as of_ada, mapped(b) as of_bob:
                check(of_ada[:] == of_bob[:] == data, "wrong bytes")
                check(physical_pages(of_ada) == physical_pages(of_bob), "each has its own pages")
        check(reads == [calls_begun(pod, "read") for pod in pods], "a server has got a READ")
        copies = cached_bytes() / len(data)
        check(copies < 1.1, f"the cache has {copies} copies")
        wait_for("a line about the missing path", lambda: "models/missing" in m.log.read_text())
        return f"{copies:.3f} copies in the cache, {len(data) // mmap.PAGESIZE} shared pages"


def test_opens_go_on_while_the_plugin_or_the_mounter_is_away():
    files = {name: os.urandom(2 * MIB) for name in ("held", "new")}
    with machine(files) as m:
        with m.until_linked():
            m.start_plugin()
            m.start_mounter()
        pod = m.pod("ada", warm="/")
        is_direct = lambda name: is_passed_through(pod / name, files[name])  # noqa: E731
        wait_for("passthrough", lambda: is_direct("held") and is_direct("new"))
        with open(pod / "held", "rb", 0) as held:

            def check_opens_are_ordinary():
                wait_for("an ordinary open", lambda: not is_direct("new"))
                check((pod / "held").read_bytes() == files["held"], "a second open")
                check(os.pread(held.fileno(), 4 * MIB, 0) == files["held"], "the first open")

            with harness.paused_process(m.plugin.pid):
                check_opens_are_ordinary()
            restarts = (m.kill_plugin, m.start_plugin), (m.kill_mounter, m.start_mounter)
            for kill, start in restarts:
                kill()
                check_opens_are_ordinary()
                with m.until_linked():
                    start()
                wait_for("passthrough again", lambda: is_direct("new"))
        # A backing id would keep a removed file, and so its inode.
        libc = ctypes.CDLL(None)
        with open(libc.inotify_init1(os.O_NONBLOCK), "rb", 0) as events:
            cached = [path for path in m.cache.glob("*/*") if path.stat().st_size == 2 * MIB]
            check(len(cached) == 2, cached)
            IN_DELETE_SELF, freed = 0x400, []
            for path in cached:
                libc.inotify_add_watch(events.fileno(), bytes(path), IN_DELETE_SELF)
                path.unlink()

            def are_both_freed():
                masks = (event[1] for event in struct.iter_unpack("4I", events.read(256) or b""))
                freed.extend(mask for mask in masks if mask == IN_DELETE_SELF)
                return len(freed) == 2

            wait_for("the kernel to free the cached files", are_both_freed)


class HostileServer(threading.Thread):
    """Serves a mount of one file that all may write. Each open gets the backing id `backing_id`."""

    def __init__(self, path):
        super().__init__(daemon=True)
        path.touch()
        self.device, self.backing_id = os.open("/dev/fuse", os.O_RDWR), 0
        options = f"fd={self.device},rootmode=100666,user_id=0,group_id=0,allow_other"
        libc = ctypes.CDLL(None)
        check(not libc.mount(b"hostile", bytes(path), b"fuse", 0, options.encode()), "mount")
        self.answer()
        self.start()

    def answer(self):
        _, opcode, unique = struct.unpack_from("IIQ", os.read(self.device, 2 * MIB))
        INIT, GETATTR, OPEN, ENOSYS = 26, 3, 14, 38
        INIT_EXT, PASSTHROUGH, OPEN_PASSTHROUGH = 1 << 30, 1 << 5, 1 << 7
        body = {
            INIT: struct.pack("4I4xI8x2I24x", 7, 40, 0, INIT_EXT, 4096, PASSTHROUGH, 1),
            GETATTR: struct.pack("16x2Q44x2I20x", 1, 3, 0o100666, 1),
            OPEN: struct.pack("8x2I", OPEN_PASSTHROUGH, self.backing_id),
        }.get(opcode, b"")
        header = struct.pack("IiQ", 16 + len(body), 0 if body else -ENOSYS, unique)
        os.write(self.device, header + body)

    def run(self):
        with contextlib.suppress(OSError):
            while True:
                self.answer()


def test_a_hostile_mounter_gets_no_file_of_another_user_registered():
    """The test has the mounter's secret, and listens as `nobody`."""
    with machine({"lie": b"own"}) as m:
        server = HostileServer(door := m.base / "door")

        def connect(name):
            one = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            one.settimeout(HANG_SECONDS)
            one.connect(str(m.link / name))
            return one

        def listen(name, uid):
            one = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            one.bind(str(m.link / name))
            os.seteuid(uid)
            one.listen()
            os.seteuid(0)
            return one

        def send(to, message, *descriptors):
            socket.send_fds(to, [json.dumps(message).encode()], descriptors)

        def ask(*descriptors, close=None):
            with connect("registrar") as plugin:
                send(plugin, {"mount_id": "m", "close": close}, *descriptors)
                return json.loads(plugin.recv(4096))

        def overwrite(path, flags=os.O_RDONLY):
            """Returns the plugin's reply, and the file's bytes after `nobody` has tried."""
            reply = ask(descriptor := os.open(path, flags))
            os.close(descriptor)
            server.backing_id = reply.get("Ok", 0)
            dd = ["dd", f"of={door}", "conv=notrunc,nocreat"]
            subprocess.run(dd, input=b"bad", user=NOBODY, capture_output=True)
            return reply, path.read_bytes()

        with m.until_linked():
            listener = listen("socket", NOBODY)
            m.start_plugin()
            link = listener.accept()[0]
            spec = dict.fromkeys(("id", "name", "cluster", "token", "options"), "m")
            send(link, {"Hello": SECRET})
            send(link, {"Mount": spec}, server.device, linux.memfd_create("journal"))
            # The user who counts is the mounter's, not this socket's.
            registrar = listen("registrar", 0)
            send(link, "Listed", registrar.fileno())

        (roots := m.base / "roots").write_bytes(b"own")
        reply, data = overwrite(roots)
        check(data == b"own", "`nobody` has overwritten root's file")
        check("another user" in reply["Err"][1], reply)
        # On a FUSE mount the owner is what the server says.
        os.chown(lie := m.c.mounts[0] / "models/lie", NOBODY, NOBODY)
        reply, data = overwrite(lie)
        check(data == b"own" and "choose ext4" in reply["Err"][1], reply)
        (own := m.base / "own").write_bytes(b"own")
        os.chown(own, NOBODY, NOBODY)
        check("Err" in overwrite(own, os.O_PATH)[0], "O_PATH")
        with connect("registrar"):
            reply, data = overwrite(own)
        check(data == b"bad", f"the user's own file, behind a silent sender: {reply}")

        with open(own) as file:
            replies = [reply] + [ask(file.fileno()) for _ in range(4100)]
            check(sum("Ok" in one for one in replies) == 4096, replies[-1])
            check(ask(close=reply["Ok"]) == reply, "a close")
            check("Ok" in ask(file.fileno()), "a close makes no room")
        m.kill_plugin()


def test_the_chart_gives_gpu_machines_passthrough_and_memory():
    helm = shutil.which("helm", path=f"{kube.TOOLS}/conda/bin:{os.environ['PATH']}")
    if not helm:
        raise Skipped("`scripts/test kubernetes` installs Helm")
    chart = kube.ROOT / "deploy/chart"

    def render(*options, ok=True):
        return kube.run(helm, "template", "ebb", chart, "--set=bucket=s3://b", *options, ok=ok)

    said = render("-f", chart / "values-gpu.yaml")
    for text in (
        "--mount-options=cache_dir=/cache,cache_size=1TiB\n",
        'EBB_MOUNTER_PASSTHROUGH, value: "true"',
        'EBB_MOUNTER_MOUNTS, value: "4"',
        "EBB_MOUNTER_MEMORY, valueFrom: {resourceFieldRef: {resource: requests.memory}}",
        '{"requests":{"cpu":4,"memory":"16Gi"}}',
        "cores = 8",
    ):
        check(text in said, f"no {text}")
    check(said.count("privileged: true") == 1, "only the plugin is privileged")
    # `helm upgrade --reuse-values` from the previous release has neither of these values.
    said = render("--set=driver.mountsPerMachine=null,driver.cache.passthrough=null")
    check('MOUNTS, value: "4"' in said and 'PASSTHROUGH, value: "false"' in said, "the defaults")
    said = render("--set=driver.cache.passthrough=true", ok=False)
    check("set driver.cache.size" in said, said)
