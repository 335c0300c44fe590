#!/bin/sh
# Run a command in a freshly bootstrapped minimal Debian 12, as root:
#
#   sh vagrant/fresh-root.sh [--keep DIRECTORY] [--no-guests] COMMAND [ARGUMENT...]
#
# The new root file system has only the essential packages, git, Debian's python3 and copies of the
# host's Python 3.15 and Node.js. The command starts in /src, a copy of this checkout without the
# files that git ignores. It runs in new mount, PID, UTS and IPC namespaces and uses the host's
# network, cgroups, Debian mirrors, proxies, pip configuration and CA certificates. This is a clean
# environment, not a security sandbox.
#
# Appliances, bundles, packages and virtual machines contain Debian's Python 3.15, which the host's
# apt downloads for the root. --no-guests omits that, unless the root needs this Python itself.
#
# The root is removed afterwards. With --keep, it is created in DIRECTORY and reused by later runs.
# DEBIAN_SUITE=trixie selects Debian 13.

# shellcheck disable=SC2034,SC2154
set -eu

suite=${DEBIAN_SUITE:-bookworm}
here=$(cd "$(dirname "$0")" && pwd -P)
checkout=${here%/*}
home=${HOME:-/root}
pip_files="/etc/pip.conf /etc/xdg/pip/pip.conf $home/.pip/pip.conf $home/.config/pip/pip.conf"
marker=.lowsuper-fresh-root
python_link=/usr/local/bin/python3.15
essential=var/lib/lowsuper-essential # a second, smaller system; see test_jail_debian.py

# Indexing manual pages and unpacking documentation would slow down every installation. This is a
# hook, because with --dpkgopt mmdebstrap passes each essential package through a slow filter. A
# bundle needs the copyright files.
# shellcheck disable=SC2016
exclude_documentation='
for pattern in "man/*/*.gz" "locale/*/*.mo" "doc/*"; do
  echo "path-exclude=/usr/share/$pattern" >>"$1/etc/dpkg/dpkg.cfg.d/no-documentation"
  (cd "$1/usr/share" && find . -path "./$pattern" ! -xtype d ! -name copyright -delete)
done
echo "path-include=/usr/share/doc/*/copyright" >>"$1/etc/dpkg/dpkg.cfg.d/no-documentation"'

python=${PYTHON:-python3} wheels=''
for part in common checkout mirrors packages python tools; do
  # shellcheck disable=SC1090
  . "$here/provision/$part.sh"
done

die() {
  printf 'fresh-root: %s\n' "$*" >&2
  exit 1
}

# run_or_give_up COMMAND...: run a step of the bootstrap, and show its output only if it fails.
run_or_give_up() {
  "$@" >"$temporary/log" 2>&1 && return
  tail -n 40 "$temporary/log" >&2
  die "cannot build Debian $suite; see above. It needs a Debian mirror and a current" \
    'debian-archive-keyring. To run the tests that need neither: sh vagrant/provision.sh quick'
}

bootstrap() {
  if ! command -v mmdebstrap >/dev/null || ! command -v git >/dev/null; then
    run_or_give_up apt-get -qq -o DPkg::Lock::Timeout=300 update
    run_or_give_up env DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=300 \
      install --no-install-recommends mmdebstrap debian-archive-keyring git
  fi
  echo "fresh-root: bootstrapping Debian $suite in $root" >&2
  copy_checkout "$checkout" "$temporary/src" &
  copy=$!
  # The package lists are kept, so that an update need not download them again.
  run_or_give_up bootstrap_debian "$suite" "$root" --variant=minbase \
    --include=git,python3,ca-certificates,libatomic1 --dpkgopt=force-unsafe-io \
    --extract-hook="$exclude_documentation" --skip=cleanup/apt \
    --essential-hook="mkdir \"\$1/$essential\" && tar -cC \"\$1\" --one-file-system \
      --exclude=./$essential --exclude='./var/*/apt' . | tar -xC \"\$1/$essential\""
  wait "$copy"
  mv "$temporary/src" "$root/src"
  copy_host_configuration
  copy_node
  touch "$root/$marker"
}

copy_host_configuration() {
  for path in /etc/resolv.conf /etc/hosts $pip_files; do
    [ ! -e "$path" ] || cp --parents --dereference --remove-destination "$path" "$root"
  done
  for path in /etc/ssl/certs /usr/share/ca-certificates /usr/local/share/ca-certificates; do
    [ ! -d "$path" ] || cp --parents --recursive --remove-destination "$path" "$root"
  done
}

# Debian's Node.js is old, so it serves only if the host has none that works in the root. The official
# build is one file, which needs libatomic1.
copy_node() {
  node=$(node --print process.execPath 2>/dev/null) || return 0
  cp "$node" "$root/usr/local/bin/node"
  chroot "$root" /usr/local/bin/node --version >/dev/null 2>&1 || rm "$root/usr/local/bin/node"
}

# copy_python INTERPRETER: copy an installation without its packages, and keep it if it works in the
# root. It keeps its path, which is compiled into it. That of a distribution is spread over /usr.
copy_python() {
  prefix=$("$1" -c 'import os, sys; print(os.path.realpath(sys.base_prefix))')
  [ "$prefix" != /usr ] || return 0
  mkdir -p "$root$prefix"
  tar -cC "$prefix" --exclude=./bin --exclude=./sbin --exclude=./envs --exclude=./pkgs \
    --exclude='site-packages/*' . | tar -xC "$root$prefix"
  install -D "$1" "$root$1"
  # The tests also run it as other users.
  chmod -R go+rX "$root$prefix"
  while prefix=${prefix%/*} && [ -n "$prefix" ]; do chmod go+x "$root$prefix"; done
  if ! chroot "$root" "$1" -c 'import ctypes, ensurepip, sqlite3, ssl' 2>/dev/null; then
    echo "fresh-root: $1 does not work in Debian $suite, so Debian's Python is used" >&2
    rm "$root$1"
  elif [ "$1" != "$python_link" ]; then
    ln -sf "$1" "$root$python_link"
  fi
}

has_python() {
  chroot "$root" "$python_link" -c '' 2>/dev/null
}

# download_for_root private|image: see copy_host_download. The root's apt lacks the host's settings
# and keys. If the host is not Debian, it has no mirror to ask, and the root downloads by itself.
download_for_root() {
  architecture=$(dpkg --print-architecture)
  destination=$root$host_downloads/$1-$architecture
  [ ! -d "$destination" ] && can_provide_python || return 0
  echo "fresh-root: downloading Python 3.15 from Debian $python_suite ($1)" >&2
  [ -n "$(list_mirrors "$python_suite")" ] ||
    run_or_give_up apt-get -qq -o DPkg::Lock::Timeout=300 update
  collect_archives "$temporary/$1" "download_$1_python" "$architecture" >"$temporary/log" 2>&1 || {
    tail -n 40 "$temporary/log" >&2
    has_python || die "the download failed; $python_advice"
    die 'the download failed; to run the default tests without it, add --no-guests'
  }
  mkdir -p "${destination%/*}"
  mv "$temporary/$1" "$destination"
}

add_python() {
  [ -z "$best" ] || has_python || copy_python "$best"
  if "$has_guests" || ! has_python; then download_for_root private; fi
  if "$has_guests"; then download_for_root image; fi
}

# Print the local paths in pip's configuration: wheel directories, constraints and certificates.
# A local index, PATH/simple, links to files elsewhere under PATH.
list_pip_paths() {
  # shellcheck disable=SC2086
  { env | grep '^PIP_' || :; grep -hsv '^ *[#;]' $pip_files || :; } |
    tr '= \t' '\n' | sed -n 's|^file://||; s|/simple/*$||; \|^/.|p' | sort -u
}

# bind_into_root PATH [MOUNT-OPTION...]: do nothing if the host lacks PATH.
bind_into_root() {
  path=$1
  shift
  [ -e "$path" ] || return 0
  mkdir -p "$root${path%/*}"
  if [ -d "$path" ]; then mkdir -p "$root$path"; else touch "$root$path"; fi
  mount --rbind "$@" "$path" "$root$path"
}

mount_file_systems() {
  mount --bind "$root" "$root"
  cd "$root"
  mount -t proc proc proc
  mount -t sysfs sysfs sys
  bind_into_root /sys/fs/cgroup
  mount -t tmpfs tmpfs run
  mount -t tmpfs -o mode=755 tmpfs dev # lowsuper distrusts a directory that others can write
  for device in null zero full random urandom tty fuse net/tun; do
    bind_into_root "/dev/$device"
  done
  mkdir dev/pts dev/shm
  mount -t devpts -o newinstance,ptmxmode=0666,gid=5 devpts dev/pts
  mount -t tmpfs tmpfs dev/shm
  ln -s pts/ptmx dev/ptmx
  ln -s /proc/self/fd dev/fd
  ln -s /proc/self/fd/0 dev/stdin
  ln -s /proc/self/fd/1 dev/stdout
  ln -s /proc/self/fd/2 dev/stderr
  list_pip_paths | while read -r path; do
    case $path in
    /etc/ssl/certs/*) ;; # already copied, and package scripts write there
    *) bind_into_root "$path" -o ro ;;
    esac
  done
}

reset_environment() {
  for name in $(env | sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p'); do
    case $name in
    PIP_* | *_proxy | *_PROXY | LOWSUPER_COMPARE_FOR | LOWSUPER_EFFORT | LOWSUPER_REQUIRE_ALL | SEED) ;;
    PYTEST_ADDOPTS | TEST_SECOND_RUN) ;;
    *) unset "$name" ;;
    esac
  done
  export HOME="$home" TERM=dumb LANG=C.UTF-8
  export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
  export TEST_WERROR=1 # unlike the host's, this compiler's warnings are known
  export PIP_CERT="${PIP_CERT:-/etc/ssl/certs/ca-certificates.crt}"
}

# Runs as PID 1 of the new namespaces. A shell stays PID 1 to reap orphans.
enter_root() {
  mount_file_systems
  pivot_root . .
  umount -l .
  cd /src
  reset_environment
  exec sh -c '"$@"; exit' sh "$@"
}

# shellcheck disable=SC2317,SC2329
clean_up() {
  if [ -n "$child" ]; then
    # unshare ignores SIGTERM. Killing its child, PID 1, kills the whole namespace.
    init=$(cat "/proc/$child/task/$child/children" 2>/dev/null || :)
    # shellcheck disable=SC2086
    kill -KILL ${init:-$child} 2>/dev/null || :
    wait "$child" || :
  fi
  wait # for the copy of the checkout
  [ -z "$temporary" ] || remove_root "$temporary"
}

root='' temporary='' child='' has_guests=true
case ${1:-} in
--enter) # internal: the second stage
  [ $$ -eq 1 ] || die '--enter is for internal use'
  root=$2
  shift 2
  enter_root "$@"
  ;;
--keep)
  root=$(realpath -m "${2:?--keep requires a directory}")
  shift 2
  ;;
esac
if [ "${1:-}" = --no-guests ]; then
  has_guests=false
  shift
fi
case ${1:--} in
-*)
  sed -n '2,/^$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
  ;;
esac
[ "$(id -u)" -eq 0 ] || die 'must be run as root'
find_python

trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
umask 022
temporary=$(mktemp -d "${TMPDIR:-/var/tmp}/lowsuper-root.XXXXXX")
chmod 755 "$temporary" # apt downloads as an unprivileged user
root=${root:-$temporary/root}
if [ -e "$root/$marker" ]; then copy_checkout "$checkout" "$root/src"; else bootstrap; fi
add_python

# Run in the background so that the traps can interrupt the wait. That would redirect stdin and
# ignore SIGINT and SIGQUIT, so restore them.
exec 3<&0
env --default-signal=INT,QUIT unshare --mount --pid --uts --ipc --kill-child \
  sh "$here/fresh-root.sh" --enter "$root" "$@" <&3 3<&- &
child=$!
status=0
wait "$child" || status=$?
child=
exit "$status"
