#!/bin/sh
# Update a system with A/B root file systems; see lowsuper-init(8). Run as root on that system:
#
#   update-root install FILE     Write a file system image (- for standard input) to the inactive
#                                root. The next boot tries it once.
#   update-root confirm NAME...  Keep the new root if the named daemons become ready within
#                                UPDATE_TIMEOUT (default: 5m) and are still ready UPDATE_SETTLE
#                                seconds later (default: 30). Otherwise reboot into the old root.
#   update-root status           Show the active root, the confirmed root and the update's state.

set -eu

# The kernel command line has --roots=RECORD,A,B. The arguments of PID 1 name the selected root.
cmdline=" $(cat /proc/cmdline) "
roots=${cmdline#* --roots=}
used=$(tr '\0' '\n' </proc/1/cmdline | sed -n 's/^--root=//p')
if [ "$roots" = "$cmdline" ] || [ -z "$used" ]; then
  echo 'update-root: this machine was not started with --roots' >&2
  exit 1
fi
roots=${roots%% *}
record=${roots%%,*} a=${roots#*,} b=${roots##*,}
a=${a%,*}
other=b target=$b
[ "$used" = a ] || { other=a target=$a; }

# write_record TEXT: the record is one sector, so the write is atomic.
write_record() {
  printf '%-511s\n' "$1" | dd of="$record" bs=512 count=1 conv=notrunc,fsync 2>/dev/null
}

# are_healthy NAME...
are_healthy() {
  lowsuper wait "$@" --ready --timeout "${UPDATE_TIMEOUT:-5m}" &&
    sleep "${UPDATE_SETTLE:-30}" && lowsuper is-ready "$@"
}

# Use dd: "read" reads one byte at a time, and an empty record has no newline.
read -r good _ state <<END || :
$(dd if="$record" bs=512 count=1 2>/dev/null | tr -d '\0')
END
good=${good:-a}
case ${1:-} in
install)
  if [ "$state" = tried ] && [ "$used" != "$good" ]; then
    echo 'update-root: the active root is unconfirmed; confirm it first' >&2
    exit 1
  fi
  # Cancel any pending update first, so that a partly written root is never booted.
  write_record "$used"
  cat "$2" | dd of="$target" bs=1M conv=fsync 2>/dev/null
  write_record "$used $other new"
  echo "update-root: the next boot tries $target"
  ;;
confirm)
  shift
  if [ "$state" != tried ] || [ "$used" = "$good" ]; then
    exit 0
  fi
  if are_healthy "$@"; then
    write_record "$used"
    echo "update-root: root $used confirmed"
  else
    echo "update-root: root $used is unhealthy; rolling back to $good" >&2
    lowsuper reboot
  fi
  ;;
status)
  echo "in use: $used; good: $good; the other one: ${state:-not to be tried}"
  ;;
*)
  sed -n '2,/^$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
  ;;
esac
