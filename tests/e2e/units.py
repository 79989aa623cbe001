"""The units of deploy/ under a real systemd, which is the first process of a container."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import harness
from harness import Skipped, check, cluster, own_cgroup, slow, wait_for
from preemptions import TRAINER
from shutdowns import other_machine

SYSTEMD = Path("/lib/systemd/systemd")
DEPLOY = Path(__file__).parents[2] / "deploy"
# The container has an /etc, /run, /mnt and /var/lib of its own, and can't change the kernel's
# settings. Its systemd knows no units but those of the test.
BOOT = r"""
set -e
mount -t tmpfs none /run && mount -t tmpfs none /mnt && mount -t tmpfs none /var/lib
mount -t overlay none -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/work" /etc
mkdir /mnt/tide /var/lib/ebb /run/bin && touch /run/bin/ebb
mount --bind "$0/state" /var/lib/ebb
mount --bind "$1" /run/bin/ebb && mount --rbind /run/bin /usr/local/bin
mount -o bind,ro /proc/sys /proc/sys && mount -o bind,ro /sys /sys
mount -t cgroup2 none /sys/fs/cgroup
[ ! -e /dev/console ] || mount --bind /dev/null /dev/console
getent passwd ebb > /dev/null || useradd --system --no-log-init ebb
chown ebb /var/lib/ebb
as_ebb="setpriv --reuid ebb --regid ebb --clear-groups ebb --dir /var/lib/ebb/cluster"
$as_ebb up --detach --size 512MiB --bucket s3://ebb --s3-endpoint "$2" --config /etc/ebb/tuning
$as_ebb down --keep
export container=other SYSTEMD_UNIT_PATH="$0/units" SYSTEMD_GENERATOR_PATH="$0/none"
exec "$3" --unit=multi-user.target
"""
TARGETS = ["sysinit", "basic", "shutdown", "remote-fs", "network-online"]
WANTS = "ebb.service ebb-mount@mnt-tide.service trainer.service remote-fs.target"


def install(home, environment):
    for name in "etc/ebb", "work", "state", "units", "none":
        (home / name).mkdir(parents=True)
    lines = [f"{name}={value}\n" for name, value in environment.items()]
    (home / "etc/ebb/environment").write_text("".join(lines) + "EBB_DIR=/var/lib/ebb/cluster\n")
    (home / "etc/ebb/tuning").write_text("flush_after_ms = 600000")
    (home / "trainer.py").write_text(TRAINER)
    units = {f"{name}.target": "[Unit]\nDefaultDependencies=no\n" for name in TARGETS}
    units["remote-fs.target"] += "Conflicts=shutdown.target\n"
    units["multi-user.target"] = f"[Unit]\nWants={WANTS}\n"
    units["trainer.service"] = (
        "[Unit]\nAfter=remote-fs.target\n[Service]\n"
        f"ExecStart={sys.executable} {home}/trainer.py /mnt/tide/run\n"
        f"StandardOutput=file:{home}/trainer.out\n"
    )
    for name, text in units.items():
        (home / "units" / name).write_text(text)
    for name in "ebb.service", "ebb-mount@.service":
        shutil.copy(DEPLOY / name, home / "units")


@slow
def test_a_shutdown_by_systemd_uploads_the_last_checkpoint_and_releases_the_bucket():
    if os.geteuid() or not SYSTEMD.exists():
        raise Skipped("it needs root and systemd")
    with cluster(start=False, s3="any", nodes=1) as c, own_cgroup() as (cgroup, inside):
        install(home := c.dir.parent / "machine", c.s3.env)
        container = ["unshare", "--pid", "--fork", "--mount-proc", "--cgroup", "--uts"]
        container += ["--kill-child", "sh", "-c", BOOT, home]
        boot = [*inside, *container, harness.EBB, c.s3.front.url, SYSTEMD]
        with subprocess.Popen(boot, env=c.env(), stdout=subprocess.DEVNULL) as machine:

            def run(*words):
                first = Path(f"/proc/{machine.pid}/task/{machine.pid}/children").read_text().strip()
                command = ["nsenter", "--target", first, "--mount", "--pid", *words]
                return subprocess.run(command, check=True, capture_output=True, text=True).stdout

            try:
                output = home / "trainer.out"
                wait_for("the trainer", lambda: output.exists() and output.read_text())
                restarts = run("systemctl", "show", "-p", "NRestarts", "ebb-mount@mnt-tide")
                check(restarts == "NRestarts=0\n", "the trainer has begun before the mount")
                run("systemctl", "start", "shutdown.target")
                for unit in WANTS.split()[:3]:
                    state = run(
                        "systemctl", "show", "--value", "-p", "ActiveState,Result", unit
                    ).split()
                    check(sorted(state) == ["inactive", "success"], f"{unit}: {state}")
                check(run("ls", "-A", "/mnt/tide") == "", "a file is on the local disk")
            finally:
                (cgroup / "cgroup.kill").write_text("1")
        events = cgroup / "cgroup.events"
        wait_for("the container's end", lambda: "populated 0" in events.read_text())
        for below, _, _ in list(os.walk(cgroup, topdown=False))[:-1]:
            os.rmdir(below)
        (after := other_machine(c, "next")).up()
        check(after.ebb("cat", "/run/model").stdout == "weights", "the checkpoint")
        after.down()
