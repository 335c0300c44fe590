# Which tests are possible on this host. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

# has_capability NUMBER: see capabilities(7).
has_capability() {
  [ $((0x$(sed -n 's/^CapEff:[[:space:]]*//p' /proc/self/status) >> $1 & 1)) -eq 1 ]
}

has_writable_cgroup() {
  hierarchy=$(awk '$3 == "cgroup2" {print $2; exit}' /proc/self/mounts)
  [ -n "$hierarchy" ] && [ -w "$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)" ]
}

# Print what the host lacks of that which tests running as root take for granted, one per line.
list_missing_privileges() {
  if ! is_root; then
    echo "root (this is user $(id -u))"
    return
  fi
  # Such a host may have BusyBox's unshare, which would fail for lack of an option.
  if ! command -v apt-get >/dev/null; then
    echo 'apt-get, to create a Debian root'
    return
  fi
  unshare --mount --pid --uts --ipc --net --cgroup --fork --mount-proc true 2>/dev/null ||
    echo 'permission to create namespaces and mounts'
  unshare --user true 2>/dev/null || echo 'user namespaces'
  for capability in NET_ADMIN=12 SYS_CHROOT=18 SYS_PTRACE=19 MKNOD=27; do
    has_capability "${capability#*=}" || echo "CAP_${capability%=*}"
  done
  has_writable_cgroup || echo 'a writable cgroup v2 hierarchy'
}

# Print the groups of tests that the privileges and devices of this host rule out, one per line.
list_omissions() {
  privileges=$(list_missing_privileges | sed '$!s/$/,/' | paste -sd ' ')
  if [ -n "$privileges" ]; then
    echo "the tests that need root or cgroups; missing: $privileges"
    return
  fi
  for device in /dev/fuse /dev/net/tun; do
    # A container can have the device file without permission to open it.
    (: <"$device") 2>/dev/null || echo "the tests that need $device, which cannot be opened"
  done
}

# report_omissions TEXT...: each line of the texts is an omission.
report_omissions() {
  lines=$(printf '%s\n' "$@" | sed '/^$/d; s/^/  - /')
  [ -z "$lines" ] || inform "left out:
$lines"
}
