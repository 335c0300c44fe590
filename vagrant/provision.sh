#!/bin/sh
# Sets a bare Debian 12 or Ubuntu 24.04 up for lowsuper, as root, from a checkout:
#
#   sh vagrant/provision.sh run [ARGUMENT...]   set up, then run lowsuper in the foreground: with
#                                               lowsuper/examples/quickstart.ini, or as told
#   sh vagrant/provision.sh test [ARGUMENT...]  set up, then run every check and all tests, or
#                                               only pytest with the arguments
#   sh vagrant/provision.sh setup               set up for both, run nothing
#   sh vagrant/provision.sh install             install into /opt/lowsuper, and the command as
#                                               /usr/local/bin/lowsuper, and /sbin/lowsuper-init;
#                                               with systemd the unit lowsuper@.service, too. The
#                                               checkout can go then. Each release has a tree of its
#                                               own, which stays for as long as masters run from it.
#                                               The manual is there, too: man lowsuper
#   sh vagrant/provision.sh examples [NAME...]  install, and have lowsuper/examples ready to run:
#                                               their programs, data, and files in /etc/lowsuper
#   sh vagrant/provision.sh wheels DIRECTORY    put lowsuper and what it needs there, as wheels
#                                               for machines like this one without a network or a
#                                               compiler
#   sh vagrant/provision.sh dist DIRECTORY      the same on x86-64 for that, aarch64 and each
#                                               Python from 3.11 on, and the source package
#   sh vagrant/provision.sh kernel DIRECTORY PACKAGE
#                                               unpack the kernel of a Debian package there, for
#                                               virtual machines: LOWSUPER_VM_KERNEL=DIRECTORY
#   sh vagrant/provision.sh appliance           set up for appliance.sh, which runs this itself
#
# What is there already is left alone: a second run installs nothing and needs no network. The
# Debian packages' own services are neither started nor enabled, and PostgreSQL gets no cluster.
# Only `test` and `setup` need the packages and the Python modules of the tests. Variables: PYTHON,
# the interpreter (default python3); LOWSUPER_VENV, the virtual environment (default .venv in the
# checkout); LOWSUPER_WHEELS, a directory of such wheels, from which `install` takes everything.

set -eu

build_packages='gcc libc6-dev libcap-dev musl-tools'  # libcap-dev: python-prctl is compiled against it
example_packages='memcached redis-server'
test_packages='procps curl strace valgrind uwsgi-core'  # uwsgi-core: tests compare with the original
# The real programs that tests run, besides the examples' and what comes from PyPI.
test_packages="$test_packages nginx postgresql systemd"  # systemd: systemd-notify; starts nothing
test_packages="$test_packages mmdebstrap openssh-client qemu-utils etcd-server tini dumb-init"
test_packages="$test_packages ruby-daemons ruby-delayed-job-active-record ruby-sqlite3"
test_packages="$test_packages ruby-sidekiq iproute2 iputils-arping zsh fish"
# The C programs for aarch64, run by QEMU's user mode, and with another libc.
cross_packages='gcc-aarch64-linux-gnu libc6-dev-arm64-cross'
test_packages="$test_packages $cross_packages linux-libc-dev-armhf-cross qemu-user cmake make git man-db nodejs"
# Virtual machines: an emulator, and the first of these kernels that there is. It is unpacked below
# the environment, and not installed.
machine_packages='qemu-system-x86 zstd busybox-static dropbear-bin'
test_packages="$test_packages $machine_packages"
machine_kernels='linux-image-6.12-cloud-amd64 linux-image-cloud-amd64'
services='memcached redis-server nginx postgresql etcd'

root=$(cd "$(dirname "$0")/.." && pwd -P)
venv=${LOWSUPER_VENV:-$root/.venv}
python=${PYTHON:-python3}
wheels=${LOWSUPER_WHEELS:-}
[ -z "$wheels" ] || build_packages=
prefix=/opt/lowsuper
units=/usr/local/lib/systemd/system
policy=/usr/sbin/policy-rc.d
clusters=/etc/postgresql-common/createcluster.d/lowsuper.conf
policy_mark='made by lowsuper/vagrant/provision.sh'
log=

say() {
  printf 'provision: %s\n' "$*" >&2
}

die() {
  say "$*"
  exit 1
}

# Remove what must not outlast the script; called by hand before an exec, which runs no trap.
clean_up() {
  [ -z "$log" ] || rm -f "$log"
  log=
  if grep -qs "$policy_mark" "$policy"; then rm -f "$policy"; fi
  rm -f "$clusters"
}

