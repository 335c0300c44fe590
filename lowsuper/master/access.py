"""The master's external interfaces.

These are the master FIFO, the control socket, the namespace socket, pidfiles, watched files and
notifications to the service manager. With a jail, they belong to the process outside the jail.
"""

from __future__ import annotations

import os

from lowsuper.core.errors import KernelError
from lowsuper.core.events import (
    FifoByte,
    HookTouched,
    PidfileTouched,
    ReloadTouched,
    Touched,
)
from lowsuper.process.user import resolve_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Protocol

    from lowsuper.control import server
    from lowsuper.control.fifo import MasterFifo
    from lowsuper.control.instance import Claim
    from lowsuper.control.rights import Rights
    from lowsuper.control.server import Server
    from lowsuper.core.changes import Changes
    from lowsuper.core.events import DaemonEvent, MasterEvent
    from lowsuper.core.handover import SavedAccess
    from lowsuper.core.model import MasterSpec
    from lowsuper.jail.setns import Share
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.listener import Entrance
    from lowsuper.log.master import Log
    from lowsuper.master.runtime import Runtime
    from lowsuper.notify.send import Parent
    from lowsuper.process.plan import Identity

    class Answers(server.Answers, Protocol):
        """A handler of control requests that is also notified of reloads."""

        def loading(self) -> None:
            """Record that a configuration reload has started."""

        def loaded(self, spec: MasterSpec | None, differ: Changes | None, lines: list[str]) -> None:
            """Report a reload's changes and log lines. `spec` is None if the reload failed."""

    class Master(Protocol):
        """The process that owns the interfaces: a master or a jail supervisor."""

        @property
        def spec(self) -> MasterSpec:
            """The current configuration."""

        def post_master(self, event: MasterEvent) -> None:
            """Queue an event for the master state machine."""

        def make_answers(self) -> Answers:
            """Create the request handler. Called once, when the first client connects."""


