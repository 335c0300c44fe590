#!/bin/sh
# Build an appliance, a small system with lowsuper as init, and run it in QEMU. Run as root:
#
#   sh vagrant/appliance.sh build [FILE.ini]   Build a bootable image with a Debian kernel, Python,
#                                              lowsuper, dropbear and the daemons of FILE.ini.
#                                              Default: lowsuper/examples/appliance.ini.
#   sh vagrant/appliance.sh build --roots FILE.ini
#                                              Build it with two root disks, for A/B updates.
#   sh vagrant/appliance.sh build --arch arm64|armhf FILE.ini
#                                              Build it for ARM, from Debian's packages.
#   sh vagrant/appliance.sh run                Boot it with the console on this terminal.
#   sh vagrant/appliance.sh run COMMAND        Boot it, run COMMAND over SSH, and power off.
#   sh vagrant/appliance.sh ssh [COMMAND]      Log in to the running appliance.
#
# "build" installs missing prerequisites. The image and the persistent disk for /data are stored in
# .venv/appliance, or in the --output directory. The CPU is emulated unless you use "run --accel kvm".
# The guest cannot open outgoing connections. The host can reach its SSH server and the ports given
# with "run --port HOST:GUEST". Every subcommand accepts --help. See docs/appliance.rst.
#
# To press the power button, type Ctrl-A C on the terminal of "run", and enter system_powerdown.

set -eu

root=$(cd "$(dirname "$0")/.." && pwd -P)
venv=${LOWSUPER_VENV:-$root/.venv}
case ${1:-} in
build)
  architecture='' previous=''
  for word; do
    [ "$previous" != --arch ] || architecture=$word
    case $word in --arch=*) architecture=${word#--arch=} ;; esac
    previous=$word
  done
  case " $* " in
  *' --help '* | *' -h '*) ;;
  *) sh "$root/vagrant/provision.sh" appliance "$architecture" ;;
  esac
  ;;
run | ssh) ;;
*)
  sed -n '2,/^[^#]*$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
  ;;
esac
[ -x "$venv/bin/python" ] || {
  echo "appliance: $venv not found; run sh vagrant/appliance.sh build" >&2
  exit 1
}
exec "$venv/bin/python" "$root/vagrant/appliance/appliance.py" "$@"
