#!/bin/bash
# Unpacks Debian packages of any architecture, and prints the name and version of each. It keeps
# its own package lists, so it needs no root and changes nothing about this machine's packages.
# usage: package/debs.sh ARCHITECTURE DIR PACKAGE...    (a package may be a pattern such as ~n^a.*)
set -euo pipefail
architecture=$1 target=$2
shift 2
state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
mkdir -p "$state"/{lists/partial,debs} "$target"
options=(-qq -o APT::Architecture="$architecture" -o APT::Architectures="$architecture" -o Acquire::Retries=3
  -o Dir::State::Lists="$state/lists" -o Dir::State::status=/dev/null -o Dir::Cache="$state" -o APT::Sandbox::User="$(id -un)")
apt-get "${options[@]}" update >&2
packages=()
for package; do
  [[ $package != '~'* ]] || package=$(apt-cache "${options[@]}" show "$package" | sed -n 's/^Package: //p' | sort -V | tail -n 1)
  packages+=("$package")
done
(cd "$state/debs" && apt-get "${options[@]}" download "${packages[@]}" >&2)
for deb in "$state"/debs/*.deb; do
  dpkg-deb --extract "$deb" "$target"
  dpkg-deb --show --showformat='${Package} ${Version}\n' "$deb"
done
