"""Find the commands that take a command-line option, for `lowsuper help OPTION`."""

from __future__ import annotations

import re

from lowsuper.commands.subcommands import COMMON_OPTIONS
from lowsuper.core import usage_texts
from lowsuper.core.verbs import SUBCOMMANDS

_USAGES = {
    "run": usage_texts.RUN,
    "check": usage_texts.CHECK,
    "doctor": usage_texts.DOCTOR,
    "convert": usage_texts.CONVERT,
    "image": usage_texts.IMAGE,
    "enter": usage_texts.ENTER,
    "boot": usage_texts.BOOT,
}
_LONG_OPTION = re.compile(r"--([a-z][a-z-]+)")  # such as --keep-logs


def describe_option(word: str) -> str:
    """Return a line that names the commands with this option, or ""."""
    option = word.removeprefix("--").partition("=")[0].replace("_", "-")
    names = [name for name, usage in _USAGES.items() if option in _LONG_OPTION.findall(usage)]
    names += [name for name, each in SUBCOMMANDS.items() if option in each.options]
    if any(each.name == option for each in COMMON_OPTIONS):
        names.insert(0, "status")
        names.append("and the other commands for a running master")
    if not names:
        return ""
    return f"--{option} is an option of {', '.join(names)}; see lowsuper {names[0]} --help\n"
