"""Files of an Ebbtide cluster, without a mount.

    import ebbtide

    client = ebbtide.Client()           # the cluster of `ebb up`, or of EBB_CLUSTER and EBB_TOKEN
    client.put("results/answer", b"42")
    client.get("results/answer")

`AsyncClient` has the same calls for asyncio. pandas, dask, zarr and others need no import: they
take URLs such as `ebb://results/table.parquet`.
"""

# One `get`, in steps: `_client.py` has the public call. `_session.py` resolves its path, and gives
# it the connection. `_steps.py` has the call's steps as a generator, which yields calls of the
# native module (`_native.pyi`, and ../src). `_steps.run` waits for each of these in the caller's
# thread, and `_aio.py` does the same in an event loop. `_io.py` has open files on the same steps,
# and `fs.py` is fsspec's interface to a client. `_exit.py` ends the sessions when the process
# exits. `_types.py` has the results, the exceptions, and the types of arguments.

from . import _exit
from ._aio import AsyncClient, AsyncJob, AsyncReader, AsyncWriter
from ._client import Client, Job
from ._io import Reader, Writer
from ._native import __version__ as __version__
from ._types import ChangedError, LocalCacheStats, Meta, Progress, UnknownResultError

__all__ = [
    "AsyncClient",
    "AsyncJob",
    "AsyncReader",
    "AsyncWriter",
    "ChangedError",
    "Client",
    "Job",
    "LocalCacheStats",
    "Meta",
    "Progress",
    "Reader",
    "UnknownResultError",
    "Writer",
]

for _type in (ChangedError, LocalCacheStats, Meta, UnknownResultError):
    _type.__module__ = __name__
_exit.install()
