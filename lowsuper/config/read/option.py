"""The records passed from the configuration reader to the specification builder."""

from __future__ import annotations

from lowsuper.config.instance import options
from lowsuper.config.read.expand import LimitError
from lowsuper.core.base.record import Record
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.config.read.expand import LookUp, SizeBudget
    from lowsuper.config.read.requests import FileContents
    from lowsuper.core.spec.model import MasterSpec

_MAX_OPTIONS = 100_000


class Option(Record):
    """A configuration option with its value and source location."""

    name: str
    value: str
    origin: ConfigOrigin
    daemon: str = ""  # the NAME of its [daemon:NAME] section, or MACHINE, or ""
    bare: bool = False  # written without "="
    fixed: bool = False  # the value is exempt from expansion
    placeholder: bool = False  # declared as a placeholder, or an unknown environment option
    replica: int = 0  # the replica that this copy of the option belongs to, or 0
    base: str = ""  # set exactly in edition 2: the directory at which relative paths start


class OptionList:
    """The options that have been read so far, within the size limits."""

    def __init__(self, budget: SizeBudget) -> None:
        self.budget = budget
        self.items: list[Option] = []
        self.used: set[str] = set()  # see `RawConfig`
        self._first: dict[str, Option] = {}  # by original and normalized name

    def add(self, option: Option) -> None:
        """Append an option, or raise LimitError."""
        self.require_capacity(1)
        self.items.append(option)
        if not option.daemon and option.name not in self._first:
            self._first[option.name] = option
            self._first.setdefault(options.normalize(option.name), option)

    def require_capacity(self, count: int) -> None:
        """Raise LimitError unless `count` more options fit the limit."""
        if len(self.items) + count > _MAX_OPTIONS:
            raise LimitError(f"too many options (limit: {_MAX_OPTIONS})")

    def find_first(self, name: str) -> str | None:
        """Return the first value of an option, as it was written, and mark the option as used."""
        option = self._first.get(name) or self._first.get(options.normalize(name))
        if option is None:
            return None
        self.used.add(option.name)
        return option.value

    def replicate(self, look_up: LookUp) -> bool:
        """Copy the options of daemons with `replicas`; return whether there may be any."""
        if not any(each.name == "replicas" or "replicas" in each.value for each in self.items):
            return False
        from lowsuper.config.read.replicas import replicate  # lazy for fast startup

        self.items = replicate(self.items, look_up, self.budget)
        self.require_capacity(0)
        return True


class ConfigFile(Record):
    """A configuration file that has been read, and its place among the others."""

    path: str  # as in `ConfigOrigin`
    section: str  # the selected one, or ""
    source: FileContents
    kind: str  # the format
    base: str  # that of the option which names the file
    is_first: bool
    is_only: bool  # no other argument is a directive or has a placeholder


class RawConfig(Record):
    """The expanded options of a configuration and the problems found while reading it."""

    options: tuple[Option, ...]
    problems: tuple[ConfigProblem, ...]
    files: tuple[str, ...]  # absolute paths, in read order
    empty: tuple[str, ...]  # the files that are empty
    used: frozenset[str]  # names referenced by %(name) or if-opt
    mentioned: frozenset[str]  # also those in skipped blocks and unread sections
    unread_sections: tuple[str, ...] = ()  # unselected FILE:SECTIONs that define daemons
    foreign_format: str = ""  # description of another tool's file format, if detected
    complete: Callable[[MasterSpec, list[ConfigProblem]], MasterSpec] | None = None
    """Adds the defaults of an edition to the specification."""
