"""Loads the master's configuration at startup and on each reload."""

from __future__ import annotations

import os

from lowsuper.core.errors import ConfigError, LowsuperError, UnsupportedError
from lowsuper.linux import passwd

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Protocol

    from lowsuper.control.reading import Reader
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.jail.channel import Gate
    from lowsuper.linux.loop import Loop
    from lowsuper.log.master import Log
    from lowsuper.master.access import Access

    class Teller(Protocol):
        """Adjusts the configuration for a controlling process: see `master.start`."""

        @property
        def is_machine(self) -> bool:
            """Whether the master runs under lowsuper-init."""

        def adapt(self, spec: MasterSpec) -> MasterSpec:
            """Return the configuration with the controlling process's overrides applied."""


class Files:
    """Reads the configuration relative to the directory in which the master was started."""

    _log: Log

    def __init__(self, arguments: list[str], start: str, teller: Teller | None) -> None:
        """Store the command line, the initial directory and a copy of the environment."""
        self.arguments, self.start, self._teller = arguments, start, teller
        self.environ = dict(os.environ)
        self._path: str | None = None
        self._is_jailed = False

    @property
    def has_teller(self) -> bool:
        """Whether `lowsuper run` or lowsuper-init controls this master."""
        return self._teller is not None

    def load(self) -> MasterSpec:
        """Return the initial configuration.

        Raises:
            LowsuperError: The configuration is invalid or unreadable.
        """
        users = passwd.keep_answers()
        spec = self.read(is_reload=False)
        passwd.take_answers(users)
        return self._adapt(spec)

    def follow(self, spec: MasterSpec, log: Log, path: str | None) -> None:
        """Record the active configuration and the master's log, for later reloads.

        `path`, if given, overrides the log file of every later configuration.
        """
        self._is_jailed, self._log, self._path = spec.jail is not None, log, path

    def preview(self) -> MasterSpec:
        """Return the configuration that a reload would load. For a short-lived worker.

        Raises:
            LowsuperError: The configuration is invalid or unreadable.
        """
        return self._adapt(self.read())

    def accept(self, spec: MasterSpec) -> MasterSpec:
        """Return a reloaded configuration with overrides, and apply its log settings.

        Raises:
            LowsuperError: The running master cannot switch to this configuration.
        """
        spec = self._adapt(spec)
        if (spec.jail is not None) != self._is_jailed:
            raise LowsuperError("cannot add or remove a jail during a reload; restart the master")
        path = self._path or spec.logto2 or spec.logto
        self._log.use(path and os.path.join(self.start, path), spec.log_date, spec.log_format)
        return spec

    def _adapt(self, spec: MasterSpec) -> MasterSpec:
        return spec if self._teller is None else self._teller.adapt(spec)

    def read(self, *, is_reload: bool = True) -> MasterSpec:
        """Read and validate the configuration without applying it.

        Raises:
            LowsuperError: The configuration is invalid or unreadable.
        """
        from lowsuper.config.files import load_config
        from lowsuper.core.model import fill_in
        from lowsuper.process.user import resolve, resolve_master

        try:
            here = os.open(".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        except PermissionError:
            here = -1  # the working directory became inaccessible when privileges were dropped
        try:
            if here >= 0:
                _enter_or_root(self.start)
            spec = fill_in(load_config(self.arguments, self.environ, is_reload=is_reload))
            if spec.machine is not None and not (self._teller and self._teller.is_machine):
                from lowsuper.core.model import drop_machine

                spec = drop_machine(spec)
            if spec.jail is not None and spec.jail.is_elsewhere:
                from lowsuper.check.jail import examine

                examine(spec)
                return spec
            resolve(spec)
            identity = resolve_master(spec)
            if spec.control_allow or spec.control_owner:
                from lowsuper.control.rights import resolve_rights

                resolve_rights(spec, identity)
            if spec.legions:
                from lowsuper.legion.process import find_agent_user

                find_agent_user(spec)
            return spec.replace(chdir=_try_directory(spec, self.start))
        finally:
            if here >= 0:
                os.fchdir(here)
                os.close(here)


def _enter_or_root(start: str) -> None:
    """Change to the initial directory, or to / if it is no longer accessible."""
    try:
        os.chdir(start)
    except OSError:
        os.chdir("/")


def _try_directory(spec: MasterSpec, start: str) -> str | None:
    """Change to the `chdir` directory and return its absolute path, or None if unset.

    Raises:
        ConfigError: The directory is inaccessible.
    """
    if spec.chdir is None:
        return None
    path = os.path.join(start, spec.chdir)
    try:
        os.chdir(path)
    except OSError as error:
        from lowsuper.core.values import Origin, Problem

        first = Origin(spec.files[0] if spec.files else "command line", 0, "chdir", spec.chdir)
        origin = next((each for each in spec.origins if each.key == "chdir"), first)
        reason = f"cannot change directory to {path}: {error.strerror}"
        raise ConfigError([Problem(origin, reason, advice="create the directory first")]) from None
    return path


class Reloading:
    """Reloads the configuration in a worker process, without blocking the event loop."""

    _reader: Reader | None = None  # created on first use

    def __init__(
        self,
        loop: Loop,
        log: Log,
        access: Access,
        files: Files | Gate,
        *,
        accept: Callable[[MasterSpec], None],
        take: Callable[[MasterSpec | None, bool], None],
    ) -> None:
        """Set the configuration source and the callbacks.

        Args:
            source: The loader or, inside a jail, the channel to the outer process.
            prepare: Acquires the resources of a new configuration. Raises LowsuperError or OSError
                to reject the configuration.
            on_loaded: Receives the new configuration (None on failure) and whether the request was
                `apply` rather than `reload`.
        """
        self._loop, self._log, self._access, self._files = loop, log, access, files
        self._accept, self._take = accept, take
        self._applies = False  # the pending request is `apply` rather than `reload`
        self.said: list[str] = []
        """The lines logged while the configuration was last loaded."""

    def preview(self) -> MasterSpec:
        """Return the configuration that a reload would load. For a short-lived worker.

        Raises:
            ConfigError, PlanError: The configuration is invalid.
            UnsupportedError: The master runs inside a jail.
        """
        if isinstance(self._files, Files):
            return self._files.preview()
        raise UnsupportedError("cannot read the configuration from inside the jail")

    def begin(
        self, before: MasterSpec, started: Mapping[str, DaemonSpec], *, applies: bool = False
    ) -> None:
        """Start reading the configuration, cancelling any read in progress.

        Args:
            current: The active configuration.
            started: The specification that each daemon was last started with, by name.
            applies: Apply only the differences instead of reloading everything.
        """
        self._applies = applies
        self._access.tell_loading()
        if isinstance(self._files, Files):
            if self._reader is None:
                from lowsuper.control.reading import Reader

                self._reader = Reader(self._loop, self._files.read, self._on_read)
            self._reader.begin(before, started)
        elif applies:
            from lowsuper.jail.handover import take_daemons

            self._on_read(take_daemons(self._files, before, self._log.put), [])
        else:
            self._files.tell("reload")  # the outer process replaces the whole jail
            self._take(None, False)

    def cancel(self) -> None:
        """Cancel a pending reload because the master is stopping."""
        if self._reader is not None:
            self._reader.close()
        if self._access.answers is not None:
            self._access.answers.loaded(None, None, ["the master is stopping"])

    def _on_read(self, spec: MasterSpec | None, lines: list[str]) -> None:
        """Log the reader's messages and deliver its result. `spec` is None on failure."""
        self._log.tap = self.said = []
        for line in lines:
            self._log.put(line)
        try:
            spec = spec and self._judge(spec)
        except (LowsuperError, OSError) as error:
            from lowsuper.config.wording import explain

            spec = None
            for line in explain(error):
                self._log.put(line)
        if spec is None:
            self._log.put("invalid configuration; keeping the current one")
        self._log.tap = None
        if spec is None and self._access.answers is not None:
            self._access.answers.loaded(None, None, self.said)
        self._take(spec, self._applies)

    def _judge(self, spec: MasterSpec) -> MasterSpec:
        """Apply overrides to a new configuration and acquire its resources."""
        if isinstance(self._files, Files):
            spec = self._files.accept(spec)
        self._accept(spec)
        return spec
