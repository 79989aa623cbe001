#!/usr/bin/env python3
"""Draws the README's chart from the first table of docs/use/PERFORMANCE.md."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PICTURE = ROOT / "docs/images/chart.svg"
ROWS = (
    "checkpoint of 512 MiB, until it is synced",
    "records in TensorBoard's log",
    "mount and first answer of gpt2, warm",
    "uv pip install pandas",
    "checkpoint of 512 MiB, until it is in S3",
    "2,000 shuffled files: mount and first epoch",
)
COLOURS = {
    "Ebbtide": "#0b7285",
    "JuiceFS": "#8c959f",
    "GeeseFS": "#afb8c1",
    "Mountpoint": "#d0d7de",
}
# In pixels. The rows stand in two columns.
PANEL_WIDTH, PANEL_HEIGHT, BAR_WIDTH_MAX, BAR_PITCH, MARGIN = 370, 118, 190, 18, 20
BAR_START = 80


def table():
    """Returns {row: {side: text}}, without the markup."""
    page = (ROOT / "docs/use/PERFORMANCE.md").read_text()
    text = re.findall(r"(?:^\|.*\n)+", page, re.M)[0]
    lines = re.sub("[*`]", "", text).splitlines()
    head, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return {row[0]: dict(zip(head, row)) for row in rows}


def panel(title, cells):
    """The bars of one row. The longest has the same length in each panel."""
    # "over 60 s" and "no result" get no bar.
    number = lambda text: float(re.sub("[^0-9.]", "", text)) if text[0].isdigit() else 0
    largest = max(number(cells[side]) for side in COLOURS)
    better = "more" if cells["Ebbtide"].endswith("/s") else "less"
    yield f'<text y="12" font-weight="600">{title}</text>'
    yield f'<text y="102" x="{BAR_START}" font-size="11" fill="#57606a">{better} is better</text>'
    for place, (side, colour) in enumerate(COLOURS.items()):
        y, width = 20 + place * BAR_PITCH, round(BAR_WIDTH_MAX * number(cells[side]) / largest)
        yield f'<text y="{y + 11}">{side}</text>'
        yield f'<rect x="{BAR_START}" y="{y}" width="{width}" height="14" fill="{colour}"/>'
        yield f'<text x="{BAR_START + 6 + width}" y="{y + 11}">{cells[side]}</text>'


def draw():
    width, height = 2 * PANEL_WIDTH + MARGIN, len(ROWS) // 2 * PANEL_HEIGHT + MARGIN + 4
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
        ' font-family="system-ui, sans-serif" font-size="13" fill="#1f2328">',
        f'<rect width="{width}" height="{height}" rx="8" fill="#f6f8fa"/>',
    ]
    for place, row in enumerate(ROWS):
        x, y = MARGIN + place % 2 * PANEL_WIDTH, MARGIN + place // 2 * PANEL_HEIGHT
        lines += [f'<g transform="translate({x} {y})">', *panel(row, table()[row]), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


if __name__ == "__main__":
    PICTURE.write_text(draw())
