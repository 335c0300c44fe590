"""Handlers that parse master options into a draft specification, one per option kind.

Modules for optional features are imported on first use, to keep startup fast.
"""

from __future__ import annotations

from lowsuper.config.daemon import keys
from lowsuper.config.daemon.builder import DaemonBuilder
from lowsuper.config.instance import options
from lowsuper.config.read.ini import may_contain_comment
from lowsuper.config.values import parse_name
from lowsuper.core.base.units import (
    SECOND,
    Ns,
    parse_bool,
    parse_duration,
    parse_int,
    parse_mode,
)
from lowsuper.core.spec.values import ConfigProblem, EnvChange

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from lowsuper.config.advice.ignored import IgnoredOptions
    from lowsuper.config.instance.legion import LegionBuilder
    from lowsuper.config.instance.options import OptionDefinition
    from lowsuper.config.instance.uwsgi_compat import UwsgiCompatOptions
    from lowsuper.config.read.comments import InlineCommentChecker
    from lowsuper.config.read.option import Option, RawConfig
    from lowsuper.core.spec.hook import Hook
    from lowsuper.core.spec.model import ControlRule
    from lowsuper.core.spec.values import ConfigOrigin

DEFAULT_LOG_DATE = "%a %b %e %H:%M:%S %Y"
"""The default `log-date` format, which matches ctime(3)."""

_DOMAIN_TYPES = ("auto", "cgroup", "shim")


class SpecDraft:
    """The settings and problems collected so far for a `MasterSpec`.

    The `get_*` methods create their objects on first use.
    """

    def __init__(self, config: RawConfig, directories: Mapping[str, tuple[EnvChange, ...]]) -> None:
        self._config = config
        self.envdirs = directories
        self.problems = list(config.problems)
        self.fields: dict[str, object] = {}
        self.lists: dict[str, list[str]] = {}
        self.hooks: list[tuple[str, Hook]] = []
        self.env: list[EnvChange] = []
        self.late_env: list[EnvChange] = []
        self.control_rules: list[ControlRule] = []
        self.jail: list[tuple[OptionDefinition, Option]] = []
        self.cgroup: dict[str, list[Option]] = {}
        self.legions: LegionBuilder | None = None
        self.cron_timeout = Ns(0)  # 0 means unlimited
        self.default_log: Option | None = None  # for daemons without a `log` key
        self.daemons = DaemonBuilder(self.problems)
        self.comments: InlineCommentChecker | None = None
        self.ignored: IgnoredOptions | None = None
        self.compat: UwsgiCompatOptions | None = None

    def error(self, option: Option, reason: str, advice: str = "") -> None:
        """Record an error for an option."""
        self.problems.append(ConfigProblem(option.origin, reason, advice=advice))

    def warn(self, option: Option, reason: str, advice: str = "") -> None:
        """Record a warning for an option."""
        self.problems.append(ConfigProblem(option.origin, reason, advice=advice, is_error=False))

    def ignore(self, name: str, origin: ConfigOrigin) -> None:
        """Record a uWSGI option that has no effect in lowsuper."""
        self.get_ignored().add(name, origin)

    def get_comments(self) -> InlineCommentChecker:
        """Return the checker for trailing comments."""
        if self.comments is None:
            from lowsuper.config.read.comments import InlineCommentChecker

            self.comments = InlineCommentChecker(self.problems)
        return self.comments

    def get_ignored(self) -> IgnoredOptions:
        """Return the collector of ignored uWSGI options."""
        if self.ignored is None:
            from lowsuper.config.advice.ignored import IgnoredOptions

            self.ignored = IgnoredOptions(self._config, self.problems)
        return self.ignored

    def get_compat(self) -> UwsgiCompatOptions:
        """Return the builder for uWSGI compatibility options."""
        if self.compat is None:
            from lowsuper.config.instance.uwsgi_compat import UwsgiCompatOptions

            self.compat = UwsgiCompatOptions(self.problems)
        return self.compat

    def get_legions(self) -> LegionBuilder:
        """Return the builder for legion options."""
        if self.legions is None:
            from lowsuper.config.instance.legion import LegionBuilder

            self.legions = LegionBuilder(self.problems)
        return self.legions


