"""Simulated machines: network namespaces on one bridge, between which frames can be lost on demand.

The bridge is in a namespace of its own, so this machine's packet filters don't affect it. To cut a
link, a test changes one entry in the sender's neighbour table. The sender then sends its frames for
the receiver to a hardware address that no machine has. The frames are lost, and the sender isn't
told. A broken switch behaves like this: in one direction, between two machines. It needs no kernel
module except veth and bridge.
"""

import contextlib
import ctypes
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys

from harness import Skipped, check

HERE = "here"  # The machine of the tests, and of mounts for which they name no other.
PREFIX = "ebb-e2e-"
CLONE_NEWNET = 0x40000000
UNUSED_MAC = "02:eb:bb:00:00:ff"


class Impossible(Exception):
    """Network namespaces can't be made here."""


def ip(*args, within=None, run=subprocess.run):
    command = ["ip", *(["-n", within] if within else []), *map(str, args)]
    p = run(command, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    if p.returncode != 0:
        raise Impossible(f"{' '.join(command)}: {p.stderr.strip()}")
    return p.stdout


class CommandRunner:
    """Runs commands for this process. A child of this process inherits the files that its threads
    have open in a mount. Before it runs another program it closes them, and hangs if a cut delays
    that. This helper was started before those files were opened."""

    LOOP = """
import json, subprocess, sys
for line in sys.stdin:
    asked = json.loads(line)
    try:
        p = subprocess.run(asked["command"], env=asked["env"], timeout=asked["timeout"], text=True, stdin=subprocess.DEVNULL,
                           stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        said = [p.returncode, p.stdout, p.stderr]
    except (OSError, subprocess.TimeoutExpired) as e:
        said = [-1, "", str(e)]
    print(json.dumps(said), flush=True)
"""

    def __init__(self):
        # A process group of its own: a signal that stops the tests must not stop the cleaning up.
        self.process = subprocess.Popen(
            [sys.executable, "-c", self.LOOP],
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

    def run(self, command, env=None, timeout=60, **_):
        self.process.stdin.write(
            json.dumps({"command": command, "env": env, "timeout": timeout}) + "\n"
        )
        self.process.stdin.flush()
        return subprocess.CompletedProcess(command, *json.loads(self.process.stdout.readline()))

    def end(self):
        self.process.kill()
        self.process.communicate()


class Network:
    """The machines by name, including `here`. Each has an address."""

    def __init__(self, *names):
        self.names = [HERE, *names]
        self.cuts = 0
        self.net = f"198.{18 + os.getpid() % 2}.{os.getpid() // 2 % 256}"  # for tests of networks (RFC 2544)
        self.link = f"ebb{os.getpid()}"
        self.lost = set()
        self.runner = CommandRunner()

    def namespace(self, name):
        return None if name == HERE else f"{PREFIX}{os.getpid()}-{name}"

    def device(self, name):
        return self.link if name == HERE else "eth0"

    def address(self, name):
        return f"{self.net}.{self.names.index(name) + 1}"

    def hardware(self, name):
        return f"02:eb:bb:00:00:{self.names.index(name) + 1:02x}"

    def inside(self, name):
        """Words to put before a command that should run on this machine. The process is the
        command's own; only its network is different."""
        return [] if name == HERE else ["nsenter", f"--net=/run/netns/{self.namespace(name)}"]

    # -- the wire ------------------------------------------------------------
    def build(self):
        wire = self.namespace("wire")
        ip("netns", "add", wire)
        ip("link", "add", "wire", "type", "bridge", within=wire)
        ip("link", "set", "wire", "up", within=wire)
        for i, name in enumerate(self.names):
            there, device = self.namespace(name), self.device(name)
            if there:
                ip("netns", "add", there)
                ip("link", "set", "lo", "up", within=there)
            # Made from the machine's side, because this end is removed with the namespace of the
            # bridge.
            ip(
                "link",
                "add",
                device,
                "address",
                self.hardware(name),
                "type",
                "veth",
                "peer",
                "name",
                f"port{i}",
                "netns",
                wire,
                within=there,
            )
            ip("link", "set", f"port{i}", "master", "wire", "up", within=wire)
            ip("address", "add", f"{self.address(name)}/24", "dev", device, within=there)
            ip("link", "set", device, "up", within=there)
        for a, b in itertools.permutations(self.names, 2):
            self.set_reachable(a, b, True)

    def set_reachable(self, a, b, is_reachable):
        ip(
            "neighbour",
            "replace",
            self.address(b),
            "lladdr",
            self.hardware(b) if is_reachable else UNUSED_MAC,
            "dev",
            self.device(a),
            "nud",
            "permanent",
            within=self.namespace(a),
            run=self.runner.run,
        )

    # -- faults ----------------------------------------------------------------
    def cut(self, a, b, back=True):
        """From now on `a`'s frames to `b` are lost; with `back` also `b`'s frames to `a`."""
        for x, y in [(a, b), (b, a)][: 2 if back else 1]:
            if (x, y) not in self.lost:
                self.set_reachable(x, y, False)
                self.lost.add((x, y))
                self.cuts += 1

    def lose_packets(self, name, percent, from_port=None):
        """From now on the machine drops this share of the packets that arrive, or of those that
        come from one port."""
        if not shutil.which("nft"):
            raise Impossible("nft is not installed")
        source = f"tcp sport {from_port}" if from_port else ""
        share = f"numgen random mod 100 < {percent}" if percent < 100 else ""
        rule = f"iif eth0 {source} {share} drop"
        table = f"table inet loss {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        done = self.runner.run([*self.inside(name), "nft", f"flush ruleset; {table}"])
        if done.returncode != 0:
            raise Impossible(f"nft fails: {done.stderr}")

    def heal(self):
        for a, b in sorted(self.lost):
            self.set_reachable(a, b, True)
        self.lost.clear()

    def destroy(self):
        self.runner.end()
        sweep(os.getpid())


def sweep(mine=None):
    """Removes the namespaces of this process, or those of processes that have ended."""
    found = os.listdir("/run/netns") if os.path.isdir("/run/netns") else []
    for name in found:
        match = re.fullmatch(rf"{PREFIX}(\d+)-\w+", name)
        if not match:
            continue
        owner = int(match[1])
        if owner != mine and (mine is not None or os.path.exists(f"/proc/{owner}")):
            continue
        with contextlib.suppress(Impossible):
            for pid in ip("netns", "pids", name).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        with contextlib.suppress(Impossible):
            ip("netns", "delete", name)
        with contextlib.suppress(Impossible):
            ip("link", "delete", f"ebb{owner}")


@contextlib.contextmanager
def network(*names):
    """Machines. They are removed afterwards, with all processes there."""
    if os.geteuid() != 0:
        raise Impossible("network namespaces need root")
    for program in ["ip", "nsenter"]:
        if not shutil.which(program):
            raise Impossible(f"{program} is not installed")
    sweep()
    net = Network(*names)
    try:
        net.build()
        yield net
    finally:
        net.destroy()


@contextlib.contextmanager
def private_network():
    """Gives this thread and its new children a network in which all ports are free."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as outer:
        if libc.unshare(CLONE_NEWNET) != 0:
            raise Skipped("no network namespace can be made")
        try:
            ip("link", "set", "lo", "up")
            yield
        finally:
            check(libc.setns(outer.fileno(), CLONE_NEWNET) == 0, "the return to the outer network")


def own_loopback():
    """Moves this process into a new network namespace, which has only a loopback device. Must come
    before the process starts threads or servers."""
    if not shutil.which("tc") or ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        raise Impossible("a network namespace with slow links needs root and tc")
    ip("link", "set", "lo", "mtu", 1500, "up")


def limit_ports(ports, mbit):
    """After `own_loopback`: each of these ports receives so many Mbit/s. Other ports have no
    limit."""
    subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], stderr=subprocess.DEVNULL)
    lines = ["qdisc add dev lo root handle 1: htb"]
    for n, port in enumerate(ports, 1):
        lines += [
            f"class add dev lo parent 1: classid 1:{n} htb rate {mbit}mbit quantum 1500 burst 128k",
            f"filter add dev lo parent 1: protocol ip u32 match ip dport {port} 0xffff flowid 1:{n}",
        ]
    subprocess.run(["tc", "-batch", "-"], input="\n".join(lines), text=True, check=True)
