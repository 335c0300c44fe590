# Wheels for offline installation. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

# build_wheels DIRECTORY. Debian's pip needs --use-pep517 to build python-prctl.
build_wheels() {
  create_venv "$venv"
  run_step "building wheels in $1" 'see the output above; network access is required' \
    "$venv/bin/python" -m pip --disable-pip-version-check --no-input wheel \
    --use-pep517 --wheel-dir "$1" "${root}[$extras]"
}

# build_dist DIRECTORY
build_dist() {
  run_step "building wheels for all platforms in $1 (several minutes)" \
    'see the output above; network access is required' sh "$root/vagrant/wheels.sh" "$python" "$1"
  sed -n 's/^wheels\.sh: /provision: /p' "$log" >&2
}
