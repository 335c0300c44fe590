"""The table of master options, and lookup by name.

A known option is a reader directive (`READER_OPTIONS`), a setting (`OPTIONS`), or a uWSGI option
that lowsuper ignores or rejects (`config.advice.uwsgi_options`). Any other key is a placeholder.
"""

from __future__ import annotations

from lowsuper.config import values
from lowsuper.core.base.record import Record

# Option kinds. `config.handlers` maps each kind to a handler.
FLAG = "flag"  # a bool field
TEXT = "text"  # a non-empty string field
DIRECTORY = "directory"  # a field with an absolute path
MODE = "mode"
DURATION = "duration"
COMMANDS = "commands"  # as TEXTS; see `core.spec.lifecycle`
TEXTS = "texts"  # appended to a tuple field
EXEC_HOOK = "exec-hook"  # for this and the next three kinds, `field` is the phase
HOOK = "hook"
MOUNT_HOOK = "mount-hook"
UMOUNT_HOOK = "umount-hook"
TOUCH_HOOK = "touch-hook"
TOUCH_EXEC = "touch-exec"
ENV = "env"
UNENV = "unenv"
ENVDIR = "envdir"
DAEMON = "daemon"  # `field` is "control", or ""
DAEMON2 = "daemon2"
SMART = "smart"  # `field` is "daemonize", or ""
LOG_DATE = "log-date"
LOG_PREFIX = "log-prefix"  # a boolean; uWSGI's string form is ignored
LOG = "log"  # `field` selects the parser in `config.daemon.logs`
NAME = "name"
PREFIX = "prefix"  # a string with a space appended
KILL_DOMAIN = "kill-domain"
CONTROL = "control"  # `field` selects the parser in `control`
CAPS = "caps"
NAMESPACE = "namespace"  # from here to JAIL_FLAG, parsed by `jail`
CHROOT = "chroot"
PIVOT = "pivot"
UNSHARE = "unshare"
SETNS = "setns"
SETNS_SOCKET = "setns-socket"
SETNS_SKIP = "setns-skip"
KEEP_MOUNT = "keep"
SECCOMP = "seccomp"
JAIL_FLAG = "jail-flag"
USERS = "users"  # a boolean or an ID range
NETWORK = "network"  # a boolean or a network namespace to join
LINK = "link"
STATS = "stats"  # an address
STATS_MODE = "stats-mode"
CGROUP = "cgroup"  # parsed by `config.daemon.cgroups`
LEGION = "legion"  # parsed by `legion`
LEGION_DAEMON = "legion-daemon"  # `field` as for DAEMON
LEGION_SMART = "legion-smart"  # `field` as for SMART
CRON = "cron"  # `field` selects the syntax variant
ACCEPTED = "accepted"  # accepted, but the behavior is always enabled
HOOK_SHORTHAND = "hook-shorthand"  # shorthand for a hook; `field` is the phase and the handler
WAIT = "wait"  # `field` is the type of object to wait for
WAIT_TIMEOUT = "wait-timeout"  # `field` is "interface" or "fs"
LIMIT = "limit"  # a limit for all daemons; `field` is the resource
LOG_FILE = "log-file"  # log file permissions; `field` is "chmod" or "chown"
LOGGER = "logger"  # uWSGI's alternative to logto
BINSH = "binsh"
JAILED = "jailed"
IGNORE = "ignore-options"


class OptionDefinition(Record):
    """The declaration of a master option. Its description is in the manual."""

    names: tuple[str, ...]  # the canonical name, then its aliases
    kind: str  # selects the handler in `config.handlers`
    field: str  # a field of MasterSpec, or an argument for the handler
    value_type: str  # see `config.values`
    short: str = ""  # the short command-line option


def _row(names: str, kind: str, field: str, value_type: str, short: str = "") -> OptionDefinition:
    return OptionDefinition(tuple(names.split()), kind, field, value_type, short)


def _hook_rows(phase: str, *, mounts: bool = True) -> tuple[OptionDefinition, ...]:
    """Define the exec-PHASE and hook-PHASE options and, with `mounts`, [u]mount-PHASE."""
    rows = (
        _row(f"exec-{phase}", EXEC_HOOK, phase, values.COMMAND),
        _row(f"hook-{phase}", HOOK, phase, "HANDLER:ARGUMENTS"),
        _row(f"mount-{phase}", MOUNT_HOOK, phase, "FSTYPE SOURCE DIRECTORY [FLAGS [DATA]]"),
        _row(f"umount-{phase}", UMOUNT_HOOK, phase, "DIRECTORY [FLAGS]"),
    )
    return rows if mounts else rows[:2]


