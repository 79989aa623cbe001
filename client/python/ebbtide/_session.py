"""Where a cluster is, and the connections to it."""

import dataclasses
import datetime
import hashlib
import os
import re
import warnings
import weakref
from collections.abc import Iterable
from typing import Any, Self

from . import _exit, _native
from ._types import ClusterAccess, Path

# Longer timeouts are shortened to this. They would overflow a clock, and never end anyway.
SECONDS_MAX = 1e9
_TOKEN = re.compile(r"ebb1\.[\w.-]{64,}")


def byte_count(name: str, size: float | str) -> int:
    """Checks the argument `name`: a number of bytes, or a size such as "4GiB"."""
    try:
        size = _native.parse_bytes(size) if isinstance(size, str) else size
    except ValueError as e:
        raise ValueError(f"{name}={e}") from None
    if not 0 <= size < 2**63:
        raise ValueError(f'{name} is out of range: give bytes, or a size such as "4GiB"')
    return int(size)


def duration(timeout: float | str) -> datetime.timedelta:
    """Checks a timeout: a number of seconds, or a duration such as "5m"."""
    seconds = _native.parse_seconds(timeout) if isinstance(timeout, str) else timeout
    if not seconds >= 0:
        raise ValueError(f"a timeout is a number of seconds, not {seconds}")
    return datetime.timedelta(seconds=min(seconds, SECONDS_MAX))


@dataclasses.dataclass(frozen=True, repr=False)
class Settings:
    """All that a worker needs to connect. Its pickle has the secret, and its `repr` doesn't."""

    access: ClusterAccess
    timeout: datetime.timedelta
    cache_dir: str | None = None
    cache_size: int | None = None
    memory: int | None = None

    @classmethod
    def find(
        cls,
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
    ) -> Self:
        if sum(secret is not None for secret in (token, token_file, key_file)) > 1:
            raise ValueError("give only one of token, token_file and key_file")
        if cluster is not None and ":" not in cluster:
            raise ValueError("a cluster is host:port[,…]; for a local one use directory=")
        # A token in place of a path must not be opened: the error would show it as a file's name.
        if any(_TOKEN.fullmatch(str(p).strip()) for p in (directory, token_file, key_file)):
            raise ValueError("this is a token, and no path: pass it as token=")
        if not duration(timeout):
            raise ValueError("the timeout must be more than 0 seconds")
        if cache_size is not None and cache_dir is None:
            raise ValueError("cache_size needs cache_dir")
        paths = [
            p if p is None else os.path.expanduser(p) for p in (directory, token_file, key_file)
        ]
        access = ClusterAccess._make(_native.find(cluster, paths[0], token, paths[1], paths[2]))
        return cls(
            access,
            duration(timeout),
            None if cache_dir is None else os.path.expanduser(cache_dir),
            None if cache_size is None else byte_count("cache_size", cache_size),
            None if memory is None else byte_count("memory", memory),
        )

    def __repr__(self) -> str:
        # fsspec and dask tell arguments apart by their text, so each secret needs its own text.
        digest = hashlib.sha256(repr(dataclasses.astuple(self)).encode()).hexdigest()[:24]
        return f"<ebbtide settings {digest} for {self.access.servers}>"


# The connections of unpickled clients and of fsspec, one for each cluster and secret. They last
# until the process ends: an engine unpickles a client for each task.
_shared: dict[Settings, _native.Connection] = {}


def _close_unreferenced(connection: _native.Connection) -> None:
    if call := connection.close():
        try:
            call.wait()
        except OSError as e:
            warnings.warn(f"puts with sync=False may be lost: {e}", RuntimeWarning, stacklevel=1)


class Session:
    """The connection of a client, of its jobs, and of its open files."""

    def __init__(self, settings: Settings, is_shared: bool = True) -> None:
        self.settings, self.is_shared, self.is_closed = settings, is_shared, False
        connection = _shared.get(settings) if is_shared else None
        self._connection = connection or _native.Connection(
            settings.access,
            settings.timeout,
            settings.cache_dir,
            settings.cache_size,
            settings.memory,
        )
        if is_shared:
            self._connection = _shared.setdefault(settings, self._connection)
        else:
            weakref.finalize(self, _close_unreferenced, self._connection).atexit = False

    def __reduce__(self) -> tuple[Any, ...]:
        self.connection()
        return Session, (self.settings,)

    def connection(self) -> _native.Connection:
        if self.is_closed:
            raise ValueError("the client is closed: make a new one")
        _exit.refuse_daemons()
        return self._connection

    def close(self) -> _native.Call | None:
        was_closed, self.is_closed = self.is_closed, True
        if was_closed:
            return None
        return self._connection.sync() if self.is_shared else self._connection.close()


class PathScope:
    """A session, and the directory in which relative paths begin: the root, or that of a job."""

    _session: Session
    _prefix = ""
    # fsspec removes `ebb://` before it calls a file system, so there each path counts as a URL.
    _has_only_urls = False

    def _resolve(self, path: Path, *others: Path) -> tuple[_native.Connection, str]:
        resolved = self._path(path)
        # `_path` changes each URL, so an unchanged path needs no check.
        if resolved is path and not others and not self._has_only_urls:
            return self._session.connection(), resolved
        return self._connection_for((path, *others)), resolved

    def _connection_for(self, paths: Iterable[Path]) -> _native.Connection:
        """The connection for a call on these paths. It refuses a URL with the bucket's name."""
        urls = [self._path(p) for p in paths if self._has_only_urls or str(p).startswith("ebb://")]
        connection = self._session.connection()
        return connection.with_urls(urls) if urls else connection

    def _path(self, path: Path) -> str:
        path = os.fspath(path)
        if not isinstance(path, str):
            raise TypeError(f"a path is a str, not {type(path).__name__}")
        if "://" in path:
            scheme, _, rest = path.partition("://")
            if scheme == "ebb":
                return rest
            if scheme.isalnum():
                raise ValueError(f"{path} isn't in the cluster: use a path, or ebb://PATH")
        if self._prefix and not f"{path}/".startswith(("/", self._prefix)):
            return self._prefix + path
        return path if path or not self._prefix else self._prefix
