"""The client for asyncio."""

import asyncio
import gc
import inspect
import os
import pickle

import numpy as np
import pytest

import ebbtide

LARGE = os.urandom(9 << 20)


def public(kind):
    functions = inspect.getmembers(kind, inspect.isfunction)
    return {n: list(inspect.signature(f).parameters) for n, f in functions if not n.startswith("_")}


def test_both_clients_have_the_same_calls():
    for blocking, twin in (ebbtide.Client, ebbtide.AsyncClient), (ebbtide.Job, ebbtide.AsyncJob):
        assert public(blocking) | {"open": 0} == public(twin) | {"open": 0}
        assert all(
            getattr(kind, name).__doc__ for kind in (blocking, twin) for name in public(kind)
        )


def test_each_call_works(top, tmp_path):
    async def main():
        async with ebbtide.AsyncClient() as client, client.job("async") as job:
            waiting = asyncio.create_task(job.wait_for("n/99"))
            await asyncio.gather(*(job.put(f"n/{n}", b"%d" % n) for n in range(100)))
            assert (await waiting).size == 2
            assert await job.get_many(["n/3", "n/4"]) == [b"3", b"4"]
            await job.put_many({"large": LARGE})
            buffer = bytearray(len(LARGE))
            await job.read_into("large", buffer)
            assert buffer == await job.get("large") == LARGE
            assert await job.get_ranges("large", [(1, 3), (-2, None)]) == [LARGE[1:3], LARGE[-2:]]
            await job.put_array("array", np.arange(5))
            await job.put_object("object", {1: 2})
            assert [*await job.get_array("array"), await job.get_object("object")] == [
                *range(5),
                {1: 2},
            ]
            await job.download("large", tmp_path / "file")
            await job.upload(tmp_path / "file", "again")
            async with job.open("again", "ab") as writer:
                await writer.write(b"end")
            async with job.open("again") as reader:
                reader.seek(-5, os.SEEK_END)
                assert await reader.readinto(buffer) == 5 and buffer[:5] == LARGE[-2:] + b"end"
            await job.create_dir("d")
            await job.copy("n/1", "d/a")
            await job.rename("d/a", "d/b")
            assert await job.keep("d", top) == 1
            assert await job.get_and_delete("d/b") == b"1"
            await job.delete_dir("d")
            await job.delete("large")
            await job.delete_all("n")
            await job.sync()
            assert len(await pickle.loads(pickle.dumps(job)).list()) == len(await job.walk()) == 3
            with pytest.raises(FileNotFoundError):
                await job.stat("large")
        with pytest.raises(ValueError, match="closed"):
            await client.exists(top)

    asyncio.run(main(), debug=True)


def test_a_cancelled_read_never_touches_its_buffer_again(client, top):
    client.put(top, LARGE)

    async def main():
        async with ebbtide.AsyncClient() as own:
            cut_short = 0
            while cut_short < 5:
                buffer = bytearray(len(LARGE))
                task = asyncio.create_task(own.read_into(top, buffer))
                while not task.done() and buffer[:8] != LARGE[:8]:
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                then = bytes(buffer)
                cut_short += then != LARGE
                assert await own.get(top) == LARGE and buffer == then

    asyncio.run(asyncio.wait_for(main(), 100))


def test_a_client_outlives_event_loops_and_they_leave_no_descriptors(client, top):
    own, counts = ebbtide.AsyncClient(), []
    for _ in range(20):
        assert not asyncio.run(own.exists(top))
        gc.collect()
        counts.append(len(os.listdir("/proc/self/fd")))
    assert counts[-1] < counts[0] + 10


def test_a_take_that_is_cancelled_after_its_end_puts_the_file_back(client, top):
    client.put(f"{top}/work", b"1")

    async def main():
        async with ebbtide.AsyncClient() as own:
            task = asyncio.create_task(own.get_and_delete(f"{top}/work"))
            await asyncio.sleep(0)
            # These calls block the event loop, so the task can't learn that its call has ended.
            while client.list(top):
                pass
            for _ in range(50):
                client.put(f"{top}-other", b"")
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled() and client.wait_for(f"{top}/work", 60).size == 1

    asyncio.run(main())