OPTIONS = (
    _row("attach-daemon", DAEMON, "", values.COMMAND),
    _row("attach-control-daemon", DAEMON, "control", values.COMMAND),
    _row("attach-daemon2", DAEMON2, "", "KEY=VALUE,..."),
    _row("smart-attach-daemon", SMART, "", "PIDFILE[,FREQ] COMMAND"),
    _row("smart-attach-daemon2", SMART, "daemonize", "PIDFILE[,FREQ] COMMAND"),
    _row("daemons-honour-stdin", FLAG, "daemons_honour_stdin", values.BOOLEAN),
    _row("honour-stdin", ACCEPTED, "", values.BOOLEAN),
    _row("env", ENV, "", "NAME=VALUE"),
    _row("run-env", TEXTS, "exports", "NAME=VALUE"),
    _row("unenv", UNENV, "", "VARIABLE"),
    _row("envdir", ENVDIR, "", values.DIRECTORY),
    _row("chdir", TEXT, "chdir", values.DIRECTORY),
    _row("umask", MODE, "umask", values.MODE),
    _row("uid", TEXT, "user", values.USER),
    _row("gid", TEXT, "group", values.GROUP),
    _row("add-gid", TEXTS, "add_groups", values.GROUP),
    _row("no-initgroups", FLAG, "no_initgroups", values.BOOLEAN),
    _row("cap", CAPS, "caps", "CAPABILITY,...|none"),
    _row("keep-caps", ACCEPTED, "", values.BOOLEAN),
    _row("drop-after-init drop-after-apps", ACCEPTED, "", values.BOOLEAN),
    _row("master-as-root", FLAG, "master_as_root", values.BOOLEAN),
    _row("max-fd", LIMIT, "nofile", values.INTEGER),
    _row("limit-nproc", LIMIT, "nproc", values.INTEGER),
    _row("limit-as", LIMIT, "as", values.SIZE),
    _row("prio", LIMIT, "nice", values.INTEGER),
    _row("reload-mercy", DURATION, "reload_mercy", values.TIME),
    _row("die-on-term", FLAG, "die_on_term", values.BOOLEAN),
    _row("exit-on-reload", FLAG, "exit_on_reload", values.BOOLEAN),
    _row("on-failure", COMMANDS, "on_failure", values.COMMAND),
    _row("exit-when-done", FLAG, "exit_when_done", values.BOOLEAN),
    _row("pidfile", TEXT, "pidfile", values.PATH),
    _row("pidfile2", TEXT, "pidfile2", values.PATH),
    _row("safe-pidfile safe-pidfile2", TEXT, "safe_pidfile", values.PATH),
    _row("state-dir", DIRECTORY, "state_dir", values.DIRECTORY),
    _row("runtime-dir", DIRECTORY, "runtime_dir", values.DIRECTORY),
    _row("control-socket", CONTROL, "control_socket", "PATH|none"),
    _row("control-mode", MODE, "control_mode", values.MODE),
    _row("control-owner", CONTROL, "control_owner", "USER[:GROUP]"),
    _row("control-allow", CONTROL, "control_allow", "USER|@GROUP REQUEST,..."),
    _row("daemonize", TEXT, "daemonize", values.PATH, "d"),
    _row("daemonize2", TEXT, "daemonize2", values.PATH),
    _row("logto", TEXT, "logto", values.PATH),
    _row("logto2", TEXT, "logto2", values.PATH),
    _row("logger", LOGGER, "", "file:PATH"),
    _row("logfile-chmod", LOG_FILE, "chmod", values.MODE),
    _row("logfile-chown", LOG_FILE, "chown", values.BOOLEAN),
    _row("log", LOG, "", "PATH|stdout|stderr|null|ring[:SIZE]"),
    _row("log-maxsize", LOG, "log_maxsize", values.SIZE),
    _row("log-max-age", LOG, "log_max_age", values.TIME),
    _row("log-backups", LOG, "log_backups", values.INTEGER),
    _row("log-backupname", LOG, "log_backupname", values.PATH),
    _row("log-format", LOG, "log_format", "text|json"),
    _row("touch-logrotate", TEXTS, "touch_logrotate", values.PATH),
    _row("touch-logreopen", TEXTS, "touch_logreopen", values.PATH),
    _row("log-reopen", ACCEPTED, "", values.BOOLEAN),
    _row("log-date logdate", LOG_DATE, "log_date", "BOOLEAN|FORMAT"),
    _row("log-prefix", LOG_PREFIX, "log_prefix", values.BOOLEAN),
    _row("touch-reload fs-reload fs-brutal-reload", TEXTS, "touch_reload", values.PATH),
    _row("touch-settle", DURATION, "touch_settle", values.TIME),
    _row("procname-master procname", TEXT, "procname_master", "TITLE"),
    _row("auto-procname", FLAG, "auto_procname", values.BOOLEAN),
    _row("procname-prefix", TEXT, "procname_prefix", "PREFIX"),
    _row("procname-prefix-spaced", PREFIX, "procname_prefix", "PREFIX"),
    _row("procname-append", TEXT, "procname_append", "SUFFIX"),
    _row("vacuum", FLAG, "vacuum", values.BOOLEAN),
    _row("master", ACCEPTED, "", values.BOOLEAN, "M"),
    _row("master-fifo", TEXTS, "master_fifo", values.PATH),
    _row("touch-exec", TOUCH_EXEC, "touch", "PATH COMMAND"),
    _row("print iprint", HOOK_SHORTHAND, "asap print", "MESSAGE"),
    *_hook_rows("asap"),
    *_hook_rows("pre-jail"),
    *_hook_rows("post-jail"),
    *_hook_rows("in-jail"),
    _row("jailed", JAILED, "", values.BOOLEAN),
    _row(
        "wait-for-interface wait-for-iface wait-interface wait-iface",
        WAIT,
        "interface",
        "INTERFACE",
    ),
    _row("wait-for-fs", WAIT, "fs", values.PATH),
    _row("wait-for-file", WAIT, "file", values.PATH),
    _row("wait-for-dir", WAIT, "dir", values.DIRECTORY),
    _row("wait-for-mountpoint", WAIT, "mountpoint", values.DIRECTORY),
    _row(
        "wait-for-interface-timeout wait-for-iface-timeout wait-interface-timeout"
        " wait-iface-timeout",
        WAIT_TIMEOUT,
        "interface",
        values.TIME,
    ),
    _row("wait-for-fs-timeout", WAIT_TIMEOUT, "fs", values.TIME),
    *_hook_rows("as-root"),
    _row("file-write", HOOK_SHORTHAND, "as-root writen", "PATH=LINE"),
    *_hook_rows("as-user", mounts=False),
    _row("chdir2", HOOK_SHORTHAND, "as-user chdir", values.DIRECTORY),
    _row("hook-master-start", HOOK_SHORTHAND, "as-user", "HANDLER:ARGUMENTS"),
    *_hook_rows("as-user-atexit", mounts=False),
    _row("hook-touch", TOUCH_HOOK, "touch", "PATH HANDLER:ARGUMENTS"),
    _row("instance", NAME, "name", values.NAME),
    _row("namespace ns", NAMESPACE, "namespace", "DIRECTORY[:HOSTNAME]"),
    _row(
        "namespace-keep-mount", KEEP_MOUNT, "keeps", "[ro:][optional:][mapped:]SOURCE[:TARGET[:ro]]"
    ),
    _row("namespace-standard-mounts", JAIL_FLAG, "standard_mounts", values.BOOLEAN),
    _row("namespace-readonly", JAIL_FLAG, "read_only", values.BOOLEAN),
    _row("namespace-tmpfs", KEEP_MOUNT, "tmpfs", values.DIRECTORY),
    _row("namespace-image", NAMESPACE, "image", "REFERENCE"),
    _row("image-dir", DIRECTORY, "image_dir", values.DIRECTORY),
    _row("namespace-hide-mounts", JAIL_FLAG, "hides_mounts", values.BOOLEAN),
    _row("namespace-net ns-net", NETWORK, "net", "BOOLEAN|NAME|PATH"),
    _row("namespace-publish", LINK, "published", "[ADDRESS:]HOSTPORT:PORT[/udp]"),
    _row("namespace-net-link", LINK, "links", "veth|macvlan:INTERFACE[,KEY=VALUE...]"),
    _row("namespace-overlay", JAIL_FLAG, "overlay", values.BOOLEAN),
    _row("namespace-seccomp", SECCOMP, "seccomp", "off|default|strict|PATH"),
    _row("namespace-user", USERS, "users", "BOOLEAN|BASE[:COUNT]"),
    _row("chroot", CHROOT, "chroot", values.DIRECTORY),
    _row("pivot-root", PIVOT, "pivot-root", "NEW_ROOT [OLD_ROOT]"),
    _row("unshare", UNSHARE, "unshare", "NAMESPACE,..."),
    _row("unshare2", UNSHARE, "unshare2", "NAMESPACE,..."),
    _row("cgroup", CGROUP, "cgroup", values.DIRECTORY),
    _row("cgroup-opt", CGROUP, "cgroup_settings", "FILE=VALUE"),
    _row("cgroup-dir-mode", CGROUP, "cgroup_mode", values.MODE),
    _row("setns", SETNS, "setns", values.PATH),
    _row("setns-socket", SETNS_SOCKET, "setns_socket", values.PATH),
    _row("setns-socket-skip setns-skip", SETNS_SKIP, "setns_skip", "NAMESPACE,..."),
    _row("setns-preopen", ACCEPTED, "", values.BOOLEAN),
    _row("stats stats-server", STATS, "stats", values.ADDRESS),
    _row("stats-http", FLAG, "stats_http", values.BOOLEAN),
    _row("stats-minified stats-min", FLAG, "stats_minified", values.BOOLEAN),
    _row("stats-no-cores", ACCEPTED, "", values.BOOLEAN),
    _row("stats-no-metrics", ACCEPTED, "", values.BOOLEAN),
    _row("metrics", STATS, "metrics", values.ADDRESS),
    _row("chmod-socket chmod", STATS_MODE, "socket_mode", values.MODE),
    _row("legion", LEGION, "", "LEGION ADDRESS VALOR CIPHER:SECRET [IV]"),
    _row("legion-mcast", LEGION, "", "LEGION ADDRESS VALOR CIPHER:SECRET [IV]"),
    _row("legion-node", LEGION, "", "LEGION ADDRESS"),
    _row("legion-link", LEGION, "", "LEGION INTERFACE"),
    _row("legion-secret-next", LEGION, "", "LEGION CIPHER:SECRET [IV]"),
    _row("legion-nopreempt", LEGION, "", "LEGION [BOOLEAN]"),
    _row("legion-quorum", LEGION, "", "LEGION COUNT"),
    _row("legion-freq", LEGION, "", values.TIME),
    _row("legion-tolerance", LEGION, "", values.TIME),
    _row("legion-skew-tolerance", LEGION, "", values.TIME),
    _row("legion-death-on-lord-error", LEGION, "", values.TIME),
    _row("legion-scroll", LEGION, "", "LEGION STRING"),
    _row("legion-scroll-max-size", LEGION, "", values.INTEGER),
    _row("legion-scroll-list-max-size", LEGION, "", values.INTEGER),
    _row("legion-setup", LEGION, "", "LEGION ACTION"),
    _row("legion-join", LEGION, "", "LEGION ACTION"),
    _row("legion-lord", LEGION, "", "LEGION ACTION"),
    _row("legion-unlord", LEGION, "", "LEGION ACTION"),
    _row("legion-death", LEGION, "", "LEGION ACTION"),
    _row("legion-node-joined", LEGION, "", "LEGION ACTION"),
    _row("legion-node-left", LEGION, "", "LEGION ACTION"),
    _row("legion-attach-daemon", LEGION_DAEMON, "", "LEGION COMMAND"),
    _row("legion-smart-attach-daemon", LEGION_SMART, "", "LEGION PIDFILE[,FREQ] COMMAND"),
    _row("legion-smart-attach-daemon2", LEGION_SMART, "daemonize", "LEGION PIDFILE[,FREQ] COMMAND"),
    _row("cron", CRON, "", "MINUTE HOUR DAY MONTH WEEKDAY COMMAND"),
    _row("unique-cron", CRON, "unique", "MINUTE HOUR DAY MONTH WEEKDAY COMMAND"),
    _row("cron2", CRON, "keys", "[KEY=VALUE,...] COMMAND"),
    _row("legion-cron cron-legion", CRON, "legion", "LEGION MINUTE HOUR DAY MONTH WEEKDAY COMMAND"),
    _row(
        "unique-legion-cron unique-cron-legion",
        CRON,
        "legion",
        "LEGION MINUTE HOUR DAY MONTH WEEKDAY COMMAND",
    ),
    _row("cron-harakiri", CRON, "harakiri", "SECONDS"),
    _row("legion-etcd", LEGION, "", "LEGION URL[,URL...] [TTL]"),
    _row("legion-etcd-valor", LEGION, "", "LEGION VALOR"),
    _row("legion-etcd-ca", LEGION, "", "LEGION PATH"),
    _row("legion-etcd-cert", LEGION, "", "LEGION PATH"),
    _row("legion-etcd-key", LEGION, "", "LEGION PATH"),
    _row("legion-etcd-user", LEGION, "", "LEGION USER:PASSWORD"),
    _row("legion-user", TEXT, "legion_user", values.USER),
    _row("multicast-ttl", LEGION, "", values.INTEGER),
    _row("kill-domain", KILL_DOMAIN, "kill_domain", "auto|cgroup|shim"),
    _row("binsh", BINSH, "", values.PATH),
    _row("ignore-options", IGNORE, "", values.NAMES),
    _row(
        "re-fork re-fork-as-root re-fork-post-jail refork refork-as-root refork-post-jail",
        ACCEPTED,
        "",
        values.BOOLEAN,
    ),
)
"""All master options that lowsuper implements."""

