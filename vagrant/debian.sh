#!/bin/sh
# Build the Debian packages lowsuper and lowsuper-init, and their source package, from this checkout.
# On Debian 12 or later:
#
#   apt-get build-dep ./vagrant
#   sh vagrant/debian.sh DIRECTORY
#   apt-get install ./DIRECTORY/*.deb
#
# The packages depend on Debian's Python modules, so installing them needs no compiler. An untagged
# commit gets a version suffix with its date, so that later commits count as upgrades.

set -eu

[ $# -eq 1 ] || {
  sed -n '2,/^$/s/^# \{0,1\}//p' "$0" >&2
  exit 2
}
root=$(cd "$(dirname "$0")/.." && pwd -P)
command -v dpkg-buildpackage >/dev/null || {
  echo 'debian.sh: dpkg-buildpackage not found: apt-get install dpkg-dev' >&2
  exit 1
}
mkdir -p "$1"
target=$(cd "$1" && pwd -P)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/lowsuper"
cd "$root"
suffix=
if git -c safe.directory="$root" rev-parse --git-dir >/dev/null 2>&1; then
  export GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0=safe.directory GIT_CONFIG_VALUE_0="$root"
  git ls-files -z | xargs -0 tar -cf "$work/source.tar"
  git describe --exact-match --tags >/dev/null 2>&1 ||
    suffix=+git$(TZ=UTC git log -1 --date=format-local:%Y%m%d%H%M%S --format=%cd.%h)
else
  tar -cf "$work/source.tar" CHANGES.rst LICENSE README.rst csrc docs lowsuper pyproject.toml vagrant
fi
tar -xf "$work/source.tar" -C "$work/lowsuper"
cd "$work/lowsuper"
mv vagrant/debian debian
version=$(sed -n 's/^__version__ = "\(.*\)"$/\1/p' lowsuper/__init__.py)
sed -i "1s/(.*)/($version$suffix)/" debian/changelog
dpkg-buildpackage --unsigned-source --unsigned-changes
cd ..
mv lowsuper*_* "$target/"
ls -l "$target"
