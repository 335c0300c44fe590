"""The process outside a jail, which performs the actions of the jail's state machine.

This process must be single-threaded to fork into a PID namespace. Its child sets up the jail and
runs the master inside it. `jail.channel` describes the messages between the two.
"""

from __future__ import annotations

import os
from contextlib import suppress
from errno import ECONNRESET, EPIPE
from functools import partial

from lowsuper.check import jail as jail_check
from lowsuper.control.disabled_record import find_record
from lowsuper.core.base.errors import EXIT_FAILED, KernelError
from lowsuper.core.base.signals import SIGKILL
from lowsuper.core.base.units import SECOND, Ns
from lowsuper.core.events import (
    AnnounceReady,
    Boot,
    ConfigRejected,
    ConfigReloaded,
    ConfigRestored,
    ExitMaster,
    FifoCommand,
    HookFinished,
    KillHook,
    LoadConfig,
    ReloadFileTouched,
    ReopenLogs,
    RestoreConfig,
    RunHook,
    SelectFifo,
    SmartFateChanged,
    WritePidfiles,
)
from lowsuper.core.master.states import LEAVE
from lowsuper.core.spec import hook as hook_actions
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.values import EnvChange
from lowsuper.jail import cgroups, ids, lifecycle, resolver, setns
from lowsuper.jail.channel import InnerChannel, receive, send
from lowsuper.jail.inside import run_jail
from lowsuper.jail.process import JailProcess
from lowsuper.jail.root import CreatedMountPoint, locate_sources
from lowsuper.linux import pidfd
from lowsuper.linux.loop import READ, format_traceback
from lowsuper.linux.safepath import absolute_path
from lowsuper.master.config_loader import ConfigReloader
from lowsuper.master.disabled import UNDER_RUN, NoRecordError, RecordMover
from lowsuper.master.interfaces import MasterInterfaces
from lowsuper.master.jail.output import JailOutput
from lowsuper.master.runtime import ProcessRuntime, finish_startup, watch_for_power_off
from lowsuper.master.signals import STOP_SIGNALS
from lowsuper.process import exposure
from lowsuper.process.killdomain import (
    enter_master_cgroup,
    instance_id,
    leave_master_cgroup,
    update_master_cgroup,
)
from lowsuper.process.plan import change_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Never

    from lowsuper.control.disabled_record import DisabledRecord
    from lowsuper.control.instance_lock import InstanceLock
    from lowsuper.core.saved_state import SavedEnvironment
    from lowsuper.core.spec.hook import Hook, HookAction
    from lowsuper.core.spec.jail import JailSpec
    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.core.spec.values import ConfigProblem
    from lowsuper.image.overlays import OverlayManager
    from lowsuper.jail.chroot import NamespaceFd
    from lowsuper.jail.control import OuterRequestHandler
    from lowsuper.jail.inside import MasterRunner
    from lowsuper.jail.lifecycle import Action, Event
    from lowsuper.linux.primitives import _socket
    from lowsuper.log.master import MasterLog
    from lowsuper.master.config_loader import ConfigLoader
    from lowsuper.master.jail.network import JailNetwork

TIMER, CLEANUP_TIMER, PROCEED_TIMER = "jail", "rest", "go"
MAX_OFFERS = 8  # configurations of concurrent `apply` requests
MAX_STOPPED = 100_000  # limits what a compromised jail can make this process store
CLEANUP_TIMEOUT = 2 * SECOND  # for the remaining processes of a dead master to exit


