"""The blocking client, and its jobs."""

import builtins
import io
import os
import pickle
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from . import _steps
from ._io import Reader, ReadState, TextWriter, Writer, WriteState
from ._native import Connection
from ._session import PathScope, Session, Settings, byte_count, duration
from ._steps import Meter, Range, run
from ._types import (
    Buffer,
    ChangedError,
    JobHints,
    LocalCacheStats,
    Meta,
    Path,
    Progress,
    PutOptions,
)

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray

P = TypeVar("P", bound=PathScope)


class Files(PathScope):
    """The calls that a client and a job have in common."""

    def put(
        self,
        path: Path,
        data: Buffer,
        *,
        if_absent: bool = False,
        if_version: str | None = None,
        sync: bool = True,
        progress: Progress = None,
    ) -> Meta:
        """Creates or replaces a file in one step, and creates missing directories.

        `data` is `bytes` or any other buffer, and must not change during the call. When the call
        returns, the file is durable in the cluster. It is in S3 some seconds later.

        With `if_absent`, an existing file raises `FileExistsError`. With `if_version`, a file with
        another `Meta.version` raises `ChangedError`. `sync=False` saves a request: the put is then
        lost if this process is killed within 0.2 s. If it is lost in a long outage, each later
        change of this client raises `OSError`.
        """
        meter = Meter(str(path), progress)
        options = PutOptions(if_absent, if_version, sync)
        return run(_steps.put(*self._resolve(path), [data], options, meter), meter)

    def put_many(self, files: Mapping[str, Buffer], *, progress: Progress = None) -> None:
        """Puts several files, faster than one by one. After an error, some of them may exist."""
        connection = self._connection_for(files)
        meter, files = Meter("files", progress), {self._path(p): d for p, d in files.items()}
        run(_steps.put_many(connection, files, meter), meter)

    def get(
        self,
        path: Path,
        start: int | None = None,
        end: int | None = None,
        *,
        progress: Progress = None,
    ) -> bytes:
        """Reads a file, or the part `[start:end]`. As in a slice, negative offsets count from the
        end, and the result is shorter if the file ends first."""
        (connection, at), got = self._resolve(path), None
        if progress is None or progress is False:
            # A small file needs no meter and no steps.
            try:
                got = connection.get(at, start, end).wait()
            except ChangedError:
                pass
            if type(got) is bytes:
                return got
        meter = Meter(str(path), progress)
        return run(_steps.get(connection, at, start, end, meter, got), meter)

    def get_ranges(self, path: Path, ranges: Iterable[Range]) -> builtins.list[bytes]:
        """Reads several parts `(start, end)` of one version of a file, 64 at a time."""
        connection, path = self._resolve(path)
        return run(_steps.get_ranges(connection, path, ranges))

    def get_many(self, paths: Iterable[Path]) -> builtins.list[bytes]:
        """Reads several files. Raises the error of the first one that fails.

        Up to 256 files share one request, so small files come much faster than with `get`."""
        return run(_steps.get_many(*whole_files(self, paths)))

    def read_into(
        self,
        path: Path,
        buffer: Buffer,
        start: int | None = None,
        end: int | None = None,
        *,
        progress: Progress = None,
    ) -> int:
        """Like `get`, straight into the beginning of `buffer`. Returns the number of bytes.

        The buffer is a `bytearray`, a numpy array, `tensor.numpy()`, or any other that is writable
        and contiguous. One that is too small raises `ValueError`, and stays as it was.
        """
        meter = Meter(str(path), progress)
        return run(_steps.read_into(*self._resolve(path), buffer, start, end, meter), meter)

    def map(self, path: Path) -> memoryview:
        """A file as read-only memory, which all processes with the same `cache_dir` share.

        First fetches the whole file into the local cache. The bytes never change, and stay as long
        as the result or a view of it exists, whatever happens to the file, the cache or the client.

        A file of less than 1 MiB is read into this process instead. So is one that isn't in S3,
        with a `RuntimeWarning`. Raises `OSError` without a cache, or if the file doesn't fit.
        """
        return run(_steps.map_file(*self._resolve(path)))

    def get_and_delete(self, path: Path) -> bytes:
        """Takes a file. Of several callers one gets it, and the others `FileNotFoundError`."""
        connection, path = self._resolve(path)
        data: bytes = connection.get_and_delete(path).wait()
        return data

    def put_array(self, path: Path, array: "ArrayLike", *, progress: Progress = None) -> Meta:
        """Puts a numpy array as a .npy file, which `numpy.load` reads, too."""
        meter = Meter(str(path), progress)
        return run(_steps.put(*self._resolve(path), _steps.npy(array), DEFAULT_PUT, meter), meter)

    def get_array(self, path: Path, *, progress: Progress = None) -> "NDArray[Any]":
        """Reads a .npy file into a new, writable array. Another file raises `ValueError`."""
        meter = Meter(str(path), progress)
        array: NDArray[Any] = run(_steps.get_array(*self._resolve(path), meter), meter)
        return array

    def put_object(self, path: Path, value: object, *, progress: Progress = None) -> Meta:
        """Puts the pickle of any value, which `pickle.load` reads, too."""
        meter = Meter(str(path), progress)
        return run(
            _steps.put(*self._resolve(path), _steps.pickled(value), DEFAULT_PUT, meter), meter
        )

    def get_object(self, path: Path, *, progress: Progress = None) -> Any:
        """Unpickles a file. That can run any code, so you must trust all who can write it."""
        return pickle.loads(self.get(path, progress=progress))

    def upload(self, local: Path, path: Path, *, progress: Progress = None) -> Meta:
        """Puts a file of the local disk, of any size."""
        (connection, path), meter = self._resolve(path), Meter(str(path), progress)
        return run(_steps.upload(connection, local, path, DEFAULT_PUT, meter), meter)

    def download(self, path: Path, local: Path, *, progress: Progress = None) -> Meta:
        """Copies a file to the local disk, where it appears when it is complete."""
        meter = Meter(str(path), progress)
        return run(_steps.download(*self._resolve(path), local, meter), meter)

    @overload
    def open(self, path: Path, mode: Literal["rb"] = "rb") -> Reader: ...
    @overload
    def open(
        self, path: Path, mode: Literal["wb", "xb", "ab"], *, if_version: str | None = None
    ) -> Writer: ...
    @overload
    def open(
        self,
        path: Path,
        mode: Literal["r", "w", "x", "a", "rt", "wt", "xt", "at"],
        *,
        if_version: str | None = None,
        encoding: str = "utf-8",
        newline: str | None = None,
    ) -> io.TextIOWrapper: ...
    def open(
        self,
        path: Path,
        mode: str = "rb",
        *,
        if_version: str | None = None,
        encoding: str = "utf-8",
        newline: str | None = None,
    ) -> Reader | Writer | io.TextIOWrapper:
        """Opens a file, as the built-in `open` does: see `Reader` and `Writer`.

        A written file appears at the close, in one step. Mode `a` begins with a copy of the file,
        and its close raises `ChangedError` if another writer was faster. There is no mode `+`.
        """
        connection, path = self._resolve(path)
        kind, is_text = mode[:1], not mode.endswith("b")
        if kind not in ("r", "w", "x", "a") or mode[1:] not in ("", "b", "t"):
            raise ValueError(f"the mode is r, w, x or a, with or without b, and not {mode!r}")
        if kind == "r":
            reader = Reader(ReadState(self._session, connection.reader(path).wait()))
            return io.TextIOWrapper(reader, encoding, newline=newline) if is_text else reader
        opened = run(_steps.open_writer(connection, path, kind, if_version))
        writer = Writer(WriteState(self._session, path, *opened))
        return TextWriter(writer, encoding, newline) if is_text else writer

    def stat(self, path: Path) -> Meta:
        """The metadata of a file or directory. Follows symbolic links."""
        connection, path = self._resolve(path)
        return Meta._make(connection.stat(path).wait())

    def exists(self, path: Path) -> bool:
        """Whether there is a file or directory."""
        return run(_steps.exists(*self._resolve(path)))

    def wait_for(self, path: Path, timeout: float | str | None = None) -> Meta:
        """Waits until a file exists. Raises `TimeoutError` after `timeout` seconds."""
        connection, path = self._resolve(path)
        limit = None if timeout is None else duration(timeout)
        return Meta._make(connection.wait_for(path, limit).wait())

    def list(self, path: Path = "") -> builtins.list[Meta]:
        """The entries of a directory, in the order of their names."""
        connection, path = self._resolve(path)
        return [*map(Meta._make, connection.list(path).wait())]

    def walk(self, path: Path = "") -> builtins.list[Meta]:
        """Everything below a directory. Each directory comes before its entries."""
        connection, path = self._resolve(path)
        return [*map(Meta._make, connection.walk(path).wait())]

    def create_dir(self, path: Path) -> None:
        """Creates a directory, and those above it. Does nothing if it exists."""
        connection, path = self._resolve(path)
        connection.create_dir(path).wait()

    def flush(self, path: Path = "", *, timeout: float | str | None = None) -> None:
        """Waits until the bucket has all that was written at and below `path`, also through a
        mount, as `ebb flush --wait` does. A file of `open` counts from its close.

        Raises `OSError` with the files that the bucket hasn't taken, or `TimeoutError` after
        `timeout` seconds. The cluster then keeps the files, and goes on trying.
        """
        run(_steps.flush(*self._resolve(path), timeout))

    def warm(self, path: Path = "", *, timeout: float | str | None = None) -> None:
        """Waits until the data nodes have cached all files at and below `path`, as
        `ebb warm --wait` does. A `RuntimeWarning` names the symbolic links that it skips.

        Raises `OSError` if the files don't fit or can't be fetched. Raises `TimeoutError` after
        `timeout` seconds, and the fetch then goes on.
        """
        run(_steps.warm(*self._resolve(path), timeout))

    def keep_warm(self, path: Path) -> None:
        """Has the cluster fetch a file or directory, and keep it in its cache, as
        `ebb warm --keep` does. Doesn't wait for the fetch. Needs the cluster's key."""
        connection, path = self._resolve(path)
        connection.keep_warm(path).wait()

    def stop_keeping_warm(self, path: Path) -> None:
        """Undoes `keep_warm`. The data stays in the cache until its space is needed."""
        connection, path = self._resolve(path)
        connection.stop_keeping_warm(path).wait()

    def delete(self, path: Path) -> None:
        """Removes a file, or an empty directory."""
        connection, path = self._resolve(path)
        connection.delete(path).wait()

    def delete_dir(self, path: Path) -> None:
        """Removes an empty directory, and never a file."""
        connection, path = self._resolve(path)
        connection.delete_dir(path).wait()

    def delete_all(self, path: Path) -> None:
        """Removes a file, or a directory with all below it. Does nothing if it is missing."""
        connection, path = self._resolve(path)
        connection.delete_all(path).wait()

    def rename(self, source: Path, target: Path, *, if_absent: bool = False) -> None:
        """Renames a file or directory in one step, but not into a job or out of one. Replaces a
        file at `target`, or with `if_absent` raises `FileExistsError`."""
        connection, source = self._resolve(source, target)
        connection.rename(source, self._path(target), if_absent).wait()

    def copy(self, source: Path, target: Path, *, if_absent: bool = False) -> Meta:
        """Puts a copy of a file. The bytes pass through this process."""
        connection, source = self._resolve(source, target)
        return Meta._make(connection.copy(source, self._path(target), PutOptions(if_absent)).wait())

    def sync(self) -> None:
        """Waits until all puts with `sync=False` are durable in the cluster."""
        self._session.connection().sync().wait()


