"""Rules for which daemons can start at boot before the master.

lowsuper-init starts these daemons, and can do no more than spawn a program. See EARLY DAEMONS in
lowsuper-init(8).
"""

from __future__ import annotations

from collections.abc import Iterator

from lowsuper.core.spec.model import EARLY
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

SUPPORTED_FIELDS = frozenset(
    (
        *("name", "command", "origin", "stem", "groups", "start", "kind", "control", "notify_pid"),
        *("stop_signal", "reload_signal", "stop_group", "stop_timeout", "touch", "replica"),
        *("watch", "watch_ignore", "keep_children"),
        "devices",  # derived from fields that are reported themselves
        *("stop_command", "reload_command", "post_stop", "on_failure"),
        *("restart", "backoff", "max_throttle", "max_restarts", "on_give_up", "success_codes"),
        *("quick_restart", "user", "group", "chdir", "env", "clean_env", "tty", "ns_init", "freq"),
        *("limits", "nice", "oom_score", "umask", "no_new_privs", "caps", "seccomp"),
        *("no_restart_codes", "ignore_sigpipe", "stop_first", "auto_revert"),
        *("exponential_backoff", "default_uptime"),
    )
)
"""The fields that an early daemon may set.

They are either part of the spawn plan or only matter after the start. Any other field requires the
master or another program to be running first.
"""


def unsupported_fields(daemon: DaemonSpec) -> Iterator[str]:
    """Yield the configured fields of a daemon that prevent an early start."""
    defaults = type(daemon).field_defaults
    daemon = daemon.replace(log_timestamps=daemon.log_timestamps or None)
    for name in daemon.__match_args__:
        if name not in SUPPORTED_FIELDS and getattr(daemon, name) != defaults[name]:
            yield name


def refusal_reason(spec: MasterSpec) -> str:
    """Return why the daemons of a configuration cannot be started early, or ""."""
    if any(hook.phase not in ("as-user-atexit", "touch") for hook in spec.hooks):
        return "startup hooks must run before any daemon"
    if (spec.user, spec.group) != (None, None) and not spec.master_as_root:
        return "the master switches users before starting daemons"
    if all((each.chdir or "").startswith("/") for each in spec.daemons if each.start == EARLY):
        spec = spec.replace(chdir=None)
    for name in ("chdir", "umask", "cgroup", "caps", "daemons_honour_stdin"):
        value = getattr(spec, name)
        if value is not None and value is not False:  # 0 is a valid umask
            return f"the {name.replace('_', '-')} option must take effect before any daemon starts"
    if spec.kill_domain == "shim":
        return "early daemons need a cgroup, but kill-domain = shim is set"
    return ""