HOOK_KINDS = (*(HOOK, MOUNT_HOOK, UMOUNT_HOOK, EXEC_HOOK, HOOK_SHORTHAND, TOUCH_HOOK, TOUCH_EXEC),)
"""The hook kinds, in the order in which they run within a phase, as in uWSGI."""

COMPAT_KINDS = (LIMIT, LOGGER, LOG_FILE, WAIT, WAIT_TIMEOUT, BINSH, JAILED)
"""The option kinds handled by `uwsgi_compat`."""

DAEMON_KINDS = frozenset((DAEMON, DAEMON2, SMART, LEGION_DAEMON, LEGION_SMART, CRON))
FLAG_KINDS = frozenset((FLAG, ACCEPTED, JAILED, LOG_PREFIX))
OPTIONAL_KINDS = frozenset((LOG_DATE, STATS_MODE))
"""Option kinds with an optional argument, which must be attached, as in `-C666`."""

READER_OPTIONS = {
    "ini": True,
    "yaml": True,
    "yml": True,
    "json": True,
    "js": True,
    "xml": True,
    "xmlconfig": True,
    "config": True,
    "include": True,
    "inherit": True,
    "set": True,
    "set-ph": True,
    "set-placeholder": True,
    "declare-option": True,
    "declare-option2": True,
    "strict": False,
    "early-envdir": True,
    "for": True,
    "for-glob": True,
    "for-times": True,
    "for-readline": True,
    "if-opt": True,
    "if-not-opt": True,
    "if-env": True,
    "if-not-env": True,
    "ifenv": True,
    "if-reload": False,
    "if-not-reload": False,
    "if-hostname": True,
    "if-not-hostname": True,
    "if-hostname-match": True,
    "if-not-hostname-match": True,
    "if-exists": True,
    "if-not-exists": True,
    "ifexists": True,
    "if-plugin": True,
    "if-not-plugin": True,
    "ifplugin": True,
    "if-file": True,
    "if-not-file": True,
    "if-dir": True,
    "if-not-dir": True,
    "ifdir": True,
    "if-directory": True,
    "else": False,
    "end": False,
    "endfor": False,
    "end-for": False,
    "endif": False,
    "end-if": False,
}
"""The reader directives, and whether each takes an argument on the command line."""

