"""Writes EFC's container images as a tar file in the OCI layout, without Docker or a registry.

usage: build.py VERSION OUTPUT.tar PROGRAM...

An image contains the program, Debian's C library and CA certificates, and busybox for debugging.
There is one PROGRAM for each architecture, and the first one is for this machine. The same programs
and Debian packages always produce the same bytes. If PROGRAM.cdx.json exists, it is the program's
CycloneDX bill of materials. This script adds the Debian packages to it and stores it in the image.

The output holds two images with the same files. VERSION runs as an unprivileged user by default.
VERSION-root runs as root and without cluster certificates. It exists for Fluid's EFCRuntime, whose
pod manifests cannot be customised.

https://github.com/opencontainers/image-spec
"""

import gzip
import hashlib
import io
import json
import os
import pathlib
import subprocess
import sys
import tarfile
import tempfile

PACKAGES = ["libc6", "ca-certificates", "busybox-static"]
# The program does not need these paths at run time.
LEFT_OUT = ["usr/share/doc", "usr/share/man", "usr/share/lintian", "usr/share/locale", "usr/lib/*/gconv", "usr/sbin", "etc/ld.so.conf.d"]
# The architecture and the dynamic loader for each ELF machine number.
MACHINES = {62: ("amd64", "lib64/ld-linux-x86-64.so.2"), 183: ("arm64", "lib/ld-linux-aarch64.so.1")}
DEBS = pathlib.Path(__file__).resolve().parents[2] / "package/debs.sh"
# The image's default user. Containers that need root, for example to mount, override it.
USER = 65532
EPOCH = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
# Tests use level 0, which takes seconds instead of minutes for a debug build.
COMPRESSION = int(os.environ.get("EFC_IMAGE_COMPRESSION", "9"))


def unpack(root, architecture):
    """Unpacks the Debian packages into `root`, and returns their names and versions."""
    found = subprocess.run([DEBS, architecture, root, *PACKAGES], check=True, stdout=subprocess.PIPE, text=True).stdout
    subprocess.run(["rm", "-rf", *(path for name in LEFT_OUT for path in root.glob(name))], check=True)
    return [line.split() for line in found.splitlines()]


def complete(root, loader, tools):
    """Does the necessary setup that the packages' install scripts would normally do."""
    certificates = sorted((root / "usr/share/ca-certificates").rglob("*.crt"))
    bundle = root / "etc/ssl/certs/ca-certificates.crt"
    bundle.parent.mkdir(parents=True, exist_ok=True)
    bundle.write_bytes(b"".join(c.read_bytes() for c in certificates))
    subprocess.run(["rm", "-rf", root / "usr/share/ca-certificates"], check=True)
    for tool in tools:
        if not (root / "bin" / tool).exists():
            (root / "bin" / tool).symlink_to("busybox")
    # Fluid calls bash in its sidecars.
    (root / "bin/bash").write_text('#!/bin/sh\nexec sh "$@"\n')
    (root / "bin/bash").chmod(0o755)
    (root / "etc/passwd").write_text(f"root:x:0:0:root:/:/bin/sh\nefc:x:{USER}:{USER}:EFC:/:/bin/sh\n")
    (root / "etc/group").write_text(f"root:x:0:\nefc:x:{USER}:\n")
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    (root / "tmp").mkdir(exist_ok=True)
    # Replace the loader's symlink with a regular file. `efc supervisor --host-dir` mounts over this
    # path, and a symlink would disappear when the image is removed.
    loader = root / loader
    content = next(root.glob(f"lib/*-linux-gnu/{loader.name}")).read_bytes()
    loader.unlink()
    loader.write_bytes(content)
    loader.chmod(0o755)


