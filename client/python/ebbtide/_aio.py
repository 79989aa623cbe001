"""The client for asyncio. Threads of the native module run the calls. They wake the event loop
through a descriptor, the `Notifier`."""

import asyncio
import builtins
import contextlib
import itertools
import os
import pickle
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeVar, overload

from . import _native, _steps
from ._client import DEFAULT_PUT, ClientBase, JobBase, job_hints, whole_files
from ._io import ReadState, WriteState
from ._native import Call
from ._session import PathScope, Session, Settings, duration
from ._steps import Meter, Range, Steps
from ._types import Buffer, Meta, Path, Progress, PutOptions

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

T = TypeVar("T")


class _PendingCalls:
    """The calls for which one event loop waits."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.notifier, self.numbers = _native.Notifier(), itertools.count()
        self.calls: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.notifier.fileno(), self._wake)

    def _wake(self) -> None:
        for number in self.notifier.take():
            if (ended := self.calls.get(number)) and not ended.done():
                ended.set_result(None)


# Both references are weak. A loop keeps its `_PendingCalls` alive, as the callback of its reader.
_loops: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, weakref.ref[_PendingCalls]]
_loops = weakref.WeakKeyDictionary()


async def wait(call: Call, meter: Meter | None = None) -> Any:
    """The result of a call. A cancelled task cancels the call."""
    loop = asyncio.get_running_loop()
    pending = _loops[loop]() if loop in _loops else None
    if pending is None:
        pending = _PendingCalls(loop)
        _loops[loop] = weakref.ref(pending)
    number = next(pending.numbers)
    ended = pending.calls[number] = loop.create_future()
    try:
        call.start(pending.notifier, number)
        if meter and meter.total > _steps.PIECE_BYTES and meter.progress is not False:
            while not (await asyncio.wait([ended], timeout=_steps.TICK_S))[0]:
                meter.tick(call.transferred)
        await ended
        return call.result()
    finally:
        del pending.calls[number]
        call.cancel()


async def run(steps: Steps[T], meter: Meter | None = None) -> T:
    """Runs the steps in this event loop."""
    is_done = False
    try:
        step = next(steps)
        while True:
            try:
                if not isinstance(step, Call):
                    result = await asyncio.to_thread(step)
                else:
                    result = await wait(step, meter)
                    if meter:
                        meter.done += step.transferred
                        meter.tick()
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


class Opening(Awaitable[T], Generic[T]):
    """The result of a call that works with `await`, and with `async with`."""

    def __init__(self, begin: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._begin = begin

    def __await__(self) -> Generator[Any, None, T]:
        return self._begin().__await__()

    async def __aenter__(self) -> T:
        value = await self._begin()
        self._value: Any = value
        return value

    async def __aexit__(self, *failure: object) -> None:
        await self._value.__aexit__(*failure)


class AsyncReader:
    """A file that is open for reading: see `Reader`. One task at a time may use it."""

    def __init__(self, state: ReadState) -> None:
        self._state, self.meta = state, state.meta

    async def read(self, size: int = -1) -> bytes:
        """Reads `size` bytes, or fewer at the end of the file. Without `size`, reads the rest."""
        return await run(self._state.read(size))

    async def readinto(self, buffer: Buffer) -> int:
        """Fills the buffer, or less of it at the end of the file. Returns the number of bytes."""
        return await run(self._state.read_into(buffer))

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Moves the position, and returns it."""
        return self._state.seek(offset, whence)

    def tell(self) -> int:
        """The position."""
        return self._state.at

    async def close(self) -> None:
        """Closes the file."""
        self._state.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncWriter:
    """A new file that appears at the close: see `Writer`."""

    def __init__(self, state: WriteState) -> None:
        self._state, self._is_closed = state, False
        self.meta: Meta | None = None
        """The metadata, after the close."""

    async def write(self, data: Buffer) -> int:
        """Writes all of `data`, and returns its length."""
        return await run(self._state.write(data))

    async def close(self) -> None:
        """Gives the file its name. It is durable in the cluster when this returns."""
        if not self._is_closed:
            self._is_closed = True
            self.meta = await run(self._state.finish())

    def discard(self) -> None:
        """Closes the file without giving it its name."""
        self._state.file, self._is_closed = None, True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        self.discard() if kind else await self.close()

    def __del__(self) -> None:
        self._state.warn_if_open()


