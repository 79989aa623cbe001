"""Trees of small files through a mount: what they cost in round trips."""

import json
import random
import subprocess

from harness import check, cluster


def source_tree(root, files, seed=1):
    """Makes a tree with seven files for each directory. 93 % of them have at most 32 KiB."""
    rng, dirs = random.Random(seed), [root]
    root.mkdir()
    for n in range(files * 744 // 5000):
        dirs.append(rng.choice(dirs) / f"{rng.randrange(1 << 16):04x}-{n}")
        dirs[-1].mkdir()
    for n in range(files):
        size = min(int(rng.lognormvariate(8.2, 1.5)), 1 << 20)
        text = f"{n} {rng.randbytes(size // 2).hex()}\n"
        (rng.choice(dirs) / f"{rng.randrange(1 << 16):04x}-{n}.txt").write_text(text)
    return root


def round_trips(c, mount):
    """The requests of a mount so far, for which it has waited."""
    sent = json.loads(c.ebb("stats", mount, "--json").stdout)
    kinds = "leader_queries", "leader_changes", "node_reads", "node_writes"
    return sum(sent[kind]["count"] for kind in kinds)


def grep(tree):
    """All lines, each with its file's name."""
    found = subprocess.run(["grep", "-r", ""], cwd=tree, capture_output=True, check=True)
    return sorted(found.stdout.splitlines())


def test_a_first_grep_takes_three_round_trips_for_ten_files():
    files, said = 1500, []
    with cluster(s3="any", nodes=1) as c:
        source, m = source_tree(c.dir.parent / "tree", files), c.mount()
        subprocess.run(["cp", "-r", source, m], check=True)
        for state in "dirty", "flushed", "cold":
            if state == "flushed":
                c.ebb("flush", "/", "--wait")
            elif state == "cold":
                c.ebb("evict", "/")
            reader = c.mount(state)
            before = round_trips(c, reader)
            check(grep(reader / "tree") == grep(source), f"{state}: grep finds the same lines")
            each = (round_trips(c, reader) - before) / files
            check(each <= 0.3, f"{state}: {each:.2f} round trips for a file")
            said.append(f"{state} {each:.2f}")
            c.umount(reader)
    return "round trips for a file: " + ", ".join(said)
