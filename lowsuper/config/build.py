"""From the options that were read to a `MasterSpec`, or to all that is wrong with them.

Pure. One function per kind of option; the daemons are `daemons`' work, `judge` looks whether the
result fits together, and `idle` keeps what does nothing.
"""

from __future__ import annotations

from lowsuper.config import keys, options
from lowsuper.config.daemons import NEED_PIDFILE, DaemonBuilder
from lowsuper.config.expand import has_unknown
from lowsuper.config.judge import Judge
from lowsuper.config.logic import is_block_line
from lowsuper.config.text import INI, MACHINE, find_format, may_hold_comment
from lowsuper.config.values import parse_name
from lowsuper.core.command import is_interactive
from lowsuper.core.errors import ConfigError
from lowsuper.core.model import MasterSpec
from lowsuper.core.units import (
    SECOND,
    SIGHUP,
    Ns,
    parse_bool,
    parse_duration,
    parse_int,
    parse_mode,
)
from lowsuper.core.values import EnvChange, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.config.comments import Comments
    from lowsuper.config.idle import Idle
    from lowsuper.config.inherited import Inherited
    from lowsuper.config.legion import LegionBuilder
    from lowsuper.config.option import Option, Reading
    from lowsuper.config.options import OptionRow
    from lowsuper.core.hook import Hook
    from lowsuper.core.model import ControlRule, DaemonSpec
    from lowsuper.core.values import Origin

DEFAULT_LOG_DATE = "%a %b %e %H:%M:%S %Y"
"""What `log-date` without a format means: ctime(3)'s."""

DEFAULT_NAME = "lowsuper"
_RUNGS = ("auto", "cgroup", "shim")
_TEXT_KINDS = (options.TEXT, options.TEXTS, options.DIRECTORY, options.ENV, options.ENVDIR)
_COMMAND_KINDS = (
    *(options.DAEMON, options.DAEMON2, options.SMART, options.EXEC_HOOK, options.TOUCH_EXEC),
    *(options.LEGION_DAEMON, options.LEGION_SMART, options.CRON),
)
"""In which `;` and `#` are the shell's."""
_NAME_FIELDS = ("user", "group", "add_groups")


