#!/bin/sh
# Replace systemd with lowsuper as the init of a Debian system, from the next boot on. Run as root.
# The disk, SSH server and users are kept. To undo:
#   rm /sbin/init; dpkg-divert --rename --remove /sbin/init

set -eu

# Without udev, drivers must be loaded explicitly and interfaces keep their kernel names.
cat >/etc/lowsuper/init.ini <<INI
[machine]
modules = $(awk '{printf "%s ", $1}' /proc/modules)
mount = /dev/root:/:ext4:rw
link = eth0,dhcp

[uwsgi]
exec-as-root = install -d /run/sshd

[daemon:ssh]
command = /usr/sbin/sshd -D -e

[daemon:console]
command = busybox getty 115200 ttyS0 vt100
tty = ttyS0
INI
install -d /run/lowsuper  # normally created at boot
lowsuper check /etc/lowsuper/init.ini
[ "$(readlink /sbin/init)" = /sbin/lowsuper-init ] || {
  dpkg-divert --quiet --local --rename --divert /sbin/init.systemd /sbin/init
  ln -s /sbin/lowsuper-init /sbin/init
}
# Vagrant runs shutdown(8) to halt a machine.
printf '#!/bin/sh\nexec lowsuper poweroff\n' >/usr/local/sbin/shutdown
chmod 755 /usr/local/sbin/shutdown