IGNORED_APPLICATION, IGNORED_LOG, IGNORED_CRON, IGNORED_LOCK = "application", "log", "cron", "lock"

NAMES = {name: row for row in OPTIONS for name in row.names}
"""Master options by name, including aliases."""


def normalize(name: str) -> str:
    """Normalize an option name by replacing underscores with hyphens."""
    return name.replace("_", "-")


def find_row(name: str) -> OptionDefinition | None:
    """Look up a master option, treating hyphens and underscores as equivalent."""
    return NAMES.get(name) or NAMES.get(normalize(name))


def find_reader_option(name: str) -> str:
    """Return the normalized name if it is a reader directive, otherwise ""."""
    name = normalize(name)
    return name if name in READER_OPTIONS else ""


def explain_unsupported(name: str) -> tuple[str, str] | None:
    """Return the error message and advice for a rejected uWSGI option, otherwise None."""
    from lowsuper.config.advice.uwsgi_options import UNSUPPORTED  # lazy for fast startup

    return UNSUPPORTED.get(normalize(name))


def ignored_category(name: str) -> str:
    """Return the `IGNORED_*` category of an ignored uWSGI option, otherwise ""."""
    from lowsuper.config.advice.uwsgi_options import APPLICATION, CRON, LOCKS, LOGS

    for kind, names in (
        (IGNORED_APPLICATION, APPLICATION),
        (IGNORED_LOG, LOGS),
        (IGNORED_CRON, CRON),
        (IGNORED_LOCK, LOCKS),
    ):
        if name in names or normalize(name) in names:
            return kind
    return ""


