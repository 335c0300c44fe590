"""Converts the settings of systemd.exec(5) and systemd.resource-control(5)."""

from __future__ import annotations

import os
import re

from lowsuper.convert import harm
from lowsuper.convert.model import (
    UNDETERMINED_USER,
    ConvertError,
    find_user,
    report_log,
    user_name,
)
from lowsuper.convert.quoting import mkdirs_hook, template
from lowsuper.convert.systemd import limits as systemd_limits
from lowsuper.convert.systemd import mounts as systemd_mounts
from lowsuper.convert.systemd.syntax import BOOLEANS, split_words, unquote
from lowsuper.convert.systemd.unit import INSTANCE
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.convert.systemd.unit import Unit

_DIRECTORIES = {
    "RuntimeDirectory": "/run",
    "StateDirectory": "/var/lib",
    "CacheDirectory": "/var/cache",
    "LogsDirectory": "/var/log",
    "ConfigurationDirectory": "/etc",
}
_PROTECTIONS = {  # lowsuper's key, the non-boolean values, and the minimum with DynamicUser
    "NoNewPrivileges": ("no_new_privs", (), "true"),
    "PrivateTmp": ("private_tmp", ("disconnected",), "true"),
    "PrivateDevices": ("private_devices", (), "false"),
    "ProtectSystem": ("protect_system", ("full", "strict"), "strict"),
    "ProtectHome": ("protect_home", ("read-only", "tmpfs"), "read-only"),
}
_NAMESPACES = {"PrivateNetwork": "net", "PrivateIPC": "ipc", "PrivateMounts": "mount"}
_SECCOMP_KEYS = (
    *("LockPersonality", "MemoryDenyWriteExecute", "PrivateDevices", "ProtectClock"),
    *("ProtectHostname", "ProtectKernelLogs", "ProtectKernelModules", "ProtectKernelTunables"),
    *("RestrictAddressFamilies", "RestrictNamespaces", "RestrictRealtime", "RestrictSUIDSGID"),
    *("SystemCallArchitectures", "SystemCallFilter", "SystemCallLog"),
)
_RECEIVERS = ("journal", "syslog")
_PRIVILEGED = re.compile(r"(^| ; )[-@:]*[+!]")
_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)=(.*)", re.ASCII | re.DOTALL)


def apply(unit: Unit, bypass: str) -> None:
    """Convert the execution settings; `bypass` is a `+` or `!` prefix that all commands have."""
    daemon = unit.daemon
    user = _convert_user(unit, is_bypassed=bool(bypass))
    if bypass == "!" and user not in ("", "root", "0", UNDETERMINED_USER):
        unit.report("User", "with the prefix !, the command does not get this user's groups")
    daemon.set("umask", unit.raw("UMask") or "022")
    if unit.choice("IgnoreSIGPIPE", "true", ("true", "false")) == "true":
        daemon.set("ignore_sigpipe", "true")
    directories = {key: _convert_directories(unit, key, user) for key in _DIRECTORIES}
    _convert_environment(unit, user, directories)
    _convert_credentials(unit)
    _convert_streams(unit)
    systemd_limits.apply(unit)
    created = [path for paths in directories.values() for path in paths]
    if bypass != "+":
        if unit.flag("DynamicUser"):
            unit.report("DynamicUser", harm.NO_DYNAMIC_USER)
        _convert_sandbox(unit, created)
        is_root = bool(bypass) or user in ("", "root", "0")
        if not is_root and not daemon.get("no_new_privs") and _implies_no_new_privileges(unit):
            daemon.set("no_new_privs", "true")
        _convert_capabilities(unit, is_root=is_root)
    _convert_working_directory(unit, user, created)


def _implies_no_new_privileges(unit: Unit) -> bool:
    """Return whether a setting needs a seccomp filter, which an unprivileged service installs."""
    values = {each.key: each.value for each in unit.settings if each.key in _SECCOMP_KEYS}
    return any(value and BOOLEANS.get(value.lower()) != "false" for value in values.values())


