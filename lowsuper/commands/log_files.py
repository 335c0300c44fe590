"""Find the daemons' log files in a configuration, for `logs` without a master.

Reading the configuration runs none of its commands, and leaves standard input alone.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from glob import glob

from lowsuper.client.discovery import INSTANCE_VARIABLE
from lowsuper.commands.log_history import LocalReader
from lowsuper.config.instance import options
from lowsuper.config.read.files import load_config
from lowsuper.control.discovery import SOCKET_VARIABLE, find_project_file
from lowsuper.control.protocol import SCHEMA, RequestError, resolve_names
from lowsuper.core.base.errors import ConfigError, LowsuperError
from lowsuper.linux.paths.safepath import canonical_path, locate_file
from lowsuper.log.route import is_master_output
from lowsuper.log.stored import StoredFiles
from lowsuper.log.streams import stderr_spec
from lowsuper.log.tail import name_destination, open_file
from lowsuper.process.user import find_host_uid, resolve_daemon, resolve_master
lazy from lowsuper.client.daemon import Fields
lazy from lowsuper.commands.log_jail import JailFiles, open_jailed_log
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.config.advice.diagnostics import format_problem
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.log.search import Reader
lazy from lowsuper.process.plan import UserIdentity

SYSTEM_FILES = "/etc/lowsuper/{}.ini"  # those of the systemd unit
NOT_RUN = "/OUTPUT-OF-A-COMMAND"  # valid as a path, a program or any text
IN_MEMORY = "the output was only in memory"


def find_configuration(call: Invocation) -> str:
    """Return the configuration file of the master that a command means, or ""."""
    if not call.has("instance") and os.environ.get(SOCKET_VARIABLE):
        return ""
    if target := call.options.get("instance", os.environ.get(INSTANCE_VARIABLE)):
        is_path = "/" in target or target.endswith(".ini")
        path = target if is_path else SYSTEM_FILES.format(target)
        return path if os.path.isfile(path) else ""
    if path := find_project_file():
        owners = {os.lstat(path).st_uid, os.stat(path).st_uid}
        return path if owners <= {0, os.geteuid()} else ""  # as for `lowsuper run`
    paths = glob(SYSTEM_FILES.format("*"))
    return paths[0] if len(paths) == 1 else ""


class ConfiguredLogs:
    """The logs that a configuration file names."""

    def __init__(self, path: str, words: tuple[str, ...]) -> None:
        """Read the file, and select daemons as a master would, or raise LowsuperError."""
        self.path = path
        self._spec, self._errors = _load(path)
        try:
            self._daemons = _select(self._spec, words)
        except RequestError as error:
            lines = [error.message, *map(format_problem, self._errors)]
            raise LowsuperError("\n".join(lines)) from None
        jail = self._spec.jail
        self._jail = JailFiles(self._spec, jail) if jail and jail.has_separate_root else None
        self._remarks: dict[str, list[str]] = {}  # the daemons to which each applies
        self.has_failed = False  # a file exists, but cannot be read

    def list_daemons(self) -> list[tuple[str, bool]]:
        """Return each daemon's name, and whether its standard error has a log of its own."""
        return [(name, x.log_stderr not in (None, x.log)) for name, x in self._daemons.items()]

    def list_parts(self, name: str, *, is_stderr: bool) -> tuple[Fields, Reader] | None:
        """Return a log as in a response with `parts`, and its reader, if it has any file."""
        daemon = self._daemons[name]
        try:
            path, files, remark = self._locate(stderr_spec(daemon) if is_stderr else daemon)
            parts, gaps = ([], []) if files is None else files.list_parts()
        except OSError as error:
            self.has_failed = True
            self._remarks.setdefault(str(error), []).append(name)
            return None
        if path and not (parts or gaps):
            files, remark = None, f"{path} does not exist"
        if remark:
            self._remarks.setdefault(remark, []).append(name)
        listing = {"schema": SCHEMA, "ok": True, "name": name, "file": path}
        if files is None:
            return None
        return {**listing, "parts": parts, "gaps": gaps}, LocalReader(files)

    def describe(self) -> list[str]:
        """Say what has become of the output that `list_parts` did not find in its own file."""
        remarks = [f"{', '.join(dict.fromkeys(x))}: {text}" for text, x in self._remarks.items()]
        return [*map(format_problem, self._errors), *remarks]

    def _locate(self, daemon: DaemonSpec) -> tuple[str, StoredFiles | None, str]:
        """Return the path and files of `daemon.log` if it has any, and a remark on them."""
        log = daemon.log
        if log is not None and log.kind == "file":
            return self._locate_file(os.path.join(self._spec.chdir or "", log.path), daemon)
        if any(x.daemon in ("", daemon.name) and "log" in x.origin.key for x in self._errors):
            return "", None, "its log is unknown because of that error"
        if is_master_output(log):
            for path in self._list_master_files():
                uid = _find_uid(lambda: resolve_master(self._spec), daemon.replace(image=None))
                backup = os.path.basename(self._spec.log_backupname or "")
                files = StoredFiles(path, partial(open_file, uid=uid), backup)
                remark = f"{IN_MEMORY} and in {path}, which is shown with all its other lines"
                return canonical_path(path), files, remark
        if log is None or log.kind == "ring":
            return "", None, f"{IN_MEMORY}; set log = PATH to keep it"
        destination = name_destination(daemon)
        return (
            "",
            None,
            f"the output went to {destination}" if destination else "the output was discarded",
        )

    def _list_master_files(self) -> Iterator[str]:
        """Yield the master's existing logs, beginning with the one that it opens last."""
        spec = self._spec
        late = (os.path.join(spec.chdir or "", x) for x in (spec.daemonize2, spec.logto2) if x)
        paths = (*late, *filter(None, (spec.daemonize, spec.logto)))
        return filter(os.path.isfile, map(locate_file, paths))

    def _locate_file(self, path: str, daemon: DaemonSpec) -> tuple[str, StoredFiles | None, str]:
        """Like `_locate`, for a log at this path."""
        if NOT_RUN in path:
            return "", None, "the log's path comes from a command, which logs does not run"
        if self._jail is None:
            path = locate_file(path)
            uid = _find_uid(lambda: resolve_daemon(daemon, self._spec), daemon)
            return canonical_path(path), StoredFiles(path, partial(open_file, uid=uid)), ""
        inner = self._jail.resolve(path)
        if host := self._jail.locate(inner):
            return host, StoredFiles(host, open_jailed_log), ""
        return "", None, f"{inner} was only in the jail's memory or temporary files"


