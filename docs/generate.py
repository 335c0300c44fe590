#!/usr/bin/env python3
"""Synchronize the configuration reference with the parser and with `lowsuper help`.

The tables in `lowsuper.config` declare the names and type of each setting. Its description is
an entry in one of the section 5 manual pages:

    **health_every** = *time* (daemon key)
        The interval between health checks.

        Default: **10s**.

        Example: ``health_every = 5s``

This script fills in the aliases and type in each heading, rebuilds the index in lowsuper.conf(5),
and exports the entries as plain text for `lowsuper help`, with the first paragraph of each command
in lowsuper(8). The tests check each example, and each default written in bold, against the parser.
It also adds new requests to the protocol's schema, lists the keys that change in place and the
modules and programs that an appliance needs, and builds the map of the packages in design.rst.

With `--check`, write nothing and exit with status 1 if a file is out of date.
"""

# ruff: noqa: E402  # sys.path is extended before lowsuper is imported

from __future__ import annotations

import ast
import json
import re
import sys
import textwrap
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
sys.path[:0] = str(ROOT), str(ROOT / "docs")

from collections.abc import Iterable, Iterator, Mapping

import target_needs

from lowsuper.config.daemon import keys
from lowsuper.config.instance import (
    machine,
    options,
)
from lowsuper.core.verbs import REQUESTS

PAGES = sorted(ROOT.glob("docs/*.5.rst"))
SCHEMA_FILE = ROOT / "lowsuper/schema/control-1.json"
INDEX_PAGE = ROOT / "docs/lowsuper.conf.5.rst"
COMMAND_PAGE = ROOT / "docs/lowsuper.8.rst"
APPLIANCE_GUIDE = ROOT / "docs/appliance-images.rst"
DESIGN_PAGE = ROOT / "docs/design.rst"
HELP_FILE = ROOT / "lowsuper/commands/help.json"
HELP_WIDTH, SOURCE_WIDTH = 79, 118
INDENT = "    "
MIN_FAMILY = 5  # the number of names with one prefix that the index gives as a pattern

# In the order in which they may import each other; see tests/unit/project/test_layers.py.
PACKAGES = (
    *("core", "config", "linux", "cgroup", "process", "pidfile", "log", "hooks", "sdnotify"),
    *("probes", "timers", "network", "legion", "control", "stats", "image", "jail", "check"),
    *("convert", "master", "session", "init", "client", "pytest_remote", "commands"),
)
ESSENTIAL_PACKAGES = {"core", "config", "linux", "cgroup", "process", "log", "control", "master"}

TABLES: dict[str, Mapping[str, keys.KeyDefinition | options.OptionDefinition]] = {
    "daemon key": keys.NAMES,
    "option": options.NAMES,
    "machine key": machine.NAMES,
}
ENTRY = re.compile(
    rf"^(?P<heading>\*\*.* \((?P<scope>{'|'.join(TABLES)}|directive)\))\n"
    rf"(?P<body>(?:\n?{INDENT}.*\n)+)",
    re.MULTILINE,
)
# The entry of one command. Those that share an entry keep the description in their table.
COMMAND = re.compile(
    rf"^(?P<heading>\*\*(?P<name>[a-z][a-z-]*)\*\*(?: .*)?)\n(?P<paragraph>(?:{INDENT}.*\n)+)",
    re.MULTILINE,
)
BOLD = re.compile(r"\*\*(.+?)\*\*")
MARKUP = re.compile(r"``(.+?)``|\*\*(.+?)\*\*|\*(.+?)\*|\\(\S)|\\ ")
SUBTITLE = re.compile(r"^-+\n(.+)\n-+$", re.MULTILINE)
GENERATED = re.compile(
    r"^(\.\. generated: (\S+))\n.*?^(\.\. end of generated)$", re.DOTALL | re.MULTILINE
)


class Entry(NamedTuple):
    """The manual entry for a setting or a family of settings, in reStructuredText."""

    page: str
    scope: str  # a key of TABLES, or "directive"
    names: list[str]
    heading: str
    body: str


