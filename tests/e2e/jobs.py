"""Jobs: `ebb job run` with real workers through a mount, jobs whose holder dies, and what a cluster
does while there are jobs."""

import errno
import json
import os
import signal
import subprocess
import time
from pathlib import Path

import harness
from harness import check, cluster, paused_process, server_of, slow, wait_for

# Eight workers write in parallel, each in a directory of its own; then one reads everything.
WORK = """
set -e
for i in 1 2 3 4 5 6 7 8; do
  (mkdir "$EBB_JOB/w$i"; head -c 4000000 /dev/urandom > "$EBB_JOB/w$i/part"; for n in 1 2 3 4 5; do echo "$i $n" > "$EBB_JOB/w$i/f$n"; done) &
done
wait
cat "$EBB_JOB"/w*/part | sha256sum | cut -d' ' -f1 > "$EBB_JOB/sum"
mv "$EBB_JOB/sum" "$EBB_JOB/w1/"
cp "$EBB_JOB/w1/sum" "$TARGET"
"""


def jobs(c):
    return json.loads(c.ebb("--json", "job", "list").stdout)


def dirty(c):
    return sum(core["dirty_bytes"] for node in c.status()["nodes"] for core in node["cores"])


def begin(c, m, *hints):
    """Begins a job, and returns its directory below the mount."""
    return m / c.ebb("job", "begin", *hints).stdout.strip().strip("/")


def spilled(c):
    """The keys of files that have no key of their own, and of their checksums."""
    listed = c.s5cmd("ls", "s3://ebb/.ebb/*").stdout.splitlines()
    return [line.split()[-1] for line in listed if "jobs/" in line or "tmp/" in line]


@slow
def test_a_jobs_files_go_with_its_command():
    """Workers use the directory like any other. When their command ends, its space is free, and the
    bucket never had any of it."""
    with cluster(nodes=2, flush_after_ms=200) as c:
        m = c.mount()
        work = {**c.env(), "TARGET": str(m / "sum")}
        before = dirty(c)
        for _ in range(3):
            done = subprocess.run(
                [harness.EBB, "job", "run", "--label", "work", "--", "sh", "-c", WORK + "exit 7"],
                env=work,
                capture_output=True,
                text=True,
            )
            check(
                done.returncode == 7,
                f"the exit code is that of the command: {done.returncode} {done.stderr}",
            )
            # An older status might not have the job's bytes yet.
            c.settle()
            wait_for("the space to be free again", lambda: dirty(c) <= before)
        check(len((m / "sum").read_text()) == 65, "a result that was copied out stays")
        wait_for("no job", lambda: not jobs(c))
        check(sorted(os.listdir(m)) == ["sum"], f"the root shows no job: {os.listdir(m)}")

        # Held for an hour, whoever made it.
        path = c.ebb(
            "job", "begin", "--label", "etl", "--hold", 3600, "--capacity", "1TiB"
        ).stdout.strip()
        here = m / path.strip("/")
        (here / "out").mkdir()
        (here / "out/part").write_bytes(b"x" * 100_000)
        for call, source in ((os.rename, here / "out"), (os.link, here / "out/part")):
            try:
                call(source, m / "outside")
                check(False, f"{call.__name__} took {source} out of its job")
            except OSError as e:
                check(e.errno == errno.EXDEV, f"{call.__name__}: {e}")
        c.ebb("job", "keep", here / "out", "/kept")
        check((m / "kept/part").read_bytes() == b"x" * 100_000, "what was kept is an ordinary file")
        shown = c.ebb("job", "show", "etl").stdout
        check(
            "1 file," in shown and "1.0 TiB (the data nodes have" in shown,
            f"a hint beyond the machine is shown as one: {shown}",
        )
        c.ebb("flush", "/", "--wait")
        os.setxattr(here, "user.ebb.replicas", b"2")
        (here / "twice").write_text("two copies")

        # While there are jobs.
        refused = c.ebb("down", ok=False)
        check(
            refused.returncode == 5
            and "etl-4" in refused.stderr
            and "--end-jobs" in refused.stderr,
            f"down names the job: {refused.stderr}",
        )
        c.ebb("scale", 1, "--wait")
        check(
            (here / "out/part").read_bytes() == b"x" * 100_000,
            "the job's file has moved to the node that stays",
        )
        check(not spilled(c), "a shrink sends nothing of a job to S3")
        c.ebb("job", "end", path)
        check(not here.exists(), "its path is gone at once")
        wait_for("no job", lambda: not jobs(c))
        c.ebb("scale", 0, "--wait")
        check(
            (m / "kept/part").read_bytes() == b"x" * 100_000, "what was kept comes from the bucket"
        )
        c.ebb("job", "begin")
        c.umount_all()
        c.ebb("down", "--end-jobs")
        found = [
            str(p.relative_to(c.dir / "s3"))
            for p in (c.dir / "s3").rglob("*")
            if ".ebb" in str(p) and "jobs" in str(p)
        ]
        check(not found, f"the bucket has nothing of a job: {found}")


