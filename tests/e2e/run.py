#!/usr/bin/env python3
"""Runs the end-to-end tests: every function test_* of the modules below, each in a process of its
own.

    tests/e2e/run.py --ebb target/debug/ebb [--form FORM] [--only PART] [--soak N] [--jobs N]

Each change must pass the short form, which has two parts: the core (core.py) and the integrations.
It checks counts and orders, and no time that a slow machine can miss. The long form has the tests
with the marker `slow`, and the second runs of those with `also_delegated` or `also_timed`.
The large form has the counts at full size, for a release build. harness.py explains the markers.

If EBB_COSTS names a file, the processor time of each test is appended to it.

The output of a test is printed when it has ended. Tests mostly wait (for leases, elections, S3), so
several can run at a time. A test that hangs fails: its output shows where each thread waits, and
the next test runs.
"""

import argparse
import contextlib
import faulthandler
import functools
import importlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))
import buckets  # noqa: E402
import core  # noqa: E402
import harness  # noqa: E402
import network  # noqa: E402
import processor_time  # noqa: E402
import shared  # noqa: E402

# The tests run in this order. Modules with long tests come first.
MODULES = [
    "python",
    "page",
    "calls",
    "partitions",
    "names",
    "crowd_bench",
    "cycle",
    "full",
    "semantics",
    "mounts",
    "supervisor",
    "without_resend",
    "upgrades",
    "stored",
    "syncs",
    "containers",
    "preemptions",
    "shutdowns",
    "units",
    "failed_writes",
    "signals",
    "models",
    "outside",
    "comparisons",
    "costs",
    "protection",
    "evictions",
    "small_files",
    "queued_files",
    "kernel_requests",
    "direct_readers",
    "guest",
    "other_servers",
    "clouds",
    "cloud_tools",
    "store_connections",
    "undo",
    "undo_checks",
    "users_in_bucket",
    "leaks",
    "more_buckets",
    "more_buckets_input",
    "more_buckets_isolation",
    "more_buckets_faults",
    "transfers",
    "prefetch",
    "truths",
    "du",
    "local_paths",
    "kept",
    "through",
    "gateway",
    "gateway_input",
    "gateway_users",
    "gateway_tools",
    "kills",
    "voters",
    "snapshots",
    "shards",
    "histories",
    "soak",
    "leases",
    "promises",
    "open_leases",
    "full_lease_table",
    "idle_clients",
    "links",
    "same_tree",
    "locks",
    "locked_reads",
    "cached_histories",
    "local_cache",
    "whole_files",
    "passthrough",
    "xattrs",
    "nfs",
    "suites",
    "open_races",
    "disaster",
    "checkpoints",
    "bucket_states",
    "lost_nodes",
    "replicas",
    "zones",
    "sizing",
    "limits",
    "node_size",
    "connections",
    "stalls",
    "jobs",
    "spills",
    "memory",
    "pools",
    "groups",
    "bad_input",
    "typed_values",
    "attacks",
    "encryption",
    "users",
    "endings",
    "operators",
    "first_command",
    "first_steps",
    "mount_options",
    "subdirectories",
    "slow_jobs",
    "large_mounts",
    "pages",
    "access",
    "clocks",
    "doctor",
    "fallbacks",
    "thorough",
    "packages",
    "metrics",
    "alerts",
    "bucket_tools",
    "foreign_s3",
    "benches",
    "many_files",
    "core",
    "kubernetes_driver",
    "kubernetes_workers",
    "kubernetes_releases",
    "kubernetes_disks",
    "kubernetes",
]
# The tests of flushes, outside changes and faults. Their clusters use a real S3 server, 25 ms away,
# as does each test that asks for one.
ON_REAL_S3 = [
    "cycle",
    "full",
    "outside",
    "guest",
    "kills",
    "links",
    "lost_nodes",
    "spills",
]
# The ends of the names of second runs, by their markers in harness.py. All are in the long form.
SECOND_RUNS = {"also_delegated": ".delegated", "also_timed": ".timed"}
FORMS = ["core", "integrations", "long", "large", "kubernetes"]
# `--form short` means both of these.
SHORT_FORMS = ["core", "integrations"]
# If this many tests hang, all tests have the same problem.
MOST_HUNG = 3
# The exit code of a test that this machine can't run, as in Automake.
SKIPPED = 77


