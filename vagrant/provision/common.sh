# Messages and step logging. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

log=

inform() {
  printf 'provision: %s\n' "$*" >&2
}

die() {
  inform "$*"
  exit 1
}

is_root() {
  [ "$(id -u)" -eq 0 ]
}

# is_public PATH: whether every user can execute the program at an absolute path.
is_public() (
  for path in "$1" "$(readlink -f "$1")"; do
    while [ -n "$path" ]; do
      [ -n "$(find -L "$path" -prune -perm -001)" ] || return 1
      path=${path%/*}
    done
  done
)

# remove_root DIRECTORY: remove a large tree, but no file system that is mounted in it.
remove_root() {
  # On a file system with the option discard, the removal of each file waits for the disk.
  find "$1" -xdev -type f -print0 | xargs -0 --max-procs=16 --max-args=500 rm -f || :
  rm -rf --one-file-system "$1"
}

create_log() {
  log=$(mktemp "${TMPDIR:-/tmp}/lowsuper-provision.XXXXXX")
}

remove_log() {
  [ -z "$log" ] || rm -f "$log"
  log=
}

# run_step DESCRIPTION ADVICE COMMAND...: run quietly. On failure, show the last output and exit.
run_step() {
  description=$1 advice=$2
  shift 2
  inform "$description"
  "$@" >"$log" 2>&1 </dev/null && return
  status=$?
  tail -n 40 "$log" >&2
  die "$description failed with status $status; $advice"
}
