"""Build a `MasterSpec` from the expanded options, collecting all errors and warnings.

`handlers` parses the individual options, and `validate` checks the result for consistency.
"""

from __future__ import annotations

from lowsuper.config import keys, options
from lowsuper.config.daemons import NEED_PIDFILE
from lowsuper.config.expand import EXEC_ADVICE, has_unknown
from lowsuper.config.handlers import HANDLERS, SpecDraft
from lowsuper.config.judge import Judge
from lowsuper.config.logic import is_block_line
from lowsuper.config.text import INI, MACHINE, find_format, may_hold_comment
from lowsuper.core.command import is_interactive
from lowsuper.core.errors import ConfigError
from lowsuper.core.model import MasterSpec
from lowsuper.core.units import (
    SIGHUP,
    parse_bool,
)
from lowsuper.core.values import EnvChange

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.config.option import Option, Reading
    from lowsuper.config.options import OptionRow
    from lowsuper.core.hook import Hook
    from lowsuper.core.model import DaemonSpec
    from lowsuper.core.values import Origin

DEFAULT_NAME = "lowsuper"
_TEXT_KINDS = (options.TEXT, options.TEXTS, options.DIRECTORY, options.ENV, options.ENVDIR)
_COMMAND_KINDS = (
    *(options.DAEMON, options.DAEMON2, options.SMART, options.EXEC_HOOK, options.TOUCH_EXEC),
    *(options.LEGION_DAEMON, options.LEGION_SMART, options.CRON),
)
"""Option kinds whose values are commands, where `;` and `#` are shell syntax."""
_NAME_FIELDS = ("user", "group", "add_groups")


