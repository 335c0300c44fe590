"""Read files, arguments and environment variables into a flat list of options.

The reader performs no I/O; it yields the requests defined in `requests`. It collects all errors and
keeps the source location of every value.

The processing order matches uWSGI: magic variables in the raw text; options in line order, with
directives (`include`, `for`, `set`, `strict`, ...) executed immediately; `$(...)`, `@(...)` and
`%(...)` in all values; and finally `inherit`.
"""

from __future__ import annotations

from lowsuper.config import secrets
from lowsuper.config.advice import hints, unknown_names
from lowsuper.config.instance import options
from lowsuper.config.read import blocks, expand, shared
from lowsuper.config.read.ini import (
    DAEMON_PREFIX,
    FACT_MAGIC,
    FIRST_MAGIC,
    FORMATS,
    INI,
    JSON,
    MACHINE,
    MACHINE_SECTION,
    SECTIONS,
    XML,
    YAML,
    build_magic,
    find_format,
    find_magic,
    is_daemon_or_machine,
    is_shared,
    may_set_edition,
    parse_lines,
)
from lowsuper.config.read.option import ConfigFile, Option, RawConfig
from lowsuper.config.read.requests import (
    UNKNOWN,
    GetHostInfo,
    ReadDirectory,
    RequestFailure,
    join_path,
    within,
)
from lowsuper.core.base.units import parse_bool, strip_comment
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from lowsuper.config.edition.reader import EditionReader
    from lowsuper.config.read.custom import CustomOptions
    from lowsuper.config.read.ini import ConfigLine, ParsedFile
    from lowsuper.config.read.requests import FileContents, RequestGenerator

_SEPARATORS = {INI: "\n%", YAML: "\n%,:", JSON: "\n%,:[", XML: "\n%<>"}
"""The characters whose count estimates the effort of parsing a file."""
_LOG_OPTIONS = ("log", "log-format", "log-maxsize", "log-max-age", "log-backups", "log-backupname")
_MAX_OPTIONS = 100_000
_PROBLEMS_AT_LIMIT = 5  # earlier problems that are reported along with an exceeded size limit
_MAX_REPEATS = 2_000
"""Maximum number of repeated file reads; nested includes can grow exponentially."""
_MAX_SUGGESTIONS = 20
"""Maximum number of spelling suggestions; each takes milliseconds to compute."""


def split_section(reference: str) -> tuple[str, str]:
    """Split `file:section` into path and section; the section is "" if omitted."""
    scheme, _ = expand.split_scheme(reference)
    head, slash, tail = reference.rpartition("/") if scheme else ("", "", reference)
    path, colon, section = tail.rpartition(":")
    if "/" in section and section.endswith(".ini"):
        return reference, ""  # the colon is in the name of a directory
    return (head + slash + path, section) if colon else (reference, "")


