"""Open files, as Python's `io` has them."""

import errno
import io
import os
import threading
import warnings
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from . import _native, _steps
from ._session import Session
from ._types import Buffer, ChangedError, Meta

# A shorter read still fetches this much. Reads in order are read ahead much further.
BUFFER_BYTES = 64 << 10


class ReadState:
    """An open file and its position. A forked child, or a worker that unpickles it, opens the file
    again."""

    def __init__(self, session: Session, file: _native.Reader) -> None:
        self.session, self.meta, self.at = session, Meta._make(file.meta), 0
        self._file: _native.Reader | None = file
        self.is_closed = False

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_file": None}

    def close(self) -> None:
        self._file, self.is_closed = None, True

    def _opened(self) -> _steps.Steps[_native.Reader]:
        if self.is_closed:
            raise ValueError("I/O operation on closed file")
        connection, file = self.session.connection(), self._file
        if file is None or not file.is_of_this_process:
            again: _native.Reader = yield connection.reader(self.meta.path)
            if Meta._make(again.meta).version != self.meta.version:
                why = "it has changed since another process opened it: open it again"
                raise ChangedError(errno.ESTALE, f"{self.meta.path}: {why}")
            file = self._file = again
        return file

    def read(self, size: int) -> _steps.Steps[bytes]:
        file = yield from self._opened()
        data: bytes = yield file.read(self.at, self.meta.size if size < 0 else size)
        self.at += len(data)
        return data

    def read_into(self, buffer: Buffer) -> _steps.Steps[int]:
        memory = _steps.sink(buffer)[: max(self.meta.size - self.at, 0)]
        file = yield from self._opened()
        count: int = yield file.read_into(self.at, memory)
        self.at += count
        return count

    def seek(self, offset: int, whence: int) -> int:
        self.at = _position(offset, whence, self.at, self.meta.size)
        return self.at


def _position(offset: int, whence: int, at: int, size: int) -> int:
    if whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
        raise ValueError(f"whence is 0, 1 or 2, not {whence}")
    to = offset + (0, at, size)[whence]
    if to < 0:
        raise OSError(errno.EINVAL, "a position before the beginning of the file")
    return to


class _Raw(io.RawIOBase):
    def __init__(self, state: ReadState) -> None:
        self.state, self.name, self.mode = state, f"ebb://{state.meta.path}", "rb"

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        return _steps.run(self.state.read_into(buffer))

    def readall(self) -> bytes:
        return _steps.run(self.state.read(-1))

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self.state.seek(offset, whence)

    def close(self) -> None:
        self.state.close()
        super().close()


def _reader_at(state: ReadState, at: int) -> "Reader":
    reader = Reader(state)
    reader.seek(at)
    return reader


class Reader(io.BufferedReader):
    """A file that is open for reading. If a put replaces the file, this still reads the old one.

    It works in a forked child, and can be pickled. There it opens the file again, and raises
    `ChangedError` if that is another version.
    """

    def __init__(self, state: ReadState) -> None:
        super().__init__(_Raw(state), BUFFER_BYTES)
        self._state = state
        self.meta = state.meta
        """The metadata at the open."""
        self.size, self.path = state.meta.size, state.meta.path

    def read(self, size: int | None = -1, /) -> bytes:
        """Reads `size` bytes, or fewer at the end of the file. Without `size`, reads the rest."""
        if size is not None and size > BUFFER_BYTES:
            # The base class would allocate `size` bytes, however short the file is.
            size = min(size, max(self.size - self.tell(), 0))
        return super().read(size)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        copy = ReadState.__new__(ReadState)
        copy.__dict__ = self._state.__getstate__()
        return _reader_at, (copy, self.tell())


class WriteState:
    """A new file that has no name yet, and its position."""

    def __init__(self, session: Session, path: str, file: _native.Writer, at: int) -> None:
        self.session, self.path, self.at, self.size = session, path, at, at
        self.file: _native.Writer | None = file
        self._has_failed = False

    def _opened(self) -> _native.Writer:
        self.session.connection()
        if self._has_failed:
            raise OSError(errno.EIO, f"{self.path}: a write has failed: write the file again")
        if self.file is None:
            raise ValueError("I/O operation on closed file")
        return self.file

    def is_of_this_process(self) -> bool:
        return self.file is not None and self.file.is_of_this_process

    def write(self, data: Buffer) -> _steps.Steps[int]:
        source = _steps.source(data)
        call = self._opened().write(self.at, source)
        self.at += len(source)
        self.size = max(self.size, self.at) if source else self.size
        try:
            yield call
        except BaseException:
            # The file may have a part of the data, so it must never get its name.
            self.file, self._has_failed = None, True
            raise
        return len(source)

    def finish(self) -> _steps.Steps[Meta]:
        try:
            return Meta._make((yield self._opened().finish()))
        finally:
            self.file = None

    def warn_if_open(self) -> None:
        if self.is_of_this_process():
            why = f"{self.path} was never closed, so it is discarded: use `with`, or close()"
            warnings.warn(why, RuntimeWarning, stacklevel=1)


# Type checkers take only the concrete classes of `io` as an `IO[bytes]`.
if TYPE_CHECKING:
    _Binary = io.BufferedWriter
else:
    _Binary = io.BufferedIOBase


class Writer(_Binary):
    """A new file. `close` makes it appear at its path, complete and in one step.

    An exception in its `with` block discards it, and an older file stays. So does a writer that is
    never closed. Only the process that has opened it can write it.
    """

    mode = "wb"

    def __init__(self, state: WriteState) -> None:
        self._state, self._lock = state, threading.Lock()
        self.path = state.path
        self.meta: Meta | None = None
        """The metadata, after the close."""

    @property
    def name(self) -> str:
        return f"ebb://{self.path}"

    def writable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def write(self, data: Buffer, /) -> int:
        """Writes all of `data`. Returns when the client has taken it, so `close` may raise its
        error."""
        if self.closed or not self._state.is_of_this_process():
            # `tell` raises for a closed file, and `write` in a forked child. Neither takes the
            # lock, which a child may have inherited locked.
            self.tell()
            return _steps.run(self._state.write(data))
        with self._lock:
            return _steps.run(self._state.write(data))

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Moves the position. Gaps read as zeros."""
        if self.closed:
            raise ValueError("I/O operation on closed file")
        state = self._state
        state.at = _position(offset, whence, state.at, state.size)
        return state.at

    def close(self) -> None:
        """Gives the file its name. It is durable in the cluster when this returns."""
        if not self.closed:
            super().close()
            self.commit()

    def commit(self) -> None:
        """The second half of `close`, for a transaction of fsspec."""
        # A forked child doesn't finish a file that its parent has opened.
        if self._state.file is None or self._state.is_of_this_process():
            self.meta = _steps.run(self._state.finish())

    def discard(self) -> None:
        """Closes the file without giving it its name."""
        self._state.file = None
        super().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.discard() if kind else self.close()

    def __del__(self) -> None:
        self._state.warn_if_open()
        self.discard()


class TextWriter(io.TextIOWrapper):
    """Text over a `Writer`, which is discarded in the same cases."""

    def __init__(self, writer: Writer, encoding: str, newline: str | None) -> None:
        self._writer = writer
        super().__init__(writer, encoding, newline=newline)  # type: ignore[arg-type,unused-ignore]

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._writer.discard() if kind else self.close()

    def __del__(self) -> None:
        self._writer.__del__()
