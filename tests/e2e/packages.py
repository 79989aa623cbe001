"""The packages of `scripts/package`: each is installed into an empty root, and mounts there."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import harness
from harness import check, slow

PACKAGES = (
    Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).parents[2] / "target")) / "package"
)
# The root has no library and no shell, so this runs beside it. All processes end with it.
IN_THE_ROOT = """
set -eu
mkdir -p $ROOT/dev $ROOT/proc $ROOT/sys $ROOT/mnt
mount --rbind /dev $ROOT/dev && mount --rbind /sys $ROOT/sys && mount -t proc proc $ROOT/proc
inside() { env -i "$(command -v chroot)" $ROOT "$@"; }
inside $EBB --dir /cluster up --detach --nodes 1 --size 256MiB
inside $EBB --dir /cluster doctor
inside $HELPER /cluster /mnt
echo "from an empty root" >$ROOT/mnt/note
inside $EBB --dir /cluster flush / --wait
inside $EBB --dir /cluster cat /note
inside $EBB umount /mnt
inside $EBB --dir /cluster down
"""


def run(*command, **env):
    p = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=600)
    check(p.returncode == 0, f"{command}: {p.stdout}{p.stderr}")
    return p.stdout


def install_and_mount(pattern, install, prefix, helper):
    if os.geteuid() != 0 or not (found := list(PACKAGES.glob(pattern))):
        raise harness.Skipped("needs root, and `scripts/package` before it")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as root:
        install(found[0], Path(root))
        top = Path(root + prefix)
        unit = (top / "lib/systemd/system/ebb-data.service").read_text()
        check(f"ExecStart={prefix}/bin/ebb " in unit, unit)
        for page in ("man1/ebb.1", "man1/ebb-volume-create.1", "man8/mount.ebb.8"):
            check(".TH" in run("zcat", top / f"share/man/{page}.gz"), page)
        complete = "COMP_WORDS=(ebb doc); COMP_CWORD=1; _ebb ebb doc ebb; echo $COMPREPLY"
        said = run("bash", "-c", f". {top}/share/bash-completion/completions/ebb; {complete}")
        check(said == "doctor\n", said)
        unshare = ["unshare", "--mount", "--pid", "--kill-child", "sh", "-c", IN_THE_ROOT]
        said = run(*unshare, ROOT=root, EBB=f"{prefix}/bin/ebb", HELPER=helper)
        check("from an empty root" in said, said)
    return f"{found[0].name}: {found[0].stat().st_size / 1e6:.0f} MB"


@slow
def test_the_deb_installs_into_an_empty_root_and_mounts():
    def install(deb, root):
        (root / "var/lib/dpkg").mkdir(parents=True)
        run(shutil.which("dpkg"), f"--root={root}", "--force-script-chrootless", "-i", deb)

    return install_and_mount("*.deb", install, "/usr", "/usr/sbin/mount.ebb")


@slow
def test_the_tarball_installs_into_an_empty_root_and_mounts():
    def install(tarball, root):
        (root / "usr/local").mkdir(parents=True)
        run("tar", "-xf", tarball, "-C", root / "usr/local", "--strip-components=1")
        (root / "sbin").mkdir()
        (root / "sbin/mount.ebb").symlink_to("/usr/local/bin/ebb")

    return install_and_mount("*.tar.gz", install, "/usr/local", "/sbin/mount.ebb")


def test_no_release_is_made_before_its_protocol_version_is_frozen():
    source, newest = Path(__file__).parents[2], harness.protocol_versions()[1]
    with tempfile.TemporaryDirectory() as copy:
        for folder in "scripts", "deploy/chart", "common/dataplane-protocol/src":
            shutil.copytree(source / folder, Path(copy, folder))
        for file in "Cargo.toml", ".python-version":
            shutil.copy(source / file, copy)
        frozen = Path(copy, f"tests/released/{newest}")
        frozen.mkdir(parents=True)
        tag = "v" + run(harness.EBB, "--version").split()[1]

        def refusal(commits):
            (frozen.parent / "commits.txt").write_text(commits)
            command = [f"{copy}/scripts/release", tag, "join"]
            env = {"PATH": os.environ["PATH"], "HOME": copy}
            return subprocess.run(command, env=env, capture_output=True, text=True).stderr

        check("run scripts/freeze" in refusal(""), "without the files")
        (frozen / "layouts.txt").write_text("layouts")
        check("commits.txt" in refusal(f"0.0.1 {newest - 1} abc\n"), "without the commit")
        check("lacks the files of" in refusal(f"{tag[1:]} {newest} abc\n"), "with both")