def layer(root):
    """Returns a reproducible tar archive of `root`, with fixed owners and timestamps."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for path in sorted(root.rglob("*")):
            info = tar.gettarinfo(path, arcname=str(path.relative_to(root)))
            info.uid = info.gid = 0
            info.uname = info.gname = ""
            info.mtime = EPOCH
            # All users must be able to write to /tmp.
            info.mode = 0o1777 if info.name == "tmp" else info.mode
            with open(path, "rb") if info.isreg() else io.BytesIO() as content:
                tar.addfile(info, content if info.isreg() else None)
    return out.getvalue()


class Layout:
    """Collects content-addressed blobs, and writes them as a tar file."""

    def __init__(self):
        self.files = {"oci-layout": json.dumps({"imageLayoutVersion": "1.0.0"}).encode()}

    def blob(self, kind, content):
        digest = hashlib.sha256(content).hexdigest()
        self.files[f"blobs/sha256/{digest}"] = content
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    def write(self, path):
        with tarfile.open(path, "w", format=tarfile.PAX_FORMAT) as tar:
            for name in sorted(self.files):
                info = tarfile.TarInfo(name)
                info.size, info.mtime = len(self.files[name]), EPOCH
                tar.addfile(info, io.BytesIO(self.files[name]))


def with_packages(sbom, packages):
    document = json.loads(pathlib.Path(sbom).read_text())
    document["components"] += [
        {"type": "library", "name": name, "version": version, "purl": f"pkg:deb/debian/{name}@{version}"} for name, version in packages
    ]
    return json.dumps(document, indent=1) + "\n"


def image(layout, architecture, layers, plain, tag, user):
    """Adds the image for one architecture that runs as `user`, and returns its descriptor."""
    platform = {"architecture": architecture, "os": "linux"}
    config = {
        **platform,
        "config": {"Entrypoint": ["/usr/bin/efc"], "User": f"{user}:{user}", "Env": ["PATH=/usr/bin:/bin"], "WorkingDir": "/"},
        "rootfs": {"type": "layers", "diff_ids": plain},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": layout.blob("config.v1+json", json.dumps(config).encode()),
        "layers": layers,
        "annotations": {"org.opencontainers.image.title": "efc", "org.opencontainers.image.version": tag},
    }
    return {**layout.blob("manifest.v1+json", json.dumps(manifest).encode()), "platform": platform}


def index_of(manifests):
    return json.dumps({"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json", "manifests": manifests}).encode()


def add_layers(layout, program, tools):
    """Returns the program's architecture, its layers and their plain digests. Fills `tools` if empty."""
    content, sbom = pathlib.Path(program).read_bytes(), pathlib.Path(f"{program}.cdx.json")
    (architecture, loader), layers, plain = MACHINES[content[18]], [], []
    with tempfile.TemporaryDirectory() as temporary:
        base, ours = pathlib.Path(temporary, "base"), pathlib.Path(temporary, "ours")
        packages = unpack(base, architecture)
        tools[:] = tools or subprocess.check_output([base / "bin/busybox", "--list"], text=True).split()
        complete(base, loader, tools)
        (ours / "usr/bin").mkdir(parents=True)
        (ours / "usr/bin/efc").write_bytes(content)
        (ours / "usr/bin/efc").chmod(0o755)
        # Fluid's EFCRuntime runs /entrypoint.sh.
        (ours / "entrypoint.sh").symlink_to("usr/bin/efc")
        if sbom.exists():
            (ours / "usr/share").mkdir()
            (ours / "usr/share/efc.cdx.json").write_text(with_packages(sbom, packages))
        # The base layer comes first, so that nodes can reuse it across EFC versions.
        for root in [base, ours]:
            content = layer(root)
            plain.append("sha256:" + hashlib.sha256(content).hexdigest())
            layers.append(layout.blob("layer.v1.tar+gzip", gzip.compress(content, COMPRESSION, mtime=0)))
    return architecture, layers, plain


def main(version, output, *programs):
    layout, tools, entries = Layout(), [], []
    platforms = [add_layers(layout, program, tools) for program in programs]
    for tag, user in [(version, USER), (f"{version}-root", 0)]:
        entry = layout.blob("index.v1+json", index_of([image(layout, *one, tag, user) for one in platforms]))
        # containerd reads the full name from its own annotation. Other tools read the tag from the
        # standard annotation.
        entries.append({**entry, "annotations": {"org.opencontainers.image.ref.name": tag, "io.containerd.image.name": f"efc.io/efc:{tag}"}})
    layout.files["index.json"] = index_of(entries)
    layout.write(output)
    print(f"{output}: {os.path.getsize(output) / 1e6:.0f} MB, images efc.io/efc:{version} and {version}-root")


main(*sys.argv[1:])
