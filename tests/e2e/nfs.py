"""A mount that NFS-Ganesha exports. The client is libnfs, which needs no NFS in the kernel."""

import contextlib
import ctypes
import ctypes.util
import glob
import os
import random
import shutil
import socket
import subprocess
from ctypes import byref, c_char_p, c_uint64, c_void_p

from harness import HANG_SECONDS, Skipped, check, cluster, slow, wait_for
from network import private_network
from semantics import forget_unused_files

NFS_PORT = 2049
# The blocks EXPORT and MDCACHE are those of docs/use/GUIDE.md.
CONFIG = """
NFS_CORE_PARAM {{ Enable_NLM = false; Enable_RQUOTA = false; }}
NFSV4 {{ Graceless = true; RecoveryRoot = /run; }}
MDCACHE {{ Dir_Chunk = 0; }}
EXPORT {{
  Export_Id = 1; Path = "{path}"; Pseudo = /ebb;
  Access_Type = RW; Squash = No_Root_Squash; SecType = sys;
  Attr_Expiration_Time = 0;
  FSAL {{ Name = VFS; }}
}}
"""
# Version 3 needs rpcbind, whose socket is in /run. The server gets a /run of its own. All processes
# of a PID namespace end with its first one.
SERVER = """
mount -t tmpfs tmpfs /run && mkdir /run/rpcbind && rpcbind &&
  exec ganesha.nfsd -F -f "$0" -L "$0.log" -p /run/ganesha.pid
"""


def is_listening():
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", NFS_PORT)) == 0


@contextlib.contextmanager
def nfs_server(config):
    """Runs Ganesha, and ends it with SIGKILL."""
    unshare = ["unshare", "--mount", "--pid", "--kill-child"]
    server = subprocess.Popen([*unshare, "sh", "-c", SERVER, config])
    try:
        wait_for("the NFS server", lambda: server.poll() is not None or is_listening())
        check(server.poll() is None, "the NFS server has ended")
        yield
    except Exception:
        subprocess.run(["tail", f"{config}.log"])
        raise
    finally:
        server.kill()
        server.wait()
        wait_for("the end of the NFS server", lambda: not is_listening())


class DirectoryEntry(ctypes.Structure):
    """The first fields of libnfs' `struct nfsdirent`."""

    _fields_ = [("next", c_void_p), ("name", c_char_p)]


class Client:
    """A connection of libnfs, without caches."""

    def __init__(self, version, export):
        self.lib = ctypes.CDLL(ctypes.util.find_library("nfs"))
        self.lib.nfs_init_context.restype = c_void_p
        self.lib.nfs_get_error.restype = c_char_p
        self.lib.nfs_readdir.restype = ctypes.POINTER(DirectoryEntry)
        self.context = c_void_p(self.lib.nfs_init_context())
        self.lib.nfs_set_dircache(self.context, 0)
        self.lib.nfs_set_timeout(self.context, HANG_SECONDS * 1000)
        # libnfs 4.0 can't encode a request of version 4 that is larger than about 4 KiB.
        self.write_bytes = 3000 if version == 4 else 1 << 20
        self.call("set_version", version)
        self.call("mount", "127.0.0.1", export)

    def call(self, name, *args):
        encoded = [arg.encode() if isinstance(arg, str) else arg for arg in args]
        result = getattr(self.lib, f"nfs_{name}")(self.context, *encoded)
        check(result >= 0, f"NFS {name}: {result}, {self.lib.nfs_get_error(self.context)}")
        return result

    def open(self, path, flags=os.O_RDONLY):
        file = c_void_p()
        if flags & os.O_CREAT:
            self.call("create", path, flags, 0o644, byref(file))
        else:
            self.call("open", path, flags, byref(file))
        return file

    def write(self, file, offset, data):
        for start in range(0, len(data), self.write_bytes):
            part = data[start : start + self.write_bytes]
            written = self.call("pwrite", file, c_uint64(offset + start), c_uint64(len(part)), part)
            check(written == len(part), "a short write")
        self.call("fsync", file)

    def read(self, file):
        data, buffer = b"", ctypes.create_string_buffer(1 << 20)
        while count := self.call("pread", file, c_uint64(len(data)), c_uint64(len(buffer)), buffer):
            data += buffer[:count]
        return data

    def read_path(self, path):
        file = self.open(path)
        data = self.read(file)
        self.call("close", file)
        return data

    def names(self, path):
        listing, names = c_void_p(), []
        self.call("opendir", path, byref(listing))
        while entry := self.lib.nfs_readdir(self.context, listing):
            names.append(entry.contents.name.decode())
        self.lib.nfs_closedir(self.context, listing)
        return sorted(name for name in names if name not in (".", ".."))


def check_everyday_calls(client, other, top, data):
    """Works in a new directory `top`. `other` is a mount that is not exported."""
    client.call("mkdir", top)
    there = other / top.lstrip("/")
    file = client.open(f"{top}/new", os.O_CREAT | os.O_RDWR)
    client.write(file, 0, data)
    client.call("close", file)
    client.call("rename", f"{top}/new", f"{top}/file")
    check(client.names(top) == os.listdir(there) == ["file"], "the listings after a rename")
    check(client.read_path(f"{top}/file") == data, "the NFS client reads its own file")
    check((there / "file").read_bytes() == data, "another mount reads the file")

    # These names need several replies.
    names = [f"{i:03}" for i in range(200)]
    for name in names:
        (there / name).touch()
    with open(there / "file", "ab") as f:
        f.write(b"more")
    check(client.names(top) == [*names, "file"], "the NFS client lists another mount's files")
    check(client.read_path(f"{top}/file") == data + b"more", "another mount's append")
    (there / "000").write_bytes(b"replaced")
    os.rename(there / "000", there / "file")
    check(client.read_path(f"{top}/file") == b"replaced", "another mount has replaced the file")


@slow
def test_ganesha_exports_a_mount_and_a_handle_outlives_the_server():
    if not (shutil.which("ganesha.nfsd") and glob.glob("/usr/lib/*/ganesha/libfsalvfs.so")):
        raise Skipped("nfs-ganesha or nfs-ganesha-vfs is not installed")
    # libnfs 6 has changed the order of the arguments of `nfs_pread` and `nfs_pwrite`.
    if ctypes.util.find_library("nfs") not in ("libnfs.so.13", "libnfs.so.14"):
        raise Skipped("libnfs 4 or 5 is not installed")
    data = random.Random(1).randbytes(1_200_000)
    with cluster(nodes=1) as c:
        exported, other = c.mount("exported", "-o", "dirsync"), c.mount("other")
        config = c.dir.parent / "ganesha.conf"
        config.write_text(CONFIG.format(path=exported))
        with private_network():
            with nfs_server(config):
                check_everyday_calls(Client(4, "/ebb"), other, "/v4", data)
                # In version 3 an open file is only a handle, so no call below sends its name.
                client = Client(3, str(exported))
                check_everyday_calls(client, other, "/v3", data)
                file = client.open("/v3/kept", os.O_CREAT | os.O_RDWR)
                client.write(file, 0, data)
                forget_unused_files()
                check(client.read(file) == data, "the handle after the caches were dropped")
            os.rename(other / "v3/kept", other / "moved")
            # The kernel can forget the file only now, when the server has no descriptor of it.
            forget_unused_files()
            with nfs_server(config):
                client = Client(3, str(exported))
                check(client.read(file) == data, "the handle after a restart of the server")
                client.write(file, len(data), b"end")
                check((other / "moved").read_bytes() == data + b"end", "a write by the old handle")
