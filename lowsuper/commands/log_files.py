"""Find the daemons' log files in a configuration, for `logs` without a master.

Reading the configuration runs none of its commands, and leaves standard input alone.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from glob import glob

from lowsuper.check.file_tree import UNKNOWN, FileTree
from lowsuper.client.discovery import INSTANCE_VARIABLE
from lowsuper.commands.log_history import LocalReader
from lowsuper.config.read.files import load_config
from lowsuper.control.discovery import SOCKET_VARIABLE, find_project_file
from lowsuper.control.protocol import SCHEMA, RequestError, resolve_names
from lowsuper.core.base.errors import LowsuperError
from lowsuper.linux.paths.safepath import canonical_path, locate_file
from lowsuper.log.route import is_master_output
from lowsuper.log.stored import StoredFiles, open_regular
from lowsuper.log.streams import stderr_spec
from lowsuper.log.tail import name_destination, open_file
from lowsuper.process.user import find_host_uid, resolve_daemon, resolve_master
lazy from lowsuper.check.jail_tree import build_jail_tree
lazy from lowsuper.client.daemon import Fields
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.core.spec.jail import JailSpec
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.log.search import Reader
lazy from lowsuper.process.plan import UserIdentity

SYSTEM_FILES = "/etc/lowsuper/{}.ini"  # those of the systemd unit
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
        self._spec = load_config(
            [path], os.environ, runs_commands=False, reads_streams=False, is_quiet=True
        )
        self._daemons = _select(self._spec, words)
        jail = self._spec.jail
        self._jail = jail if jail is not None and jail.has_separate_root else None
        self._tree = None if self._jail is None else _model_jail(self._spec, self._jail)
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
        return [f"{', '.join(dict.fromkeys(x))}: {text}" for text, x in self._remarks.items()]

    def _locate(self, daemon: DaemonSpec) -> tuple[str, StoredFiles | None, str]:
        """Return the path and files of `daemon.log` if it has any, and a remark on them."""
        log = daemon.log
        if log is not None and log.kind == "file":
            if self._tree is not None:
                return self._locate_in_jail(self._tree, log.path)
            path = locate_file(os.path.join(self._spec.chdir or "", log.path))
            uid = _find_uid(lambda: resolve_daemon(daemon, self._spec), daemon)
            return canonical_path(path), StoredFiles(path, partial(open_file, uid=uid)), ""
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

    def _locate_in_jail(self, tree: FileTree, path: str) -> tuple[str, StoredFiles | None, str]:
        """Like `_locate`. The result has no link, and none that appears later is followed."""
        inner = tree.resolve(os.path.normpath(os.path.join("/", self._spec.chdir or "", path)))
        mount_point, source = tree.find_mount(inner)
        is_overlay = self._jail is not None and self._jail.overlay and mount_point == "/"
        if is_overlay or not (source.host and source.has_files):
            return "", None, f"{inner} was only in the jail's memory or temporary files"
        host = tree.locate(inner)
        return host, StoredFiles(host, open_regular), ""


def _select(spec: MasterSpec, words: tuple[str, ...]) -> dict[str, DaemonSpec]:
    specs = {each.name: each for each in spec.daemons}
    steps = resolve_names(words or ("*",), specs)
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return {name: specs[name] for name in stop.value}
    except RequestError as error:
        raise LowsuperError(error.message) from None


def _model_jail(spec: MasterSpec, jail: JailSpec) -> FileTree:
    host = FileTree()
    tree, _ = build_jail_tree(spec, host)
    if tree is None:  # as with an image, of which only the mounted directories last
        tree = host.copy()
        tree.mount("/", UNKNOWN)
        for bind in jail.keeps:
            with suppress(OSError):
                tree.mount(bind.target, host.find(bind.source), host)
    return tree


def _find_uid(resolve: Callable[[], UserIdentity | None], daemon: DaemonSpec) -> int:
    """Return the user who may own a log besides root and us; see `logfile.c`."""
    try:
        return find_host_uid(daemon, resolve())
    except LowsuperError:
        return os.geteuid()
