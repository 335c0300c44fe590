"""Print as JSON what configuration files require of an image. Usage: requirements.py FILE...

This script runs inside the unfinished image, where included files resolve as they will at boot.
The output has one object per file, followed by one for each nested master. Keys:

    file        the configuration file
    includes    the other files that it reads
    programs    [program, PATH] for each program that a command is certain to run
    words       the other words of shell commands, some of which may be programs
    python      the .py arguments of each Python command
    formatters  the text of each `mkfs` command, and whether a shell may run it
    checkers    the text of each `fsck` command
    users, groups, modules, timezones, library_path
    mounts      [source, target, type] for each file system in [machine]
    roots       the root directories of jails and daemons
    logs        the log files
    directories the directories that the configuration creates
    is_nested, has_early, has_links, has_legions, generates_host_key
    has_console_login, has_remote_login
"""

from __future__ import annotations

import json
import os
import re
import sys

from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import EXIT_CONFIG, ConfigError
from lowsuper.core.spec.command import parse_command, static_argv
from lowsuper.core.spec.hook import MakeDirectories, MakeDirectory
from lowsuper.core.spec.model import EARLY
from lowsuper.core.spec.template import expand
from lowsuper.core.spec.values import Command, ProbeSpec
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.core.spec.machine import MachineSpec
    from lowsuper.core.spec.model import MasterSpec


def list_commands(value: object) -> Iterator[Command]:
    """Yield all commands in nested records, including those of hooks and health checks."""
    if isinstance(value, Command):
        yield value
    elif isinstance(value, ProbeSpec) and value.kind == "exec":
        yield parse_command(value.target)
    elif isinstance(value, tuple):
        for item in value:
            yield from list_commands(item)


def describe_commands(spec: MasterSpec) -> dict[str, object]:
    """Return the requirements of the commands that run in the image's own root directory."""
    programs, words, python, library_path = [], [], [], []
    scopes = [(spec.replace(daemons=()), "", ())]
    scopes += [(each, each.chdir or "", each.env) for each in spec.daemons if each.root is None]
    for record, chdir, changes in () if spec.jail and spec.jail.has_separate_root else scopes:
        directory = os.path.join("/", spec.chdir or "", chdir)
        environ = {"PATH": DEFAULT_PATH}
        for change in (*spec.env, *changes):
            value = change.value or ""
            environ[change.name] = expand(value, environ) if change.expands else value
        library_path += filter(None, (environ.get("LD_LIBRARY_PATH") or "").split(":"))
        for command in list_commands(record):
            argv = list(static_argv(command))
            if argv and getattr(record, "mounts", ()):  # a bind mount may provide the program
                words.append(argv[0])
            elif argv:
                program = os.path.join(directory, argv[0]) if "/" in argv[0] else argv[0]
                programs.append((program, environ.get("PATH") or DEFAULT_PATH))
            if not argv or os.path.basename(argv[0]) in ("sh", "bash", "env"):
                if any("until mountpoint " in word for word in argv):  # wait-for-mountpoint
                    programs.append(("mountpoint", environ.get("PATH") or DEFAULT_PATH))
                argv = re.findall(r"[^\s;|&()<>\"'$`]+", command.text)
                words += argv
            is_python = any(os.path.basename(word).startswith("python3") for word in argv)
            if is_python and not any(word.startswith("lowsuper.") for word in argv):
                python.append([os.path.join(directory, w) for w in argv if w.endswith(".py")])
    return {"programs": programs, "words": words, "python": python, "library_path": library_path}


def describe_accounts(spec: MasterSpec) -> dict[str, object]:
    """Return the users and groups that a configuration names."""
    owner, group = spec.control_owner or (None, None)
    clients = [rule.who for rule in spec.control_allow]
    users = [spec.user, spec.legion_user, owner, *(daemon.user for daemon in spec.daemons)]
    users += [name for name in clients if not name.startswith("@")]
    groups = [spec.group, *spec.add_groups, group, *(daemon.group for daemon in spec.daemons)]
    groups += [name[1:] for name in clients if name.startswith("@")]
    for directory in spec.machine.directories if spec.machine else ():
        users.append(directory.user)
        groups.append(directory.group)
    return {"users": [*filter(None, users)], "groups": [*filter(None, groups)]}


def list_mounts(machine: MachineSpec) -> Iterator[tuple[str, ...]]:
    """Yield the source, target and type of each file system that is mounted at boot."""
    yield from ((mount.source, mount.target, mount.fstype) for mount in machine.mounts)
    if machine.fstab and os.path.exists("/etc/fstab"):
        with open("/etc/fstab", encoding="utf-8") as file:
            yield from re.findall(r"(?m)^\s*([^#\s]\S*)\s+(/\S*)\s+(\S+)", file.read())


def describe_logs(spec: MasterSpec) -> dict[str, object]:
    """Return the log files, and the directories that are created for them or for other purposes."""
    outputs = [output for each in spec.daemons for output in (each.log, each.log_stderr) if output]
    logs = [spec.logto, spec.logto2, *(each.path for each in outputs if each.kind == "file")]
    actions = [*(hook.action for hook in spec.hooks), *getattr(spec.machine, "directories", ())]
    created = [each.path for each in actions if isinstance(each, MakeDirectory | MakeDirectories)]
    return {"logs": [*filter(None, logs)], "directories": created}


def describe_formatter(command: Command) -> tuple[str, bool]:
    """Return the text of an `mkfs` command, and whether it involves BusyBox's shell."""
    return command.text, any(os.path.basename(word) in ("sh", "ash") for word in command.argv)


def runs_program(spec: MasterSpec, pattern: str) -> bool:
    """Return whether the command of a daemon has a word that ends in a pattern."""
    return any(re.search(rf"({pattern})(\s|$)", each.command.text) for each in spec.daemons)


def describe(file: str, spec: MasterSpec) -> dict[str, object]:
    """Return the requirements of one configuration."""
    machine, daemons = spec.machine, spec.daemons
    return {
        "file": file,
        "includes": spec.files[1:],
        **describe_commands(spec),
        **describe_accounts(spec),
        **describe_logs(spec),
        "formatters": [describe_formatter(x.command) for x in machine.mkfs] if machine else (),
        "checkers": [command.text for command in machine.fsck] if machine else (),
        "modules": machine.modules if machine else (),
        "mounts": list(list_mounts(machine)) if machine else (),
        "timezones": [daemon.timezone for daemon in daemons if daemon.timezone],
        "roots": [each.root for each in (spec.jail, *daemons) if each and each.root],
        "has_early": any(daemon.start == EARLY for daemon in daemons),
        "has_links": bool(spec.jail and spec.jail.links),
        "has_legions": bool(spec.legions),
        "has_console_login": runs_program(spec, "getty|login"),
        "has_remote_login": runs_program(spec, "dropbear|sshd"),
        "generates_host_key": any(re.search("dropbear .*-R", d.command.text) for d in daemons),
    }


def main() -> int:
    """Describe the files on the command line and those of their nested masters."""
    files, results = sys.argv[1:], []
    for file in files:
        try:
            spec = load_config([file], os.environ, runs_commands=False)
        except ConfigError as error:
            sys.stderr.writelines(f"{format_problem(problem)}\n" for problem in error.problems)
            return EXIT_CONFIG
        results.append(describe(file, spec) | {"is_nested": file not in sys.argv[1:]})
        for daemon in spec.daemons:
            program, *words = static_argv(daemon.command) or ("",)
            if os.path.basename(program) == "lowsuper":
                words = words[: (*words, "--").index("--")]
                files += [word for word in words if os.path.isfile(word) and word not in files]
    json.dump(results, sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main())
