#!/bin/sh
# Build and run the RAUC example in the current directory. Run as root; see docs/rauc.rst.
#
#   example.sh build VERSION PROGRAM [OPTION...]
#                              Build VERSION/root with PROGRAM as the application. The options are
#                              those of "appliance.sh build". The image trusts cert.pem.
#   example.sh bundle VERSION  Sign VERSION/root with key.pem, and write VERSION.raucb.
#   example.sh disks VERSION   Create the disks of a new device, with VERSION in slot A.
#   example.sh run PORT        Boot the device, with its SSH server at 127.0.0.1:PORT.
#   example.sh ssh PORT COMMAND

# shellcheck disable=SC2317  # the functions are called by name
set -eu

here=$(cd "$(dirname "$0")" && pwd -P)
venv=${LOWSUPER_VENV:-$here/../../.venv}

build() {
  version=$1 program=$2
  shift 2
  [ -e ssh.key ] || dropbearkey -t ed25519 -f ssh.key >/dev/null
  mkdir -p "$version"
  cp ssh.key "$version/key"
  echo "$version" >"$version/release"
  for file in etc/fw_env.config etc/rauc/system.conf etc/rauc/dbus.conf usr/sbin/confirm-slot; do
    set -- --add "$here/files/$file:/$file" "$@"
  done
  for kernel in "${LOWSUPER_VM_KERNEL:-$venv/vm}"/boot/vmlinuz-*; do :; done
  "$venv/bin/python" "$here/../appliance/appliance.py" build --roots --output "$version" \
    --add "$kernel:/boot/vmlinuz" --add "$version/release:/etc/release" \
    --add cert.pem:/etc/rauc/keyring.pem --add "$program:/usr/bin/sensor" \
    --add /usr/bin/fw_printenv --add /usr/bin/fw_setenv "$@" "$here/init.ini"
}

bundle() {
  rm -rf "$1/bundle" "$1.raucb"
  mkdir "$1/bundle"
  cp "$1/root" "$1/bundle/root.ext4"
  cat >"$1/bundle/manifest.raucm" <<END
[update]
compatible=lowsuper-example
version=$1

[bundle]
format=verity

[image.rootfs]
filename=root.ext4
END
  rauc bundle --cert=cert.pem --key=key.pem "$1/bundle" "$1.raucb"
  rm -r "$1/bundle"
}

# The boot disk has the U-Boot script and the boot state. The storage has both slots and /data.
disks() {
  rm -rf boot.disk storage.disk "${1:?}/boot"
  mkdir "$1/boot"
  mkimage -A x86 -T script -C none -d "$here/boot.cmd" "$1/boot/boot.scr" >/dev/null
  truncate -s 4M boot.disk
  printf '%s\n' '1M,2M,L,*' '3M,1M' | sfdisk --quiet boot.disk
  mke2fs -q -t ext2 -d "$1/boot" -E offset=$((1 << 20)) boot.disk 2M
  truncate -s 769M storage.disk
  printf '%s\n' '1M,256M' '257M,256M' '513M,256M' | sfdisk --quiet storage.disk
  dd if="$1/root" of=storage.disk bs=1M seek=1 conv=notrunc status=none
  mke2fs -q -t ext4 -E offset=$((513 << 20)) storage.disk 256M
}

# -icount ties the guest's time to its instructions, so that a busy host causes no timeouts.
run() {
  exec qemu-system-x86_64 -nodefaults -display none -serial mon:stdio -cpu max -m 512 \
    -icount shift=1 -bios /usr/lib/u-boot/qemu-x86/u-boot.rom \
    -drive file=boot.disk,format=raw,if=virtio \
    -drive file=storage.disk,format=raw,if=none,id=storage -device nvme,drive=storage,serial=1 \
    -netdev "user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:$1-:22" \
    -device virtio-net-pci,netdev=net,romfile= -device i6300esb
}

# The host key changes at every boot, so it is not checked.
ssh() {
  exec dbclient -y -y -i ssh.key -p "$1" root@127.0.0.1 "$2"
}

case ${1:-}:$# in
build:[12]) ;;
build:* | bundle:2 | disks:2 | run:2 | ssh:3)
  "$@"
  exit
  ;;
esac
sed -n '2,/^$/s/^# \{0,1\}//p' "$0" >&2
exit 2
