"""Prints the results of scripts/compare as tables in Markdown.

The results are what `--json` saves: `sides` by their titles, a list of `samples`, and a list of
`failures`. A sample's value is a number, or a text if its command passed the time limit.
"""

import math

from compare_sides import REQUESTS

CALLS_SHOWN = 4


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
        return f"{value:.{2 if value < 10 else 1}f} s"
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


def print_figures(sides, rows):
    ours, peers, disks = (
        [title for title, side in sides.items() if side["role"] == role]
        for role in ("ours", "peer", "disk")
    )
    with_best_peer, with_all = [], []
    for row, samples in rows.items():
        cells = dict.fromkeys(sides, "") | {side: figure(s) for side, s in samples.items()}
        ranking = sorted((s for s in samples if s not in disks), key=lambda s: cost(samples[s]))
        if len(ranking) > 1 and cost(samples[ranking[0]]) < math.inf:
            best = cells[ranking[0]]
            cells |= {side: f"**{best}**" for side in ranking if cells[side] == best}
        peer = next((f"{cells[side]}, {side}" for side in ranking if side in peers), "")
        with_best_peer.append([row, *map(cells.get, ours), peer, *map(cells.get, disks)])
        with_all.append([row, *cells.values()])
    if peers:
        print_table("Beside the best peer", ["", *ours, "the best peer", *disks], with_best_peer)
    titles = [f"{s} {sides[s]['version'] or ''}".strip() if s in peers else s for s in sides]
    print_table("All sides", ["", *titles], with_all)


def print_counts(side, rows):
    lines = []
    for row, samples in rows.items():
        if not (counts := samples.get(side, {}).get("counts")):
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
        is_bench = row.startswith("`juicefs bench`")
        lines.append([row.partition(":")[0] if is_bench else row, *cells])
    head = [name.replace("_", " ") for name in REQUESTS]
    head += ["synced writes", "FUSE requests", "the most frequent", "the most seconds"]
    print_table(f"Requests of {side}", ["", *head], lines)


def print_tables(results):
    sides, rows, runs = results["sides"], medians(results), {}
    for sample in results["samples"]:
        runs.setdefault(sample["workload"], set()).add(sample["run"])
    counted = ", ".join(f"{workload} {len(numbers)}" for workload, numbers in runs.items())
    print(f"{results['machine']}. Medians. Runs: {counted or 'none'}.\n")
    print_figures(sides, rows)
    head = ["where the data is", "after `close` or `rename`", "after `fsync`"]
    lines = [[title, *side["durability"]] for title, side in sides.items()]
    print_table("What is durable when a row ends", head, lines)
    for side in sides:
        print_counts(side, rows)
    for failure in results["failures"]:
        print("- {side}, {workload}, run {run}: {why}".format(**failure))