class Access:
    """Owns the master's FIFO, sockets, pidfiles and service manager connection."""

    # Created on first use.
    answers: Answers | None = None
    _fifo: MasterFifo | None = None
    _share: Share | None = None
    _server: Server | None = None
    _rights: Rights | None = None
    _entrance: Entrance | None = None
    _parent: Parent | None = None
    _control_path: str | None = None  # a reload does not move the socket
    _is_open = _removes_fifo = False

    def __init__(
        self,
        runtime: Runtime,
        log: Log,
        master: Master,
        claim: Claim | None,
        spec: MasterSpec,
        *,
        find_jail: Callable[[], int] | None = None,
    ) -> None:
        """Connect to the service manager if NOTIFY_SOCKET is set.

        Args:
            instance_lock: Released by `close`. None inside a jail, where clients connect through
                the outer process.
            find_jail: Given only in the process outside a jail. Returns the PID of a process in the
                jail, or 0 while there is none.
        """
        self._find_jail = find_jail
        self._runtime, self._log, self._master, self._claim = runtime, log, master, claim
        self._pidfiles: set[str] = set()
        if claim is not None and "NOTIFY_SOCKET" in os.environ:
            from lowsuper.notify.send import open_parent

            background = bool(spec.daemonize or spec.daemonize2)
            self._parent = open_parent(os.environ, runtime.loop, log.put, in_background=background)

    def begin(self, spec: MasterSpec) -> None:
        """Open the master FIFO and the namespace socket of the initial configuration.

        Raises:
            KernelError: The FIFO or the socket cannot be opened.
        """
        self._use_fifo(spec)
        self._share_namespaces(spec)

    def use(self, spec: MasterSpec) -> None:
        """Apply a new configuration, logging any interface that cannot be opened."""
        self._rights = None
        for adopt in (self._use_fifo, self._share_namespaces):
            try:
                adopt(spec)
            except KernelError as error:
                self._log.put(str(error))

    def _use_fifo(self, spec: MasterSpec) -> None:
        self._removes_fifo = spec.vacuum
        if spec.master_fifo or self._fifo is not None:
            self._make_fifo().use(spec.master_fifo)

    def _make_fifo(self) -> MasterFifo:
        """Return the master FIFO, creating the object on first use."""
        if self._fifo is None:
            from lowsuper.control.fifo import MasterFifo

            self._fifo = MasterFifo(
                self._runtime.loop,
                lambda byte: self._master.post_master(FifoByte(byte)),
                self._log.put,
            )
        return self._fifo

    def select_fifo(self, slot: int) -> None:
        """Switch to the master FIFO in the given slot."""
        if self._fifo is not None:
            self._fifo.choose(slot)

    def _share_namespaces(self, spec: MasterSpec) -> None:
        """Open, update or close the socket configured by `setns-socket`."""
        if spec.setns_socket is None and self._share is None:
            return
        from lowsuper.jail.setns import share

        before, self._share = self._share, None
        runtime = self._runtime
        self._share = share(
            before,
            spec,
            loop=runtime.loop,
            watcher=runtime.watcher,
            find=self._find_jail or os.getpid,
            say=self._log.put,
        )

    # Re-exec: see `master.reexec`.

    def hand_over(self, *, at_once: bool) -> SavedAccess | None:
        """Return the re-exec state, or None if a client is busy and the caller must retry."""
        clients = [] if self._server is None else self._server.hand_over(at_once=at_once)
        if clients is None:
            return None
        saved: SavedAccess = {
            "pidfiles": [*self._pidfiles],
            "fifo": None if self._fifo is None else self._fifo.hand_over(),
            "clients": clients,
        }
        if self._entrance is not None:
            saved["control_socket"] = self._control_path
        return saved

    def prepare_exec(self) -> None:
        """Disconnect the clients that the next program cannot serve."""
        if self._server is not None:
            self._server.prepare_exec()

    def resume(self, known: SavedAccess) -> None:
        """Take over the pidfiles, the FIFO and the control socket. Call `configure` next."""
        self._pidfiles = {*known["pidfiles"]}
        if known["fifo"] is not None:
            self._make_fifo().resume(*known["fifo"])
        if "control_socket" in known:
            self._listen(self._master.spec.replace(control_socket=known["control_socket"]))

    def write_pidfiles(self, paths: Iterable[str | None]) -> None:
        """Write this process's PID to each path, skipping None."""
        wanted = [path for path in paths if path is not None]
        if wanted:
            from lowsuper.pidfile.file import write_own

            self._pidfiles |= write_own(wanted, self._log.put)

    # The control socket.

    def open_control_socket(self) -> None:
        """Open the control socket once. This is deferred so that daemons start sooner."""
        if not self._is_open:
            self._listen(self._master.spec)

    def _listen(self, spec: MasterSpec) -> None:
        if self._claim is None:
            return
        self._is_open, self._control_path = True, spec.control_socket
        from lowsuper.control.socket import open_control_socket

        self._entrance = open_control_socket(
            spec,
            self._claim,
            self._runtime.loop,
            self._runtime.watcher,
            say=self._log.put,
            server=self.serve,
            identity=self._find_identity(),
        )

    @property
    def has_control_socket(self) -> bool:
        """Whether the control socket is open."""
        return self._entrance is not None

    def serve(self) -> Server:
        """Return the control server, creating it on first use."""
        if self._server is None:
            from lowsuper.control.server import Server

            self.answers = self._master.make_answers()
            self._server = Server(self._runtime.loop, self.answers, self._find_rights)
        return self._server

    def _find_rights(self) -> Rights:
        """Return the cached access rules of the control socket."""
        if self._rights is None:
            from lowsuper.control.rights import resolve_rights

            self._rights = resolve_rights(self._master.spec, self._find_identity())
        return self._rights

    def _find_identity(self) -> Identity | None:
        """Return the user that this process switches to. A jail supervisor never switches."""
        return None if self._find_jail is not None else resolve_master(self._master.spec)

    # Status notifications and shutdown.

    def tell_loading(self) -> None:
        """Notify the service manager and waiting clients that a reload has started."""
        if self._parent is not None:
            self._parent.follow("reloading", lambda: "reading the configuration")
        if self.answers is not None:
            self.answers.loading()

    def tell(self, phase: str, words: str = "") -> None:
        """Send the master's phase and daemon count to the service manager."""
        if self._parent is not None:
            count = len(self._master.spec.daemons)
            text = f"{phase}: {count} daemon{'' if count == 1 else 's'}{words}"
            self._parent.follow(phase, lambda: text)

    def withdraw(self) -> None:
        """Close the master FIFO and the namespace socket, and remove the pidfiles."""
        if self._fifo is not None:
            self._runtime.attempt(self._close_fifo)
        if self._share is not None:
            self._runtime.attempt(self._share.close)
        if self._pidfiles:
            from lowsuper.pidfile.file import remove_own

            self._runtime.attempt(lambda: remove_own(self._pidfiles, self._log.put))

    def _close_fifo(self) -> None:
        assert self._fifo is not None
        self._fifo.close(remove=self._removes_fifo)

    def close(self, code: int) -> None:
        """Close the control socket, release the instance lock and disconnect the clients.

        In this order, a client can start a new master as soon as it is disconnected. The exit code
        is sent to the service manager.
        """
        for held in (self._entrance, self._claim, self._server):
            if held is not None:
                self._runtime.attempt(held.close)
        if self._parent is not None:
            parent = self._parent
            self._runtime.attempt(lambda: parent.close(code))


def watch_files(
    watcher: Watcher,
    spec: MasterSpec,
    post: Callable[[MasterEvent], None],
    post_daemon: Callable[[str, DaemonEvent], None],
    locate: Callable[[str], str] = os.path.abspath,
) -> list[str]:
    """Replace all file watches with those of a configuration; return any error messages.

    A file change posts an event to the master or a daemon. `locate` makes a path absolute.
    """

    def tell_daemon(name: str, event: DaemonEvent) -> Callable[[], None]:
        return lambda: post_daemon(name, event)

    def tell_master(event: MasterEvent) -> Callable[[], None]:
        return lambda: post(event)

    files = (path for each in spec.daemons for path in each.touch)
    touched: list[tuple[str, MasterEvent]] = [
        *((path, Touched(path)) for path in dict.fromkeys(files)),
        *((path, ReloadTouched(path)) for path in spec.touch_reload),
        *((hook.path, HookTouched(hook)) for hook in spec.hooks if hook.path),
        *((path, FifoByte("L")) for path in spec.touch_logrotate),
        *((path, FifoByte("l")) for path in spec.touch_logreopen),
    ]
    watched = [(locate(path), tell_master(event)) for path, event in touched]
    pidfiles = [
        (locate(daemon.pidfile), tell_daemon(daemon.name, PidfileTouched()))
        for daemon in spec.daemons
        if daemon.pidfile is not None
    ]
    return watcher.replace(watched, pidfiles)