def _convert_user(unit: Unit, *, is_bypassed: bool) -> str:
    """Set the user and group; return the user, or "" if the unit has none."""
    daemon = unit.daemon
    if (group := unit.text("Group")) and not is_bypassed:
        daemon.set("gid", group)
    user = user_name(unit.text("User"))
    if unit.is_user_unit:
        daemon.require_user("User", None, "a user unit runs as the owner of its service manager")
    elif INSTANCE in user:
        daemon.require_user("User", unit.raw("User"), "depends on the template instance")
    elif unit.flag("DynamicUser") and (user in ("root", "0") or find_user(user) is None):
        daemon.require_user("DynamicUser", "yes", "dynamic users are not supported")
    else:
        if user and not is_bypassed:
            daemon.set("uid", user)
            _announce_user_name(unit, user)
        return user
    return UNDETERMINED_USER


def _announce_user_name(unit: Unit, user: str) -> None:
    """Note a number that became a name, which another host may lack or change."""
    number = unit.text("User")
    if user not in (number, "root"):
        text = (
            "replaced by its name on this host, because a numeric uid gets no supplementary "
            "groups; if the name can differ, set uid and gid to numbers"
        )
        unit.daemon.announce(text, f"User = {number}")


def _convert_working_directory(unit: Unit, user: str, created: list[str]) -> None:
    value = unit.text("WorkingDirectory") or ("~" if unit.is_user_unit else "/")
    directory = value.removeprefix("-")
    if directory == "~":
        directory = entry.pw_dir if (entry := find_user(user or "root")) else "~"
    if not directory.startswith("/"):
        unit.report("WorkingDirectory", "cannot resolve the directory; use an absolute path")
    elif value.startswith("-") and systemd_mounts.is_hidden(unit.daemon, directory):
        if not unit.raw("BindPaths") and directory.rstrip("/") not in ("/tmp", "/var/tmp"):  # noqa: S108
            unit.report("WorkingDirectory", "using / because the sandbox hides the directory")
            directory = "/"
    elif value.startswith("-") and not os.path.isdir(directory) and directory not in created:
        unit.report("WorkingDirectory", "using / because the directory does not exist now")
        directory = "/"
    unit.daemon.set("chdir", directory)


def _convert_directories(unit: Unit, key: str, user: str) -> list[str]:
    """Convert a key such as `StateDirectory` to a hook; return the directories."""
    mode = unit.raw(f"{key}Mode") or "0755"
    group = unit.text("Group")
    if not re.fullmatch("[0-7]{1,5}", mode):
        raise ConvertError(f"{key}Mode={unit.raw(f'{key}Mode')}: expected an octal mode")
    paths: list[str] = []
    for word in unit.words(key):
        name, _, link = word.partition(":")
        if unit.is_user_unit or {"", ".", ".."} & {*name.rstrip("/").split("/")}:
            unit.daemon.comment_on(key, word, f"ignored; not a path below {_DIRECTORIES[key]}")
            continue
        if link:
            unit.daemon.comment_on(key, word, "symbolic links and flags are not supported")
        paths.append(f"{_DIRECTORIES[key]}/{name.rstrip('/')}")
    if not paths:
        return []
    # A configuration directory stays with root, and keeps its mode if it exists.
    owner = () if key == "ConfigurationDirectory" else (user or "root", group)
    for path in paths:
        unit.daemon.config.set("hook-as-root", mkdirs_hook(path, mode, *filter(None, owner)))
        if owner:
            _report_existing_data(unit, key, path, owner[0])
    return paths


def _report_existing_data(unit: Unit, key: str, path: str, user: str) -> None:
    """Report a directory whose contents systemd would make accessible to the user."""
    entry = find_user(user)
    real_path = canonical_path(path)
    if real_path.startswith(f"{_DIRECTORIES[key]}/private/"):
        unit.daemon.comment_on(key, real_path, harm.STATE_IS_HIDDEN)
    elif os.path.isdir(path) and (entry is None or os.stat(path).st_uid != entry.pw_uid):
        unit.report(key, f"the files in {path} keep their owner; run chown -R {user} on it")


def _read_user_variables(unit: Unit, user: str) -> dict[str, str]:
    """Return the variables of `User=` if a command needs them but runs as root."""
    commands = (each.value for each in unit.settings if each.key.startswith("Exec"))
    is_privileged = any(map(_PRIVILEGED.search, commands)) or unit.flag("PermissionsStartOnly")
    if user in ("", UNDETERMINED_USER) or not is_privileged:
        return {}
    variables = {"USER": user, "LOGNAME": user}
    return variables | ({"HOME": entry.pw_dir} if (entry := find_user(user)) else {})