def is_daemon(name: str) -> bool:
    """Return whether an option defines a daemon."""
    row = find_row(name)
    return row is not None and row.kind in DAEMON_KINDS


def needs_compat_warning(row: OptionDefinition, name: str) -> bool:
    """Return whether an option may be meant only for uWSGI and needs a startup warning."""
    return row.kind in (LIMIT, LOG_FILE) or normalize(name).startswith("fs-")


def is_option(name: str) -> bool:
    """Return whether a name is a known lowsuper or uWSGI option."""
    return (
        find_row(name) is not None
        or bool(find_reader_option(name))
        or explain_unsupported(name) is not None
        or bool(ignored_category(name))
    )


def is_reserved(name: str) -> bool:
    """Return whether a name is an option and therefore cannot be a placeholder.

    `log` is exempt because older files may use it as a placeholder.
    """
    return name != "log" and is_option(name)


def list_implemented() -> list[str]:
    """Return the names of all options and directives that lowsuper implements."""
    return [*NAMES, *READER_OPTIONS]


def list_names() -> list[str]:
    """Return all known option names, with the implemented options first."""
    from lowsuper.config.advice.uwsgi_options import APPLICATION, CRON, LOCKS, LOGS, UNSUPPORTED

    return [*list_implemented(), *UNSUPPORTED, *sorted(CRON | LOGS | LOCKS), *sorted(APPLICATION)]


