"""The master's side of the channel to the front process of `lowsuper run`.

Messages consist of NUL-separated fields and travel over a socketpair. The master first sends `up`
(control it through the channel) or `jailed` (control it by signals). A failed startup sends
`not-ready NAME REASON` for each affected daemon, then `refused`. The other messages are `export
NAME=VALUE`, `ready`, `given-up NAME REASON` and `stopping`. The front process sends `stop` or
`kill`; EOF counts as `stop`.

A jailed master sends its messages through the process outside the jail.
"""

from __future__ import annotations

import os

from lowsuper.config.keys import is_variable
from lowsuper.control import describe
from lowsuper.control.running import find_directory
from lowsuper.core import messages
from lowsuper.core.daemon import Over, Up
from lowsuper.core.errors import ConfigError, LowsuperError
from lowsuper.core.events import Asked
from lowsuper.core.master import BOOTING, ENDED, STOPPING, is_idle, is_ready
from lowsuper.core.model import is_timed, starts_with_master
from lowsuper.core.notes import DaemonFound
from lowsuper.core.units import SECOND, SIGINT, Ns, format_duration
from lowsuper.core.values import Origin, Output, Problem
from lowsuper.linux import unix
from lowsuper.linux.loop import READ
from lowsuper.master.shutdown import Ending

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.master.process import MasterProcess


WHO = "run"
TIMER, TELL = "(front)", "(front tells)"  # no daemon can have such a name
MOST_TOLD = 5  # daemons listed in a progress report
LINES = 10
MOST = 6000  # bytes; a text of this size fits in one packet
PACKET = 8192
RING_BYTES = 64 * 1024  # recent output kept per daemon with --quiet
TELL_EVERY: Ns = 3 * SECOND  # between reports of the daemons that are not ready yet
HELD_PATIENCE: Ns = 3 * SECOND
"""How long to wait for another program to release a daemon's address before the run fails."""