# run_step WHAT ADVICE COMMAND...: run quietly; if it fails, show the end of its output, what
# failed, and what to do.
run_step() {
  what=$1 advice=$2
  shift 2
  say "$what"
  "$@" >"$log" 2>&1 </dev/null && return
  status=$?
  tail -n 40 "$log" >&2
  die "failed with status $status: $what; $advice"
}

# Print what identifies the interpreter $1: version, and the real program behind environments.
identify_python() {
  "$1" -c 'import os, sys; print(sys.version, os.path.realpath(sys.executable))' 2>/dev/null
}

# Check the chosen interpreter, make $python its real path, and add the packages it needs.
require_python() {
  command -v "$python" >/dev/null ||
    die "there is no $python: apt-get install python3, or name one with PYTHON=/path/to/python3"
  found=$("$python" -c '
import os, sys, sysconfig
if sys.version_info < (3, 11):
    kind = "old"
elif sys.base_prefix == "/usr":
    kind = "debian"
else:
    try:
        import ensurepip, venv
        kind = os.path.exists(sysconfig.get_path("include") + "/Python.h") and "whole"
    except ImportError:
        kind = False
print(kind or "partial", sys.executable)') || die "$python cannot run a program"
  case $found in
  old\ *)
    die "$python is $("$python" -V 2>&1), lowsuper needs 3.11 or later:" \
      "name another with PYTHON=/path/to/python3"
    ;;
  partial\ *)
    die "$python lacks the modules venv and ensurepip or the header Python.h:" \
      "install its development files, or name another with PYTHON=/usr/bin/python3"
    ;;
  # Debian splits its own Python into packages; any other one is whole.
  debian\ *)
    build_packages="$build_packages python3-venv"
    [ -n "$wheels" ] || build_packages="$build_packages python3-dev"
    ;;
  esac
  python=${found#* }
}

# Print those of the Debian packages named that are not installed.
list_missing() {
  command -v dpkg-query >/dev/null ||
    die 'this is neither Debian nor Ubuntu: install a C compiler and the headers of libc, libcap' \
      'and Python, then "python3 -m venv .venv && .venv/bin/pip install ."'
  installed=" $(dpkg-query -W -f '${Package}=${db:Status-Status} ' "$@" 2>/dev/null || :)"
  for package; do
    case $installed in
    *" $package=installed "*) ;;
    *) printf '%s ' "$package" ;;
    esac
  done
}

run_apt() {
  apt-get -qq -o DPkg::Lock::Timeout=300 "$@"
}

install_packages() {
  missing=$(list_missing "$@")
  [ -n "$missing" ] || return 0
  if [ ! -e "$policy" ]; then
    printf '#!/bin/sh\n# %s: starts no service while packages are installed.\nexit 101\n' \
      "$policy_mark" >"$policy"
    chmod 755 "$policy"
  fi
  case " $missing" in
  *' postgresql '*)
    mkdir -p "${clusters%/*}"
    printf '# %s: makes no cluster when the server is installed.\ncreate_main_cluster = false\n' \
      "$policy_mark" >"$clusters"
    ;;
  esac
  export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
  run_step 'reading the lists of Debian packages' \
    'check the network and /etc/apt/sources.list, then run this again' run_apt update
  # shellcheck disable=SC2086
  run_step "installing Debian packages: $missing" \
    "try \"apt-get install $missing\" by hand" run_apt install --no-install-recommends $missing
  unset DEBIAN_FRONTEND NEEDRESTART_SUSPEND
  # Only what was not there before has its service switched off.
  for service in $services; do
    case " $missing" in
    *" $service "*)
      run_step "leaving the service $service switched off" \
        "try \"update-rc.d $service disable\" by hand" update-rc.d "$service" disable
      ;;
    esac
  done
  clean_up
  open_log
}

open_log() {
  log=$(mktemp "${TMPDIR:-/tmp}/lowsuper-provision.XXXXXX")
}

# make_venv DIRECTORY: with the chosen interpreter; one of another interpreter is made anew.
make_venv() {
  if [ -e "$1/bin/python" ] &&
    [ "$(identify_python "$1/bin/python")" = "$(identify_python "$python")" ]; then
    return
  fi
  clear=
  [ ! -e "$1/pyvenv.cfg" ] || clear=--clear
  # shellcheck disable=SC2086
  run_step "making the virtual environment $1" \
    "remove $1 and run this again" "$python" -m venv $clear "$1"
}

