"""A mount keeps accepted bytes through an outage (R290), and no failure leaves zeros (R291)."""

import contextlib
import errno
import os
import signal
import threading

from front import refuse
from harness import check, cluster, mount_stats, paused_process, server_of, slow, wait_for

MIB = 1 << 20


def block(number):
    return bytes([1 + number % 255]) * MIB


def errno_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno


def download(path, mibs, on_block=lambda _: None):
    """Goes on at the file's size, as `curl -C -` does."""
    with open(path, "r+b" if path.exists() else "wb", 0) as file:
        file.seek(0, os.SEEK_END)
        while (at := file.tell()) < mibs * MIB:
            file.write(block(at // MIB)[at % MIB :])
            on_block(file.tell())


def check_is_beginning_of_download(path):
    with open(path, "rb") as file:
        for number, found in enumerate(iter(lambda: file.read(MIB), b"")):
            check(found == block(number)[: len(found)], f"block {number} is wrong")
    return path.stat().st_size


@slow
def test_writes_outlast_an_outage_of_their_node_and_only_the_waiting_call_fails():
    with cluster(nodes=1) as c:
        m, reader, accepted = c.mount(), c.mount("reader"), [0]
        (m / "d").mkdir()
        with open(m / "d/closed", "wb", 0) as closed, paused_process(c.pid("node-1")):
            closed.write(block(0))
            closing = threading.Thread(target=errno_of, args=(closed.close,))
            closing.start()
            failure = errno_of(download, m / "d/weights", 200, accepted.append)
            closing.join()
            check(failure == errno.EIO and mount_stats(m)["stuck_write_bytes"], failure)
            # The mount may end now, so no client may take the missing bytes for zeros.
            wait_for("the gaps", lambda: os.listxattr(reader / "d/weights") == ["user.ebb.gaps"])
            (m / "d/needs no node").mkdir()
        wait_for("the stuck writes", lambda: not mount_stats(m)["write_buffer_bytes"])
        for name, size in ("closed", MIB), ("weights", accepted[-1]):
            path = reader / "d" / name
            wait_for(name, lambda p=path, s=size: p.stat().st_size >= s and not os.listxattr(p))
            check_is_beginning_of_download(reader / "d" / name)
        download(m / "d/weights", 200)
        check(check_is_beginning_of_download(reader / "d/weights") == 200 * MIB, "the size")
    return f"{accepted[-1] // MIB} MiB were kept"


@slow
def test_writes_outlast_the_session_of_their_mount():
    with cluster(nodes=1) as c:
        m, reader = c.mount(), c.mount("reader")
        server, log = server_of(m), c.dir / "log/meta.log"
        with open(m / "f", "wb", 0) as file:
            file.write(block(0))
            os.fsync(file.fileno())
            with paused_process(c.pid("node-1")):
                file.write(block(1) + block(2))
                with paused_process(server):
                    # A child process would close the file, and so wait for the mount.
                    wait_for("the session's end", lambda: "session expired" in log.read_text())
            os.fsync(file.fileno())
        check(check_is_beginning_of_download(reader / "f") == 3 * MIB, "the size")


@slow
def test_stuck_writes_never_land_in_a_file_that_another_mount_has_written_anew():
    with cluster(nodes=1) as c:
        m, other = c.mount(), c.mount("other")
        (m / "f").touch()
        with contextlib.ExitStack() as first_mount:
            with paused_process(c.pid("node-1")):
                check(errno_of((m / "f").write_bytes, bytes(40 * MIB)) == errno.EIO, "no error")
                first_mount.enter_context(paused_process(server_of(m)))
            with open(other / "f", "wb") as file:
                file.writelines(map(block, range(40)))
        wait_for("the stuck writes", lambda: not mount_stats(m)["write_buffer_bytes"])
        check(check_is_beginning_of_download(c.mount("third") / "f") == 40 * MIB, "the size")


def test_a_truncate_ends_the_gaps_beyond_it():
    with cluster(nodes=1) as c:
        (path := c.mount() / "f").write_bytes(block(0))
        os.setxattr(path, "user.ebb.gaps", b"10-20 100-200 300-400")
        os.truncate(path, 150)
        check(os.getxattr(path, "user.ebb.gaps") == b"10-20 100-150", "after a truncate")
        check(errno_of(path.read_bytes) == errno.EIO, "a gap was read")
        path.write_bytes(b"")
        check(not os.listxattr(path), "after O_TRUNC")


def refuse_uploads(c):
    c.s3.front.rule = lambda r: refuse(503, "SlowDown") if r.changes and r.key[:2] == "d/" else None


@slow
def test_a_download_into_a_full_cluster_ends_where_its_good_data_ends():
    with cluster(s3="any", nodes=2, size="256MiB") as c:
        m, reader = c.mount(), c.mount("reader")
        (m / "d").mkdir()

        def fail_after_the_first_uploads(size):
            if size == 500 * MIB:
                refuse_uploads(c)

        failure = errno_of(download, m / "d/weights", 1200, fail_after_the_first_uploads)
        check(failure in (errno.ENOSPC, errno.EIO) and c.s3.front.seen("PART"), failure)
        c.s3.front.rule = None
        wait_for("the last writes", lambda: not mount_stats(m)["write_buffer_bytes"], 120)
        size = check_is_beginning_of_download(reader / "d/weights")
        download(m / "d/weights", whole := size // MIB + 20)
        check(check_is_beginning_of_download(reader / "d/weights") == whole * MIB, "the size")
    return f"resumed at {size // MIB} MiB"


@slow
def test_a_refused_write_below_confirmed_bytes_is_a_gap_that_no_client_reads_as_zeros():
    with cluster(s3="any", nodes=1, size="256MiB") as c:
        m, reader = c.mount(), c.mount("reader")
        (m / "d").mkdir()
        refuse_uploads(c)
        with open(m / "d/sparse", "wb", 0) as file, open(m / "d/table", "w+b", 0) as table:
            table.write(block(0))
            os.fsync(table.fileno())
            os.pwrite(file.fileno(), block(8), 8 * MIB)
            os.fsync(file.fileno())
            check(errno_of(download, m / "d/filler", 400), "the node isn't full")
            os.pwrite(file.fileno(), block(0) * 8, 0)
            os.pwrite(table.fileno(), block(0), 0)
            os.kill(server_of(m), signal.SIGKILL)
            check(errno_of(os.fsync, file.fileno()), "the fsync has succeeded")
            errno_of(os.fsync, table.fileno())
        check((reader / "d/table").read_bytes() == block(0), "a refused overwrite has left a gap")
        c.s3.front.rule = None
        (m / "d/filler").unlink()
        with open(reader / "d/sparse", "rb", 0) as file:
            check(os.pread(file.fileno(), MIB, 8 * MIB) == block(8), "confirmed bytes were cut")
            start = int(os.getxattr(file.fileno(), "user.ebb.gaps").split(b"-")[0])
            check(errno_of(os.pread, file.fileno(), MIB, start) == errno.EIO, "the gap was read")
        with open(m / "d/sparse", "r+b", 0) as file:
            file.write(b"".join(map(block, range(8))))
        check(check_is_beginning_of_download(reader / "d/sparse") == 9 * MIB, "the size")
        check(not os.listxattr(reader / "d/sparse"), "the gap is still named")


@slow
def test_the_first_fsync_fails_after_the_files_data_was_given_up():
    with cluster(nodes=1) as c, open(c.mount() / "f", "wb", 0) as file:
        file.write(block(0))
        os.fsync(file.fileno())
        with paused_process(c.pid("node-1")):
            node = wait_for("the lease's end", lambda: c.status()["cut_off"])[0]["node"]
            c.ebb("node", "abandon", node, "--yes")
        check(errno_of(os.fsync, file.fileno()) in (errno.ESTALE, errno.EIO), "no error")
        errno_of(file.close)
