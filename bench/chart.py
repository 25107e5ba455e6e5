"""Draws a chart from a result of `./run bench jobs --json FILE`.

usage: python3 bench/chart.py FILE > jobs.svg
"""

import json
import sys

JOBS = {
    "images": "Shuffled epoch, 4,800 images",
    "shards": "48 shards of 8 MiB, in order",
    "model": "Load a mapped 384 MiB model",
    "parquet": "Two columns of Parquet files",
    "import": "import pandas",
    "walk": "find in 444 directories",
    "untar": "Untar 300 files",
    "clone": "git clone",
    "remove": "rm -rf of 300 files",
}
# The colours are from Okabe and Ito's palette, which colour-blind readers can tell apart.
TOOLS = {
    "efc": ("EFC", "#0072b2"),
    "efc-writeback": ("EFC, writeback", "#56b4e9"),
    "juicefs": ("JuiceFS", "#e69f00"),
    "rclone": ("rclone", "#009e73"),
    "s3fs": ("s3fs", "#cc79a7"),
}
COLUMN, ROW, BAR_MAX = 300, 108, 140


def text(x, y, words, more=""):
    return f'<text x="{x:.0f}" y="{y}"{more}>{words}</text>'


def panel(x, y, title, seconds):
    """Yields the shapes for one job. Each job has a scale of its own."""
    bold = ' font-weight="bold"'
    yield text(x, y, title, bold)
    for line, tool in enumerate((tool for tool in TOOLS if tool in seconds), 1):
        (name, colour), top, width = TOOLS[tool], y + 18 * line, BAR_MAX * seconds[tool] / max(seconds.values())
        yield text(x, top, name)
        yield f'<rect x="{x + 95}" y="{top - 11}" width="{max(width, 1):.1f}" height="13" fill="{colour}"/>'
        yield text(x + 100 + width, top, f"{seconds[tool]:.1f}", bold * (seconds[tool] == min(seconds.values())))


def main(path):
    with open(path) as file:
        run = json.load(file)
    title = f"Seconds on a cold mount of a store that is {run['rtt_ms']} ms away. Shorter is better."
    print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {3 * COLUMN + 10} {3 * ROW + 45}" font-family="sans-serif" font-size="12">')
    print('<rect width="100%" height="100%" fill="white"/>', text(15, 22, title, ' font-size="14"'), sep="\n")
    for number, (job, name) in enumerate(JOBS.items()):
        seconds = {result["tool"]: result["far_s"] for result in run["results"] if result["job"] == job and result["tool"] in TOOLS}
        print(*panel(15 + number % 3 * COLUMN, 55 + number // 3 * ROW, name, seconds), sep="\n")
    print("</svg>")


main(*sys.argv[1:])
