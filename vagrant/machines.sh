#!/bin/sh
# Test lowsuper in temporary Debian 12 virtual machines. Run as root:
#
#   sh vagrant/machines.sh test [PYTEST-ARGUMENT...]   Test in QEMU with Linux 6.12 and 6.1.
#                                                      TEST_KERNEL selects one of them.
#   sh vagrant/machines.sh server [SUITE...]           Test the systemd unit and docs/server.rst.
#                                                      Default: bookworm and trixie.
#   sh vagrant/machines.sh vagrant [MACHINE...]        Test the machines of the Vagrantfile.
#                                                      Default: all, a few at a time, and "project".
#   sh vagrant/machines.sh vagrant project             Test the template in vagrant/project.
#   sh vagrant/machines.sh box [EXAMPLE...]            Only build the Vagrant box for libvirt, with
#                                                      the programs of these examples. Default: all.
#
# Logs are saved in vagrant/logs. Emulation is slow, so "provision.sh test" runs a subset of these
# tests in a container instead. "vagrant" requires the packages vagrant-libvirt and
# libvirt-daemon-system, and starts a private libvirtd in separate namespaces.

set -eu

root=$(cd "$(dirname "$0")/.." && pwd -P)
venv=${LOWSUPER_VENV:-$root/.venv}
logs=$root/vagrant/logs
box=$venv/lowsuper.box
old_kernel=$venv/vm-6.1
# libpam-systemd closes SSH sessions before a reboot takes the network down; otherwise Vagrant would
# wait forever.
box_packages='dbus libpam-systemd rsync'
box_examples=
failed=0

die() {
  printf 'machines: %s\n' "$*" >&2
  exit 1
}

# run_tests NAME PYTEST-ARGUMENT...: the logs are saved in $logs/NAME.
run_tests() {
  log_directory=$logs/$1
  shift
  LOWSUPER_TIER=vm "$venv/bin/python" -m pytest --basetemp "$log_directory" --verbose \
    --durations 20 "$@" || failed=1
  # Delete the disk images, which are large and reproducible.
  find "$log_directory" -type f -size +4M -delete
}

# Print the packages that the Vagrantfile installs. The box contains them, so it needs no network.
list_provisioned_packages() (
  wheels=
  . "$root/vagrant/provision/common.sh"
  . "$root/vagrant/provision/packages.sh"
  for name in ${box_examples:-$default_examples appliance}; do
    list_example_packages "$name" 2>/dev/null
  done
)

