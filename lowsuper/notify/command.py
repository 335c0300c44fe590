"""Readiness and health probes that run a command in the daemon's context."""

from __future__ import annotations

import os

from lowsuper.core.command import parse_command
from lowsuper.core.events import Emptied, Exited, SpawnFailed
from lowsuper.core.units import format_duration
from lowsuper.linux import native
from lowsuper.linux.loop import READ
from lowsuper.process.life import Life
from lowsuper.process.plan import NAMESPACES, SHIM, Environment, FdSource, build_plan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.events import DaemonEvent
    from lowsuper.notify.namespaces import Vantage
    from lowsuper.notify.probes import Crew, Launch, Prober
    from lowsuper.process.plan import SpawnPlan
    from lowsuper.process.spawn import Child

WORDS_BYTES = 200  # bytes of standard error kept for the failure message
NOT_EXECUTED = (126, 127)  # exit codes of a shell that cannot find or execute its command
_OWN_VARIABLES = (b"NOTIFY_SOCKET=", b"WATCHDOG_USEC=", b"WATCHDOG_PID=")


class ExecProbe:
    """A probe that succeeds when a command exits with status 0."""

    def __init__(self, prober: Prober, crew: Crew, vantage: Vantage, plan: SpawnPlan) -> None:
        """Start the command; results are reported to `prober`."""
        self._prober, self._crew, self._vantage = prober, crew, vantage
        self._plan = plan
        self._life: Life | None = None
        self._error_fd = -1
        self._words = b""
        self._failure = ""
        self._spawn_errno: int | None = None
        self._start()

    @property
    def _title(self) -> str:
        return os.fsdecode(self._plan.argv[0].rpartition(b"/")[2] or self._plan.argv[0])

    def _start(self) -> None:
        self._words = b""
        self._failure, self._spawn_errno = "", None
        try:
            child = self._spawn()
        except OSError as error:
            self._mute()
            self._prober.unknown(f"{self._title}: {error}", self._start, error.errno)
            return
        crew = self._crew

        def post(event: DaemonEvent) -> None:
            self._on_event(life, event)

        life = Life(crew.loop, 1, self._plan, child=child, leaf=None, rung="shim", post=post)
        self._life = life
        crew.children[child.pid] = life.on_exit
        self._prober.wait(self._prober.patience, self._on_silence)

    def _spawn(self) -> Child:
        """Spawn the command and watch its standard error."""
        crew = self._crew
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        mount_fd = -1
        try:
            self._error_fd = native.move_high(read_fd)
            crew.loop.watch(self._error_fd, READ, self._on_words)
            null_fd = crew.null_fd
            fds = (FdSource(0, null_fd), FdSource(1, null_fd), FdSource(2, write_fd))
            self._plan = plan = self._plan.replace(fds=fds)
            if plan.credentials:
                from lowsuper.process.credentials import supply

                plan, mount_fd = supply(plan, self._vantage.pid)
            return self._vantage.within(self._vantage.shared, lambda: crew.spawner.spawn(plan))
        finally:
            os.close(write_fd)
            if mount_fd >= 0:
                os.close(mount_fd)

    def _on_words(self) -> None:
        """Drain the command's standard error, keeping only the beginning."""
        try:
            data = os.read(self._error_fd, 4096)
        except BlockingIOError:
            return
        if len(self._words) < WORDS_BYTES:
            self._words += data[:WORDS_BYTES]
        if not data:
            self._mute()

    def _mute(self) -> None:
        if self._error_fd >= 0:
            self._crew.loop.unwatch(self._error_fd)
            os.close(self._error_fd)
            self._error_fd = -1

    def _on_event(self, life: Life, event: DaemonEvent) -> None:
        match event:
            case SpawnFailed():
                self._spawn_errno = event.errno
                self._failure = f"{event.step} {event.subject}: {os.strerror(event.errno)}"
            case Exited(status=status, left=left):
                if left:
                    life.kill()  # leftovers must not disturb the daemon or the next probe
                if life is self._life:
                    self._judge(status or 0)
                if not left:
                    self._crew.put_over(life)
            case Emptied():
                self._crew.put_over(life)
            case _:
                pass

    def _judge(self, status: int) -> None:
        if self._error_fd >= 0:
            self._on_words()
        self._mute()
        self._life = None
        if status == 0 and not self._failure:
            self._prober.succeed()
            return
        signal = status & 0x7F
        how = f"was killed by signal {signal}" if signal else f"exited with {status >> 8}"
        said = self._words.decode("utf-8", "replace").strip().partition("\n")[0]
        said = "".join(char if char.isprintable() else "?" for char in said)
        why = f"{self._title}: {self._failure or (f'{how}: {said}' if said else how)}"
        is_shell = self._title in ("sh", "bash")
        if self._spawn_errno is not None or (is_shell and status >> 8 in NOT_EXECUTED):
            self._prober.unknown(why, self._start, self._spawn_errno)
        else:
            self._prober.find(why)
            self._prober.retry(self._start)

    def _on_silence(self) -> None:
        patience = format_duration(self._prober.patience)
        self._failure = f"timed out after {patience} and was killed"
        self._prober.find(f"{self._title}: {self._failure}")
        if self._life is not None:
            self._life.kill()

    def close(self) -> None:
        """Stop the probe and kill its command."""
        life, self._life = self._life, None
        self._mute()
        if life is not None:
            life.kill()


def build_probe_plan(text: str, launch: Launch) -> SpawnPlan:
    """Return a plan that runs a probe command under a shim, with the daemon's settings.

    Raises:
        ValueError: The command cannot be parsed.
    """
    plan = launch.find_plan()
    command = build_plan(plan.name, parse_command(text), launch.environment)
    variables = tuple(each for each in plan.envp if not each.startswith(_OWN_VARIABLES))
    # The daemon's PATH is searched first, then the master's.
    path = {"PATH": os.fsdecode(each[5:]) for each in variables if each.startswith(b"PATH=")}  # noqa: B035
    programs = Environment(path).locate(os.fsdecode(command.argv[0])) + command.programs
    return plan.replace(
        role=SHIM,
        programs=tuple(dict.fromkeys(programs)),
        argv=command.argv,
        envp=variables,
        new_pid_ns=False,
        own_proc=False,
        # The root and mounts are set up again; the other namespaces are joined or shared.
        namespaces=plan.namespaces & NAMESPACES["mount"],
        hostname=None,
        log=None,
        has_tty=False,
        dies_with_master=True,
    )
