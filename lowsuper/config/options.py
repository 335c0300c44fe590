"""The one table of the instance's options, and how their names are looked up.

An option is known in one of three ways: it acts while files are read (`READER_OPTIONS`), it is
applied (`OPTIONS`), or it is one of uWSGI's that lowsuper does not apply (`config.known`): most do
nothing, a few are refused. Any other key is a placeholder.
"""

from __future__ import annotations

from lowsuper.config import values
from lowsuper.core.record import Record

# How a value is read and where it goes; `config.build` has one function for each.
FLAG = "flag"  # a bool field
TEXT = "text"  # a field with one text; empty is an error
DIRECTORY = "directory"  # a field with an absolute path
MODE = "mode"
DURATION = "duration"
TEXTS = "texts"  # appended to a tuple field
EXEC_HOOK = "exec-hook"  # `field` is the phase, of this kind and the next three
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
LOG_PREFIX = "log-prefix"  # a boolean, or a text of uWSGI's, which does nothing
LOG = "log"  # `field` says which function of `config.logs` reads it
NAME = "name"
PREFIX = "prefix"  # a text that a blank is added to
RUNG = "rung"
CONTROL = "control"  # `field` says which function of `config.control` reads it
CAPS = "caps"
NAMESPACE = "namespace"  # `field` is a key of what `config.jail` reads, up to JAIL_FLAG
CHROOT = "chroot"
PIVOT = "pivot"
UNSHARE = "unshare"
SETNS = "setns"
SETNS_SOCKET = "setns-socket"
SETNS_SKIP = "setns-skip"
KEEP = "keep"
SECCOMP = "seccomp"
JAIL_FLAG = "jail-flag"
USERS = "users"  # a boolean, or ids
NETWORK = "network"  # a boolean, or what network is joined
LINK = "link"
STATS = "stats"  # an address
STATS_MODE = "stats-mode"
CGROUP = "cgroup"  # `field` is of what `config.cgroups` reads
LEGION = "legion"  # `config.legion` reads it
LEGION_DAEMON = "legion-daemon"  # `field` is as of DAEMON
LEGION_SMART = "legion-smart"  # `field` is as of SMART
CRON = "cron"  # `field` says how `config.cron` reads it
ACCEPTED = "accepted"  # what it asks for is always so
DEED = "deed"  # a hook: `field` is the phase, and the handler that gets the value
WAIT = "wait"  # a hook that waits: `field` is what for
WAIT_TIMEOUT = "wait-timeout"  # `field` is of which of them, as in WAITS
LIMIT = "limit"  # of the master, for its daemons: `field` is of what
LOG_FILE = "log-file"  # who may read the log file: `field` is the program that changes that
LOGGER = "logger"  # uWSGI's other way to name a log file
BINSH = "binsh"
JAILED = "jailed"
IGNORE = "ignore-options"


class OptionRow(Record):
    """The declaration of a master option. Its description is in the manual."""

    names: tuple[str, ...]  # the canonical name, then its aliases
    kind: str  # selects the handler in `config.build`
    field: str  # a field of MasterSpec, or an argument for the handler
    value_type: str  # see `config.values`
    short: str = ""  # the short command-line option


def _row(names: str, kind: str, field: str, value_type: str, short: str = "") -> OptionRow:
    return OptionRow(tuple(names.split()), kind, field, value_type, short)


def _hook_rows(phase: str, *, mounts: bool = True) -> tuple[OptionRow, ...]:
    """Return the hook options of a phase. As in uWSGI, only privileged phases can mount."""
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
    _row("print iprint", DEED, "asap print", "MESSAGE"),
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
    _row("file-write", DEED, "as-root writen", "PATH=LINE"),
    *_hook_rows("as-user", mounts=False),
    _row("chdir2", DEED, "as-user chdir", values.DIRECTORY),
    _row("hook-master-start", DEED, "as-user", "HANDLER:ARGUMENTS"),
    *_hook_rows("as-user-atexit", mounts=False),
    _row("hook-touch", TOUCH_HOOK, "touch", "PATH HANDLER:ARGUMENTS"),
    _row("instance", NAME, "name", values.NAME),
    _row("namespace ns", NAMESPACE, "namespace", "DIRECTORY[:HOSTNAME]"),
    _row("namespace-keep-mount", KEEP, "keeps", "[ro:][optional:][mapped:]SOURCE[:TARGET]"),
    _row("namespace-hide-mounts", JAIL_FLAG, "hides_mounts", values.BOOLEAN),
    _row("namespace-net ns-net", NETWORK, "net", "BOOLEAN|NAME|PATH"),
    _row("namespace-net-link", LINK, "links", "veth|macvlan:INTERFACE[,KEY=VALUE...]"),
    _row("namespace-overlay", JAIL_FLAG, "overlay", values.BOOLEAN),
    _row("namespace-seccomp", SECCOMP, "seccomp", "off|default|PATH"),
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
    _row("kill-domain", RUNG, "kill_domain", "auto|cgroup|shim"),
    _row("binsh", BINSH, "", values.PATH),
    _row("ignore-options", IGNORE, "", values.NAMES),
    _row(
        "re-fork re-fork-as-root re-fork-post-jail refork refork-as-root refork-post-jail",
        ACCEPTED,
        "",
        values.BOOLEAN,
    ),
)
"""Every option that is applied."""

HOOK_KINDS = (*(HOOK, MOUNT_HOOK, UMOUNT_HOOK, EXEC_HOOK, DEED, TOUCH_HOOK, TOUCH_EXEC),)
"""In the order in which a phase runs its hooks, which is uWSGI's: `config.hooks` reads them."""