DEFAULT_PUT = PutOptions()


def whole_files(
    scope: PathScope, paths: Iterable[Path]
) -> tuple[Connection, list[tuple[str, None, None]]]:
    if isinstance(paths, str):
        raise TypeError("get_many takes a list of paths: for one path use get")
    paths = [*paths]
    return scope._connection_for(paths), [(scope._path(path), None, None) for path in paths]


def job_hints(
    latency_sensitive: bool, concurrency: int, capacity: float | str, peak: float | str
) -> JobHints:
    if not 0 <= concurrency < 1 << 32:
        raise ValueError("concurrency is out of range: leave it at 0 if you don't know it")
    sizes = byte_count("capacity", capacity), byte_count("peak", peak)
    return JobHints(bool(latency_sensitive), int(concurrency), *sizes)


def _from_session(kind: type[P], session: Session, prefix: str = "") -> P:
    """Makes a client or job on an existing session, without its `__init__`."""
    scope = kind.__new__(kind)
    scope._session, scope._prefix = session, prefix
    return scope


class ClientBase(PathScope):
    """The part of a client that is the same with and without asyncio."""

    @property
    def storage_options(self) -> dict[str, Any]:
        """For the argument `storage_options` of pandas, dask and others: this cluster and its
        secret."""
        return {"settings": self._session.settings}

    def local_cache_stats(self) -> LocalCacheStats:
        """What this client has done with the cache in `cache_dir`, in this process."""
        return LocalCacheStats._make(self._session.connection().local_cache_stats())

    def __reduce__(self) -> tuple[Any, ...]:
        return _from_session, (type(self), self._session)

    def __repr__(self) -> str:
        state = ", closed" if self._session.is_closed else ""
        return f"<ebbtide.{type(self).__name__} of {self._session.settings.access.servers}{state}>"

    def __dask_tokenize__(self) -> object:
        return type(self).__name__, repr(self._session.settings), self._prefix


