# Bootstrapping Debian from the host's mirrors. Sourced by fresh-root.sh and machines/disk.sh.
# shellcheck shell=sh

# list_mirrors SUITE: print the host's Debian mirrors as sources.list lines; nothing if it runs
# another distribution.
list_mirrors() {
  # shellcheck disable=SC2016
  apt-get indextargets --format 'deb $(REPO_URI) $(CODENAME) main' 'Origin: Debian' |
    sed -nE "s/ [a-z]+(-updates|-security)? main$/ $1\\1 main/p" | sort -u
}

# bootstrap_debian SUITE TARGET [MMDEBSTRAP-OPTION...]
bootstrap_debian() {
  mirrors=$(list_mirrors "$1")
  proxies=$(apt-config dump --no-empty Acquire::http Acquire::https Acquire::Retries)
  # The namespace keeps an interrupted mmdebstrap from leaving mounts behind.
  unshare --mount mmdebstrap "$@" ${proxies:+"--aptopt=$proxies"} ${mirrors:+"$mirrors"} </dev/null
}

# fetch_from_debian SUITE ARCHITECTURE APT-GET-ARGUMENT...: run "apt-get download" or "apt-get source"
# for any release of Debian. The files arrive in the current directory; the host's apt is unchanged.
fetch_from_debian() (
  state=$PWD/apt-$1-$2
  sources=$(list_mirrors "$1" | grep " $1 main$") || {
    echo "apt knows no mirror of Debian; run apt-get update" >&2
    exit 1
  }
  mkdir -p "$state/lists/partial"
  printf '%s\n' "$sources" | sed 'p; s/^deb/deb-src/' >"$state/sources.list"
  architecture=$2
  shift 2
  run_apt() {
    apt-get -qq -o Dir::State="$state" -o Dir::State::status=/dev/null -o Dir::Cache="$state" \
      -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=/dev/null \
      -o APT::Architecture="$architecture" -o APT::Architectures="$architecture" \
      -o Acquire::Languages=none -o APT::Sandbox::User=root "$@"
  }
  run_apt update --error-on=any && run_apt "$@"
)
