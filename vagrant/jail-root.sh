#!/bin/sh
# Create /ns/001, the root of the example dropbear-jail, from this host's Dropbear, shell and a few
# tools. Nothing else is written or installed. Run as root:
#
#   sh vagrant/jail-root.sh

set -eu
umask 022
jail=/ns/001

die() {
  printf 'jail-root: %s\n' "$*" >&2
  exit 1
}

[ "$(id -u)" = 0 ] || die 'run this script as root'
[ -x /usr/sbin/dropbear ] || die 'dropbear not found: apt-get install dropbear-bin'
[ ! -e "$jail" ] || die "$jail already exists; use it, or remove it first"
for name in dev/pts etc/dropbear proc root/.ssh tmp var/run; do install -d "$jail/$name"; done
for name in usr/sbin/dropbear usr/bin/id bin/cat bin/chown bin/hostname bin/ls bin/ps bin/sh; do
  [ -e "/$name" ] || continue
  for file in "/$name" $(ldd "/$name" | grep -o '/[^ ]*'); do install -D "$file" "$jail$file"; done
done
mknod -m 666 "$jail/dev/null" c 1 3
mknod -m 666 "$jail/dev/urandom" c 1 9
mknod -m 666 "$jail/dev/tty" c 5 0
mknod -m 666 "$jail/dev/ptmx" c 5 2
printf '%s\n' root:x:0:0::/root:/bin/sh www-data:x:33:33::/:/bin/sh >"$jail/etc/passwd"
printf '%s\n' root:x:0: www-data:x:33: >"$jail/etc/group"
echo /bin/sh >"$jail/etc/shells"
dropbearkey -t ed25519 -f "$jail/etc/dropbear/dropbear_ed25519_host_key" >/dev/null
: >"$jail/root/.ssh/authorized_keys"
chmod -R go= "$jail/root"
