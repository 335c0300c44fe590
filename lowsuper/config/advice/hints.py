"""Hints for users of other supervisors: equivalent key names and file type detection.

Hints are used only in messages; they never change the meaning of a configuration.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

    from lowsuper.config.read.ini import ParsedFile

EQUIVALENT_KEYS = {
    # supervisord
    "directory": "chdir",
    "environment": "env",
    "autorestart": "restart",
    "startretries": "max_restarts",
    "startsecs": "min_uptime",
    "stopwaitsecs": "stop_timeout",
    "stopasgroup": "stop_group",
    "killasgroup": "stop_group",
    "exitcodes": "success_codes",
    "stdout_logfile": "log",
    "stderr_logfile": "log_stderr",
    "logfile": "log",
    "stdout_logfile_maxbytes": "log_maxsize",
    "stdout_logfile_backups": "log_backups",
    # systemd
    "execstart": "command",
    "execreload": "reload_command",
    "execstop": "stop_command",
    "execstartpre": "pre_start",
    "execstoppost": "post_stop",
    "onfailure": "on_failure",
    "workingdirectory": "chdir",
    "rootdirectory": "root",
    "environmentfile": "envfile",
    "loadcredential": "credential",
    "restartsec": "backoff",
    "startlimitburst": "max_restarts",
    "timeoutstartsec": "start_timeout",
    "timeoutstopsec": "stop_timeout",
    "killsignal": "stopsignal",
    "killmode": "stop_group",
    "watchdogsec": "watchdog",
    "notifyaccess": "notify_access",
    "nonewprivileges": "no_new_privs",
    "ambientcapabilities": "caps",
    "capabilityboundingset": "caps",
    "supplementarygroups": "add-gid",
    "ttypath": "tty",
    "standardoutput": "log",
    "standarderror": "log_stderr",
    "oncalendar": "at",
    "oomscoreadjust": "oom_score",
    "limitnofile": "rlimit_nofile",
    "limitnproc": "rlimit_nproc",
    "limitas": "rlimit_as",
    "limitcore": "rlimit_core",
    "memorymax": "cgroup_memory_max",
    "memoryhigh": "cgroup_memory_high",
    "tasksmax": "cgroup_pids_max",
    "cpuquota": "cgroup_cpu_max",
    "cpuweight": "cgroup_cpu_weight",
    # Compose, circus and common guesses
    "depends_on": "requires",
    "env_file": "envfile",
    "working_dir": "chdir",
    "workdir": "chdir",
    "cwd": "chdir",
    "user": "uid",
    "group": "gid",
    "entrypoint": "command",
    "stop_grace_period": "stop_timeout",
    "stop_signal": "stopsignal",
    "healthcheck": "health",
    "mem_limit": "cgroup_memory_max",
    "graceful_timeout": "stop_timeout",
    "container_name": "name",
    "volumes": "mounts",
    "ports": "listen",
    "schedule": "at",
    "logto": "log",
    "program": "command",
}
"""The closest lowsuper key for each lowercase key of another supervisor."""

ADVICE = {
    "autostart": "remove it; daemons start automatically unless start = manual is set",
    "wantedby": "remove it; daemons start automatically",
    **dict.fromkeys(("numprocs", "instances", "scale"), "use replicas = N"),
    "priority": "use `requires` or `after` to set the start order",
    "redirect_stderr": "remove it; `log` captures both stdout and stderr",
    "edition": "put it in [lowsuper]",
    "image": "set the image key in a [daemon:NAME] section",
}
"""Advice for keys of other supervisors that have no lowsuper equivalent."""

_SECTIONS = (
    (("program:", "group:", "eventlistener:"), ("supervisord", "supervisorctl"), "supervisord"),
    ((), ("Unit", "Service", "Install", "Socket", "Timer"), "systemd"),
    (("watcher:",), ("circus",), "circus"),
    ((), ("services",), "docker compose"),
    ((), ("processes",), "process-compose"),
    ((), ("apps",), "pm2"),
)


def find_name(name: str, candidates: Collection[str]) -> str:
    """Return the valid name for another tool's key or a differently cased key, or ""."""
    word = name.strip().lower()
    for each in (word, word.replace("-", "_"), word.replace("_", "-")):
        if each in candidates and each != name:
            return each
        other = EQUIVALENT_KEYS.get(each, "")
        if other in candidates:
            return other
    return ""


def find_advice(name: str, candidates: Collection[str]) -> str:
    """Return advice on replacing another tool's key, or ""."""
    suggestion = find_name(name, candidates)
    return (
        f"did you mean {suggestion}?"
        if suggestion
        else ADVICE.get(name.lower().replace("-", "_"), "")
    )


def advise_on_file(foreign: str, path: str) -> str:
    """Suggest `lowsuper convert` if it supports the file type from `detect_file_type`."""
    is_convertible = foreign.endswith(("supervisord", "Procfile", "compose", "systemd"))
    return f"convert it with: lowsuper convert {path}" if is_convertible else ""


def detect_file_type(parsed: ParsedFile) -> str:
    """Describe another tool's file, such as "a Procfile"; return "" if unrecognized."""
    for prefixes, names, tool in _SECTIONS:
        for _, header in parsed.headers:
            if header in names or (prefixes and header.startswith(prefixes)):
                return f"a configuration file for {tool}"
    first = next((line.key.partition(" ")[0] for line in parsed.lines if not line.section), "")
    is_process = len(first) > 1 and first.endswith(":") and first[:-1].isidentifier()
    return "a Procfile" if is_process and not parsed.headers else ""