class JobBase(ClientBase):
    """The part of a job that is the same with and without asyncio."""

    # The process that has begun the job, and ends it. None after unpickling, and for `job_at`.
    _owner_pid: int | None = None

    @classmethod
    def _at_dir(cls, session: Session, directory: Path) -> Self:
        directory = os.fspath(directory).removeprefix("ebb:").strip("/")
        if not directory.startswith(".ebb/jobs/") or directory.count("/") != 2:
            raise ValueError(f"{directory} is no job: its path is .ebb/jobs/LABEL-NUMBER")
        return _from_session(cls, session, f"{directory}/")

    @property
    def dir(self) -> str:
        """Its directory, from the root: `.ebb/jobs/LABEL-NUMBER`."""
        return self._prefix[:-1]

    @property
    def url(self) -> str:
        """Its directory for fsspec: `ebb://.ebb/jobs/LABEL-NUMBER`."""
        return f"ebb://{self.dir}"

    def __reduce__(self) -> tuple[Any, ...]:
        return _from_session, (type(self), self._session, self._prefix)

    def __repr__(self) -> str:
        return f"<ebbtide.{type(self).__name__} {self.dir}>"

    def _is_owner(self) -> bool:
        return self._owner_pid == os.getpid() and not self._session.is_closed


class Job(JobBase, Files):
    """A directory for the data between the steps of a computation. `Client.job` begins one.

    It has the calls of a client. Their paths begin in its directory, unless they begin with `/` or
    with `dir`. Its files go to S3 only if the data nodes can't keep them.

    The job ends with its `with` block, with `end`, when the client that began it is closed, or 30
    to 40 s after that process is killed. Then its files are removed. Workers get it by a fork or as
    a pickle, and their `with` blocks don't end it.
    """

    def keep(self, source: Path, target: Path) -> int:
        """Copies a file or directory of the job to `target`, which begins at the root. The copy
        appears in one step. Returns its bytes."""
        connection, source = self._resolve(source, target)
        copied: int = connection.keep(self.dir, source, PathScope()._path(target)).wait()
        return copied

    def end(self) -> None:
        """Ends the job, from any process. Does nothing if it has ended."""
        run(_steps.end_job(self._session.connection(), self.dir))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_owner():
            self.end()


