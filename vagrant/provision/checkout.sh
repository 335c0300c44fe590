# Copying the checkout. Sourced by provision.sh and fresh-root.sh.
# shellcheck shell=sh

# copy_checkout SOURCE DESTINATION: create or update a copy with the uncommitted changes, but without
# the files that git ignores. The upgrade tests build earlier releases, so it has the history too.
copy_checkout() (
  mkdir -p "$2"
  cd "$2" || exit
  git init --quiet
  # The checkout may belong to another user, and git accepts safe.directory only from a file.
  export GIT_CONFIG_GLOBAL="$PWD/.git/global"
  printf '[safe]\ndirectory = *\n' >"$GIT_CONFIG_GLOBAL"
  if [ -e "$1/.git" ]; then
    git fetch --quiet --update-shallow "$1" HEAD
    git reset --quiet --hard FETCH_HEAD
  fi
  git --work-tree="$1" add --all
  git checkout-index --all --force
  git clean --quiet --force -d
  [ -e "$1/.git" ] || rm -rf .git
)
