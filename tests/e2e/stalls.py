"""Processes that are paused, or are killed halfway. No other process may suffer from that.

The length of a stall is what these tests are about, so they sleep during it.
"""

import json
import os
import signal
import subprocess
import time

import harness
from harness import check, cluster, paused_process, slow, wait_for
from sizing import node_program


def start(c, *args):
    return subprocess.Popen(
        [harness.EBB, *map(str, args)],
        env=c.env(),
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )


def jobs(c):
    return [
        j["label"] for j in json.loads(c.ebb("--json", "job", "list").stdout) if not j["has_ended"]
    ]


@slow
def test_a_stall_of_the_leader_counts_against_no_node_and_no_hold():
    """The node stands still, too, so that no heartbeat waits for the leader."""
    with cluster(nodes=1, size="256MiB") as c:
        c.ebb("job", "begin", "--label", "held", "--hold", 6)
        with paused_process(c.pid("node-1")):
            with paused_process(c.pid("meta")):
                time.sleep(8)  # Longer than the job's hold, and than a node's lease.
            cut_off = c.status()["cut_off"]
        check(all(node["since_ms"] < 4000 for node in cut_off), f"the stall counts: {cut_off}")
        c.ebb("job", "hold", "held", "--hold", 1)
        wait_for("the job to end without a stall", lambda: not jobs(c))


@slow
def test_a_stall_of_the_leader_ends_no_session():
    """The holder stands still a little longer, so that no renewal wins a race."""
    with cluster(nodes=1, size="256MiB") as c:
        holder = start(c, "job", "run", "--label", "live", "--", "sleep", 600)
        wait_for("the job", lambda: jobs(c))
        with paused_process(holder.pid):
            c.settle()
            with paused_process(c.pid("meta")):
                time.sleep(42)  # Longer than a session lasts without a renewal.
            time.sleep(3)  # The leader checks its sessions, while the holder is still paused.
        check(jobs(c) == ["live"], "the job of a live holder has ended")
        holder.kill()
        wait_for("the job of a dead holder to end", lambda: not jobs(c), 90)


@slow
def test_a_stall_of_a_client_fails_none_of_its_calls():
    """The server comes back a moment after the client, whose call has a time limit of 6 s."""
    with cluster(nodes=1, size="256MiB") as c:
        with paused_process(c.pid("meta")):
            status = start(c, "status")
            wait_for("its connection", lambda: has_tcp_socket(status.pid), pause=0.01)
            with paused_process(status.pid):
                time.sleep(7)  # Longer than the call's timeout.
            time.sleep(0.3)  # The client runs, while the server is still paused.
        said = status.communicate(timeout=60)[1]
        check(status.returncode == 0, said)


def has_tcp_socket(pid):
    inodes = {f"socket:[{line.split()[9]}]" for line in open("/proc/net/tcp")}
    fds = f"/proc/{pid}/fd"
    return any(
        os.path.basename(os.path.realpath(f"{fds}/{fd}")) in inodes for fd in os.listdir(fds)
    )


def may_write(path):
    try:
        return path.write_text("written")
    except OSError:
        return False


@slow
def test_the_cluster_works_again_after_a_killed_down():
    """With kill -9, and a second Ctrl-C. The first time S3 has everything, and the bucket
    sleeps."""
    with cluster(nodes=1, size="256MiB", flush_after_ms=3_600_000, s3="any") as c:
        m = c.mount()
        for name, key in (("first", ".ebb/owner"), ("second", "first")):
            down, ended = start(c, "down"), []

            def kill(request):
                is_it = (
                    request.op == "PUT"
                    and request.key == key
                    and b'"asleep":false' not in request.body
                )
                if not is_it or ended:
                    return
                ended.append(name)
                if name == "first":
                    down.kill()
                else:
                    down.send_signal(signal.SIGINT)
                    down.stderr.readline()
                    wait_for(
                        "its end",
                        lambda: down.send_signal(signal.SIGINT) or down.poll(),
                        pause=0.01,
                    )
                down.wait()

            c.s3.front.rule = kill
            check(down.wait(60) in (-signal.SIGKILL, 130), f"exit {down.returncode}")
            check(c.status()["shutting_down"], "the shutdown had begun")
            wait_for("writes to work", lambda: may_write(m / name), 40, pause=0.2)
            check(b'"asleep":false' in c.s3.get(".ebb/owner"), "the cluster owns the bucket")
        c.down()
        check(c.s3.get("first") == c.s3.get("second") == b"written", "the files are in the bucket")


@slow
def test_down_gives_machines_back_though_the_leader_is_silent_at_its_end():
    with cluster(start=False, nodes=1) as c:
        c.up(exec=str(node_program(c)))
        wait_for("a node", lambda: any(n["state"] == "active" for n in c.status()["map"]["nodes"]))
        with paused_process(c.pid("controller")):
            down = start(c, "down")
            wait_for("the end of the flush", (c.dir / "run/down").exists)
            harness.pause_process(meta := c.pid("meta"))
        time.sleep(15)  # The fault: the controller gets no reply from the leader for this time.
        if harness.is_running(meta):
            os.kill(meta, signal.SIGCONT)
        said = down.communicate(timeout=120)[1]
        check(down.returncode == 0, said)
        check(not list(c.dir.glob("meta/*")), "the metadata was kept")
        check(not list(c.dir.parent.glob("machines/*")), "the machine was kept")