@functools.cache
def tests_of(*modules):
    """The tests of these modules by name, in the order in which they run."""
    found = {}
    for name in modules:
        module = importlib.import_module(name)
        found.update({f"{name}.{n}": f for n, f in vars(module).items() if n.startswith("test_")})
    return found | {
        name + suffix: test
        for marker, suffix in SECOND_RUNS.items()
        for name, test in found.items()
        if hasattr(test, marker)
    }


def test_named(name):
    """Imports only the test's own module."""
    return tests_of(name.split(".")[0])[name]


def form_of(name):
    if name.startswith("kubernetes"):
        return "kubernetes"
    if hasattr(test_named(name), "large"):
        return "large"
    is_long = hasattr(test_named(name), "slow") or name.endswith(tuple(SECOND_RUNS.values()))
    if is_long:
        return "long"
    return "core" if name in core.TESTS else "integrations"


def check_markers(test):
    """After a test has passed: each second run has a purpose, and no check of time is lost."""
    harness.check(
        harness.holders or not harness.IS_DELEGATED_RUN, "the test has made no `harness.directory`"
    )
    if harness.IS_SHORT_FORM:
        harness.check(
            harness.has_timed_checks == hasattr(test, "also_timed"),
            "a test needs `@also_timed` if, and only if, it uses `check_time` or `time_limit`",
        )


def run_one(name):
    """Runs a test in this process; the exit code says how it went."""
    if processor_time.is_wanted():
        processor_time.continue_in_counted_child(name)
    # SIGTERM still removes mounts, servers and namespaces. SIGUSR1 prints where each thread is.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    # Under nohup, a test's jobs would ignore this signal, too.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    started = time.monotonic()
    if name.split(".")[0] in ON_REAL_S3 and os.environ["EBB_E2E_S3"] != "ebb":
        os.environ["EBB_E2E_S3_ALWAYS"] = "1"
    harness.IS_DELEGATED_RUN = name.endswith(SECOND_RUNS["also_delegated"])
    harness.IS_SHORT_FORM = form_of(name) in SHORT_FORMS
    try:
        try:
            said = test_named(name)()
            if "SKIPPED" not in str(said):
                check_markers(test_named(name))
        except harness.Skipped as why:
            said = f"SKIPPED: {why}"
    except Exception as e:  # noqa: BLE001 -- every failure is reported
        print(f"FAIL {name} ({time.monotonic() - started:.1f} s): {e}", flush=True)
        if not isinstance(e, harness.Failure):
            traceback.print_exc()
        code = 1
    else:
        code = SKIPPED if str(said).startswith("SKIPPED") else 0
        result = "skip" if code == SKIPPED else "ok  "
        print(
            f"{result} {name} ({time.monotonic() - started:.1f} s){f': {said}' if said else ''}",
            flush=True,
        )
    sys.stderr.flush()
    # Don't wait for threads that hang in a call after a failed test.
    os._exit(code)


running = set()
stopped = threading.Event()


def stop(*_):
    """Ends the running tests. Their threads clean up, and start no more tests."""
    stopped.set()
    for process in list(running):
        process.terminate()


def run(name, limit):
    """Runs a test in a process of its own, for at most `limit` seconds, and removes everything that
    it started. Returns the result and the output."""
    sandbox = harness.Sandbox()
    command = [sys.executable, __file__, "--ebb", harness.EBB, "--one", name]
    with tempfile.TemporaryFile("w+", errors="replace") as said:
        process = subprocess.Popen(
            command,
            # A later run of the test removes a cluster that a killed one has left.
            env={"KUBE_TEST_DIR": f"/var/tmp/ebb-{name[:30]}", **os.environ, **sandbox.env},
            start_new_session=True,
            stdout=said,
            stderr=said,
        )
        running.add(process)
        try:
            ended = {0: "ok", SKIPPED: "skipped"}.get(process.wait(limit), "failed")
            if process.returncode < 0:
                cause = signal.strsignal(-process.returncode)
                print(f"FAIL {name}: a signal ended it: {cause}", file=said, flush=True)
        except subprocess.TimeoutExpired:
            print(
                f"FAIL {name}: it did not end within {limit} s. Where each thread waits:",
                file=said,
                flush=True,
            )
            process.send_signal(signal.SIGUSR1)
            sandbox.describe(said)
            ended = "hung"
        finally:
            sandbox.sweep()
            process.wait()
            running.discard(process)
            network.sweep()
        said.seek(0)
        return ended, said.read()


