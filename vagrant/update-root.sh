#!/bin/sh
# Update a system with A/B root file systems; see lowsuper-init(8). Run as root on that system:
#
#   update-root install [--sha256 HEX] FILE
#                                Write a file system image (- for standard input) to the inactive
#                                root, read it back and verify it. The next boot tries it once.
#                                The default checksum is the first word of FILE.sha256.
#   update-root confirm NAME...  Keep the new root if the named daemons become ready within
#                                UPDATE_TIMEOUT (default: 5m) and stay ready, without a restart,
#                                for UPDATE_SETTLE seconds (default: 30). Otherwise reboot into
#                                the old root, unless that root has repeatedly failed to boot.
#   update-root status           Show the active root, the confirmed root and the update's state.

set -eu

die() {
  echo "update-root: $*" >&2
  exit 1
}

usage() {
  sed -n '2,/^$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
}

# The kernel command line has --roots=RECORD,A,B. The arguments of PID 1 name the selected root.
cmdline=" $(cat /proc/cmdline) "
roots=${cmdline#* --roots=}
used=$(tr '\0' '\n' </proc/1/cmdline | sed -n 's/^--root=//p')
if [ "$roots" = "$cmdline" ] || [ -z "$used" ]; then
  die 'this machine was not started with --roots'
fi
roots=${roots%% *}
record=${roots%%,*} a=${roots#*,} b=${roots##*,}
a=${a%,*}
other=b target=$b
[ "$used" = a ] || { other=a target=$a; }
[ ! -b "$target" ] || target=$(readlink -f "$target")

# read_sector INDEX: use dd, since "read" reads one byte at a time and there may be no newline.
read_sector() {
  dd if="$record" bs=512 skip="$1" count=1 2>/dev/null | tr -d '\0'
}

# write_record TEXT [INDEX]: write one sector, which is atomic.
write_record() {
  [ -e "$record" ] || die "boot record $record does not exist"
  printf '%-511s\n' "$1" |
    dd of="$record" bs=512 seek="${2:-0}" count=1 conv=notrunc,fsync 2>/dev/null ||
    die "cannot write the boot record $record"
}

# write_reason TEXT: say why the update has failed. A record may be too small for that.
write_reason() {
  [ -n "$(read_sector 2 | tr -d ' \n')$1" ] || return 0
  (write_record "$(printf %.500s "$1" | tr '\n' ' ')" 2) 2>/dev/null || :
}

digest() {
  sha256sum | cut -d ' ' -f 1
}

# set_checksum HEX
set_checksum() {
  expected=$(printf %s "$1" | tr -d '\r' | tr A-F a-f)
  case ${#expected}:$expected in
  *:*[!0-9a-f]*) ;;
  64:*) return ;;
  esac
  die "invalid SHA-256 checksum: '$1'"
}

# parse_install ARGUMENT...: set $file, and $expected if there is a checksum.
parse_install() {
  file='' expected=''
  while [ $# -gt 0 ]; do
    case $1 in
    --sha256)
      [ $# -gt 1 ] || usage
      shift
      set_checksum "$1"
      ;;
    --sha256=*) set_checksum "${1#*=}" ;;
    -?*) usage ;;
    *)
      [ -z "$file" ] || usage
      file=$1
      ;;
    esac
    shift
  done
  [ -n "$file" ] || usage
  [ "$file" != - ] || return 0
  if [ ! -r "$file" ] || [ -d "$file" ]; then die "cannot read $file: not a readable file"; fi
  if [ -z "$expected" ] && [ -e "$file.sha256" ]; then
    read -r word _ <"$file.sha256" || :
    set_checksum "${word:-}"
  fi
}

# Exclude concurrent installations. busybox has no flock(1), so each one creates a directory named
# after its pid and then looks for the others.
lock() {
  work=/run/update-root.$$
  trap 'rm -rf "$work"' EXIT
  trap 'exit 1' HUP INT PIPE TERM
  rm -rf "$work"
  mkdir -m 700 "$work"
  for path in /run/update-root.*; do
    pid=${path#/run/update-root.}
    case $pid in "$$" | '' | *[!0-9]*) continue ;; esac
    if grep -qs install "/proc/$pid/cmdline"; then
      die "another installation is running (pid $pid)"
    fi
    rm -rf "$path" # left by an installation that was killed
  done
}

# Verify the $size and $actual checksum of the input.
check_input() {
  [ "$size" -gt 0 ] || die "$file: the image is empty"
  [ "${expected:-$actual}" = "$actual" ] ||
    die "$file: checksum mismatch: expected $expected, found $actual"
}

# Copy standard input to the inactive root.
write_root() {
  # Cancel any pending update and clear the mark first, so a partly written root is never booted.
  write_record "$used"
  [ -z "$failures" ] || write_record '' 1
  write_reason ''
  error=$(dd of="$target" ibs=1M obs=1M conv=fsync 2>&1) || die "cannot write $target: $error"
}