def page_name(path: Path) -> str:
    """Return the name of a manual page without its section."""
    return path.name.removesuffix(".5.rst")


def read_entries(path: Path, text: str) -> Iterator[Entry]:
    """Yield the entries in the text of a manual page."""
    for match in ENTRY.finditer(text):
        heading = match["heading"]
        yield Entry(page_name(path), match["scope"], BOLD.findall(heading), heading, match["body"])


def update_heading(match: re.Match[str]) -> str:
    """Return an entry with the aliases and type that the parser declares."""
    heading, scope = match["heading"], match["scope"]
    if scope not in TABLES:
        return match[0]
    try:
        rows = [TABLES[scope][name] for name in BOLD.findall(heading)]
    except KeyError as error:
        sys.exit(f"the manual describes an unknown {scope}: {error}")
    if len({row.value_type for row in rows}) > 1:
        sys.exit(f"settings that share an entry must have the same type: {heading}")
    names = dict.fromkeys(f"**{name}**" for row in rows for name in row.names)
    return f"{', '.join(names)} = *{rows[0].value_type}* ({scope})\n{match['body']}"


def wrap(text: str, width: int, first: str = INDENT, rest: str = INDENT) -> list[str]:
    """Wrap and indent a paragraph without splitting the names of settings."""
    return textwrap.wrap(
        text,
        width,
        initial_indent=first,
        subsequent_indent=rest,
        break_long_words=False,
        break_on_hyphens=False,
    )


def format_index(pages: Mapping[Path, str]) -> Iterator[str]:
    """Yield the lines of a list of the topic pages, with their subtitles and settings."""
    for path, text in pages.items():
        if path == INDEX_PAGE:
            continue
        topic = SUBTITLE.findall(text)[0]
        summary = f"{topic[0].upper()}{topic[1:]}."
        yield from (f"**{page_name(path)}**\\(5)", *wrap(summary, SOURCE_WIDTH), "")
        entries = list(read_entries(path, text))
        for scope in TABLES:
            names = [name for each in entries if each.scope == scope for name in each.names]
            if names:
                line = f"{scope.capitalize()}s: {', '.join(abridge(names))}"
                yield from (*wrap(line, SOURCE_WIDTH), "")


def abridge(names: list[str]) -> list[str]:
    """Return the sorted names, with one pattern for each large family, such as the cgroup keys."""
    patterns = [re.sub(r"([-_]).*", r"\\\1\\*", name) for name in names]
    pairs = zip(names, patterns, strict=True)
    return sorted({x if patterns.count(x) >= MIN_FAMILY else name for name, x in pairs})


def format_policy_keys() -> list[str]:
    """Return the lines of a list of the daemon keys that change in place."""
    names = sorted(f"**{each.names[0]}**" for each in keys.KEYS if not each.needs_restart)
    return [*wrap(f"The keys of rule 2 are {', '.join(names)}.", SOURCE_WIDTH, "", ""), ""]


def strip_markup(text: str) -> str:
    """Return a paragraph as a single line without inline markup."""
    return MARKUP.sub(lambda match: "".join(match.groups("")), " ".join(text.split()))


def format_help(entry: Entry) -> Iterator[str]:
    """Yield the lines that `lowsuper help` prints for an entry of paragraphs and bullet items."""
    yield from wrap(strip_markup(entry.heading), HELP_WIDTH, "", "")
    first, *others = map(strip_markup, re.split(r"\n\n|\n(?= +- )", entry.body))
    # What happens without the setting is part of the first answer, so it precedes the details.
    defaults = [each for each in others if "Default:" in each]
    for paragraph in (first, *defaults):
        yield from wrap(paragraph, HELP_WIDTH)
    yield ""
    for paragraph in (each for each in others if each not in defaults):
        hanging = "  " if paragraph.startswith("- ") else ""
        yield from (*wrap(paragraph, HELP_WIDTH, rest=INDENT + hanging), "")
    yield f"{INDENT}See {entry.page}(5)."


