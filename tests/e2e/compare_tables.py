"""Prints the results of scripts/compare as tables in Markdown.

The results are what `--json` saves: `sides` by their titles, a list of `samples`, and a list of
`failures`. A sample's value is a number, or a text if its command passed the time limit.
"""

import math

from compare_sides import DEFAULTS, DISK, MEMORY, REQUESTS

CALLS_SHOWN = 4
PROCESSES = {
    "program": "the program",
    "mount": "the mount or gateway",
    "meta": "the metadata server",
    "nodes": "the data nodes",
    "servers": "other servers",
}
GROUPS = {
    DEFAULTS: "With the defaults",
    DISK: "With the best settings, and caches on the local disk",
    MEMORY: "With the best settings, and caches in memory",
}


def cost(sample):
    """Orders the samples of a row, the best first."""
    if isinstance(sample["value"], str):
        return math.inf
    return sample["value"] if sample["unit"] == "s" else -sample["value"]


def figure(sample):
    value, unit = sample["value"], sample["unit"]
    if isinstance(value, str):
        return value
    if unit == "s":
        return f"{value:.{3 if value < 0.2 else 2 if value < 10 else 1}f} s"
    return f"{float(f'{value:.3g}'):,.0f}{'' if unit == '/s' else ' '}{unit}"


def median(samples):
    """The middle sample. Of two in the middle: the worse one's counts, and their mean value."""
    ordered = sorted(samples, key=cost)
    better, worse = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    if cost(worse) == math.inf:
        return worse
    return worse | {"value": (better["value"] + worse["value"]) / 2}


def medians(results):
    """Returns {row: {side: sample}}. A side that failed before it came to a row has a text."""
    samples, rows = {}, {}
    for sample in results["samples"]:
        sides = samples.setdefault((sample["workload"], sample["row"]), {})
        sides.setdefault(sample["side"], []).append(sample)
    for (workload, row), sides in samples.items():
        failed = (f["side"] for f in results["failures"] if f["workload"] == workload)
        rows[row] = {side: {"value": "no result", "unit": "", "counts": {}} for side in failed}
        rows[row] |= {side: median(found) for side, found in sides.items()}
    return rows


def print_table(title, head, lines):
    if lines:
        text = [f"| {' | '.join(cells)} |".replace("  ", " ") for cells in (head, *lines)]
        print(f"## {title}\n", text[0], "|---" * len(head) + "|", *text[1:], "", sep="\n")


def columns_of(group, sides):
    """The sides of a group. Ours with its defaults is in each, because it has no other settings
    for writes. The local disk is also the floor of the defaults."""

    def is_shown(side):
        if side["role"] == "local":
            return (side["group"] == MEMORY) == (group == MEMORY)
        return side["group"] == group or side["name"] == "ebb"

    return {title: side for title, side in sides.items() if is_shown(side)}


def print_figures(title, sides, rows):
    lines = []
    for row, samples in rows.items():
        cells = {side: figure(samples[side]) if side in samples else "" for side in sides}
        mounts = [side for side in sides if side in samples and sides[side]["role"] != "local"]
        ranking = sorted(mounts, key=lambda side: cost(samples[side]))
        if len(ranking) > 1 and cost(samples[ranking[0]]) < math.inf:
            best = cells[ranking[0]]
            cells |= {side: f"**{best}**" for side in ranking if cells[side] == best}
        if any(cells.values()):
            lines.append([row, *cells.values()])
    sources = ["*reads again from*", *(f"*{side['source']}*" for side in sides.values())]
    print_table(title, ["", *sides], lines and [sources, *lines])


def print_groups(sides, rows):
    # The local file systems need a table of their own only if no mount is measured.
    mounts = [side for side in sides.values() if side["role"] != "local"]
    groups = {side["group"] for side in mounts or sides.values()}
    if any(side["name"] == "tmpfs" for side in sides.values()):
        groups.add(MEMORY)
    for group, title in GROUPS.items():
        if group in groups:
            print_figures(title, columns_of(group, sides), rows)


def command_of(row, counts):
    """What the counts of a row are for. If a command gives several rows, its first one has them."""
    if row.startswith(("`juicefs bench`", "DLIO")):
        return row.partition(":")[0]
    return f"{row}: {counts['records']:,} times" if "records" in counts else row


