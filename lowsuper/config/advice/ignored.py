"""Warnings about unknown options and options that have no effect.

Ignored options are grouped into one warning per category. Each scheduled URL fetch gets a separate
warning, because the user has to replace it.
"""

from __future__ import annotations

from collections.abc import Sequence

from lowsuper.config import secrets
from lowsuper.config.advice.hints import advise_on_file
from lowsuper.config.advice.unknown_names import suggest_option
from lowsuper.config.advice.uwsgi_options import POST_APP_HOOKS, PRE_APP_HOOKS, SETUP, is_lazy
from lowsuper.config.daemon import keys
from lowsuper.config.daemon.builder import NEED_PIDFILE
from lowsuper.config.instance import options
from lowsuper.config.read.keyval import format_items, parse_items
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
lazy from lowsuper.config.read.option import Option, RawConfig
lazy from lowsuper.core.spec.hook import Hook

_MAX_NAMES = 50
_UNKNOWN = "unknown option or unused placeholder"
_UNKNOWN_ALL = "unknown options or unused placeholders"

_SETUP = "setup"
_REASONS = {
    _SETUP: "starting the daemons without these steps of uWSGI (see lowsuper-uwsgi(7))",
    options.IGNORED_APPLICATION: "ignoring uWSGI application server options",
    options.IGNORED_LOCK: "ignoring uWSGI lock options (lowsuper does its own locking)",
    options.IGNORED_LOG: "ignoring unsupported uWSGI logging options (use logto or log instead)",
}


class IgnoredOptions:
    """Collects unknown and ignored options and reports them as grouped warnings."""

    def __init__(self, reading: RawConfig, problems: list[ConfigProblem]) -> None:
        self._options = reading.options
        self._used = reading.used
        self._rejected = {each.origin for each in reading.problems if each.is_error}
        self._problems = problems
        self._ignored: dict[str, dict[str, ConfigOrigin]] = {}  # by category, then by name
        self._unused: set[str] = set()  # unknown names seen so far
        self._spellings: dict[str, str] = {}
        self._unmatched: list[Option] = []  # unknown options without a suggestion
        self._pidfile_sections: set[str] | None = None  # the sections that have a pidfile

    def classify(self, option: Option) -> None:
        """Classify an option without a handler as unsupported, ignored or unknown."""
        refusal = options.explain_unsupported(option.name)
        kind = "" if refusal else options.ignored_category(option.name)
        if refusal:
            reason, advice = refusal
            self._problems.append(ConfigProblem(option.origin, reason, advice=advice))
        elif kind == options.IGNORED_CRON:
            reason = "ignored because lowsuper does not fetch URLs"
            self._warn(option, reason, "use cron with a command such as curl")
        elif kind:
            name = options.normalize(option.name)
            self.add(name, option.origin, _SETUP if self._is_awaited(name) else kind)
        elif option.name not in self._used and option.origin.file != "environment":
            self._warn_unused(option)

    def _is_awaited(self, name: str) -> bool:
        """Return whether uWSGI completes an application option before it starts its daemons."""
        if name in (*PRE_APP_HOOKS, *POST_APP_HOOKS):
            return not is_lazy((each.name, each.value) for each in self._options if not each.daemon)
        return name in SETUP

    def add(self, name: str, origin: ConfigOrigin, kind: str = options.IGNORED_APPLICATION) -> None:
        """Record an ignored option for the summary warning."""
        self._ignored.setdefault(kind, {}).setdefault(name, origin)

    def drop_key(self, option: Option) -> bool:
        """Warn and return True if a pidfile-related key is in a section without a pidfile."""
        if self._pidfile_sections is None:
            self._pidfile_sections = {
                each.daemon
                for each in self._options
                if each.daemon and keys.normalize(each.name) == "pidfile"
            }
        if option.daemon in self._pidfile_sections:
            return False
        self._warn_needs_pidfile(option.origin, option.daemon)
        return True

    def drop_items(self, option: Option) -> Option:
        """Remove pidfile-related items from an `attach-daemon2` option without a pidfile.

        Raises:
            ValueError: The key-value list is malformed.
        """
        items = parse_items(option.value)
        fields = [key.field if (key := keys.find_key(each.key)) else "" for each in items]
        if "pidfile" in fields:
            return option
        kept = []
        for item, field in zip(items, fields, strict=True):
            if field in NEED_PIDFILE:
                origin = option.origin.replace(key=item.key, value=item.value or "")
                self._warn_needs_pidfile(origin, "")
            else:
                kept.append(item)
        return option if len(kept) == len(items) else option.replace(value=format_items(kept))

    def _warn_needs_pidfile(self, origin: ConfigOrigin, daemon: str) -> None:
        reason = "has no effect without a pidfile"
        advice = "add pidfile = FILE, or remove this key"
        if keys.normalize(origin.key) == "freq":  # uWSGI's manual calls it a number of attempts
            advice = f"to limit the attempts, replace it with max_restarts; otherwise {advice}"
        self._problems.append(ConfigProblem(origin, reason, daemon, advice, is_error=False))

    def finish(self) -> None:
        """Add one summary warning per category of ignored options."""
        if len(self._unmatched) == 1:
            self._warn(self._unmatched[0], _UNKNOWN, "")
        elif self._unmatched:
            first = self._unmatched[0].origin.replace(key="", value="")
            shown = ", ".join(option.origin.key for option in self._unmatched[:_MAX_NAMES])
            more = len(self._unmatched) - _MAX_NAMES
            reason = f"{_UNKNOWN_ALL}: {shown}" + (f" and {more} more" if more > 0 else "")
            self._problems.append(ConfigProblem(first, reason, is_error=False))
        for kind, names in self._ignored.items():
            first = next(iter(names.values())).replace(key="", value="")
            reason = f"{_REASONS[kind]}: {', '.join(names)}"
            self._problems.append(ConfigProblem(first, reason, is_error=False))

    def _warn(self, option: Option, reason: str, advice: str) -> None:
        self._problems.append(ConfigProblem(option.origin, reason, advice=advice, is_error=False))

    def _warn_unused(self, option: Option) -> None:
        if option.origin in self._rejected:
            return  # already reported by `strict`
        first, _, rest = option.name.partition(" ")
        first = first.rstrip(":")
        if first != option.name and options.has_effect(first):
            after = f"={option.value}" if option.value else ""
            advice = f"did you mean {first} = {secrets.hide_value(first, rest.strip() + after)}?"
            self._warn(option, "unknown option (missing = after the option name)", advice)
            return
        if option.name in self._unused:
            return
        self._unused.add(option.name)
        if suggestion := suggest_option(option.name, self._spellings):
            self._warn(option, _UNKNOWN, suggestion)
        else:
            self._unmatched.append(option)

    def warn_about_exit_hooks(self, hooks: Sequence[Hook]) -> None:
        """Warn that exit hooks also run on reload, if the file may be shared with uWSGI."""
        hook = next((each for each in hooks if each.phase == "as-user-atexit"), None)
        is_shared = options.IGNORED_APPLICATION in self._ignored or _SETUP in self._ignored
        if hook is not None and is_shared:
            reason = "this hook also runs on every reload, as in uWSGI"
            advice = f"if it is for uWSGI only, add ignore-options = {hook.origin.key}"
            advice += "; otherwise add an empty ignore-options line to silence this warning"
            self._problems.append(ConfigProblem(hook.origin, reason, advice=advice, is_error=False))


