"""Calls of Linux that the module `os` lacks in a Python that was built for an old C library, as
conda-forge's is. Each raises OSError, as those of `os` do."""

import ctypes
import os
from collections.abc import Buffer
from ctypes import byref, c_int64, c_size_t

RWF_DSYNC, RWF_SYNC, RWF_APPEND = 2, 4, 16
MFD_CLOEXEC = 1
SYS_PIDFD_OPEN = 434
LIBC = ctypes.CDLL(None, use_errno=True)


def checked(result: int) -> int:
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result


def memfd_create(name: str) -> int:
    return checked(LIBC.memfd_create(name.encode(), MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    return checked(LIBC.syscall(SYS_PIDFD_OPEN, pid, 0))


def copy_file_range(source: int, target: int, size: int, source_at: int, target_at: int) -> int:
    at = [byref(c_int64(offset)) for offset in (source_at, target_at)]
    return checked(LIBC.copy_file_range(source, at[0], target, at[1], c_size_t(size), 0))


def pwrite_with_flags(fd: int, data: Buffer, at: int, flags: int) -> int:
    """`data` must be writable. It isn't copied, so it keeps its alignment for O_DIRECT."""
    size = memoryview(data).nbytes
    vector = (c_size_t * 2)(ctypes.addressof((ctypes.c_char * size).from_buffer(data)), size)
    return checked(LIBC.pwritev2(fd, vector, 1, c_int64(at), flags))
