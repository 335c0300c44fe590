"""Builds the main process of a service that has none which lowsuper could follow.

That is a shell. It runs the start command, and reports readiness on descriptor 9.
"""

from __future__ import annotations

from lowsuper.convert.systemd.restart import ANY_CODE

_START = '"$@" 9>&-; s=$?; case $s in {codes}) ;; *) exit $s;; esac'
_SET_LISTEN_PID = 'LISTEN_PID=$$ exec "$@"'
"""Passes the sockets of the shell to its child; see sd_listen_fds(3)."""
_READY = "echo >&9"
_SLEEP = "exec /bin/sleep infinity"
_FIND_SERVER = (
    "scan() { for p in /proc/[0-9]*; do read -r s <$p/stat || continue; "
    'case ${s##*") "} in ?" $PPID "*) [ $p != /proc/$$ ] && '
    "! /bin/grep -qvxFf $p/cgroup /proc/$$/cgroup && [ -e $p ] && return;; esac; "
    "done 2>/dev/null; false; }; find_server() { scan || scan; }"
)
"""Sets `p` to a process that the start command has left behind.

The shell's parent adopts it. That is either the daemon's own shim, or the master, whose children
differ in their cgroup. A scan misses a process that forks and exits meanwhile, and its child too,
so it is repeated. The unit's PATH may lack the system's programs.
"""
_WATCH = (
    "trap exit QUIT; "  # bash would ignore this stop signal
    f"{_FIND_SERVER}; find_server || {{ {_READY}; {_SLEEP}; }}; {_READY}; "
    "while find_server; do while [ -e $p ]; do /bin/sleep 1; done; done; "
    "echo the server has exited >&2; exit 1"
)
"""Fails when the last process is gone. Without any, the command has asked another server to act."""


def wrap(
    words: tuple[str, ...], success: list[str], *, has_sockets: bool, watches_server: bool
) -> tuple[str, ...]:
    """Return the arguments that run a start command, and stay if its exit code is a success."""
    codes = "*" if ANY_CODE in success else "|".join(["0", *filter(str.isdecimal, success)])
    rest = _WATCH if watches_server else f"{_READY}; {_SLEEP}"
    wrapper = ("/bin/sh", "-c", _SET_LISTEN_PID, "sh") if has_sockets else ()
    return ("/bin/sh", "-c", f"{_START.format(codes=codes)}; {rest}", "sh", *wrapper, *words)