def _read_environment(unit: Unit) -> dict[str, str]:
    variables: dict[str, str] = {}
    for value in unit.values("Environment"):
        try:
            for word in split_words(value):
                if assignment := _ASSIGNMENT.fullmatch(unit.expand(unquote(word, strict=True))):
                    variables[assignment[1]] = assignment[2]
                else:
                    unit.daemon.comment_on("Environment", None, "invalid assignment ignored")
        except ConvertError as error:
            unit.daemon.comment_on("Environment", None, f"{error}; the rest of the line is ignored")
    return variables


def _convert_environment(unit: Unit, user: str, directories: dict[str, list[str]]) -> None:
    daemon = unit.daemon
    daemon.set("clean_env", "true")
    daemon.set("env_default", "LANG=${LANG:-C.UTF-8}")
    for name in unit.words("PassEnvironment"):
        daemon.set("env_default", name)
    variables = {
        key.replace("Directory", "_DIRECTORY").upper(): ":".join(paths)
        for key, paths in directories.items()
        if paths
    }
    if pidfile := unit.text("PIDFile"):
        variables["PIDFILE"] = os.path.join("/run", pidfile)
    variables |= _read_user_variables(unit, user) | _read_environment(unit)
    has_files = bool(unit.raw("EnvironmentFile"))
    unset = set(unit.words("UnsetEnvironment"))
    if unset and has_files:
        unit.report("UnsetEnvironment", harm.STAYS_IN_ENVIRONMENT)
    elif unset - variables.keys():
        unit.report("UnsetEnvironment", "applied only to the variables set with Environment=")
    for name, value in variables.items():
        text = f"{name}={value}"
        if unset.isdisjoint((name, text)):
            daemon.set(*(("env_default", template(text)) if has_files else ("env", text)))
    _convert_environment_files(unit)


def _convert_environment_files(unit: Unit) -> None:
    daemon = unit.daemon
    for value in unit.values("EnvironmentFile"):
        path = unit.expand(value)
        if not path.startswith(("/", "-/", "%", "-%")):
            daemon.comment_on("EnvironmentFile", value, "ignored; the path must be absolute")
            continue
        if re.search(r"[*?[]", path):
            reason = "no wildcards; add an envfile for each file"
            daemon.comment_on("EnvironmentFile", value, reason)
        daemon.set("envfile", path)
    if unit.raw("EnvironmentFile"):
        daemon.set("envfile_syntax", "systemd")


def _convert_credentials(unit: Unit) -> None:
    for value in unit.values("LoadCredential"):
        text = unit.expand(value)
        if text.partition(":")[2].startswith("/"):
            unit.daemon.set("credential", text)
        else:
            reason = "inherited credentials are not supported; use an absolute path"
            unit.daemon.comment_on("LoadCredential", value, reason)


def _convert_streams(unit: Unit) -> None:
    daemon = unit.daemon
    source = unit.raw("StandardInput") or "null"
    if source in ("tty", "tty-force", "tty-fail"):
        daemon.set("tty", unit.text("TTYPath") or "/dev/console")
        for key in ("StandardOutput", "StandardError"):
            if unit.raw(key) not in ("", "inherit", "tty"):
                unit.report(key, "all output goes to the terminal")
        return
    if source != "null":
        unit.report("StandardInput", "standard input is /dev/null")
    # A service cannot inherit its output from /dev/null; systemd uses the default instead.
    output = _read_output(unit, "StandardOutput", "", inherited="")
    if output:
        daemon.set("log", output)
    errors = _read_output(unit, "StandardError", "inherit", inherited=output)
    if errors != output:
        daemon.set("log_stderr", errors or "stderr")
    if {output, errors} & {*_RECEIVERS}:
        reason = (
            "standard error gets the priority err, and prefixes such as <3> stay in the text; "
            "under systemd, remove the log keys to avoid this; also remove them where no journal "
            "or syslog daemon runs, as in a container, or the daemon is reported as unhealthy"
        )
        unit.report("StandardOutput" if output in _RECEIVERS else "StandardError", reason)
        if unit.text("SyslogIdentifier") not in ("", daemon.name):
            unit.report("SyslogIdentifier", "the tag is the daemon's name; rename the daemon")


