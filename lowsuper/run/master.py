"""What the master of `run FILE -- COMMAND` tells the process in front of it, and is told.

They talk over a socketpair, in packets of words parted by NUL bytes. From the master: `jailed` or
`up`, how it is to be spoken to; `not-ready NAME WHY` for each daemon of which `refused` speaks;
`export NAME=VALUE` for the command, `ready`, `given-up NAME WHY`, `stopping`. To it: `stop` and
`kill`; its end is like a `stop`.
The master of a jail has no such socket: what it tells goes through the process outside of it.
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
MOST_TOLD = 5  # for whom the command waits
LINES = 10
MOST = 6000  # bytes of a text; a packet has room for it
PACKET = 8192
RING_BYTES = 64 * 1024  # of what a quiet daemon wrote last
TELL_EVERY: Ns = 3 * SECOND  # for whom the command waits
HELD_PATIENCE: Ns = 3 * SECOND
"""How long another program may hold the address of a daemon, which may be about to end it."""


class Teller:
    """The master's side."""

    is_machine = False
    early = None

    def __init__(
        self, channel_fd: int, timeout: Ns | None, keep: str | None, *, quiet: bool = False
    ) -> None:
        """Say nothing yet.

        Args:
            channel_fd: our end of the socketpair.
            timeout: how long the daemons may take to be ready, all together; None: any time.
            keep: the directory where output goes that goes nowhere else; None: there is none.
            quiet: say nothing, and let daemons say nothing, unless something fails.
        """
        self.fd = channel_fd
        self._timeout, self._keep, self._quiet = timeout, keep, quiet
        self._kept: dict[str, int] = {}  # what was opened outside of a jail, by path
        self._send_fd, self._prefix = channel_fd, b""
        self._world: MasterProcess
        self._supervisor: Supervisor
        self._began: Ns = 0
        self._tell_at: Ns = 0  # when it is said next for whom the command waits
        self._missing: list[str] | None = None  # what was not ready when this was last looked at
        self._is_over = False  # ready or refused was told
        self._is_late = self._is_refused = False
        self._is_heard = True  # what the master says is printed beside what the command writes
        self._stops = False
        self._given_up: set[str] = set()
        self._held: dict[str, tuple[Ns, str]] = {}  # addresses: since when, and what was found
        self._ending: Ending | None = None
        self._exports: tuple[str, ...] = ()  # for the command
        self.fixed: dict[str, object] = {}
        """Fields of the master that are so whatever the configuration says."""
        self.directory = ""  # of this run alone; "": there is none

    def rename(self, name: str) -> bool:
        """Choose another name: several runs of one file are several masters."""
        self.fixed["name"] = f"{name}-{os.getpid()}"
        return True

    def adapt(self, spec: MasterSpec) -> MasterSpec:
        """Return a configuration as it is to be for a master behind another process."""
        spec = spec.replace(daemonize=None, daemonize2=None, **self.fixed)
        judge_exports(spec)
        self._exports = spec.exports
        pidfiles = [daemon.pidfile for daemon in spec.daemons if daemon.pidfile is not None]
        inner = f"{self.directory}/"
        if pidfiles and not spec.state_dir and all(each.startswith(inner) for each in pidfiles):
            # No other master will ask for their records.
            spec = spec.replace(state_dir=f"{inner}.state")
        if "name" in self.fixed:
            # A name that was chosen is all that no other master may have.
            chosen = Origin("run", 0, "instance", spec.name)
            spec = spec.replace(origins=(*spec.origins, chosen))
            # Who does not know that name has to find it, too.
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
        """Return where the output of a daemon goes that goes nowhere else.

        Raises:
            KernelError: its file cannot be opened.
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
        """Be the process outside of a jail, to which signals are sent."""
        import lowsuper.log.tail  # noqa: F401  # what is outside cannot be imported inside
        from lowsuper.linux import mount

        mount.set_parent_death_signal(SIGINT)
        self._send("jailed")
        os.set_blocking(self.fd, False)
        try:
            is_gone = not os.read(self.fd, 1)
        except BlockingIOError:
            is_gone = False
        if is_gone:  # Race: before it was to be told by a signal.
            os._exit(1)

    def relay(self, words: list[str]) -> None:
        """Pass on what the master in the jail tells."""
        self._send(*words)

    def attach(self, world: MasterProcess, supervisor: Supervisor, jail_fd: int = -1) -> None:
        """Watch the daemons of a master from now on.

        Args:
            world: of the master.
            supervisor: the same.
            jail_fd: in a jail, where to send what the process outside is to pass on.
        """
        import lowsuper.log.tail  # noqa: F401  # a user that we become may not read the library

        self._world, self._supervisor = world, supervisor
        if jail_fd >= 0:
            self._send_fd, self._prefix = jail_fd, b"front\0"
        else:
            world.loop.watch(self.fd, READ, self.take, orders=True)
            self._send("up")
        self._began = world.loop.now()
        # A log file has all lines.
        self._is_heard = supervisor.spec.logto is None and supervisor.spec.logto2 is None
        world.hold_lines(is_held=self._quiet and self._is_heard)
        if self._timeout is not None:
            world.loop.set_timer(TIMER, Ns(self._began + self._timeout), self._be_late)
        world.observer = self._look

    def take(self) -> None:
        """Take what the process in front says."""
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
        why = WHO if packet else f"{WHO}: the process in front of the master is dead"
        self._ending = Ending(self._world.loop, self._supervisor, why, stays=stays)
        if self._is_heard and not self._is_refused:
            # The last line is the command's, unless this takes long.
            self._world.hold_lines(is_held=True)
            at = Ns(self._world.loop.now() + TELL_EVERY)
            self._world.loop.set_timer(TELL, at, lambda: self._world.hold_lines(is_held=False))

    def _is_ours(self, name: str) -> bool:
        """Return whether a daemon did not run before, so that it is to end with us."""
        chronicle = self._world.chronicles.get(name)
        return chronicle is None or not any(
            isinstance(note, DaemonFound) and note.age > at - self._began
            for at, note in chronicle.notes
        )

    def _be_late(self) -> None:
        self._is_late = True  # `_look` comes at the end of this turn

    def _look(self) -> None:
        """See whether there is something to tell."""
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
            # The others were ready until they were asked to end.
            missing = [name for name in missing if name in self._missing]
        self._missing = missing
        failed = [name for name in missing if self._has_failed(name) or self._is_held(name)]
        if stops or self._is_late or failed:
            if failed and not self._is_late:
                # Others may just be about to start; those that require these are not.
                missing = [each for each in missing if each in failed or is_idle(states[each])]
            for name in missing:
                self._send("not-ready", name, self._explain(name))
            waited = format_duration(Ns(self._world.loop.now() - self._began))
            self._is_refused = True
            self._world.hold_lines(is_held=False)
            self._send("refused", f"not all ready after {waited}" if self._is_late else "")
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
        """Say now and then for whom the command waits, and why."""
        loop, supervisor = self._world.loop, self._supervisor
        now = loop.now()
        if now < self._tell_at:
            return
        if self._tell_at:
            for name in missing[:MOST_TOLD]:
                why = messages.describe_state(supervisor.states[name], now)
                if name in supervisor.master.waiting:
                    why = "waiting for others"
                self._world.say_line(f"run: waiting for {name}: {why}")
            if missing[MOST_TOLD:]:
                self._world.say_line(f"run: and for {len(missing) - MOST_TOLD} more")
        self._tell_at = Ns(now + TELL_EVERY)
        loop.set_timer(TELL, self._tell_at, lambda: None)  # `_look` comes after it

    def _has_failed(self, name: str) -> bool:
        """Return whether a daemon's start has failed, and is not to be tried so often anyway."""
        state, spec = self._supervisor.states[name], self._supervisor.specs[name]
        if isinstance(state, Over):
            return True
        chronicle = self._world.chronicles.get(name)
        if chronicle is None or spec.max_restarts is not None:
            return False
        return chronicle.restarts > 0 or chronicle.failure is not None

    def _is_held(self, name: str) -> bool:
        """Return whether another program does not let go of the address of a daemon."""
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
        self._world.loop.set_timer(f"{TIMER}{name}", at, lambda: None)  # `_look` comes after it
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
        """Return what is known of a daemon that is not as it should be, in lines."""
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
            words.append(f"before that: {self._held[name][1]}")
        words.append(f"command: {spec.command.text}")
        try:
            lines = self._world.tail(spec, LINES).decode("utf-8", "replace").splitlines()
        except (LowsuperError, OSError):
            lines = []  # it wrote to our standard error, where it can be seen
        if lines:
            words += ["the last lines that it wrote:", *(f"  {line}" for line in lines)]
        return "\n  ".join(words)

    def _send(self, *words: str) -> None:
        if words[2:]:
            words = (*words[:2], words[2][:MOST])
        data = self._prefix + unix.encode_fields(words)
        try:
            os.write(self._send_fd, data[:PACKET])
        except (BrokenPipeError, ConnectionResetError):
            return  # it is dead, which is told otherwise


def judge_exports(spec: MasterSpec) -> None:
    """See that what is to be in the command's environment can be there.

    Raises:
        ConfigError: it cannot.
    """
    for origin in spec.origins:
        if origin.key != "run-env":
            continue
        name, equals, _ = origin.value.partition("=")
        if not equals or not is_variable(name):
            raise ConfigError([Problem(origin, "is not NAME=value")])
        if len(os.fsencode(origin.value)) > MOST:
            raise ConfigError([Problem(origin, f"is longer than {MOST} bytes")])
