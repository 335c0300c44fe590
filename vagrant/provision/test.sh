# The full test run. Sourced by provision.sh.
# shellcheck shell=sh disable=SC2034,SC2154

# has_capability NUMBER: see capabilities(7).
has_capability() {
  [ $((0x$(sed -n 's/^CapEff:[[:space:]]*//p' /proc/self/status) >> $1 & 1)) -eq 1 ]
}

has_writable_cgroup() {
  hierarchy=$(awk '$3 == "cgroup2" {print $2; exit}' /proc/self/mounts)
  [ -n "$hierarchy" ] && [ -w "$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)" ]
}

# Print the missing privileges that the tests with real processes take for granted, one per line.
list_missing_privileges() {
  unshare --mount --pid --uts --ipc --net --cgroup --fork --mount-proc true 2>/dev/null ||
    echo 'permission to create namespaces and mounts'
  unshare --user true 2>/dev/null || echo 'user namespaces'
  for capability in NET_ADMIN=12 SYS_CHROOT=18 SYS_PTRACE=19 MKNOD=27; do
    has_capability "${capability#*=}" || echo "CAP_${capability%=*}"
  done
}

# Print the missing kernel features that only some tests need, one per line.
list_missing_features() {
  has_writable_cgroup || echo 'a writable cgroup v2 hierarchy'
  for device in /dev/fuse /dev/net/tun; do
    # A container can have the device file without permission to open it.
    (: <"$device") 2>/dev/null || echo "$device"
  done
}

# Exit if the full suite cannot pass on this host, before anything is installed.
require_test_host() {
  command="LOWSUPER_TIER=any sh $0 test"
  missing=$(list_missing_privileges)
  [ -z "$missing" ] || command="sh $0 unit tests/property tests/sim"
  missing=$(printf '%s\n' "$missing" "$(list_missing_features)" | sed '/^$/d; s/^/  - /')
  [ -z "$missing" ] || die "the full test suite requires what this host lacks:
$missing
To run the tests that are possible here: $command"
}

# The tests mount over /tmp and /srv, and run Python as other users. In a fresh root, they depend
# neither on the location of the checkout nor on the software of the host.
test_in_fresh_root() {
  require_test_host
  exec sh "$root/vagrant/fresh-root.sh" env LOWSUPER_TIER=root sh vagrant/provision.sh test
}

# shellcheck disable=SC2086
set_up_tests() {
  install_packages $build_packages $example_packages $test_packages
  if [ "${LOWSUPER_TIER:-}" = vm ]; then
    # shellcheck disable=SC2046
    install_packages $(list_arm_packages armhf)
  fi
  install_editable test
  unpack_kernel "$venv/vm" $vm_kernels
  unpack_sshd
  unpack_rsyslog
  if [ -e "$venv/vm" ] && ! "$venv/bin/python" "$root/vagrant/appliance/target.py" arm64; then
    inform 'cannot prepare the arm64 packages; ARM appliances are unavailable'
  fi
  # The tests start lowsuper thousands of times, possibly with PYTHONDONTWRITEBYTECODE set.
  "$venv/bin/python" -m compileall -q "$root/lowsuper"
}

run_pytest() {
  "$venv/bin/python" -m pytest "$@"
}

# Compile the tests once instead of once per worker. The real run reports collection errors.
compile_tests() {
  PYTHONDONTWRITEBYTECODE='' "$venv/bin/python" -m pytest --collect-only --quiet "$@" >/dev/null ||
    true
}

# run_with_retry LIST [ARGUMENT...]: run pytest. If only tests marked "timing" fail, run those once
# more, serially. LIST is a scratch file; see tests/plugins/timing_retry.py.
run_with_retry() {
  retry_list=$1
  shift
  : >"$retry_list"
  status=0
  # A test that hangs fails with a traceback, instead of stalling the run.
  run_pytest --retry-list="$retry_list" -o faulthandler_timeout=900 \
    -o faulthandler_exit_on_timeout=true "$@" || status=$?
  [ -s "$retry_list" ] || return "$status"
  inform 'only timing-sensitive tests failed; retrying them serially'
  run_pytest --verbose "@$retry_list" || return
  inform 'warning: these tests passed only when retried:'
  cat "$retry_list" >&2
}

run_all_tests() {
  compile_tests tests/integration &
  compile_tests --ignore tests/integration
  wait "$!"
  # Most tests spend their time waiting, so use more workers than CPUs.
  run_with_retry "$venv/retried-tests" \
    --numprocesses $(($(nproc) * 7 / 2)) --dist loadgroup --durations 20
}

run_all_checks() {
  "$venv/bin/python" -m ruff check . || die 'ruff found problems'
  # mypy uses a single CPU, so it runs concurrently with the tests.
  "$venv/bin/python" -m mypy --strict lowsuper docs/generate.py &
  mypy_pid=$! result=0
  run_all_tests || result=$?
  wait "$mypy_pid" || die 'mypy found type errors; see the start of the output'
  return "$result"
}
