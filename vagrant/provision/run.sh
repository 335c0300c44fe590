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
  elif ! can_switch_user redis || ! can_switch_user nobody; then
    echo 'cannot switch to the users redis and nobody'
  fi
}

# exec_lowsuper [ARGUMENT...]
exec_lowsuper() {
  [ $# -eq 0 ] || exec "$venv/bin/lowsuper" "$@"
  obstacle=$(find_quickstart_obstacle)
  [ -n "$obstacle" ] || exec "$venv/bin/lowsuper" "$root/lowsuper/examples/quickstart.ini"
  inform "quickstart.ini $obstacle;" \
    'running lowsuper/examples/minimal.ini instead, which needs only Python'
  PATH=$venv/bin:$PATH exec "$venv/bin/lowsuper" "$root/lowsuper/examples/minimal.ini"
}
