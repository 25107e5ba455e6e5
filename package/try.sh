#!/bin/bash
# Installs each package on a minimal Debian 12, runs check.sh there, and removes the package.
# usage: package/try.sh TARBALL DEB RPM    (as root; `./run package --try` calls it)
set -euo pipefail
[ "$(id -u)" = 0 ] || { echo "try.sh: debootstrap and chroot need root" >&2; exit 1; }
root=$(mktemp -d)
trap 'rm -rf --one-file-system "$root" "$root.log"' EXIT
echo "== creating a minimal Debian system"
debootstrap --variant=minbase bookworm "$root" >"$root.log" || { tail "$root.log" >&2; exit 1; }
cp "$(dirname "$0")/check.sh" "$root/opt/"

# Nothing that the command starts or mounts outlives these namespaces.
inside() {
  timeout 120 unshare --mount --pid --fork --kill-child sh -ec \
    'mount --bind "$0" "$0"; mount --bind /dev "$0/dev"; mount -t proc proc "$0/proc"; exec chroot "$0" sh -ec "$1"' "$root" "$1"
}

echo "== the tarball"
tar -C "$root/opt" -xzf "$1"
inside '/opt/efc-*/install.sh --prefix /usr; /opt/check.sh; /opt/efc-*/install.sh --prefix /usr --uninstall; ! command -v efc'
echo "== the Debian package"
cp "$2" "$root/opt/efc.deb"
inside 'dpkg --install /opt/efc.deb; /opt/check.sh; dpkg --purge efc; ! command -v efc'
echo "== the RPM"
# Debian's C library is not in the database of RPM.
rpm --root "$root" --install --nodeps --force-debian "$3"
inside /opt/check.sh
rpm --root "$root" --erase --force-debian efc
inside '! command -v efc'
