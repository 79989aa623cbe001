"""Added buckets under faults: outages of one bucket, new and old nodes, and killed servers."""

import errno
import json
import os
import random
import signal
import statistics
import subprocess
import threading
import time

from emulators import Azure, Google, cluster_with_emulators
from front import LOSE_REQUEST, refuse
from harness import (
    Failure,
    alone,
    check,
    check_time,
    cluster,
    is_running,
    pause_process,
    slow,
    wait_for,
)
from kills import Writer
from more_buckets import (
    MIB,
    ON_NODES_BYTES,
    add,
    add_command,
    changed_keys,
    check_objects,
    file_keys,
    finish,
    is_given_back,
    listed,
    sha256,
    start,
    wait_for_names,
    wait_for_state,
    write_files,
)
from semantics import expect
from undo import refused

FLUSH_SOON = {"flush_after_ms": 1000, "flush_after_max_ms": 0}


def away(request):
    """The rule of a bucket that can't be reached. As after a failed connect, the cluster knows
    that no change was made, and so needn't wait for a late one."""
    return refuse(400, "RequestTimeout") if request.changes else LOSE_REQUEST


@slow
def test_old_and_new_nodes_use_the_bucket_that_a_directory_has_now():
    """The first node knows the directory's former bucket. All three buckets have the same key."""
    with cluster(s3="minio", nodes=1) as c:
        former, present = c.s3.another_bucket("former"), c.s3.another_bucket("present")
        old, new, newer = (random.randbytes(ON_NODES_BYTES) for _ in range(3))
        m, node = c.mount(), c.pid("node-1")
        (m / "file").write_bytes(b"first")
        add(c, "/data", former)
        wait_for_names(m / "data")
        (m / "data/file").write_bytes(old)
        c.ebb("bucket", "remove", "/data")
        present.put("theirs", b"theirs")
        add(c, "/data", present)
        wait_for_names(m / "data", "theirs")
        (m / "data/file").write_bytes(new)
        c.ebb("flush", "--wait")
        check(c.pid("node-1") == node, "the node was restarted")
        check_objects(present, {"file": new, "theirs": b"theirs"})

        c.ebb("scale", 0, "--wait")
        c.ebb("scale", 1, "--wait")
        check((m / "data/theirs").read_bytes() == b"theirs", "a new node reads")
        (m / "data/file").write_bytes(newer)
        c.ebb("flush", "--wait")
        check_objects(present, {"file": newer, "theirs": b"theirs"})
        check_objects(former, {"file": old})
        check_objects(c.s3, {"file": b"first"})


@slow
def test_a_bucket_that_is_away_at_the_wake_gives_eio_and_comes_back():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("file")
        add(c, "/data", data)
        c.down()
        data.front.rule = away
        c.up()
        m = c.mount()
        (m / "first").write_bytes(b"first")
        c.ebb("flush", "--wait")
        check(sorted(os.listdir(m)) == ["data", "first"], os.listdir(m))
        check("s3://data/" in wait_for_state(c, "data", "failing")["error"], listed(c))
        check(any("the bucket of /data" in w for w in c.warnings()), c.warnings())
        # The mount repeats the call for most of a minute.
        expect(errno.EIO, lambda: os.listdir(m / "data"), "a listing")
        data.front.rule = None
        wait_for_state(c, "data", "ready")
        check((m / "data/file").read_bytes() == b"x", "the file is back")
        (m / "data/new").write_bytes(b"new")
        c.ebb("flush", "--wait")
        check_objects(data, {"file": b"x", "new": b"new"})


@slow
def test_the_list_shows_a_bucket_that_fails_only_for_a_node():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("file", b"x" * ON_NODES_BYTES)
        add(c, "/data", data)
        denied = refuse(403, "AccessDenied")
        data.front.rule = lambda r: denied if (r.op, r.key) == ("GET", "file") else None
        check(c.ebb("cat", "/data/file", ok=False).returncode != 0, "the read fails")
        error = wait_for_state(c, "data", "failing")["error"]
        check("on node" in error and "AccessDenied" in error, error)
        check(listed(c)[""]["state"] == "ready", listed(c))
        data.front.rule = None
        c.ebb("cat", "/data/file")
        wait_for_state(c, "data", "ready")