def find_short(letter: str) -> str:
    """Return the long name of a short command-line option, or ""."""
    from lowsuper.config.advice.uwsgi_options import SHORT

    for row in OPTIONS:
        if row.short == letter:
            return row.names[0]
    return {"S": "set"}.get(letter) or SHORT.get(letter, "")


_IGNORED_IF_EMPTY = frozenset(
    (
        *("add-gid", "touch-reload", "touch-logrotate", "touch-logreopen", "reload-mercy"),
        *("procname-master", "procname-prefix", "procname-append"),
        *(EXEC_HOOK, TOUCH_EXEC, DAEMON, UNENV, STATS),
    )
)
"""Names and kinds of options for which uWSGI tolerates an empty value."""


def is_ignored_if_empty(row: OptionDefinition) -> bool:
    """Return whether an empty value, common in templated files, disables the option."""
    return row.names[0] in _IGNORED_IF_EMPTY or row.kind in _IGNORED_IF_EMPTY


def is_flag(row: OptionDefinition) -> bool:
    """Return whether an option is a boolean flag."""
    return row.kind in FLAG_KINDS or row.names[0] == "logfile-chown"


def takes_argument(name: str) -> bool:
    """Return whether a known option requires an argument on the command line."""
    from lowsuper.config.advice.uwsgi_options import WITHOUT_ARGUMENT

    row = find_row(name)
    if row is not None:
        return not is_flag(row) and row.kind not in OPTIONAL_KINDS
    if name in WITHOUT_ARGUMENT:
        return False
    name = normalize(name)
    return READER_OPTIONS.get(name, name not in WITHOUT_ARGUMENT)


def may_take_argument(name: str) -> bool:
    """Return whether a short option accepts an optional attached argument."""
    row = find_row(name)
    return row is not None and row.kind in OPTIONAL_KINDS


def find_by_prefix(prefix: str) -> list[str]:
    """Return the long option names that start with a prefix."""
    prefix = normalize(prefix)
    return [name for name in dict.fromkeys(list_names()) if name.startswith(prefix)]
