"""What Ebbtide costs in S3: counts of requests and of bytes."""

import contextlib
import os
import random
import re
import subprocess
import threading
import time

from harness import (
    HANG_SECONDS,
    also_delegated,
    check,
    cluster,
    directory,
    slow,
    wait_for,
)
from pages import ROOT, section

MIB = 1 << 20


def stores(c, key):
    """The requests that made an object at this key."""
    made = c.s3.front.seen("PUT", "COPY", "COMPLETE")
    return [r for r in made if r.key == key and r.status == 200]


@slow
@also_delegated
def test_a_log_is_stored_less_and_less_often_and_within_the_limit():
    with cluster(s3="any", nodes=1, flush_after_ms=250, flush_after_max_ms=4000) as c:
        mnt = directory(c.mount() / "d")

        def append():
            with open(mnt / "reopened", "ab") as log:
                log.write(b"a line\n")
            held.write(b"a line\n")
            return len(stores(c, "d/reopened")) >= 6 and len(stores(c, "d/held")) >= 2

        with open(mnt / "held", "ab", buffering=0) as held:
            wait_for("some stores of both logs", append, 120, pause=0.6)
        # The pauses are 0, 0.5, 1, 2 and 4 s. A busy machine makes their sum only larger.
        for key, least in ("d/reopened", 7), ("d/held", 4):
            times = [r.at for r in stores(c, key)]
            pauses = [b - a for a, b in zip(times, times[1:])]
            check(sum(pauses) >= least, f"{key} was stored after {pauses} s")
            whole = (mnt.parent / key).read_bytes()
            wait_for("the last line in the bucket", lambda: c.s3.get(key) == whole)


