"""Placement groups move to other nodes while they have data that S3 doesn't have."""

import hashlib
import os
import time

from harness import check, cluster, paused_process, wait_for


def test_dirty_data_moves_without_s3():
    """Nodes join and leave while S3 is silent, and while a file without a name is open and
    dirty."""
    with cluster(nodes=1) as c:
        m = c.mount()
        (m / "d").mkdir()
        files = {f"small{i}": os.urandom(4096) for i in range(500)} | {
            "large": os.urandom(30 << 20)
        }
        for name, data in files.items():
            (m / "d" / name).write_bytes(data)
        unnamed = open(m / "d/unnamed", "w+b")
        unnamed.write(b"nobody can name this" * 1000)
        unnamed.flush()
        os.fsync(unnamed.fileno())
        (m / "d/unnamed").unlink()
        dirty = c.settle()["dirty_inodes"]
        check(dirty >= len(files), f"{dirty} files are dirty")
        took = []
        with paused_process(c.pid("s3")):
            for nodes in (2, 1, 3, 1):
                began = time.monotonic()
                c.ebb("scale", nodes, "--wait", "--deadline", 60)
                took.append(f"{time.monotonic() - began:.1f} s")
                for name, data in files.items():
                    check((m / "d" / name).read_bytes() == data, f"{name} on {nodes} nodes")
                name = f"small{nodes}"
                files[name] = os.urandom(4096)
                (m / "d" / name).write_bytes(files[name])
        unnamed.seek(0)
        check(unnamed.read() == b"nobody can name this" * 1000, "the file without a name")
        unnamed.close()
        wait_for(
            "S3 to have everything",
            lambda: c.ebb("flush", "/", "--wait", ok=None).returncode == 0,
            60,
        )
        sums = {n: hashlib.sha256((m / "d" / n).read_bytes()).digest() for n in files}
        check(
            all(sums[n] == hashlib.sha256(d).digest() for n, d in files.items()),
            "all files are as they were",
        )
        return f"to 2, 1, 3 and 1 nodes in {', '.join(took)}"