class JailSupervisor:
    """Creates and monitors a jail, and forwards requests to the master inside it."""

    # Created on first use.
    _jail_process: JailProcess | None = None
    # the master has exited, but other processes remain
    _pending_exit: tuple[JailProcess, lifecycle.JailExited] | None = None
    _joiner: setns.NamespaceClient | None = None
    _previous: tuple[MasterSpec, SavedEnvironment]  # before the reload that may still fail
    _proven: MasterSpec | None = None  # before the `apply` that has not reached every daemon
    _overlays: OverlayManager | None = None
    _jail_network: JailNetwork | None = None
    _cgroups: cgroups.OuterCgroups | None = None
    _handler: OuterRequestHandler | None = None
    relay: Callable[[list[str]], None] | None = None  # forwards messages to `lowsuper run`
    _fate = LEAVE  # of the smart daemons in a shutdown
    _reload_failed = False  # the next jail that comes up must raise an alert

    def __init__(
        self,
        spec: MasterSpec,
        log: MasterLog,
        loader: ConfigLoader,
        on_started: Callable[[], None],
        supervise: MasterRunner,
        *,
        instance_lock: InstanceLock,
    ) -> None:
        """Set up the event loop, external interfaces and cgroup of the outer process.

        Args:
            on_started: Called once, after all daemons have been started.
            supervise: Runs the master inside the jail.

        Raises:
            KernelError: A required kernel feature or resource is unavailable.
        """
        self._spec, self._log, self._instance_lock, self.preview = (
            spec,
            log,
            instance_lock,
            loader.preview,
        )
        self._on_started, self._supervise = on_started, supervise
        self._state = lifecycle.JailState()
        self._queue: list[Event] = []
        self._exit_code: int | None = None
        self._offers: list[tuple[str, MasterSpec]] = []  # sent for `apply`, and not confirmed yet
        self._last_offer = 0
        self._stopped: set[str] = set()  # daemons that an operator has stopped
        self._started: set[str] = set()  # manual daemons that are active
        self.sources: dict[str, str] = {}  # of the current jail; see `locate_sources`
        self._attempted: set[HookAction] = set()  # the hooks of earlier jails
        self._runtime = ProcessRuntime(log, instance_lock, self.post_master, log.put_event)
        self._loop = self._runtime.loop
        self._output = JailOutput(self._runtime)
        log.on_redirect = lambda: self._runtime.watch_log(self._send_log_fd)
        log.on_redirect()
        self._directory = self._runtime.exec_context.directory
        self._directory.set_start(loader.start_directory)
        self._interfaces = MasterInterfaces(self._runtime, self, find_jail=self._find_jail)
        self._is_loading = False
        self._loader, self._record_mover = loader, RecordMover(self._find_record)
        self.disabled: tuple[str, ...] = ()  # outlasts damage to the record
        self._reloader = ConfigReloader(
            self._runtime,
            self._interfaces,
            loader,
            validate=self._validate_reload,
            prepare=self._prepare_reload,
            on_loaded=self._on_config_loaded,
        )
        self._configure(spec)
        self._interfaces.open(spec)
        self._cgroup = enter_master_cgroup(spec)
        if not loader.has_controller:
            watch_for_power_off(self._runtime, lambda: self._spec.daemons, self._post_fate)

    def _post_fate(self, event: SmartFateChanged) -> bool:
        """Tell the jailed master what to do with smart daemons; return whether it was told."""
        self._fate = event.fate
        if self.is_open and self._state.goal != lifecycle.RELOAD:
            with suppress(OSError):
                self.send(["fate", event.fate, event.reason])
                return True
        return False

    def run(self) -> int:
        """Supervise the jail until its final exit, and return the exit code."""
        self._queue.append(Boot())
        self._process_events()
        self._interfaces.open_control_socket()
        self._log.flush()
        while self._exit_code is None:
            self._runtime.attempt(self._collect_overlays)
            self._runtime.run_iteration(self._process_events)
            self._runtime.attempt(self._runtime.release_finished)
            self._log.flush()
        code = self._exit_code or (EXIT_FAILED if self._runtime.failures else 0)
        self._close(code)
        return code

    def _collect_overlays(self) -> None:
        """Delete the overlays of earlier jails. At exit, `_close` does that without a worker."""
        if self._overlays is not None:
            self._overlays.collect(lambda overlay: overlay.is_current)

    def _close(self, code: int) -> None:
        self._runtime.attempt(self._output.close)
        self._interfaces.remove_files()
        if self._overlays is not None:
            self._runtime.attempt(self._overlays.close)
        if self._cgroups is not None:
            self._runtime.attempt(self._cgroups.close)
        cgroup = self._cgroup
        if cgroup is not None:
            self._runtime.attempt(lambda: leave_master_cgroup(cgroup, self._log.put))
        self._interfaces.close(code)
        self._runtime.close()

    # Events.

    def _process_events(self) -> None:
        if self._pending_exit is not None and _is_childless():
            self._clean_up_jail()
        while self._queue:
            event = self._queue.pop(0)
            now = self._loop.now()
            if isinstance(event, ConfigReloaded | ConfigRejected):
                self._is_loading = False
            last_setup = self.last_setup
            self._state, actions = lifecycle.step(self._mark_repeated(), self._state, event, now)
            if self.last_setup != last_setup:
                self._on_setup_finished()
            for action in actions:
                try:
                    self._perform(action)
                except Exception as error:  # keep supervising the jail
                    self._on_action_error(action, error)
        if self._handler is not None:
            self._handler.wake_waiters()
        self._notify_status()

    def _notify_status(self) -> None:
        if self._state.goal == lifecycle.STOP:
            self._interfaces.notify_status("stopping", " in a jail")
        elif self._state.ready and self._state.goal == lifecycle.RUN:
            self._interfaces.notify_status("ready", " in a jail")
        elif self._interfaces.summary:
            self._interfaces.notify_status(self.phase)

    def _mark_repeated(self) -> MasterSpec:
        """Return the configuration, marking the hooks that an earlier jail may have run."""
        hooks = self._spec.hooks
        marked = (each.replace(is_repeated=each.action in self._attempted) for each in hooks)
        return self._spec.replace(hooks=tuple(marked))

    def _on_setup_finished(self) -> None:
        """Record an attempt to create the jail, whether or not it has succeeded."""
        self._attempted.update(each.action for each in self._spec.hooks)
        if not self.last_setup[1]:
            self._reload_failed = False
            self._stopped &= {each.name for each in self._spec.daemons}
            self._started &= {*index_of(self._spec).manual_services}
        if self._handler is not None:
            self._handler.wake_waiters()  # the next attempt may finish in this iteration too

    def _on_action_error(self, action: Action, error: Exception) -> None:
        """Log an action's unexpected error, then retry the action or post its failure event."""
        action_name = type(action).__name__
        self._log.put(f"internal error in {action_name}; continuing: {format_traceback(error)}")
        match action:
            case lifecycle.CreateJail():
                self._fail_start(str(error))
            case lifecycle.StartJailedMaster():
                self._loop.set_timer(
                    PROCEED_TIMER, Ns(self._loop.now() + SECOND), self._send_proceed
                )
            case RunHook():
                self._queue.append(HookFinished(-1, str(error)))
            case lifecycle.CreateNetwork():
                self._queue.append(lifecycle.NetworkCreated(str(error)))
            case lifecycle.RemoveNetwork():
                self._queue.append(lifecycle.NetworkRemoved(str(error)))
            case LoadConfig():
                self._queue.append(ConfigRejected())
            case _:
                return

    def _on_packets(self) -> None:
        """Read pending messages from the jail. Its exit is detected by pidfd, not by EOF."""
        jail_process = self._jail_process
        while jail_process is not None:
            try:
                fields, fds = receive(jail_process.channel)
            except BlockingIOError:
                return
            except ConnectionResetError:
                continue
            if not fields:
                self._loop.unwatch(jail_process.channel.fileno())
                return
            jail_process.lock_fds += fds
            self._handle_message(jail_process, fields)

    def _handle_message(  # noqa: C901, PLR0912  # one case per message
        self, jail_process: JailProcess, fields: list[str]
    ) -> None:
        match fields:
            case ["place", path, device, inode, kind]:
                jail_process.mount_points.append(
                    CreatedMountPoint(path, int(device), int(inode), kind == "directory")
                )
            case ["hold"]:
                pass  # the caller has stored the attached descriptor
            case ["resolver"] if not jail_process.is_entered:
                jail_process.resolver = resolver.ResolverFile(
                    self._loop,
                    lambda: resolver.resolv_conf(jail_process.jail),
                    jail_process.lock_fds[-1],
                    self._log.put,
                    self._on_resolver_change,
                )
            case ["entered"]:
                jail_process.is_entered = True
                self._queue.append(lifecycle.JailEntered())
            case ["accepted"]:
                self._queue.append(lifecycle.JailAccepted())
            case ["stopped" | "started" as message, name, flag]:
                names = self._stopped if message == "stopped" else self._started
                if flag == "0":
                    names.discard(name)
                elif len(names) < MAX_STOPPED:
                    names.add(name)
            case ["summary", text]:
                self._interfaces.summary = text
            case ["ready"]:
                self._interfaces.summary = ""  # a current one follows
                self._queue.append(lifecycle.JailReady())
            case ["reloadable", flag]:
                self._queue.append(lifecycle.JailReloadable(flag == "1"))
            case ["reload"]:
                self._queue.append(lifecycle.JailReloadRequested())
            case ["applied", number]:  # a restarted jail must use the applied configuration too
                if (offered := dict(self._offers).get(number)) is not None:
                    self._proven, self._spec = self._proven or self._spec, offered
            case ["deployed"]:
                self._proven = None
            case ["failed", code, text]:
                jail_process.failure, jail_process.code = text, int(code)
            case ["finished", code]:
                jail_process.code = int(code)
                self._queue.append(
                    lifecycle.JailExiting(int(code), jail_process.is_shared, jail_process.failure)
                )
                if jail_process.resolver is not None:
                    jail_process.resolver.prepare_close()
            case ["front", "stopping"] if self._state.goal == lifecycle.RELOAD:
                pass  # the jail will be recreated, so the front process must still stop it later
            case ["front", *rest] if self.relay is not None:
                self.relay(rest)
            case _:
                raise AssertionError(f"unexpected message from the jail: {fields[0]}")

    def _on_jail_exit(self) -> None:
        jail_process = self._jail_process
        if jail_process is None or pidfd.peek_status(jail_process.pidfd) is None:
            return
        self._on_packets()
        self._jail_process = None
        self._loop.cancel_timer(PROCEED_TIMER)
        self._runtime.children.forget(jail_process.pid)
        self._loop.unwatch(jail_process.pidfd)
        self._loop.unwatch(jail_process.channel.fileno())
        exit_event = jail_process.reap()
        self._pending_exit = jail_process, exit_event
        if "pid" in jail_process.jail.namespaces or exit_event.code is not None or _is_childless():
            self._clean_up_jail()
        else:
            # Without a PID namespace, the master's shims and guard kill the remaining processes.
            # They are now our children, so wait for them. The wait needs a timeout because smart
            # daemons may also be our children, and they keep running.
            at = Ns(self._loop.now() + CLEANUP_TIMEOUT)
            self._loop.set_timer(CLEANUP_TIMER, at, self._clean_up_jail)

    def _clean_up_jail(self) -> None:
        """Report the jail's exit and release its resources."""
        assert self._pending_exit is not None
        jail_process, exit_event = self._pending_exit
        self._pending_exit = None
        self._loop.cancel_timer(CLEANUP_TIMER)
        self._output.flush_exited()
        self._post_exit(exit_event)
        for problem in jail_process.clear():
            self._log.put(problem)

    def _post_exit(self, exit_event: lifecycle.JailExited) -> None:
        """Queue the jail's exit event, and undo the environment changes made by hooks."""
        if self._proven is not None and self._state.goal == lifecycle.RUN:
            self._log.put("apply had not reached every daemon; using the previous configuration")
            self._spec, self._proven = self._proven, None
        self._runtime.exec_context.restore(self._spec.env)
        self._queue.append(exit_event)
        if self._state.goal == lifecycle.RUN:
            self._interfaces.summary = "the jail has exited"
        if self._cgroups is not None:
            self._runtime.attempt(self._cgroups.release)
        if self._overlays is not None:
            self._overlays.retire("")

    # Actions.

    def _perform(self, action: Action) -> None:  # noqa: C901, PLR0912  # one case per action
        match action:
            case lifecycle.LogLine(text=text, priority=priority):
                self._log.put(text, priority)
            case lifecycle.CreateJail():
                self._start_jail()
            case lifecycle.StartJailedMaster():
                self._send_proceed()
            case lifecycle.SignalJail(signal=signal):
                self._signal(signal)
            case lifecycle.KillJail() if self._joiner is not None:
                self._joiner.close()
                self._joiner = None
                self._post_exit(lifecycle.JailExited(0, 0))
            case lifecycle.KillJail():
                self._signal(SIGKILL)
            case lifecycle.SetJailTimer(at=None):
                self._loop.cancel_timer(TIMER)
            case lifecycle.SetJailTimer(at=at) if at is not None:
                self._loop.set_timer(
                    TIMER, at, lambda: self._queue.append(lifecycle.JailTimerExpired())
                )
            case RunHook(hook=hook):
                self._run_hook(hook)
            case KillHook():
                self._runtime.hooks.kill()
            case lifecycle.CreateNetwork():
                self._create_network()
            case lifecycle.AbortNetworkSetup():
                self._network.abort()
            case lifecycle.RemoveNetwork():
                self._network.remove(
                    lambda problem: self._queue.append(lifecycle.NetworkRemoved(problem))
                )
            case LoadConfig():
                self._load_config()
            case RestoreConfig():
                self._restore_config()
            case AnnounceReady():
                self._announce_ready()
            case WritePidfiles():
                spec = self._spec
                self._interfaces.write_pidfiles((spec.pidfile, spec.pidfile2, spec.safe_pidfile))
            case ReopenLogs(rotate=rotate):
                self._log.reopen(rotate)
                self._send_log_fd()
            case SelectFifo(slot=slot):
                self._interfaces.select_fifo(slot)
            case lifecycle.StopWatching():
                self._runtime.stop_watching()
            case ExitMaster(code=code):
                self._exit_code = code
            case _:
                raise AssertionError(action)

    def _announce_ready(self) -> None:
        finish_startup()
        self._log.flush()
        self._on_started()

    def _start_jail(self) -> None:
        """Create the jail, first waiting for any namespaces that it joins."""
        jail_spec = self._spec.jail
        assert jail_spec is not None, "a reload cannot remove the jail"
        exposure.guard(self._spec)  # the new process keeps this until it has entered the jail
        if jail_spec.joins is None:
            self._fork_jail(jail_spec, [])
            return

        def on_joined(joined: list[NamespaceFd]) -> None:
            self._joiner = None
            self._fork_jail(jail_spec, joined)

        self._joiner = setns.NamespaceClient(
            self._loop,
            jail_spec,
            on_received=on_joined,
            on_error=self._fail_start,
            log_line=self._log.put,
        )

    def _fail_start(self, failure: str) -> None:
        """Report that the jail could not be created."""
        self._joiner = None
        self._post_exit(
            lifecycle.JailExited(
                EXIT_FAILED << 8, EXIT_FAILED, f"cannot create the jail: {failure}"
            )
        )

    def _fork_jail(self, jail_spec: JailSpec, joined: list[NamespaceFd]) -> None:
        outer_pid = os.getpid()
        ids_fd = -1
        opened = [each.fd for each in joined]
        stored = () if self.relay else self.find_disabled_record().load(self._log.put)
        self.disabled = tuple(sorted({*self.disabled, *stored}))

        def run_master(channel: _socket.socket, outer_pidfd: int) -> Never:
            for pipe in pipes:
                os.dup2(pipe.fd, pipe.target)
            if jail_spec.image is not None:
                os.environ.clear()
            self._runtime.exec_context.export_hook_variables()
            inner = InnerChannel(channel, self._instance_lock.name, outer_pid)
            inner.cgroup_fd, inner.disabled = cgroup_fd, self.disabled
            inner.stopped = tuple(x.name for x in self._spec.daemons if x.name in self._stopped)
            manual = index_of(self._spec).manual_services
            inner.started = tuple(name for name in manual if name in self._started)
            inner.reload_failed = self._reload_failed
            run_jail(
                self._mark_repeated().replace(jail=jail_spec),
                inner,
                outer_pidfd,
                self._supervise,
                joined,
            )

        try:
            self.sources = locate_sources(jail_spec)
            if self._overlays is not None and jail_spec.image and jail_spec.root:
                scratch = self._overlays.create_scratch("", jail_spec.root)
                jail_spec = jail_spec.replace(scratch=scratch)
            if jail_spec.users is not None:
                jail_spec, users, ids_fd = ids.prepare(jail_spec, self._instance_lock.name)
                self._log.inform(ids.describe_ids(jail_spec))
                joined = [*joined, users]
                opened.append(users.fd)
            cgroup_fd = self._create_cgroup(jail_spec)
            pipes = self._output.connect(jail_spec, (1, 2), opened)
            self._log.flush()  # otherwise the child would write the buffered lines again
            self._jail_process = jail_process = JailProcess(jail_spec, joined, run_master)
        except OSError as error:
            self._fail_start(str(error))
        else:
            if ids_fd >= 0:
                jail_process.lock_fds.append(ids_fd)
                ids_fd = -1
            self._runtime.children.watch(jail_process.pid, self._on_jail_exit)
            self._loop.watch(jail_process.pidfd, READ, self._on_jail_exit)
            self._loop.watch(jail_process.channel.fileno(), READ, self._on_packets)
        finally:
            for fd in [*opened, ids_fd] if ids_fd >= 0 else opened:
                os.close(fd)

    def _create_cgroup(self, jail_spec: JailSpec) -> int | None:
        """Return the value of `InnerChannel.cgroup_fd` for a new jail."""
        if jail_spec.has_cgroups or not any(each.cgroup for each in self._spec.daemons):
            return None
        if self._cgroups is None:
            self._cgroups = cgroups.OuterCgroups(self._runtime)
        self._cgroups.create(self._spec, jail_spec.users[0] if jail_spec.users else os.geteuid())
        return self._cgroups.mount_fd

    def _send_proceed(self) -> None:
        self._log.flush()  # our log lines must precede those of the jailed master
        try:
            self.send(["go"])
            self.send(["fate", self._fate, ""])
        except OSError as error:
            if error.errno not in (EPIPE, ECONNRESET):
                raise
            return  # Race: the jail has exited; its pidfd reports that next.

    def _explain_stop(self) -> None:
        with suppress(OSError):
            if self._state.goal == lifecycle.RELOAD:
                self.send(["fate", LEAVE, ""])
            self.send(["reason", self._state.reason])

    def _signal(self, signal: int) -> None:
        self._log.flush()  # our log lines must precede those of the jailed master
        if signal in STOP_SIGNALS:
            self._explain_stop()
        if self._jail_process is not None:
            pidfd.send_signal(self._jail_process.pidfd, signal)

    def _send_log_fd(self) -> None:
        """Send the newly opened log file to the master in the jail."""
        if self._jail_process is not None:
            try:
                self._output.hand_over(
                    self._jail_process.jail, lambda fd: self.send(["log"], (fd,))
                )
            except OSError as error:
                self._log.put(
                    f"cannot send the new log file to the jail: {error.strerror}; the jail "
                    "keeps using the old file"
                )

    def _load_config(self) -> None:
        self._is_loading = True
        started = {each.name: each for each in self._spec.daemons}
        self._reloader.start(self._spec, started, self._judge_reload)

    def _judge_reload(self, active: MasterSpec, spec: MasterSpec) -> list[ConfigProblem]:
        created = self._jail_process.mount_points if self._jail_process is not None else ()
        return jail_check.judge_replacement(
            active,
            spec,
            self._loader.start_directory,
            sources=self.sources,
            temporary={(each.device, each.inode) for each in created},
            stopped={*self._stopped, *self.disabled},
        )

    def _validate_reload(self, spec: MasterSpec) -> None:
        """Check a new configuration against the running jail."""
        jail_check.validate_ports(self._spec, spec)
        if self._jail_process is not None and spec.jail is not None and not spec.hooks:
            ids.check_owners(self._jail_process.jail, spec.jail)  # a hook may change the owner

    def _on_config_loaded(self, spec: MasterSpec | None, _: bool) -> None:
        """Apply a reloaded configuration, or report a failed reload if `spec` is None."""
        if spec is None:
            self._queue.append(ConfigRejected())
            return
        if self._interfaces.request_handler is not None:
            self._interfaces.request_handler.on_loaded(spec, None, self._reloader.messages)
        if not self._state.may_revert:
            self._previous = self._proven or self._spec, self._runtime.exec_context.save_state()
        self._reconfigure(spec)
        self._queue.append(ConfigReloaded())

    def _restore_config(self) -> None:
        """Return to the last configuration that a jail has accepted."""
        spec, environment = self._previous
        self._queue.insert(0, ConfigRestored())
        self._reload_failed = True
        self._runtime.exec_context.restore_hook_variables(environment)
        self._reloader.restore(spec)
        self._reconfigure(spec)

    def _reconfigure(self, spec: MasterSpec) -> None:
        self._offers.clear()
        self._proven = None
        self._configure(spec)
        self._interfaces.configure(spec)
        self._interfaces.follow_paths(spec)
        self._send_log_fd()

    def _configure(self, spec: MasterSpec) -> None:
        self._spec = spec
        self._runtime.exec_context.restore(spec.env)
        if self._overlays is None and spec.jail is not None and spec.jail.image is not None:
            from lowsuper.image.overlays import OverlayManager

            self._overlays = OverlayManager()
            self._overlays.may_revert = lambda: self._is_loading or self._state.may_revert
        if self._overlays is not None:
            self._overlays.configure(spec)
        exposure.guard(spec)
        touched: list[tuple[str, Event]] = [
            *((path, ReloadFileTouched(path)) for path in spec.touch_reload),
            *((path, FifoCommand("l")) for path in spec.touch_logreopen if self._log.path),
        ]
        watched = [
            (absolute_path(path, self._directory.base), partial(self.post_master, event))
            for path, event in touched
        ]
        for problem in self._runtime.replace_watches(watched, []):
            self._log.put(problem)

    def _find_jail(self) -> int:
        """Return the jailed master's PID, or 0 while the jail is being created or stopped."""
        jail_process = self._jail_process
        is_running = (
            jail_process is not None
            and jail_process.is_entered
            and self._state.goal == lifecycle.RUN
        )
        return jail_process.pid if jail_process is not None and is_running else 0

    # Network links.

    @property
    def _network(self) -> JailNetwork:
        """The jail's links and published ports, created on first use."""
        if self._jail_network is None:
            from lowsuper.master.jail.network import JailNetwork

            self._jail_network = JailNetwork(self._runtime, instance_id(self._spec))
        return self._jail_network

    def _on_resolver_change(self) -> None:
        if self._jail_network is not None:
            self._jail_network.pasta.follow_resolver()

    def _create_network(self) -> None:
        def on_done(problem: str) -> None:
            self._queue.append(lifecycle.NetworkCreated(problem))

        jail_process = self._jail_process
        if jail_process is None:
            on_done("the jail has exited")  # the exit event follows
        else:
            self._network.create(jail_process, self._spec, on_done)

    # Hooks.

    def _run_hook(self, hook: Hook) -> None:
        if isinstance(hook.action, hook_actions.ChangeDirectory | hook_actions.SetVariable):
            self._queue.append(self._runtime.exec_context.apply_hook(hook.action))
            return
        environment = self._runtime.exec_context.environment
        if self._jail_process is not None:  # as in uWSGI, for post-jail
            pid = EnvChange("UWSGI_JAIL_PID", str(self._jail_process.pid))
            environment = change_environment(environment, (pid,))
        self._runtime.hooks.run(hook, environment)

    # Clients of the control socket.

    def create_request_handler(self) -> OuterRequestHandler:
        """Create the handler for control requests that are served outside the jail."""
        from lowsuper.jail.control import OuterRequestHandler

        self._handler = OuterRequestHandler(self._loop, self, self._instance_lock.name)
        return self._handler

    @property
    def spec(self) -> MasterSpec:
        """The current configuration."""
        return self._spec

    @property
    def phase(self) -> str:
        """The jail's state, expressed as the name of a master phase."""
        return lifecycle.describe_phase(self._state)

    @property
    def creations(self) -> int:
        """The number of attempts to create the jail."""
        return self._state.creations

    @property
    def last_setup(self) -> tuple[int, str]:
        """The number of the last finished attempt to create the jail, and its error if any."""
        return self._state.last_setup

    def offer(self, spec: MasterSpec) -> str:
        """Keep a configuration until the jailed master has applied it; return its number."""
        self._last_offer += 1
        self._offers = [*self._offers, (str(self._last_offer), spec)][-MAX_OFFERS:]
        return str(self._last_offer)

    @property
    def is_open(self) -> bool:
        """Whether the master in the jail can accept requests."""
        return self._jail_process is not None and self._state.master_started

    @property
    def has_pending_reload(self) -> bool:
        """Whether a reload has been requested and has not yet removed the current jail."""
        state = self._state
        is_requested = self._is_loading or bool(state.deferred_reload)
        return state.goal == lifecycle.RELOAD or (state.goal == lifecycle.RUN and is_requested)

    def find_disabled_record(self) -> DisabledRecord:
        """Return the record of disabled daemons, or raise NoRecordError."""
        return self._find_record(self._record_mover.spec or self._spec)

    def _find_record(self, spec: MasterSpec) -> DisabledRecord:
        if self.relay is not None:
            raise NoRecordError(UNDER_RUN)
        loader = self._loader
        name = self._instance_lock.persistent_name(spec, loader.start_directory, loader.arguments)
        return find_record(spec, name, None)

    def _prepare_reload(self, spec: MasterSpec) -> None:
        update_master_cgroup(self._cgroup, spec)
        self._record_mover.switch(self._spec, spec)

    def post_master(self, event: Event) -> None:
        """Queue an event for the jail's state machine."""
        self._queue.append(event)

    def send(self, fields: list[str], fds: tuple[int, ...] = ()) -> None:
        """Send a message to the master in the jail.

        Raises:
            OSError: The jail is not running or cannot accept the message now.
        """
        if self._jail_process is None:
            raise KernelError("send", EPIPE)
        send(self._jail_process.channel, *fields, fds=fds)


def _is_childless() -> bool:
    """Return whether this process has no children."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return True
    return False
