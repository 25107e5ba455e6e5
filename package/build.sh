#!/bin/bash
# Implements `./run package`, which builds the release files for these architectures in dist/.
# usage: [TRY=1] [IMAGE=1] package/build.sh MACHINE...    (x86_64 or aarch64, this machine's first)
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The newest glibc version that the program may require, so that it runs on RHEL 9 and Ubuntu 22.04.
GLIBC_MAX=2.34
SUMMARY="Mounts buckets and NFS exports through a cache that the nodes of a cluster share."
START_FLUSH='[ ! -d /run/systemd/system ] || { systemctl daemon-reload && systemctl start efc-flush.service; } || true'
declare -A DEBIAN=([x86_64]=amd64 [aarch64]=arm64)

say() { printf '== %s\n' "$*"; }
die() { printf 'package: %s\n' "$*" >&2; exit 1; }

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
# Use the commit's timestamp, so that two builds of one commit are identical.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# archive DIR NAME prints a reproducible tarball of DIR/NAME.
archive() {
  tar -C "$1" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$2" | gzip -9n
}

# Builds $program, without its debug symbols.
compile() {
  local built=$CARGO_TARGET_DIR/release/efc target=$machine-unknown-linux-gnu
  if [ "$machine" = "$(uname -m)" ]; then
    cargo build --locked --release -p efc -q
  else
    local libraries=$CARGO_TARGET_DIR/libraries-$machine linker=${target^^} more=()
    package/debs.sh "${DEBIAN[$machine]}" "$libraries" librocksdb-dev libsnappy-dev liblz4-dev libbz2-dev zlib1g-dev libzstd-dev >/dev/null
    # Without rustup's build of the standard library for the target, cargo builds it from source.
    [ ! "${RUST_SOURCE:-}" ] || more=(RUSTC_BOOTSTRAP=1 CARGO_UNSTABLE_BUILD_STD=std "__CARGO_TESTS_ONLY_SRC_ROOT=$RUST_SOURCE")
    env "CARGO_TARGET_${linker//-/_}_LINKER=$machine-linux-gnu-gcc" "ROCKSDB_LIB_DIR=$libraries/usr/lib/$machine-linux-gnu" \
      "${more[@]}" cargo build --locked --release -p efc -q --target "$target"
    built=$CARGO_TARGET_DIR/$target/release/efc
  fi
  mkdir -p "${program%/*}"
  "$machine-linux-gnu-objcopy" --only-keep-debug --compress-debug-sections "$built" "dist/$name.debug"
  "$machine-linux-gnu-objcopy" --strip-all --add-gnu-debuglink="dist/$name.debug" "$built" "$program"
}

check_portability() {
  local others newest size
  others=$(readelf -d "$program" | grep NEEDED | grep -vE 'lib(c|m|dl|rt|pthread)\.so|ld-linux' || true)
  [ -z "$others" ] || die "the program needs libraries other than glibc: $others"
  newest=$(readelf -W --dyn-syms "$program" | grep -oE 'GLIBC_[0-9.]+' | sort -uV | tail -n 1)
  [ "$(printf '%s\n' "GLIBC_$GLIBC_MAX" "$newest" | sort -V | tail -n 1)" = "GLIBC_$GLIBC_MAX" ] ||
    die "the program needs $(readelf -W --dyn-syms "$program" | grep -oE "\w+@$newest" | tr '\n' ' ')"
  size=$(($(stat -c %s "$program") / 1000000))
  say "the program is $size MB and needs $newest"
}

write_manuals() {
  mkdir -p "$work"/share/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
  "$program" man "$work/share/man/man1"
  "$program" completion bash >"$work/share/bash-completion/completions/efc"
  "$program" completion zsh >"$work/share/zsh/site-functions/_efc"
  "$program" completion fish >"$work/share/fish/vendor_completions.d/efc.fish"
}

