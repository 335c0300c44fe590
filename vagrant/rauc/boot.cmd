# U-Boot script: boot the first slot in BOOT_ORDER that has attempts left. See docs/rauc.rst.
#
# Debian's U-Boot for QEMU cannot save its environment and has no setexpr. On a real board, replace
# "load_state" and "save_state" with saveenv, and count with setexpr.

setenv state ${ramdisk_addr_r}
setenv load_state 'virtio read ${state} 0x1800 1 && env import -c ${state} 0x200'
setenv save_state 'env export -c -s 0x200 ${state} BOOT_ORDER BOOT_A_LEFT BOOT_B_LEFT CONFIRMED && virtio write ${state} 0x1800 1'
setenv count 'if test ${left} -ge 3; then setenv left 2; elif test ${left} -eq 2; then setenv left 1; else setenv left 0; fi'

setenv BOOT_A_LEFT 3
setenv BOOT_B_LEFT 0
run load_state
test -n "${BOOT_ORDER}" || setenv BOOT_ORDER "A B"

setenv slot
for name in ${BOOT_ORDER}; do
  if test -z "${slot}"; then
    if test ${name} = A; then
      setenv left ${BOOT_A_LEFT}
      setenv partition 1
    else
      setenv left ${BOOT_B_LEFT}
      setenv partition 2
    fi
    if test ${left} -gt 0; then
      setenv slot ${name}
    fi
  fi
done

if test -z "${slot}"; then
  echo "No slot has attempts left; starting again"
  setenv BOOT_A_LEFT 3
  setenv BOOT_B_LEFT 3
  run save_state
  reset
fi

# Count the attempt first. Every failure from here on must end in a reset.
run count
setenv BOOT_${slot}_LEFT ${left}
run save_state
echo "Booting slot ${slot}, ${left} attempts left"
setenv bootargs "console=ttyS0 quiet no_timer_check panic=1 root=/dev/nvme0n1p${partition} ro rootwait rauc.slot=${slot} init=/sbin/lowsuper-init -- --on-crash=reboot --start-timeout=120 --busybox-signals"
nvme scan
ext4load nvme 0:${partition} ${kernel_addr_r} /boot/vmlinuz && zboot ${kernel_addr_r}
reset
