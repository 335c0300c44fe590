"""What people bring from other tools: their names for our keys, and how their files look.

Pure, and only for messages: nothing here changes what a file means.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection

    from lowsuper.config.text import Parsed

OTHER_NAMES = {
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
    "stderr_logfile": "log",
    "logfile": "log",
    "stdout_logfile_maxbytes": "log_maxsize",
    "stdout_logfile_backups": "log_backups",
    # systemd
    "execstart": "command",
    "execreload": "reloadsignal",
    "execstop": "stopsignal",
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
    # compose files, circus, and what one guesses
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
    "logto": "log",
    "program": "command",
}
"""Keys of other supervisors, in lower case, and ours that come nearest."""

_EACH = "write a section for each"
ADVICE = {
    "autostart": "leave it out: each daemon is started that has no start = manual",
    "wantedby": "leave it out: each daemon is started",
    **dict.fromkeys(("numprocs", "instances", "replicas", "scale"), _EACH),
    "priority": "requires and after say what comes first",
    "redirect_stderr": "leave it out: both go to log",
    "execstartpre": "write a section with type = oneshot, and name it in requires",
    "image": "a program is run here, not an image: give its command",
}
"""What to do about keys of other supervisors that have no counterpart."""

_SECTIONS = (
    (("program:", "group:", "eventlistener:"), ("supervisord", "supervisorctl"), "supervisord"),
    ((), ("Unit", "Service", "Install", "Socket", "Timer"), "systemd"),
    (("watcher:",), ("circus",), "circus"),
    ((), ("services",), "docker compose"),
    ((), ("processes",), "process-compose"),
    ((), ("apps",), "pm2"),
)


def find_name(name: str, known: Collection[str]) -> str:
    """Return the known name that another tool's, or one in other letters, surely means, or "".

    Args:
        name: as it was written.
        known: the names that can stand there.
    """
    word = name.strip().lower()
    for each in (word, word.replace("-", "_"), word.replace("_", "-")):
        if each in known and each != name:
            return each
        other = OTHER_NAMES.get(each, "")
        if other in known:
            return other
    return ""


def find_advice(name: str, known: Collection[str]) -> str:
    """Return what to write in place of another tool's name, as a phrase, or ""."""
    near = find_name(name, known)
    return f"did you mean {near}?" if near else ADVICE.get(name.lower().replace("-", "_"), "")


def advise_on_file(foreign: str, path: str) -> str:
    """Return the way out for a file of another tool, as `recognize` named it, or ""."""
    can_be_read = foreign.endswith(("supervisord", "Procfile", "compose", "systemd"))
    return f"lowsuper convert {path} makes one of it" if can_be_read else ""


def recognize(parsed: Parsed) -> str:
    """Return whose file a text without a section of ours looks like: "a file of supervisord"."""
    for prefixes, names, tool in _SECTIONS:
        for _, header in parsed.headers:
            if header in names or (prefixes and header.startswith(prefixes)):
                return f"a file of {tool}"
    first = next((line.key.partition(" ")[0] for line in parsed.lines if not line.section), "")
    is_process = len(first) > 1 and first.endswith(":") and first[:-1].isidentifier()
    return "a Procfile" if is_process and not parsed.headers else ""
