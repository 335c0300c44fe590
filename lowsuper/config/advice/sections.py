"""Warnings about sections that seem to be meant for lowsuper but are not read."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from lowsuper.config import secrets
from lowsuper.config.instance import options
from lowsuper.config.read.ini import MACHINE_SECTION, SECTIONS, is_daemon_or_machine
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
lazy from lowsuper.config.read.ini import ParsedFile


def find_misspelled(parsed: ParsedFile, wanted: Collection[str]) -> dict[str, str]:
    """Map each unread section that has a setting and a mistyped name to the intended name."""
    headers = {name for _, name in parsed.headers}
    # A section that a line selects, as in `ini = :NAME`, has its name on purpose.
    deliberate = {line.value.rpartition(":")[2] for line in parsed.lines if ":" in line.value}
    deliberate.update(wanted)
    if not headers.isdisjoint(SECTIONS):
        deliberate.add("wsgi")  # beside a main section, it is another program's
    main_sections = [name for name in SECTIONS if name in wanted]
    suspects = [name for name in headers - deliberate if not is_daemon_or_machine(name)]
    corrections = {name: _respell(name, main_sections) for name in suspects}

    misspelled = {}
    for line in parsed.lines:
        correction = corrections.get(line.section)
        if not correction or options.ignored_category(line.key):
            continue
        if line.key == "edition" or secrets.is_known(line.key):
            misspelled[line.section] = correction
    return misspelled


def _respell(section: str, names: Collection[str]) -> str:
    """Return the section that was probably meant, or "". `names` are the wanted main sections."""
    if not section.lstrip()[:1].isalpha():
        return ""  # switched off on purpose, as [#daemon:old] or [_uwsgi]
    prefix, _, daemon = section.replace(":", " ", 1).partition(" ")
    if daemon and nearest_name(prefix.lower(), ["daemon"], 0.82):
        return f"daemon:{daemon.strip()}"
    name = section.lower()
    # Many words resemble "machine", and a site may be named [marine], so its limit is stricter.
    nearest = nearest_name(name, names, 0.8) or nearest_name(name, [MACHINE_SECTION], 0.85)
    added = name.replace(nearest, "", 1) if nearest in name else ""
    is_variant = len(added) > 1 or section[-1:].isdigit()  # such as [uwsgi-dev] and [wsgi2]
    return "" if is_variant else nearest


def warn_unread(
    path: str, parsed: ParsedFile, selected: Collection[str], misspelled: Mapping[str, str]
) -> Iterator[ConfigProblem]:
    """Warn about each unread section that has a command or a misspelled name."""
    with_command = {line.section for line in parsed.lines if line.key in ("command", "cmd")}
    for number, section in parsed.headers:
        if section in misspelled:
            advice = f"did you mean [{misspelled[section]}]?"
        elif section in with_command and not (section in selected or is_daemon_or_machine(section)):
            prefix, _, name = section.replace(":", " ").partition(" ")
            advice = f"to define a daemon, write [daemon:{name.strip() or 'NAME'}]"
            if prefix == "program":
                advice += " or translate the file with lowsuper convert"
        else:
            continue
        origin = ConfigOrigin(path, number, f"[{section}]", "")
        reason = "unknown section is ignored"
        yield ConfigProblem(origin, reason, "", advice, False, is_urgent=section in misspelled)