@slow
def test_a_late_owner_object_of_a_removed_bucket_locks_no_one_out():
    """On a store without conditions, a PUT from before the removal may land after the addition."""
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        owner_id = lambda: json.loads(data.get(".ebb/owner"))["added_as"]
        add(c, "/data", data)
        late = data.get(".ebb/owner")
        c.ebb("bucket", "remove", "/data")
        add(c, "/data", data)
        present = owner_id()
        data.put(".ebb/owner", late)
        wait_for("the cluster to take its bucket back", lambda: owner_id() == present)
        wait_for_state(c, "data", "ready")
        # The same object of another Raft group is another cluster's.
        theirs = json.dumps(json.loads(late) | {"group": "another"}).encode()
        data.put(".ebb/owner", theirs)
        wait_for_state(c, "data", "closed")
        check(data.get(".ebb/owner") == theirs, "another cluster's owner object is overwritten")


def median_read_seconds(paths, content):
    seconds = []
    for path in paths:
        begun = time.monotonic()
        found = path.read_bytes()
        seconds.append(time.monotonic() - begun)
        check(found == content, f"{path} has other bytes")
    return statistics.median(seconds)


@slow
@alone
def test_a_silent_bucket_delays_no_read_and_no_flush_of_another():
    """The silent bucket holds each request, while programs on the same mount read and write it."""
    with cluster(start=False, s3="minio", nodes=1, **FLUSH_SOON) as c:
        silent, other = c.s3.another_bucket("silent"), c.s3.another_bucket("other")
        silent.front.set_synthetic_objects({f"cold/{n}": 256 * MIB for n in range(8)})
        content, healthy = random.randbytes(4 * MIB), {"": c.s3, "other": other}
        for store in healthy.values():
            for n in range(10):
                store.put(f"cold/{n}/file", content)
        c.up()
        add(c, "/silent", silent)
        add(c, "/other", other)
        m = c.mount()
        for store in healthy.values():
            # So the distance decides about a read's time, and not the machine's load.
            store.front.ms = 100

        def read_cold(numbers):
            paths = {top: [m / top / f"cold/{n}/file" for n in numbers] for top in healthy}
            return {f"/{top}": median_read_seconds(paths[top], content) for top in healthy}

        before = read_cold(range(5))
        cold = [path for path in (m / "silent/cold").iterdir() if path.stat().st_size]
        (m / "silent/dirty").mkdir()
        c.ebb("flush", "--wait")
        held, has_returned = [], threading.Event()

        def hold(request):
            held.append(request.op)
            has_returned.wait()

        silent.front.rule = hold
        dirty = {f"dirty/{n}": random.randbytes(ON_NODES_BYTES if n % 5 else 9) for n in range(50)}
        write_files(m / "silent", dirty)
        wait_for("an upload to be held", lambda: "PUT" in held)
        readers = [subprocess.Popen(["cat", path], stdout=subprocess.DEVNULL) for path in cold]
        wait_for("a read to be held", lambda: "GET" in held)
        wait_for_state(c, "silent", "failing")

        during = read_cold(range(5, 10))
        for top, store in healthy.items():
            files = {"small": b"small", "large": random.randbytes(ON_NODES_BYTES)}
            write_files(m / top, files)
            wait_for("a flush", lambda: all(store.get(key) == files[key] for key in files))
        (m / "other/asked").write_bytes(b"asked")
        c.ebb("flush", "--wait", "/other")
        check(other.get("asked") == b"asked", "a flush that a user asks for goes on, too")
        states = {name: bucket["state"] for name, bucket in listed(c).items()}
        check(states == {"": "ready", "other": "ready", "silent": "failing"}, states)
        said = ", ".join(f"{top} {before[top]:.2f} s, then {during[top]:.2f} s" for top in before)
        check_time(all(during[top] < 2 * before[top] for top in before), f"cold reads: {said}")

        for reader in readers:
            reader.kill()
        has_returned.set()
        wait_for_state(c, "silent", "ready")
        c.ebb("flush", "--wait")
        check_objects(silent, dirty)
        return f"cold reads: {said}"


