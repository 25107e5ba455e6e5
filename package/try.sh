#!/bin/bash
# Tests a packaged EFC on a minimal Debian 12 by mounting, reading and unmounting a directory.
# usage: package/try.sh TARBALL    (as root; `./run package --try` calls it)
set -euo pipefail
tarball=$(realpath "$1")
[ "$(id -u)" = 0 ] || { echo "try.sh: debootstrap and chroot need root" >&2; exit 1; }
command -v debootstrap >/dev/null || DEBIAN_FRONTEND=noninteractive apt-get -qq install -y debootstrap >/dev/null

root=$(mktemp -d)
clean_up() {
  timeout 20 umount -l "$root/mnt" 2>/dev/null || true
  umount -l "$root/dev" "$root/proc" 2>/dev/null || true
  rm -rf --one-file-system "$root"
}
trap clean_up EXIT
echo "== creating a minimal Debian system"
debootstrap --variant=minbase bookworm "$root" >"$root.log" || { tail "$root.log" >&2; exit 1; }
rm -f "$root.log"
mount --bind /dev "$root/dev"
mount -t proc proc "$root/proc"
tar -C "$root/opt" -xzf "$tarball"
echo "== installing EFC, then mounting, reading and unmounting"
timeout 120 chroot "$root" /bin/sh -eu <<'INSIDE'
/opt/efc-*/install.sh --prefix /usr
mkdir /source
echo "read through EFC" >/source/file
efc-fuse mount file:///source /mnt
test "$(cat /mnt/file)" = "read through EFC"
efc stats /mnt | head -n 3
efc-fuse umount /mnt
test -z "$(ls /mnt)"
INSIDE
echo "== the package works on a minimal Debian system"