# build_box [WHEELS]
build_box() {
  work=$(mktemp -d "$venv/box.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  # shellcheck disable=SC2046,SC2086
  LOWSUPER_WHEELS=${1:-} \
    sh "$root/vagrant/machines/disk.sh" "$work" $box_packages $(list_provisioned_packages)
  PYTHONPATH=$root/vagrant/appliance \
    "$venv/bin/python" "$root/vagrant/machines/box.py" "$work" "$box"
  rm -rf "$work"
  trap - EXIT
}

# Run this script again in new namespaces, so that the networks, firewall rules and files of libvirtd
# are private and disappear on exit.
enter_namespaces() {
  [ -z "${LOWSUPER_STATE:-}" ] || return 0
  for program in vagrant libvirtd virtlogd virsh dnsmasq rsync qemu-img; do
    command -v "$program" >/dev/null || die "$program not found: apt-get install" \
      'vagrant-libvirt libvirt-daemon-system libvirt-clients dnsmasq-base rsync qemu-utils'
  done
  LOWSUPER_STATE=$(mktemp -d "$venv/vagrant.XXXXXX")
  export LOWSUPER_STATE
  trap 'rm -rf "$LOWSUPER_STATE"' EXIT
  status=0
  unshare --net --mount --pid --fork --kill-child --mount-proc sh "$0" vagrant "$@" || status=$?
  exit "$status"
}

start_libvirtd() {
  for name in etc/libvirt var/lib/libvirt var/cache/libvirt; do
    mkdir -p "$LOWSUPER_STATE/$name"
    [ "$name" != etc/libvirt ] || cp -a "/$name/." "$LOWSUPER_STATE/$name/"
    mount --bind "$LOWSUPER_STATE/$name" "/$name"
  done
  mkdir -p /var/lib/libvirt/images /run/libvirt
  mount -t tmpfs tmpfs /run/libvirt
  ip link set lo up
  printf '%s\n' 'user = "root"' 'group = "root"' 'security_driver = "none"' 'namespaces = []' \
    'cgroup_controllers = []' 'stdio_handler = "file"' >/etc/libvirt/qemu.conf
  printf '%s\n' 'auth_unix_rw = "none"' >/etc/libvirt/libvirtd.conf
  virtlogd --daemon --pid-file /run/libvirt/virtlogd.pid
  libvirtd --daemon --pid-file /run/libvirt/libvirtd.pid
  export LIBVIRT_DEFAULT_URI=qemu:///system
  tries=100
  until virsh version >/dev/null 2>&1; do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || die 'timed out waiting for libvirtd'
    sleep 0.2
  done
}

# test_machines NAME...: start the machines, run the tests that apply to them, and destroy them.
test_machines() {
  config=$LOWSUPER_STATE/ssh-config
  vagrant --no-tty up --no-parallel "$@" || failed=1
  vagrant ssh-config "$@" >"$config" || failed=1
  LOWSUPER_MACHINES=$config run_tests "vagrant-$1" "$root/tests/vm/test_service.py" \
    "$root/tests/vm/test_vagrant.py"
  for name; do
    vagrant ssh "$name" -c 'sudo journalctl --no-pager' >"$logs/vagrant-$1/$name" || failed=1
  done
  vagrant destroy --force "$@" || failed=1
}

# These tests start and destroy their own machine.
test_project() {
  run_tests vagrant-project "$root/tests/vm/test_project.py"
}

test_with_vagrant() {
  start_libvirtd
  # Debian's Vagrant names its temporary directory after its PID, which a concurrent run in another
  # PID namespace can also have. The path must be short enough for SSH control sockets.
  export TMPDIR=/run/libvirt/tmp
  mkdir -m 1777 "$TMPDIR"
  export VAGRANT_HOME="$LOWSUPER_STATE/home" VAGRANT_CWD="$root/vagrant" LOWSUPER_BOX=lowsuper
  export VAGRANT_DOTFILE_PATH="$LOWSUPER_STATE/machines" VAGRANT_DEFAULT_PROVIDER=libvirt
  export VAGRANT_CHECKPOINT_DISABLE=1 VAGRANT_NO_COLOR=1
  vagrant --no-tty box add --name lowsuper "$box"
  if [ "$*" = project ]; then
    test_project
  elif [ $# -gt 0 ]; then
    test_machines "$@"
  else
    test_machines lowsuper
    test_machines node1 node2 node3
    test_machines appliance
    test_project
  fi
}

command=${1:-}
[ $# -eq 0 ] || shift
case $command in
test | server | vagrant) ;;
box)
  for name; do
    [ -f "$root/lowsuper/examples/$name.ini" ] ||
      die "unknown example $name; use the name of a file in $root/lowsuper/examples, without .ini"
  done
  box_examples=$*
  ;;
*)
  sed -n '2,/^[^#]*$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
  ;;
esac
[ "$(id -u)" -eq 0 ] || die "must be run as root: sudo sh $0 $command${1:+ $*}"
# These traps make the EXIT trap run after a signal. Also, PID 1 of a namespace receives only the
# signals that it handles.
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
if [ "${LOWSUPER_STATE:-}" ]; then
  test_with_vagrant "$@"
  exit "$failed"
fi
# Only the on-demand tests need the packages for armhf.
[ "$command" != test ] || export LOWSUPER_TIER=vm
if [ "$command" = box ]; then
  sh "$root/vagrant/provision.sh" box
else
  sh "$root/vagrant/provision.sh" setup
  mkdir -p "$logs"
fi
case $command in
test)
  sh "$root/vagrant/provision.sh" appliance rauc
  [ $# -gt 0 ] || set -- "$root/tests/vm"
  [ "${TEST_KERNEL:-}" = 6.1 ] || run_tests kernel-6.12 "$@"
  if [ "${TEST_KERNEL:-}" != 6.12 ]; then
    sh "$root/vagrant/provision.sh" kernel "$old_kernel" linux-image-cloud-amd64
    LOWSUPER_VM_KERNEL=$old_kernel run_tests kernel-6.1 "$@"
  fi
  ;;
server)
  [ $# -gt 0 ] || set -- bookworm trixie
  for suite; do
    DEBIAN_SUITE=$suite run_tests "server-$suite" "$root/tests/vm/test_server_guide.py" \
      "$root/tests/vm/test_service.py"
  done
  ;;
box)
  build_box
  echo "$box: vagrant box add --name lowsuper $box; LOWSUPER_BOX=lowsuper vagrant up"
  echo "For the project template, this is enough: LOWSUPER_BOX=$box vagrant up"
  ;;
vagrant)
  # The box gets the wheels that the Vagrantfile installs. Building it takes less time than
  # installing them in each emulated machine. They are not saved in vagrant/wheels, where a later
  # "vagrant up" would install them instead of the current checkout.
  export LOWSUPER_WHEELS_NAME=test-wheels
  rm -rf "$root/vagrant/test-wheels"
  sh "$root/vagrant/provision.sh" wheels "$root/vagrant/test-wheels"
  build_box "$root/vagrant/test-wheels"
  enter_namespaces "$@"
  ;;
esac
exit "$failed"
