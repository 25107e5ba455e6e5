"""Prints the crates and libraries in the `efc` program as a CycloneDX 1.5 bill of materials (JSON).

usage: sbom.py VERSION < METADATA

METADATA is the output of `cargo metadata --format-version 1 --filter-platform TARGET`.
"""

import json
import subprocess
import sys

# Debian packages whose static libraries the program contains (master/librocksdb-sys/build.rs).
LINKED = ["librocksdb-dev", "libsnappy-dev", "liblz4-dev", "libbz2-dev", "zlib1g-dev", "libzstd-dev", "libstdc++-12-dev"]


def crates(metadata):
    """Returns all packages that `efc` depends on, excluding build and test dependencies."""
    # The graph in the metadata also contains optional dependencies that are never compiled.
    command = ["cargo", "tree", "--locked", "-p", "efc", "-e", "normal", "--prefix", "none"]
    tree = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}
    packages = (p for p in metadata["packages"] if (p["name"], "v" + p["version"]) in used)
    return sorted(packages, key=lambda p: (p["name"], p["version"]))


def crate(package):
    component = {"type": "library", "name": package["name"], "version": package["version"]}
    if package["source"]:
        component["purl"] = f"pkg:cargo/{package['name']}@{package['version']}"
    if package["license"]:
        component["licenses"] = [{"expression": package["license"].replace("/", " OR ")}]
    return component


def linked(name):
    shown = subprocess.run(["dpkg-query", "-W", "-f", "${source:Package} ${Version}", name], capture_output=True, text=True, check=True)
    source, version = shown.stdout.split()
    return {"type": "library", "name": source, "version": version, "purl": f"pkg:deb/debian/{source}@{version}"}


version = sys.argv[1]
components = [crate(p) for p in crates(json.load(sys.stdin)) if p["name"] != "efc"] + [linked(name) for name in LINKED]
# The dashboard embeds these (master/src/dashboard/assets/vendor).
for name, release, licence in [("idiomorph", "0.8.0", "0BSD"), ("uplot", "1.6.32", "MIT")]:
    purl = f"pkg:npm/{name}@{release}"
    components.append({"type": "library", "name": name, "version": release, "purl": purl, "licenses": [{"expression": licence}]})
json.dump(
    {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "efc", "version": version}},
        "components": components,
    },
    sys.stdout,
    indent=1,
)
print()
