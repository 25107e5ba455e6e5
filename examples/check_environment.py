"""Imports packages as a job does at its start, and checks that they come compiled from this virtual environment."""

import argparse
import importlib
import os
import pathlib
import sys


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("packages", nargs="+", metavar="package")
    args = parser.parse_args()

    # Otherwise an import could write the bytecode whose absence this should report.
    sys.dont_write_bytecode = True
    for name in args.packages:
        path = pathlib.Path(importlib.import_module(name).__file__)
        if not path.is_relative_to(sys.prefix):
            raise SystemExit(f"{name} comes from {path}, which is outside {sys.prefix}")

    specs = [vars(module).get("__spec__") for module in list(sys.modules.values())]
    ours = [spec for spec in specs if spec and (spec.origin or "").startswith(sys.prefix)]
    uncompiled = [spec.name for spec in ours if spec.cached and not os.path.exists(spec.cached)]
    if uncompiled:
        raise SystemExit(f"{len(uncompiled)} modules have no bytecode, such as {uncompiled[0]}")
    print(f"imported {len(ours)} modules from {sys.prefix}")


if __name__ == "__main__":
    main()