NO_DAEMON = "no daemons defined"
DAEMON_ADVICE = "add attach-daemon = COMMAND, or a section [daemon:NAME] with command = COMMAND"
_EMPTY_ADVICE = "define a daemon; for a run that needs none, add an empty section named lowsuper"


def explain_missing_daemons(reading: RawConfig) -> list[ConfigProblem]:
    """Explain a lack of daemons by an unselected section, another format or an empty file."""
    path = reading.files[0] if reading.files else ""
    # A failed `convert >FILE` leaves an empty file. /dev/null is empty on purpose.
    empty = [each for each in reading.empty if each != "/dev/null"]
    blank = [each for each in reading.blank if each != "/dev/null"]
    if blank and not any(each.is_error for each in reading.problems):
        origin = ConfigOrigin(blank[0], 0, "", "")
        reason = f"{NO_DAEMON}: the file is empty"
        problem = ConfigProblem(origin, reason, "", _EMPTY_ADVICE, is_error=False, is_urgent=True)
        return [problem.replace(is_fault=True)]
    is_error = False
    if reading.unread_sections:
        sections = " ".join(
            f"[{location.rpartition(':')[2]}]" for location in reading.unread_sections
        )
        reason = f"{NO_DAEMON} in the selected section, but daemons are defined in {sections}"
        advice = f"specify the section: {' or '.join(reading.unread_sections)}"
    elif reading.foreign_format:
        reason = f"{NO_DAEMON}: this looks like {reading.foreign_format}"
        advice = advise_on_file(reading.foreign_format, path) or DAEMON_ADVICE
        is_error = True  # a master that idles on another tool's file looks like a success
    elif empty and not any(each.is_error for each in reading.problems):
        path = empty[0]
        reason = f"{NO_DAEMON}: the file has no section for lowsuper"
        advice = _EMPTY_ADVICE
    else:
        return []
    origin = ConfigOrigin(path, 0, "", "")
    return [ConfigProblem(origin, reason, "", advice, is_error, is_urgent=bool(empty))]