@slow
def test_a_bucket_that_is_away_leaves_half_of_the_nodes_to_the_others():
    with cluster(s3="minio", nodes=1, size="256MiB") as c:
        data = c.s3.another_bucket("data")
        add(c, "/data", data)
        m, source = c.mount(), c.dir.parent / "source"
        source.write_bytes(content := random.randbytes(24 * MIB))
        wait_for_names(m / "data")
        data.front.rule = away
        (m / "data/small").write_bytes(b"small")
        # The attempts of this flush open the circuit breaker.
        refused(c.ebb("flush", "--wait", "/data", ok=False), 4)
        files = {"small": b"small"}
        # More than the node holds. A command gives up sooner than a mount.
        for n in range(11):
            said = c.ebb("cp", source, f"ebb:/data/{n}", ok=False)
            if said.returncode != 0:
                break
            files[str(n)] = content
            c.settle()
        refused(said, 4, "s3://data/", "half full")
        others = {f"first-{n}": content for n in range(6)}
        write_files(m, others)
        c.ebb("flush", "--wait", "/first-5")
        data.front.rule = None
        wait_for_state(c, "data", "ready")
        (m / f"data/{n}").unlink(missing_ok=True)
        c.ebb("flush", "--wait")
        check_objects(c.s3, others)
        check_objects(data, files)
        return f"it was refused after {(len(files) - 1) * len(content) // MIB} MiB"


@slow
def test_a_failed_flush_is_retried_before_its_file_is_due():
    with cluster(s3="minio", nodes=1, flush_after_ms=600_000) as c:
        add(c, "/data", data := c.s3.another_bucket("data"))
        wait_for_names(d := c.mount() / "data")
        data.front.rule = away
        (d / "f").write_bytes(content := random.randbytes(20 * MIB))
        refused(c.ebb("flush", "--wait", "/data", ok=False), 4)
        data.front.rule = None
        wait_for("the retry", lambda: listed(c)["data"]["dirty_inodes"] == 0)
        wait_for_state(c, "data", "ready")
        check_objects(data, {"f": content})


@slow
def test_a_bucket_that_is_away_is_removed_only_with_consent():
    with cluster(s3="minio", nodes=1) as c:
        data = c.s3.another_bucket("data")
        data.put("theirs")
        add(c, "/data", data)
        d, dirty = c.mount() / "data", random.randbytes(ON_NODES_BYTES)
        wait_for_names(d, "theirs")
        data.front.rule = away
        (d / "dirty").write_bytes(dirty)

        removal = start(c, "bucket", "remove", "/data")
        wait_for_state(c, "data", "removing")
        expect(errno.EROFS, (d / "new").touch, "a new file during the removal")
        removal.send_signal(signal.SIGINT)
        check(finish(removal).returncode != 0, "an interrupted removal succeeds")
        wait_for_state(c, "data", "failing")
        (d / "new").write_bytes(b"after Ctrl-C")

        def remove(*options):
            return finish(start(c, "bucket", "remove", "/data", *options))

        refused(remove("--timeout", 1), 5, "/data/dirty", "--give-up")
        refused(remove("--give-up"), 5, "/data/dirty", "nothing was dropped")
        check(c.ebb("cat", "/data/new").stdout == "after Ctrl-C", "a small file is dropped")
        check((d / "dirty").read_bytes() == dirty, "a large file is dropped")
        refused(remove("--give-up", "--yes"), 0, "/data/dirty", "/data/new")
        check(list(listed(c)) == [""], listed(c))
        wait_for_names(d)

        data.front.rule = None
        refused(add(c, "/data", data, ok=False), 1, "--steal-bucket")
        add(c, "/data", data, "--steal-bucket")
        wait_for_names(d, "theirs")
        c.ebb("flush", "--wait")
        check_objects(data, {"theirs": b"x"})
        check_objects(c.s3, {})

        data.front.rule = lambda r: refuse(403, "AccessDenied") if r.changes else None
        refused(remove("--timeout", 1), 5, "gives EIO", "run it again")
        data.front.rule = None
        c.ebb("bucket", "remove", "/data")
        check(is_given_back(data), "the repeated removal gives the bucket back")


