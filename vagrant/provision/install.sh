# System-wide installation. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

prefix=/opt/lowsuper
units=/usr/local/lib/systemd/system

# Running masters import modules on demand, so a release is never overwritten. Each one is installed
# in a new tree, $prefix-N, and $prefix is a symbolic link to the latest.
install_lowsuper() {
  digest=$(digest_release)
  tree=$(grep -lsxF "$digest" "$prefix"-[0-9]*/lowsuper-stamp | head -n 1)
  tree=${tree%/*}
  if [ -z "$tree" ]; then
    number=1
    while [ -e "$prefix-$number/lowsuper-stamp" ]; do number=$((number + 1)); done
    tree=$prefix-$number
    rm -rf "$tree" # left by an interrupted installation
    populate_tree
    report_extra_packages "$prefix" "$tree"
    printf '%s\n' "$digest" >"$tree/lowsuper-stamp"
  fi
  package=$("$tree/bin/python" -I -c 'import lowsuper; print(lowsuper.__path__[0])')
  link_command /usr/local/bin/lowsuper "$tree/bin/lowsuper"
  link_command /sbin/lowsuper-init "$package/lowsuper-init"
  link_shared
  # Upgrade running masters without restarting their daemons.
  /usr/local/bin/lowsuper reexec --all ||
    inform 'some masters still run the old release; restart them when convenient'
  remove_unused
  command -v systemctl >/dev/null || return 0
  mkdir -p "$units" /etc/lowsuper
  cp "$root/vagrant/lowsuper@.service" "$units/"
  [ ! -d /run/systemd/system ] || run_step 'reloading the systemd units' \
    'try "systemctl daemon-reload" manually' systemctl daemon-reload
  inform "installed: $units/lowsuper@.service; lowsuper@web runs /etc/lowsuper/web.ini"
}

# Print a digest of the inputs of an installed tree.
digest_release() {
  {
    identify_python "$python"
    if [ -n "$wheels" ]; then
      # The same wheels in another directory are the same release.
      (cd "$wheels" && find . -name '*.whl' -type f | digest_files)
    else
      # Exclude build products.
      find "$root/pyproject.toml" "$root/csrc" "$root/docs" "$root/lowsuper" -type f \
        ! -name '*.pyc' ! -name '*.so' ! -path "$root/lowsuper/lowsuper-*" | digest_files
    fi
  } | sha256sum
}

digest_files() {
  LC_ALL=C sort | tr '\n' '\0' | xargs -0 sha256sum
}

populate_tree() {
  create_venv "$tree"
  if [ -n "$wheels" ]; then
    set -- --no-index --find-links "$wheels" 'lowsuper[legion,timers]'
  else
    set -- "${root}[legion,timers,yaml]"
  fi
  run_step "installing lowsuper into $tree" 'see the output above' pip_install "$tree" "$@"
  # Write the bytecode archive, which masters without root privileges cannot do.
  "$tree/bin/python" -I \
    -c 'from lowsuper.linux.bytecode_archive import ARCHIVE; ARCHIVE.open(); ARCHIVE.update()'
}

# report_extra_packages OLD NEW: report Python packages that only the old tree has.
report_extra_packages() {
  missing=
  for found in "$1"/lib/python3*/site-packages/*.dist-info; do
    name=${found##*/}
    name=${name%%-*}
    [ ! -d "$found" ] || [ -n "$(find "$2/lib" -maxdepth 3 -iname "$name-*.dist-info")" ] ||
      missing="$missing $name"
  done
  [ -z "$missing" ] ||
    inform "the previous installation had extra packages; to keep them:" \
      "$2/bin/python -m pip install$missing"
}

# link_command LINK PROGRAM: create or update a link, unless other software owns the path.
link_command() {
  case $(readlink "$1" || [ ! -e "$1" ] || echo other) in
  '' | "$prefix"/* | "$prefix"-[0-9]*/*)
    mkdir -p "${1%/*}"
    replace_symlink "$1" "$2"
    inform "installed: $1"
    ;;
  *) inform "not replacing $1, which this script did not install; use $2" ;;
  esac
}

# Link the manual pages and shell completions into /usr/local/share.
link_shared() {
  find "$tree/share" -type f -name '*lowsuper*' 2>/dev/null | while read -r file; do
    destination=/usr/local/share/${file#"$tree/share/"}
    case $(readlink "$destination" || [ ! -e "$destination" ] || echo other) in
    '' | "$prefix"/* | "$prefix"-[0-9]*/*)
      mkdir -p "${destination%/*}"
      replace_symlink "$destination" "$file"
      ;;
    esac
  done
  inform 'installed: manual pages (man lowsuper) and completions for bash, zsh and fish'
}

# Remove the trees that no process has mapped, and point $prefix at the new one. Release 0.1.0 was
# installed in $prefix itself, which must remain a directory while its masters run.
remove_unused() {
  for old in "$prefix" "$prefix"-[0-9]*; do
    if [ -L "$old" ] || [ ! -d "$old" ] || [ "$old" = "$tree" ]; then
      continue
    elif grep -qsF " $old/" /proc/[0-9]*/maps; then
      inform "keeping $old, which is in use; a later installation will remove it"
    else
      rm -rf "$old"
    fi
  done
  [ -d "$prefix" ] && [ ! -L "$prefix" ] || replace_symlink "$prefix" "$tree"
}

# replace_symlink LINK TARGET: replace a link atomically.
replace_symlink() {
  ln -sfn "$2" "$1.new"
  mv -fT "$1.new" "$1"
}