def print_usage(rows):
    """Busy processors limit a row. With idle ones it waits: for S3, a disk, or round trips."""
    lines = []
    for row, samples in rows.items():
        for side, sample in samples.items():
            if "seconds" not in (counts := sample["counts"]):
                continue
            names = "seconds", *(f"cpu.{kind}" for kind in ("machine", *PROCESSES, "s3"))
            seconds = [f"{counts[name]:.2f}" if name in counts else "" for name in names]
            lines.append([command_of(row, counts), side, *seconds, s3_requests(counts)])
    head = ["", "side", "seconds", "processor seconds", *(f"of {p}" for p in PROCESSES.values())]
    print_table("What each command has used", [*head, "of S3", "requests to S3"], lines)


def s3_requests(counts: dict) -> str:
    """Only the cheap S3 counts each kind, and how many were in flight."""
    kinds = [
        f"{name.removeprefix('s3.')} {n:,} ({counts.get(f'peak.{name}', 0)} at once)"
        for name, n in counts.items()
        if name.startswith("s3.")
    ]
    total = f"{counts.get('s3_requests', 0):,}"
    return (
        f"{total}, {counts.get('s3_bytes', 0) / 1e6:,.0f} MB: {', '.join(kinds)}"
        if kinds
        else total
    )


def print_memory(rows: dict) -> None:
    lines = []
    for row, samples in rows.items():
        for side, sample in samples.items():
            peaks = [sample["counts"].get(f"peak_kib.{kind}") for kind in PROCESSES]
            if any(peaks):
                cells = [f"{kib / 1024:,.0f}" if kib else "" for kib in peaks]
                lines.append([command_of(row, sample["counts"]), side, figure(sample), *cells])
    print_table(
        "Peaks of resident memory, in MiB", ["", "side", "result", *PROCESSES.values()], lines
    )


def print_counts(side, rows):
    lines = []
    for row, samples in rows.items():
        counts = samples.get(side, {}).get("counts", {})
        if not any(name.startswith("calls.") for name in counts):
            continue
        calls, us = (
            {name.removeprefix(kind): n for name, n in counts.items() if name.startswith(kind)}
            for kind in ("calls.", "us.")
        )
        totals = [counts.get(name, 0) for name in (*REQUESTS, "synced_writes")]
        cells = [f"{n:,}" for n in (*totals, sum(calls.values()))]
        frequent = sorted(calls, key=calls.get, reverse=True)[:CALLS_SHOWN]
        longest = sorted(us, key=us.get, reverse=True)[:CALLS_SHOWN]
        cells.append(", ".join(f"{call} {calls[call]:,}" for call in frequent))
        cells.append(", ".join(f"{call} {us[call] / 1e6:.2f}" for call in longest))
        lines.append([command_of(row, counts), *cells])
    head = [name.replace("_", " ") for name in REQUESTS]
    head += ["synced writes", "FUSE requests", "the most frequent", "the most seconds"]
    print_table(f"Requests of {side}", ["", *head], lines)


def print_tables(results):
    sides, rows, runs = results["sides"], medians(results), {}
    for sample in results["samples"]:
        runs.setdefault(sample["workload"], set()).add(sample["run"])
    counted = ", ".join(f"{workload} {len(numbers)}" for workload, numbers in runs.items())
    print(f"{results['machine']}. Medians. Runs: {counted or 'none'}.\n")
    print_groups(sides, rows)
    lines = [
        [title, side["version"] or "", side["options"] and f"`{side['options']}`"]
        for title, side in sides.items()
        if side["role"] != "local"
    ]
    print_table("Settings", ["", "version", "options of the mount"], lines)
    head = ["where the data is", "after `close` or `rename`", "after `fsync`"]
    lines = [[title, *side["durability"]] for title, side in sides.items()]
    print_table("What is durable when a row ends", head, lines)
    print_usage(rows)
    print_memory(rows)
    for side in sides:
        print_counts(side, rows)
    for failure in results["failures"]:
        print("- {side}, {workload}, run {run}: {why}".format(**failure))
