#!/bin/bash
# Runs a command as root in namespaces of its own, so that it leaves the host as it found it.
#
#   isolate.sh COMMAND...
#
# The command gets its own network, mounts, processes, /run and temporary directories. Its servers
# cannot be reached from outside, and all of them end with it, also after Ctrl-C.
set -euo pipefail

# Where mounts keep their state by default.
STATE_DIRS=(/var/lib/efc)

[ $# -gt 0 ] || { echo "usage: $0 COMMAND..." >&2; exit 2; }

if [ "$1" = --inside ]; then
  shift
  ip link set lo up
  # getaddrinfo finds no name on a host that has only loopback addresses.
  ip address add 10.0.0.1/32 dev lo
  mount -t tmpfs -o mode=755 tmpfs /run
  for dir in "${STATE_DIRS[@]}"; do
    mkdir -p -m 755 "$dir" "$TMPDIR/${dir//\//-}"
    mount --bind "$TMPDIR/${dir//\//-}" "$dir"
  done
  # Tests abort hung mounts through this file system.
  mountpoint -q /sys/fs/fuse/connections || mount -t fusectl fusectl /sys/fs/fuse/connections
  # This shell stays as process 1, to reap the daemons that tests leave behind.
  "$@"
  exit
fi

clean_up() {
  rm -rf --one-file-system "$scratch"
  # This removes only what is empty. A test cannot remove a cgroup whose processes are still dying.
  rmdir "${new_dirs[@]}" /sys/fs/cgroup/{,*/}efc-test-* 2>/dev/null || true
}

new_dirs=()
for dir in "${STATE_DIRS[@]}"; do
  [ -e "$dir" ] || new_dirs+=("$dir")
done
# The name is short, because the paths of Unix sockets have only 107 bytes.
scratch=$(mktemp -d "${TMPDIR:-/tmp}/efc.XXX")
trap clean_up EXIT
chmod 1777 "$scratch"
TMPDIR=$scratch unshare --net --mount --pid --fork --kill-child --mount-proc "$0" --inside "$@"