class ConfigReader:
    """Resolves includes, blocks and references in a configuration. Single use."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = dict(environ)
        self._budget = expand.SizeBudget()
        self._position = ConfigOrigin("command line", 0, "", "")  # where a limit is reported
        self._options: list[Option] = []
        self._first: dict[str, Option] = {}  # by original and normalized name
        self._problems: list[ConfigProblem] = []
        self._files: dict[str, bool] = {}  # in read order; False: see `MasterSpec.empty`
        self._used: set[str] = set()
        self._mentioned: set[str] = set()
        self._stray: list[Option] = []  # block markers with a value, outside a block
        self._unset: set[str] = set()  # unset environment variables already reported
        self._custom: CustomOptions | None = None  # created by the first `declare-option`
        self._arguments: Sequence[Option] = ()  # empty: editions are ignored
        self._edition: EditionReader | None = None  # created by the first `edition` line
        self._ports: dict[str, str] = {}  # see `ports.look_up`
        self._facts: dict[str, str] = {}
        self._first_magic: dict[str, str] = {}
        self._last_file = ""  # path as written
        self._chain: list[tuple[str, str]] = []  # include stack of (file, section)
        self._inner_chain: tuple[tuple[str, str], ...] = ()  # stack of the last completed file
        self._daemon_files: set[str] = set()
        self._strict = False
        self._unread_sections: list[str] = []
        self._foreign_format = ""
        self._doubled: set[tuple[str, int]] = set()  # file and number of the lines with "%%("
        self._reads = 0  # number of file reads
        self._is_full = False  # the limit on repeated reads was reached
        self._suggestion_count = 0
        self._opener: Option | None = None
        self._block = blocks.ControlBlock((), is_loop=False)
        self._nested: ConfigOrigin | None = None  # the last nested block reported
        self._unopened_ends = 0  # end markers of rejected blocks to skip

    def read(self, arguments: Sequence[Option]) -> RequestGenerator[RawConfig]:
        """Return the expanded options of `arguments` and of all files that they include.

        `arguments` holds the environment options followed by the command-line options.
        """
        self._arguments = arguments
        try:
            yield from self._read_all(arguments)
        except expand.LimitError as error:
            self._options = []
            del self._problems[_PROBLEMS_AT_LIMIT:]
            advice = "use fewer loops, included files and nested references"
            self._error(self._position.replace(value=""), str(error), advice)
        config = RawConfig(
            tuple(self._options),
            tuple(self._problems),
            tuple(self._files),
            tuple(path for path, has_text in self._files.items() if not has_text),
            frozenset(self._used),
            frozenset(self._mentioned),
            tuple(dict.fromkeys(self._unread_sections)),
            self._foreign_format,
        )
        return config if self._edition is None else self._edition.finish(config, self._environ)

    def list_references(self, arguments: Sequence[Option]) -> RequestGenerator[set[str]]:
        """Return the names that a configuration refers to if no file in it has an edition."""
        for argument in arguments:
            self._mentioned.update(expand.list_placeholders(argument.value))
            yield from self._add(argument)
        yield from self._inherit_all()
        return self._mentioned | self._used

    def _read_all(self, arguments: Sequence[Option]) -> RequestGenerator[None]:
        for argument in arguments:
            yield from self._add(argument)
        if self._opener is not None:
            origin = self._opener.origin
            self._error(origin, "unterminated block", "close it with endif or endfor")
            self._opener = None
        if any(is_shared(each.daemon) for each in self._options):
            yield from self._inherit_all()  # its daemons need expanded copies of the shared lines
            self._share()
            yield from self._expand_all()
        else:
            yield from self._expand_all()
            yield from self._inherit_all()
            self._share()
        if self._strict or self._edition is not None:
            self._require_known()
        if self._custom is not None:
            expanded = map(self._custom.expand, self._options)
            self._options = [each for options_ in expanded for each in options_]
            self._used |= self._custom.used
        self._replicate(self._find_first)  # for inherited files and custom options
        self._mentioned |= self._used
        for option in self._stray:
            if option.name not in self._mentioned:
                self._error(option.origin, "no open block to close")

    # Error reporting and lookups.

    def _error(self, origin: ConfigOrigin, reason: str, advice: str = "") -> None:
        self._problems.append(ConfigProblem(origin, reason, advice=advice))

    def _warn(self, origin: ConfigOrigin, reason: str, advice: str = "") -> None:
        self._problems.append(ConfigProblem(origin, reason, advice=advice, is_error=False))

    def _report_expansion(self, option: Option, error: expand.ExpandError) -> None:
        reason = error.reason
        if error.quoted and secrets.is_secret(option.origin.key, option.value):
            reason = reason.replace(error.quoted, f"({secrets.HIDDEN})")
        self._error(option.origin, reason, error.advice)

    def _report_issues(self, path: str, parsed: ParsedFile) -> None:
        """Report syntax issues; show the text of a line only if it is known to hold no secret."""
        by_number: dict[int, list[ConfigLine]] = {}
        for line in parsed.lines if parsed.issues else ():
            by_number.setdefault(line.number, []).append(line)
        is_public: dict[int, bool] = {}
        for issue in parsed.issues:
            lines = by_number.get(issue.number, [])
            if issue.number not in is_public:
                is_public[issue.number] = bool(lines) and all(map(secrets.is_public, lines))
            text, reason = issue.text, issue.reason
            if not is_public[issue.number] and not secrets.is_known(text):
                text = (lines[0].shown_key or lines[0].key) if len(lines) == 1 else ""
                reason = reason.replace(issue.quoted, secrets.HIDDEN) if issue.quoted else reason
            origin = ConfigOrigin(path, issue.number, secrets.hide_passwords(text), "")
            (self._error if issue.is_error else self._warn)(origin, reason, issue.advice)

    def _get_fact(self, name: str) -> RequestGenerator[str]:
        if name not in self._facts:
            response = yield GetHostInfo(name)
            assert isinstance(response, str)
            self._facts[name] = response
        return self._facts[name]

    def _find_first(self, name: str) -> str | None:
        """Return the first value of an option and mark the option as used."""
        option = self._first.get(name) or self._first.get(options.normalize(name))
        if option is None:
            return None
        self._used.add(option.name)
        return option.value

    def _suggest(self, name: str, candidates: Collection[str]) -> str:
        """Suggest a replacement for an unknown name, limiting the number of fuzzy searches."""
        self._suggestion_count += 1
        return expand.suggest(
            name, candidates, 0.6 if self._suggestion_count <= _MAX_SUGGESTIONS else 1
        )

    # Option processing.

    def _add(self, option: Option, *, in_block: bool = False) -> RequestGenerator[None]:
        """Add an option and execute it if it is a directive, like uWSGI's add_exported_option."""
        self._position = option.origin
        self._budget.charge(len(option.daemon) + len(option.name) + len(option.value), 0)
        keyword = self._find_directive(option)
        if not in_block:
            if keyword in blocks.END_MARKERS:
                self._end_block(option)
            elif keyword == "else":
                self._else_block(option)
            elif self._opener is not None:
                yield from self._repeat(option)
                return
        if self._is_full:
            return
        self._require_capacity(1)
        if keyword:
            option = option.replace(fixed=True)
        self._options.append(option)
        if not option.daemon:
            self._first.setdefault(option.name, option)
            self._first.setdefault(options.normalize(option.name), option)
        if keyword:
            yield from self._run_directive(keyword, option, in_block=in_block)

    def _find_directive(self, option: Option) -> str:
        """Return the name of the directive that a line executes, or ""."""
        if option.placeholder or (option.daemon and not blocks.is_block_line(option.name)):
            return ""
        keyword = options.find_reader_option(option.name)
        is_outside = self._opener is None and not self._unopened_ends and not option.daemon
        if keyword and is_outside and option.value and options.is_extension(keyword):
            self._stray.append(option)  # as in uWSGI, `end = 10` can define a placeholder
            return ""
        return keyword

    def _require_capacity(self, count: int) -> None:
        """Raise LimitError unless `count` more options fit the limit."""
        if len(self._options) + count > _MAX_OPTIONS:
            raise expand.LimitError(f"too many options (limit: {_MAX_OPTIONS})")

    def _require_known(self) -> None:
        """Reject undeclared placeholders in edition 2, or in all files for `strict` mode."""
        declared = self._custom or ()
        spellings: dict[str, str] = {}
        for option in self._options:
            is_undeclared = not (option.daemon or option.placeholder or option.name in declared)
            if (
                is_undeclared
                and (self._strict or option.base)
                and not options.is_option(option.name)
            ):
                advice = unknown_names.suggest_option(option.name, spellings)
                advice = advice or "to define a placeholder, use set-ph = NAME=VALUE"
                reason = "unknown option" if option.base else "unknown option in strict mode"
                self._error(option.origin, reason, advice)

    def _repeat(self, option: Option) -> RequestGenerator[None]:
        if self._is_full:
            return
        self._require_capacity(len(self._block.items))
        for item in self._block.items:
            value = (
                option.value if item is None else self._budget.replace(option.value, "%(_)", item)
            )
            origin = option.origin.replace(value=value)
            yield from self._add(option.replace(value=value, origin=origin), in_block=True)

    def _end_block(self, option: Option) -> None:
        if self._opener is None and not self._unopened_ends:
            self._error(option.origin, "no open block to close")
        elif self._opener is None:
            self._unopened_ends -= 1
        self._opener = None

    def _else_block(self, option: Option) -> None:
        if self._opener is None or self._block.is_loop:
            self._error(option.origin, "no matching if block")
        else:
            self._block = blocks.switch_to_else(self._block)

    def _run_directive(
        self, keyword: str, option: Option, *, in_block: bool
    ) -> RequestGenerator[None]:
        """Execute a directive such as `include`, `set` or `for`."""
        if blocks.is_opener(keyword):
            yield from within(option.base, self._open_block(keyword, option, in_block=in_block))
        elif keyword in FORMATS and keyword != "inherit":
            yield from self._load(option, is_template=keyword == "include")
        elif keyword in ("set", "set-ph", "set-placeholder"):
            yield from self._set(option, only_placeholder=keyword != "set", in_block=in_block)
        elif keyword == "strict":
            self._set_strict(option)
        elif keyword in ("declare-option", "declare-option2"):
            if self._custom is None:
                from lowsuper.config.read.custom import CustomOptions  # lazy for fast startup

                self._custom = CustomOptions(self._problems, self._budget)
            self._custom.declare(option)
        elif keyword == "early-envdir":
            yield from within(option.base, self._load_environment(option))

    def _open_block(
        self, keyword: str, option: Option, *, in_block: bool
    ) -> RequestGenerator[None]:
        if in_block:
            # Skip the nested block's end marker, and report it only once inside a loop.
            self._unopened_ends = 1
            if self._nested != option.origin:
                self._error(option.origin, "blocks cannot be nested, as in uWSGI")
            self._nested = option.origin
            return
        block = yield from blocks.open_block(keyword, option.value, self._environ, self._find_first)
        if isinstance(block, RequestFailure):
            if keyword == "for-readline":
                advice = block.advice or expand.advise_on_path(option.value, option)
                reason = f"{block.reason}; treated as an empty file, as in uWSGI"
                self._warn(option.origin, reason, advice)
            else:
                self._error(option.origin, block.reason, block.advice)
            block = blocks.ControlBlock((), is_loop=keyword in blocks.LOOP_OPENERS)
        self._budget.charge(sum(len(item or "") for item in block.items), len(block.items))
        self._block, self._opener = block, option

    def _set_strict(self, option: Option) -> None:
        try:
            self._strict = parse_bool(strip_comment(option.value))
        except ValueError as error:
            self._strict = True
            self._warn(option.origin, f"{error}; treated as true, as in uWSGI")

    def _set(
        self, option: Option, *, only_placeholder: bool, in_block: bool
    ) -> RequestGenerator[None]:
        name, equals, value = option.value.partition("=")
        if not equals:
            self._error(option.origin, "expected NAME=value")
            return
        if option.base:  # every name is available, and the value is expanded like any other
            name, value = name.strip(), value.strip()
        elif only_placeholder and options.is_option(name) and not options.is_extension(name):
            self._error(option.origin, f"{name} is an option and cannot be a placeholder")
            return
        new = Option(
            name,
            value,
            option.origin.replace(key=name, value=value),
            fixed=only_placeholder and not option.base,
            base=option.base,
            placeholder=only_placeholder or not options.is_option(name),
        )
        yield from self._add(new, in_block=in_block)

    def _load_environment(self, option: Option) -> RequestGenerator[None]:
        response = yield ReadDirectory(option.value)
        if isinstance(response, RequestFailure):
            self._error(option.origin, response.reason, response.advice)
            return
        assert isinstance(response, tuple)
        for name, text in (pair for pair in response if isinstance(pair, tuple)):
            if text:
                self._environ[name] = text
            else:
                self._environ.pop(name, None)

    # Files.

    def _load(
        self, option: Option, *, is_template: bool, inherited: bool = False
    ) -> RequestGenerator[None]:
        """Read the file named by an option and insert its options at the current position."""
        reference, section = split_section(option.value)
        path = reference or self._last_file
        if not path:
            self._error(option.origin, "missing file name, and no previous file to use")
            return
        if not self._may_read(option):
            return
        source = yield from within(
            option.base if reference else "", expand.read_source(path, is_trusted=True)
        )
        if isinstance(source, RequestFailure):
            advice = source.advice or expand.advise_on_path(path, option)
            self._error(option.origin, source.reason, advice)
            return
        if source.text == UNKNOWN:
            self._warn(option.origin, "command not run, so its output was not checked")
            return
        is_first = not self._last_file
        self._last_file = path = join_path(option.base, path) if reference and source.path else path
        file_section = (source.path or path, section)
        if file_section in self._chain:
            chain = " -> ".join(
                ":".join(filter(None, each)) for each in [*self._chain, file_section]
            )
            self._error(option.origin, f"include cycle: {chain}")
            return
        if source.path:
            self._files.setdefault(source.path, False)
        self._chain.append(file_section)
        magic = yield from self._build_magic(path, section, source, is_template=is_template)
        kind = FORMATS.get(options.normalize(option.name)) or find_format(path)
        is_only = len(self._chain) == 1 and sum(map(_may_refer, self._arguments)) == 1
        file = ConfigFile(path, section, source, kind, option.base, is_first, is_only)
        parsed = yield from self._parse_file(file, magic)
        if parsed is not None:
            if source.path and _has_content(source.text, parsed, section):
                self._files[source.path] = True
            yield from self._add_file(option, file_section, parsed, fixed=inherited)
        self._inner_chain = tuple(self._chain)
        self._chain.pop()

    def _may_read(self, option: Option) -> bool:
        """Count a file read and return whether it is within the limit on repeated reads."""
        self._reads += 1
        if self._reads - len(self._files) > _MAX_REPEATS and not self._is_full:
            self._is_full = True
            reason = (
                f"more than {_MAX_REPEATS} repeated includes; check for files that include "
                "each other"
            )
            self._error(option.origin, reason)
        return not self._is_full

    def _parse_file(
        self, file: ConfigFile, magic: dict[str, str]
    ) -> RequestGenerator[ParsedFile | None]:
        """Parse a file according to its edition; see `_parse`."""
        section, source, kind = file.section, file.source, file.kind
        if self._arguments and kind != XML and (file.base or may_set_edition(source.text)):
            if self._edition is None:
                from lowsuper.config.edition.reader import EditionReader  # lazy for fast startup

                references = ConfigReader(self._environ).list_references(self._arguments)
                self._edition = EditionReader(self._problems, references)
            parsed = yield from self._edition.parse(
                file, lambda x: self._parse(kind, x, {}, section)
            )
            if parsed is not None:
                return parsed
        return self._parse(kind, source.text, magic, section)

    def _parse(
        self, kind: str, text: str, magic: dict[str, str], section: str
    ) -> ParsedFile | None:
        """Parse a file in the given format; on failure, record the error and return None."""
        self._position = ConfigOrigin(self._last_file, 0, "", "")
        inserted = sum(text.count(f"%{char}") * len(value) for char, value in magic.items())
        self._budget.charge(len(text) + inserted, sum(map(text.count, _SEPARATORS[kind])))
        if magic and "%%(" in text:
            lines = enumerate(text.split("\n"), 1)
            self._doubled.update((self._last_file, n) for n, line in lines if "%%(" in line)
        if kind == INI:
            return parse_lines(text, magic)
        from lowsuper.config.read import formats  # lazy for fast startup

        try:
            return formats.parse_text(text, magic, kind, section, self._budget)
        except formats.FormatError as error:
            origin = ConfigOrigin(self._last_file, error.line, "", "")
            self._error(origin, error.reason, error.advice)
            return None

    def _add_file(
        self, option: Option, file_section: tuple[str, str], parsed: ParsedFile, *, fixed: bool
    ) -> RequestGenerator[None]:
        path, section = self._last_file, file_section[1]
        parsed = parsed.replace(lines=secrets.hide_keys(parsed.lines))
        self._report_issues(path, parsed)
        for line in parsed.lines:
            self._mentioned.update(() if line.base else expand.list_placeholders(line.value))
        wanted = (section,) if section else SECTIONS
        self._check_sections(option, path, parsed, wanted)
        with_daemons = not section or len(self._chain) == 1
        with_daemons = with_daemons and file_section[0] not in self._daemon_files
        if with_daemons:
            self._daemon_files.add(file_section[0])
        # An included file may open blocks even if the include is inside a block.
        outer, self._opener = self._opener, None
        outer_block = self._block
        yield from self._add_lines(path, parsed, wanted, with_daemons=with_daemons, fixed=fixed)
        if outer is not None:
            if self._opener is not None:
                self._error(self._opener.origin, "unterminated block at end of file")
            self._opener, self._block = outer, outer_block

    def _build_magic(
        self, path: str, section: str, source: FileContents, *, is_template: bool
    ) -> RequestGenerator[dict[str, str]]:
        magic = build_magic(path, source.path or path, source.inode, section)
        if not self._first_magic and not is_template:
            self._first_magic = {key: magic[key.lower()] for key in FIRST_MAGIC}
        magic.update(self._first_magic)
        for char in find_magic(source.text) & FACT_MAGIC.keys():
            magic[char] = yield from self._get_fact(FACT_MAGIC[char])
        return magic

    def _check_sections(
        self, option: Option, path: str, parsed: ParsedFile, wanted: tuple[str, ...]
    ) -> None:
        """Warn if a file has no section that lowsuper reads, or a mistyped daemon section."""
        names = [name for _, name in parsed.headers]
        unread = dict.fromkeys(
            line.section
            for line in parsed.lines
            if line.section and line.section not in wanted and options.is_daemon(line.key)
        )
        self._unread_sections += (f"{path}:{section}" for section in unread)
        is_read = [name in wanted or is_daemon_or_machine(name) for name in names]
        if not all(is_read) and (any(is_read) or len(self._chain) > 1):
            from lowsuper.config.advice.sections import find_ignored_daemons

            self._problems += find_ignored_daemons(path, parsed, (*wanted, *SECTIONS))
        if any(is_read):
            return
        foreign = hints.detect_file_type(parsed)
        self._foreign_format = self._foreign_format or foreign
        suggestion = f"this looks like {foreign}" if foreign else self._suggest(wanted[0], names)
        text = " or ".join(f"[{name}]" for name in wanted)
        self._warn(option.origin.replace(value=path), f"missing section {text}", suggestion)

    def _add_lines(
        self,
        path: str,
        parsed: ParsedFile,
        wanted: tuple[str, ...],
        *,
        with_daemons: bool,
        fixed: bool,
    ) -> RequestGenerator[None]:
        entries: list[tuple[int, ConfigLine | str]] = [(line.number, line) for line in parsed.lines]
        if with_daemons:
            headers = (each for each in parsed.headers if is_daemon_or_machine(each[1]))
            entries = sorted(entries + list(headers), key=lambda entry: entry[0])
        section_lines: dict[str, list[ConfigLine]] = {}
        for line in parsed.lines if with_daemons else ():
            if is_daemon_or_machine(line.section):
                section_lines.setdefault(line.section, []).append(line)
        done: set[str] = set()
        for number, entry in entries:
            if not isinstance(entry, str):
                if entry.section in wanted:
                    yield from self._add(_option_of(path, entry, "", fixed=fixed))
            elif entry not in done:
                done.add(entry)
                if entry != MACHINE_SECTION:
                    name = entry.removeprefix(DAEMON_PREFIX).strip()
                    origin = ConfigOrigin(path, number, f"[{entry}]", "")
                    self._options.append(Option("", name, origin, daemon=name or entry, fixed=True))
                yield from self._add_section(path, entry, section_lines.get(entry, ()), fixed=fixed)
        self._warn_outside_section(path, parsed)

    def _warn_outside_section(self, path: str, parsed: ParsedFile) -> None:
        if outside := [line for line in parsed.lines if not (line.section or line.base)]:
            line = next((each for each in outside if each.key == "edition"), outside[0])
            is_edition = line.key == "edition"
            advice = "add the line [lowsuper] above it" if is_edition else "put it in [uwsgi]"
            origin = _option_of(path, line, "", fixed=True).origin
            self._warn(origin, "option outside a section is ignored", advice)

    def _add_section(
        self, path: str, section: str, lines: Sequence[ConfigLine], *, fixed: bool
    ) -> RequestGenerator[None]:
        """Add the lines of a [daemon:NAME] or [machine] section; blocks are local to it."""
        outer, outer_block, self._opener = self._opener, self._block, None
        daemon = section.removeprefix(DAEMON_PREFIX).strip() or section
        if section == MACHINE_SECTION:
            daemon = MACHINE
        for line in lines:
            yield from self._add(_option_of(path, line, daemon, fixed=fixed))
        if self._opener is not None:
            self._error(self._opener.origin, "unterminated block at end of section")
        self._opener, self._block = outer, outer_block

    # Expansion, after all files have been read.

    def _share(self) -> None:
        """Replace the shared sections with a copy of their lines for each daemon."""
        if not any(is_shared(each.daemon) for each in self._options):
            return
        written, self._options = self._options, []
        for option in shared.distribute(written, self._problems):
            self._position = option.origin
            self._budget.charge(len(option.value), 0)
            self._require_capacity(1)
            self._options.append(option)

    def _expand_all(self) -> RequestGenerator[None]:
        """Expand `$(...)`, `@(...)` and `%(...)` in all values, in that order."""
        for index, option in enumerate(self._options):
            self._replace(index, self._expand_references(option, "$", self._environ.get))
        for index, option in enumerate(self._options):
            if not option.fixed and "@(" in option.value:
                self._position = option.origin
                reading = within(option.base, expand.replace_files(option, self._budget))
                try:
                    self._replace(index, (yield from reading))
                except expand.ExpandError as error:
                    self._report_expansion(option, error)
        indexes = self._index_names()

        def look_up(name: str) -> str | None:
            return self._look_up(name, indexes)

        yield from self._find_ports(self._ports, look_up)
        if self._replicate(look_up):
            indexes = self._index_names()
        declared = {} if self._edition is None else self._edition.index_placeholders(self._options)
        for index, option in enumerate(self._options):
            self._replace(index, self._expand_placeholders(option, indexes, declared))

    def _look_up(self, name: str, indexes: Mapping[str, int]) -> str | None:
        """Return the value of a built-in placeholder, or of an option that `indexes` has."""
        position = indexes.get(name, indexes.get(options.normalize(name)))
        if position is None:
            from lowsuper.config.daemon import ports  # lazy for fast startup

            position = indexes.get(ports.DEFAULT + name)
        if position is None:
            return ports.look_up(name, self._ports)
        self._used.add(self._options[position].name)
        return self._options[position].value

    def _replicate(self, look_up: expand.LookUp) -> bool:
        """Copy the options of daemons with `replicas`; return whether there may be any."""
        if not any(each.name == "replicas" or "replicas" in each.value for each in self._options):
            return False
        from lowsuper.config.read.replicas import replicate

        self._options = replicate(self._options, look_up, self._budget)
        self._require_capacity(0)
        return True

    def _find_ports(
        self, port_by_name: dict[str, str], look_up: expand.LookUp
    ) -> RequestGenerator[None]:
        """Index `listen` ports by daemon and socket name, and allocate the free ports."""
        counts: dict[str, int] = {}
        for index, option in enumerate(self._options):
            is_socket = option.name == "listen" and option.daemon
            if not is_socket and "free-port:" not in option.value:
                continue
            from lowsuper.config.daemon import ports

            if failure := (yield from ports.find_free_ports(option.value, port_by_name)):
                self._error(option.origin, failure.reason)
            if not is_socket:
                continue
            number = counts[option.daemon] = counts.get(option.daemon, 0) + 1
            value = self._expand_references(option, "%", look_up)
            port = yield from ports.find_port(option.daemon, number, value)
            if port.failure is not None:
                self._error(option.origin, port.failure.reason, port.failure.advice)
            if port.port:
                if port.value != value:  # otherwise %(replica) may still have to be expanded
                    self._replace(index, port.value)
                port_by_name.setdefault(option.daemon, port.port)
                port_by_name.setdefault(port.value.partition(" ")[2].strip(), port.port)

    def _expand_placeholders(
        self, option: Option, indexes: Mapping[str, int], declared: Mapping[str, int]
    ) -> str:
        """Expand the placeholders in a value and warn about the first undefined placeholder."""
        if "(" not in option.value:
            return option.value
        unknown: list[str] = []
        known: list[str] = []
        edition = self._edition if option.base else None

        def look_up(name: str) -> str | None:
            if option.replica and name == "replica":
                return str(option.replica)
            return self._look_up(name, indexes if edition is None else declared)

        def find(key: str) -> str | None:
            value = (expand.compute_placeholder if edition is None else edition.compute)(
                key, look_up
            )
            (unknown if value is None else known).append(key)
            return value

        value = self._expand_references(option, "%", find)
        row = options.find_row(option.name)
        # uWSGI's request log format uses %(...) for its own variables.
        if not option.daemon and (
            row is None or (row.names[0] in _LOG_OPTIONS and not option.base)
        ):
            return value
        if edition is not None:
            edition.check_placeholders(option.replace(value=value), unknown, declared, indexes)
        else:
            is_doubled = (option.origin.file, option.origin.line) in self._doubled
            if unknown and not is_doubled:
                name = secrets.quote(option.origin, unknown[0])
                reason = f"undefined placeholder %({name}) is left unexpanded"
                advice = self._suggest(unknown[0], indexes) or "for a literal %(, write %%("
                self._warn(option.origin, reason, advice)
            if known and is_doubled:
                name = secrets.quote(option.origin, known[0])
                reason = f"%%({name}) is expanded as a placeholder, as in uWSGI"
                advice = f"in a command, write '%%''({name})'; for a variable, use envfile"
                self._warn(option.origin, reason, advice)
        if "$(" in value and not option.fixed:
            self._warn_unset(option, value)
        return value

    def _warn_unset(self, option: Option, value: str) -> None:
        """Warn once about each unset environment variable that a value references."""
        for begin, end in expand.find_references(value, "$"):
            name = value[begin + 2 : end - 1]
            # A name that is not uppercase is probably a shell command, as in `$(date)`.
            if name.isidentifier() and name.isupper() and name not in self._unset:
                self._unset.add(name)
                if not value.endswith(f"=$({name})"):  # it may be part of a password
                    name = secrets.quote(option.origin, name)
                reason = f"environment variable {name} is not set, so $({name}) is left unexpanded"
                advice = (
                    f"set it before starting lowsuper, or use ${name} in a command for a "
                    "variable set by the env key"
                )
                self._warn(option.origin, reason, advice)

    def _index_names(self) -> dict[str, int]:
        """Map each option name to its first index; exact spellings take precedence."""
        indexes: dict[str, int] = {}
        for index, option in enumerate(self._options):
            if not option.daemon:
                indexes.setdefault(option.name, index)
        for name, index in list(indexes.items()):
            indexes.setdefault(options.normalize(name), index)
        return indexes

    def _expand_references(self, option: Option, symbol: str, look_up: expand.LookUp) -> str:
        if option.fixed or symbol + "(" not in option.value:
            return option.value
        self._position = option.origin
        try:
            return expand.replace_references(option.value, symbol, look_up, self._budget)
        except expand.ExpandError as error:
            self._report_expansion(option, error)
            return option.value

    def _replace(self, index: int, value: str) -> None:
        option = self._options[index]
        if value != option.value:
            # Messages show an unresolved value as it was written.
            shown = option.origin.value if expand.has_unknown(value) else value
            origin = option.origin.replace(value=shown)
            self._options[index] = option.replace(value=value, origin=origin)

    def _inherit_all(self) -> RequestGenerator[None]:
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


def _may_refer(argument: Option) -> bool:
    """Return whether an argument can refer to a name, directly or through another file."""
    return "%(" in argument.value or bool(options.find_reader_option(argument.name))


def _option_of(path: str, line: ConfigLine, daemon: str, *, fixed: bool) -> Option:
    origin = ConfigOrigin(path, line.number, line.shown_key or line.key, line.value)
    return Option(line.key, line.value, origin, daemon, line.bare, fixed, base=line.base)


def _has_content(text: str, parsed: ParsedFile, section: str) -> bool:
    """Return whether a file has a section that lowsuper reads, or consists of comments."""
    wanted = (section,) if section else SECTIONS
    if any(name in wanted or is_daemon_or_machine(name) for _, name in parsed.headers):
        return True
    lines = [line.lstrip() for line in text.splitlines() if line.strip()]
    return bool(lines) and all(line.startswith(("#", ";")) for line in lines)
