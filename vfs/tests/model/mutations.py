#!/usr/bin/env python3
"""Shows that the model finds former faults.

Puts each fault back in turn, and expects the model test to fail. Run it at the top of a clean
checkout. Each file is restored afterwards.
"""

import os
import pathlib
import subprocess
import sys

# The symptom of each fault, its file, the text of its cure, and what replaces that text.
# The test that must fail comes last, unless it is that of the page cache.
FAULTS = [
    ("zeros past the end of a shortened file (c9c76755)", "inodes/state.rs",
     "self.active().pages.lock().shrunk();", ""),
    ("the only READ of a partly written page fails (3d87571c)", "inodes/pages.rs",
     "if is_buffered {", "if false {"),
    ("the only READ of a page that a raised size has left fails (22c6f6c5)", "ops/data/pages.rs",
     "begin_raise(size.saturating_sub(1)..size);", "begin_raise(0..0);"),
    ("a notification overtakes the reply to a last attempt", "inodes/pages.rs",
     "if read.is_last_attempt && verdict == Some(Verdict::AnswerUndisturbed) {", "if false {"),
    ("a replaced file loses each page at once", "ops/meta/guards.rs",
     "guards.freshness = Freshness::NONE;", "guards.freshness = Freshness::NONE; guards.bypassing = true;"),
    ("the size of a log goes back", "inodes/change.rs",
     "return Update::Superseded;", ""),
    ("zeros after a truncation on the reader's own mount", "ops/names/set_attr.rs",
     "change.size.map(|size| self.kernel.begin_truncation(inode, thread, size));", "();", "whole_version"),
    ("a read-only mount is stale by default", "config.rs",
     "Config { consistency: Consistency::Strict(self.consistency.ttl()), outlasts_masters: true, ..self }", "self",
     "whole_version"),
    ("the new bytes are cut to the old size", "ops/data/proof.rs",
     "if fits { proof(true) } else { None }", "proof(true)", "whole_version"),
    ("the renamer of a folder reads old bytes", "ops/names/change.rs",
     "Box::pin(self.forget_moved_tree(&to)).await;", "", "whole_version"),
]
CARGO = ["cargo", "test", "--locked", "--workspace", "--test", "model", "--quiet"]


def first_failure(test="page_cache"):
    subprocess.run([*CARGO, "--no-run"], check=True, capture_output=True)
    seeds = {"EFC_SIM_SEEDS": "2000", "RUST_BACKTRACE": "0"}
    run = subprocess.run([*CARGO, test], env=os.environ | seeds, capture_output=True, text=True)
    lines = [line for line in run.stdout.splitlines() if line.startswith("EFC_SIM_SEED=")]
    return lines[0].split(":")[0] if lines else None


missed = 0
for symptom, name, cure, fault, *test in FAULTS:
    path = pathlib.Path("vfs/src", name)
    text = path.read_text()
    if text.count(cure) != 1:
        sys.exit(f"{path} no longer has `{cure}` exactly once: update this list")
    try:
        path.write_text(text.replace(cure, fault))
        failure = first_failure(*test)
    finally:
        path.write_text(text)
    print(f"{symptom}: {f'found with {failure}' if failure else 'MISSED'}", flush=True)
    missed += failure is None
sys.exit(missed)