# pip_install ENVIRONMENT ARGUMENT...
pip_install() {
  environment=$1
  shift
  "$environment/bin/python" -m pip --disable-pip-version-check --no-input install "$@"
}

# Print a digest of all that the installed extension and environment depend on.
digest_inputs() {
  {
    identify_python "$python"
    uname -m
    printf '%s\n' "$root"
    cat "$root/pyproject.toml"
    find "$root/csrc" -type f | LC_ALL=C sort | tr '\n' '\0' | xargs -0 cat
  } | sha256sum
}

# set_up LEVEL: `run` or `test`; an environment that was set up for tests is good for both. It
# is an editable install, which builds into the checkout and always runs what is there.
set_up() {
  stamp=$venv/lowsuper-stamp
  digest=$(digest_inputs)
  if [ -e "$stamp" ] && [ -e "$root/lowsuper/lowsuper-init" ]; then
    case $1,$(cat "$stamp") in
    "$1,$1 $digest" | "run,test $digest") return ;;
    esac
  fi
  make_venv "$venv"
  rm -f "$stamp"
  if [ "$1" = test ]; then
    what="${root}[test]" warnings_are_errors=ON
  else
    what="${root}[legion,timers]" warnings_are_errors=OFF
  fi
  run_step "installing lowsuper into $venv" \
    'see the lines above; without a network, install once with it' \
    pip_install "$venv" "--config-settings=cmake.define.LOWSUPER_WERROR=$warnings_are_errors" \
    --editable "$what"
  printf '%s %s\n' "$1" "$digest" >"$stamp"
}

# unpack DIRECTORY PACKAGE...: what is in these Debian packages, without installing them.
unpack() {
  place=$1
  shift
  rm -rf "$place.part"
  mkdir "$place.part"
  run_step "unpacking $*" 'check the network, or run apt-get update' sh -ec '
cd "$1"
shift
apt-get -qq -o APT::Sandbox::User=root download "$@"
for package in ./*.deb; do dpkg-deb -x "$package" .; done
rm ./*.deb' sh "$place.part" "$@"
  mv "$place.part" "$place"
}

# unpack_kernel DIRECTORY PACKAGE...: the kernel of the first package that there is, for virtual
# machines.
unpack_kernel() {
  place=$1
  shift
  [ ! -e "$place/boot" ] || return 0
  kernel=$(apt-cache depends "$@" 2>/dev/null |
    awk '/Depends: linux-image-[0-9]/ {print $2; exit}')
  if [ -z "$kernel" ]; then
    say "there is no $* here, so there are no virtual machines"
    return
  fi
  unpack "$place" "$kernel"
}

# An sshd for the tests' jails. Installed it would also run, from the next boot on.
unpack_sshd() {
  [ ! -e "$venv/sshd" ] || return 0
  if ! apt-cache show openssh-server libwrap0 >/dev/null 2>&1; then
    say 'there is no list of Debian packages here, so sshd is not tried: apt-get update'
    return
  fi
  unpack "$venv/sshd" openssh-server openssh-sftp-server libwrap0
}

# A master imports some of its modules late, and runs programs that do. So no release is installed
# over another: each gets the next $prefix-N, and $prefix is a link to the last one.
install_lowsuper() {
  digest=$(digest_release)
  tree=$(grep -lsxF "$digest" "$prefix"-[0-9]*/lowsuper-stamp | head -n 1)
  tree=${tree%/*}
  if [ -z "$tree" ]; then
    number=1
    while [ -e "$prefix-$number/lowsuper-stamp" ]; do number=$((number + 1)); done
    tree=$prefix-$number
    rm -rf "$tree" # of an install that did not get to its end
    fill_tree
    name_missing "$prefix" "$tree"
    printf '%s\n' "$digest" >"$tree/lowsuper-stamp"
  fi
  package=$("$tree/bin/python" -I -c 'import lowsuper; print(lowsuper.__path__[0])')
  link_command /usr/local/bin/lowsuper "$tree/bin/lowsuper"
  link_command /sbin/lowsuper-init "$package/lowsuper-init"
  link_shared
  # Masters that run become this release, and their daemons notice nothing. Who cannot says why.
  /usr/local/bin/lowsuper reexec --all || say 'restart these when it suits: they run the old release'
  remove_unused
  command -v systemctl >/dev/null || return 0
  mkdir -p "$units" /etc/lowsuper
  cp "$root/vagrant/lowsuper@.service" "$units/"
  [ ! -d /run/systemd/system ] || run_step 'telling systemd of its unit' \
    'try "systemctl daemon-reload" by hand' systemctl daemon-reload
  say "installed: $units/lowsuper@.service; lowsuper@web runs /etc/lowsuper/web.ini"
}

# Let man and the shells find the manual pages and the completions.
link_shared() {
  find "$tree/share" -type f -name '*lowsuper*' 2>/dev/null | while read -r file; do
    place=/usr/local/share/${file#"$tree/share/"}
    case $(readlink "$place" || [ ! -e "$place" ] || echo other) in
    '' | "$prefix"/* | "$prefix"-[0-9]*/*)
      mkdir -p "${place%/*}"
      put_link "$place" "$file"
      ;;
    esac
  done
  say 'installed: the manual, from "man lowsuper" on, and completions for bash, zsh and fish'
}