def _read_output(unit: Unit, key: str, default: str, *, inherited: str) -> str:
    """Return the `log` value for a stream, or "" for the master's output."""
    kind, _, file = (unit.text(key) or default).partition(":")
    if kind in ("file", "append", "truncate") and file.startswith("/"):
        if kind != "append":
            unit.report(key, "output is appended to the file")
        if not unit.daemon.get("umask").endswith("7"):
            report_log(unit.daemon, key, file, is_stderr=False)
        return file
    if (receiver := kind.removesuffix("+console")) in _RECEIVERS:
        return receiver
    if kind not in ("", "inherit", "null"):
        unit.report(key, "the daemon writes to lowsuper's output")
    return {"inherit": inherited, "null": "null"}.get(kind, "")


def _convert_sandbox(unit: Unit, writable: list[str]) -> None:
    daemon = unit.daemon
    is_dynamic = unit.flag("DynamicUser")
    for key, (new_key, choices, implied) in _PROTECTIONS.items():
        value = unit.choice(key, "false", ("true", "false", *choices))
        if is_dynamic and (value == "false" or implied == "strict"):
            value = implied
        if value != "false":
            daemon.set(new_key, value.replace("disconnected", "true"))
    _convert_namespaces(unit)
    _convert_root(unit, writable, is_dynamic=is_dynamic)


def _convert_namespaces(unit: Unit) -> None:
    daemon = unit.daemon
    for key, namespace in _NAMESPACES.items():
        if unit.flag(key) and not (namespace == "net" and unit.raw("NetworkNamespacePath")):
            daemon.set("namespaces", namespace)
    if unit.raw("Type") != "forking" and unit.flag("PrivatePIDs"):  # systemd forbids both
        daemon.set("ns_pid", "true")
        daemon.set("namespaces", "mount")  # for a /proc that shows only this namespace
    if path := unit.text("NetworkNamespacePath"):
        daemon.set("netns", path)


def _convert_root(unit: Unit, writable: list[str], *, is_dynamic: bool) -> None:
    daemon = unit.daemon
    if root := unit.text("RootDirectory"):
        daemon.set("root", root)
    if unit.raw("RootImage"):
        daemon.disable("RootImage", "not supported; mount the image and set the root key")
    is_read_only = is_dynamic or unit.raw("ProtectSystem") == "strict" or unit.raw("ReadOnlyPaths")
    if not is_read_only and not unit.raw("RootDirectory"):
        protects_etc = unit.raw("ProtectSystem") == "full"
        writable = [path for path in writable if protects_etc and path.startswith("/etc/")]
    systemd_mounts.apply(unit, writable)


def _read_capabilities(unit: Unit, key: str) -> set[str] | None:
    result: set[str] | None = None
    for each in unit.assignments(key):
        words = each.value.removeprefix("~").lower().split()
        names = {unquote(word).removeprefix("cap_") for word in words}
        if unknown := names.difference(CAPABILITIES):
            unit.daemon.config.location = each.location
            raise ConvertError(f"{key}: unknown capability {min(unknown)}")
        if each.value.startswith("~"):
            result = (set(CAPABILITIES) if result is None or not names else result) - names
        else:
            result = (
                names | result if result and names and len(result) < len(CAPABILITIES) else names
            )
    return result


def _convert_capabilities(unit: Unit, *, is_root: bool) -> None:
    """Set `caps`, which both limits and grants capabilities."""
    ambient = _read_capabilities(unit, "AmbientCapabilities") or set()
    bounding = _read_capabilities(unit, "CapabilityBoundingSet")
    if bounding is None and (is_root or not ambient):
        return
    caps = ambient if bounding is None else bounding if is_root else bounding & ambient
    if missing := caps & systemd_limits.find_missing_capabilities(unit):
        unit.daemon.comment_on("caps", ",".join(sorted(missing)), systemd_limits.LOWERED)
    unit.daemon.set("caps", ",".join(sorted(caps - missing)) or "none")
    if caps != bounding and not unit.daemon.get("no_new_privs"):
        key = "AmbientCapabilities" if bounding is None else "CapabilityBoundingSet"
        unit.report(key, "the caps key also restricts set-user-ID programs and file capabilities")