def test_a_mount_that_hangs_does_not_hide_the_jobs_directory():
    """The server of another mount is paused. `ebb job run` asks both mounts for their cluster."""
    with cluster(nodes=1) as c:
        hanging = server_of(c.mount("hangs"))
        m = c.mount()
        with paused_process(hanging):
            shown = c.ebb("job", "run", "--", "sh", "-c", 'echo "$EBB_JOB"').stdout
        check(shown.startswith(f"{m}/"), f"the job's directory is below {m}: {shown}")


def test_the_librarys_example_sorts_with_worker_processes():
    """Its workers have no mount. The result is a file in the file system, and nothing else
    stays."""
    with cluster(nodes=2) as c:
        sort = Path(harness.EBB).parent / "examples/sort"
        check(sort.exists(), "there is no example: `scripts/test` builds it")
        done = subprocess.run([sort], env=c.env(), capture_output=True, text=True, timeout=120)
        check(done.returncode == 0, f"it sorts: {done.stdout}{done.stderr}")
        m = c.mount()
        sorted_ = b"".join(
            (m / "sorted" / n).read_bytes() for n in sorted(os.listdir(m / "sorted"))
        )
        numbers = [sorted_[at : at + 8] for at in range(0, len(sorted_), 8)]
        check(
            len(numbers) == 1_000_000 and numbers == sorted(numbers),
            f"{len(numbers)} numbers in order",
        )
        check(os.listdir(m) == ["sorted"], f"nothing else stays: {os.listdir(m)}")
        wait_for("no job", lambda: not jobs(c))
        return done.stdout.strip()


@slow
def test_a_job_ends_with_its_holder_and_not_with_a_worker():
    """SIGTERM ends the command, and with it the job. After SIGKILL of the holder the job lives
    until its session has ended."""
    with cluster(nodes=1) as c:
        m = c.mount()

        def run(*command):
            started = subprocess.Popen([harness.EBB, "job", "run", "--", *command], env=c.env())
            job = wait_for("the job", jobs_of(c))
            return started, m / job["path"].strip("/"), job

        holder, path, _ = run("sleep", "1000")
        holder.terminate()
        check(
            holder.wait(30) == 128 + signal.SIGTERM,
            f"the command got the signal: {holder.returncode}",
        )
        check(not path.exists(), "the job ended with its command")

        holder, path, job = run("sh", "-c", "while :; do sleep 1; done")
        worker = subprocess.Popen(
            ["sh", "-c", 'while echo line >> "$0"/log; do sleep 0.1; done', str(path)],
            stderr=subprocess.DEVNULL,
        )
        wait_for("a worker", lambda: (path / "log").exists())
        (path / "data").write_bytes(os.urandom(50_000_000))
        holder.kill()
        holder.wait()
        killed = time.monotonic()
        check(
            path.exists() and jobs(c)[0]["holder"], "the session outlives its process for a while"
        )
        wait_for("the end of the job", lambda: not path.exists(), 60, pause=0.02)
        ended = time.monotonic()
        wait_for("the space to be free again", lambda: dirty(c) < 1_000_000, pause=0.02)
        free = time.monotonic()
        worker.wait(30)  # It can't make its file any more.
        wait_for("no job", lambda: not jobs(c))
        late = c.ebb("job", "hold", job["number"], ok=False)
        check(
            late.returncode == 1 and "no job" in late.stderr, f"nobody takes it back: {late.stderr}"
        )
        return f"ended {ended - killed:.0f} s after the kill, space free {(free - ended) * 1000:.0f} ms later"


