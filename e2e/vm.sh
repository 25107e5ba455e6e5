#!/bin/bash
# Runs a command as root under another Linux kernel, in QEMU without KVM and without a network.
#
#   vm.sh KERNEL_DIR WORK_DIR COMMAND...
#
# KERNEL_DIR is an unpacked Debian kernel, such as ~/.cache/efc/tools/kernel after `./run setup`.
# The guest sees this machine's files read-only, and has its own /tmp, /run, /var/tmp and /var/lib.
# WORK_DIR appears as /mnt, is writable, and is the current directory. The exit status is that of
# the command, or 125 if the guest did not finish within VM_SECONDS (1800).
#
# With VM_ICOUNT, a busy guest's clock counts instructions. No lease then depends on the host's speed,
# but work that lasts for a given time takes longer.
set -euo pipefail
kernel=$(realpath "$1") work=$(realpath "$2")
shift 2
version=$(ls "$kernel/lib/modules")
boot=$(mktemp -d -p "$work")
trap 'rm -rf "$boot"' EXIT

mkdir -p "$boot"/root/{bin,host,modules}
cp /bin/busybox "$boot/root/bin/"
/sbin/modprobe -d "$kernel" -S "$version" --show-depends -a virtio_pci 9pnet_virtio 9p fuse loop erofs |
  awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
  while read -r order module; do cp "$module" "$boot/root/modules/$order.ko"; done
echo "cd /mnt; ${*@Q}; echo \$? >/mnt/${boot##*/}/status" >"$boot/command"
cat >"$boot/root/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in /modules/*; do insmod \$module; done
ip link set lo up
mount -t 9p -o ro,trans=virtio,msize=512000,cache=loose host /host
mount -t 9p -o trans=virtio,msize=512000 work /host/mnt
mount -t proc proc /host/proc
mount -t sysfs sys /host/sys
mount -t fusectl fusectl /host/sys/fs/fuse/connections
mount -t devtmpfs dev /host/dev
mkdir /host/dev/shm
ln -s /proc/self/fd /host/dev/fd
for dir in tmp run var/tmp var/lib dev/shm; do mount -t tmpfs tmpfs /host/\$dir; done
export HOME=/tmp PATH=/usr/sbin:/usr/bin:/sbin:/bin
exec /bin/busybox switch_root /host /bin/bash -c 'bash /mnt/${boot##*/}/command; echo o >/proc/sysrq-trigger; while :; do :; done'
INIT
chmod +x "$boot/root/init"
(cd "$boot/root" && find . | cpio --quiet -o -H newc) >"$boot/initrd"

timeout "${VM_SECONDS:-1800}" qemu-system-x86_64 -accel tcg ${VM_ICOUNT:+-icount shift=0} -cpu max -m 2048 -nodefaults -display none \
  -serial stdio -no-reboot -kernel "$kernel/boot/vmlinuz-$version" -initrd "$boot/initrd" \
  -append 'console=ttyS0 loglevel=0 panic=-1 mitigations=off' \
  -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
  -virtfs "local,path=$work,mount_tag=work,security_model=none" </dev/null | sed -u 's,\r$,,' || true
exit "$(cat "$boot/status" 2>/dev/null || echo 125)"