# A regular file is verified first, so that a bad one leaves the inactive root intact.
install_file() {
  size=$(stat -L -c %s "$file") actual=$(digest <"$file")
  check_input
  if [ -b "$target" ] && [ "$size" -gt "$(blockdev --getsize64 "$target")" ]; then
    die "$file: the image is larger than $target"
  fi
  write_root <"$file"
}

# A stream may not fit into memory, so it is measured while it is written.
install_stream() {
  [ "$file" = - ] || exec <"$file"
  mkfifo "$work/count" "$work/hash"
  wc -c <"$work/count" >"$work/size" &
  digest <"$work/hash" >"$work/actual" &
  { tee "$work/count" "$work/hash" || : >"$work/failed"; } | write_root
  wait
  [ ! -e "$work/failed" ] || die "cannot read $file"
  size=$(cat "$work/size") actual=$(cat "$work/actual")
  check_input
}

verify_root() {
  # Read the device, not the page cache.
  [ ! -b "$target" ] || blockdev --flushbufs "$target"
  # busybox's "head -c" copies byte by byte, so use it only for the last partial block.
  written=$({
    dd bs=64k count=$((size / 65536)) 2>/dev/null
    head -c $((size % 65536))
  } <"$target" | digest)
  [ "$written" = "$actual" ] || die "$target: verification failed: the data read back differs"
}

# run_lowsuper ARGUMENT...: the result must not depend on the log, which may be on a full disk.
run_lowsuper() {
  status=0
  output=$(lowsuper "$@" 2>&1) || status=$?
  [ -z "$output" ] || printf '%s\n' "$output" || :
  return "$status"
}

# are_healthy NAME...
are_healthy() {
  settle=${UPDATE_SETTLE:-30} sum=''
  for time in "${UPDATE_TIMEOUT:-5m}" "$settle"; do
    time=$(printf %s "$time" | tr -d ' ') # "90 s30s" would be refused
    case $time in *[0-9]) time=${time}s ;; esac
    sum=$sum$time # as in 5m30s
  done
  run_lowsuper wait "$@" --stable "$settle" --timeout "$sum"
}

read_record() {
  { read -r good _ state && read -r mark; } <<END || mark=''
$(read_sector 0)
END
  read -r failed failures <<END || :
$(read_sector 1)
END
  [ "$failed $failures" = "$other 3" ] && abandoned=$other || abandoned=''
  good=${good:-a}
}

is_unconfirmed() {
  [ "$state" = tried ] && [ "$used" != "$good" ]
}

confirm_root() {
  # An earlier release's installation leaves the failures of the image that it replaces.
  [ "$failed" != "$used" ] || write_record '' 1
  if [ -n "$abandoned" ]; then
    write_record "$used"
  else
    write_record "$(printf '%s\nconfirmed %s' "$used" "$good")"
  fi
  echo "update-root: root $used confirmed" || :
}

roll_back() {
  [ -z "$abandoned" ] ||
    die "root $used is unhealthy; not rolling back: root $abandoned repeatedly failed to boot"
  echo "update-root: root $used is unhealthy; rolling back to $good" >&2 || :
  # The progress notices would crowd out the verdict, and also name daemons that became ready.
  verdict=$(printf '%s\n' "$output" | sed '/^lowsuper: waiting for /d')
  write_reason "it was unhealthy: $verdict"
  run_lowsuper reboot
}

read_record
case ${1:-} in
install)
  shift
  parse_install "$@"
  if is_unconfirmed && [ -z "$abandoned" ]; then
    die 'the active root is unconfirmed; confirm it first'
  fi
  [ -e "$target" ] || die "root device $target does not exist"
  [ -n "$expected" ] ||
    echo 'update-root: warning: no checksum; a damaged or truncated image is not detected' >&2
  lock
  if [ "$file" != - ] && [ -f "$file" ]; then install_file; else install_stream; fi
  verify_root
  write_record "$used $other new"
  echo "update-root: the next boot tries $target"
  ;;
confirm)
  shift
  is_unconfirmed || exit 0
  are_healthy "$@" && action=confirm_root || action=roll_back
  read_record # another command may have changed it during the wait
  if is_unconfirmed; then "$action"; fi
  ;;
status)
  echo "in use: $used; good: $good; the other one: ${state:-not to be tried}"
  [ "$mark" != "confirmed $other" ] || echo "root $other is confirmed, and is tried if $used fails"
  if [ -n "$abandoned" ]; then
    echo "root $abandoned repeatedly failed to boot"
  elif [ "$used" != "$good" ] && ! is_unconfirmed; then
    echo "root $good is missing or damaged"
  fi
  ;;
*) usage ;;
esac
