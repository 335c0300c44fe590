"""List what lowsuper needs on a system that another tool builds; see docs/generate.py."""

# ruff: noqa: E402  # sys.path is extended before the imports

from __future__ import annotations

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "vagrant/appliance"))

from imports import list_names

from lowsuper.config.instance.hooks import _TESTS, _WAIT_SCRIPT
from lowsuper.network.dhcp import RETRY_SCRIPT

_IMPORT = re.compile(
    r"(?m)^ *(?:lazy )?(?:from ([\w.]+) import (\w*)|import ([\w.]+)(?:$| as |  #))"
)
_SPAWN = re.compile(r'(?:run_command\(\(|find_program\()"(\w+)"|"busybox (\w+)')
_COMMAND = re.compile(
    r"(?m)(?:^|[|;&{]|(?<=[ $])\() *(?:(?:if|elif|then|else|until|do) +)?([a-z]\w*|\[)(?= |$|\))"
)
_SHELL_WORDS = "case continue do done else esac exec exit fi for if read return set shift then trap"
_SHELL_WORDS += " until wait while lowsuper"


def list_imported() -> list[str]:
    """Return the names in the standard library that lowsuper's own statements import."""
    files = (x for x in ROOT.glob("lowsuper/**/*.py") if "/lowsuper/pytest_" not in str(x))
    imports = {x for file in files for x in _IMPORT.findall(file.read_text(encoding="utf-8"))}
    names = {name for base, item, whole in imports for name in (base, f"{base}.{item}", whole)}
    return [name for name in names if name.partition(".")[0] in sys.stdlib_module_names]


def list_modules() -> list[str]:
    """Return the standard library's top-level modules that lowsuper imports, also indirectly."""
    found = list_names("site", "runpy", "encodings", *list_imported(), without=("ssl",))
    return sorted({name.partition(".")[0] for name in found} & sys.stdlib_module_names)


def list_spawned(*packages: str) -> list[str]:
    """Return the programs that some packages of lowsuper run."""
    files = (file for each in packages for file in ROOT.glob(f"lowsuper/{each}/*.py"))
    calls = (call for file in files for call in _SPAWN.findall(file.read_text(encoding="utf-8")))
    return sorted({"".join(call) for call in calls})


def list_commands(script: str) -> list[str]:
    """Return the programs that a shell script runs, including optional built-in commands."""
    text = re.sub(r"(?m)(^| )#.*|'[^'\n]*'|\$\(\(.*?\)\)|^ *[\w|* -]+\)", "", script)
    text = re.sub(r'(?m)\bdie ".*"$|(?<= )"[^"`(\n]*"(?=[ ;]|$)', "", text)
    functions = re.findall(r"(?m)^(\w+)\(\)", script)
    return sorted({*_COMMAND.findall(text)} - {*functions, *_SHELL_WORDS.split()})


def list_applets() -> dict[str, list[str]]:
    """Return the BusyBox applets that each feature needs."""
    example = (ROOT / "lowsuper/examples/appliance.ini").read_text(encoding="utf-8")
    update = (ROOT / "vagrant/update-root.sh").read_text(encoding="utf-8")
    boot = {"sh", *list_spawned("init", "config/instance"), *list_commands(RETRY_SCRIPT)}
    return {
        "Booting and DHCP": sorted(boot),
        "The wait-for options": list_commands("\n".join(_WAIT_SCRIPT % x for x in _TESTS.values())),
        "The example appliance": sorted({"login", *re.findall(r"= busybox (\w+)", example)}),
        "update-root": list_commands(update),
    }
