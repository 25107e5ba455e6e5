"""Draws the README's first chart from the results of `./run bench cores` and `./run bench seeds`.

usage: python3 bench/highlights.py > docs/highlights.svg
"""

import json
import re
from pathlib import Path
from statistics import median

RESULTS = Path(__file__).parent / "results"
# The label, the row of cores.json, and how many of its units the work has.
WORK = [
    ("Read 1,000 images from a bucket", "Cold files of 112 KiB, 2", 1000),
    ("Read them again, from the cache", "Warm files of 112 KiB, 2", 1000),
    ("Stream 1 GiB from a bucket", "Cold stream, 1 reader", 1),
    ("Stream it again, from the cache", "Warm streams, 1", 1),
    ("Write 1 GiB to a bucket", "Writing 1 file", 1),
]
LABEL, BAR_MAX, BAR, GROUP = 290, 300, 17, 48


def groups():
    """Yields each label with the seconds of EFC, the peer's name, and its seconds."""
    rows = json.loads((RESULTS / "cores.json").read_text())["results"]
    rates = {(row["row"], row["tool"]): median(row["rates"]) for row in rows}
    for label, row, units in WORK:
        yield label, units / rates[row, "efc"], "JuiceFS", units / rates[row, "juicefs"]
    runs = re.findall(r"^new\nepochs4 .* ([\d.]+) *\nepochs4 .* ([\d.]+) *$", (RESULTS / "epochs.txt").read_text(), re.M)
    linux = re.search(r"^faces +seconds at 1 ms.* ([\d.]+) *$", (RESULTS / "seeds.txt").read_text(), re.M)[1]
    ours = median(float(first) + float(second) for first, second in runs)
    yield "Two epochs of tiny images from a NAS", ours, "Linux's NFS client, round trips only", float(linux)


def main():
    all_groups = list(groups())
    print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {LABEL + BAR_MAX + 170} {GROUP * len(all_groups) + 12}" font-family="sans-serif" font-size="14">')
    print('<rect width="100%" height="100%" fill="white"/>')
    for number, (label, ours, peer, theirs) in enumerate(all_groups):
        top = 12 + GROUP * number
        print(f'<text x="{LABEL - 10}" y="{top + BAR + 4}" text-anchor="end">{label}</text>')
        for y, name, seconds, colour in (top, "EFC", ours, "#0072b2"), (top + BAR + 1, peer, theirs, "#e69f00"):
            width = BAR_MAX * seconds / max(ours, theirs)
            print(f'<rect x="{LABEL}" y="{y}" width="{width:.1f}" height="{BAR}" fill="{colour}"/>')
            print(f'<text x="{LABEL + width + 6:.1f}" y="{y + 13}"><tspan font-weight="bold">{seconds:.{1 if seconds >= 1 else 2}f} s</tspan> {name}</text>')
    print("</svg>")


if __name__ == "__main__":
    main()
