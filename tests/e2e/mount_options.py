"""The generic options of mount(8) and fstab, each with its effect."""

import errno
import os
import shutil
import subprocess
from unittest import mock

import harness
import kernel_requests
from bad_input import refused
from harness import Skipped, check, cluster, mount_stats, options_in_table, slow
from suites import open_to_all, suite, with_helpers


def errno_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as e:
        return e.errno


def test_generic_mount_options_have_their_effects():
    with cluster(nodes=1) as c:
        m = c.mount("m", "-o", "defaults,noexec,relatime,sync,x-systemd.automount,_netdev")
        check({"noexec", "relatime", "sync", "nosuid"} <= options_in_table(m), options_in_table(m))
        shutil.copy("/bin/true", m / "true")
        check(errno_of(subprocess.run, m / "true") == errno.EACCES, "a program has run")
        check(not mount_stats(m)["queues_changes"], "a sync mount queues changes")
        check(f"log             {c.dir}/log/mount.log" in c.ebb("stats", m).stdout, "its log")
        # Each write is on the cluster's disks when it returns, with or without the page cache.
        flags = {"cached": os.O_RDWR, "plain": os.O_WRONLY, "append": os.O_WRONLY | os.O_APPEND}
        files = [os.open(m / name, os.O_CREAT | how) for name, how in flags.items()]
        for fd in files:
            os.write(fd, b"durable")
        harness.kill_mount(m)
        for fd in files:
            errno_of(os.close, fd)
        said = c.ebb("mount", "-o", "user,exec,suid,nosymfollow", m).stderr
        check("suid has no effect" in said and "nosuid" in options_in_table(m), said)
        check([(m / name).read_bytes() for name in flags] == [b"durable"] * 3, "a write is lost")
        check(subprocess.run(m / "true").returncode == 0, "`exec` follows `user`")
        (m / "link").symlink_to("true")
        check(errno_of(open, m / "link") == errno.ELOOP, "a link was followed")
        refused(c.ebb("mount", "-o", "noexek", m, ok=False), 2, "unknown mount option")


@slow
def test_a_remount_keeps_and_changes_options_also_with_only_one_helper():
    """Without `mount.fuse.ebb`, libfuse's `mount.fuse` runs the `ebb` on the PATH."""
    if not os.path.exists("/sbin/mount.fuse"):
        raise Skipped("needs the package fuse3")
    with cluster(nodes=1) as c:
        m = c.dir.parent / "m"
        m.mkdir()
        script = f"""
            show() {{ findmnt -no VFS-OPTIONS {m}; }}
            mount -s -t ebb -o noexec,nonsense {c.dir} {m}; show
            mount -o remount,ro {m}; show
            mount -o remount,rw,exec {m}; show
            if mount -o remount,sync {m} 2>&1; then exit 1; fi
            umount {m}"""
        lines = with_helpers(c, script, names=("mount.ebb", "ebb")).splitlines()
        modes = "rw,nosuid,nodev,noexec", "ro,nosuid,nodev,noexec", "rw,nosuid,nodev"
        check(lines[:3] == [f"{mode},noatime" for mode in modes], lines)
        check("mount it again" in lines[3], lines)


@slow
def test_a_user_mounts_a_line_of_fstab_that_has_the_option_user():
    if not shutil.which("fusermount3"):
        raise Skipped("needs the package fuse3")
    with cluster(nodes=1) as c:
        base, address = c.dir.parent, c.status()["voters"][0]["address"]
        open_to_all(c)
        home, etc, sbin = base / "home", base / "etc", base / "sbin"
        for directory in home / "m", etc, sbin:
            directory.mkdir(parents=True)
        shutil.copy(c.dir / "key", home)
        (sbin / "mount.ebb").symlink_to(shutil.copy(harness.EBB, base))
        subprocess.run(["chown", "-R", "65534", home], check=True)
        (etc / "fstab").write_text(f"{address} {home}/m ebb user,sync,key_file={home}/key 0 0\n")
        script = f"""set -e
            mount -t overlay none -o lowerdir={etc}:/etc /etc
            mount -t overlay none -o lowerdir={sbin}:/usr/sbin /usr/sbin
            mount -t tmpfs none /tmp
            mknod -m 666 /tmp/fuse c 10 229
            mount --bind /tmp/fuse /dev/fuse
            setpriv --reuid=65534 --regid=65534 --clear-groups env HOME={home} sh -ec '
                mount {home}/m; findmnt -no OPTIONS {home}/m; ls {home}/m; umount {home}/m'"""
        options = suite(["unshare", "--mount", "sh", "-c", script], base).strip().split(",")
        check({"noexec", "sync", "user_id=65534"} <= set(options), options)


@slow
def test_with_noperm_each_user_changes_each_file():
    if os.geteuid():
        raise Skipped("only root can act as other users")
    with cluster(nodes=1) as c:
        open_to_all(c)
        free, checked = c.mount("free", "-o", "noperm"), c.mount("checked")
        viewed = c.mount("viewed", "-o", "noperm,ro")

        def works(uid, directory, line):
            ids = {"user": uid, "group": uid, "extra_groups": []}
            return not subprocess.run(line, shell=True, cwd=directory, **ids).returncode

        check(works(1000, free, "mkdir -m 1700 d && echo a > d/f && chmod 444 d/f"), "a new file")
        check(not works(2000, checked, "cat d/f"), "modes don't count without the option")
        check(works(2000, viewed, "cat d/f") and not works(2000, viewed, "rm -f d/f"), "read-only")
        check(works(2000, free, "test -w d/f && echo b >> d/f && touch -d @9 d/f"), "a change")
        check(not works(2000, free, "env test -x d/f"), "each file counts as a program")
        found = (checked / "d/f").stat()
        check((found.st_uid, found.st_mode & 0o777) == (1000, 0o444), found)
        check(works(2000, free, "echo c > d/g && mv -f d/g d/f && rm -r d"), "a replacement")


@slow
def test_with_noperm_the_kernels_caches_show_no_wrong_byte():
    """Without the checks of modes, the kernel asks for attributes less often."""
    mount = harness.Cluster.mount

    def mount_with_noperm(c, name="mnt", *args, **more):
        return mount(c, name, "-o", "noperm", *args, **more)

    with mock.patch.object(harness.Cluster, "mount", mount_with_noperm):
        kernel_requests.test_a_reader_and_a_mapping_see_each_write_to_a_new_write_only_file()
        kernel_requests.test_a_growing_file_shows_no_zeros_and_a_mapping_writes_none_back()
        kernel_requests.test_a_read_beside_a_truncate_has_no_zeros()
        kernel_requests.test_a_short_read_that_a_write_overtakes_has_no_zeros()
        kernel_requests.test_a_short_read_that_a_read_beyond_the_end_overtakes_has_no_zeros()
        kernel_requests.test_a_slow_reader_gets_no_error_after_the_truncate_of_another_mount()
        kernel_requests.test_an_open_with_o_trunc_tears_no_direct_overwrite()
        kernel_requests.test_an_open_stores_a_small_file_in_the_kernel_unless_it_is_open_already()
        return kernel_requests.test_a_slow_machine_adds_only_repeated_lookups_to_the_fuse_requests()