def jobs_of(c):
    """The first live job, once there is one."""
    return lambda: next((job for job in jobs(c) if not job["has_ended"]), None)


def test_every_command_takes_the_jobs_directory():
    """With no mount, with a read-only one, and with a writable one beside it. `ebb job run` gets
    its cluster by `--dir` only."""
    work = '''ebb() { "$EBB" "$@" > /dev/null; }
        ebb mkdir -p "$EBB_JOB/d/e"; ebb cp f "$EBB_JOB"; ebb cp f "$EBB_JOB/d/"
        ebb cp -r "$EBB_JOB/d" "$EBB_JOB/d2"; ebb mv "$EBB_JOB/d2/f" "$EBB_JOB/g"
        ebb cp "$EBB_JOB/g" back; cmp f back; ebb stat "$EBB_JOB/g"; ebb rm -r "$EBB_JOB/d"
        for command in flush evict warm "job show"; do ebb $command "$EBB_JOB"; done
        case $EBB_JOB in /*) touch "$EBB_JOB/d2/direct";; esac
        ebb job keep "$EBB_JOB/g" "$TARGET"; "$EBB" cat "$EBB_JOB/g"; "$EBB" ls "$EBB_JOB"
        echo "${EBB_JOB%$EBB_JOB_PATH}"'''
    with cluster(nodes=1) as c:
        here = c.dir.parent
        (here / "f").write_text("text\n")
        c.ebb("mkdir", "/out")

        def step(target, root):
            env = c.env() | {"EBB": harness.EBB, "TARGET": str(target), "EBB_DIR": "/nowhere"}
            p = subprocess.run(
                [harness.EBB, "--dir", c.dir.name, "job", "run", "--", "sh", "-ec", work],
                env=env,
                cwd=here,
                text=True,
                capture_output=True,
            )
            check(p.stdout.split() == ["text", "d2", "f", "g", str(root)], p.stdout + p.stderr)

        step("/out/1", "ebb:")
        c.mount("ro", "-o", "ro")
        step("ebb:/out/2", "ebb:")
        m = c.mount()
        step(m / "out/3", m)
        check(sorted(os.listdir(m / "out")) == ["1", "2", "3"], "the results are kept")


@slow
def test_a_job_outlives_ctrl_z():
    """The command stays stopped until the session of `ebb job run` has ended."""
    with cluster(nodes=1) as c:
        c.mount()
        work = 'echo kept > "$EBB_JOB/f"; echo begun; read go; cat "$EBB_JOB/f"'
        p = subprocess.Popen(
            [harness.EBB, "job", "run", "--", "sh", "-ec", work],
            env=c.env(),
            text=True,
            process_group=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        check(p.stdout.readline() == "begun\n", "the command runs")
        os.killpg(p.pid, signal.SIGTSTP)
        wait_for("the stop", lambda: harness.state(f"/proc/{p.pid}/stat") == "T")
        wait_for(
            "the end of the session",
            lambda: "job run" not in str(c.status()["sessions"]),
            120,
            pause=1,
        )
        os.killpg(p.pid, signal.SIGCONT)

        def is_held_as_before():
            jobs = json.loads(c.ebb("--json", "job", "list").stdout)
            check(jobs and not jobs[0]["has_ended"], "the job lives")
            return jobs[0]["holder"] and jobs[0]["until_ns"] <= time.time_ns()

        wait_for("a new session to hold the job", is_held_as_before)
        out, said = p.communicate("go\n", timeout=60)
        check((p.returncode, out) == (0, "kept\n") and "24 hours" in said, f"{out} {said}")
