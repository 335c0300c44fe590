#!/bin/sh
# Build lowsuper's source distribution and wheels, and download its dependencies, for x86-64 and
# aarch64 and all supported Python versions. "provision.sh dist" runs this script on x86-64.
#
#   sh vagrant/wheels.sh PYTHON DIRECTORY
#
# PYTHON must have the venv module. The result installs without a compiler or network:
#   pip install --no-index --find-links DIRECTORY lowsuper

set -eu

python=$1
mkdir -p "$2"
target=$(cd "$2" && pwd -P)
root=$(cd "$(dirname "$0")/.." && pwd -P)
versions='3.11 3.12 3.13 3.14 3.15'
# The accepted glibc minor versions: from manylinux2014 to Debian 12.
oldest=17 newest=36
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

run_pip() {
  "$python" -m pip --disable-pip-version-check --no-input "$@"
}

# finish_wheel MACHINE WHEEL: tag it with the oldest compatible glibc and move it to $target.
finish_wheel() {
  rm -rf "$work/unpacked"
  "$python" -m zipfile -e "$2" "$work/unpacked"
  find "$work/unpacked" -name '*.so' -exec readelf -dV {} + >"$work/dynamic"
  if grep 'Shared library' "$work/dynamic" | grep -v '\[libc\.so\.6\]\|\[ld-linux-'; then
    echo "wheels.sh: ${2##*/} depends on a shared library other than libc" >&2
    exit 1
  fi
  glibc=$({ echo $oldest; grep -o 'GLIBC_2\.[0-9]*' "$work/dynamic" | cut -d. -f2; } | sort -n | tail -n 1)
  "$python" -m wheel tags --remove --platform-tag "manylinux_2_${glibc}_$1" "$2"
  mv "${2%/*}"/*.whl "$target/"
}

# build_lowsuper MACHINE [OPTION...]
build_lowsuper() {
  machine=$1
  shift
  run_pip wheel --no-deps --no-build-isolation --wheel-dir "$work/$machine" "$@" \
    "$work"/lowsuper-*.tar.gz
  finish_wheel "$machine" "$work/$machine"/lowsuper-*.whl
}

# build_prctl MACHINE COMPILER: build an abi3 wheel of python-prctl. The upstream build targets one
# Python version and links libcap; capabilities.c replaces the five libcap functions that it uses.
build_prctl() {
  source=$(echo "$work"/python-prctl-*/)
  version=${source%/}
  version=${version##*-}
  tree=$work/prctl-$1
  info=$tree/python_prctl-$version.dist-info
  mkdir -p "$info"
  "$2" -shared -fPIC -O2 -s -DPy_LIMITED_API=0x030b0000 -D_GNU_SOURCE -include stdlib.h \
    -include string.h -include unistd.h -I"$headers" -I"$work/include" -idirafter /usr/include \
    -o "$tree/_prctl.abi3.so" "$source/_prctlmodule.c" "$root/vagrant/capabilities.c"
  cp "$source/prctl.py" "$tree/"
  cp "$source/PKG-INFO" "$info/METADATA"
  printf 'Wheel-Version: 1.0\nGenerator: lowsuper\nRoot-Is-Purelib: false\nTag: cp311-abi3-linux_%s\n' \
    "$1" >"$info/WHEEL"
  mkdir "$work/packed-$1"
  "$python" -m wheel pack --dest-dir "$work/packed-$1" "$tree"
  finish_wheel "$1" "$work/packed-$1"/*.whl
}

# download_dependencies MACHINE PYTHON-VERSION: download the wheels of the dependencies.
download_dependencies() {
  platforms=--platform=manylinux2014_$1
  for glibc in $(seq $oldest $newest); do
    platforms="$platforms --platform=manylinux_2_${glibc}_$1"
  done
  # shellcheck disable=SC2086
  run_pip download --only-binary :all: --dest "$target" --find-links "$target" \
    --python-version "$2" --implementation cp --abi "cp$(echo "$2" | tr -d .)" --abi abi3 --abi none \
    $platforms "lowsuper[legion,timers,yaml]"
}

"$python" -m venv "$work/env"
python=$work/env/bin/python
"$python" -c 'import sys, tomllib
print(*tomllib.load(open(sys.argv[1], "rb"))["build-system"]["requires"], sep="\n")' \
  "$root/pyproject.toml" >"$work/requirements"
run_pip install --requirement "$work/requirements" 'cmake >= 3.25' ninja wheel
PATH=$work/env/bin:$PATH
headers=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
# Debian installs pyconfig.h per architecture, but the limited API is the same on both.
mkdir "$work/include"
ln -s /usr/include/x86_64-linux-gnu "$work/include/aarch64-linux-gnu"

rm -f "$target"/lowsuper-* "$target"/python_prctl-*
(cd "$root" && "$python" -c 'import sys, scikit_build_core.build as backend
backend.build_sdist(sys.argv[1])' "$work")
cp "$work"/lowsuper-*.tar.gz "$target/"
build_lowsuper x86_64
CFLAGS="-I$work/include" build_lowsuper aarch64 \
  --config-settings=cmake.define.CMAKE_SYSTEM_NAME=Linux \
  --config-settings=cmake.define.CMAKE_SYSTEM_PROCESSOR=aarch64 \
  --config-settings=cmake.define.CMAKE_C_COMPILER=aarch64-linux-gnu-gcc

run_pip download --no-deps --no-binary :all: --dest "$work" 'python-prctl >= 1.8.1'
tar -xf "$work"/python*prctl-*.tar.gz -C "$work"
build_prctl x86_64 gcc
build_prctl aarch64 aarch64-linux-gnu-gcc
for version in $versions; do
  for machine in x86_64 aarch64; do download_dependencies "$machine" "$version"; done
done
ls -l "$target"
