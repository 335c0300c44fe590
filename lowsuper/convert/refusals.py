"""Reports the converted settings that lowsuper would refuse on this host."""

from __future__ import annotations

import os
from errno import EACCES
from pathlib import Path

from lowsuper.convert.model import LIFECYCLE_KEYS, REFERENCE, Setting, find_user, setting_comment
from lowsuper.core.base.errors import KernelError
from lowsuper.process import envfile

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.convert.model import ConvertedConfig, DaemonSection

_PRIVATE_TMP = ("/tmp/", "/var/tmp/")  # noqa: S108  # nothing is created there


def report(config: ConvertedConfig) -> None:
    """Add a loss for each setting that would prevent a daemon from starting."""
    for daemon in config.daemons:
        for line, reason in [*_check_files(daemon), *_check_conflicts(daemon)]:
            text = f"the daemon cannot start: {reason}"
            daemon.lines.append(setting_comment(line.key, line.value, text, line.location))


def _check_conflicts(daemon: DaemonSection) -> Iterator[tuple[Setting, str]]:
    for line in daemon.find("uid"):
        if line.value.isdecimal() and not find_user(line.value) and not daemon.find("gid", "image"):
            yield line, "this ID has no passwd entry; set gid"
    for line in daemon.find("pidfile"):
        if daemon.get("private_tmp") and line.value.startswith(_PRIVATE_TMP):
            yield line, "private_tmp hides this file; move it to /run"
    for line in daemon.find("credential"):
        if daemon.get("root"):
            yield line, "credential conflicts with root"


def _check_files(daemon: DaemonSection) -> Iterator[tuple[Setting, str]]:
    options = (each for each in daemon.config.master if isinstance(each, Setting))
    master = _find_uid(next((each.value for each in options if each.key == "uid"), ""))
    uid = _find_uid(daemon.get("uid"))
    is_privileged = any(each.value.startswith(("+", "-+")) for each in daemon.find(*LIFECYCLE_KEYS))
    for line in daemon.find("envfile", "expand_file", "credential", "log", "log_stderr"):
        is_credential = line.key == "credential"
        path = line.value.partition(":")[2] if is_credential else line.value.removeprefix("-")
        if REFERENCE.search(path) or "/" not in path or not os.path.isfile(path):
            continue
        owner = os.stat(path).st_uid
        if line.key.startswith("log"):
            if owner not in (0, os.geteuid(), master, uid) and _is_replaceable(path):
                yield line, "the file must belong to root or to the daemon's user"
        elif is_privileged and not is_credential and owner not in (0, os.geteuid()):
            yield line, "the file must belong to root, because a command runs as root"
        elif daemon.get("image") and owner not in (0, uid):
            yield line, "the file must belong to root, because an image requires a root master"
        elif reason := _try_reading(path, uid, is_privileged=is_privileged and not is_credential):
            yield line, reason


def _find_uid(user: str) -> int:
    entry = find_user(user)
    return entry.pw_uid if entry else int(user) if user.isdecimal() else 0


def _is_replaceable(path: str) -> bool:
    """Return whether a user other than root can modify a directory in the path."""
    parents = (each.stat() for each in Path(path).resolve().parents)
    return any(status.st_uid or status.st_mode & 0o022 for status in parents)


def _try_reading(path: str, uid: int, *, is_privileged: bool) -> str:
    """Return why the master would reject an environment file or credential, or ""."""
    try:
        envfile.read_bytes(path, uid)
        if is_privileged and uid:
            envfile.require_protected(path)
    except KernelError as error:
        return "" if error.errno == EACCES else str(error)  # the master may have more privileges
    return ""
