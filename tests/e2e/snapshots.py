"""A voter is added to a large namespace, while programs work."""

import contextlib
import os
import re
import threading
from pathlib import Path

from harness import check, cluster, large, slow, wait_for
from voters import complete

# The size of the long test. It takes up to 12 KB of disk for each file.
FILES = int(os.environ.get("EBB_E2E_KNOWN_FILES", "1000000"))


class LogFiller(threading.Thread):
    """Replaces small files, whose bytes go into the log. It writes `fast_bytes` as fast as it can,
    and then 2 MB a second."""

    def __init__(self, root):
        super().__init__(daemon=True)
        self.root, self.error, self.stop_asked = root, None, threading.Event()
        self.written_bytes, self.fast_bytes = 0, float("inf")

    def run(self):
        data, n = os.urandom(15_000), 0
        try:
            while not self.stop_asked.wait(0.0075 if self.written_bytes > self.fast_bytes else 0):
                path = self.root / str(n := n + 1)
                self.written_bytes += path.write_bytes(data)
                if n > 20:
                    (self.root / str(n - 20)).unlink()
        except OSError as e:
            self.error = e


def peak_memory(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) << 10


def newest_snapshot_bytes(c):
    sizes = []
    for snapshot in c.dir.glob("meta/**/snapshots/*.snapshot"):
        # A voter may just be replacing the file.
        with contextlib.suppress(FileNotFoundError):
            sizes.append(snapshot.stat().st_size)
    return max(sizes, default=0)


def add_voter_under_load(files):
    with cluster(nodes=1, inodes_max=2 * files + 100_000) as c:
        # The check reads all files, and only at the leader.
        c.runs_final_fsck = files <= 100_000
        counters = lambda: dict(c.status()["counters"])
        small = ["--clients", 1, "--files", 1, "--entries", 1, "--runs", 1]
        c.ebb("bench", "meta", "--known", files, *small, timeout=3000)
        root = c.mount() / "load"
        root.mkdir()
        load = LogFiller(root)
        load.start()
        # A new voter needs a snapshot only if the log's start is purged. That purge follows the
        # first snapshot, and comes before the second.
        has_one = lambda: load.error or counters()["snapshot_bytes"]
        wait_for("the first snapshot", has_one, 1200, pause=0.5)
        # The first snapshot that begins from now on has all files.
        before = counters()["snapshot_bytes"]
        has_all = lambda: counters()["snapshot_bytes"] - before > 300 * files
        wait_for("a snapshot of all files", lambda: load.error or has_all(), 1200, pause=0.5)
        begun = counters()
        # More log than the leader keeps for a follower that merely lags, which is two snapshots'
        # worth. Without an end, the load would race the new voter for processors and disk.
        load.fast_bytes = load.written_bytes + max(3 * newest_snapshot_bytes(c), 256 << 20)
        c.ebb("meta", "add", timeout=3000)
        load.stop_asked.set()
        load.join()
        check(not load.error, f"a call failed: {load.error!r}")
        complete(c, 2)
        first = root.parent / "ebb-bench-known/00000000/sample-000000000000.jpg"
        check(first.exists(), "a comparison with the bucket has removed the loaded files")
        end, memory = counters(), peak_memory(c.pid("meta-2"))
        newest = newest_snapshot_bytes(c)
        said = (
            f"{files} files: {end['snapshots_sent']} snapshots of {newest >> 20} MiB sent, "
            f"{(end['log_bytes'] - begun['log_bytes']) >> 20} MiB of log meanwhile; "
            f"{end['snapshot_bytes'] / end['log_bytes']:.2f} bytes of snapshots for each byte of "
            f"log; the new voter took {memory >> 20} MiB of memory"
        )
        check(end["snapshots_sent"] == 1, said)
        # The log that pays for the newest snapshot is still to come.
        check(end["snapshot_bytes"] - newest <= end["log_bytes"], said)
        check(memory < 1 << 30, said)
        return said


@slow
def test_a_voter_that_is_added_under_load_gets_one_snapshot():
    return add_voter_under_load(5_000)


@large
def test_a_voter_that_is_added_to_a_million_files_gets_one_snapshot():
    return add_voter_under_load(FILES)
