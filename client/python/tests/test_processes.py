"""Forks, workers, signals, and the end of the interpreter. Each test is a program of its own."""

import json
import os
import pickle
import subprocess

import fsspec
import pytest


def has_session(*pids):
    """The processes among `pids` that have a session."""
    status = subprocess.run(["ebb", "status", "--json"], capture_output=True, check=True).stdout
    return [pid for pid in pids if f'Python, pid {pid}"' in json.dumps(json.loads(status))]


def test_the_status_shows_a_session(client):
    assert has_session(os.getpid())


def test_parent_and_children_use_the_same_objects_while_threads_are_in_calls(program):
    program("""
        import fsspec, threading
        client, fs = ebbtide.Client(), fsspec.filesystem("ebb")
        data = os.urandom(3 << 20)
        client.put(f"{top}/data", data)
        job, reader = client.job(), client.open(f"{top}/data")
        writer = client.open(f"{top}/written", "wb")
        writer.write(b"before ")
        assert reader.read(10) == fs.cat_file(f"{top}/data", 0, 10)

        def busy():
            while not stop:
                assert client.get(f"{top}/data") == data
                with ebbtide.Client() as other:
                    other.put(f"{top}/busy", b"x")

        stop, threads = False, [threading.Thread(target=busy) for _ in range(2)]
        [t.start() for t in threads]
        for n in range(12):
            if not (pid := os.fork()):
                assert client.get(f"{top}/data") == fs.cat_file(f"{top}/data") == data
                assert reader.read() == data[10:]
                try:
                    writer.write(b"child ")
                    sys.exit("a child has written its parent's file")
                except ValueError as e:
                    assert "open it again" in str(e)
                with job, writer:
                    job.put(str(n), b"child")
                    if not (pid := os.fork()):
                        job.put(f"{n}-grandchild", b"")
                        os._exit(0)
                    assert os.waitpid(pid, 0)[1] == 0
                if n % 2:
                    client.close()
                sys.exit(0)
            assert os.waitpid(pid, 0)[1] == 0
        stop = True
        [t.join() for t in threads]
        writer.write(b"after")
        writer.close()
        assert client.get(f"{top}/written") == b"before after" and reader.read() == data[10:]
        assert len(job.list()) == 24
    """)


@pytest.mark.parametrize("start", ["fork", "spawn", "forkserver"])
def test_workers_that_never_close_lose_no_put_and_leave_no_session(program, client, top, start):
    pids = program(
        """
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor
        client = ebbtide.Client()

        def work(name, own=client):
            for n in range(5):
                own.put(f"{top}/{name}/{n}", b"x", sync=False)
            os.write(1, b"%d " % os.getpid())

        if __name__ == "__main__":
            context = multiprocessing.get_context(sys.argv[1])
            process = context.Process(target=work, args=["process"])
            process.start()
            # This block ends its workers by SIGTERM.
            with context.Pool(2) as pool:
                pool.starmap(work, [("pool-0", client), ("pool-1", client)])
            with ProcessPoolExecutor(1, context) as pool:
                pool.submit(work, "executor").result()
            work("main")
        """,
        start,
    ).split()
    assert len(pids) == 5 and not has_session(*pids)
    assert sum(meta.kind == "file" for meta in client.walk(top)) == 25


def test_a_worker_that_is_killed_loses_no_put_that_returned(program, client, top):
    program("""
        client = ebbtide.Client()
        if not os.fork():
            for n in range(20):
                client.put(f"{top}/{n}", b"x")
            os.kill(os.getpid(), 9)
        os.wait()
    """)
    assert len(client.list(top)) == 20


def test_sigterm_still_ends_a_worker_and_a_handler_of_the_program_stays(program):
    program("""
        import multiprocessing, signal, time
        context = multiprocessing.get_context("fork")
        client, ready = ebbtide.Client(), context.Event()

        def work(handles):
            if handles:
                signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
            client.exists(top)
            ready.set()
            time.sleep(100)

        for handles, code in (False, -signal.SIGTERM), (True, 7):
            ready.clear()
            worker = context.Process(target=work, args=[handles])
            worker.start()
            ready.wait()
            worker.terminate()
            worker.join()
            assert worker.exitcode == code
    """)


def test_ctrl_c_ends_a_wait_and_a_put_and_the_client_goes_on(program):
    program("""
        import signal, threading
        client = ebbtide.Client()
        client.put(top, b"old")
        ctrl_c = lambda *_: os.kill(os.getpid(), signal.SIGINT)

        def wait():
            threading.Timer(0.2, ctrl_c).start()
            client.wait_for("never")

        for call in wait, lambda: client.put(top, bytes(8 << 30), progress=ctrl_c):
            try:
                call()
                sys.exit("it has returned")
            except KeyboardInterrupt:
                assert client.get(top) == b"old"
    """)


def test_the_interpreter_ends_with_calls_in_flight(program, client, top):
    client.put(top, bytes(8 << 20))
    for _ in range(3):
        pid = program("""
            import asyncio, contextlib, threading
            client, other, begun = ebbtide.Client(), ebbtide.AsyncClient(), threading.Barrier(5)

            def repeat(call):
                begun.wait()
                with contextlib.suppress(OSError):
                    while True:
                        call()

            for call in [
                lambda: client.get(top),
                lambda: client.put(f"{top}-put", bytes(8 << 20)),
                lambda: client.wait_for("never"),
                lambda: asyncio.run(other.read_into(top, bytearray(8 << 20))),
            ]:
                threading.Thread(target=repeat, args=[call], daemon=True).start()
            begun.wait()
            client.get(top)
            print(os.getpid())
        """)
        assert not has_session(pid.strip())


def test_a_pickle_works_without_the_environment_and_connects_once(program, client, top, tmp_path):
    client.put(top, b"0123")
    reader = client.open(top)
    reader.read(1)
    (tmp_path / "pickle").write_bytes(pickle.dumps((client, fsspec.filesystem("ebb"), reader)))
    program(f"""
        import pickle
        os.environ["EBB_DIR"], counts = "/nowhere", []
        for _ in range(20):
            client, fs, reader = pickle.load(open("{tmp_path}/pickle", "rb"))
            with client:
                assert (client.get(top), fs.cat(top), reader.read()) == (b"0123", b"0123", b"123")
            counts.append(len(os.listdir("/proc/self/fd")))
        assert counts[-1] < counts[0] + 5
    """)


def test_sigterm_in_the_middle_of_a_call_leaves_no_session(program):
    pids = program("""
        import multiprocessing, random, time
        context = multiprocessing.get_context("fork")
        client = ebbtide.Client()
        client.put(f"{top}/file", b"x")

        def work(ready):
            client.get(f"{top}/file")
            ready.send(None)
            while True:
                client.stat(f"{top}/file")

        for _ in range(30):
            ours, theirs = context.Pipe()
            worker = context.Process(target=work, args=[theirs])
            worker.start()
            ours.recv()
            # This varies the place at which the signal arrives.
            time.sleep(random.random() / 100)
            worker.terminate()
            worker.join()
            assert worker.exitcode == -15
            print(worker.pid)
    """).split()
    assert not has_session(*pids)
