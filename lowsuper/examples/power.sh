#!/bin/sh
# The commands shutdown, halt, poweroff and reboot for a system whose PID 1 is lowsuper-init.
# Install it under these names:
#
#   lowsuper example power.sh >power.sh
#   for name in shutdown halt poweroff reboot; do install power.sh /usr/local/sbin/$name; done
#
# Do not write to the files in /sbin, which may be links to systemctl. For programs that use those
# paths, see dpkg-divert in the guide "Your own appliance image".
#
# The shutdown is always immediate and orderly, even with -f.

name=${0##*/}

refuse() {
  printf '%s: %s; use shutdown -h now, shutdown -r now, halt, poweroff or reboot\n' "$name" "$1" >&2
  exit 2
}

case $name in
shutdown) action=poweroff when= ;;
halt | poweroff | reboot) action=$name when=now ;;
*) refuse 'installed under an unknown name' ;;
esac

# An unknown option may ask for something other than a shutdown, as -c, -k and -w do.
for word; do
  case $name:$word in
  *:--reboot | shutdown:-r) action=reboot ;;
  *:--halt | shutdown:-H | shutdown:-hH) action=halt ;;
  *:--poweroff | shutdown:-P | shutdown:-hP) action=poweroff ;;
  *:--no-wall | shutdown:-h) ;;
  shutdown:now | shutdown:0 | shutdown:+0) when=now ;;
  shutdown:-*) refuse "unsupported option $word" ;;
  *:--force | *:--no-sync | *:--no-wtmp) ;;
  *:-*[!dfhinp]*) refuse "unsupported option $word" ;;
  halt:-*p*) action=poweroff ;;
  *) [ "$when" ] || refuse "unsupported time $word" ;; # a message, or an option such as -f
  esac
done
[ "$when" ] || refuse 'missing time'

PATH=$PATH:/usr/local/bin # not in the PATH of cron
exec lowsuper "$action"
