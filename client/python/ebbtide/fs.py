"""The file system `ebb://` for fsspec, and so for pandas, dask, zarr, pyarrow and others.

It is a blocking file system on purpose: fsspec's asynchronous ones don't survive a fork, and share
one thread. Calls on many files or ranges run at once all the same, in the native module.
"""

import datetime
import errno
import os
import posixpath
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.utils import isfilelike, stringify_path

from . import _steps
from ._client import Client, _made
from ._io import Reader, Writer, Writing
from ._session import Session, Settings
from ._types import Buffer, ChangedError, Meta, Path, Progress

__all__ = ["EbbFileSystem"]

# Callers pass these to any file system. This one has no cache of listings that could be old.
_IGNORED = {"asynchronous", "loop", "use_listings_cache", "listings_expiry_time", "max_paths"}


class _File(Writer):
    """A writer with the habits of fsspec's: it is kept without a close, and joins transactions."""

    def __init__(self, writing: Writing, autocommit: bool) -> None:
        super().__init__(writing)
        self.autocommit = autocommit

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
    }


def _progress(callback: Any) -> Progress:
    def tell(done: int, total: int) -> None:
        callback.set_size(total)
        callback.absolute_update(done)

    return tell


def _is_plain(path: object) -> bool:
    """Whether this is one path, and no pattern."""
    return isinstance(path, str | os.PathLike) and not set(os.fspath(path)) & set("*?[")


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
        if settings and options:
            raise TypeError(f"client.storage_options takes no other options: {sorted(options)}")
        self._session = Session(settings or Settings.find(**options))
        self._client = _made(Client, self._session)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._session.settings,)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(one) for one in path]
        return stringify_path(path).removeprefix("ebb://").removeprefix("ebb::").strip("/")

    def _followed(self, meta: Meta) -> dict[str, Any]:
        """The details of an entry, and for a symbolic link those of its target."""
        if meta.kind == "other":
            try:
                return _details(self._client.stat(meta.path)) | {"islink": True}
            except (FileNotFoundError, NotADirectoryError):
                pass
        return _details(meta)

    def info(self, path: Path, **_: Any) -> dict[str, Any]:
        try:
            return _details(self._client.stat(self._strip_protocol(path)))
        except NotADirectoryError as e:
            raise FileNotFoundError(errno.ENOENT, e.strerror) from None

    # The base class answers False after any error, also while the cluster is away.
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

    def ls(self, path: Path, detail: bool = True, **_: Any) -> list[Any]:
        try:
            found = [*map(self._followed, self._client.list(self._strip_protocol(path)))]
        except NotADirectoryError:
            found = [self.info(path)]
        return found if detail else [entry["name"] for entry in found]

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
                found = found[: bool(path)] + [*map(self._followed, self._client.walk(path))]
        except FileNotFoundError:
            found = []
        found.sort(key=lambda entry: entry["name"])
        entries = {e["name"]: e for e in found if withdirs or e["type"] != "directory"}
        return entries if detail else list(entries)

    def _open(
        self, path: Path, mode: str = "rb", autocommit: bool = True, **_: Any
    ) -> Reader | Writer:
        path = self._strip_protocol(path)
        if mode == "rb":
            return self._client.open(path)
        if mode not in ("wb", "xb", "ab"):
            raise ValueError(f"the mode is r, w, x or a, with or without b, and not {mode!r}")
        opened = _steps.run(_steps.open_writer(*self._client._at(path), mode[0], None))
        return _File(Writing(self._session, str(path), *opened), autocommit)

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
        results: list[bytes | Exception] = self._session.connection().get_many(ranges).wait()
        for place, result in enumerate(results):
            if isinstance(result, ChangedError):
                try:
                    result = results[place] = self.cat_file(*ranges[place])
                except OSError as e:
                    result = results[place] = e
            if isinstance(result, Exception) and on_error != "return":
                raise result
        return results

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **more: Any) -> Any:
        paths = self.expand_path(path, recursive=recursive)
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], **more)
        how = "raise" if on_error == "raise" else "return"
        results = zip(paths, self.cat_ranges(paths, more.get("start"), more.get("end"), None, how))
        return {p: r for p, r in results if on_error != "omit" or not isinstance(r, Exception)}

    def pipe_file(self, path: Path, value: Buffer, mode: str = "overwrite", **_: Any) -> None:
        if self._intrans:
            super().pipe_file(path, value, mode=mode)
        else:
            path = self._strip_protocol(path)
            self._client.put(path, value, if_absent=mode == "create", progress=False)

    def pipe(self, path: Any, value: Buffer | None = None, **more: Any) -> None:
        if isinstance(path, dict) and not more and not self._intrans:
            files = {self._strip_protocol(name): data for name, data in path.items()}
            self._client.put_many(files, progress=False)
        else:
            super().pipe(path, value, **more)

    def get_file(
        self, rpath: Path, lpath: Any, callback: Any = DEFAULT_CALLBACK, **more: Any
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
        if os.path.isdir(lpath) or self._intrans:
            super().put_file(lpath, rpath, callback, mode=mode, **more)
            return
        connection, rpath = self._client._at(self._strip_protocol(rpath))
        meter, how = _steps.Meter(rpath, _progress(callback)), (mode == "create", None, True)
        _steps.run(_steps.upload(connection, lpath, rpath, how, meter), meter)

    def cp_file(self, path1: Path, path2: Path, **_: Any) -> None:
        if self.isdir(path1):
            self.makedirs(path2, exist_ok=True)
        else:
            self._client.copy(self._strip_protocol(path1), self._strip_protocol(path2))

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **more: Any,
    ) -> None:
        """A file or a whole directory is renamed in one step, where that is possible."""
        if _is_plain(path1) and _is_plain(path2) and maxdepth is None:
            source, target = self._strip_protocol([path1, path2])
            if source == target:
                self.info(source)
                return
            if not os.fspath(path1).endswith("/"):
                if os.fspath(path2).endswith("/") or self.isdir(target):
                    target = posixpath.join(target, posixpath.basename(source))
                try:
                    return self._client.rename(source, target)
                except OSError as e:
                    if e.errno not in (errno.EXDEV, errno.ENOTEMPTY):
                        raise
                # Without this, the base class would remove a directory that it hasn't copied.
                recursive = True
        super().mv(path1, path2, recursive=recursive, maxdepth=maxdepth, **more)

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

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        if recursive and maxdepth is None and _is_plain(path):
            self._client.delete_all(self.info(path)["name"])
        else:
            super().rm(path, recursive, maxdepth)

    def touch(self, path: Path, truncate: bool = True, **_: Any) -> None:
        if truncate or not self.exists(path):
            self.pipe_file(path, b"")
        else:
            self.open(path, "ab").close()

    def modified(self, path: Path) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self.info(path)["mtime"], datetime.UTC)

    def created(self, path: Path) -> datetime.datetime:
        """The time of the last write, as in S3."""
        return self.modified(path)

    def ukey(self, path: Path) -> str:
        return str(self.info(path)["version"])
