#!/usr/bin/env python3
"""Shows that the model of the page cache finds former faults.

Puts each fault back in turn, and expects the model test to fail. Run it at the top of a clean
checkout. Each file is restored afterwards.
"""

import os
import pathlib
import subprocess
import sys

# The symptom of each fault, its file, the text of its cure, and what replaces that text.
FAULTS = [
    ("zeros past the end of a shortened file (c9c76755)", "inodes/state.rs",
     "self.active().pages.lock().shrunk();", ""),
    ("the only READ of a partly written page fails (3d87571c)", "inodes/pages.rs",
     "if is_buffered {", "if false {"),
    ("the only READ of a page that a raised size has left fails (22c6f6c5)", "ops/data/pages.rs",
     "begin_raise(size.saturating_sub(1)..size);", "begin_raise(0..0);"),
    ("a notification overtakes the reply to a last attempt", "inodes/pages.rs",
     "self.lowering.raise();", ""),
    ("a replaced file loses each page at once", "ops/meta/guards.rs",
     "guards.freshness = Freshness::NONE;", "guards.freshness = Freshness::NONE; guards.bypassing = true;"),
    ("the size of a log goes back", "inodes/change.rs",
     "return Update::Superseded;", ""),
]
CARGO = ["cargo", "test", "--locked", "--workspace", "--test", "model", "--quiet"]


def first_failure():
    subprocess.run([*CARGO, "--no-run"], check=True, capture_output=True)
    seeds = {"EFC_SIM_SEEDS": "2000", "RUST_BACKTRACE": "0"}
    run = subprocess.run([*CARGO, "page_cache"], env=os.environ | seeds, capture_output=True, text=True)
    lines = [line for line in run.stdout.splitlines() if line.startswith("EFC_SIM_SEED=")]
    return lines[0].split(":")[0] if lines else None


missed = 0
for symptom, name, cure, fault in FAULTS:
    path = pathlib.Path("vfs/src", name)
    text = path.read_text()
    if text.count(cure) != 1:
        sys.exit(f"{path} no longer has `{cure}` exactly once: update this list")
    try:
        path.write_text(text.replace(cure, fault))
        failure = first_failure()
    finally:
        path.write_text(text)
    print(f"{symptom}: {f'found with {failure}' if failure else 'MISSED'}", flush=True)
    missed += failure is None
sys.exit(missed)