# Print a digest of all that an installed tree is made of.
digest_release() {
  {
    identify_python "$python"
    if [ -n "$wheels" ]; then
      find "$wheels" -name '*.whl' -type f
    else
      # Without what is built into a checkout.
      find "$root/pyproject.toml" "$root/csrc" "$root/docs" "$root/lowsuper" -type f \
        ! -name '*.pyc' ! -name '*.so' ! -path "$root/lowsuper/lowsuper-*"
    fi | LC_ALL=C sort | tr '\n' '\0' | xargs -0 sha256sum
  } | sha256sum
}

fill_tree() {
  make_venv "$tree"
  if [ -n "$wheels" ]; then
    set -- --no-index --find-links "$wheels" 'lowsuper[legion,timers]'
  else
    set -- "${root}[legion,timers,yaml]"
  fi
  run_step "installing lowsuper into $tree" 'see the lines above' pip_install "$tree" "$@"
}

# name_missing OLD NEW: what somebody has put into the old tree is not in the new one.
name_missing() {
  missing=
  for found in "$1"/lib/python3*/site-packages/*.dist-info; do
    name=${found##*/}
    name=${name%%-*}
    [ ! -d "$found" ] || [ -n "$(find "$2/lib" -maxdepth 3 -iname "$name-*.dist-info")" ] ||
      missing="$missing $name"
  done
  [ -z "$missing" ] ||
    say "only in the tree before: if you need it, $2/bin/python -m pip install$missing"
}

# Remove the trees that no process has anything of, and let $prefix lead to the new one. Up to 0.1.0
# $prefix was a tree itself: masters that run from there need it where it is.
remove_unused() {
  for old in "$prefix" "$prefix"-[0-9]*; do
    if [ -L "$old" ] || [ ! -d "$old" ] || [ "$old" = "$tree" ]; then
      continue
    elif grep -qsF " $old/" /proc/[0-9]*/maps; then
      say "$old stays until an install finds that nothing runs from it any more"
    else
      rm -rf "$old"
    fi
  done
  [ -d "$prefix" ] && [ ! -L "$prefix" ] || put_link "$prefix" "$tree"
}

# put_link LINK TARGET: in one step, so that there always is one.
put_link() {
  ln -sfn "$2" "$1.new"
  mv -fT "$1.new" "$1"
}

# Print the Debian packages that an example needs.
list_example_packages() {
  case $1 in
  quickstart | memcached-smart | control | isolation | sections | dialect) echo "$example_packages" ;;
  postgresql | cron) echo postgresql ;;
  test-services) echo postgresql redis-server ;;
  celery | legion) echo celery ;;
  celery-flower)
    echo celery
    say 'flower is not in Debian: pip install flower, where celery is'
    ;;
  delayed_job) echo ruby-daemons ruby-delayed-job-active-record ruby-sqlite3 ;;
  sidekiq) echo ruby-sidekiq bundler redis-server ;;
  dropbear-jail | appliance) echo dropbear-bin busybox-static ;;
  sshd-jail) echo mmdebstrap ;;
  nginx) echo nginx ;;
  gunicorn) echo gunicorn nginx ;;
  address) echo nginx iproute2 iputils-arping ;;
  node) echo nodejs ;;
  mongodb) say 'MongoDB is not in Debian: the example needs mongod from elsewhere' ;;
  esac
}

# make_wheels DIRECTORY. --use-pep517: Debian's pip cannot make one of python-prctl without.
make_wheels() {
  make_venv "$venv"
  run_step "making wheels in $1" 'see the lines above; it needs a network' \
    "$venv/bin/python" -m pip --disable-pip-version-check --no-input wheel \
    --use-pep517 --wheel-dir "$1" "${root}[legion,timers,yaml]"
}

