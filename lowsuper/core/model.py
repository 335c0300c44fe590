"""What a configuration means, as immutable values: the result of `config.load`.

Names of users, groups and paths are kept as written, since only the running system knows
what they stand for: `process.plan` resolves them. Times are nanoseconds (`Ns`).
"""

from __future__ import annotations

from lowsuper.core.hook import Hook
from lowsuper.core.legion import Legion
from lowsuper.core.machine import client_name
from lowsuper.core.record import Record
from lowsuper.core.units import SECOND, Ns
from lowsuper.core.values import (
    CgroupSetting,
    Command,
    Credential,
    Endpoint,
    EnvChange,
    Keep,
    Listen,
    Origin,
    Output,
    Problem,
    Readiness,
    ResourceLimit,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.jail import Jail
    from lowsuper.core.machine import Machine


WITH_MASTER, EARLY, ON_DEMAND, MANUAL = "auto", "early", "on-demand", "manual"
"""When a daemon is started: with the master, at a boot before it, by the first connection, or when
somebody asks."""

OVERLAP_MIN_UPTIME = Ns(5 * SECOND)

PHASES = (
    "asap",
    "pre-jail",
    "post-jail",
    "in-jail",
    "as-root",
    "as-user",
    "as-user-atexit",
    "touch",
)
"""The hook phases, in the order in which they come; `touch` comes whenever a file changes."""


class DaemonSpec(Record):
    """One daemon, as configured. Its name is unique in the configuration."""

    wire_name = "DaemonSpec"

    name: str
    command: Command
    origin: Origin  # of the line, or of the section's first line
    stem: str = ""  # of a name that was made from its program; "": somebody wrote the name
    control: bool = False  # when it ends, so does the master, with its exit code
    touch: tuple[str, ...] = ()  # files; a change of any restarts the daemon
    stop_signal: int = 15
    reload_signal: int | None = None  # None: stop_signal
    stop_group: bool = True  # these signals go to its process group, too
    stdin: bool = False  # keep the master's standard input; else /dev/null
    user: str | None = None  # name or number; None: the master's
    group: str | None = None
    ns_pid: bool = False  # a pid namespace of its own
    ns_init: bool = True  # with lowsuper's small init as its pid 1
    chdir: str | None = None
    max_throttle: Ns | None = None  # the longest pause between two starts; None: 300 s
    stop_timeout: Ns | None = None  # from the stop signal to SIGKILL; None: MasterSpec.reload_mercy
    pidfile: str | None = None  # governed by this file: a smart daemon, which survives the master
    freq: Ns = Ns(10 * SECOND)  # how long its pidfile may take to name it
    daemonize: bool = False  # lowsuper writes the pidfile, not the daemon
    notify_pid: bool = False  # a stop or reload of the master is told to it by a signal
    kind: str = "simple"  # "oneshot": it does something once, and is ready when that ended well
    groups: tuple[str, ...] = ()  # names under which it can be addressed with others
    ready: Readiness | None = None  # how it is known that it is ready; None: when it runs
    start_timeout: Ns | None = None  # how long that may take; None: for ever
    min_uptime: Ns | None = None  # from readiness to a successful start; see `min_uptime_of`
    health: Readiness | None = None  # how it is seen that it is well; None: it is not looked at
    health_every: Ns | None = None  # from one check to the next; None: 10 s
    health_fails: int | None = None  # checks that fail in a row, and it is restarted; None: 3
    health_grace: Ns | None = None  # from when it is ready to the first check; None: health_every
    watchdog: Ns | None = None  # the longest silence before it is taken for dead
    notify_access: str = ""  # "main" or "all" of its processes may notify; "": main, where needed
    requires: tuple[str, ...] = ()  # daemons that must be ready first, and without which this stops
    wants: tuple[str, ...] = ()  # daemons that must be ready first, if they can be had
    after: tuple[str, ...] = ()  # daemons whose start must have an outcome first
    restart: str = "always"  # "on-failure", "never"
    backoff: tuple[Ns, Ns] | None = None  # first and longest pause; None: as uWSGI does
    max_restarts: tuple[int, Ns] | None = None  # so many in that time, and it is given up
    on_give_up: str = "stop"  # "exit": the master ends, too
    success_codes: tuple[int, ...] = (0,)
    quick_restart: bool | None = None  # its next process waits; None: see `core.spare`
    log: Output | None = None  # None: the master's standard output and standard error
    log_maxsize: int | None = None  # bytes at which its file is rotated
    log_max_age: Ns | None = None  # of its file's oldest line, at which it is rotated
    log_backups: int | None = None  # old files that are kept; None: 5
    limits: tuple[ResourceLimit, ...] = ()  # a later one of the same resource counts
    namespaces: tuple[str, ...] = ()  # of its own: mount, net, uts, ipc, cgroup; pid is `ns_pid`
    hostname: str | None = None  # in a uts namespace of its own
    netns: str | None = None  # path of a network namespace that it joins
    root: str | None = None  # its root directory, in a mount namespace of its own
    mounts: tuple[Keep, ...] = ()  # what is seen elsewhere, in a mount namespace of its own
    nice: int | None = None  # None: the master's
    oom_score: int | None = None  # oom_score_adj of proc(5); None: the master's
    umask: int | None = None  # None: the master's
    no_new_privs: bool = False  # nothing that it executes gains privileges
    caps: tuple[int, ...] | None = None  # that it keeps; None: those of its user
    seccomp: tuple[str, ...] | None = None  # see `core.seccomp`; None: the jail's
    cgroup: tuple[CgroupSetting, ...] = ()  # of its leaf; a later one of the same file counts
    env: tuple[EnvChange, ...] = ()  # its own, after all others
    envfile: tuple[str, ...] = ()  # read at each start; - before one that need not be there
    credentials: tuple[Credential, ...] = ()  # files that it alone can read
    clean_env: bool = False  # nothing of the master's environment
    tty: str | None = None  # its controlling terminal, and standard input, output and error
    listen: tuple[Listen, ...] = ()  # sockets that the master opens and keeps for it
    legion: str | None = None  # it runs only while this node is the lord of that legion
    at: tuple[str, ...] = ()  # it runs at these times only: see `core.crontab`
    every: Ns | None = None  # it runs that often
    timezone: str | None = None  # of `at`; None: the machine's
    jitter: Ns | None = None  # it runs up to so much later, by chance
    starts_late: bool = False  # a minute of `at` that has begun counts at the master's start
    start: str = WITH_MASTER  # or EARLY, ON_DEMAND, MANUAL
    overlap: bool = False  # the next instance is ready before the last one ends
    idle_stop: Ns | None = None  # how long nobody may be connected; None: for ever
    survives: bool = True  # the master, if it has a pidfile: not out of a jail's pid namespace


class ControlRule(Record):
    """Who else than root and the master's user may ask what over the control socket."""

    wire_name = "ControlRule"

    who: str  # user, or @group; names or numbers
    verbs: tuple[str, ...]


class MasterSpec(Record):
    """A whole configuration: the master's own options and its daemons in file order."""

    wire_name = "MasterSpec"

    name: str  # the instance: `instance`, else the first file's base name without .ini
    files: tuple[str, ...] = ()  # every file read, absolute, in the order of reading
    daemons: tuple[DaemonSpec, ...] = ()
    hooks: tuple[Hook, ...] = ()
    env: tuple[EnvChange, ...] = ()
    chdir: str | None = None
    umask: int | None = None
    user: str | None = None  # the master drops to it after the as-root hooks
    group: str | None = None
    add_groups: tuple[str, ...] = ()  # supplementary groups besides the user's own
    no_initgroups: bool = False  # without those that the user has by name
    caps: tuple[int, ...] | None = (
        None  # that the master keeps from then on; None: those of its user
    )
    master_as_root: bool = False  # user and group are the daemons' default, the master stays root
    reload_mercy: Ns = Ns(8 * SECOND)  # stop_timeout of daemons that have none of their own
    die_on_term: bool = True  # False: SIGTERM is a brutal reload, as in uWSGI 2.0
    exit_on_reload: bool = False
    exit_when_done: bool = False  # when no daemon runs or will: see `core.master.phases`
    pidfile: str | None = None  # written before privileges are dropped
    pidfile2: str | None = None  # written after
    safe_pidfile: str | None = None  # as pidfile, but removed only if it still holds our pid
    daemonize: str | None = None  # log file; go to the background before the first hook
    daemonize2: str | None = None  # log file; the caller waits until the daemons were started
    logto: str | None = None
    logto2: str | None = None  # opened after privileges are dropped
    log_date: str | None = None  # strftime format; None: lines carry no date
    log_format: str = "text"  # of the master's own lines: text or json
    log_prefix: bool | None = None  # names before the lines of daemons; None: on a terminal
    log_maxsize: int | None = None  # bytes at which the log file is rotated
    log_max_age: Ns | None = None  # of its oldest line, at which it is rotated
    log_backups: int | None = None  # old files, PATH.1 the newest; None: named by the two below
    log_backupname: str | None = None  # the old file; None: PATH.UNIXTIME
    touch_logrotate: tuple[str, ...] = ()  # files whose change rotates all logs
    touch_logreopen: tuple[str, ...] = ()  # files whose change has all logs opened again
    touch_reload: tuple[str, ...] = ()
    touch_settle: Ns = SECOND  # so long no other watched file may change before that counts
    procname_master: str | None = None  # process title of the master
    auto_procname: bool = False
    procname_prefix: str = ""
    procname_append: str = ""
    daemons_honour_stdin: bool = False
    limits: tuple[ResourceLimit, ...] = ()  # of its daemons, never its own
    nice: int | None = None  # of its daemons
    vacuum: bool = False  # remove pidfiles and fifos that we made at the end
    master_fifo: tuple[str, ...] = ()  # slot 0, 1, ...
    state_dir: str | None = None  # of the records of smart daemons; None: below /run/lowsuper
    kill_domain: str = "auto"  # auto, cgroup or shim: the rung for daemons without ns_pid
    cgroup: str | None = None  # directory of the cgroup that the master enters; made if missing
    cgroup_settings: tuple[CgroupSetting, ...] = ()  # of that cgroup, in this order
    cgroup_mode: int | None = None  # of that directory; None: 0755, or as it is
    jail: Jail | None = None  # None: the master lives where it was started
    runtime_dir: str | None = None  # of lock and control socket; None: /run/lowsuper, or the user's
    control_socket: str | None = None  # absolute, or "none"; None: in the runtime directory
    control_mode: int | None = None  # None: 0660, or 0666 where others are allowed something
    control_owner: tuple[str, str | None] | None = None  # user and group; None: the master's
    control_allow: tuple[ControlRule, ...] = ()
    setns_socket: str | None = None  # at which other masters get our namespaces
    setns_skip: tuple[str, ...] = ()  # those that they do not get, as in /proc/PID/ns
    stats: Endpoint | None = None  # where uWSGI's statistics are served
    stats_http: bool = False  # over HTTP
    stats_minified: bool = False  # without white space
    metrics: Endpoint | None = None  # where OpenMetrics are served
    legions: tuple[Legion, ...] = ()
    legion_user: str | None = None  # whom the process of the legions becomes; None: a free uid
    machine: Machine | None = None  # what `lowsuper boot` makes of the machine
    socket_mode: int | None = None  # of the sockets of these; None: as the umask is
    exports: tuple[str, ...] = ()  # NAME=value, for the command of `run`
    empty: tuple[str, ...] = ()  # those of `files` without any text
    notices: tuple[Problem, ...] = ()  # warnings, to be shown by check and at start
    origins: tuple[Origin, ...] = ()  # of the master's own options, in file order


def fill_in(spec: MasterSpec) -> MasterSpec:
    """Return the configuration with the daemons' own defaults taken from the master's options."""
    defaults: dict[str, object] = {"stop_timeout": spec.reload_mercy, "nice": spec.nice}
    if spec.master_as_root and spec.caps is not None:
        defaults["caps"] = spec.caps
    if spec.jail is not None:
        defaults["seccomp"] = spec.jail.usual_seccomp
    survives = spec.jail is None or "pid" not in spec.jail.namespaces
    return spec.replace(
        daemons=tuple(
            daemon.replace(
                limits=(*spec.limits, *daemon.limits),
                survives=survives,
                **{key: value for key, value in defaults.items() if getattr(daemon, key) is None},
            )
            for daemon in spec.daemons
        )
    )


def drop_machine(spec: MasterSpec) -> MasterSpec:
    """Return a configuration without what only the master of a machine does."""
    assert spec.machine is not None
    names = {client_name(each.link) for each in spec.machine.links if each.dhcp}
    ours = {each.name for each in spec.daemons if each.name in names and each.origin.key == "link"}

    def leave(daemons: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(name for name in daemons if name not in ours)

    here = Origin(spec.files[0], 0, "[machine]", "")
    reason = "does nothing here: it is for lowsuper boot"
    return spec.replace(
        machine=None,
        notices=(*spec.notices, Problem(here, reason, is_error=False)),
        daemons=tuple(
            each.replace(
                requires=leave(each.requires), wants=leave(each.wants), after=leave(each.after)
            )
            for each in spec.daemons
            if each.name not in ours
        ),
    )


def has_smart(spec: MasterSpec) -> bool:
    """Return whether a configuration has daemons that are governed by a pidfile."""
    return any(daemon.pidfile is not None for daemon in spec.daemons)


def is_timed(spec: DaemonSpec) -> bool:
    """Return whether a daemon runs at certain times only."""
    return bool(spec.at) or spec.every is not None


def min_uptime_of(spec: DaemonSpec) -> Ns:
    """Return how long a ready process must stay up before its start counts as successful.

    The default is not stored in the specification, so it also applies to one saved by a release
    without this key, and does not appear as a configuration change.
    """
    if spec.min_uptime is not None:
        return spec.min_uptime
    return OVERLAP_MIN_UPTIME if spec.overlap and not is_timed(spec) else Ns(0)


def starts_with_master(spec: DaemonSpec) -> bool:
    """Return whether a daemon is started with the master, and does not wait to be called.

    Others are called by their time, by a connection or by a person.
    """
    return spec.start in (WITH_MASTER, EARLY) and not is_timed(spec)


def differs_in_health(before: DaemonSpec, after: DaemonSpec) -> bool:
    """Return whether nothing of a daemon differs but its checks, which can change while it runs."""
    if _read_health(before) == _read_health(after):
        return False
    same = after.replace(
        origin=before.origin,
        stem=before.stem,
        health=before.health,
        health_every=before.health_every,
        health_fails=before.health_fails,
        health_grace=before.health_grace,
    )
    return same == before


def _read_health(spec: DaemonSpec) -> tuple[object, ...]:
    return spec.health, spec.health_every, spec.health_fails, spec.health_grace


def is_attended(spec: DaemonSpec) -> bool:
    """Return whether a daemon has something to tell of itself while it runs."""
    tells = spec.ready is not None or spec.watchdog is not None or bool(spec.notify_access)
    return tells or spec.health is not None