build_tarball() {
  mkdir "$work/$name/systemd"
  cp package/*.service package/*.default "$work/$name/systemd/"
  cp -R "$work/share" package/install.sh README.md CHANGELOG.md LICENSE "$work/$name/"
  archive "$work" "$name" >"dist/$name.tar.gz"
}

# lay_out ROOT UNITS fills ROOT with the installed files. UNITS is systemd's directory in it.
lay_out() {
  mkdir -p "$1"/{usr/bin,usr/sbin,"$2"/multi-user.target.wants,etc/default,usr/share/doc/efc}
  cp "$program" "$1/usr/bin/"
  for link in efc-fuse efc-master efc-worker; do ln -s efc "$1/usr/bin/$link"; done
  ln -s ../bin/efc "$1/usr/sbin/mount.efc"
  cp -R "$work/share" "$1/usr/"
  gzip -9n "$1"/usr/share/man/man1/*
  cp package/*.service "$1/$2/"
  for unit in efc-master efc-worker; do cp "package/$unit.default" "$1/etc/default/$unit"; done
  ln -s ../efc-flush.service "$1/$2/multi-user.target.wants/"
  cp LICENSE "$1/usr/share/doc/efc/copyright"
}

build_deb() {
  local root=$work/deb-$machine
  lay_out "$root" lib/systemd/system
  mkdir "$root/DEBIAN"
  printf '/etc/default/%s\n' efc-master efc-worker >"$root/DEBIAN/conffiles"
  cat >"$root/DEBIAN/control" <<CONTROL
Package: efc
Version: $version
Architecture: ${DEBIAN[$machine]}
Maintainer: EFC developers <efc@localhost>
Depends: libc6 (>= $GLIBC_MAX)
Recommends: fuse3
Installed-Size: $(du -sk "$root" | cut -f1)
Section: admin
Priority: optional
Description: Elastic File Client
 $SUMMARY
CONTROL
  printf '#!/bin/sh\n[ "$1" = configure ] || exit 0\n%s\n' "$START_FLUSH" | install /dev/stdin "$root/DEBIAN/postinst"
  find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
  dpkg-deb --root-owner-group -Zxz --build "$root" "dist/efc_${version}_${DEBIAN[$machine]}.deb" >/dev/null
}

build_rpm() {
  local root=$work/rpm-$machine
  lay_out "$root" usr/lib/systemd/system
  cat >"$work/efc.spec" <<SPEC
%global __os_install_post %{nil}
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _binary_payload w6.xzdio
Name: efc
Version: ${version/-/\~}
Release: 1
Summary: Elastic File Client
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= $GLIBC_MAX
Recommends: fuse3
%description
$SUMMARY
%post
$START_FLUSH
%files
%config(noreplace) /etc/default/*
%dir /usr/share/doc/efc
$(cd "$root" && find usr ! -type d -printf '/%p\n' | sort)
SPEC
  rpmbuild -bb --quiet --target "$machine" --buildroot "$root" --define "_topdir $work/rpm" --define "_dbpath $work/rpm/db" \
    "$work/efc.spec" >/dev/null
  mv "$work/rpm/RPMS/$machine"/*.rpm dist/
}

rm -rf dist
mkdir dist
programs=()
for machine; do
  name=efc-$version-linux-$machine
  program=$work/$name/bin/efc
  say "building the release for $machine"
  compile
  check_portability
  [ -d "$work/share" ] || write_manuals
  say "building the tarball, the Debian package, the RPM and the bill of materials"
  build_tarball
  build_deb
  build_rpm
  cargo metadata --locked --format-version 1 --filter-platform "$machine-unknown-linux-gnu" |
    python3 package/sbom.py "$version" | tee "$program.cdx.json" >"dist/$name.cdx.json"
  programs+=("$program")
done
cp -R k8s/chart "$work/efc"
archive "$work" efc >"dist/efc-$version-chart.tgz"
"$EFC_VENV/bin/python" -m pip wheel -q --disable-pip-version-check --no-deps --wheel-dir dist ./python
chmod a+r dist/*.whl # The build leaves it readable only for its owner.
if [ "${IMAGE:-}" ]; then
  say "building the container image"
  python3 k8s/image/build.py "$version" "dist/efc-$version-image.tar" "${programs[@]}"
fi
(cd dist && sha256sum -- * >SHA256SUMS)

if [ "${TRY:-}" ]; then
  package/try.sh dist/efc-*-"$1".tar.gz dist/*_"${DEBIAN[$1]}".deb dist/*."$1".rpm
  [ "${2:-}" != aarch64 ] || package/try-arm.sh dist/*_arm64.deb
fi
say "dist/ is ready"
ls -l dist
