"""Results, exceptions, and the types of arguments."""

import os
import pathlib
from collections.abc import Buffer as Buffer
from collections.abc import Callable
from typing import Literal, NamedTuple, TypeAlias

Path: TypeAlias = str | os.PathLike[str]

Progress: TypeAlias = bool | Callable[[int, int], object] | None
"""How a transfer shows its progress. None: a bar on a terminal, after a second. True: a bar on
standard error, whatever that is. False: nothing. A function gets the bytes so far and in all, ten
times a second and at the end; if it raises an exception, the transfer ends with that."""


class Meta(NamedTuple):
    """The metadata of a file or directory."""

    path: str
    """From the root, without a slash at the beginning."""
    kind: Literal["file", "directory", "other"]
    """`other` is a symbolic link, or a special file that a mount has made."""
    size: int
    """In bytes; 0 unless it is a file."""
    modified: float
    """The time of the last write, as `time.time()` gives it."""
    version: str
    """Changes whenever the file changes, like an ETag. See `if_version` of `put`."""
    in_s3: bool
    """Whether the bucket has all of it. Always false in a job."""


class LocalCacheStats(NamedTuple):
    """The counters of a client's local cache. All are 0 without `cache_dir`."""

    hits: int
    misses: int
    """Reads that went to a data node, also those of files that S3 doesn't have yet."""
    hit_bytes: int
    stored_bytes: int
    skipped_bytes: int
    """Bytes that were not stored, because the cache was full, too slow or unusable."""
    last_problem: str | None
    """The last problem with the cache's directory, as one line."""


class ClusterAccess(NamedTuple):
    """Where a cluster is, and the secret for it. Its `repr` shows the secret."""

    servers: str
    is_token: bool
    """Whether the secret is a token. Otherwise it is the cluster's key."""
    secret: str
    token_file: pathlib.Path | None


class PutOptions(NamedTuple):
    """The arguments of `Client.put` with these names."""

    if_absent: bool = False
    if_version: str | None = None
    sync: bool = True


class JobHints(NamedTuple):
    """The hints of `Client.job`. 0 means unknown."""

    latency_sensitive: bool
    concurrency: int
    capacity_bytes: int
    peak_bytes_per_s: int


class ChangedError(OSError):
    """The file isn't the version that the call expects. Read it again."""


class UnknownResultError(OSError):
    """The connection was lost during a change, which may have happened or not."""
