"""Foreign test suites for file systems, through a mount: pjdfstest (names and attributes by POSIX)
and fsx (data)."""

import contextlib
import errno
import json
import os
import shutil
import subprocess
import tempfile

import harness
from harness import Failure, calls_begun, check, cluster, digest, same, server_of, slow, wait_for
from semantics import expect
from supervisor import finish, python, replace_server
from xattrs import number

# A path has at most the 1,024 bytes of a key in S3, which is shorter than PATH_MAX: these make one
# of 4,095 bytes and expect ENAMETOOLONG only for the next. What they expect of that one is tested
# here (test_paths_end_where_keys_do).
EXPECTED = [
    f"{call}::enametoolong_path"
    for call in (
        "chmod",
        "chown",
        "chown::lchown",
        "link",
        "mkdir",
        "mkfifo",
        "mknod",
        "mknod::privileged",
        "open",
        "rename",
        "rmdir",
        "symlink",
        "truncate",
        "unlink",
    )
]

PJDFSTEST = f"""
[features]
posix_fallocate = {{}}
rename_ctime = {{}}
utimensat = {{}}
utime_now = {{}}
[settings]
naptime = 0.01
allow_remount = true
expected_failures = {EXPECTED}
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"""

FSX = """
flen = 4194304
[opsize]
max = 300000
[weights]
close_open = 1
invalidate = 0.3
mapread = 1
mapwrite = 1
read = 2
write = 2
truncate = 0.5
fsync = 0.2
fdatasync = 0.2
posix_fallocate = 0.3
sendfile = 0.5
copy_file_range = 0.5
"""


def suite(command, directory, **kw):
    """The output of the program."""
    p = subprocess.run(
        command,
        cwd=directory,
        text=True,
        errors="replace",
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=400,
        **kw,
    )
    if p.returncode:
        telling = ("FAILED", "called `", "assert", "panicked", " left: ", " right: ")
        told = [line for line in p.stdout.splitlines() if any(word in line for word in telling)]
        raise Failure(
            "\n".join(
                [f"{command[0]}: exit {p.returncode}", *told[:60], *p.stdout.splitlines()[-20:]]
            )
        )
    return p.stdout


def with_helpers(c, script, names=("mount.ebb", "mount.fuse.ebb")):
    """The output of a script for which mount(8) finds its helpers. It looks only in /sbin, so they
    are put there in a namespace of the script's own."""
    links = c.dir.parent / "sbin"
    links.mkdir()
    for name in names:
        (links / name).symlink_to(os.path.abspath(harness.EBB))
    script = f"set -e; mount -t overlay none -o lowerdir={links}:/usr/sbin /usr/sbin; {script}"
    return suite(["unshare", "--mount", "sh", "-c", script], c.dir.parent)


def summary(said):
    return next(line for line in said.splitlines() if line.startswith("Summary:")).removeprefix(
        "Summary: "
    )


def open_to_all(c):
    """pjdfstest also acts as other users, who must be able to reach the mount."""
    for directory in c.dir.parents:
        if directory.name.startswith("ebb-e2e-"):
            directory.chmod(0o755)


def check_pjdfstest(c, folder):
    """Runs all of pjdfstest that needs no remount. Returns its summary."""
    config = c.dir.parent / "pjdfstest.toml"
    config.write_text(PJDFSTEST.replace("allow_remount = true", "allow_remount = false"))
    # The path of a socket has at most 107 bytes, so the folder gets a short second path.
    with tempfile.TemporaryDirectory(dir="/tmp") as short:
        script = f"mount --bind {folder} {short} && exec pjdfstest -c {config} -p {short}"
        command = ["unshare", "-m", "sh", "-c", f"{script} --secondary-fs /dev/shm"]
        said = summary(suite(command, c.dir.parent))
    check(said.startswith("0 failed") and f"{len(EXPECTED)} expected failures" in said, said)
    return said


@slow
def test_pjdfstest():
    with cluster() as c:
        open_to_all(c)
        m = c.mount()
        m.chmod(0o755)
        config = c.dir.parent / "pjdfstest.toml"
        config.write_text(PJDFSTEST)
        read_only = summary(with_helpers(c, f"exec pjdfstest -c {config} -p {m} erofs"))
        check(read_only.startswith("0 failed, 0 skipped"), read_only)
        # This runs in another process. Some tests leave files open, and a mount with files open for
        # writing can't be made read-only.
        return f"{check_pjdfstest(c, m)}; read-only: {read_only}"


def test_a_refused_truncate_leaves_a_running_program_whole():
    """pjdfstest checks only the error."""
    with cluster(s3="any", nodes=1) as c:
        program = c.mount() / "sleep"
        shutil.copy(shutil.which("sleep"), program)
        code = program.read_bytes()

        def truncate(mode):
            os.close(os.open(program, mode | os.O_TRUNC))

        def is_truncated():
            # The mount may learn of the program's end a moment later than its parent.
            with contextlib.suppress(OSError):
                truncate(os.O_RDONLY)
            return not program.read_bytes()

        def check_refusals():
            for mode in os.O_WRONLY, os.O_RDWR, os.O_RDONLY, os.O_ACCMODE:
                expect(errno.ETXTBSY, lambda mode=mode: truncate(mode), f"mode {mode}")
                check(program.read_bytes() == code, f"mode {mode} has truncated the program")

        process = subprocess.Popen([program, "600"])
        try:
            check_refusals()
            # Before Linux 6.9, a kill may lose the release of a reader.
            if harness.KERNEL_VERSION >= (6, 9):
                replace_server(program.parent)
                check_refusals()
        finally:
            process.kill()
            process.wait()
        wait_for("a truncate after the program's end", is_truncated)