def run_all(names, limit, jobs, start_within_seconds):
    """Runs the tests, a few at a time, and returns the result of each. Tests with the marker
    `alone` come last, one by one."""
    ended, lock, deadline = [], threading.Lock(), time.monotonic() + start_within_seconds

    def run_and_report(name):
        with lock:
            if stopped.is_set() or ended.count("hung") >= MOST_HUNG:
                return
            if time.monotonic() > deadline:
                print(f"not today: {name}", flush=True)
                ended.append("left out")
                return
        how, said = run(name, limit)
        with lock:
            ended.append(how)
            if how == "skipped" and (notes := os.environ.get("EBB_NOT_RUN")):
                with open(notes, "a") as file:
                    print(name, file=file)
            print(said, end="", flush=True)

    alone = [n for n in names if hasattr(test_named(n), "alone")]
    for some, at_once in [([n for n in names if n not in alone], jobs), (alone, 1)]:
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(run_and_report, some))
    if ended.count("hung") >= MOST_HUNG:
        print(f"{MOST_HUNG} tests hung: the rest is not run")
    return ended


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ebb", default="ebb", help="the binary")
    parser.add_argument(
        "--only",
        default="",
        metavar="PART,…",
        help="tests whose name contains one of these; real-s3: those of ON_REAL_S3",
    )
    parser.add_argument("--form", choices=["short", *FORMS], help="only what this form has")
    parser.add_argument(
        "--share",
        type=float,
        default=None,
        metavar="SECONDS",
        help="in another order each day, and no test begins after so many seconds",
    )
    parser.add_argument("--one", default="", help=argparse.SUPPRESS)
    parser.add_argument("--list", action="store_true", help="list the tests")
    parser.add_argument(
        "--soak",
        type=int,
        default=None,
        help="rounds of the kill tests, of lost devices and of cuts",
    )
    parser.add_argument(
        "--limit",
        type=float,
        default=None,
        help="seconds that a test may take (300, times the rounds of a soak, twice that beside others)",
    )
    parser.add_argument(
        "--s3",
        choices=buckets.PROGRAMS,
        default="minio" if buckets.is_installed("minio") else "ebb",
        help="the S3 server of tests that use a real one (minio, if installed)",
    )
    parser.add_argument("--jobs", type=int, default=1, help="tests that run at a time (1)")
    args = parser.parse_args()
    harness.EBB = os.path.abspath(shutil.which(args.ebb) or args.ebb)
    if args.one:
        return run_one(args.one)
    signal.signal(signal.SIGTERM, stop)
    signal.signal(signal.SIGINT, stop)
    os.environ["EBB_E2E_S3"] = args.s3
    # Without its bytecode, boto3 alone takes a second of each test.
    os.environ["PYTHONPYCACHEPREFIX"] = str(harness.BYTECODE_DIR)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if args.soak is not None:
        os.environ["EBB_SOAK"] = str(args.soak)
    limit = args.limit or 300.0 * max(1, args.soak or 1) * (1 if args.jobs == 1 else 2)

    def is_wanted(name):
        return any(
            name.split(".")[0] in ON_REAL_S3 if part == "real-s3" else part in name
            for part in args.only.split(",")
        )

    forms = {None: FORMS, "short": SHORT_FORMS}.get(args.form, [args.form])
    chosen = {n: f for n, f in tests_of(*MODULES).items() if is_wanted(n) and form_of(n) in forms}
    if args.list:
        for name, test in chosen.items():
            print(f"{name:50} {(test.__doc__ or '').strip().partition(chr(10))[0]}")
        return 0
    names = list(chosen)
    if args.share is not None:
        random.Random(time.strftime("%F")).shuffle(names)
    start_within_seconds = float("inf") if args.share is None else args.share
    with shared.running_for_all() if args.form == "core" else contextlib.nullcontext():
        ended = run_all(names, limit, max(1, args.jobs), start_within_seconds)
    passed, skipped, left_out = (ended.count(how) for how in ("ok", "skipped", "left out"))
    due = len(chosen) - skipped - left_out
    print(
        f"{passed} of {due} end-to-end tests passed"
        + (f", {skipped} can't run here" if skipped else "")
        + (f", {left_out} have another day" if left_out else "")
    )
    return 0 if passed == due else 1


if __name__ == "__main__":
    sys.exit(main())