class Builder:
    """Collects one specification; `build` does it, once."""

    def __init__(self, reading: Reading, directories: Mapping[str, tuple[EnvChange, ...]]) -> None:
        """Take what was read.

        Args:
            reading: the options.
            directories: what each `envdir` holds.
        """
        self._reading = reading
        self._directories = directories
        self._problems = list(reading.problems)
        self._fields: dict[str, object] = {}
        self._lists: dict[str, list[str]] = {}
        self._hooks: list[tuple[str, Hook]] = []
        self._env: list[EnvChange] = []
        self._sockets: list[Option] = []  # each `socket`
        self._late_env: list[EnvChange] = []
        self._origins: list[Origin] = []
        self._rules: list[ControlRule] = []
        self._jail: dict[str, list[Option]] = {}
        self._cgroup: dict[str, list[Option]] = {}
        self._machine: list[Option] = []
        self._legions: LegionBuilder | None = None
        self._harakiri = Ns(0)  # the longest time for a `cron`; 0: any
        self._log: Option | None = None  # of daemons that have none of their own
        self._daemons = DaemonBuilder(self._problems)
        self._comments_found: Comments | None = None
        self._idle_found: Idle | None = None
        self._inherited_found: Inherited | None = None

    def build(self) -> MasterSpec:
        """Return the specification.

        Raises:
            ConfigError: with everything that is wrong, and the warnings too.
        """
        for option in self._reading.options:
            if options.normalize(option.name) == options.IGNORE and not option.daemon:
                self._inherited.ignore(option)
        for option in self._reading.options:
            if option.daemon:
                self._take_key(option)
            elif not option.placeholder and not options.find_reader_option(option.name):
                self._take(option)
        if self._harakiri:
            self._daemons.limit_crons(self._harakiri)
        daemons = tuple(map(self._hang_up, self._daemons.finish()))
        lists = {field: tuple(values) for field, values in self._lists.items()}
        spec = MasterSpec(
            name=self._find_name(),
            files=self._reading.files,
            empty=self._reading.empty,
            daemons=daemons,
            hooks=tuple(hook for _, hook in sorted(self._hooks, key=_hook_rank)),
            env=(*self._env, *self._late_env),
            origins=tuple(self._origins),
        ).replace(**self._fields, **lists)
        spec = self._bind_sockets(self._add_rooms(spec))
        if self._inherited_found is not None:
            spec = self._inherited_found.apply(spec)
        if self._log is not None:
            from lowsuper.config.logs import apply_default

            spec = apply_default(spec, self._log, self._reading.used, self._problems)
        Judge(spec, self._daemons, self._add_idle, self._problems).judge()
        self._say_last(spec)
        problems = sorted(dict.fromkeys(self._problems), key=lambda problem: problem.is_error)
        if any(problem.is_error for problem in problems):
            raise ConfigError(problems, spec)
        return spec.replace(notices=tuple(problems))

    def _say_last(self, spec: MasterSpec) -> None:
        """Say what there is to say once for the whole configuration."""
        if self._comments_found is not None:
            self._comments_found.finish()
        if self._idle_found is not None:
            self._idle_found.finish()
            if self._inherited_found is None or not self._inherited_found.is_settled:
                self._idle_found.announce_parting(spec.hooks)
        if not spec.daemons:
            from lowsuper.config.idle import find_daemons_elsewhere

            self._problems += find_daemons_elsewhere(self._reading)

    def _add_rooms(self, spec: MasterSpec) -> MasterSpec:
        """Return the specification with machine, jail, cgroup and legions, where there are any."""
        if self._machine:
            spec = self._add_machine(spec)
        if self._jail:
            spec = self._add_jail(spec)
        if self._cgroup:
            spec = self._add_cgroup(spec)
        if self._legions is not None or any(each.legion is not None for each in spec.daemons):
            spec = self._legion_builder.finish(spec)
        return spec

    def _find_name(self) -> str:
        name = self._fields.pop("name", "")
        if not name and self._reading.files:
            base = self._reading.files[0].rpartition("/")[2]
            stem, _, ending = base.rpartition(".")
            is_known = ending == "ini" or find_format(base) != INI
            name = keys.clean_name(stem if is_known else base)
        return str(name or DEFAULT_NAME)

    def _fault(self, option: Option, reason: str, advice: str = "") -> None:
        self._problems.append(Problem(option.origin, reason, advice=advice))

    def _warn(self, option: Option, reason: str, advice: str = "") -> None:
        self._problems.append(Problem(option.origin, reason, advice=advice, is_error=False))

    def _hang_up(self, daemon: DaemonSpec) -> DaemonSpec:
        """Let a shell or a login on a terminal be stopped by SIGHUP, as shells ignore SIGTERM."""
        if daemon.tty is None or not is_interactive(daemon.command):
            return daemon
        if self._daemons.find_origin(daemon.name, "stopsignal") != daemon.origin:
            return daemon  # the file says by which
        return daemon.replace(stop_signal=SIGHUP)

    def _take_key(self, option: Option) -> None:
        """Take a line of a section that is not the master's."""
        if option.daemon == MACHINE:
            self._machine.append(option)
        elif not is_block_line(option.name):
            key = keys.find_key(option.name)
            if key is not None and key.field in NEED_PIDFILE and self._idle.drop_key(option):
                return
            if key is not None and key.field != "command" and may_hold_comment(option.value):
                option = self._comments.clean(option, key.parse)
                if keys.takes_text(key):
                    is_name = key.field in _NAME_FIELDS
                    self._comments.judge_text(option, is_name=is_name, daemon=option.daemon)
            self._daemons.add_key(option)

    def _take(self, option: Option) -> None:
        """Apply one option, or say why not."""
        row = options.find_row(option.name)
        if row is not None and row.kind == options.LEGION:
            option = hide_secret(row, option)
        if row is None:
            self._take_other(option)
        elif has_unknown(option.value):
            self._warn(option, "was not looked at: a command gives its value", "use --exec")
        elif "\0" in option.value:
            self._fault(option, "holds a NUL byte")
        elif self._inherited_found is None or not self._inherited_found.is_ignored(row):
            self._origins.append(option.origin.replace(key=row.names[0]))
            if options.is_announced(row, option.name):
                self._inherited.announce(option)
            self._apply(row, option)

    def _apply(self, row: OptionRow, option: Option) -> None:
        """Apply an option, without the comment behind its value if it cannot be read with it."""
        has_mark = row.kind not in _COMMAND_KINDS and may_hold_comment(option.value)
        if has_mark and row.kind in _TEXT_KINDS and not row.names[0].startswith("procname"):
            self._comments.judge_text(option, is_name=row.field in _NAME_FIELDS)
        if has_mark and row.kind in (
            options.JAIL_FLAG,
            options.NETWORK,
            options.USERS,
            options.LOG_DATE,
        ):
            option = self._comments.clean(option, parse_bool)
        if has_mark and row.kind == options.LIMIT:
            from lowsuper.config.inherited import parse_limit

            option = self._comments.clean(option, lambda text: parse_limit(row.field, text))
        take = _KINDS[row.kind]
        try:
            take(self, row, option)
        except ValueError as error:
            clean = option
            if has_mark:
                read = self._comments.clean
                clean = read(option, lambda text: take(self, row, option.replace(value=text)))
            if clean is option:
                self._take_unread(row, option, str(error))

    def _take_unread(self, row: OptionRow, option: Option, reason: str) -> None:
        """Take what cannot be read as uWSGI does, if its daemons start all the same."""
        if options.is_flag(row):
            self._warn(option, f"{reason}, and counts as true, as in uWSGI")
            _KINDS[row.kind](self, row, option.replace(value="true"))
        elif not option.value and options.is_idle_if_empty(row):
            self._warn(option, "has no value, so it is left out")
        elif row.kind == options.ENV and "=" not in option.value:
            self._warn(option, f"{reason}, so that variable is taken away, as in uWSGI")
            self._env.append(EnvChange(option.value, None))
        elif row.field == "log_maxsize":
            self._warn(option, f"{reason}, so the log is not rotated")
        else:
            self._fault(option, reason)

    def _take_other(self, option: Option) -> None:
        """Judge an option that is not applied."""
        if option.name == keys.SOCKET:
            self._sockets.append(option)
        else:
            self._idle.take(option)

    def _bind_sockets(self, spec: MasterSpec) -> MasterSpec:
        """Give the addresses of `socket` to daemons that ask for them; else say that it is idle."""
        wanted = (each.endpoint.kind for daemon in spec.daemons for each in daemon.listen)
        if keys.SOCKET not in wanted:
            for option in self._sockets:
                self._add_idle(option.name, option.origin)
            return spec
        from lowsuper.config.sockets import bind_sockets  # few files have daemons that ask

        return bind_sockets(spec, self._sockets, self._daemons, self._problems)

    # What few files need is made when it is wanted.

    @property
    def _comments(self) -> Comments:
        if self._comments_found is None:
            from lowsuper.config.comments import Comments

            self._comments_found = Comments(self._problems)
        return self._comments_found

    @property
    def _idle(self) -> Idle:
        if self._idle_found is None:
            from lowsuper.config.idle import Idle

            self._idle_found = Idle(self._reading, self._problems)
        return self._idle_found

    @property
    def _inherited(self) -> Inherited:
        if self._inherited_found is None:
            from lowsuper.config.inherited import Inherited

            self._inherited_found = Inherited(self._problems)
        return self._inherited_found

    def _add_idle(self, name: str, origin: Origin) -> None:
        self._idle.add(name, origin)

    # One function for each kind.

    def _take_flag(self, row: OptionRow, option: Option) -> None:
        self._fields[row.field] = parse_bool(option.value)

    def _take_text(self, row: OptionRow, option: Option) -> None:
        if not option.value:
            raise ValueError("needs a value")
        if option.name == "procname" and row.field in self._fields:
            return
        self._fields[row.field] = option.value
        if row.names[0].startswith("procname"):
            self._fields["auto_procname"] = True

    def _take_directory(self, row: OptionRow, option: Option) -> None:
        if not option.value.startswith("/"):
            raise ValueError("is not an absolute path: begin it with /")
        self._fields[row.field] = option.value

    def _take_prefix(self, row: OptionRow, option: Option) -> None:
        self._fields[row.field] = option.value + " "
        self._fields["auto_procname"] = True

    def _take_mode(self, row: OptionRow, option: Option) -> None:
        self._fields[row.field] = parse_mode(option.value)

    def _take_duration(self, row: OptionRow, option: Option) -> None:
        self._fields[row.field] = parse_duration(option.value)

    def _take_texts(self, row: OptionRow, option: Option) -> None:
        if not option.value:
            raise ValueError("needs a value")
        self._lists.setdefault(row.field, []).append(option.value)

    def _take_hook(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.hooks import IdleError, parse_hook  # long, and many files have none

        origin = option.origin.replace(key=row.names[0])
        try:
            self._hooks.append((row.kind, parse_hook(row.kind, row.field, origin)))
        except IdleError as error:
            self._warn(option, str(error))

    def _take_env(self, _row: OptionRow, option: Option) -> None:
        if option.value[:1] in ("", "#"):
            return  # an empty line or a comment of a file that for-readline has read
        name, equals, value = option.value.partition("=")
        if not equals or not name.strip():
            raise ValueError("is not NAME=value")
        self._env.append(EnvChange(name, value))

    def _take_unenv(self, _row: OptionRow, option: Option) -> None:
        if not option.value or "=" in option.value:
            raise ValueError("is not the name of a variable")
        self._env.append(EnvChange(option.value, None))

    def _take_envdir(self, _row: OptionRow, option: Option) -> None:
        # As in uWSGI, what envdir says comes after all of env.
        self._late_env.extend(self._directories.get(option.value, ()))

    def _take_daemon(self, row: OptionRow, option: Option) -> None:
        self._daemons.add_command(option, control=bool(row.field))

    def _take_daemon2(self, _row: OptionRow, option: Option) -> None:
        if may_hold_comment(option.value):
            option = self._comments.clean_items(option, keys.can_read)
        if any(word in option.value for word in ("freq", "daemon", "notify")):
            option = self._idle.drop_items(option)
        self._daemons.add_keyval(option)

    def _take_smart(self, row: OptionRow, option: Option) -> None:
        self._daemons.add_smart(option, daemonize=bool(row.field))

    def _take_log_date(self, row: OptionRow, option: Option) -> None:
        try:
            self._fields[row.field] = DEFAULT_LOG_DATE if parse_bool(option.value) else None
        except ValueError:
            self._fields[row.field] = option.value

    def _take_log_prefix(self, row: OptionRow, option: Option) -> None:
        try:
            self._fields[row.field] = parse_bool(option.value)
        except ValueError:
            self._add_idle(option.name, option.origin)  # in uWSGI it is the same as log-date

    def _take_log(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config import logs  # few files say anything of it

        if not row.field:
            self._log = option
            return
        if row.field == "log_format" and option.value not in logs.FORMATS:
            # In uWSGI's files it is how an application's requests are logged.
            self._add_idle(option.name, option.origin)
            return
        self._fields[row.field] = logs.parse_option(row.field, option.value)

    def _take_name(self, row: OptionRow, option: Option) -> None:
        self._fields[row.field] = parse_name(option.value)

    def _take_rung(self, row: OptionRow, option: Option) -> None:
        if option.value not in _RUNGS:
            raise ValueError(f"is none of {', '.join(_RUNGS)}")
        self._fields[row.field] = option.value

    def _take_control(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config import control  # few files say anything of it

        if row.field == "control_allow":
            self._rules.append(control.parse_rule(option.value))
            self._fields[row.field] = tuple(self._rules)
        elif row.field == "control_owner":
            self._fields[row.field] = control.parse_owner(option.value)
        else:
            self._fields[row.field] = control.parse_socket(option.value)

    def _take_caps(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.isolation import parse_master_caps

        self._fields[row.field] = parse_master_caps(option.value)

    def _take_stats(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.stats import parse_endpoint  # few files have any

        self._fields[row.field] = parse_endpoint(option.value)

    def _take_socket_mode(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.stats import parse_socket_mode

        self._fields[row.field] = parse_socket_mode(option.value)

    def _take_jail(self, row: OptionRow, option: Option) -> None:
        self._jail.setdefault(row.field, []).append(option)

    def _take_network(self, row: OptionRow, option: Option) -> None:
        """Take whether a jail has a network of its own, or which one it joins: the last counts."""
        try:
            parse_bool(option.value)
        except ValueError:
            self._jail.setdefault("netns", []).append(option)
        else:
            self._jail.pop("netns", None)
            self._jail.setdefault(row.field, []).append(option)

    def _take_setns_socket(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.jail import parse_socket

        self._fields[row.field] = parse_socket(option.value)

    def _take_setns_skip(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.jail import parse_skip

        self._lists.setdefault(row.field, []).extend(parse_skip(option.value))

    def _add_jail(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.jail import read_jail  # few files have one

        jail, problems = read_jail(self._jail)
        self._problems += problems
        if "netns" in self._jail or "links" in self._jail:
            from lowsuper.config.network import add_network  # even fewer have

            jail, problems = add_network(jail, self._jail)
            self._problems += problems
        if jail is not None and not jail.has_cgroups and spec.kill_domain == "cgroup":
            origin = next(each for each in reversed(spec.origins) if each.key == "kill-domain")
            reason = "there are no cgroups in a jail"
            self._problems.append(Problem(origin, reason, advice="leave it out"))
        if jail is not None and jail.users is not None and spec.setns_socket is not None:
            origin = next(each for each in reversed(spec.origins) if each.key == "setns-socket")
            reason = "cannot be had with namespace-user: who joins would be root outside"
            self._problems.append(Problem(origin, reason, advice="leave one of them out"))
        return spec.replace(jail=jail)

    def _add_machine(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.machine import read_machine  # few files have one

        machine, clients, problems = read_machine(self._machine)
        self._problems += problems
        names = self._daemons.list_names()
        more = (each for each in clients if each.name not in names)
        return spec.replace(machine=machine, daemons=(*more, *spec.daemons))

    def _take_cgroup(self, row: OptionRow, option: Option) -> None:
        self._cgroup.setdefault(row.field, []).append(option)

    def _add_cgroup(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.cgroups import read_cgroup  # few files have one

        fields, problems = read_cgroup(self._cgroup)
        self._problems += problems
        return spec.replace(**fields)

    @property
    def _legion_builder(self) -> LegionBuilder:
        if self._legions is None:
            from lowsuper.config.legion import LegionBuilder  # most files have none

            self._legions = LegionBuilder(self._problems)
        return self._legions

    def _take_legion(self, row: OptionRow, option: Option) -> None:
        self._legion_builder.take(row.names[0], option)

    def _take_legion_daemon(self, _row: OptionRow, option: Option) -> None:
        from lowsuper.config.legion import split_name

        name, command = split_name(option.value, "a command")
        self._daemons.add_command(option.replace(value=command), control=False, legion=name)

    def _take_legion_smart(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config.legion import split_name

        name, rest = split_name(option.value, "a pidfile and a command")
        self._daemons.add_smart(option.replace(value=rest), daemonize=bool(row.field), legion=name)

    def _take_cron(self, row: OptionRow, option: Option) -> None:
        from lowsuper.config import cron  # few files have any

        if row.field == "harakiri":
            self._harakiri = Ns(parse_int(option.value, 0, 1 << 31) * SECOND)
            return
        try:
            self._daemons.add_cron(option, cron.read(row.field, option.value))
        except ValueError as error:
            # The daemons of the file run all the same.
            self._warn(option, f"is not run: {error}")
        else:
            self._inherited.announce(option)

    def _take_inherited(self, row: OptionRow, option: Option) -> None:
        self._inherited.take(row, option)

    def _take_accepted(self, _row: OptionRow, option: Option) -> None:
        parse_bool(option.value)


_KINDS: dict[str, Callable[[Builder, OptionRow, Option], None]] = {
    options.FLAG: Builder._take_flag,
    options.TEXT: Builder._take_text,
    options.DIRECTORY: Builder._take_directory,
    options.MODE: Builder._take_mode,
    options.DURATION: Builder._take_duration,
    options.TEXTS: Builder._take_texts,
    **dict.fromkeys(options.HOOK_KINDS, Builder._take_hook),
    options.ENV: Builder._take_env,
    options.UNENV: Builder._take_unenv,
    options.ENVDIR: Builder._take_envdir,
    options.DAEMON: Builder._take_daemon,
    options.DAEMON2: Builder._take_daemon2,
    options.SMART: Builder._take_smart,
    options.LOG_DATE: Builder._take_log_date,
    options.LOG_PREFIX: Builder._take_log_prefix,
    options.LOG: Builder._take_log,
    options.NAME: Builder._take_name,
    options.PREFIX: Builder._take_prefix,
    options.RUNG: Builder._take_rung,
    options.CONTROL: Builder._take_control,
    options.NAMESPACE: Builder._take_jail,
    options.KEEP: Builder._take_jail,
    options.SECCOMP: Builder._take_jail,
    options.JAIL_FLAG: Builder._take_jail,
    options.USERS: Builder._take_jail,
    options.NETWORK: Builder._take_network,
    options.LINK: Builder._take_jail,
    options.CHROOT: Builder._take_jail,
    options.PIVOT: Builder._take_jail,
    options.UNSHARE: Builder._take_jail,
    options.SETNS: Builder._take_jail,
    options.CAPS: Builder._take_caps,
    options.SETNS_SOCKET: Builder._take_setns_socket,
    options.SETNS_SKIP: Builder._take_setns_skip,
    options.STATS: Builder._take_stats,
    options.STATS_MODE: Builder._take_socket_mode,
    options.CGROUP: Builder._take_cgroup,
    options.LEGION: Builder._take_legion,
    options.LEGION_DAEMON: Builder._take_legion_daemon,
    options.LEGION_SMART: Builder._take_legion_smart,
    options.CRON: Builder._take_cron,
    options.ACCEPTED: Builder._take_accepted,
    **dict.fromkeys(options.INHERITED_KINDS, Builder._take_inherited),
}
"""What takes an option, by its kind."""


def hide_secret(row: OptionRow, option: Option) -> Option:
    """Return an option of the Legion whose origin shows no secret."""
    from lowsuper.config.legion import redact

    shown = redact(row.names[0], option.origin.value)
    return option.replace(origin=option.origin.replace(value=shown))


def _hook_rank(hook: tuple[str, Hook]) -> int:
    """Return the place of a hook's kind; as in uWSGI, in a phase one kind comes after the other."""
    return options.HOOK_KINDS.index(hook[0])


def build_spec(reading: Reading, directories: Mapping[str, tuple[EnvChange, ...]]) -> MasterSpec:
    """Return what the options mean.

    Args:
        reading: the options, as `dialect` read them.
        directories: the changes that each directory named by `envdir` asks for.

    Raises:
        ConfigError: with all problems; its warnings are among them.
    """
    return Builder(reading, directories).build()