def kill_leader_at_put(c, command, store, key, is_carried_out):
    """Runs a command until it causes a PUT of a key that begins with `key`. Kills the leader before
    the reply, and waits for the next one. Also kills the command, which would go on."""
    has_come, is_leader_dead = threading.Event(), threading.Event()

    def hold(request):
        if request.op == "PUT" and request.key.startswith(key) and not is_leader_dead.is_set():
            if is_carried_out:
                store.front.pass_on("PUT", request.message)
            has_come.set()
            is_leader_dead.wait()
            return LOSE_REQUEST

    store.front.rule = hold
    process = start(c, *command)
    wait_for(f"a PUT of {key}", lambda: has_come.is_set() or process.poll() is not None, pause=0.01)
    if not has_come.is_set():
        raise Failure(f"there was no PUT of {key}: {finish(process)}")
    pause_process(process.pid)
    c.kill9("meta")
    process.kill()
    finish(process)
    is_leader_dead.set()
    wait_for_state(c, "", "ready")


def stored_directories(c):
    """The added buckets that the next cluster would have."""
    return [bucket["directory"] for bucket in json.loads(c.s3.get(".ebb/users")).get("buckets", [])]


@slow
def test_an_addition_is_repeated_after_a_kill_of_the_leader_at_each_step():
    with cluster(s3="minio", nodes=1) as c:
        data, m, files = c.s3.another_bucket("data"), c.mount(), {}
        for name, store, key, is_carried_out, state in [
            ("probed", data, "probed/.ebb/probe/", False, None),
            ("reserved", data, "reserved/.ebb/owner", False, "adding"),
            ("taken", data, "taken/.ebb/owner", True, "adding"),
            ("committed", c.s3, ".ebb/users", False, "ready"),
        ]:
            data.put(f"{name}/theirs")
            command = add_command(f"/{name}", data, prefix=name)
            kill_leader_at_put(c, command, store, key, is_carried_out)
            if state:
                wait_for_state(c, name, state)
            else:
                check(name not in listed(c), listed(c))
            if state == "adding":
                check("run it again" in listed(c)[name]["error"], listed(c))
                wait_for(f"/{name}", lambda: name in os.listdir(m))
                expect(errno.EIO, (m / name / "early").touch, "a file before the last step")
            c.ebb(*command)
            check(name in stored_directories(c) and not is_given_back(data, f"{name}/"), name)
            wait_for_names(m / name, "theirs")
            (m / name / "ours").write_bytes(ours := random.randbytes(ON_NODES_BYTES))
            c.ebb("flush", "--wait")
            files |= {f"{name}/theirs": b"x", f"{name}/ours": ours}
        check_objects(data, files)
        check_objects(c.s3, {})


@slow
def test_a_removal_is_repeated_after_a_kill_of_the_leader_at_each_step():
    with cluster(s3="minio", nodes=1) as c:
        data, m, files = c.s3.another_bucket("data"), c.mount(), {}
        for name, store, key, is_carried_out in [
            ("flushing", data, "flushing/ours", True),
            ("forgotten", data, "forgotten/.ebb/owner", False),
            ("released", data, "released/.ebb/owner", True),
            ("committed", c.s3, ".ebb/users", False),
        ]:
            data.put(f"{name}/theirs")
            add(c, f"/{name}", data, prefix=name)
            wait_for_names(m / name, "theirs")
            (m / name / "ours").write_bytes(name.encode())
            files |= {f"{name}/theirs": b"x", f"{name}/ours": name.encode()}
            command = "bucket", "remove", f"/{name}"
            kill_leader_at_put(c, command, store, key, is_carried_out)
            if key.endswith(".ebb/owner"):
                check("run it again" in wait_for_state(c, name, "removing")["error"], listed(c))
                refused(add(c, f"/{name}", data, prefix=name, ok=False), 1, "is being removed")
            if name == "committed":
                refused(c.ebb(*command, ok=False), 1, "has no bucket")
            else:
                c.ebb(*command)
            check(list(listed(c)) == [""] and not stored_directories(c), listed(c))
            check(is_given_back(data, f"{name}/"), f"/{name} isn't given back")
            wait_for_names(m / name)
            check_objects(data, files)
        check(not data.front.seen("DELETE", "DELETES"), "an object was deleted")