class AsyncFiles(PathScope):
    """The calls that a client and a job have in common."""

    async def put(
        self,
        path: Path,
        data: Buffer,
        *,
        if_absent: bool = False,
        if_version: str | None = None,
        sync: bool = True,
        progress: Progress = None,
    ) -> Meta:
        """Creates or replaces a file in one step: see `Client.put`."""
        meter, options = Meter(str(path), progress), PutOptions(if_absent, if_version, sync)
        return await run(_steps.put(*self._resolve(path), [data], options, meter), meter)

    async def put_many(self, files: Mapping[str, Buffer], *, progress: Progress = None) -> None:
        """Puts several files: see `Client.put_many`."""
        connection = self._connection_for(files)
        meter, files = Meter("files", progress), {self._path(p): d for p, d in files.items()}
        await run(_steps.put_many(connection, files, meter), meter)

    async def get(
        self,
        path: Path,
        start: int | None = None,
        end: int | None = None,
        *,
        progress: Progress = None,
    ) -> bytes:
        """Reads a file, or the part `[start:end]`: see `Client.get`."""
        meter = Meter(str(path), progress)
        return await run(_steps.get(*self._resolve(path), start, end, meter), meter)

    async def get_ranges(self, path: Path, ranges: Iterable[Range]) -> builtins.list[bytes]:
        """Reads several parts `(start, end)` of a file: see `Client.get_ranges`."""
        connection, path = self._resolve(path)
        return await run(_steps.get_ranges(connection, path, ranges))

    async def get_many(self, paths: Iterable[Path]) -> builtins.list[bytes]:
        """Reads several files: see `Client.get_many`."""
        return await run(_steps.get_many(*whole_files(self, paths)))

    async def read_into(
        self,
        path: Path,
        buffer: Buffer,
        start: int | None = None,
        end: int | None = None,
        *,
        progress: Progress = None,
    ) -> int:
        """Reads into a buffer, and returns the number of bytes: see `Client.read_into`."""
        meter = Meter(str(path), progress)
        return await run(_steps.read_into(*self._resolve(path), buffer, start, end, meter), meter)

    async def map(self, path: Path) -> memoryview:
        """A file as read-only memory that processes share: see `Client.map`."""
        return await run(_steps.map_file(*self._resolve(path)))

    async def get_and_delete(self, path: Path) -> bytes:
        """Takes a file: see `Client.get_and_delete`. If the task is cancelled, the file is back a
        moment later, unless a new file has its name by then."""
        connection, path = self._resolve(path)
        call = connection.get_and_delete(path)
        try:
            data: bytes = await wait(call)
        except asyncio.CancelledError:
            try:
                data = call.result()
            except (OSError, RuntimeError):
                # The call has failed, or had not ended. Then the library puts the file back.
                raise asyncio.CancelledError from None
            # This blocks the event loop, so that no second cancel can lose the data.
            with contextlib.suppress(FileExistsError):
                connection.put(path, [data], PutOptions(if_absent=True)).wait()
            raise
        return data

    async def put_array(self, path: Path, array: "ArrayLike", *, progress: Progress = None) -> Meta:
        """Puts a numpy array as a .npy file."""
        meter = Meter(str(path), progress)
        return await run(
            _steps.put(*self._resolve(path), _steps.npy(array), DEFAULT_PUT, meter), meter
        )

    async def get_array(self, path: Path, *, progress: Progress = None) -> "NDArray[Any]":
        """Reads a .npy file into a new array."""
        meter = Meter(str(path), progress)
        array: NDArray[Any] = await run(_steps.get_array(*self._resolve(path), meter), meter)
        return array

    async def put_object(self, path: Path, value: object, *, progress: Progress = None) -> Meta:
        """Puts the pickle of any value."""
        meter = Meter(str(path), progress)
        return await run(
            _steps.put(*self._resolve(path), _steps.pickled(value), DEFAULT_PUT, meter), meter
        )

    async def get_object(self, path: Path, *, progress: Progress = None) -> Any:
        """Unpickles a file. That can run any code, so you must trust all who can write it."""
        return pickle.loads(await self.get(path, progress=progress))

    async def upload(self, local: Path, path: Path, *, progress: Progress = None) -> Meta:
        """Puts a file of the local disk, of any size."""
        (connection, path), meter = self._resolve(path), Meter(str(path), progress)
        return await run(_steps.upload(connection, local, path, DEFAULT_PUT, meter), meter)

    async def download(self, path: Path, local: Path, *, progress: Progress = None) -> Meta:
        """Copies a file to the local disk, where it appears when it is complete."""
        meter = Meter(str(path), progress)
        return await run(_steps.download(*self._resolve(path), local, meter), meter)

    @overload
    def open(self, path: Path, mode: Literal["rb"] = "rb") -> Opening[AsyncReader]: ...
    @overload
    def open(
        self, path: Path, mode: Literal["wb", "xb", "ab"], *, if_version: str | None = None
    ) -> Opening[AsyncWriter]: ...
    def open(self, path: Path, mode: str = "rb", *, if_version: str | None = None) -> Opening[Any]:
        """Opens a file of bytes, with `await` or `async with`: see `Client.open`."""
        connection, name = self._resolve(path)
        if mode not in ("rb", "wb", "xb", "ab"):
            raise ValueError(f"the mode is rb, wb, xb or ab, and not {mode!r}")

        async def begin() -> AsyncReader | AsyncWriter:
            if mode == "rb":
                return AsyncReader(ReadState(self._session, await wait(connection.reader(name))))
            opened = await run(_steps.open_writer(connection, name, mode[0], if_version))
            return AsyncWriter(WriteState(self._session, name, *opened))

        return Opening(begin)

    async def stat(self, path: Path) -> Meta:
        """The metadata of a file or directory. Follows symbolic links."""
        connection, path = self._resolve(path)
        return Meta._make(await wait(connection.stat(path)))

    async def exists(self, path: Path) -> bool:
        """Whether there is a file or directory."""
        return await run(_steps.exists(*self._resolve(path)))

    async def wait_for(self, path: Path, timeout: float | str | None = None) -> Meta:
        """Waits until a file exists. Raises `TimeoutError` after `timeout` seconds."""
        connection, path = self._resolve(path)
        limit = None if timeout is None else duration(timeout)
        return Meta._make(await wait(connection.wait_for(path, limit)))

    async def list(self, path: Path = "") -> builtins.list[Meta]:
        """The entries of a directory, in the order of their names."""
        connection, path = self._resolve(path)
        return [*map(Meta._make, await wait(connection.list(path)))]

    async def walk(self, path: Path = "") -> builtins.list[Meta]:
        """Everything below a directory. Each directory comes before its entries."""
        connection, path = self._resolve(path)
        return [*map(Meta._make, await wait(connection.walk(path)))]

    async def create_dir(self, path: Path) -> None:
        """Creates a directory, and those above it. Does nothing if it exists."""
        connection, path = self._resolve(path)
        await wait(connection.create_dir(path))

    async def flush(self, path: Path = "", *, timeout: float | str | None = None) -> None:
        """Waits until the bucket has all at and below `path`: see `Client.flush`."""
        await run(_steps.flush(*self._resolve(path), timeout))

    async def warm(self, path: Path = "", *, timeout: float | str | None = None) -> None:
        """Waits until the data nodes have cached all at and below `path`: see `Client.warm`."""
        await run(_steps.warm(*self._resolve(path), timeout))

    async def keep_warm(self, path: Path) -> None:
        """Has the cluster fetch a file or directory, and keep it in its cache, as
        `ebb warm --keep` does. Doesn't wait for the fetch. Needs the cluster's key."""
        connection, path = self._resolve(path)
        await wait(connection.keep_warm(path))

    async def stop_keeping_warm(self, path: Path) -> None:
        """Undoes `keep_warm`. The data stays in the cache until its space is needed."""
        connection, path = self._resolve(path)
        await wait(connection.stop_keeping_warm(path))

    async def delete(self, path: Path) -> None:
        """Removes a file, or an empty directory."""
        connection, path = self._resolve(path)
        await wait(connection.delete(path))

    async def delete_dir(self, path: Path) -> None:
        """Removes an empty directory, and never a file."""
        connection, path = self._resolve(path)
        await wait(connection.delete_dir(path))

    async def delete_all(self, path: Path) -> None:
        """Removes a file, or a directory with all below it. Does nothing if it is missing."""
        connection, path = self._resolve(path)
        await wait(connection.delete_all(path))

    async def rename(self, source: Path, target: Path, *, if_absent: bool = False) -> None:
        """Renames a file or directory in one step: see `Client.rename`."""
        connection, source = self._resolve(source, target)
        await wait(connection.rename(source, self._path(target), if_absent))

    async def copy(self, source: Path, target: Path, *, if_absent: bool = False) -> Meta:
        """Puts a copy of a file. The bytes pass through this process."""
        connection, source = self._resolve(source, target)
        call = connection.copy(source, self._path(target), PutOptions(if_absent))
        return Meta._make(await wait(call))

    async def sync(self) -> None:
        """Waits until all puts with `sync=False` are durable in the cluster."""
        await wait(self._session.connection().sync())


