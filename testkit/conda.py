"""conda.py PREFIX PACKAGE=VERSION... installs packages from conda-forge into the directory PREFIX."""

import asyncio
import os
import sys

import rattler


async def install(prefix, *packages):
    records = await rattler.solve(["conda-forge"], packages, virtual_packages=rattler.VirtualPackage.detect())
    await rattler.install(records, prefix, show_progress=False)


asyncio.run(install(*sys.argv[1:]))
# Rattler's threads can crash the interpreter while it shuts down, after the work is done.
os._exit(0)