class Teller:
    """Reports daemon readiness and failures to `lowsuper run`, and receives its stop requests."""

    is_machine = False
    early = None

    def __init__(
        self, channel_fd: int, timeout: Ns | None, keep: str | None, *, quiet: bool = False
    ) -> None:
        """Store the channel and the options of the run.

        Args:
            timeout: Maximum time for all daemons to become ready, or None for no limit.
            log_directory: Receives the output of daemons that have no `log` setting.
            quiet: Suppress the output of the master and the daemons, unless something fails.
        """
        self.fd = channel_fd
        self._timeout, self._keep, self._quiet = timeout, keep, quiet
        self._kept: dict[str, int] = {}  # log files opened outside the jail, by path
        self._send_fd, self._prefix = channel_fd, b""
        self._world: MasterProcess
        self._supervisor: Supervisor
        self._began: Ns = 0
        self._tell_at: Ns = 0
        self._missing: list[str] | None = None  # the daemons that were not ready at the last check
        self._is_over = False  # `ready` or `refused` has been sent
        self._is_late = self._is_refused = False
        self._is_heard = True  # the master's log shares the command's standard error
        self._stops = False
        self._given_up: set[str] = set()
        self._held: dict[str, tuple[Ns, str]] = {}  # by daemon: first seen, and the probe's result
        self._ending: Ending | None = None
        self._exports: tuple[str, ...] = ()  # variables for the command's environment
        self.fixed: dict[str, object] = {}
        """MasterSpec fields that override the configuration."""
        self.directory = ""  # the run's temporary directory, if any

    def rename(self, name: str) -> bool:
        """Append the PID to the instance name, so that one file can be run concurrently."""
        self.fixed["name"] = f"{name}-{os.getpid()}"
        return True

    def adapt(self, spec: MasterSpec) -> MasterSpec:
        """Return the configuration with the overrides of `lowsuper run` applied."""
        spec = spec.replace(daemonize=None, daemonize2=None, **self.fixed)
        judge_exports(spec)
        self._exports = spec.exports
        pidfiles = [daemon.pidfile for daemon in spec.daemons if daemon.pidfile is not None]
        inner = f"{self.directory}/"
        if pidfiles and not spec.state_dir and all(each.startswith(inner) for each in pidfiles):
            # The pidfiles are temporary, so no later master needs their records.
            spec = spec.replace(state_dir=f"{inner}.state")
        if "name" in self.fixed:
            # With an explicit instance name, only the name must be unique, not the file.
            chosen = Origin("run", 0, "instance", spec.name)
            spec = spec.replace(origins=(*spec.origins, chosen))
            # The command does not know the generated name, so export the socket path.
            directory = find_directory(os.environ, spec.runtime_dir).rstrip("/")
            path = spec.control_socket or f"{directory}/{spec.name}.sock"
            self._exports += (f"LOWSUPER_SOCKET={path}",)
        if self._keep is None and not self._quiet:
            return spec
        is_jailed = spec.jail is not None
        daemons = (
            daemon
            if daemon.log is not None
            else daemon.replace(log=self._choose_log(daemon.name, is_jailed=is_jailed))
            for daemon in spec.daemons
        )
        return spec.replace(daemons=tuple(daemons))

    def _choose_log(self, name: str, *, is_jailed: bool) -> Output:
        """Return the output destination for a daemon that has no `log` setting.

        Raises:
            KernelError: The log file cannot be opened.
        """
        if self._keep is None:
            return Output("ring", size=RING_BYTES)
        path = f"{self._keep}/{name}.log"
        if not is_jailed:
            return Output("file", path)
        if path not in self._kept:
            from lowsuper.log.tail import open_log

            self._kept[path] = open_log(path)
        return Output("open", path, fd=self._kept[path])

    def begin_jailed(self) -> None:
        """Report that this process supervises a jail and is controlled by signals."""
        import lowsuper.log.tail  # noqa: F401  # cannot be imported inside the jail
        from lowsuper.linux import mount

        mount.set_parent_death_signal(SIGINT)
        self._send("jailed")
        os.set_blocking(self.fd, False)
        try:
            is_gone = not os.read(self.fd, 1)
        except BlockingIOError:
            is_gone = False
        if is_gone:  # Race: the front process died before the parent-death signal was set.
            os._exit(1)

    def relay(self, words: list[str]) -> None:
        """Forward a message from the jailed master to the front process."""
        self._send(*words)

    def attach(self, world: MasterProcess, supervisor: Supervisor, jail_fd: int = -1) -> None:
        """Start monitoring a master's daemons.

        Inside a jail, `jail_fd` is the channel to the outer process, which forwards the messages.
        """
        import lowsuper.log.tail  # noqa: F401  # may be unreadable after the privilege drop

        self._world, self._supervisor = world, supervisor
        if jail_fd >= 0:
            self._send_fd, self._prefix = jail_fd, b"front\0"
        else:
            world.loop.watch(self.fd, READ, self.take, orders=True)
            self._send("up")
        self._began = world.loop.now()
        # Lines that go to a log file are never suppressed.
        self._is_heard = supervisor.spec.logto is None and supervisor.spec.logto2 is None
        world.hold_lines(is_held=self._quiet and self._is_heard)
        if self._timeout is not None:
            world.loop.set_timer(TIMER, Ns(self._began + self._timeout), self._be_late)
        world.observer = self._look

    def take(self) -> None:
        """Handle `stop`, `kill` or EOF from the front process."""
        try:
            packet = os.read(self.fd, PACKET)
        except ConnectionResetError:
            packet = b""
        if not packet:
            self._world.loop.unwatch(self.fd)
        if packet == b"kill":
            self._supervisor.post(Asked("kill", (), WHO))
            return
        specs = self._supervisor.specs
        stays = [name for name, spec in specs.items() if spec.pidfile and not self._is_ours(name)]
        why = WHO if packet else f"{WHO}: the parent process exited"
        self._ending = Ending(self._world.loop, self._supervisor, why, stays=stays)
        if self._is_heard and not self._is_refused:
            # Suppress shutdown messages, unless it is slow, so that the command's output comes
            # last.
            self._world.hold_lines(is_held=True)
            at = Ns(self._world.loop.now() + TELL_EVERY)
            self._world.loop.set_timer(TELL, at, lambda: self._world.hold_lines(is_held=False))

    def _is_ours(self, name: str) -> bool:
        """Return whether this run started the daemon, rather than adopting it."""
        chronicle = self._world.chronicles.get(name)
        return chronicle is None or not any(
            isinstance(note, DaemonFound) and note.age > at - self._began
            for at, note in chronicle.notes
        )

    def _be_late(self) -> None:
        self._is_late = True  # `_poll` runs at the end of this iteration

    def _look(self) -> None:
        """Report readiness, daemon failures and shutdown to the front process."""
        if self._ending is not None:
            self._ending.look()
        supervisor = self._supervisor
        stops = self._ending is not None or supervisor.master.phase in (STOPPING, ENDED)
        if not self._is_over:
            self._look_whether_ready(stops=stops)
        elif not stops:
            self._look_whether_given_up()
        if stops and not self._stops:
            self._stops = True
            self._send("stopping")

    def _look_whether_ready(self, *, stops: bool) -> None:
        supervisor = self._supervisor
        states, specs = supervisor.states, supervisor.specs
        missing = [
            name
            for name, state in states.items()
            if not (is_ready(state) or not starts_with_master(specs[name]))
            and not (isinstance(state, Over) and state.outcome != "failed")
        ]
        if stops and self._missing is not None:
            # Exclude daemons that were ready until the shutdown stopped them.
            missing = [name for name in missing if name in self._missing]
        self._missing = missing
        failed = [name for name in missing if self._has_failed(name) or self._is_held(name)]
        if stops or self._is_late or failed:
            if failed and not self._is_late:
                # Report the failed daemons and their dependents, but not daemons that are still
                # starting.
                missing = [each for each in missing if each in failed or is_idle(states[each])]
            for name in missing:
                self._send("not-ready", name, self._explain(name))
            waited = format_duration(Ns(self._world.loop.now() - self._began))
            self._is_refused = True
            self._world.hold_lines(is_held=False)
            self._send(
                "refused",
                f"timed out after {waited} waiting for the daemons" if self._is_late else "",
            )
        elif missing or supervisor.master.phase == BOOTING:
            self._tell_whom(missing)
            return
        else:
            for text in self._exports:
                self._send("export", text)
            self._send("ready")
            self._held.clear()
        self._is_over = True
        self._world.loop.cancel_timer(TIMER)
        self._world.loop.cancel_timer(TELL)

    def _tell_whom(self, missing: list[str]) -> None:
        """Periodically log the daemons that are not ready yet, with their states."""
        loop, supervisor = self._world.loop, self._supervisor
        now = loop.now()
        if now < self._tell_at:
            return
        if self._tell_at:
            for name in missing[:MOST_TOLD]:
                why = messages.describe_state(supervisor.states[name], now)
                if name in supervisor.master.waiting:
                    why = "its dependencies are not ready"
                self._world.say_line(f"run: waiting for {name}: {why}")
            if missing[MOST_TOLD:]:
                self._world.say_line(f"run: waiting for {len(missing) - MOST_TOLD} more")
        self._tell_at = Ns(now + TELL_EVERY)
        loop.set_timer(TELL, self._tell_at, lambda: None)  # wakes the loop, which calls `_poll`

    def _has_failed(self, name: str) -> bool:
        """Return whether a daemon failed to start and `max_restarts` grants no further attempt."""
        state, spec = self._supervisor.states[name], self._supervisor.specs[name]
        if isinstance(state, Over):
            return True
        chronicle = self._world.chronicles.get(name)
        if chronicle is None or spec.max_restarts is not None:
            return False
        return chronicle.restarts > 0 or chronicle.failure is not None

    def _is_held(self, name: str) -> bool:
        """Return whether another program has held a daemon's address for too long."""
        state = self._supervisor.states[name]
        finding = state.finding if isinstance(state, Up) else ""
        if not finding:
            return False
        from lowsuper.notify.probes import HELD

        if HELD not in finding:
            return False
        now = self._world.loop.now()
        since, _ = self._held.get(name, (now, ""))
        self._held[name] = since, finding
        if now - since >= HELD_PATIENCE:
            return True
        at = Ns(since + HELD_PATIENCE)
        self._world.loop.set_timer(f"{TIMER}{name}", at, lambda: None)  # wakes the loop for `_poll`
        return False

    def _look_whether_given_up(self) -> None:
        failed = {
            name
            for name, state in self._supervisor.states.items()
            if isinstance(state, Over)
            and state.outcome == "failed"
            and not is_timed(self._supervisor.specs[name])
        }
        for name in failed - self._given_up:
            self._send("given-up", name, self._explain(name))
        self._given_up = failed

    def _explain(self, name: str) -> str:
        """Return a failure report with a daemon's state, last exit, command and recent output."""
        supervisor, now = self._supervisor, self._world.loop.now()
        state, spec = supervisor.states[name], supervisor.specs[name]
        waiting = name in supervisor.master.waiting
        words = [messages.describe_state(state, now)]
        if waiting:
            words = [describe.decide(spec, state, now, waiting=True, held=False)]
        chronicle = self._world.chronicles.get(name)
        if chronicle is not None:
            last = chronicle.exit
            if last is not None and last.status is not None:
                after = "" if last.age is None else f" after {format_duration(last.age)}"
                words.append(f"last exit: {messages.format_status(last.status)}{after}")
            failure = describe.failure_text(chronicle.failure)
            if failure is not None:
                words.append(f"failure: {failure}")
        if name in self._held and self._held[name][1] not in words[0]:
            words.append(f"earlier: {self._held[name][1]}")
        words.append(f"command: {spec.command.text}")
        try:
            lines = self._world.tail(spec, LINES).decode("utf-8", "replace").splitlines()
        except (LowsuperError, OSError):
            lines = []  # the output already went to our standard error
        if lines:
            words += ["recent output:", *(f"  {line}" for line in lines)]
        return "\n  ".join(words)

    def _send(self, *words: str) -> None:
        if words[2:]:
            words = (*words[:2], words[2][:MOST])
        data = self._prefix + unix.encode_fields(words)
        try:
            os.write(self._send_fd, data[:PACKET])
        except (BrokenPipeError, ConnectionResetError):
            return  # the front process has exited, which is detected elsewhere


def judge_exports(spec: MasterSpec) -> None:
    """Validate the `run-env` settings.

    Raises:
        ConfigError: A setting is malformed or too long.
    """
    for origin in spec.origins:
        if origin.key != "run-env":
            continue
        name, equals, _ = origin.value.partition("=")
        if not equals or not is_variable(name):
            raise ConfigError([Problem(origin, "expected NAME=value")])
        if len(os.fsencode(origin.value)) > MOST:
            raise ConfigError([Problem(origin, f"must not be longer than {MOST} bytes")])