def read_commands() -> Iterator[dict[str, list[str]]]:
    """Yield the heading and the first paragraph of each command, for `lowsuper help`."""
    text = COMMAND_PAGE.read_text(encoding="utf-8")
    for match in COMMAND.finditer(text[text.index("\nCOMMANDS\n") : text.index("\nPROBLEMS\n")]):
        heading = wrap(f"lowsuper {strip_markup(match['heading'])}", HELP_WIDTH, "", "")
        paragraph = wrap(strip_markup(match["paragraph"]), HELP_WIDTH)
        yield {"names": [match["name"]], "lines": heading + paragraph}


def update_schema() -> str:
    """Return the schema of the control protocol, with any new requests appended."""
    schema = json.loads(SCHEMA_FILE.read_text(encoding="utf-8"))
    names = schema["$defs"]["request"]["properties"]["do"]["enum"]
    names += [name for name in REQUESTS if name not in names]
    return json.dumps(schema, indent=1) + "\n"


def replace_blocks(text: str, blocks: Mapping[str, Iterable[str]]) -> str:
    """Return a page with new lines in the generated blocks that `blocks` names."""
    return GENERATED.sub(
        lambda x: "\n".join((x[1], "", *blocks[x[2]], x[3])) if x[2] in blocks else x[0], text
    )


def update_appliance_guide() -> str:
    """Return the guide with current lists."""
    items = (f"- {name}: ``{' '.join(x)}``" for name, x in target_needs.list_applets().items())
    blocks = {"applets": [*(line for x in items for line in wrap(x, SOURCE_WIDTH, "", "  ")), ""]}
    modules = wrap(" ".join(target_needs.list_modules()), SOURCE_WIDTH)
    blocks["modules"] = ["::", "", *modules, ""]
    return replace_blocks(APPLIANCE_GUIDE.read_text(encoding="utf-8"), blocks)


def format_package_map() -> Iterator[str]:
    """Yield the lines of a table with the first line of each package's docstring."""
    rows = []
    for name in PACKAGES:
        source = (ROOT / "lowsuper" / name / "__init__.py").read_text(encoding="utf-8")
        summary = (ast.get_docstring(ast.parse(source)) or "").partition("\n")[0]
        label = f"**{name}**" if name in ESSENTIAL_PACKAGES else name
        rows.append((label, summary.replace("`", "``")))
    left, right = (max(map(len, column)) for column in zip(*rows, strict=True))
    border = f"{'=' * left}  {'=' * right}"
    yield from (border, *(f"{label:<{left}}  {summary}" for label, summary in rows), border, "")


def generate() -> dict[Path, str]:
    """Return the up-to-date contents of every file that this script maintains."""
    pages = {path: ENTRY.sub(update_heading, path.read_text(encoding="utf-8")) for path in PAGES}
    entries = [entry for path, text in pages.items() for entry in read_entries(path, text)]
    blocks = {"index": format_index(pages), "policy": format_policy_keys()}
    entries.sort(key=lambda entry: entry.scope)  # `help` prints daemon keys first
    help_data = {
        "comment": "Generated from the manual pages by docs/generate.py. Do not edit.",
        "entries": [{"names": each.names, "lines": [*format_help(each)]} for each in entries],
        "commands": [*read_commands()],
    }
    design = DESIGN_PAGE.read_text(encoding="utf-8")
    return {
        **{path: replace_blocks(text, blocks) for path, text in pages.items()},
        APPLIANCE_GUIDE: update_appliance_guide(),
        DESIGN_PAGE: replace_blocks(design, {"packages": format_package_map()}),
        HELP_FILE: json.dumps(help_data, indent=1) + "\n",
        SCHEMA_FILE: update_schema(),
    }


def main() -> int:
    """Update or check the generated files; return the exit status."""
    status = 0
    for path, text in generate().items():
        if path.exists() and path.read_text(encoding="utf-8") == text:
            continue
        if "--check" in sys.argv[1:]:
            sys.stderr.write(f"{path.relative_to(ROOT)} is out of date: run docs/generate.py\n")
            status = 1
        else:
            path.write_text(text, encoding="utf-8")
    return status


if __name__ == "__main__":
    sys.exit(main())