def _handle_flag(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.fields[row.field] = parse_bool(option.value)


def _handle_text(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    if not option.value:
        raise ValueError("missing value")
    if option.name == "procname" and row.field in draft.fields:
        return
    draft.fields[row.field] = option.value
    if row.names[0].startswith("procname"):
        draft.fields["auto_procname"] = True


def _handle_directory(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    if not option.value.startswith("/"):
        raise ValueError("must be an absolute path")
    draft.fields[row.field] = option.value


def _handle_prefix(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.fields[row.field] = option.value + " "
    draft.fields["auto_procname"] = True


def _handle_mode(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.fields[row.field] = parse_mode(option.value)


def _handle_duration(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.fields[row.field] = parse_duration(option.value)


def _handle_commands(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.lists.setdefault(row.field, []).extend(keys.parse_lifecycle(option.value))


def _handle_texts(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    if not option.value:
        raise ValueError("missing value")
    draft.lists.setdefault(row.field, []).append(option.value)


def _handle_hook(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.instance.hooks import IgnoredHandlerError, parse_hook

    origin = option.origin.replace(key=row.names[0])
    try:
        draft.hooks.append((row.kind, parse_hook(row.kind, row.field, origin)))
    except IgnoredHandlerError as error:
        draft.warn(option, str(error))


def _handle_env(draft: SpecDraft, _row: OptionDefinition, option: Option) -> None:
    if option.value[:1] in ("", "#"):
        return  # a blank line or comment from a for-readline file
    name, equals, value = option.value.partition("=")
    if not equals or not name.strip():
        raise ValueError("expected NAME=value")
    draft.env.append(EnvChange(name, value))


def _handle_unenv(draft: SpecDraft, _row: OptionDefinition, option: Option) -> None:
    if not option.value or "=" in option.value:
        raise ValueError("invalid variable name")
    draft.env.append(EnvChange(option.value, None))


def _handle_envdir(draft: SpecDraft, _row: OptionDefinition, option: Option) -> None:
    # As in uWSGI, envdir is applied after all env options.
    draft.late_env.extend(draft.envdirs.get(option.value, ()))


def _handle_daemon(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.daemons.add_command(option, control=bool(row.field))


def _handle_daemon2(draft: SpecDraft, _row: OptionDefinition, option: Option) -> None:
    if may_contain_comment(option.value):
        option = draft.get_comments().clean_items(option, keys.is_valid_item)
    if any(word in option.value for word in ("freq", "daemon", "notify")):
        option = draft.get_ignored().drop_items(option)
    draft.daemons.add_keyval(option)


def _handle_smart(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.daemons.add_smart(option, daemonize=bool(row.field))


def _handle_log_date(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    try:
        draft.fields[row.field] = DEFAULT_LOG_DATE if parse_bool(option.value) else None
    except ValueError:
        draft.fields[row.field] = option.value


def _handle_log_prefix(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    try:
        draft.fields[row.field] = parse_bool(option.value)
    except ValueError:
        draft.ignore(option.name, option.origin)  # uWSGI treats this as log-date


def _handle_log(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.daemon import logs

    if not row.field:
        draft.default_log = option
        return
    if row.field == "log_format" and option.value not in logs.FORMATS:
        # In uWSGI, this option sets the request log format.
        draft.ignore(option.name, option.origin)
        return
    draft.fields[row.field] = logs.parse_option(row.field, option.value)


def _handle_name(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.fields[row.field] = parse_name(option.value)


def _handle_kill_domain(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    if option.value not in _DOMAIN_TYPES:
        raise ValueError(f"must be one of {', '.join(_DOMAIN_TYPES)}")
    draft.fields[row.field] = option.value


def _handle_control(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.instance import control

    if row.field == "control_allow":
        draft.control_rules.append(control.parse_rule(option.value))
        draft.fields[row.field] = tuple(draft.control_rules)
    elif row.field == "control_owner":
        draft.fields[row.field] = control.parse_owner(option.value)
    else:
        draft.fields[row.field] = control.parse_socket(option.value)


def _handle_caps(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.daemon.isolation import parse_master_caps

    draft.fields[row.field] = parse_master_caps(option.value)


def _handle_cgroup(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.cgroup.setdefault(row.field, []).append(option)


def _handle_cron(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.daemon import cron

    if row.field == "harakiri":
        draft.cron_timeout = Ns(parse_int(option.value, 0, 1 << 31) * SECOND)
        return
    try:
        draft.daemons.add_cron(option, cron.read(row.field, option.value))
    except ValueError as error:
        # An invalid cron job must not prevent the daemons from starting.
        draft.warn(option, f"cron job ignored: {error}")
    else:
        draft.get_compat().announce(option)


def _handle_compat(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.get_compat().add_option(row, option)


def _handle_accepted(_draft: SpecDraft, _row: OptionDefinition, option: Option) -> None:
    parse_bool(option.value)


def _handle_stats(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.instance.stats import parse_endpoint, parse_socket_mode

    parse = parse_endpoint if row.kind == options.STATS else parse_socket_mode
    draft.fields[row.field] = parse(option.value)


def _handle_jail(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.jail.append((row, option))


def _handle_setns(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.instance.jail import parse_skip, parse_socket

    if row.kind == options.SETNS_SOCKET:
        draft.fields[row.field] = parse_socket(option.value)
    else:
        draft.lists.setdefault(row.field, []).extend(parse_skip(option.value))


def _handle_legion(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    draft.get_legions().add_option(row.names[0], option)


def _handle_legion_daemon(draft: SpecDraft, row: OptionDefinition, option: Option) -> None:
    from lowsuper.config.instance.legion import add_daemon

    add_daemon(draft.daemons, row, option)


HANDLERS: dict[str, Callable[[SpecDraft, OptionDefinition, Option], None]] = {
    options.FLAG: _handle_flag,
    options.TEXT: _handle_text,
    options.DIRECTORY: _handle_directory,
    options.MODE: _handle_mode,
    options.DURATION: _handle_duration,
    options.COMMANDS: _handle_commands,
    options.TEXTS: _handle_texts,
    **dict.fromkeys(options.HOOK_KINDS, _handle_hook),
    options.ENV: _handle_env,
    options.UNENV: _handle_unenv,
    options.ENVDIR: _handle_envdir,
    options.DAEMON: _handle_daemon,
    options.DAEMON2: _handle_daemon2,
    options.SMART: _handle_smart,
    options.LOG_DATE: _handle_log_date,
    options.LOG_PREFIX: _handle_log_prefix,
    options.LOG: _handle_log,
    options.NAME: _handle_name,
    options.PREFIX: _handle_prefix,
    options.KILL_DOMAIN: _handle_kill_domain,
    options.CONTROL: _handle_control,
    options.NAMESPACE: _handle_jail,
    options.KEEP_MOUNT: _handle_jail,
    options.SECCOMP: _handle_jail,
    options.JAIL_FLAG: _handle_jail,
    options.USERS: _handle_jail,
    options.NETWORK: _handle_jail,
    options.LINK: _handle_jail,
    options.CHROOT: _handle_jail,
    options.PIVOT: _handle_jail,
    options.UNSHARE: _handle_jail,
    options.SETNS: _handle_jail,
    options.CAPS: _handle_caps,
    options.SETNS_SOCKET: _handle_setns,
    options.SETNS_SKIP: _handle_setns,
    options.STATS: _handle_stats,
    options.STATS_MODE: _handle_stats,
    options.CGROUP: _handle_cgroup,
    options.LEGION: _handle_legion,
    options.LEGION_DAEMON: _handle_legion_daemon,
    options.LEGION_SMART: _handle_legion_daemon,
    options.CRON: _handle_cron,
    options.ACCEPTED: _handle_accepted,
    **dict.fromkeys(options.COMPAT_KINDS, _handle_compat),
}
"""The handler for each option kind. A handler raises ValueError for an invalid value."""
