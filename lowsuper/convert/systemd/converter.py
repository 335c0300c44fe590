"""Converter for systemd `.service` units and their `.timer` or `.socket` units.

Output goes to the master's output by default, and with `inherit`.

A job gets `stop_leftovers`, unless systemd would let its processes live. The restart of a
socket-activated service need not wait for a connection.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable

from lowsuper.config.validate import KEEP_CONFLICTS
from lowsuper.convert.model import (
    ConvertedConfig,
    ConvertError,
    DaemonSection,
    Setting,
    variable_marker,
)
from lowsuper.convert.quoting import join, join_templates
from lowsuper.convert.systemd import conditions as systemd_conditions
from lowsuper.convert.systemd import dependencies as systemd_dependencies
from lowsuper.convert.systemd import differences, holder, runtime_directory
from lowsuper.convert.systemd import exec as systemd_exec
from lowsuper.convert.systemd import restart as systemd_restart
from lowsuper.convert.systemd import services as systemd_services
from lowsuper.convert.systemd import tmpfiles as systemd_tmpfiles
from lowsuper.convert.systemd.restart import ANY_CODE, read_statuses, read_timeout
from lowsuper.convert.systemd.syntax import split_words, unquote
from lowsuper.convert.systemd.triggers import Triggers, triggered_service
from lowsuper.convert.systemd.unit import INSTANCE, Unit, find_unit, resolve_link
from lowsuper.core.base.record import Record
from lowsuper.core.spec.command import parse_command

_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_VARIABLE = re.compile(r"\$(?:\$|\{([^}:]*)(\}|:|\Z))")
_UNSET_VARIABLE = re.compile(
    r"\$\{?(SERVICE_RESULT|EXIT_CODE|EXIT_STATUS|INVOCATION_ID|JOURNAL_STREAM|SHELL)\b"
)
_MAIN_PID = variable_marker("~", "MAINPID")
_TYPES = ("simple", "exec", "idle", "forking", "oneshot", "dbus", "notify", "notify-reload")
_RUN_DIRECTORIES = ("/run/", "/var/run/")
_REASONS = {
    "ExecStop": "the command is not run after a oneshot daemon has completed",
    "ExecReload": "the command is not run after a oneshot daemon has completed",
    "SupplementaryGroups": "add the user to these groups instead",
}


class _Command(Record):
    """One command of an Exec key."""

    key: str
    prefixes: str
    words: tuple[str, ...]
    location: str


def parse(text: str, path: str, read: Callable[[str], str] = lambda _: "") -> ConvertedConfig:
    """Convert a service, timer or socket unit together with its companion units.

    Args:
        text: The content of the unit file.
        path: Its path. The daemon is named after the file.
        read: Returns the content of another file, or "" if the file does not exist.

    Raises:
        ConvertError: The unit is invalid or does not define a service.
    """
    units = _convert_units(text, path, read)
    service = units[0]
    config = service.daemon.config
    try:
        systemd_dependencies.report(units, lambda name: _convert_other(service, name))
        service.report_unread(_REASONS)
    except ConvertError as error:
        raise ConvertError(f"{config.location}: {error}") from None
    return config


def _convert_other(service: Unit, name: str) -> list[Unit]:
    """Convert a unit that a service names; return [] if it is missing or invalid."""
    name = os.path.basename(name)
    try:
        text, path = find_unit(os.path.dirname(service.path), name, service.read)
        path = os.path.join(os.path.dirname(path), name)  # an instance, rather than its template
        return _convert_units(text, path, service.read) if text else []
    except ConvertError:
        return []


def _convert_units(text: str, path: str, read: Callable[[str], str]) -> list[Unit]:
    """Convert the daemon of a unit, and return its service, followed by its sockets and timer."""
    text, path, name = resolve_link(text, path, read)
    directory = os.path.dirname(path)
    config = ConvertedConfig()
    config.at(1, path)
    named = None
    if name.endswith((".timer", ".socket")):
        named = Unit(DaemonSection(name, config), name, text, path, read)
        name = triggered_service(named)
        text, path = find_unit(directory, name, read)
        if not text:
            raise ConvertError(f"cannot find {name} in the directory of {named.name}")
        config.at(1, path)
    daemon = config.add_daemon(name.removesuffix(".service"))
    if named:
        named.daemon = daemon
    if name.endswith("@.service"):
        daemon.comment_on(name, None, f"template unit; replace {INSTANCE} with the instance name")
    active_text, active_path = find_unit(directory, name, read)
    if active_path and not active_text:
        daemon.comment_on(name, None, f"masked by {active_path}, but the daemon is started")
    elif active_text not in ("", text) and active_path != path:
        daemon.disable(name, f"systemd uses {active_path} instead; convert that file")
    service = Unit(daemon, name, text, path, read)
    try:
        triggers = Triggers(service, directory, named, read)
        _convert_service(service, triggers)
        if not daemon.get("listen"):
            service.raw("NonBlocking")  # applies only to passed sockets
        if service.raw("Type") != "oneshot":
            _convert_post_start(service)
    except ConvertError as error:
        raise ConvertError(f"{config.location}: {error}") from None
    return [service, *triggers.sockets, *triggers.timers[:1]]


def _convert_service(unit: Unit, triggers: Triggers) -> None:
    if not any(each.section == "Service" for each in unit.settings):
        unit.daemon.config.at(1, unit.path)
        raise ConvertError("missing [Service] section; only services can be converted")
    if description := unit.text("Description"):
        unit.daemon.note(description)
    default_kind = "simple" if unit.raw("ExecStart") else "oneshot"
    kind = unit.choice("Type", "dbus" if unit.raw("BusName") else default_kind, _TYPES)
    is_held = _needs_holder(unit, kind) and not triggers.timers and not unit.raw("RootDirectory")
    commands = _collect_commands(unit, kind, is_held=is_held)
    _report_group(unit, commands)
    ignores_failure = "-" in commands["command"][0].prefixes
    success = [ANY_CODE] if ignores_failure else read_statuses(unit, "SuccessExitStatus")
    if unit.raw("SuccessExitStatus") and any(x.key == "ExecStart" for x in commands["pre_start"]):
        unit.report("SuccessExitStatus", "applies only to the last command")
    if is_held:
        _hold(unit, kind, commands, success, has_sockets=bool(triggers.sockets))
    systemd_conditions.apply(
        unit,
        has_pidfile=kind == "forking" and not is_held,
        uses_template=any(_needs_template(x) for group in commands.values() for x in group),
    )
    bypass = _convert_commands(unit, commands)
    _convert_type(unit, kind, is_held=is_held)
    _convert_notifications(unit, kind)
    kill_mode = _convert_kill(unit, is_held=is_held)
    systemd_exec.apply(unit, bypass)
    triggers.apply()
    _convert_leftovers(unit, kind, kill_mode)
    if triggers.timers and kind != "forking" and not is_held:
        _convert_job_leftovers(unit, kill_mode)
    stop_steps = max(1, len(commands["stop_command"]), len(commands["post_stop"]))
    systemd_restart.apply(unit, kind, success, stop_steps)
    systemd_tmpfiles.apply(unit)
    runtime_directory.apply(unit)
    differences.report(unit, kind)
    _announce_smart_daemon(unit)
    systemd_services.announce_needs(unit, kind)


def _convert_post_start(unit: Unit) -> None:
    """Run the ExecStartPost commands of a long-running service as a second daemon."""
    daemon = unit.daemon
    commands = _read_commands(unit, "ExecStartPost")
    if not commands:
        return
    uses_pid = any("MAINPID" in word for each in commands for word in each.words)
    if uses_pid or not daemon.starts_automatically or any(map(daemon.get, ("at", "every", "tty"))):
        unit.report("ExecStartPost", "not run; lowsuper has no command for after a start")
        return
    job = daemon.config.add_daemon(f"{daemon.name}-post")
    reason = "runs only once, not after a restart, as a separate daemon with its own namespaces"
    unit.report("ExecStartPost", f"{reason}; its failure does not stop the service")
    unit.daemon, options = job, list(daemon.config.lines)
    bypass = _convert_commands(unit, {"command": commands[-1:], "pre_start": commands[:-1]})
    systemd_exec.apply(unit, bypass)
    # The service has already reported the losses of these settings, and added their hooks.
    job.lines = [
        line for line in job.lines if isinstance(line, Setting) or line not in daemon.lines
    ]
    unit.daemon = daemon
    daemon.config.lines = options
    job.set("type", "oneshot")
    job.set("restart", "never")
    job.set("requires", daemon.name)
    if "-" in commands[-1].prefixes:
        job.set("success_codes", ANY_CODE)


# Commands.


def _read_commands(unit: Unit, key: str) -> list[_Command]:
    implied = "+" if unit.flag("PermissionsStartOnly") and key != "ExecStart" else ""
    commands: list[_Command] = []
    for value in unit.values(key):
        words: list[str] = []
        for word in (*split_words(value), ";"):
            if word != ";":
                words.append(";" if word == "\\;" else unquote(word))
            elif words:
                commands.append(_parse_command(unit, key, [implied + words[0], *words[1:]]))
                words = []
    return commands


def _parse_command(unit: Unit, key: str, words: list[str]) -> _Command:
    program = words[0].lstrip("@-:+!|")
    # "!!" has an effect only on kernels without ambient capabilities.
    prefixes = words[0].removesuffix(program).replace("!!", "")
    arguments = [unit.expand(word) for word in words[1:]]
    if ":" not in prefixes:
        arguments = [marked for word in arguments for marked in _mark_variables(word)]
    if not program or ("@" in prefixes and not arguments):
        raise ConvertError(f"{key}: missing program name")
    argv = [unit.find_program(unit.expand(program)), *arguments]
    if "@" in prefixes and argv[0] == argv[1]:
        del argv[1]
    elif "@" in prefixes:
        argv[:2] = [unit.find_program("bash"), "-c", 'exec -a "$0" "$@"', argv[1], argv[0]]
    if "|" in prefixes:
        unit.daemon.comment_on(key, None, "prefix | ignored; the user's shell is not used")
    return _Command(key, prefixes, tuple(argv), unit.daemon.config.location)


def _mark_variables(word: str) -> list[str]:
    """Mark the variables in an argument; return [] if it always expands to no argument.

    As in systemd, `$NAME` is recognized only as a whole argument and undergoes word splitting,
    whereas `${NAME}` is recognized anywhere.
    """
    if word.startswith("$") and not word.startswith(("${", "$$")):
        return [variable_marker("~", word[1:])] if _NAME.fullmatch(word[1:]) else []

    def replace(found: re.Match[str]) -> str:
        if found[2] != "}":
            return "$" if found[0] == "$$" else found[0]
        return variable_marker("{", found[1]) if _NAME.fullmatch(found[1]) else ""

    return [_VARIABLE.sub(replace, word)]


def _read_start_commands(unit: Unit, kind: str, *, is_held: bool) -> list[_Command]:
    """Return the commands of ExecStart, or true(1) if the unit only acts at a stop."""
    has_stop = bool(unit.raw("ExecStop"))
    commands = _read_commands(unit, "ExecStart")
    if len(commands) > 1 and kind != "oneshot":
        raise ConvertError("more than one ExecStart command requires Type=oneshot")
    if commands:
        return commands
    if kind == "oneshot" and is_held and has_stop:
        return [_Command("ExecStart", "", ("/bin/true",), unit.daemon.config.location)]
    raise ConvertError("missing ExecStart setting")


def _collect_commands(unit: Unit, kind: str, *, is_held: bool) -> dict[str, list[_Command]]:
    """Return the unit's commands by lowsuper's key."""
    main = _read_start_commands(unit, kind, is_held=is_held)
    if conditions := _read_commands(unit, "ExecCondition"):
        unit.report("ExecCondition", "an unmet condition counts as a failed start")
    stop: list[_Command] = []
    reload: list[_Command] = []
    after = _read_commands(unit, "ExecStopPost")
    if kind == "oneshot":
        main += _read_commands(unit, "ExecStartPost")
    if kind != "oneshot" or is_held:
        stop = _read_commands(unit, "ExecStop")
        reload = _read_commands(unit, "ExecReload")
    elif unit.flag("RemainAfterExit"):
        unit.report("RemainAfterExit", "processes that the command leaves behind are stopped")
        if after:
            unit.report("ExecStopPost", _REASONS["ExecStop"])
        after = []
    else:
        main += _read_commands(unit, "ExecStop")
    if is_held and len(main) > 1:
        unit.report("RemainAfterExit", "only the last start command can leave processes running")
    if kind == "notify-reload":
        signal = (unit.raw("ReloadSignal") or "HUP").removeprefix("SIG")
        words = ("/bin/sh", "-c", 'kill "$@"', "sh", f"-{signal}", _MAIN_PID)
        reload.insert(0, _Command("ReloadSignal", "", words, unit.daemon.config.location))
    return {
        "command": main[-1:],
        "pre_start": [*conditions, *_read_commands(unit, "ExecStartPre"), *main[:-1]],
        "reload_command": reload,
        "stop_command": stop,
        "post_stop": after,
    }


def _report_group(unit: Unit, commands: dict[str, list[_Command]]) -> None:
    """Name the units for which one without a program of its own stands."""
    every = (each for group in commands.values() for each in group)
    working = {each.key for each in every if os.path.basename(each.words[0]) != "true"}
    if "ExecStart" in working or not (members := " or ".join(systemd_services.list_members(unit))):
        return
    if working <= {"ExecReload"}:
        unit.report("ExecStart", f"runs nothing; convert {members} instead")
    else:
        unit.assignments("ExecStart")
        unit.daemon.announce(f"runs no server; convert {members} too", "ExecStart")


def _needs_holder(unit: Unit, kind: str) -> bool:
    """Return whether a service stays active without a process that lowsuper could follow."""
    if kind == "forking":
        return not unit.raw("PIDFile")
    return kind == "oneshot" and unit.flag("RemainAfterExit")


def _hold(
    unit: Unit,
    kind: str,
    commands: dict[str, list[_Command]],
    success: list[str],
    *,
    has_sockets: bool,
) -> None:
    """Keep the daemon running after its start command, so that its servers are not stopped."""
    watches_server = kind == "forking" and not unit.flag("RemainAfterExit")
    unit.daemon.note("The shell keeps the daemon, and any server that the command starts, running.")
    [main] = commands["command"]
    words = holder.wrap(main.words, success, has_sockets=has_sockets, watches_server=watches_server)
    commands["command"] = [main.replace(words=words)]
    if watches_server:
        reason = (
            "the daemon fails when the last process that the command has left exits, whatever its "
            "status, and is not watched if there is none; add PIDFile= to the unit, or a health key"
        )
        unit.report("Type", reason)
    for key, name in (("reload_command", "ExecReload"), ("stop_command", "ExecStop")):
        if any("MAINPID" in word for each in commands[key] for word in each.words):
            unit.report(name, "ignored because the main process is unknown")
            commands[key] = []
    if commands["reload_command"]:
        unit.report("ExecReload", "a server that this command starts is killed; use a restart")


def _needs_template(command: _Command) -> bool:
    """Return whether a command contains anything that a shell would treat differently."""
    words = [word for word in command.words if word != _MAIN_PID]
    return not all(map(str.isprintable, words)) or parse_command(join(words)).shell


def _convert_commands(unit: Unit, commands: dict[str, list[_Command]]) -> str:
    """Set the command keys; return the `+` or `!` prefix if all commands have it."""
    daemon = unit.daemon
    pairs = [(key, command) for key, group in commands.items() for command in group]
    bypass = next((char for char in "+!" if all(char in each.prefixes for _, each in pairs)), "")
    uses_templates = any(_needs_template(command) for _, command in pairs)
    for key, command in pairs:
        daemon.config.location = command.location
        supported = "" if key == "command" else "+-"
        for char in "+!":
            if char in command.prefixes and char not in supported + bypass:
                reason = f"prefix {char} ignored; the command runs with the daemon's privileges"
                daemon.comment_on(command.key, None, reason)
        text = (join_templates if uses_templates else join)(list(command.words))
        if found := _UNSET_VARIABLE.search(text):
            daemon.comment_on(command.key, None, f"lowsuper does not set {found[1]}")
        daemon.set(key, "".join(char for char in supported if char in command.prefixes) + text)
    if uses_templates:
        daemon.set("expand_command", "systemd")
    return bypass


# Supervision.


def _convert_type(unit: Unit, kind: str, *, is_held: bool) -> None:
    daemon = unit.daemon
    pidfile = unit.text("PIDFile")
    if pidfile and kind == "forking":
        daemon.set("pidfile", path := os.path.join("/run", pidfile))
        if not unit.raw("RootDirectory"):  # systemd removes the file when the service ends
            daemon.set("post_stop", "-" + join(["/bin/rm", "-f", path]))
    elif kind == "forking" and not is_held:
        unit.report("Type", "run the daemon in the foreground, or set its pidfile")
    if is_held:
        daemon.set("ready", "fd:9")
    elif kind == "oneshot":
        daemon.set("type", "oneshot")
    elif unit.flag("RemainAfterExit"):
        unit.report("RemainAfterExit", "all processes are stopped when the main process exits")


def _announce_smart_daemon(unit: Unit) -> None:
    daemon = unit.daemon
    if not daemon.get("pidfile"):
        return
    unit.assignments("PIDFile")
    text = "the daemon is ready once its pidfile is valid, even if its command is still running"
    text += " or then fails"
    daemon.announce(f"{text}; if that is too early, set the ready key", "PIDFile")
    # Removing the file before a start is no remedy: it may be the lock of a running server.
    if daemon.get("restart") == "never" and daemon.get("pidfile").startswith(_RUN_DIRECTORIES):
        text = "a stale pidfile from a killed container can fail the start, which is not retried"
        daemon.announce(f"{text}; give a container a tmpfs on /run", "PIDFile")


def _convert_notifications(unit: Unit, kind: str) -> None:
    daemon = unit.daemon
    if kind.startswith("notify"):
        daemon.set("ready", "notify")
    elif kind == "dbus":
        unit.report("Type", "D-Bus readiness is not supported; the daemon is ready when it starts")
    access = unit.choice("NotifyAccess", "none", ("none", "main", "exec", "all"))
    if access != "none":
        daemon.set("notify_access", "all" if access == "all" else "main")
    if kind != "oneshot" and (watchdog := read_timeout(unit, "WatchdogSec", "0")):
        daemon.set("watchdog", watchdog)


def _convert_kill(unit: Unit, *, is_held: bool) -> str:
    """Convert the stop signal and its recipients, and return the value of KillMode."""
    mode = unit.choice("KillMode", "control-group", ("control-group", "mixed", "process", "none"))
    if mode in ("mixed", "process"):
        unit.daemon.set("stop_group", "false")
    signal = unit.raw("KillSignal")
    if mode == "none" and not is_held:
        signal = "none"
    if signal:
        unit.daemon.set("stopsignal", signal)
    return mode


def _convert_job_leftovers(unit: Unit, kill_mode: str) -> None:
    """Stop the helpers of a job, such as gpg-agent, where systemd does so without a failure."""
    daemon = unit.daemon
    is_job = daemon.get("at") or daemon.get("every") or daemon.get("type") == "oneshot"
    if is_job and kill_mode in ("control-group", "mixed"):
        daemon.set("stop_leftovers", "true")


def _convert_leftovers(unit: Unit, kind: str, kill_mode: str) -> None:
    """Let a service's other processes outlive the main one, unless a converted key forbids it."""
    daemon = unit.daemon
    keys = {each.key for each in daemon.lines if isinstance(each, Setting)}
    has_limits = any(key.startswith("cgroup_") for key in keys)
    is_simple = daemon.get("type") != "oneshot" and keys.isdisjoint(KEEP_CONFLICTS)
    # A server that has forked is not the main process, so it would outlive every stop.
    if kill_mode == "process" and kind != "forking" and is_simple and not has_limits:
        daemon.set("keep_children", "true")
        daemon.announce("after a crash, workers can run twice or hold the port", "keep_children")
    elif kill_mode in ("process", "none"):
        unit.report("KillMode", "stopping this daemon stops all of its processes")