class AsyncJob(JobBase, AsyncFiles):
    """A directory for the data between the steps of a computation: see `Job`."""

    async def keep(self, source: Path, target: Path) -> int:
        """Copies a file or directory out of the job: see `Job.keep`."""
        connection, source = self._resolve(source, target)
        copied: int = await wait(connection.keep(self.dir, source, PathScope()._path(target)))
        return copied

    async def end(self) -> None:
        """Ends the job, from any process. Does nothing if it has ended."""
        await run(_steps.end_job(self._session.connection(), self.dir))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._is_owner():
            await self.end()


class AsyncClient(ClientBase, AsyncFiles):
    """A `Client` for asyncio, with the same arguments. Several event loops may use it.

    It connects in `async with`, or at its first call. A cancelled call stops at once, and doesn't
    touch its buffer again. A change that it has sent may still happen.
    """

    def __init__(
        self,
        cluster: str | None = None,
        *,
        token: str | None = None,
        token_file: Path | None = None,
        key_file: Path | None = None,
        directory: Path | None = None,
        timeout: float | str = 60,
        cache_dir: Path | None = None,
        cache_size: float | str | None = None,
        memory: float | str | None = None,
    ) -> None:
        settings = Settings.find(
            cluster,
            token=token,
            token_file=token_file,
            key_file=key_file,
            directory=directory,
            timeout=timeout,
            cache_dir=cache_dir,
            cache_size=cache_size,
            memory=memory,
        )
        self._session = Session(settings, is_shared=False)

    def job(
        self,
        label: str = "job",
        *,
        latency_sensitive: bool = False,
        concurrency: int = 0,
        capacity: float | str = 0,
        peak: float | str = 0,
    ) -> Opening[AsyncJob]:
        """Begins a job, with `await` or `async with`: see `Client.job`."""
        hints = job_hints(latency_sensitive, concurrency, capacity, peak)

        async def begin() -> AsyncJob:
            directory = await wait(self._session.connection().begin_job(label, hints))
            job = AsyncJob._at_dir(self._session, directory)
            job._owner_pid = os.getpid()
            return job

        return Opening(begin)

    def job_at(self, directory: Path) -> AsyncJob:
        """A job that another program has begun: see `Client.job_at`."""
        return AsyncJob._at_dir(self._session, directory)

    async def close(self) -> None:
        """Syncs, ends this client's jobs, and disconnects."""
        if call := self._session.close():
            await wait(call)

    async def __aenter__(self) -> Self:
        await wait(self._session.connection().connect())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
