#!/bin/bash
# Runs end-to-end tests under another Linux kernel, one at a time. See `./run test --linux-6.1`.
#
#   vm-tests.sh KERNEL_DIR EFC TEST_PROGRAM FULL_NAME...
set -euo pipefail
kernel=$1 efc=$2 tests=$3
shift 3
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The guest copies the programs into its memory, because emulated I/O is slow.
strip -o "$work/efc" "$efc"
strip -o "$work/tests" "$tests"
# Before Linux 6.6, tmpfs has no extended attributes for users. So the tests get a disk.
mkfs.ext4 -q "$work/disk" 2G >/dev/null
cat >"$work/guest" <<GUEST
set -e
modprobe -d "$kernel" -a crc32c_generic ext4 veth bridge
mkdir /var/tmp/bin
cp efc tests /var/tmp/bin
mount -o loop disk /tmp
chmod 1777 /tmp
ip address add 10.0.0.1/32 dev lo
export XDG_CACHE_HOME="${XDG_CACHE_HOME:-$HOME/.cache}" EFC_LEFT_OUT=/mnt/left-out
exec /var/tmp/bin/tests --test-threads 1 --color never --exact $*
GUEST
touch "$work/left-out"
status=0
VM_SECONDS=${VM_SECONDS:-3600} "$(dirname "$0")/vm.sh" "$kernel" "$work" bash guest || status=$?
cat "$work/left-out" >>"${EFC_LEFT_OUT:-/dev/null}"
exit $status
