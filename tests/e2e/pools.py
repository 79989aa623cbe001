"""Directories whose files have a number of copies of their own: `user.ebb.replicas`."""

import errno
import os
import random
import shutil

from harness import check, cluster, slow, wait_for
from replicas import id_of, read_back, writers


def shared(c, without=None):
    """Whether all groups of the pool for two copies, both needed for writes, have two members."""
    s = c.status()
    groups = [g for g in s["map"]["pgs"] if g["min_in_sync"] == 2]
    nodes = {n["id"] for n in s["map"]["nodes"]}
    return (
        len(groups) == 64
        and without not in nodes
        and all(len(g["members"]) == 2 and not g["syncing"] for g in groups)
    )


def refused(path, value):
    try:
        os.setxattr(path, "user.ebb.replicas", value)
    except OSError as e:
        return e.errno
    return 0


@slow
def test_copies_are_chosen_by_directory():
    """The cluster keeps one copy, and one directory two. A node and its device are lost, and all
    files that were fsynced in that directory are there."""
    seed = random.randrange(1 << 32)
    print(f"seed {seed}", flush=True)
    with cluster(nodes=3) as c:
        m = c.mount()
        kept = m / "kept"
        kept.mkdir()
        (m / "scratch").write_bytes(b"of which S3 has a copy")
        for path, value in [(m, b"2"), (m / "scratch", b"2"), (kept, b"2/3"), (kept, b"many")]:
            check(refused(path, value) == errno.EINVAL, f"{path.name} {value}")
        # The mount makes these files itself. It has to give the delegated names back before the
        # attribute is set.
        for i in range(20):
            (kept / f"early{i}").write_bytes(b"early")
        os.setxattr(kept, "user.ebb.replicas", b"2/2")
        c.ebb("flush", "/", "--wait")
        found = writers(kept, 2, seed)
        check(
            os.getxattr(kept / "w0", "user.ebb.replicas") == b"2/2",
            "new directories inherit the attribute",
        )
        wait_for("the pool's groups to have two members", lambda: shared(c))
        check(
            all(len(g["members"]) == 1 for g in c.status()["map"]["pgs"][:64]),
            "the groups of the other pool have one member",
        )
        before = [w.writes for w in found]
        wait_for(
            "some writes",
            lambda: (
                any(w.error for w in found) or all(w.writes > n + 5 for w, n in zip(found, before))
            ),
        )
        lost = id_of(c, "node-2")
        gone = (c.dir / "nodes" / "node-2").rename(c.dir.parent / "lost")
        c.kill9("node-2")
        shutil.rmtree(gone)
        wait_for("two members again", lambda: shared(c, lost) or any(w.error for w in found), 120)
        for w in found:
            w.finish()
        files, size = read_back(c.mount("other") / "kept", found)
        check(
            (m / "scratch").read_bytes() == b"of which S3 has a copy",
            "a file with one copy, which S3 has",
        )
        text = c.ebb("status").stdout
        check("others by directory" in text and "0 degraded" in text, text)
        few = c.ebb("scale", "1", ok=False)
        check(few.returncode != 0 and "user.ebb.replicas" in few.stderr, few.stderr)
        c.umount_all()
        c.down()
        c.up()
        m = c.mount()
        check(
            os.getxattr(m / "kept", "user.ebb.replicas") == b"2/2",
            "the attribute came back from the bucket",
        )
        (m / "kept" / "new").write_bytes(b"in the pool again")
        wait_for("the new cluster's groups to have two members", lambda: shared(c))
        return f"{sum(w.writes for w in found)} fsynced writes; {files} files, {size} bytes read back after the loss"
