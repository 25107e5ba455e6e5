"""Draws the README's small chart from the output of `./run bench seeds`.

usage: python3 bench/highlights.py FILE > highlights.svg
"""

import re
import sys

# The experiment, its row, and what the factor means.
BARS = [
    ("cached", "times as fast as the plain mount", "Second epoch of images, against s3fs without a cache"),
    ("secondpod", "times as fast in the second pod", "A second pod reads a large file on a NAS, against the first"),
    ("smallnas", "rw: times fewer round trips in all", "Fewer round trips for small files than Linux's NFS client"),
    ("stream", "4 workers: times the origin's rate", "One stream from four workers, against the store's rate"),
]
LABEL, BAR_MAX, ROW = 400, 300, 28


def factor(output, experiment, row):
    """Returns EFC's value, which ends in a fixed column of its row."""
    header = output.splitlines()[0]
    end = header.index(" EFC ") + len(" EFC")
    line = re.search(rf"^{experiment} +{re.escape(row)} .*", output, re.M)[0]
    return float(line[:end].split()[-1])


def main(path):
    with open(path) as file:
        output = file.read()
    bars = [(label, factor(output, experiment, row)) for experiment, row, label in BARS]
    scale = BAR_MAX / max(value for _, value in bars)
    print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {LABEL + BAR_MAX + 70} {ROW * len(bars) + 16}" font-family="sans-serif" font-size="14">')
    print('<rect width="100%" height="100%" fill="white"/>')
    for number, (label, value) in enumerate(bars):
        y = 27 + ROW * number
        print(f'<text x="{LABEL - 10}" y="{y}" text-anchor="end">{label}</text>')
        print(f'<rect x="{LABEL}" y="{y - 14}" width="{value * scale:.1f}" height="18" fill="#0072b2"/>')
        print(f'<text x="{LABEL + value * scale + 6:.1f}" y="{y}" font-weight="bold">{value:.2g}×</text>')
    print("</svg>")


if __name__ == "__main__":
    main(*sys.argv[1:])