class Client(ClientBase, Files):
    """A connection to a cluster. Threads and forked children may share it, and it can be pickled.

    Without arguments it finds the cluster as the command `ebb` does: by EBB_CLUSTER and EBB_TOKEN,
    EBB_TOKEN_FILE or EBB_KEY_FILE, else the one that `ebb up` runs on this machine.

    Paths begin at the root, and are the same as in a mount and in the bucket. Calls release the
    GIL, and Ctrl-C ends them. A pickle of a client or job has its secret.

    Sizes and timeouts may also be texts with a unit, such as "4GiB" and "5m".

    Args:
        cluster: the metadata servers, `host:port[,…]`.
        token: a token of `ebb token create`.
        token_file: a file with a token. It is read again when the token has ended.
        key_file: a file with the cluster's key.
        directory: the directory of a local cluster, as in `ebb up --dir`.
        timeout: seconds for which a call waits for servers, before it raises `TimeoutError`.
        cache_dir: the absolute path of a directory on this machine, in which clean file data is
            cached. All clients and mounts of one user may share it.
        cache_size: the bytes that this cache may take. The default is 10 GiB.
        memory: the bytes that the client's buffers may take in each process, from 256 MiB (the
            default) to 4 GiB. With more, more data is in flight to a large cluster.

    Raises:
        ConnectionError: no cluster was found, or none has replied in 10 s.
        PermissionError: the cluster refuses the token or the key.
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
        self._session.connection().connect().wait()

    def job(
        self,
        label: str = "job",
        *,
        latency_sensitive: bool = False,
        concurrency: int = 0,
        capacity: float | str = 0,
        peak: float | str = 0,
    ) -> Job:
        """Begins a job. The hints limit nothing, and 0 means unknown.

        Args:
            label: 1 to 64 ASCII letters, digits, `.`, `_` or `-`. It need not be unique.
            latency_sensitive: keep its files in memory, if there is room.
            concurrency: the number of its workers.
            capacity: the bytes of its files, or a size such as "4GiB".
            peak: the most bytes per second that it reads and writes.
        """
        hints = job_hints(latency_sensitive, concurrency, capacity, peak)
        job = Job._at_dir(self._session, self._session.connection().begin_job(label, hints).wait())
        job._owner_pid = os.getpid()
        return job

    def job_at(self, directory: Path) -> Job:
        """A job that another program has begun, such as `os.environ["EBB_JOB_PATH"]` below
        `ebb job run`. Its `with` block doesn't end it."""
        return Job._at_dir(self._session, directory)

    def close(self) -> None:
        """Syncs, ends this client's jobs, and disconnects. The end of the process does the same.
        In a worker, this closes only the worker's copy."""
        if call := self._session.close():
            call.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
