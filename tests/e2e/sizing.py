"""Automatic sizing (`ebb scale auto`): the number of data nodes follows limits and load, and files
stay as they are."""

import os
import random
import threading
import time

import harness
from harness import check, cluster, slow, wait_for

# Starts and stops data nodes as processes, as a cloud's command line does with machines. The file
# "trouble" says what the next start does.
PROGRAM = """#!/usr/bin/env python3
import contextlib, os, pathlib, re, shutil, signal, subprocess, sys, time
sys.path.insert(0, "HARNESS_DIR")
from harness import free_port
verb, name = sys.argv[1:]
here = pathlib.Path(__file__).parent
machine, trouble = here / "machines" / name, here / "trouble"
if verb == "stop":
    # A start that failed has left no process.
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((machine / "pid").read_text()), signal.SIGKILL)
    shutil.rmtree(machine, ignore_errors=True)
    sys.exit()
what = trouble.read_text() if trouble.exists() else ""
trouble.unlink(missing_ok=True)
if what == "fail":
    sys.exit("no machine is free")
machine.mkdir(parents=True)
port = free_port()
key = pathlib.Path(os.environ["EBB_KEY_FILE"])
identity = re.search('^cluster = "(.*)"', (key.parent / "cluster.toml").read_text(), re.M)[1]
(machine / "data.toml").write_text(f'''dir = "{machine}/data"
key_file = "{key}"
cluster = "{identity}"
meta = {os.environ["EBB_CLUSTER"].split(",")}
ports = [{port}]
capacity_bytes = CAPACITY_BYTES
''')
with open(machine / "log", "w") as log:
    node = subprocess.Popen(["EBB_PATH", "serve", "data", "--config", machine / "data.toml"], stdout=log, stderr=log, start_new_session=True)
(machine / "pid").write_text(str(node.pid))
if what == "hang":
    time.sleep(1000)
print(f"127.0.0.1:{port}")
"""


def node_program(c, capacity_bytes=512 << 20):
    """Writes `PROGRAM` beside the directory of the cluster `c`, and returns its path."""
    text = PROGRAM.replace("HARNESS_DIR", os.path.dirname(harness.__file__))
    text = text.replace("CAPACITY_BYTES", str(capacity_bytes)).replace("EBB_PATH", str(harness.EBB))
    program = c.dir.parent / "nodes"
    program.write_text(text)
    program.chmod(0o755)
    return program


@slow
def test_the_controller_chooses_the_number_of_nodes_and_says_why():
    """The minimum brings a node, rest takes it away, a dry run changes nothing, and a person ends
    it."""
    with cluster(nodes=1, flush_after_ms=1000) as c:
        m = c.mount()
        data = os.urandom(40 << 20)
        (m / "file").write_bytes(data)

        def nodes():
            status = c.status()
            active = [n for n in status["map"]["nodes"] if n["state"] == "active"]
            return len(active), status["sizing"][1] if status["sizing"] else None

        c.ebb("scale", "auto", "--min", 2, "--max", 3)
        wait_for("two nodes", lambda: nodes()[0] == 2, 30)
        check(
            "auto, 2 to 3" in c.ebb("status").stdout,
            "people see that the controller chooses, and within which limits",
        )
        c.ebb("scale", "auto", "--dry-run")
        wait_for("a proposal of fewer nodes", lambda: "fits on 1 node" in (nodes()[1] or ""), 60)
        check(nodes()[0] == 2, "a dry run changes nothing")
        c.ebb("scale", "auto")
        wait_for("one node", lambda: nodes()[0] == 1, 60)
        check((m / "file").read_bytes() == data, "the file is as it was")
        c.ebb("scale", 2, "--wait")
        check(nodes() == (2, None), f"a person's number ends it: {nodes()}")
        for wrong in (
            ["2", "--min", "1"],
            ["auto", "--wait"],
            ["auto", "--min", "3", "--max", "2"],
            ["many"],
        ):
            refused = c.ebb("scale", *wrong, ok=False)
            check(
                refused.returncode != 0 and refused.stderr,
                f"`ebb scale {' '.join(wrong)}` says what is wrong",
            )


