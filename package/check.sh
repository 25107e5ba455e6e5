#!/bin/sh
# Checks an installed EFC with a real mount. It writes through the mount, kills the mount's process,
# and reads everything again through the cache. The system needs only a shell and basic tools.
set -eu
efc --version
top=$(mktemp -d)
mkdir "$top/source" "$top/mnt"
cd "$top"
head -c 9000001 /dev/urandom >large
efc-fuse mount "file://$top/source" mnt -o rw,cache_memory=64MiB,cache_dir=cache,data_dir=state
mkdir mnt/directory
cp large mnt/directory/new
mv mnt/directory/new mnt/large
for size in 0 1 4095 65537; do head -c $size large >mnt/directory/$size; done
cmp large source/large
exec 3<mnt/large
killed=$(grep -l '^efc-mount$' /proc/[0-9]*/comm | cut -d/ -f3)
kill -KILL "${killed:?the mount has no process}"
cmp large - <&3
exec 3<&-
efc umount mnt
efc mount "file://$top/source" mnt -o cache_memory=64MiB,cache_dir=cache,data_dir=state,workers_only
for size in 0 1 4095 65537; do head -c $size large | cmp - mnt/directory/$size; done
cmp large mnt/large
efc stats mnt | head -n 12
efc umount mnt
test -z "$(ls mnt)"
echo "EFC works on $(uname -m), Linux $(uname -r)"
