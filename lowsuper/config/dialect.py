"""Read files, arguments and environment variables into a flat list of options.

The reader performs no I/O; it yields the requests defined in `requests`. It collects all errors and
keeps the source location of every value.

The processing order matches uWSGI: magic variables in the raw text; options in line order, with
directives (`include`, `for`, `set`, `strict`, ...) executed immediately; `$(...)`, `@(...)` and
`%(...)` in all values; and finally `inherit`.
"""

from __future__ import annotations

from lowsuper.config import expand, logic, options
from lowsuper.config.option import Option, Reading
from lowsuper.config.requests import UNKNOWN, AskFact, Failure, ReadDirectory
from lowsuper.config.text import (
    DAEMON_PREFIX,
    FACT_MAGIC,
    FIRST_MAGIC,
    FORMATS,
    INI,
    MACHINE,
    MACHINE_SECTION,
    build_magic,
    find_format,
    find_magic,
    is_apart,
    parse_lines,
)
from lowsuper.core.units import parse_bool, strip_comment
from lowsuper.core.values import Origin, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from lowsuper.config.custom import CustomOptions
    from lowsuper.config.requests import Asking, FileText
    from lowsuper.config.text import Line, Parsed

_SECTIONS = ("uwsgi", "lowsuper")
_MOST_OPTIONS = 100_000
_MOST_REPEATS = 2_000
"""Maximum number of repeated file reads; nested includes can grow exponentially."""
_MOST_PROPOSALS = 20
"""Maximum number of spelling suggestions; each takes milliseconds to compute."""


def split_section(asked: str) -> tuple[str, str]:
    """Split `file:section` into path and section; the section is "" if omitted."""
    scheme, _ = expand.split_scheme(asked)
    head, slash, tail = asked.rpartition("/") if scheme else ("", "", asked)
    path, colon, section = tail.rpartition(":")
    return (head + slash + path, section) if colon else (asked, "")