def test_a_scale_to_zero_leaves_automatic_sizing_on_and_other_numbers_say_that_they_end_it():
    with cluster(nodes=1, size="256MiB") as c:
        c.ebb("scale", "auto")
        (c.mount() / "file").write_text("dirty")
        said = c.ebb("scale", 0, "--wait", "--deadline", 60).stderr
        check("stays on" in said and c.status()["sizing"], f"sizing is off: {said}")
        check(c.ebb("cat", "/file").stdout == "dirty", "a read brings a node back")
        said = c.ebb("scale", 1).stderr
        check("is off" in said and not c.status()["sizing"], f"it doesn't say so: {said}")


def test_one_machine_keeps_its_last_node_unless_the_minimum_is_0():
    with cluster(start=False) as c:
        c.ebb("up", "--detach", "--size", "256MiB")

        def says(words):
            wait_for(f"the reason {words!r}", lambda: words in c.status()["sizing"][1])

        says("the cache stays on 1 node")
        c.ebb("scale", "auto", "--min", 0)
        says("until the load has been watched for 300 s")
        c.down("--keep")
        c.ebb("up", "--detach")
        says("until the load has been watched for 300 s")
        c.ebb("scale", "auto", "--max", 2)
        says("the cache stays on 1 node")
        c.ebb("scale", 0, "--wait")
        says("no node")


@slow
def test_a_program_starts_nodes_on_other_machines():
    """Its failures are named and repeated, a controller that dies in the middle leaves nothing
    behind, and `ebb down` gives all machines back."""
    with cluster(start=False, nodes=1, flush_after_ms=1000) as c:
        base = c.dir.parent
        program, machines, trouble = node_program(c), base / "machines", base / "trouble"
        trouble.write_text("fail")
        c.up(exec=str(program))

        def active():
            return [n["id"] for n in c.status()["map"]["nodes"] if n["state"] == "active"]

        wait_for(
            "the failure in `ebb status`", lambda: "no machine is free" in c.ebb("status").stdout
        )
        wait_for("the next start", lambda: len(active()) == 1)
        wait_for("the warning to go", lambda: not c.warnings())
        m = c.mount()
        data = os.urandom(20 << 20)
        (m / "file").write_bytes(data)
        c.ebb("scale", 2, "--wait")
        c.ebb("scale", 1, "--wait")
        wait_for("its machine to be given back", lambda: len(list(machines.iterdir())) == 1)
        # The controller dies while a start runs.
        trouble.write_text("hang")
        c.ebb("scale", 2)
        wait_for("the start", lambda: len(list(machines.glob("*/pid"))) == 2)
        started = {p.name for p in machines.iterdir()}
        c.kill9("controller")
        c.up(exec=str(program))
        wait_for("another start", lambda: len(active()) == 2, 60)
        wait_for("the old machine to be given back", lambda: len(list(machines.iterdir())) == 2)
        left = {p.name for p in machines.iterdir()}
        check(
            len(left) == 2 and left != started,
            f"nobody knew how that start ended: {started}, then {left}",
        )
        check((m / "file").read_bytes() == data, "the file is as it was")
        c.down()
        check(not list(machines.iterdir()), "`ebb down` gives all machines back")


def blocks(found, versions):
    """What each block of 4 KiB has: zeros, or the data of a version; 0 is the newest. Neighbours
    with the same are counted together."""

    def of(at):
        block = found[at : at + 4096]
        if not any(block):
            return "zeros"
        return next(
            (f"version -{n}" for n, data in enumerate(versions) if data[at : at + 4096] == block),
            "other data",
        )

    ranges = []
    for at in range(0, len(found), 4096):
        if ranges and ranges[-1][1] == of(at):
            ranges[-1][0] += 1
        else:
            ranges.append([1, of(at)])
    return ", ".join(f"{n} of {what}" for n, what in ranges)


