"""Files of an Ebbtide cluster, without a mount.

    import ebbtide

    client = ebbtide.Client()           # the cluster of `ebb up`, or of EBB_CLUSTER and EBB_TOKEN
    client.put("results/answer", b"42")
    client.get("results/answer")

`AsyncClient` has the same calls for asyncio. pandas, dask, zarr and others need no import: they
take URLs such as `ebb://results/table.parquet`.
"""

from . import _exit
from ._aio import AsyncClient, AsyncJob, AsyncReader, AsyncWriter
from ._client import Client, Job
from ._io import Reader, Writer
from ._native import __version__ as __version__
from ._types import ChangedError, Meta, Progress, UnknownResultError

__all__ = [
    "AsyncClient",
    "AsyncJob",
    "AsyncReader",
    "AsyncWriter",
    "ChangedError",
    "Client",
    "Job",
    "Meta",
    "Progress",
    "Reader",
    "UnknownResultError",
    "Writer",
]

for _type in (ChangedError, Meta, UnknownResultError):
    _type.__module__ = __name__
_exit.install()
