"""The file system `ebb://` for fsspec, and so for pandas, dask, zarr, pyarrow and others.

It is a blocking file system on purpose: fsspec's asynchronous ones don't survive a fork, and share
one thread. A call on many files or ranges still works on them concurrently, in the native module.
"""

import datetime
import errno
import os
import posixpath
import re
from collections.abc import Iterator
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.spec import AbstractBufferedFile
from fsspec.utils import isfilelike, stringify_path, tokenize

from . import _steps
from ._client import Client, _from_session
from ._io import Writer, WriteState
from ._session import Session, Settings
from ._types import Buffer, ChangedError, Meta, Path, Progress, PutOptions

__all__ = ["EbbFileSystem"]

# Callers pass these options to any file system. They are ignored, because no listing is cached.
_IGNORED = {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time", "max_paths"}
# `datasets` passes the options of its HTTP client, and those of `open`, to any file system.
_IGNORED |= {"block_size", "client_kwargs"}
_TEXT_OPTIONS = ("encoding", "errors", "newline")
_MAGIC = re.compile(r"[*?\[]")


class _File(Writer):
    """A writer that behaves like fsspec's own: its file is stored even without a close, and it can
    be part of a transaction."""

    def __init__(self, state: WriteState, autocommit: bool) -> None:
        super().__init__(state)
        self.autocommit, self._old_bytes = autocommit, state.size

    def write(self, data: Buffer, /) -> int:
        if self._state.at < self._old_bytes:
            why = "mode a can't overwrite the file's old bytes: seek to its end"
            raise OSError(errno.ESPIPE, f"{self.path}: {why}")
        return super().write(data)

    def close(self) -> None:
        super().close() if self.autocommit else super(Writer, self).close()

    def __del__(self) -> None:
        self.close()


def _details(meta: Meta) -> dict[str, Any]:
    return {
        "name": meta.path,
        "size": meta.size,
        "type": meta.kind,
        "mtime": meta.modified,
        "version": meta.version,
        # The version again, under s3fs's name for it. Caches of files and of rows read this key.
        "ETag": f'"{meta.version}"',
    }


def _progress(callback: Any) -> Progress:
    def tell(done: int, total: int) -> None:
        callback.set_size(total)
        callback.absolute_update(done)

    return tell


def _skip_if_unreadable(error: OSError) -> None:
    """Lets `walk` skip only a missing or forbidden directory. The base class skips a directory
    after any error, also while the cluster is away."""
    if error.errno not in (errno.ENOENT, errno.EACCES):
        raise error


def _ancestors(path: str) -> Iterator[str]:
    while path := posixpath.dirname(path):
        yield path


def _is_create(mode: str) -> bool:
    if mode not in ("create", "overwrite"):
        raise ValueError(f'the mode is "create" or "overwrite", and not {mode!r}')
    return mode == "create"


def _check_depth(maxdepth: int | None) -> None:
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")


def _check_target(source: str, target: str, sources: set[str]) -> None:
    if source != target and not sources.isdisjoint([target, *_ancestors(target)]):
        why = "the target is being moved, too: use another name first"
        raise OSError(errno.EINVAL, f"{source} to {target}: {why}")


class EbbFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The files of a cluster. `ebb://a/b` is the file `a/b`.

    The options are the arguments of `ebbtide.Client`, or `client.storage_options`. Without any, it
    finds the cluster as the command `ebb` does. Writes create missing directories, and a written
    file appears at its close. Its pickle has the secret.
    """

    protocol = ("ebb",)
    root_marker = ""

    def __init__(self, settings: Settings | None = None, **options: Any) -> None:
        super().__init__()
        options = {name: value for name, value in options.items() if name not in _IGNORED}
        self._text_options = {name: options.pop(name) for name in _TEXT_OPTIONS if name in options}
        if settings and options:
            raise TypeError(f"client.storage_options takes no other options: {sorted(options)}")
        self._session = Session(settings or Settings.find(**options))
        self._client = _from_session(Client, self._session)
        self._client._has_only_urls = True

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._session.settings,)

    def to_dict(self, *, include_password: bool = True) -> dict[str, Any]:
        options = super().to_dict(include_password=include_password)
        secrets = () if include_password else ("token", "settings")
        return {name: value for name, value in options.items() if name not in secrets}

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        return stringify_path(path).removeprefix("ebb://").removeprefix("ebb::").strip("/")

    def _target_details(self, meta: Meta, into_links: bool = True) -> dict[str, Any]:
        """The details of an entry, and for a symbolic link those of its target. Without
        `into_links`, a link to a directory is no directory."""
        if meta.kind == "other":
            try:
                target = self._client.stat(meta.path)
                if into_links or target.kind != "directory":
                    return _details(target) | {"islink": True}
            except OSError as e:
                if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES):
                    raise
        return _details(meta)

    def info(self, path: Path, **_: Any) -> dict[str, Any]:
        try:
            return _details(self._client.stat(self._strip_protocol(path)))
        except OSError as e:
            if e.errno in (errno.ENOTDIR, errno.ELOOP):
                raise FileNotFoundError(errno.ENOENT, e.strerror) from None
            raise

    # The base class's `exists`, `isfile` and `isdir` return False after any error, also while the
    # cluster is away. Here such an error is raised.
    def _kind(self, path: Path) -> str | None:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None

    def exists(self, path: Path, **_: Any) -> bool:
        return self._kind(path) is not None

    def isfile(self, path: Path) -> bool:
        return self._kind(path) == "file"

    def isdir(self, path: Path) -> bool:
        return self._kind(path) == "directory"

    def ls(self, path: Path, detail: bool = True, into_links: bool = True, **_: Any) -> list[Any]:
        try:
            entries = self._client.list(self._strip_protocol(path))
            found = [self._target_details(entry, into_links) for entry in entries]
        except NotADirectoryError:
            found = [self.info(path)]
        return found if detail else [entry["name"] for entry in found]

    def walk(
        self,
        path: Path,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = _skip_if_unreadable,
        **more: Any,
    ) -> Any:
        # Links can form circles.
        more.setdefault("into_links", maxdepth is not None)
        # fsspec's wrapper for asyncio needs a generator function here.
        yield from super().walk(path, maxdepth, topdown, on_error, **more)

    def find(
        self,
        path: Path,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **more: Any,
    ) -> Any:
        if maxdepth is not None:
            return super().find(path, maxdepth, withdirs, detail, **more)
        path = self._strip_protocol(path)
        try:
            found = [self.info(path)]
            if found[0]["type"] == "directory":
                found = found[: bool(path)] + [*map(self._target_details, self._client.walk(path))]
        except FileNotFoundError:
            found = []
        found.sort(key=lambda entry: entry["name"])
        entries = {e["name"]: e for e in found if withdirs or e["type"] != "directory"}
        return entries if detail else list(entries)

    def open(self, path: Path, mode: str = "rb", *arguments: Any, **more: Any) -> Any:
        defaults = {} if "b" in mode else self._text_options
        return super().open(path, mode, *arguments, **defaults | more)

    def _open(self, path: Path, mode: str = "rb", autocommit: bool = True, **more: Any) -> Any:
        path = self._strip_protocol(path)
        if mode == "rb" and more.get("cache_type") == "none" and "size" in more:
            # This is `blockcache::`, which puts its cache into a file of fsspec's own class.
            return AbstractBufferedFile(self, path, mode, **more)
        if mode == "rb":
            return self._client.open(path)
        if mode not in ("wb", "xb", "ab"):
            raise ValueError(f"the mode is r, w, x or a, with or without b, and not {mode!r}")
        opened = _steps.run(_steps.open_writer(*self._client._resolve(path), mode[0], None))
        return _File(WriteState(self._session, str(path), *opened), autocommit)

    def cat_file(
        self, path: Path, start: int | None = None, end: int | None = None, **_: Any
    ) -> bytes:
        return self._client.get(self._strip_protocol(path), start, end, progress=False)

    def cat_ranges(
        self,
        paths: list[Path],
        starts: Any,
        ends: Any,
        max_gap: None = None,
        on_error: str = "return",
        **_: Any,
    ) -> list[bytes | Exception]:
        if max_gap is not None:
            raise NotImplementedError("max_gap: small ranges are cheap here, so leave it out")
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts, ends = (b if hasattr(b, "__len__") else [b] * len(paths) for b in (starts, ends))
        ranges = [*zip(self._strip_protocol(paths), starts, ends, strict=True)]
        connection = self._client._connection_for({path for path, _, _ in ranges})
        results: list[bytes | Exception] = connection.get_many(ranges).wait()
        for index, result in enumerate(results):
            if isinstance(result, ChangedError):
                try:
                    result = results[index] = self.cat_file(*ranges[index])
                except OSError as e:
                    result = results[index] = e
            if isinstance(result, Exception) and on_error != "return":
                raise result
        return results

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **more: Any) -> Any:
        paths = self.expand_path(path, recursive=recursive)
        is_single = not isinstance(path, list) and paths == [self._strip_protocol(path)]
        if is_single and not (recursive and self.isdir(path)):
            return self.cat_file(paths[0], **more)
        found: dict[str, bytes | Exception] = {}
        for name, result in zip(paths, self.cat_ranges(paths, more.get("start"), more.get("end"))):
            if recursive and isinstance(result, IsADirectoryError):
                continue
            if isinstance(result, Exception) and on_error == "raise":
                raise result
            if not isinstance(result, Exception) or on_error != "omit":
                found[name] = result
        return found

    def pipe_file(self, path: Path, value: Buffer, mode: str = "overwrite", **_: Any) -> None:
        if self._intrans:
            # The base class checks "create" only now, and would replace a file at the commit.
            with self.open(path, "xb" if _is_create(mode) else "wb") as file:
                file.write(value)
        else:
            path = self._strip_protocol(path)
            self._client.put(path, value, if_absent=_is_create(mode), progress=False)

    def pipe(self, path: Any, value: Buffer | None = None, **more: Any) -> None:
        if isinstance(path, dict) and not more and not self._intrans:
            files = {self._strip_protocol(name): data for name, data in path.items()}
            self._client.put_many(files, progress=False)
        else:
            super().pipe(path, value, **more)

    def get_file(
        self, rpath: Path, lpath: Any = None, callback: Any = DEFAULT_CALLBACK, **more: Any
    ) -> None:
        if isfilelike(lpath) or more.get("outfile") or self.isdir(rpath):
            super().get_file(rpath, lpath, callback, **more)
        else:
            self._client.download(self._strip_protocol(rpath), lpath, progress=_progress(callback))

    def put_file(
        self,
        lpath: Path,
        rpath: Path,
        callback: Any = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **more: Any,
    ) -> None:
        if os.path.isdir(lpath):
            super().put_file(lpath, rpath, callback, mode=mode, **more)
            return
        if self._intrans:
            how = "xb" if _is_create(mode) else "wb"
            with open(lpath, "rb") as local, self.open(rpath, how) as file:
                callback.set_size(os.path.getsize(lpath))
                while piece := local.read(_steps.PIECE_BYTES):
                    callback.relative_update(file.write(piece))
            return
        connection, rpath = self._client._resolve(self._strip_protocol(rpath))
        meter = _steps.Meter(rpath, _progress(callback))
        options = PutOptions(if_absent=_is_create(mode))
        _steps.run(_steps.upload(connection, lpath, rpath, options, meter), meter)

    def cp_file(self, path1: Path, path2: Path, **_: Any) -> None:
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        else:
            self._client.copy(self._strip_protocol(path1), self._strip_protocol(path2))

    def _is_pattern(self, name: str) -> bool:
        """A name with wildcards is a pattern, unless a file has exactly that name. Otherwise the
        removal of `a[1]` would remove `a1`."""
        return bool(_MAGIC.search(name)) and not self.exists(name)

    def _matches(self, pattern: str, maxdepth: int | None) -> list[str]:
        """The names to move or remove. Wildcards don't lead through symbolic links."""
        found: list[str] = self.glob(pattern, maxdepth=maxdepth, into_links=False)
        if not found:
            raise FileNotFoundError(errno.ENOENT, f"{pattern}: nothing matches")
        return found

    # The `mv` of the base class can lose files. It copies, and then removes each match: also a file
    # that it has left out, or has copied onto itself.
    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **_: Any,
    ) -> None:
        """Each file or whole directory is renamed in one step, where that is possible. Without
        `recursive`, a pattern means only files."""
        _check_depth(maxdepth)
        moves = self._moves(path1, path2, recursive, maxdepth)
        sources = {source for source, _, _ in moves}
        if len({target for _, target, _ in moves}) < len(moves):
            raise ValueError("several files would get the same name: give a list of targets")
        for source, target, _depth in moves:
            _check_target(source, target, sources)
        for source, target, depth in moves:
            self._move(source, target, depth, sources)

    def _moves(
        self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None
    ) -> list[tuple[str, str, int | None]]:
        """Each source, its target, and the levels below it that move."""
        names, to = self._strip_protocol(path1), self._strip_protocol(path2)
        is_list = isinstance(names, list)
        names = names if is_list else [names]
        if isinstance(to, list):
            return [(name, target, maxdepth) for name, target in zip(names, to, strict=True)]
        is_into = is_list or os.fspath(path2).endswith("/") or self.isdir(to)
        # "a/" means the entries of a.
        if not is_list and (names == [to] or os.fspath(path1).endswith("/")):
            is_into = False
        moves: dict[str, tuple[str, int | None]] = {}
        for name in names:
            if not self._is_pattern(name):
                moves[name] = (
                    posixpath.join(to, posixpath.basename(name)) if is_into else to,
                    maxdepth,
                )
                continue
            fixed = _MAGIC.split(name)[0].rfind("/") + 1
            for match in self._matches(name, maxdepth):
                if (recursive or not self.isdir(match)) and moves.keys().isdisjoint(
                    _ancestors(match)
                ):
                    target = posixpath.join(to, match[fixed:]).rstrip("/")
                    moves[match] = target, maxdepth and maxdepth - 1
        return [(source, *rest) for source, rest in moves.items()]

    def _move(
        self, source: str, target: str, depth: int | None, sources: set[str], kind: str = ""
    ) -> None:
        if source == target:
            self.info(source)
            return
        _check_target(source, target, sources)
        if depth is None or (kind := kind or self._kind_without_following(source)) != "directory":
            try:
                return self._client.rename(source, target)
            except OSError as e:
                if e.errno not in (errno.EXDEV, errno.ENOTEMPTY):
                    raise
        if (kind or self._kind_without_following(source)) != "directory":
            version = self.ukey(source)
            self._client.copy(source, target)
            if self.ukey(source) != version:
                why = "it has changed during its move, so it stays: move it again"
                raise ChangedError(errno.ESTALE, f"{source}: {why}")
            self._client.delete(source)
        elif depth != 0:
            self.makedirs(target, exist_ok=True)
            for entry in self._client.list(source):
                inside = posixpath.join(target, posixpath.basename(entry.path))
                self._move(entry.path, inside, depth and depth - 1, sources, entry.kind)
            if depth is None or not self._client.list(source):
                self._client.delete_dir(source)

    def _kind_without_following(self, path: str) -> str:
        """Whether this is a directory itself, and not a link to one. Only a listing tells."""
        if not self.isdir(path):
            return "other"
        entries = self._client.list(self._parent(path))
        return next((entry.kind for entry in entries if entry.path == path), "other")

    def mkdir(self, path: Path, create_parents: bool = True, **_: Any) -> None:
        if not create_parents:
            self.info(self._parent(path))
        self.makedirs(path)

    def makedirs(self, path: Path, exist_ok: bool = False) -> None:
        path = self._strip_protocol(path)
        kind = self._kind(path)
        if kind and not (exist_ok and kind == "directory"):
            raise FileExistsError(errno.EEXIST, f"{path}: it exists")
        self._client.create_dir(path)

    def rmdir(self, path: Path) -> None:
        self._client.delete_dir(self._strip_protocol(path))

    def _rm(self, path: Path) -> None:
        self._client.delete(self._strip_protocol(path))

    # The `rm` of the base class would also remove the files to which a symbolic link leads.
    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        _check_depth(maxdepth)
        names = self._strip_protocol(path)
        depths: dict[str, int | None] = {}
        for name in names if isinstance(names, list) else [names]:
            if self._is_pattern(name):
                depths |= dict.fromkeys(self._matches(name, maxdepth), maxdepth and maxdepth - 1)
            else:
                depths[name] = maxdepth
        for name in sorted(depths, reverse=True):
            self._remove(name, depths[name]) if recursive else self._client.delete(name)

    def _remove(self, path: str, depth: int | None) -> None:
        """Removes `path` and `depth` levels below it. A directory with deeper entries stays."""
        if depth is None and self.isdir(path):
            return self._client.delete_all(path)
        try:
            self._client.delete(path)
        except OSError as e:
            if e.errno != errno.ENOTEMPTY or depth is None:
                raise
            if depth:
                for entry in self._client.list(path):
                    self._remove(entry.path, depth - 1)
                self._remove(path, 0)

    def touch(self, path: Path, truncate: bool = True, **_: Any) -> None:
        if truncate or not self.exists(path):
            self.pipe_file(path, b"")
        else:
            self.open(path, "ab").close()

    def flush(self, path: Path = "", *, timeout: float | str | None = None) -> None:
        """Waits until the bucket has all at and below `path`: see `Client.flush`."""
        self._client.flush(self._strip_protocol(path), timeout=timeout)

    def warm(self, path: Path = "", *, timeout: float | str | None = None) -> None:
        """Waits until the data nodes have cached all at and below `path`: see `Client.warm`."""
        self._client.warm(self._strip_protocol(path), timeout=timeout)

    def modified(self, path: Path) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self.info(path)["mtime"], datetime.UTC)

    def created(self, path: Path) -> datetime.datetime:
        """The time of the last write, as in S3."""
        return self.modified(path)

    def ukey(self, path: Path) -> str:
        return str(self.info(path)["version"])

    def checksum(self, path: Path) -> int:
        """A number that changes with the `ETag`. It is no checksum of the bytes."""
        return int(tokenize(self.ukey(path)), 16)
