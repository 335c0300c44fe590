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
