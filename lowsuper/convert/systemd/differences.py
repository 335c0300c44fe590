"""Reports the settings that are converted, but whose effect differs in some situations."""

from __future__ import annotations

import glob
import os
import shutil
from contextlib import suppress

from lowsuper.convert import harm
from lowsuper.convert.model import ConvertError, Setting
from lowsuper.convert.systemd.syntax import BOOLEANS, read_lines
from lowsuper.convert.systemd.unit import is_installed
lazy from lowsuper.convert.systemd.syntax import UnitSetting
lazy from lowsuper.convert.systemd.unit import Unit

SYSTEM_CONFIG = "/etc/systemd/system.conf"
_OTHER_COMMANDS = ("ExecCondition", "ExecStartPre", "ExecReload", "ExecStop", "ExecStopPost")
_SESSION_TARGETS = ("default.target", "graphical-session.target")
_GROUP_LEADERS = ("timeout", "setsid")  # these run their command in another process group


def report(unit: Unit, kind: str) -> None:
    """Report the differences that affect a unit whose daemon is complete."""
    _report_commands(unit)
    _report_notifications(unit, kind)
    _report_stop(unit)
    _report_sandbox(unit)
    _report_system_defaults(unit)


def _report_commands(unit: Unit) -> None:
    daemon = unit.daemon
    commands = [value for key in _OTHER_COMMANDS for value in unit.values(key)]
    has_others = bool(commands) or len(list(unit.values("ExecStart"))) > 1
    limits = [x.key for x in daemon.lines if isinstance(x, Setting) and x.key.startswith("cgroup_")]
    for key in limits if has_others else ():
        daemon.comment_on(key, None, "applies only to the main command")
    if has_others and daemon.get("envfile"):
        unit.report("EnvironmentFile", "read once for each start, not again before each command")
    is_privileged = any("+" in _list_prefixes(each) for each in commands)
    if commands and daemon.get("nice") and (is_privileged or unit.flag("PermissionsStartOnly")):
        unit.report("Nice", "does not apply to a privileged command")
    sets_name = any("@" in _list_prefixes(each) for each in (*commands, unit.raw("ExecStart")))
    if sets_name and not shutil.which("bash"):
        daemon.comment_on("prefix @", None, "needs bash, which is not installed")


def _list_prefixes(command: str) -> str:
    return command.removesuffix(command.lstrip("@-:+!|"))


def _report_notifications(unit: Unit, kind: str) -> None:
    if unit.daemon.get("ready") == "notify" and unit.daemon.get("restart") not in ("", "always"):
        unit.report("Type", "an exit with 0 before the daemon is ready counts as a success")
    if kind == "notify-reload":
        unit.report("Type", "lowsuper reload returns after the signal, without awaiting READY=1")
    if unit.raw("NotifyAccess") == "exec":
        unit.report("NotifyAccess", "only the main process can notify")


def _report_stop(unit: Unit) -> None:
    daemon = unit.daemon
    if daemon.get("stop_command"):
        reason = "runs after a start timeout, but not after the main process has exited by itself"
        unit.daemon.config.location = daemon.find("stop_command")[0].location
        daemon.comment_on("ExecStop", None, reason)
    if unit.raw("KillMode") == "mixed":
        unit.report("KillMode", "remaining processes get SIGKILL only after TimeoutStopSec")
    words = {os.path.basename(word.strip("'\"")) for word in unit.raw("ExecStart").split()}
    if not daemon.get("stop_group") and not words.isdisjoint(_GROUP_LEADERS):
        reason = "another process group gets the stop signal only after the main process has exited"
        daemon.comment_on("ExecStart", None, reason)


def _report_sandbox(unit: Unit) -> None:
    daemon = unit.daemon
    if daemon.get("private_tmp"):
        unit.report("PrivateTmp", "the private /tmp and /var/tmp are in memory")
    is_strict = bool(daemon.get("protect_system")) and unit.raw("ProtectSystem") == "strict"
    if is_strict and not daemon.get("protect_home"):
        unit.report("ProtectSystem", "/run/user becomes read-only too")
    is_for_session = any(name in _SESSION_TARGETS for name in unit.related(("WantedBy",)))
    if is_for_session and not daemon.get("uid") and not is_installed(unit.path):
        unit.assignments("User")
        reason = "converted as a system unit; if it is a user's unit, set uid and chdir"
        daemon.comment_on("WantedBy", None, reason)


def _report_system_defaults(unit: Unit) -> None:
    """Report the defaults that this host's administrator has set for all installed units."""
    if not is_installed(unit.path):
        return
    for path in (SYSTEM_CONFIG, *sorted(glob.glob(f"{SYSTEM_CONFIG}.d/*.conf"))):
        with suppress(ConvertError):  # unreadable or invalid
            for each in read_lines(unit.read(path), path):
                unit.daemon.config.location = each.location
                if harm.classify(each.key, harm.UNSUPPORTED):
                    _report_system_protection(unit, each)
                elif each.key.startswith("Default") and not each.key.endswith("Accounting"):
                    unit.daemon.comment_on(each.key, None, "not applied; set it in the unit")


def _report_system_protection(unit: Unit, setting: UnitSetting) -> None:
    """Report a restriction that all services inherit from systemd itself."""
    is_off = not setting.value or BOOLEANS.get(setting.value.lower()) == "false"
    if not is_off and setting.value != "auto":
        unit.daemon.comment_on(setting.key, None, harm.UNSUPPORTED)
