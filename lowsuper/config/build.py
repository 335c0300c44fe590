"""From the options that were read to a `MasterSpec`, or to all that is wrong with them.

Pure. One function per kind of option; the daemons are `daemons`' work, `judge` looks whether the
result fits together, and `idle` keeps what does nothing.
"""

from __future__ import annotations

from lowsuper.config import keys, options
from lowsuper.config.daemons import NEED_PIDFILE
from lowsuper.config.expand import has_unknown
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
"""In which `;` and `#` are the shell's."""
_NAME_FIELDS = ("user", "group", "add_groups")


class Builder:
    """Collects one specification; `build` does it, once."""

    def __init__(self, reading: Reading, directories: Mapping[str, tuple[EnvChange, ...]]) -> None:
        self._reading = reading
        self._draft = SpecDraft(reading, directories)
        self._sockets: list[Option] = []  # each `socket`
        self._origins: list[Origin] = []
        self._machine: list[Option] = []

    def build(self) -> MasterSpec:
        """Return the specification.

        Raises:
            ConfigError: with everything that is wrong, and the warnings too.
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
        """Say what there is to say once for the whole configuration."""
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
        """Return the specification with machine, jail, cgroup and legions, where there are any."""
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
        """Let a shell or a login on a terminal be stopped by SIGHUP, as shells ignore SIGTERM."""
        if daemon.tty is None or not is_interactive(daemon.command):
            return daemon
        if self._draft.daemons.find_origin(daemon.name, "stopsignal") != daemon.origin:
            return daemon  # the file says by which
        return daemon.replace(stop_signal=SIGHUP)

    def _take_key(self, option: Option) -> None:
        """Take a line of a section that is not the master's."""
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
        """Apply one option, or say why not."""
        row = options.find_row(option.name)
        if row is not None and row.kind == options.LEGION:
            from lowsuper.config.legion import hide_secret

            option = hide_secret(row, option)
        if row is None:
            self._take_other(option)
        elif has_unknown(option.value):
            self._draft.warn(option, "was not looked at: a command gives its value", "use --exec")
        elif "\0" in option.value:
            self._draft.error(option, "holds a NUL byte")
        elif self._draft.compat is None or not self._draft.compat.is_ignored(row):
            self._origins.append(option.origin.replace(key=row.names[0]))
            if options.is_announced(row, option.name):
                self._draft.get_compat().announce(option)
            self._apply(row, option)

    def _apply(self, row: OptionRow, option: Option) -> None:
        """Apply an option, without the comment behind its value if it cannot be read with it."""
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
        """Take what cannot be read as uWSGI does, if its daemons start all the same."""
        if options.is_flag(row):
            self._draft.warn(option, f"{reason}, and counts as true, as in uWSGI")
            HANDLERS[row.kind](self._draft, row, option.replace(value="true"))
        elif not option.value and options.is_idle_if_empty(row):
            self._draft.warn(option, "has no value, so it is left out")
        elif row.kind == options.ENV and "=" not in option.value:
            self._draft.warn(option, f"{reason}, so that variable is taken away, as in uWSGI")
            self._draft.env.append(EnvChange(option.value, None))
        elif row.field == "log_maxsize":
            self._draft.warn(option, f"{reason}, so the log is not rotated")
        else:
            self._draft.error(option, reason)

    def _take_other(self, option: Option) -> None:
        """Judge an option that is not applied."""
        if option.name == keys.SOCKET:
            self._sockets.append(option)
        else:
            self._draft.get_ignored().take(option)

    def _bind_sockets(self, spec: MasterSpec) -> MasterSpec:
        """Give the addresses of `socket` to daemons that ask for them; else say that it is idle."""
        wanted = (each.endpoint.kind for daemon in spec.daemons for each in daemon.listen)
        if keys.SOCKET not in wanted:
            for option in self._sockets:
                self._draft.ignore(option.name, option.origin)
            return spec
        from lowsuper.config.sockets import bind_sockets  # few files have daemons that ask

        return bind_sockets(spec, self._sockets, self._draft.daemons, self._draft.problems)

    def _add_machine(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.machine import read_machine  # few files have one

        machine, clients, problems = read_machine(self._machine)
        self._draft.problems += problems
        names = self._draft.daemons.list_names()
        more = (each for each in clients if each.name not in names)
        return spec.replace(machine=machine, daemons=(*more, *spec.daemons))

    def _add_cgroup(self, spec: MasterSpec) -> MasterSpec:
        from lowsuper.config.cgroups import read_cgroup  # few files have one

        fields, problems = read_cgroup(self._draft.cgroup)
        self._draft.problems += problems
        return spec.replace(**fields)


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
