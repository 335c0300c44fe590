# The Python interpreter and virtual environments. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

pip_advice='see the output above; the first installation requires network access'
venv_package=

# identify_python PYTHON: print the version and the resolved path of an interpreter.
identify_python() {
  "$1" -c 'import os, sys; print(sys.version, os.path.realpath(sys.executable))' 2>/dev/null
}

# Validate $python, make it an absolute path, and add the packages it needs to $build_packages.
require_python() {
  command -v "$python" >/dev/null ||
    die "$python not found: apt-get install python3, or set PYTHON=/path/to/python3"
  found=$("$python" -c '
import os, sys, sysconfig
if sys.version_info < (3, 11):
    kind = "old"
elif sys.base_prefix == "/usr":
    kind = "debian"
else:
    try:
        import ensurepip, venv
        kind = os.path.exists(sysconfig.get_path("include") + "/Python.h") and "complete"
    except ImportError:
        kind = False
print(kind or "partial", sys.executable)') || die "cannot run $python"
  case $found in
  old\ *)
    die "$python is $("$python" -V 2>&1), but lowsuper requires 3.11 or later:" \
      "set PYTHON=/path/to/python3"
    ;;
  partial\ *)
    die "$python lacks the modules venv and ensurepip or the header Python.h:" \
      "install its development files, or set PYTHON=/usr/bin/python3"
    ;;
  # Debian splits its Python into several packages.
  debian\ *)
    venv_package=python3-venv
    build_packages="$build_packages $venv_package"
    [ -n "$wheels" ] || build_packages="$build_packages python3-dev"
    ;;
  esac
  python=${found#* }
}

# An ARM image has Debian's default Python, so it must be built with the same version.
select_debian_python() {
  python=/usr/bin/python3
  [ -z "${PYTHON:-}" ] || [ "$(identify_python "$PYTHON")" = "$(identify_python "$python")" ] ||
    die "ARM images require $python; unset PYTHON"
}

# create_venv DIRECTORY: an existing environment is kept unless it uses another interpreter.
create_venv() {
  if [ -e "$1/bin/python" ] &&
    [ "$(identify_python "$1/bin/python")" = "$(identify_python "$python")" ]; then
    return
  fi
  clear=
  [ ! -e "$1/pyvenv.cfg" ] || clear=--clear
  # shellcheck disable=SC2086
  run_step "creating the virtual environment $1" \
    "remove $1 and run this again" "$python" -m venv $clear "$1"
}

# pip_install ENVIRONMENT ARGUMENT...
pip_install() {
  environment=$1
  shift
  "$environment/bin/python" -m pip --disable-pip-version-check --no-input install "$@"
}

# Print a digest of the inputs of an editable installation.
digest_inputs() {
  {
    identify_python "$python"
    uname -m
    printf '%s\n' "$root"
    cat "$root/pyproject.toml"
    find "$root/csrc" -type f | LC_ALL=C sort | tr '\n' '\0' | xargs -0 cat
  } | sha256sum
}

# install_editable run|test: install the checkout into $venv unless it is up to date there.
# The dependencies of "test" include those of "run".
install_editable() {
  stamp=$venv/lowsuper-stamp
  digest=$(digest_inputs)
  if [ -e "$stamp" ] && [ -e "$root/lowsuper/lowsuper-init" ]; then
    case $1,$(cat "$stamp") in
    "$1,$1 $digest" | "run,test $digest") return ;;
    esac
  fi
  create_venv "$venv"
  rm -f "$stamp"
  if [ "$1" = test ]; then
    requirement="${root}[test]" warnings_are_errors=ON
  else
    requirement="${root}[legion,timers]" warnings_are_errors=OFF
  fi
  run_step "installing lowsuper into $venv" "$pip_advice" \
    pip_install "$venv" "--config-settings=cmake.define.LOWSUPER_WERROR=$warnings_are_errors" \
    --compile --editable "$requirement"
  printf '%s %s\n' "$1" "$digest" >"$stamp"
}
