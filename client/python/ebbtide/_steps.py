"""Calls that take several steps, written once for the blocking and the asyncio client.

Each is a generator that does no I/O itself. It yields a native call, or a function that touches
the local disk, and gets the result or the exception. `run` drives it in a thread, and `_aio.run` in
an event loop.
"""

import contextlib
import errno
import functools
import io
import os
import pickle
import re
import secrets
import sys
import time
import warnings
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, TypeAlias, TypeVar

from . import _native
from ._native import Call, Connection
from ._session import duration
from ._types import Buffer, ChangedError, Meta, Path, Progress, PutOptions

T = TypeVar("T")
Steps: TypeAlias = Generator[Call | Callable[[], object], Any, T]
Range: TypeAlias = tuple[int | None, int | None]

# Bytes of one step of a copy.
PIECE_BYTES = 4 << 20
# The local cache keeps no smaller file whole.
WHOLE_FILE_BYTES_MIN = 1 << 20
# A transfer shows no progress bar before this time.
QUIET_S = 1.0
TICK_S = 0.1


class Meter:
    """The progress of one transfer."""

    __slots__ = ("done", "has_bar", "name", "next_at", "progress", "total")

    def __init__(self, name: str = "", progress: Progress = False) -> None:
        self.name, self.progress, self.done, self.total, self.has_bar = name, progress, 0, 0, False
        if not (progress is None or isinstance(progress, bool) or callable(progress)):
            raise TypeError("progress is True, False, None or a function (done, total)")
        self.next_at = time.monotonic() + (QUIET_S if progress is None else 0)

    def tick(self, transferred: int = 0) -> None:
        if self.progress is not False and self.total and time.monotonic() >= self.next_at:
            self.next_at = time.monotonic() + TICK_S / 2
            self._show(min(self.done + transferred, self.total))

    def _show(self, done: int) -> None:
        if callable(self.progress):
            self.progress(done, self.total)
        elif sys.stderr and (self.progress or sys.stderr.isatty()):
            self.has_bar = True
            bar = "#" * (24 * done // max(self.total, 1))
            megabytes = f"{done / 1e6:,.0f} of {self.total / 1e6:,.0f} MB"
            print(
                f"\r{self.name[-30:]} [{bar:.<24}] {megabytes}", end="", file=sys.stderr, flush=True
            )

    def end(self, is_done: bool) -> None:
        if is_done and (self.progress or self.has_bar):
            self._show(self.total)
        if self.has_bar:
            print(file=sys.stderr)


def run(steps: Steps[T], meter: Meter | None = None) -> T:
    """Runs the steps on this thread."""
    is_done = False
    try:
        step = next(steps)
        while True:
            try:
                if not isinstance(step, Call):
                    result = step()
                elif meter:
                    result = step.wait(meter.tick)
                    meter.done += step.transferred
                    meter.tick()
                else:
                    result = step.wait()
            except OSError as e:
                step = steps.throw(e)
            else:
                step = steps.send(result)
    except StopIteration as end:
        is_done = True
        value: T = end.value
        return value
    finally:
        steps.close()
        if meter:
            meter.end(is_done)


def _view(buffer: Buffer) -> memoryview:
    try:
        view = memoryview(buffer)  # type: ignore[arg-type,unused-ignore]
    except TypeError:
        hint = "encode it" if isinstance(buffer, str) else "see put_object and put_array"
        hint = "use its .numpy()" if hasattr(buffer, "numpy") else hint
        raise TypeError(f"a {type(buffer).__name__} is no buffer of bytes: {hint}") from None
    # "O" is the format of a Python object. An "O" between colons is part of a field's name.
    if "O" in view.format and "O" in re.sub(":.*?:", "", view.format):
        raise TypeError("the buffer holds Python objects, not their data: see put_object")
    return view


def source(data: Buffer) -> bytes | memoryview:
    """The bytes of any buffer. They are copied only if they aren't contiguous."""
    if type(data) is bytes:
        return data
    view = _view(data)
    return view.cast("B") if view.c_contiguous and view.nbytes else view.tobytes()


def sink(buffer: Buffer) -> memoryview:
    """The memory of a writable buffer, as bytes."""
    view = _view(buffer)
    if view.readonly:
        raise TypeError("the buffer is read-only: use a bytearray, or an array that is writable")
    if not view.c_contiguous:
        raise ValueError("the buffer isn't contiguous in C's order: use a new array")
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def _span(reader: _native.Reader, start: int | None, end: int | None) -> tuple[int, int]:
    span = range(Meta._make(reader.meta).size)[start:end]
    return span.start, len(span)


def put(
    c: Connection, path: str, parts: Iterable[Buffer], options: PutOptions, meter: Meter
) -> Steps[Meta]:
    sources = [source(part) for part in parts]
    meter.total = sum(map(len, sources))
    return Meta._make((yield c.put(path, sources, options)))


def put_many(c: Connection, files: Mapping[str, Buffer], meter: Meter) -> Steps[None]:
    sources = [(path, source(data)) for path, data in files.items()]
    meter.total = sum(len(data) for _, data in sources)
    yield c.put_many(sources)


def get(
    c: Connection, path: str, start: int | None, end: int | None, meter: Meter, got: Any = None
) -> Steps[bytes]:
    """Reads a range. If the file changes meanwhile, reads it once more. `got` is the native reader,
    if the caller has opened the file already."""
    for is_last in False, True:
        try:
            if got is None or is_last:
                got = yield c.get(path, start, end)
            if type(got) is bytes:
                meter.total = len(got)
                return got
            offset, meter.total = _span(got, start, end)
            data: bytes = yield got.read(offset, meter.total)
            break
        except ChangedError:
            # Another tool has replaced the object, or the file's node is lost. A new open by the
            # path gets the new version, or the real error.
            if is_last:
                raise
    return data


def get_many(
    c: Connection, ranges: Sequence[tuple[str, int | None, int | None]]
) -> Steps[list[bytes]]:
    results: list[Any] = yield c.get_many(ranges)
    for index, result in enumerate(results):
        if isinstance(result, ChangedError):
            results[index] = yield from get(c, *ranges[index], Meter())
        elif isinstance(result, Exception):
            raise result
    return results


def get_ranges(c: Connection, path: str, ranges: Iterable[Range]) -> Steps[list[bytes]]:
    wanted = [(path, start, end) for start, end in ranges]
    results: list[Any] = yield c.get_many(wanted)
    # All parts are read again, or they would be of two versions.
    if any(isinstance(result, ChangedError) for result in results):
        results = yield c.get_many(wanted)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results


def read_into(
    c: Connection, path: str, buffer: Buffer, start: int | None, end: int | None, meter: Meter
) -> Steps[int]:
    memory = sink(buffer)
    reader = yield c.reader(path)
    offset, meter.total = _span(reader, start, end)
    if meter.total > len(memory):
        raise ValueError(
            f"{path}: the buffer has {len(memory):,} bytes, and needs {meter.total:,}: use a larger"
            " one, or choose a part with start= and end="
        )
    count: int = yield reader.read_into(offset, memory[: meter.total])
    return count


def map_file(c: Connection, path: str) -> Steps[memoryview]:
    """Maps the local cache's copy of a file, or else reads the file."""
    reader = yield c.reader(path)
    try:
        mapping = yield reader.map()
    except ChangedError:
        # As in `get`, a new open finds the new version.
        reader = yield c.reader(path)
        mapping = yield reader.map()
    if mapping is not None:
        return memoryview(mapping)
    if Meta._make(reader.meta).size >= WHOLE_FILE_BYTES_MIN:
        advice = "to share its memory, map it after `ebb flush --wait`, and outside of a job"
        text = f"{path} isn't in S3, so this process gets a copy of its own: {advice}"
        warnings.warn(text, RuntimeWarning, stacklevel=4)
    return memoryview((yield from get(c, path, None, None, Meter(), reader)))


class _Parts(list[Buffer]):
    """A file for a serializer. It keeps the pieces, and copies none."""

    def write(self, data: Any) -> None:
        self.append(data.raw() if isinstance(data, pickle.PickleBuffer) else data)


def pickled(value: object) -> list[Buffer]:
    parts = _Parts()
    pickle.dump(value, parts, protocol=5)
    return parts


def _flat(array: Any) -> Any:
    """The memory of a contiguous array, also of a type that has no buffer, such as datetime64."""
    return (array if array.flags.c_contiguous else array.T).reshape(-1).view("u1")


def npy(value: Any) -> list[Buffer]:
    """The parts of a .npy file (numpy.lib.format)."""
    import numpy
    from numpy.lib import format

    if isinstance(value, numpy.ma.MaskedArray):
        raise TypeError("a .npy file has no mask: use put_object")
    array, parts = numpy.asarray(value), _Parts()
    if array.dtype.hasobject:
        raise TypeError("the array holds Python objects: use put_object")
    if array.nbytes > PIECE_BYTES and array.flags.forc and array.dtype.names is None:
        format.write_array_header_1_0(parts, format.header_data_from_array_1_0(array))
        return [*parts, _flat(array)]
    format.write_array(parts, array, allow_pickle=False)
    return parts


def get_array(c: Connection, path: str, meter: Meter) -> Steps[Any]:
    import numpy
    from numpy.lib import format

    got = yield c.get(path, None, None)
    try:
        if type(got) is not bytes:
            size = meter.total = Meta._make(got.meta).size
            # The longest header of version 1.0.
            head = io.BytesIO((yield got.read(0, 10 + (1 << 16))))
            if format.read_magic(head) == (1, 0):
                shape, is_fortran, dtype = format.read_array_header_1_0(head)
                length = dtype.itemsize * int(numpy.prod(shape, dtype=object))
                if dtype.hasobject or not 0 < length <= size - head.tell():
                    raise ValueError("it has Python objects, or not the size that its header says")
                array = numpy.empty(shape, dtype, order="F" if is_fortran else "C")
                if (yield got.read_into(head.tell(), sink(_flat(array)))) < length:
                    raise ChangedError(errno.ESTALE, f"{path}: it was cut short during the read")
                return array
            got = yield got.read(0, size)
        return format.read_array(io.BytesIO(got), allow_pickle=False)
    except ValueError as e:
        raise ValueError(f"{path} is no .npy file of put_array or numpy.save: {e}") from None


def upload(c: Connection, local: Path, path: str, options: PutOptions, meter: Meter) -> Steps[Meta]:
    with open(local, "rb") as file:
        meter.total = os.fstat(file.fileno()).st_size
        writer, offset = (yield c.writer(path, options)), 0
        while piece := (yield functools.partial(file.read, PIECE_BYTES)):
            yield writer.write(offset, piece)
            offset += len(piece)
        return Meta._make((yield writer.finish()))


def download(c: Connection, path: str, local: Path, meter: Meter) -> Steps[Meta]:
    reader = yield c.reader(path)
    meta = Meta._make(reader.meta)
    meter.total = meta.size
    # A device or a pipe is written, and never replaced.
    is_special = os.path.exists(local) and not os.path.isfile(local)
    target = os.fspath(local) if is_special else os.path.realpath(local)
    os.makedirs(os.path.dirname(os.path.abspath(target)), exist_ok=True)
    partial = os.path.join(os.path.dirname(target), f".ebb-{secrets.token_hex(8)}")
    try:
        with open(target, "wb") if is_special else open(partial, "xb") as file:
            for offset in range(0, meta.size, PIECE_BYTES):
                piece = yield reader.read(offset, PIECE_BYTES)
                if len(piece) < min(PIECE_BYTES, meta.size - offset):
                    raise ChangedError(errno.ESTALE, f"{path}: it was cut short during the read")
                yield functools.partial(file.write, piece)
        if not is_special:
            os.replace(partial, target)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(partial)
        raise
    return meta


def flush(c: Connection, path: str, timeout: float | str | None) -> Steps[None]:
    yield c.flush(path, None if timeout is None else duration(timeout))


def warm(c: Connection, path: str, timeout: float | str | None) -> Steps[None]:
    if links := (yield c.warm(path, None if timeout is None else duration(timeout))):
        text = f"{path}: some symbolic links were not followed: {'; '.join(links)}"
        warnings.warn(text, RuntimeWarning, stacklevel=4)


def exists(c: Connection, path: str) -> Steps[bool]:
    try:
        yield c.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def open_writer(c: Connection, path: str, mode: str, version: str | None) -> Steps[tuple[Any, int]]:
    """A native writer, and its position. The mode is `w`, `x` or `a`."""
    try:
        old = Meta._make((yield c.stat(path)))
    except FileNotFoundError:
        old = None
    # These checks fail early. Without them the close would fail, after all the writes.
    if old and old.kind == "directory":
        raise IsADirectoryError(errno.EISDIR, f"{path}: it is a directory")
    if old and mode == "x":
        raise FileExistsError(errno.EEXIST, f"{path}: the file exists")
    if not old or mode != "a":
        return (yield c.writer(path, PutOptions(mode != "w", version))), 0
    reader, offset = (yield c.reader(path)), 0
    version = version or Meta._make(reader.meta).version
    writer = yield c.writer(path, PutOptions(if_version=version))
    while piece := (yield reader.read(offset, PIECE_BYTES)):
        yield writer.write(offset, piece)
        offset += len(piece)
    return writer, offset


def end_job(c: Connection, directory: str) -> Steps[None]:
    with contextlib.suppress(FileNotFoundError):
        yield c.end_job(directory)
