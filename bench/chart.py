"""Judges a result of `./run bench jobs --runs 3 --json FILE`, and draws it as a chart.

usage: python3 bench/chart.py FILE > jobs.svg
"""

import json
import math
import sys
from statistics import median

JOBS = {
    "images": "Shuffled epoch, 4,800 images",
    "shards": "48 shards of 8 MiB, in order",
    "parquet": "Two columns of Parquet files",
    "model": "Load a mapped 384 MiB model",
    "cached": "Load it again, from the cache",
    "import": "import pandas",
    "walk": "find in 444 directories",
    "checkpoint": "Save and sync 384 MiB, four ranks",
    "untar": "Untar 300 files",
    "clone": "git clone",
    "remove": "rm -rf of 300 files",
}
# The colours are from Okabe and Ito's palette, which colour-blind readers can tell apart.
TOOLS = {
    "efc": ("EFC", "#0072b2"),
    "juicefs": ("JuiceFS", "#e69f00"),
    "rclone": ("rclone", "#009e73"),
    "s3fs": ("s3fs", "#cc79a7"),
    "efc-writeback": ("EFC, write-back", "#56b4e9"),
    "juicefs-writeback": ("JuiceFS, write-back", "#d55e00"),
}
# A write-back mode promises less, so it competes only with its like.
RIVALS = {"efc": ("juicefs", "rclone", "s3fs"), "efc-writeback": ("juicefs-writeback",)}
RUNS_MIN = 3
COLUMN, ROW, LABEL, BAR_MAX = 330, 136, 125, 125


def times(run, job, name="far_s"):
    """Returns each tool's seconds in all runs of a job. A full cache counts if the job had both kinds."""
    results = [result for result in run["results"] if result["job"] == job]
    cache = "full" if any(result["cache"] == "full" for result in results) else "empty"
    found = {tool: [r[name] for r in results if (r["tool"], r["cache"]) == (tool, cache)] for tool in TOOLS}
    return {tool: seconds for tool, seconds in found.items() if seconds}


def beats(one, other):
    """Returns whether every run was faster, and the medians differ by more than either spread."""
    spread = max(max(seconds) - min(seconds) for seconds in (one, other))
    return max(one) < min(other) and median(other) - median(one) > spread


def verdicts(run, job):
    """Yields each mode of EFC that has enough runs of a job, with `wins`, `ties` or `loses`."""
    seconds = times(run, job)
    for tool, rivals in RIVALS.items():
        ours, theirs = seconds.get(tool), [seconds[rival] for rival in rivals if rival in seconds]
        if ours and theirs and all(len(runs) >= RUNS_MIN or run["limit_s"] in runs for runs in (ours, *theirs)):
            has_lost = any(beats(other, ours) for other in theirs)
            yield tool, "loses" if has_lost else "wins" if all(beats(ours, other) for other in theirs) else "ties"


def summary(run):
    """Yields a sentence for each mode of EFC and each verdict."""
    for tool in RIVALS:
        for verdict in ("wins", "ties", "loses"):
            if jobs := [job for job in JOBS if (tool, verdict) in verdicts(run, job)]:
                yield f"{TOOLS[tool][0]} {verdict}: {', '.join(jobs)}."


def text(x, y, words, more=""):
    return f'<text x="{x:.0f}" y="{y}"{more}>{words}</text>'


def panel(x, y, run, job):
    """Yields the shapes for one job. Each job has a scale of its own."""
    seconds, stored, judged = times(run, job), times(run, job, "stored_s"), dict(verdicts(run, job))
    scale, left = BAR_MAX / max(map(max, stored.values())), x + LABEL
    yield text(x, y, JOBS[job], ' font-weight="bold"')
    for line, (tool, runs) in enumerate(seconds.items(), 1):
        (name, colour), top = TOOLS[tool], y + 18 * line
        yield text(x, top, name)
        for length, opacity in ((median(stored[tool]), 0.3), (median(runs), 1)):
            yield f'<rect x="{left}" y="{top - 11}" width="{max(length * scale, 1):.1f}" height="13" fill="{colour}" opacity="{opacity}"/>'
        if len(runs) > 1:
            low, high = left + min(runs) * scale, left + max(runs) * scale
            yield f'<path d="M{low:.1f} {top - 8}v7m0 -3.5H{high:.1f}m0 -3.5v7" stroke="black" fill="none"/>'
        figure = f"over {run['limit_s']}" if median(runs) == run["limit_s"] else f"{median(runs):.1f}"
        verdict = f' <tspan font-weight="bold">{judged[tool]}</tspan>' if tool in judged else ""
        yield text(left + 5 + max(*runs, median(stored[tool])) * scale, top, figure + verdict)


def main(path):
    with open(path) as file:
        run = json.load(file)
    jobs = [job for job in JOBS if times(run, job)]
    runs, rows = 1 + max(result["run"] for result in run["results"]), math.ceil(len(jobs) / 3)
    cache = "full of other files" if any(result["cache"] == "full" for result in run["results"]) else "empty"
    title = f"Seconds on a new mount of a store that is {run['rtt_ms']} ms away. First reads find the cache {cache}. Shorter is better."
    legend = f"Bars are medians of {runs} runs, and lines reach from the fastest run to the slowest. Pale bars last until the store has all changes."
    rule = "EFC wins or loses only by more than the spread. Its write-back mode competes with that of JuiceFS."
    print(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {3 * COLUMN + 25} {rows * ROW + 65}" font-family="sans-serif" font-size="12">')
    print(f"<desc>{' '.join(summary(run))}</desc>", '<rect width="100%" height="100%" fill="white"/>', sep="\n")
    print(text(15, 22, title, ' font-size="14"'), text(15, 40, legend), text(15, 56, rule), sep="\n")
    for number, job in enumerate(jobs):
        print(*panel(15 + number % 3 * COLUMN, 88 + number // 3 * ROW, run, job), sep="\n")
    print("</svg>")


if __name__ == "__main__":
    main(*sys.argv[1:])
