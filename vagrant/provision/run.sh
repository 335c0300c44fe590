# The quick start. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

# can_switch_user NAME: root in a container may lack the capabilities or the user's IDs.
can_switch_user() {
  "$python" -c 'import os, pwd, sys
user = pwd.getpwnam(sys.argv[1])
os.setgroups([]); os.setgid(user.pw_gid); os.setuid(user.pw_uid)' "$1" 2>/dev/null
}

# Print why quickstart.ini cannot run, if so.
find_quickstart_obstacle() {
  if ! command -v memcached >/dev/null || ! command -v redis-server >/dev/null; then
    echo 'requires memcached and redis-server'
  elif is_root && ! { can_switch_user redis && can_switch_user nobody; }; then
    echo 'cannot switch to the users redis and nobody'
  fi
}

# exec_example NAME DAEMON: say how to inspect an example, and run it.
exec_example() {
  program=$venv/bin/lowsuper
  case $program in *[!A-Za-z0-9/._-]*) program="\"$program\"" ;; esac
  if is_root && [ -n "${SUDO_USER:-}" ]; then program="sudo $program"; fi
  inform "Ctrl-C stops the daemons. In a second terminal, try:
  $program status
  $program logs $2
  $program why $2"
  exec "$venv/bin/lowsuper" "$root/lowsuper/examples/$1.ini"
}

# exec_lowsuper [ARGUMENT...]
exec_lowsuper() {
  [ $# -eq 0 ] || exec "$venv/bin/lowsuper" "$@"
  obstacle=$(find_quickstart_obstacle)
  [ -n "$obstacle" ] || exec_example quickstart redis
  inform "quickstart.ini $obstacle;" \
    'running lowsuper/examples/minimal.ini instead, which needs only Python'
  PATH=$venv/bin:$PATH
  exec_example minimal clock
}