@slow
def test_epochs_over_a_data_set_larger_than_the_cache_hit_most_of_the_cache():
    with cluster(s3="any", nodes=1, size="256MiB") as c:
        keys = [f"set/{n:03}.tar" for n in range(192)]
        c.s3.front.set_synthetic_objects(dict.fromkeys(keys, 2 * MIB))
        mnt, fetched = c.mount(), []
        for epoch in range(4):
            c.s3.front.forget()
            random.Random(epoch).shuffle(keys)
            for key in keys:
                with open(mnt / key, "rb") as file:
                    check(file.read() == b"w" * (2 * MIB), f"{key} differs")
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            fetched.append(sum(r.received for r in c.s3.front.seen("GET")) // MIB)
        print(f"of 384 MiB the epochs fetched {fetched}")
        check(max(fetched[1:]) <= 200, f"of 384 MiB the epochs fetched {fetched}")


def test_growth_from_one_node_to_four_fetches_nothing_again():
    with cluster(s3="any", nodes=1, size="256MiB") as c:
        keys = [f"set/{n:03}.tar" for n in range(64)]
        c.s3.front.set_synthetic_objects(dict.fromkeys(keys, 2 * MIB))

        def fetched_mib(mnt):
            c.s3.front.forget()
            for key in keys:
                check((mnt / key).read_bytes() == b"w" * (2 * MIB), f"{key} differs")
            return sum(r.received for r in c.s3.front.seen("GET")) / MIB

        check(fetched_mib(c.mount()) >= 128, "the first read comes from S3")
        for nodes in 2, 4:
            c.ebb("scale", nodes, "--wait")
        again = fetched_mib(c.mount("after"))
        check(again < 128 * 0.05, f"{again:.0f} of 128 MiB came from S3 again")
        return f"{again:.1f} of 128 MiB came from S3 again"


def counts(c):
    """How many HEADs and LISTs were sent since the last call."""
    found = len(c.s3.front.seen("HEAD")), len(c.s3.front.seen("LIST"))
    c.s3.front.forget()
    return found


def test_a_listing_of_names_sends_no_head():
    with cluster(s3="any", nodes=1, outside_ms=600_000) as c:
        # The directory `part` is listed after all files, but its name comes first.
        files = [f"part-{n:05}.txt" for n in range(4500)]
        sizes = {f"set/{name}": 10 + 5000 * (n % 2) for n, name in enumerate(files)}
        c.s3.front.set_synthetic_objects(sizes | {"set/part/x": 1})
        mnt = c.mount()
        (mnt / "set").stat()
        c.s3.front.forget()
        has_first_name = threading.Event()

        def hold_fourth_list(request):
            if request.op == "LIST" and len(c.s3.front.seen("LIST")) >= 3:
                has_first_name.wait(HANG_SECONDS)

        c.s3.front.rule = hold_fourth_list
        with os.scandir(mnt / "set") as entries:
            check(next(entries).name == "part", "the first name")
            check(len(c.s3.front.seen("LIST")) <= 3, "the first name waited for the whole listing")
            has_first_name.set()
            check([e.name for e in entries if e.is_file()] == files, "the names differ")
        check(c.ebb("ls", "/set").stdout.split() == ["part", *files], "`ebb ls` differs")
        heads, lists = counts(c)
        check(heads == 0 and lists <= 7, f"{heads} HEADs and {lists} LISTs for 4,501 names")

        for name in files[100::200]:
            (mnt / "set" / name).stat()
        check(counts(c)[0] == 22, "a `stat` here and there is one HEAD")
        for name in files[1000:1500]:
            check((mnt / "set" / name).stat().st_size == sizes[f"set/{name}"], f"{name}'s size")
            if name == files[1099]:
                # R297. The last `stat` before the scan may count as one of its uses.
                sent = len(c.s3.front.seen("HEAD"))
                check(sent <= 9 * 101, f"{sent} HEADs for the first 100 files")
        heads = sorted(c.s3.front.seen("HEAD"), key=lambda r: r.at)
        check(len(heads) >= 497, f"{len(heads)} HEADs for 500 files in order")
        check(len({r.key for r in heads}) == len(heads), "HEADs were repeated")
        overlaps = sum(later.at < earlier.ended for earlier, later in zip(heads, heads[1:]))
        check(overlaps > 100, f"only {overlaps} HEADs came before the reply to the one before")


@slow
def test_kinds_and_modes_are_right_after_a_listing_of_names():
    with cluster(nodes=1) as c:
        mnt = c.mount()
        (mnt / "d").mkdir()
        for folder in mnt, mnt / "d":
            (folder / "file").write_bytes(b"x")
            (folder / "file").chmod(0o751)
            (folder / "link").symlink_to("file")
            os.mkfifo(folder / "pipe")
        c.forget_all_but_the_bucket()
        mnt = c.mount()
        for folder in mnt, mnt / "d":
            with os.scandir(folder) as entries:
                kinds = {e.name: (e.is_symlink(), e.is_file()) for e in entries if e.name != "d"}
            check(
                kinds == {"file": (False, True), "link": (True, True), "pipe": (False, False)},
                f"{folder}: {kinds}",
            )
            check((folder / "file").stat().st_mode == 0o100751, "the mode is lost")


@slow
def test_each_action_sends_the_requests_that_the_page_counts():
    page = (ROOT / "docs/run/SIZING.md").read_text()
    rows = re.findall(r"^\| (.*?) \| ([\d,]+) \| ([\d,]+) \|", page, re.M)
    on_page = {action: tuple(int(n.replace(",", "")) for n in both) for action, *both in rows}
    # Each action, and whether the caches are empty before it.
    actions = {
        "write a file of up to 16 MiB": ("head -c 16M /dev/urandom > medium", False),
        "write a file of 64 MiB": ("head -c 64M /dev/urandom > large", False),
        "write a file, and rename it within 5 s": ("echo text > a && mv a small", False),
        "write a file, and remove it within 5 s": ("echo text > a && rm a", False),
        "read a file that the nodes have": ("dd if=large iflag=direct bs=1M", False),
        "read a small file that they lack": ("cat small", True),
        "read 64 MiB that they lack": ("cat large", True),
        "change one byte of a file of 64 MiB": ("printf x | dd of=large conv=notrunc", False),
        "`chmod` a small file": ("chmod 600 small", False),
        "rename a small file": ("mv small moved", False),
        "remove a file": ("rm moved", False),
        "`mkdir`": ("mkdir new", False),
        "`ls` of 1,000 objects, the first time": ("ls ../set", False),
        "`ls -l` of them after that": ("ls -l ../set", False),
    }
    with cluster(s3="minio", nodes=1, outside_ms=3_600_000) as c:
        c.s3.front.set_synthetic_objects({f"set/{n:03}": 5000 for n in range(1000)})
        mnt, sent = c.mount(), {}
        os.listdir(mnt)
        (mnt / "d").mkdir()
        (mnt / "set").stat()
        for action, (command, is_cold) in actions.items():
            c.ebb("flush", "--wait")
            if is_cold:
                c.ebb("scale", 0, "--wait")
                c.umount(mnt)
                c.mount()
            c.s3.front.forget()
            subprocess.run(command, shell=True, cwd=mnt / "d", check=True, capture_output=True)
            c.ebb("flush", "--wait")
            # The page names the directory's marker and the cluster's own objects apart.
            seen = c.s3.front.seen() + c.s3.front.seen(under=".ebb/sums/")
            ops = [r.op for r in seen if r.key != "d/" and r.op != "DELETE"]
            cheap = sum(op in ("GET", "HEAD", "TAGS") for op in ops)
            sent[action] = (len(ops) - cheap, cheap)
    differ = {a: (on_page.get(a), n) for a, n in sent.items() if on_page.get(a) != n}
    check(sent == on_page, f"on the page, and sent: {differ}")


def test_the_bill_of_the_worked_example_adds_up():
    example = section((ROOT / "docs/run/SIZING.md").read_text(), "A worked example")
    *rows, total = [line for line in example.splitlines() if re.match(r"\|.*\$", line)]

    def numbers(row):
        """The numbers of a row, without those in the item's name."""
        found = re.findall(r"\d[\d,.]*", row.split("|", 2)[2])
        return [float(number.replace(",", "")) for number in found]

    items = [numbers(row) for row in rows]
    for row, (amount, price, cost) in zip(rows, items):
        check(round(amount * price) == cost, f"{amount * price:.2f} is not the cost in {row}")
    costs = sum(cost for *_, cost in items)
    check(numbers(total) == [costs], f"{costs} is not the sum in {total}")


@slow
def test_listings_end_a_minute_after_the_last_use_and_begin_again_with_the_next():
    with cluster(s3="any", nodes=1, outside_ms=1000) as c:
        for key in "fixed/f", "watched/f":
            c.s3.put(key, b"old")
        mnt = c.mount()
        os.setxattr(mnt / "fixed", "user.ebb.outside", b"never")
        c.ebb("flush", "--wait")
        check((mnt / "watched/f").read_bytes() == b"old", "the bytes differ")
        c.s3.front.forget()
        wait_for("a listing in the background", lambda: c.s3.front.seen("LIST"))

        def is_quiet():
            # A file that is never compared keeps no listing going.
            (mnt / "fixed/f").read_bytes()
            return time.monotonic() - c.s3.front.seen("LIST")[-1].at > 10

        wait_for("the last listing", is_quiet, 150, pause=0.5)

        def shows(text):
            with contextlib.suppress(OSError):
                return (mnt / "watched/f").read_bytes() == text

        # The mount keeps the first reply for 30 s, unless a listing finds the second change.
        for text in b"newer", b"the newest":
            c.s3.put("watched/f", text)
            wait_for("the outside change", lambda text=text: shows(text), 20)
