"""Limits of sessions and connections, idle connections, and clients that die or hang in crowds
(docs/change/rules/16-bounded-and-fair.md)."""

import contextlib
import errno
import json
import os
import signal
import subprocess
import sys

import python
from harness import check, cluster, pause_process, slow, wait_for

# Runs each line of its input, and prints the result as JSON.
WORKER = """
import ebbtide, json, os, resource, sys, threading, time
clients = []
def attempt(call):
    try:
        call()
    except OSError as e:
        return [e.errno, str(e)]
def add(count, path):
    "Makes clients that read a file and stay. Returns the errors."
    def one():
        client = ebbtide.Client()
        client.get(path)
        clients.append(client)
    return [error for _ in range(count) if (error := attempt(one))]
for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)
"""


@contextlib.contextmanager
def worker(c):
    """A Python process with clients. Yields a function that evaluates an expression there."""
    if "PYTHONPATH" not in c.extra_env:
        python.install(c)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", WORKER], env=c.env(), **pipes) as p:

        def ask(expression):
            print(expression, file=p.stdin, flush=True)
            return json.loads(p.stdout.readline())

        try:
            yield ask
        finally:
            p.kill()


def put(c, name, size):
    (file := c.dir.parent / name).write_bytes(data := os.urandom(size))
    c.ebb("cp", file, f"ebb:/{name}")
    return data


def connections_of_core(c):
    return c.status_after_a_heartbeat()["nodes"][0]["cores"][0]["client_connections"]


def check_refusals(errors, count, setting):
    check(len(errors) == count, f"{len(errors)} errors in place of {count}: {errors[:2]}")
    wrong = [e for e in errors if e[0] != errno.EUSERS or setting not in e[1]]
    check(not wrong, f"these don't say what to raise: {wrong[:2]}")


@slow
def test_readers_beyond_the_limit_of_a_core_are_told_the_setting():
    with cluster(nodes=1, connections_max=10) as c, worker(c) as ask:
        put(c, "f", 1 << 20)
        m = c.mount()
        wait_for("the connections of `ebb cp` to close", lambda: connections_of_core(c) == 0)
        # Each of these clients reads again and again, so that its connection is never idle.
        busy = "lambda c: [c.get('f') and time.sleep(1) for _ in range(1000)]"
        for _ in range(10):
            check(not ask("add(1, 'f')"), "there is room")
            ask(f"threading.Thread(target={busy}, args=[clients[-1]], daemon=True).start()")
        check_refusals(ask("add(10, 'f')"), 10, "`connections_max`")
        check(connections_of_core(c) == 10, connections_of_core(c))
        check("`connections_max`" in str(c.warnings()), c.warnings())
        check(subprocess.run(["cat", m / "f"], capture_output=True).returncode, "the mount reads")
        log = (c.dir / "log/mount.log").read_text()
        check("all 10 connections of this core are in use" in log, log[-2000:])
        # The leader has connections of its own.
        c.ebb("flush", "/", "--wait")
        check(c.bucket_sizes() == {"f": 1 << 20}, c.bucket_sizes())


def test_a_client_raises_its_limit_of_open_files_or_says_that_it_is_too_low():
    with cluster(nodes=1) as c, worker(c) as ask:
        put(c, "f", 1 << 20)
        ask("resource.setrlimit(resource.RLIMIT_NOFILE, (32, 100))")
        check(not ask("add(30, 'f')"), "60 connections fit the hard limit")
        errors = ask("add(70, 'f')")
        check(errors and all("open files" in text for _, text in errors), errors[-1:])


@slow
def test_idle_connections_close_and_a_write_waits_for_one():
    with cluster(nodes=1, connections_max=10) as c, worker(c) as ask:
        put(c, "f", 1 << 20)
        wait_for("the connections of `ebb cp` to close", lambda: connections_of_core(c) == 0)
        check_refusals(ask("add(11, 'f')"), 1, "`connections_max`")
        data = put(c, "g", 1 << 20)
        wait_for("the idle connections to close", lambda: connections_of_core(c) == 0)
        check(ask("{c.get('g').hex() for c in clients}.pop()") == data.hex(), "they connect again")


def resident_bytes(pid):
    with open(f"/proc/{pid}/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@slow
def test_a_thousand_clients_die_or_hang_and_the_others_go_on():
    with cluster(nodes=1, connections_max=1100, gateway="") as c, contextlib.ExitStack() as stack:
        m = c.mount()
        (m / "f").write_bytes(bytes(256 << 10))
        c.settle()
        servers = [c.pid("meta"), c.pid("node-1")]
        before = [resident_bytes(pid) for pid in servers]
        dying, hanging = (stack.enter_context(worker(c)) for _ in range(2))
        check(not dying("add(400, 'f')") and not hanging("add(600, 'f')"), "they read")
        each = [(resident_bytes(pid) - was) // 1000 for pid, was in zip(servers, before)]
        check(max(each) < 100_000, f"bytes for each client at the leader and the node: {each}")
        pause_process(hanging("os.getpid()"))
        os.kill(dying("os.getpid()"), signal.SIGKILL)

        def work_and_count_sessions():
            (m / "f").write_bytes(data := os.urandom(256 << 10))
            check((m / "f").read_bytes() == data, "the mount goes on")
            return c.status()["session_count"]

        wait_for("their sessions to expire", lambda: work_and_count_sessions() == 1, 120, 0.5)
        wait_for("the core to have room", lambda: connections_of_core(c) < 550, 120)
        return f"bytes for each client at the leader and the node: {each}"
