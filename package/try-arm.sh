#!/bin/bash
# Boots Debian's arm64 kernel in QEMU, and runs check.sh with the program of a Debian package.
# usage: package/try-arm.sh DEB [KERNEL_PACKAGE]    (`./run package --try` calls it)
set -euo pipefail
here=$(dirname "$0") work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
echo "== the arm64 package, in QEMU"
"$here/debs.sh" arm64 "$work/kernel" "${2:-~n^linux-image-6\.1\.0-[0-9]+-cloud-arm64-unsigned$}"
"$here/debs.sh" arm64 "$root" libc6 busybox-static >/dev/null
dpkg-deb --extract "$1" "$root"
cp "$here/check.sh" "$root/"
find "$work/kernel" -name 'fuse.ko*' -exec cp {} "$root/" \;
mkdir -p "$root"/{dev,proc,sys,run,tmp,var}
install /dev/stdin "$root/init" <<'INIT'
#!/bin/busybox sh
/bin/busybox --install -s /bin
for dir in run tmp var; do mount -t tmpfs tmpfs /$dir; done
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
[ -e /dev/fuse ] || insmod /fuse.ko*
ip link set lo up
PATH=/usr/bin:/bin /check.sh || tail -n 30 /tmp/*/state/*.log
poweroff -f
INIT
(cd "$root" && find . | cpio --quiet -o -H newc) >"$work/initrd"
timeout 900 qemu-system-aarch64 -M virt -cpu neoverse-n1 -m 2048 -nodefaults -display none -serial stdio -no-reboot \
  -kernel "$work"/kernel/boot/vmlinuz-* -initrd "$work/initrd" -append 'console=ttyAMA0 loglevel=0 panic=-1' </dev/null |
  tee "$work/log"
grep -q '^EFC works on aarch64' "$work/log"