INHERITED_KINDS = (LIMIT, LOGGER, LOG_FILE, WAIT, WAIT_TIMEOUT, BINSH, JAILED)
"""What `config.inherited` reads."""

DAEMON_KINDS = frozenset((DAEMON, DAEMON2, SMART, LEGION_DAEMON, LEGION_SMART, CRON))
FLAG_KINDS = frozenset((FLAG, ACCEPTED, JAILED, LOG_PREFIX))
OPTIONAL_KINDS = frozenset((LOG_DATE, STATS_MODE))
"""What may have an argument on the command line, in the same word only: `-C666`."""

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
"""What acts while files are read, and whether it takes an argument on the command line."""

IDLE_APPLICATION, IDLE_LOG, IDLE_CRON, IDLE_LOCK = "application", "log", "cron", "lock"

NAMES = {name: row for row in OPTIONS for name in row.names}
"""Every name of an option that is applied."""


def normalize(name: str) -> str:
    """Return an option's name with hyphens for underscores."""
    return name.replace("_", "-")


def find_row(name: str) -> OptionRow | None:
    """Return the row of an option that is applied, hyphen and underscore alike, or None."""
    return NAMES.get(name) or NAMES.get(normalize(name))


def find_reader_option(name: str) -> str:
    """Return the name of an option that acts while files are read, or ""."""
    name = normalize(name)
    return name if name in READER_OPTIONS else ""


def explain_refusal(name: str) -> tuple[str, str] | None:
    """Return why an option is refused, and advice or ""; None if it is not."""
    from lowsuper.config.known import REFUSED  # long, and many files hold only applied options

    return REFUSED.get(normalize(name))


def find_idle(name: str) -> str:
    """Return what an option of uWSGI's that does nothing here is about, or "" for all others.

    Returns:
        One of IDLE_APPLICATION, IDLE_LOG, IDLE_CRON and IDLE_LOCK.
    """
    from lowsuper.config.known import APPLICATION, CRON, LOCKS, LOGS

    for kind, names in (
        (IDLE_APPLICATION, APPLICATION),
        (IDLE_LOG, LOGS),
        (IDLE_CRON, CRON),
        (IDLE_LOCK, LOCKS),
    ):
        if name in names or normalize(name) in names:
            return kind
    return ""


def is_daemon(name: str) -> bool:
    """Tell whether an option makes a daemon."""
    row = find_row(name)
    return row is not None and row.kind in DAEMON_KINDS


def is_announced(row: OptionRow, name: str) -> bool:
    """Tell whether an option is named at the start: a file of uWSGI's may not want it here.

    Args:
        row: the option's.
        name: how it was written.
    """
    return row.kind in (LIMIT, LOG_FILE) or normalize(name).startswith("fs-")


def is_option(name: str) -> bool:
    """Tell whether a name is an option of any kind."""
    return (
        find_row(name) is not None
        or bool(find_reader_option(name))
        or explain_refusal(name) is not None
        or bool(find_idle(name))
    )


def is_reserved(name: str) -> bool:
    """Tell whether a name cannot be a placeholder; `log` came late, and files may have theirs."""
    return name != "log" and is_option(name)


def list_applied() -> list[str]:
    """Return the names of the options that do something here."""
    return [*NAMES, *READER_OPTIONS]


def list_names() -> list[str]:
    """Return every known name, for suggestions: what is applied comes first."""
    from lowsuper.config.known import APPLICATION, CRON, LOCKS, LOGS, REFUSED

    return [*list_applied(), *REFUSED, *sorted(CRON | LOGS | LOCKS), *sorted(APPLICATION)]


def find_short(letter: str) -> str:
    """Return the name of the option that has a letter on the command line, or ""."""
    from lowsuper.config.known import SHORT

    for row in OPTIONS:
        if row.short == letter:
            return row.names[0]
    return {"S": "set"}.get(letter) or SHORT.get(letter, "")


_IDLE_IF_EMPTY = frozenset(
    (
        *("add-gid", "touch-reload", "touch-logrotate", "touch-logreopen", "reload-mercy"),
        *("procname-master", "procname-prefix", "procname-append"),
        *(EXEC_HOOK, TOUCH_EXEC, DAEMON, UNENV, STATS),
    )
)
"""Names and kinds of options with which uWSGI starts if they have no value."""


def is_idle_if_empty(row: OptionRow) -> bool:
    """Tell whether an option without a value is one left out, as files made of templates have."""
    return row.names[0] in _IDLE_IF_EMPTY or row.kind in _IDLE_IF_EMPTY


def is_flag(row: OptionRow) -> bool:
    """Tell whether an option is only on or off."""
    return row.kind in FLAG_KINDS or row.names[0] == "logfile-chown"


def takes_argument(name: str) -> bool:
    """Tell whether a known option is followed by an argument on the command line."""
    from lowsuper.config.known import WITHOUT_ARGUMENT

    row = find_row(name)
    if row is not None:
        return not is_flag(row) and row.kind not in OPTIONAL_KINDS
    if name in WITHOUT_ARGUMENT:
        return False
    name = normalize(name)
    return READER_OPTIONS.get(name, name not in WITHOUT_ARGUMENT)


def may_take_argument(name: str) -> bool:
    """Tell whether an option can have an argument that follows its letter at once."""
    row = find_row(name)
    return row is not None and row.kind in OPTIONAL_KINDS


def find_by_start(start: str) -> list[str]:
    """Return the options that a short form of a long option may mean, as getopt_long(3) has it."""
    start = normalize(start)
    return [name for name in dict.fromkeys(list_names()) if name.startswith(start)]