class Builder:
    """Dispatches options to their handlers and assembles a `MasterSpec`. Single use."""

    def __init__(self, reading: Reading, directories: Mapping[str, tuple[EnvChange, ...]]) -> None:
        self._reading = reading
        self._draft = SpecDraft(reading, directories)
        self._sockets: list[Option] = []  # the `socket` options
        self._origins: list[Origin] = []
        self._machine: list[Option] = []

    def build(self) -> MasterSpec:
        """Build and validate the specification.

        Raises:
            ConfigError: The configuration is invalid; the exception also lists the warnings.
        """
        for option in self._reading.options:
            if options.normalize(option.name) == options.IGNORE and not option.daemon:
                self._draft.get_compat().ignore(option)
        for option in self._reading.options:
            if option.daemon:
                self._take_key(option)
            elif not option.placeholder and not options.find_reader_option(option.name):
                self._take(option)
        if self._draft.cron_timeout:
            self._draft.daemons.limit_crons(self._draft.cron_timeout)
        daemons = tuple(map(self._hang_up, self._draft.daemons.finish()))
        lists = {field: tuple(values) for field, values in self._draft.lists.items()}
        spec = MasterSpec(
            name=self._find_name(),
            files=self._reading.files,
            empty=self._reading.empty,
            daemons=daemons,
            hooks=tuple(hook for _, hook in sorted(self._draft.hooks, key=_hook_rank)),
            env=(*self._draft.env, *self._draft.late_env),
            origins=tuple(self._origins),
        ).replace(**self._draft.fields, **lists)
        spec = self._bind_sockets(self._add_rooms(spec))
        if self._draft.compat is not None:
            spec = self._draft.compat.apply(spec)
        if self._draft.default_log is not None:
            from lowsuper.config.logs import apply_default

            spec = apply_default(
                spec, self._draft.default_log, self._reading.used, self._draft.problems
            )
        Judge(spec, self._draft.daemons, self._draft.ignore, self._draft.problems).judge()
        self._say_last(spec)
        problems = sorted(dict.fromkeys(self._draft.problems), key=lambda problem: problem.is_error)
        if any(problem.is_error for problem in problems):
            raise ConfigError(problems, spec)
        return spec.replace(notices=tuple(problems))

    def _say_last(self, spec: MasterSpec) -> None:
        """Add the warnings that are reported once for the whole configuration."""
        if self._draft.comments is not None:
            self._draft.comments.finish()
        if self._draft.ignored is not None:
            self._draft.ignored.finish()
            if self._draft.compat is None or not self._draft.compat.is_settled:
                self._draft.ignored.announce_parting(spec.hooks)
        if not spec.daemons:
            from lowsuper.config.idle import find_daemons_elsewhere

            self._draft.problems += find_daemons_elsewhere(self._reading)

    def _add_rooms(self, spec: MasterSpec) -> MasterSpec:
        """Add the machine, jail, cgroup and legion settings, if configured."""
        if self._machine:
            spec = self._add_machine(spec)
        if self._draft.jail:
            from lowsuper.config.jail import add_jail

            spec = add_jail(spec, self._draft.jail, self._draft.problems)
        if self._draft.cgroup:
            spec = self._add_cgroup(spec)
        if self._draft.legions is not None or any(each.legion is not None for each in spec.daemons):
            spec = self._draft.get_legions().finish(spec)
        return spec

    def _find_name(self) -> str:
        name = self._draft.fields.pop("name", "")
        if not name and self._reading.files:
            base = self._reading.files[0].rpartition("/")[2]
            stem, _, ending = base.rpartition(".")
            is_known = ending == "ini" or find_format(base) != INI
            name = keys.clean_name(stem if is_known else base)
        return str(name or DEFAULT_NAME)

    def _hang_up(self, daemon: DaemonSpec) -> DaemonSpec:
        """Default to SIGHUP for stopping a shell or login on a tty, as shells ignore SIGTERM."""
        if daemon.tty is None or not is_interactive(daemon.command):
            return daemon
        if self._draft.daemons.find_origin(daemon.name, "stopsignal") != daemon.origin:
            return daemon  # stopsignal is set explicitly
        return daemon.replace(stop_signal=SIGHUP)

    def _take_key(self, option: Option) -> None:
        """Process a line of a [daemon:NAME] or [machine] section."""
        if option.daemon == MACHINE:
            self._machine.append(option)
        elif not is_block_line(option.name):
            key = keys.find_key(option.name)
            if (
                key is not None
                and key.field in NEED_PIDFILE
                and self._draft.get_ignored().drop_key(option)
            ):
                return
            if key is not None and key.field != "command" and may_hold_comment(option.value):
                option = self._draft.get_comments().clean(option, key.parse)
                if keys.takes_text(key):
                    is_name = key.field in _NAME_FIELDS
                    self._draft.get_comments().judge_text(
                        option, is_name=is_name, daemon=option.daemon
                    )
            self._draft.daemons.add_key(option)

    def _take(self, option: Option) -> None:
        """Process a master option, recording any error or warning."""
        row = options.find_row(option.name)
        if row is not None and row.kind == options.LEGION:
            from lowsuper.config.legion import hide_secret

            option = hide_secret(row, option)
        if row is None:
            self._take_other(option)
        elif has_unknown(option.value):
            self._draft.warn(
                option, "not checked because the value comes from a command", EXEC_ADVICE
            )
        elif "\0" in option.value:
            self._draft.error(option, "must not contain a NUL byte")
        elif self._draft.compat is None or not self._draft.compat.is_ignored(row):
            self._origins.append(option.origin.replace(key=row.names[0]))
            if options.is_announced(row, option.name):
                self._draft.get_compat().announce(option)
            self._apply(row, option)

    def _apply(self, row: OptionRow, option: Option) -> None:
        """Run an option's handler; on failure, retry with any inline comment removed."""
        has_mark = row.kind not in _COMMAND_KINDS and may_hold_comment(option.value)
        if has_mark and row.kind in _TEXT_KINDS and not row.names[0].startswith("procname"):
            self._draft.get_comments().judge_text(option, is_name=row.field in _NAME_FIELDS)
        if has_mark and row.kind in (
            options.JAIL_FLAG,
            options.NETWORK,
            options.USERS,
            options.LOG_DATE,
        ):
            option = self._draft.get_comments().clean(option, parse_bool)
        if has_mark and row.kind == options.LIMIT:
            from lowsuper.config.inherited import parse_limit

            option = self._draft.get_comments().clean(
                option, lambda text: parse_limit(row.field, text)
            )
        take = HANDLERS[row.kind]
        try:
            take(self._draft, row, option)
        except ValueError as error:
            clean = option
            if has_mark:
                read = self._draft.get_comments().clean
                clean = read(
                    option, lambda text: take(self._draft, row, option.replace(value=text))
                )
            if clean is option:
                self._take_unread(row, option, str(error))

    def _take_unread(self, row: OptionRow, option: Option, reason: str) -> None:
        """Report an invalid value as a warning if uWSGI tolerates it, otherwise as an error."""
        if options.is_flag(row):
            self._draft.warn(option, f"{reason}; treated as true, as in uWSGI")
            HANDLERS[row.kind](self._draft, row, option.replace(value="true"))
        elif not option.value and options.is_idle_if_empty(row):
            self._draft.warn(option, "ignored because the value is empty")
        elif row.kind == options.ENV and "=" not in option.value:
            self._draft.warn(option, f"{reason}; unsetting the variable, as in uWSGI")
            self._draft.env.append(EnvChange(option.value, None))
        elif row.field == "log_maxsize":
            self._draft.warn(option, f"{reason}; the log will not be rotated by size")
        else:
            self._draft.error(option, reason)

    def _take_other(self, option: Option) -> None:
        """Process an option that has no handler."""
        if option.name == keys.SOCKET:
            self._sockets.append(option)
        else:
            self._draft.get_ignored().take(option)

    def _bind_sockets(self, spec: MasterSpec) -> MasterSpec:
        """Resolve `listen = socket`, or report `socket` as ignored if no daemon uses it."""
        wanted = (each.endpoint.kind for daemon in spec.daemons for each in daemon.listen)
        if keys.SOCKET not in wanted:
            for option in self._sockets:
                self._draft.ignore(option.name, option.origin)
            return spec
        from lowsuper.config.sockets import bind_sockets  # lazy for fast startup

        return bind_sockets(spec, self._sockets, self._draft.daemons, self._draft.problems)

    def _add_machine(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.machine import read_machine  # lazy for fast startup

        machine, clients, problems = read_machine(self._machine)
        self._draft.problems += problems
        names = self._draft.daemons.list_names()
        more = (each for each in clients if each.name not in names)
        return spec.replace(machine=machine, daemons=(*more, *spec.daemons))

    def _add_cgroup(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.cgroups import read_cgroup  # lazy for fast startup

        fields, problems = read_cgroup(self._draft.cgroup)
        self._draft.problems += problems
        return spec.replace(**fields)


def _hook_rank(hook: tuple[str, Hook]) -> int:
    """Return the sort key that orders the hooks of a phase by kind, as in uWSGI."""
    return options.HOOK_KINDS.index(hook[0])


def build_spec(reading: Reading, directories: Mapping[str, tuple[EnvChange, ...]]) -> MasterSpec:
    """Build a `MasterSpec`; `directories` holds the contents of each `envdir`.

    Raises:
        ConfigError: The configuration is invalid; the exception also lists the warnings.
    """
    return Builder(reading, directories).build()
