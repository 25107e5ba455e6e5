"""Counts the calls of Linux's NFS client in the jobs of seeds.py. It runs in QEMU, with the kernel in argv[1].

One process makes all calls, and waits for each. They are therefore round trips, whatever the emulation costs.
Version 3 with the default options needs the fewest. Prints the calls for each file, or for a whole job, as JSON.
"""

import json
import os
import random
import subprocess
import sys

from nas_jobs import make_table, scan_twice, write_and_read

START = f"""
PATH=$PATH:{sys.argv[1]}/usr/sbin
modprobe -d {sys.argv[1]} -a nfsd nfsv3
mkdir -p /run/export /run/nas /run/rpcbind /var/lib/nfs/rpc_pipefs /var/lib/nfs/v4recovery
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount -t tmpfs none /run/export
mount -t nfsd nfsd /proc/fs/nfsd
rpcbind
exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=1 127.0.0.1:/run/export
rpc.mountd
rpc.nfsd --no-nfs-version 4 4
"""


def write(top, names, size):
    for name in names:
        os.makedirs(os.path.dirname(f"{top}/{name}"), exist_ok=True)
        with open(f"{top}/{name}", "wb") as file:
            file.write(bytes(size))


def read(names):
    for name in names:
        with open(f"/run/nas/{name}", "rb", 0) as file:
            assert file.read()


def calls_of(job):
    def calls():
        return next(int(line.split()[1]) for line in open("/proc/net/rpc/nfs") if line.startswith("rpc"))

    subprocess.run("mount -t nfs -o vers=3,nolock 127.0.0.1:/run/export /run/nas", shell=True, check=True)
    before = calls()
    job()
    after = calls()
    subprocess.run(["umount", "/run/nas"], check=True)
    return after - before


subprocess.run(["bash", "-ec", START], check=True)
faces = [f"faces/{person}/{image}.jpg" for person in range(40) for image in range(45)]
small = sorted(f"old/d{n // 50}/f{n}" for n in range(500))
write("/run/export", faces, 8000)
write("/run/export", small, 4096)
make_table("/run/export")
# One of four hosts reads a different quarter in each epoch. Its page cache keeps the first.
quarters = [name for seed in (1, 2) for name in random.Random(seed).sample(faces, len(faces) // 4)]
print(json.dumps({
    "faces": calls_of(lambda: read(quarters)) / len(quarters),
    "write": calls_of(lambda: write("/run/nas/new", small, 4096)) / len(small),
    "read": calls_of(lambda: read(small * 2)) / len(small),
    "sqlite": calls_of(lambda: scan_twice("/run/nas")),
    "readback": calls_of(lambda: write_and_read("/run/nas")),
}))