class Load:
    """Programs that write, read and check files, each in a directory of its own, and measure how
    long each call takes."""

    def __init__(self, mount, programs):
        self.mount, self.over, self.errors, self.calls = mount, threading.Event(), [], []
        self.threads = [
            threading.Thread(target=self.run, args=(mount / f"program{n}", random.Random(n)))
            for n in range(programs)
        ]
        for thread in self.threads:
            thread.start()

    def run(self, directory, rng):
        known, n, history, steps = {}, 0, {}, {}
        try:
            directory.mkdir()
            while not self.over.is_set():
                n += 1
                name = f"{rng.randrange(200):03}"
                began = time.monotonic()
                what = rng.choice(("write", "read", "read", "replace", "remove"))
                if what == "read" and name in known:
                    found = (directory / name).read_bytes()
                    if found != known[name]:
                        again = (directory / name).read_bytes() == known[name]
                        inode = (directory / name).stat().st_ino
                        check(
                            False,
                            f"{directory.name}/{name}, inode {inode}: {len(found)} bytes of {len(known[name])}: {blocks(found, history[name][::-1])}; "
                            f"what happened to it: {[f'{how} {len(data)}' for how, data in zip(steps[name], history[name])]}; right when read again: {again}",
                        )
                elif what == "remove" and name in known:
                    (directory / name).unlink()
                    del known[name]
                else:
                    data = rng.randbytes(rng.choice((100, 4096, 70_000, 600_000)))
                    target = directory / ("new" if what == "replace" else name)
                    with open(target, "wb") as file:
                        file.write(data)
                        file.flush()
                        os.fsync(file.fileno())
                    if what == "replace":
                        target.rename(directory / name)
                    known[name] = data
                    history[name] = [*history.get(name, [])[-5:], data]
                    steps[name] = [*steps.get(name, [])[-5:], f"{time.monotonic():.2f} {what}"]
                self.calls.append((time.monotonic() - began, what))
            for name, data in known.items():
                check(
                    (directory / name).read_bytes() == data, f"{directory.name}/{name} at the end"
                )
        except Exception as error:
            self.errors.append(f"{directory.name}, step {n}: {error!r}")

    def end(self):
        self.over.set()
        for thread in self.threads:
            thread.join(120)
            check(not thread.is_alive(), "each program ends")
        check(not self.errors, "; ".join(self.errors))
        took = sorted(self.calls)
        at = lambda part: f"{took[int(part * (len(took) - 1))][0] * 1000:.0f} ms"
        late = sum(s > 1 for s, _ in took)
        return f"{len(took)} steps: median {at(0.5)}, 99.9 % {at(0.999)}, longest {at(1)} ({took[-1][1]}), {late} over a second"


@slow
def test_no_call_fails_while_the_cluster_is_resized():
    """EBB_RESIZES says how often; EBB_SEED chooses the numbers of nodes."""
    seed = int(os.environ.get("EBB_SEED", random.randrange(1 << 32)))
    print(f"EBB_SEED={seed}")
    rng, resizes = random.Random(seed), int(os.environ.get("EBB_RESIZES", 20))
    with cluster(nodes=1, flush_after_ms=2000) as c:
        load, nodes, took = Load(c.mount(), 3), 1, []
        try:
            for _ in range(resizes):
                nodes = rng.choice([n for n in (1, 2, 3, 4) if n != nodes])
                began = time.monotonic()
                c.ebb("scale", nodes, "--wait", "--deadline", 60)
                took.append(time.monotonic() - began)
        finally:
            said = load.end()
        return f"{resizes} resizes, median {sorted(took)[resizes // 2]:.1f} s, longest {max(took):.1f} s; {said}"