# Keeps a file open for reading, and says how a truncate by a read-only open, or by its path, ends.
TRUNCATE_BESIDE_READER = """
reader = os.open(sys.argv[1], os.O_RDONLY)
path = f"/proc/self/fd/{reader}"
wait()
try:
    if sys.argv[2] == "open":
        os.open(path, os.O_RDONLY | os.O_TRUNC)
    else:
        os.truncate(path, 0)
    print("truncated")
except OSError as e:
    print(e.strerror)
"""


def test_a_takeover_refuses_no_truncate_of_data_and_none_that_has_happened():
    """A new server process doesn't know which of its inherited readers are programs, nor that an
    open of an unlinked file is the repeat after an ESTALE (R72)."""
    harness.need_linux_6_9("the repeat of an open")
    with cluster(s3="any", nodes=1) as c:
        m, other = c.mount(), c.mount("other")

        def start(name, mode, call):
            (other / name).write_bytes(b"old")
            (other / name).chmod(mode)
            return python(TRUNCATE_BESIDE_READER, m / name, call)

        data = start("data", 0o644, "open")
        for name, mode, call, requests in [
            ("script", 0o755, "open", 1),
            ("unlinked", 0o644, "open", 2),
            ("unlinked", 0o644, "setattr", 2),
        ]:
            program = start(name, mode, call)
            with open(other / name, "rb", 0) as file:
                if name == "unlinked":
                    (other / name).unlink()
                os.fstat(file.fileno())
                last = calls_begun(m, call) + requests
                # The leader applies the truncate, but its reply waits for the other mount's lease.
                with harness.paused_process(server_of(other)):
                    print(file=program.stdin, flush=True)
                    wait_for(call, lambda call=call, last=last: calls_begun(m, call) >= last)
                    replace_server(m)
                said, size = finish(program), os.fstat(file.fileno()).st_size
            check(size == (0 if said == "truncated" else 3), f"{call} {name}: {said}, size {size}")
        check((said := finish(data)) == "truncated", f"a file that can't be run: {said}")


@slow
def test_paths_end_where_keys_do():
    """A key has at most 1,024 bytes. A longer path is refused, and one that fits reaches the
    bucket."""
    with cluster() as c:
        top = c.mount()
        fits = "/".join(["d" * 99] * 10) + "/" + "f" * 24
        check(len(fits) == 1024, "the test's own path")
        path = top / fits
        path.parent.mkdir(parents=True)
        path.write_bytes(b"deep")
        long = path.parent / ("f" * 25)
        for call in (
            long.touch,
            long.mkdir,
            lambda: long.symlink_to("x"),
            lambda: os.link(path, long),
            lambda: path.rename(long),
            lambda: os.mkfifo(long),
        ):
            check(number(call) == errno.ENAMETOOLONG, f"{call}: {number(call)}")
        c.ebb("flush", "--wait", "/")
        check(c.bucket_sizes().get(fits) == 4, "it is in the bucket")


@slow
def test_mount_and_fstab_find_it():
    """`mount -t ebb` with the cluster's directory, and a line of fstab with address and key, as at
    boot: without HOME. `mount -a` leaves existing mounts alone."""
    with cluster() as c:
        m, table = c.dir.parent / "m", c.dir.parent / "fstab"
        m.mkdir()
        address = json.loads((c.dir / "run/endpoints.json").read_text())["meta"][0]
        said = with_helpers(
            c,
            f"""
            mount -t ebb {c.dir} {m}; echo kept > {m}/f; mount -o remount,ro {m}; if touch {m}/g; then exit 1; fi
            echo "{c.dir} {m} ebb noatime 0 0" > {table}; mount -a -T {table}; umount {m}
            echo "{address} {m} ebb key_file={c.dir}/key,noatime,nofail 0 0" > {table}
            env -i PATH="$PATH" mount -T {table} {m}; mount -a -T {table}; cat {m}/f; umount {m}""",
        )
        check(said.splitlines()[-1] == "kept", said)


def check_fsx(c, folder):
    """Reads, writes, mappings, truncates, copies and reopens at random, with each read compared.
    Then again from S3 alone."""
    base, config = c.dir.parent, c.dir.parent / "fsx.toml"
    config.write_text(FSX)
    for seed in "0", "1":
        options = "-q", "-N", "2000", "-S", seed, "-f", str(config), "-P", str(base)
        suite(["fsx", *options, str(folder / f"f{seed}")], base)
    suite(["fsx", "-q", "-N", "4000", "-S", "1", "-P", str(base), str(folder / "plain")], base)
    before = digest(folder)
    c.ebb("flush", "--wait", "/")
    c.ebb("evict", "/")
    same(before, digest(folder), "the content after it came back from S3")


def check_both_suites(c, top):
    """Runs pjdfstest and fsx, each in a new folder of `top`. Returns pjdfstest's summary."""
    open_to_all(c)
    top.chmod(0o755)
    for name in "pjdfstest", "fsx":
        (top / name).mkdir()
        (top / name).chmod(0o755)
    said = check_pjdfstest(c, top / "pjdfstest")
    check_fsx(c, top / "fsx")
    return said


@slow
def test_fsx():
    with cluster() as c:
        check_fsx(c, c.mount())