def _load(path: str) -> tuple[MasterSpec, list[ConfigProblem]]:
    """Return a configuration and its errors, which may well be why no master is running."""
    errors = []
    try:
        # A boot, unlike a check, would replace each daemon that it cannot start with a stub.
        spec = load_config(
            [path],
            os.environ,
            runs_commands=False,
            skipped_output=NOT_RUN,
            reads_streams=False,
            is_quiet=True,
            is_check=True,
        )
    except ConfigError as error:
        errors = [_blame_command(each) for each in error.problems if each.is_error]
        # Without its jail, a path would name a file of the host.
        if error.spec is None or any(map(_concerns_jail, errors)):
            raise LowsuperError("\n".join(map(format_problem, errors))) from None
        spec = error.spec
    if spec.jail is not None and NOT_RUN in (spec.jail.root or ""):
        raise LowsuperError("the jail's root comes from a command, which logs does not run")
    return spec, errors


def _blame_command(problem: ConfigProblem) -> ConfigProblem:
    """Explain the error that `NOT_RUN` causes as the text of an included file."""
    if problem.origin.file.startswith("exec://"):
        return problem.replace(reason="logs does not run this command", advice="")
    return problem


def _concerns_jail(problem: ConfigProblem) -> bool:
    row = None if problem.daemon else options.find_row(problem.origin.key)
    return row is not None and row.target == options.JAIL


def _select(spec: MasterSpec, words: tuple[str, ...]) -> dict[str, DaemonSpec]:
    """Return the daemons that the user's words name, or raise RequestError."""
    specs = {each.name: each for each in spec.daemons}
    steps = resolve_names(words or ("*",), specs)
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return {name: specs[name] for name in stop.value}


def _find_uid(resolve: Callable[[], UserIdentity | None], daemon: DaemonSpec) -> int:
    """Return the user who may own a log besides root and us; see `logfile.c`."""
    try:
        return find_host_uid(daemon, resolve())
    except LowsuperError:
        return os.geteuid()
