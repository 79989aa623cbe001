"""A disk and a network like a cloud's: each sync and each round trip takes some milliseconds more.

Both need root, and no module of the kernel. Each has a child process that makes the delay.
"""

import collections
import contextlib
import ctypes
import errno
import fcntl
import multiprocessing
import os
import select
import struct
import subprocess
import time

import linux

INIT, GETATTR, OPEN, READ, WRITE, FSYNC, FORGET, INTERRUPT = 26, 3, 14, 15, 16, 20, 2, 36


def run(*command):
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True)


@contextlib.contextmanager
def child(target, *args):
    process = multiprocessing.get_context("fork").Process(target=target, args=args)
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


def serve_file(device, image, seconds):
    """A FUSE server whose root is one file (linux/fuse.h). Its fsync only waits."""
    size = os.fstat(image).st_size
    with contextlib.suppress(OSError):
        while request := memoryview(os.read(device, 2 << 20)):
            (opcode, unique), error, reply = struct.unpack_from("<4xIQ", request), 0, b""
            if opcode == INIT:
                big_writes = 1 << 5 | 1 << 22
                reply = struct.pack("<4I2H2IH34x", 7, 31, 0, big_writes, 0, 0, 1 << 20, 1, 256)
            elif opcode == GETATTR:
                reply = struct.pack("<Q8x2Q44x2I20x", 1 << 30, 1, size, 0o100600, 1)
            elif opcode == OPEN:
                reply = bytes(16)
            elif opcode in (READ, WRITE):
                offset, length = struct.unpack_from("<QI", request, 48)
                if opcode == READ:
                    reply = os.pread(image, length, offset)
                else:
                    reply = struct.pack("<I4x", os.pwrite(image, request[80:], offset))
            elif opcode == FSYNC:
                time.sleep(seconds)  # The time of a sync.
            elif opcode in (FORGET, INTERRUPT):
                continue
            else:
                error = -errno.ENOSYS
            os.write(device, struct.pack("<IiQ", 16 + len(reply), error, unique) + reply)


@contextlib.contextmanager
def disk(base, seconds):
    """A directory of ext4 on a device in memory, each flush of which takes `seconds`."""
    file, top = base / "device", base / "disk"
    file.touch()
    top.mkdir()
    with contextlib.ExitStack() as stack:
        device, image = os.open("/dev/fuse", os.O_RDWR), linux.memfd_create("disk")
        os.ftruncate(image, 16 << 30)
        options = f"fd={device},rootmode=100000,user_id=0,group_id=0".encode()
        if ctypes.CDLL(None).mount(b"slow", bytes(file), b"fuse", 0, options):
            raise OSError("cannot mount a file with FUSE")
        stack.enter_context(child(serve_file, device, image, seconds))
        os.close(device), os.close(image)
        stack.callback(run, "umount", "--lazy", file)
        loop = run("losetup", "--find", "--show", file).stdout.strip()
        stack.callback(run, "losetup", "--detach", loop)
        run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_journal_init=1", loop)
        run("mount", "-o", "noinit_itable", loop, top)
        stack.callback(run, "umount", "--lazy", top)
        yield top


def relay(near, far, seconds):
    """Passes packets between two TUN devices. Those to `near` are late."""
    late = collections.deque()
    while True:
        wait = max(0, late[0][0] - time.monotonic()) if late else None
        for end in select.select([near, far], [], [], wait)[0]:
            packet = os.read(end, 1 << 16)
            if end == near:
                os.write(far, packet)
            else:
                late.append((time.monotonic() + seconds, packet))
        while late and late[0][0] <= time.monotonic():
            os.write(near, late.popleft()[1])


@contextlib.contextmanager
def link(seconds):
    """Another machine, from which a round trip takes `seconds` more. Yields this machine's address,
    and the words to put before a command that should run there."""
    name, net = f"ebbc{os.getpid()}", f"198.19.{os.getpid() % 256}"
    inside = ["nsenter", f"--net=/run/netns/{name}"]
    with contextlib.ExitStack() as stack:
        run("ip", "netns", "add", name)
        stack.callback(run, "ip", "netns", "delete", name)
        ends = []
        for n, there in (253, []), (254, inside):
            ends.append(os.open("/dev/net/tun", os.O_RDWR))
            stack.callback(os.close, ends[-1])
            device, set_interface, bare_tun = f"{name}{n}", 0x400454CA, 0x1001
            fcntl.ioctl(ends[-1], set_interface, struct.pack("16sH22x", device.encode(), bare_tun))
            if there:
                run("ip", "link", "set", device, "netns", name)
            run(*there, "ip", "address", "add", f"{net}.{n}/30", "dev", device)
            run(*there, "ip", "link", "set", device, "mtu", 65000, "up")
        stack.enter_context(child(relay, *ends, seconds))
        yield f"{net}.253", inside