# make_dist DIRECTORY
make_dist() {
  run_step "making wheels for all machines in $1, which takes some minutes" \
    'see the lines above; it needs a network' sh "$root/vagrant/wheels.sh" "$python" "$1"
}

# Let pytest compile the tests once: each of its processes would do so for itself.
compile_tests() {
  PYTHONDONTWRITEBYTECODE='' "$venv/bin/python" -m pytest --collect-only --quiet "$@" >/dev/null ||
    true # whoever runs them says what is wrong
}

# Run all tests, seven at a time for each two processors, since most of them wait. Many watch real
# processes, and a busy host can be too slow for one: what has failed has to pass alone, and is named.
run_tests() {
  compile_tests tests/integration &
  compile_tests --ignore tests/integration
  wait "$!"
  status=0
  "$venv/bin/python" -m pytest --numprocesses $(($(nproc) * 7 / 2)) --dist loadgroup \
    --durations 20 || status=$?
  [ "$status" -eq 1 ] || return "$status"
  say 'once more, one after the other: what has failed'
  "$venv/bin/python" -m pytest --last-failed --last-failed-no-failures none --verbose
}

# link_command LINK PROGRAM: a link that leads elsewhere, or something else, stays as it is.
link_command() {
  case $(readlink "$1" || [ ! -e "$1" ] || echo other) in
  '' | "$prefix"/* | "$prefix"-[0-9]*/*)
    mkdir -p "${1%/*}"
    put_link "$1" "$2"
    say "installed: $1"
    ;;
  *) say "$1 is something else and stays as it is: the command is $2" ;;
  esac
}

command=${1:-}
[ $# -eq 0 ] || shift
case $command in
run | test | setup | install | appliance) ;;
examples)
  [ $# -gt 0 ] || set -- quickstart memcached-smart postgresql celery delayed_job dropbear-jail \
    nginx mongodb gunicorn node sidekiq cron test-services
  ;;
kernel) [ $# -eq 2 ] || die 'kernel needs a directory and a package' ;;
wheels | dist) [ $# -eq 1 ] || die "$command needs a directory to put them into" ;;
*)
  sed -n '2,/^[^#]*$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
  ;;
esac
[ "$(id -u)" -eq 0 ] || die "this has to run as root: sudo sh $0 $command"

trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
clean_up
open_log
require_python

# shellcheck disable=SC2086
case $command in
run)
  install_packages $build_packages $example_packages
  set_up run
  clean_up
  [ $# -gt 0 ] || set -- "$root/lowsuper/examples/quickstart.ini"
  exec "$venv/bin/lowsuper" "$@"
  ;;
test)
  install_packages $build_packages $example_packages $test_packages
  set_up test
  unpack_kernel "$venv/vm" $machine_kernels
  unpack_sshd
  clean_up
  cd "$root"
  # The tests start it some thousand times, also where Python is told to write no bytecode.
  "$venv/bin/python" -m compileall -q lowsuper
  if [ $# -eq 0 ]; then
    "$venv/bin/python" -m ruff check . || die 'ruff has something to say'
    # One processor is enough for it: the tests begin meanwhile.
    "$venv/bin/python" -m mypy --strict lowsuper docs/generate.py &
    types=$! result=0
    run_tests || result=$?
    wait "$types" || die 'mypy has something to say'
    exit "$result"
  fi
  exec "$venv/bin/python" -m pytest "$@"
  ;;
setup)
  install_packages $build_packages $example_packages $test_packages
  set_up test
  unpack_kernel "$venv/vm" $machine_kernels
  unpack_sshd
  ;;
install)
  install_packages $build_packages
  install_lowsuper
  ;;
examples)
  install_packages $build_packages $(for name; do list_example_packages "$name"; done)
  install_lowsuper
  run_step "preparing the examples $*" 'see the lines above' sh "$root/vagrant/examples.sh" "$@"
  say 'in /etc/lowsuper; to run one: systemctl start lowsuper@quickstart'
  ;;
kernel) unpack_kernel "$1" "$2" ;;
wheels)
  install_packages $build_packages
  make_wheels "$1"
  ;;
dist)
  [ "$(uname -m)" = x86_64 ] || die 'dist needs an x86-64 machine; "wheels" makes them for this one'
  install_packages $build_packages $cross_packages
  make_dist "$1"
  ;;
appliance)
  install_packages $build_packages $example_packages $machine_packages
  set_up run
  unpack_kernel "$venv/vm" $machine_kernels
  ;;
esac