class Reader:
    """Resolves includes, blocks and references in a configuration. Single use."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = dict(environ)
        self._options: list[Option] = []
        self._first: dict[str, Option] = {}  # by original and normalized name
        self._problems: list[Problem] = []
        self._files: dict[str, bool] = {}  # in read order; True if not empty
        self._used: set[str] = set()
        self._unset: set[str] = set()  # unset environment variables already reported
        self._custom: CustomOptions | None = None  # created by the first `declare-option`
        self._facts: dict[str, str] = {}
        self._first_magic: dict[str, str] = {}
        self._last_file = ""  # path as written
        self._chain: list[tuple[str, str]] = []  # include stack of (file, section)
        self._inner_chain: tuple[tuple[str, str], ...] = ()  # stack of the last completed file
        self._daemon_files: set[str] = set()
        self._strict = False
        self._elsewhere: list[str] = []
        self._foreign = ""
        self._reads = 0  # number of file reads
        self._is_full = False  # the option limit or read limit was reached
        self._proposals = 0
        self._opener: Option | None = None
        self._block = logic.Block((), is_loop=False)
        self._nested: Origin | None = None  # the last nested block reported
        self._unopened_ends = 0  # end markers of rejected blocks to skip

    def read(self, arguments: Sequence[Option]) -> Asking[Reading]:
        """Return the expanded options of `arguments` and of all files that they include.

        `arguments` holds the environment options followed by the command-line options.
        """
        for argument in arguments:
            yield from self._add(argument)
        if self._opener is not None:
            origin = self._opener.origin
            self._fault(origin, "unterminated block", "close it with endif or endfor")
            self._opener = None
        yield from self._expand_all()
        yield from self._inherit_all()
        if self._strict:
            self._require_known()
        if self._custom is not None:
            expanded = map(self._custom.expand, self._options)
            self._options = [each for options_ in expanded for each in options_]
            self._used |= self._custom.used
        return Reading(
            tuple(self._options),
            tuple(self._problems),
            tuple(self._files),
            tuple(path for path, has_text in self._files.items() if not has_text),
            frozenset(self._used),
            tuple(dict.fromkeys(self._elsewhere)),
            self._foreign,
        )

    # Error reporting and lookups.

    def _fault(self, origin: Origin, reason: str, advice: str = "") -> None:
        self._problems.append(Problem(origin, reason, advice=advice))

    def _warn(self, origin: Origin, reason: str, advice: str = "") -> None:
        self._problems.append(Problem(origin, reason, advice=advice, is_error=False))

    def _ask_fact(self, name: str) -> Asking[str]:
        if name not in self._facts:
            answer = yield AskFact(name)
            assert isinstance(answer, str)
            self._facts[name] = answer
        return self._facts[name]

    def _find_first(self, name: str) -> str | None:
        """Return the first value of an option and mark the option as used."""
        option = self._first.get(name) or self._first.get(options.normalize(name))
        if option is None:
            return None
        self._used.add(option.name)
        return option.value

    def _suggest(self, name: str, known: Collection[str]) -> str:
        """Suggest a replacement for an unknown name, limiting the number of fuzzy searches."""
        self._proposals += 1
        return expand.suggest(name, known, 0.6 if self._proposals <= _MOST_PROPOSALS else 1)

    # Option processing.

    def _add(self, option: Option, *, in_block: bool = False) -> Asking[None]:
        """Add an option and execute it if it is a directive, like uWSGI's add_exported_option."""
        keyword = "" if option.placeholder else options.find_reader_option(option.name)
        if option.daemon and not logic.is_block_line(option.name):
            keyword = ""
        if not in_block:
            if keyword in logic.ENDS:
                self._end_block(option)
            elif keyword == "else":
                self._else_block(option)
            elif self._opener is not None:
                yield from self._repeat(option)
                return
        if not self._has_room(option, 1):
            return
        if keyword:
            option = option.replace(fixed=True)
        self._options.append(option)
        if not option.daemon:
            self._first.setdefault(option.name, option)
            self._first.setdefault(options.normalize(option.name), option)
        if keyword:
            yield from self._act(keyword, option, in_block=in_block)

    def _has_room(self, option: Option, count: int) -> bool:
        """Return whether `count` more options fit the limit; report an overflow once."""
        if self._is_full:
            return False
        if len(self._options) + count > _MOST_OPTIONS:
            self._is_full = True
            self._fault(option.origin, f"too many options (limit: {_MOST_OPTIONS})")
        return not self._is_full

    def _require_known(self) -> None:
        """Reject undeclared placeholders in the whole configuration, for `strict` mode."""
        declared = self._custom or ()
        known: dict[str, None] = {}
        for option in self._options:
            is_open = not (option.daemon or option.placeholder or option.name in declared)
            if is_open and not options.is_option(option.name):
                known = known or dict.fromkeys(options.list_names())
                advice = self._suggest(option.name, known) or "define a placeholder with set-ph"
                self._fault(option.origin, "unknown option in strict mode", advice)

    def _repeat(self, option: Option) -> Asking[None]:
        if not self._has_room(option, len(self._block.items)):
            return
        for item in self._block.items:
            value = option.value if item is None else option.value.replace("%(_)", item)
            origin = option.origin.replace(value=value)
            yield from self._add(option.replace(value=value, origin=origin), in_block=True)

    def _end_block(self, option: Option) -> None:
        if self._opener is None and not self._unopened_ends:
            self._fault(option.origin, "no open block to close")
        elif self._opener is None:
            self._unopened_ends -= 1
        self._opener = None

    def _else_block(self, option: Option) -> None:
        if self._opener is None or self._block.is_loop:
            self._fault(option.origin, "no matching if block")
        else:
            self._block = logic.switch_to_else(self._block)

    def _act(self, keyword: str, option: Option, *, in_block: bool) -> Asking[None]:
        """Execute a directive such as `include`, `set` or `for`."""
        if logic.is_opener(keyword):
            yield from self._open(keyword, option, in_block=in_block)
        elif keyword in FORMATS and keyword != "inherit":
            yield from self._load(option, is_template=keyword == "include")
        elif keyword in ("set", "set-ph", "set-placeholder"):
            yield from self._set(option, only_placeholder=keyword != "set", in_block=in_block)
        elif keyword == "strict":
            self._set_strict(option)
        elif keyword in ("declare-option", "declare-option2"):
            if self._custom is None:
                from lowsuper.config.custom import CustomOptions  # lazy for fast startup

                self._custom = CustomOptions(self._problems)
            self._custom.declare(option)
        elif keyword == "early-envdir":
            yield from self._load_environment(option)

    def _open(self, keyword: str, option: Option, *, in_block: bool) -> Asking[None]:
        if in_block:
            # Skip the nested block's end marker, and report it only once inside a loop.
            self._unopened_ends = 1
            if self._nested != option.origin:
                self._fault(option.origin, "blocks cannot be nested, as in uWSGI")
            self._nested = option.origin
            return
        block = yield from logic.open_block(keyword, option.value, self._environ, self._find_first)
        if isinstance(block, Failure):
            if keyword == "for-readline":
                advice = block.advice or expand.advise_on_path(option.value, option.origin.file)
                reason = f"{block.reason}; treated as an empty file, as in uWSGI"
                self._warn(option.origin, reason, advice)
            else:
                self._fault(option.origin, block.reason, block.advice)
            block = logic.Block((), is_loop=keyword in logic.OPENERS_FOR)
        self._block, self._opener = block, option

    def _set_strict(self, option: Option) -> None:
        try:
            self._strict = parse_bool(strip_comment(option.value))
        except ValueError as error:
            self._strict = True
            self._warn(option.origin, f"{error}; treated as true, as in uWSGI")

    def _set(self, option: Option, *, only_placeholder: bool, in_block: bool) -> Asking[None]:
        name, equals, value = option.value.partition("=")
        if not equals:
            self._fault(option.origin, "expected NAME=value")
            return
        if only_placeholder and options.is_reserved(name):
            self._fault(option.origin, f"{name} is an option and cannot be a placeholder")
            return
        new = Option(
            name,
            value,
            option.origin.replace(key=name, value=value),
            fixed=only_placeholder,
            placeholder=only_placeholder or not options.is_option(name),
        )
        yield from self._add(new, in_block=in_block)

    def _load_environment(self, option: Option) -> Asking[None]:
        answer = yield ReadDirectory(option.value)
        if isinstance(answer, Failure):
            self._fault(option.origin, answer.reason, answer.advice)
            return
        assert isinstance(answer, tuple)
        for name, text in (pair for pair in answer if isinstance(pair, tuple)):
            if text:
                self._environ[name] = text
            else:
                self._environ.pop(name, None)

    # Files.

    def _load(self, option: Option, *, is_template: bool, inherited: bool = False) -> Asking[None]:
        """Read the file named by an option and insert its options at the current position."""
        asked, section = split_section(option.value)
        path = asked or self._last_file
        if not path:
            self._fault(option.origin, "missing file name, and no previous file to use")
            return
        if not self._may_read(option):
            return
        source = yield from expand.read_source(path)
        if isinstance(source, Failure):
            advice = source.advice or expand.advise_on_path(path, option.origin.file)
            self._fault(option.origin, source.reason, advice)
            return
        if source.text == UNKNOWN:
            self._warn(option.origin, "command not run, so its output was not checked")
            return
        self._last_file = path
        link = (source.path or path, section)
        if link in self._chain:
            chain = " -> ".join(":".join(filter(None, each)) for each in [*self._chain, link])
            self._fault(option.origin, f"include cycle: {chain}")
            return
        if source.path:
            self._files[source.path] = bool(source.text.strip())
        self._chain.append(link)
        magic = yield from self._build_magic(path, section, source, is_template=is_template)
        kind = FORMATS.get(options.normalize(option.name)) or find_format(path)
        parsed = self._parse(kind, source.text, magic, section)
        if parsed is not None:
            yield from self._take_file(option, link, parsed, fixed=inherited)
        self._inner_chain = tuple(self._chain)
        self._chain.pop()

    def _may_read(self, option: Option) -> bool:
        """Count a file read and return whether it is within the limit on repeated reads."""
        self._reads += 1
        if self._reads - len(self._files) > _MOST_REPEATS and not self._is_full:
            self._is_full = True
            reason = (
                f"more than {_MOST_REPEATS} repeated includes; check for files that include "
                "each other"
            )
            self._fault(option.origin, reason)
        return not self._is_full

    def _parse(self, kind: str, text: str, magic: dict[str, str], section: str) -> Parsed | None:
        """Parse a file in the given format; on failure, record the error and return None."""
        if kind == INI:
            return parse_lines(text, magic)
        from lowsuper.config import formats  # lazy for fast startup

        try:
            return formats.parse_text(text, magic, kind, section)
        except formats.FormatError as error:
            origin = Origin(self._last_file, error.line, "", "")
            self._fault(origin, error.reason, error.advice)
            return None

    def _take_file(
        self, option: Option, link: tuple[str, str], parsed: Parsed, *, fixed: bool
    ) -> Asking[None]:
        path, section = self._last_file, link[1]
        for odd in parsed.odd:
            origin = Origin(path, odd.number, odd.text, "")
            (self._fault if odd.is_error else self._warn)(origin, odd.reason, odd.advice)
        wanted = (section,) if section else _SECTIONS
        self._judge_sections(option, path, parsed, wanted)
        with_daemons = not section or len(self._chain) == 1
        with_daemons = with_daemons and link[0] not in self._daemon_files
        if with_daemons:
            self._daemon_files.add(link[0])
        # An included file may open blocks even if the include is inside a block.
        outer, self._opener = self._opener, None
        outer_block = self._block
        yield from self._take_lines(path, parsed, wanted, with_daemons=with_daemons, fixed=fixed)
        if outer is not None:
            if self._opener is not None:
                self._fault(self._opener.origin, "unterminated block at end of file")
            self._opener, self._block = outer, outer_block

    def _build_magic(
        self, path: str, section: str, source: FileText, *, is_template: bool
    ) -> Asking[dict[str, str]]:
        magic = build_magic(path, source.path or path, source.inode, section)
        if not self._first_magic and not is_template:
            self._first_magic = {key: magic[key.lower()] for key in FIRST_MAGIC}
        magic.update(self._first_magic)
        for char in find_magic(source.text) & FACT_MAGIC.keys():
            magic[char] = yield from self._ask_fact(FACT_MAGIC[char])
        return magic

    def _judge_sections(
        self, option: Option, path: str, parsed: Parsed, wanted: tuple[str, ...]
    ) -> None:
        """Warn if a file has no section that lowsuper reads."""
        names = [name for _, name in parsed.headers]
        self._elsewhere += (
            f"{path}:{line.section}"
            for line in parsed.lines
            if line.section not in wanted and options.is_daemon(line.key)
        )
        if any(name in wanted or is_apart(name) for name in names):
            return
        from lowsuper.config import hints  # lazy for fast startup

        foreign = hints.recognize(parsed)
        self._foreign = self._foreign or foreign
        near = f"this looks like {foreign}" if foreign else self._suggest(wanted[0], names)
        text = " or ".join(f"[{name}]" for name in wanted)
        self._warn(option.origin.replace(value=path), f"missing section {text}", near)

    def _take_lines(
        self, path: str, parsed: Parsed, wanted: tuple[str, ...], *, with_daemons: bool, fixed: bool
    ) -> Asking[None]:
        places: list[tuple[int, Line | str]] = [(line.number, line) for line in parsed.lines]
        if with_daemons:
            headers = (each for each in parsed.headers if is_apart(each[1]))
            places = sorted(places + list(headers), key=lambda place: place[0])
        apart: dict[str, list[Line]] = {}
        for line in parsed.lines if with_daemons else ():
            if is_apart(line.section):
                apart.setdefault(line.section, []).append(line)
        done: set[str] = set()
        for number, place in places:
            if not isinstance(place, str):
                if place.section in wanted:
                    yield from self._add(_option_of(path, place, "", fixed=fixed))
            elif place not in done:
                done.add(place)
                if place != MACHINE_SECTION:
                    name = place.removeprefix(DAEMON_PREFIX).strip()
                    origin = Origin(path, number, f"[{place}]", "")
                    self._options.append(Option("", name, origin, daemon=name or place, fixed=True))
                yield from self._take_daemon(path, place, apart.get(place, ()), fixed=fixed)
        self._warn_of_orphans(path, parsed)

    def _warn_of_orphans(self, path: str, parsed: Parsed) -> None:
        for line in parsed.lines:
            if not line.section:
                origin = Origin(path, line.number, line.key, line.value)
                self._warn(origin, "option outside a section is ignored", "put it in [uwsgi]")
                return

    def _take_daemon(
        self, path: str, section: str, lines: Sequence[Line], *, fixed: bool
    ) -> Asking[None]:
        """Add the lines of a [daemon:NAME] or [machine] section; blocks are local to it."""
        outer, outer_block, self._opener = self._opener, self._block, None
        daemon = section.removeprefix(DAEMON_PREFIX).strip() or section
        if section == MACHINE_SECTION:
            daemon = MACHINE
        for line in lines:
            yield from self._add(_option_of(path, line, daemon, fixed=fixed))
        if self._opener is not None:
            self._fault(self._opener.origin, "unterminated block at end of section")
        self._opener, self._block = outer, outer_block

    # Expansion, after all files have been read.

    def _expand_all(self) -> Asking[None]:
        """Expand `$(...)`, `@(...)` and `%(...)` in all values, in that order."""
        for index, option in enumerate(self._options):
            self._replace(index, self._pass(option, "$", self._environ.get))
        for index, option in enumerate(self._options):
            if not option.fixed and "@(" in option.value:
                try:
                    self._replace(index, (yield from expand.replace_files(option.value)))
                except expand.ExpandError as error:
                    self._fault(option.origin, error.reason, error.advice)
        places = self._index_names()
        found: dict[str, str] = {}

        def look_up(name: str) -> str | None:
            place = places.get(name, places.get(options.normalize(name)))
            if place is None:
                from lowsuper.config import ports  # lazy for fast startup

                place = places.get(ports.DEFAULT + name)
            if place is None:
                return ports.look_up(name, found)
            self._used.add(self._options[place].name)
            return self._options[place].value

        yield from self._find_ports(found, look_up)
        for index, option in enumerate(self._options):
            self._replace(index, self._put_in(option, look_up, places))

    def _find_ports(self, found: dict[str, str], look_up: expand.LookUp) -> Asking[None]:
        """Index `listen` ports by daemon and socket name, allocating a free port for port 0."""
        counts: dict[str, int] = {}
        for index, option in enumerate(self._options):
            if option.name != "listen" or not option.daemon:
                continue
            from lowsuper.config import ports

            number = counts[option.daemon] = counts.get(option.daemon, 0) + 1
            value = self._pass(option, "%", look_up)
            port = yield from ports.find_port(option.daemon, number, value)
            if port.failure is not None:
                self._fault(option.origin, port.failure.reason, port.failure.advice)
            if port.port:
                self._replace(index, port.value)
                found.setdefault(option.daemon, port.port)
                found.setdefault(port.value.partition(" ")[2].strip(), port.port)

    def _put_in(self, option: Option, look_up: expand.LookUp, places: Collection[str]) -> str:
        """Expand the placeholders in a value and warn about the first undefined placeholder."""
        unknown: list[str] = []

        def find(key: str) -> str | None:
            value = expand.compute_placeholder(key, look_up)
            if value is None:
                unknown.append(key)
            return value

        value = self._pass(option, "%", find)
        row = options.find_row(option.name)
        # uWSGI's request log format uses %(...) for its own variables.
        if option.daemon or (row is not None and row.kind != options.LOG):
            if unknown:
                reason = f"undefined placeholder %({unknown[0]}) is left unexpanded"
                self._warn(option.origin, reason, self._suggest(unknown[0], places))
            if "$(" in value and not option.fixed:
                self._tell_unset(option, value)
        return value

    def _tell_unset(self, option: Option, value: str) -> None:
        """Warn once about each unset environment variable that a value references."""
        for begin, end in expand.find_references(value, "$"):
            name = value[begin + 2 : end - 1]
            # A name that is not uppercase is probably a shell command, as in `$(date)`.
            if name.isidentifier() and name.isupper() and name not in self._unset:
                self._unset.add(name)
                reason = f"environment variable {name} is not set, so $({name}) is left unexpanded"
                advice = (
                    f"set it before starting lowsuper, or use ${name} in a command for a "
                    "variable set by env"
                )
                self._warn(option.origin, reason, advice)

    def _index_names(self) -> dict[str, int]:
        """Map each option name to its first index; exact spellings take precedence."""
        places: dict[str, int] = {}
        for index, option in enumerate(self._options):
            if not option.daemon:
                places.setdefault(option.name, index)
        for name, index in list(places.items()):
            places.setdefault(options.normalize(name), index)
        return places

    def _pass(self, option: Option, symbol: str, look_up: expand.LookUp) -> str:
        if option.fixed or symbol + "(" not in option.value:
            return option.value
        try:
            return expand.replace_references(option.value, symbol, look_up)
        except expand.ExpandError as error:
            self._fault(option.origin, error.reason, error.advice)
            return option.value

    def _replace(self, index: int, value: str) -> None:
        option = self._options[index]
        if value != option.value:
            # Messages show an unresolved value as it was written.
            shown = option.origin.value if expand.has_unknown(value) else value
            origin = option.origin.replace(value=shown)
            self._options[index] = option.replace(value=value, origin=origin)

    def _inherit_all(self) -> Asking[None]:
        """Load the `inherit` files last, without expanding their values."""
        # Track each option's include stack to detect cycles; existing options have none.
        chains: list[tuple[tuple[str, str], ...]] = [()] * len(self._options)
        index = 0
        while index < len(self._options):
            option = self._options[index]
            if options.find_reader_option(option.name) == "inherit" and not option.placeholder:
                self._chain = list(chains[index])
                self._inner_chain = chains[index]
                yield from self._load(option, is_template=True, inherited=True)
                chain = self._inner_chain
                chains += [chain] * (len(self._options) - len(chains))
            index += 1
        self._chain = []


def _option_of(path: str, line: Line, daemon: str, *, fixed: bool) -> Option:
    origin = Origin(path, line.number, line.key, line.value)
    return Option(line.key, line.value, origin, daemon=daemon, bare=line.bare, fixed=fixed)
