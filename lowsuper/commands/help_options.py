"""Find the commands that take a command-line option, for `lowsuper help OPTION`."""

from __future__ import annotations

import re

from lowsuper.check import command as check
from lowsuper.check.doctor import command as doctor
from lowsuper.commands.subcommands import COMMON_OPTIONS
from lowsuper.convert import command as convert
from lowsuper.core.verbs import SUBCOMMANDS
from lowsuper.image import command as image
from lowsuper.init import command as boot
from lowsuper.jail import enter_command as enter
from lowsuper.session import command as run

_USAGES = {
    "run": run.USAGE,
    "check": check.USAGE,
    "doctor": doctor.USAGE,
    "convert": convert.USAGE,
    "image": image.USAGE,
    "enter": enter.USAGE,
    "boot": boot.USAGE,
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