class PacedWriter(Writer):
    def step(self):
        super().step()
        self.stop_asked.wait(0.3)  # The emulators keep all objects in memory.


def write_under_kills(c, m, acked, check_after_kill):
    """Kills each server once, while a writer works in each directory of `acked`. Updates the
    checksums there, and returns the numbers of kills and of acknowledged writes."""
    writers = [PacedWriter(m / name, random.getrandbits(64)) for name in acked]
    for writer in writers:
        writer.acked = acked[writer.root.name]
        writer.start()

    def wait_for_writes():
        before = [(writer, writer.writes) for writer in writers]
        wait_for("writes", lambda: all(w.error or w.writes >= n + 5 for w, n in before), 90)

    servers = [name for name in c.servers() if is_running(c.pid(name))]
    for name in servers:
        wait_for_writes()
        old = c.kill9(name)
        wait_for(f"{name} to be back", lambda: c.pid(name) not in (None, old))
        check_after_kill()
    wait_for_writes()
    for writer in writers:
        writer.finish()
    return len(servers), sum(writer.writes for writer in writers)


@slow
def test_three_clouds_in_one_cluster_lose_nothing_under_kills_and_a_resize_to_zero():
    with cluster_with_emulators(Google, Azure, s3="minio", **FLUSH_SOON) as (c, google, azure):
        added = {"minio": c.s3.another_bucket("second"), "google": google, "azure": azure}
        models, weights = c.s3.another_bucket("models"), random.randbytes(ON_NODES_BYTES)
        for n in range(10):
            models.put(str(n), weights)
        c.up()
        for name, store in added.items():
            add(c, f"/{name}", store)
        add(c, "/models", models, "--read-only")
        m = c.mount()
        (m / "first").mkdir()
        acked, cold = {name: {} for name in ("first", *added)}, iter(range(10))

        def read_cold():
            check((m / f"models/{next(cold)}").read_bytes() == weights, "a read-only file differs")

        kills, writes = write_under_kills(c, m, acked, read_cold)
        for name in acked:
            (m / name / "large").write_bytes(large := random.randbytes(17 * MIB))
            acked[name]["large"] = sha256(large)
        c.ebb("scale", 0, "--wait")
        check(not c.status()["map"]["nodes"], "a data node is left")
        c.ebb("scale", 2, "--wait")
        more_kills, more_writes = write_under_kills(c, m, acked, read_cold)
        c.ebb("flush", "--wait")
        c.ebb("evict", "/")

        lost, wrong, stray = [], [], []
        for name, store in ({"first": c.s3} | added).items():
            keys = {file: f"first/{file}" if store is c.s3 else file for file in acked[name]}
            stray += [f"{key} in /{name}" for key in file_keys(store) - set(keys.values())]
            for file, key in keys.items():
                path = m / name / file
                copies = store.get(key), path.read_bytes() if path.exists() else None
                if None in copies:
                    lost.append(f"{name}/{file}")
                elif {sha256(copy) for copy in copies} != {acked[name][file]}:
                    wrong.append(f"{name}/{file}")
        said = (
            f"{kills + more_kills} kills, {writes + more_writes + len(acked)} acknowledged writes "
            f"of {sum(map(len, acked.values()))} files: {len(lost)} lost, {len(wrong)} wrong, "
            f"{len(stray)} stray objects"
        )
        check(not (lost or wrong or stray), f"{said}: {lost} {wrong} {stray}")
        check(not changed_keys(models), f"the read-only bucket got {changed_keys(models)}")
        return said
