#!/bin/sh
# Run a command on the host, such as a test suite, against daemons in a virtual machine:
#
#   sh with-machine.sh [OPTION]... -- COMMAND [ARGUMENT]...
#
# Waits until all daemons are ready, runs COMMAND and exits with its status. If they do not become
# ready, prints the reason and exits with 125. After any failure, the daemons' logs and the output of
# "lowsuper why" are copied to the host.
#
#   --port GUEST         Forward a free local port, exported as $PORT_<GUEST>, to this guest port.
#   --port HOST:GUEST    Forward the local port HOST instead.
#   --timeout TIME       Time allowed for the daemons to become ready. Default: 2m.
#   --keep-logs DIR      Directory for the logs. Default: machine-logs.
#   --machine NAME       The machine to use, if the Vagrantfile defines several.
#   -n, --instance NAME  The master to use, if the machine runs several.
#   --ssh-config FILE    Connect with "ssh -F FILE" instead of using Vagrant.
#
# The host needs only a shell and ssh.

set -eu

inform() {
  printf 'with-machine: %s\n' "$*" >&2
}

die() {
  inform "$*"
  exit 125
}

usage() {
  sed -n '2,/^$/s/^# \{0,1\}//p' "$0"
}

# quote TEXT: print TEXT as a single shell word.
quote() {
  printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")"
}

# run_remote SCRIPT: run it as root in the guest, with stdin redirected from /dev/null.
run_remote() {
  # shellcheck disable=SC2016  # expanded by the remote shell
  printf '%s\n' 'PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin' "instance_option=$instance_option timeout=$timeout" \
    'main() {' "$1" '}' 'main </dev/null' |
    ssh -F "$config" -S "$work/s" "$host" 'if [ "$(id -u)" = 0 ]; then sh -s; else sudo -n sh -s; fi'
}

# forward HOST GUEST: forward a port. If HOST is 0, choose a free one.
forward() {
  port=$1 tries=0
  while [ "$tries" -lt 50 ]; do
    tries=$((tries + 1))
    [ "$1" != 0 ] || port=$((20000 + ($$ * 7 + tries * 1009) % 12000))
    if problem=$(ssh -F "$config" -S "$work/s" -O forward \
      -L "127.0.0.1:$port:localhost:$2" "$host" 2>&1); then
      export "PORT_$2=$port"
      return
    fi
    [ "$1" = 0 ] || break
  done
  die "cannot forward local port $port: $problem"
}

# shellcheck disable=SC2016
wait_ready='
  lowsuper wait --all $instance_option --timeout "$timeout" && return
  if lowsuper list $instance_option >/dev/null 2>&1; then
    lowsuper why $instance_option
  elif command -v journalctl >/dev/null; then
    journalctl --boot --no-pager --output cat --lines 20 --unit "lowsuper@*"
  fi
  return 1'

# shellcheck disable=SC2016
pack_logs='
  directory=$(mktemp -d) && cd "$directory" || return
  lowsuper status $instance_option >status 2>&1
  for name in $(lowsuper list $instance_option 2>/dev/null); do
    lowsuper why $instance_option -- "$name" >"$name.why" 2>&1
    lowsuper logs $instance_option -n 10000 -- "$name" >"$name.log" 2>&1
  done
  if command -v journalctl >/dev/null; then
    journalctl --boot --no-pager --unit "lowsuper@*" >journal 2>&1
  fi
  tar -cf - .
  cd / && rm -rf "$directory"'

copy_logs() {
  mkdir -p "$keep"
  if run_remote "$pack_logs" | tar -xf - -C "$keep"; then
    inform "saved the daemons' logs and status in $keep"
  else
    inform "cannot copy the daemons' logs"
  fi
}

ports='' timeout=2m keep=machine-logs machine='' instance_option='' config=''
while [ $# -gt 0 ]; do
  case $1 in
  --) shift && break ;;
  -h | --help) usage && exit ;;
  --port | --timeout | --keep-logs | --machine | -n | --instance | --ssh-config)
    [ $# -gt 1 ] || die "$1 needs a value"
    ;;
  -*) die "unknown option $1; see --help" ;;
  *) break ;;
  esac
  case $1 in
  --port)
    case $2 in
    *[!0-9:]* | *:*:* | :* | *: | '') die "invalid --port $2: must be GUEST or HOST:GUEST" ;;
    *:*) ports="$ports $2" ;;
    *) ports="$ports 0:$2" ;;
    esac
    ;;
  --timeout) timeout=$2 ;;
  --keep-logs) keep=$2 ;;
  --machine) machine=$2 ;;
  -n | --instance) instance_option="--instance=$2" ;;
  --ssh-config) config=$2 ;;
  esac
  shift 2
done
[ $# -gt 0 ] || die 'no command given; see --help'
timeout=$(quote "$timeout") instance_option=$(quote "$instance_option")

work=$(mktemp -d)
# shellcheck disable=SC2317
clean_up() {
  [ ! -S "$work/s" ] || ssh -F "$config" -S "$work/s" -O exit "$host" 2>/dev/null || :
  rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM

if [ -z "$config" ]; then
  config=$work/config
  # shellcheck disable=SC2086
  vagrant ssh-config $machine >"$config" || die 'the machine is not running; run vagrant up'
fi
host=${machine:-$(sed -n 's/^Host  *\([^ ]*\).*/\1/p' "$config" | head -n 1)}
ssh -F "$config" -S "$work/s" -M -N -f -o ConnectTimeout=60 "$host" || die "cannot log into $host"

if ! run_remote "$wait_ready" >&2; then
  copy_logs
  die "the daemons of $host are not ready; not running: $*"
fi
for pair in $ports; do
  forward "${pair%:*}" "${pair#*:}"
done
# Let Ctrl-C interrupt only the command, so that the logs are still copied.
trap : INT
status=0
"$@" || status=$?
[ "$status" -eq 0 ] || copy_logs
exit "$status"
