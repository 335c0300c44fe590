"""`lowsuper reexec`: replaces the master with the installed release while daemons keep running.

execve(2) preserves the process, and with it the children, locks and cgroup membership. The state is
passed in a sealed memfd, as JSON values and the numbers of inherited descriptors. `master.resume`
reads it. Because execve cannot be undone, the new program first runs as a child and performs a dry
run of `master.restore`.
"""

from __future__ import annotations

import os
import sys
from errno import EINVAL

import lowsuper
from lowsuper.core import reexec
from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.master import STOPPING
from lowsuper.core.serialize import to_plain
from lowsuper.core.supervisor import MASTER
from lowsuper.core.units import SECOND, SIGKILL
from lowsuper.linux import listener, native, passwd
from lowsuper.linux.kept import Kept, find_kept, let_survive
from lowsuper.linux.loop import READ, format_traceback
from lowsuper.linux.native import lib, reap
from lowsuper.linux.pidfd import send_signal
from lowsuper.master import state_file
from lowsuper.master.background import Announcement
from lowsuper.master.files import Files
from lowsuper.process.spawn import wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.control.instance import Claim
    from lowsuper.core.handover import SavedInit, SavedState
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.core.units import Ns
    from lowsuper.jail.channel import Gate
    from lowsuper.log.master import Log
    from lowsuper.master.access import Access
    from lowsuper.master.configure import ConfigApplier
    from lowsuper.master.daemons import Runs
    from lowsuper.master.logs import Logs
    from lowsuper.master.report import Report
    from lowsuper.master.runtime import Runtime
    from lowsuper.master.subsystems import Subsystems
    from lowsuper.process.killdomain import Domains

    class Master(Protocol):
        """The parts of `master.process.MasterProcess` that have state."""

        access: Access
        claim: Claim | None
        config: ConfigApplier
        domains: Domains
        files: Files | Gate
        log: Log
        logs: Logs
        on_started: Callable[[], None]
        partner: Partner | None
        report: Report
        runs: Runs
        runtime: Runtime
        subsystems: Subsystems

    class Partner(Protocol):
        """The channel to lowsuper-init, which survives a re-exec: see `init.channel`."""

        def find_unfinished(self) -> str:
            """Describe the operation that must finish before a re-exec, or return ""."""

        def find_risk(self, took: Ns) -> str:
            """Return why the master must not pause for this long, or an empty string."""

        def hand_over(self) -> SavedInit:
            """Return the channel's state for a re-exec."""


VARIABLE = "LOWSUPER_REEXEC"
"""Passes the mode (`try` or `resume`) and the state file's descriptor to the new program."""
MACHINE_VARIABLE = "LOWSUPER_REEXEC_BOOT"
"""Replaces LOWSUPER_REEXEC for `resume` under lowsuper-init. `lowsuper boot` reads it."""

TIMER = "reexec\0"  # NUL cannot occur in a daemon name
PAUSE: Ns = SECOND // 100  # between checks for operations in progress
PATIENCE: Ns = 60 * SECOND  # for operations in progress and the dry run together
CLIENT_PATIENCE: Ns = 5 * SECOND  # for a client to read its response
CONTENT = "lowsuper can go on from here\n"
"""Printed by a successful dry run. Older masters match this text, so it must not change."""
MOST_RESCUES, RESCUE_WINDOW = 3, 60 * SECOND
"""The rate limit for recovery by re-exec after internal errors. Beyond it, the master stops."""
RESCUE_PATIENCE: Ns = 10 * SECOND  # for the dry run of a recovery, which blocks the master
LONGEST = 1 << 20  # bytes that are read from the end of the dry run's output
TRIAL_FD = 3


class Reexec:
    """Waits for a safe moment, tests the installed program with a dry run, and executes it."""

    def __init__(self, master: Master, supervisor: Supervisor) -> None:
        """Check that the master supports re-exec.

        Raises:
            LowsuperError: The master is controlled by `lowsuper run`.
        """
        files = master.files
        assert isinstance(files, Files), "a jailed master cannot re-execute"
        if files.has_teller and master.partner is None:
            raise LowsuperError("cannot re-execute a master that another process controls")
        self._master, self._supervisor, self._files = master, supervisor, files
        self._loop, self._children = master.runtime.loop, master.runtime.children
        self._tell: list[Callable[[str], None]] = []  # one per pending request
        self._trial: Trial | None = None
        self._is_tried = False
        self._until: Ns = 0
        self._began: Ns = 0

    def begin(self, tell: Callable[[str], None]) -> None:
        """Request a dry run and a re-exec as soon as no operation is in progress.

        `on_failure` receives the reason if the re-exec is cancelled.
        """
        self._tell.append(tell)
        if len(self._tell) == 1:
            self._is_tried, self._until = False, self._loop.now() + PATIENCE
            self._look()

    def become_at_once(self, before: list[Ns]) -> None:
        """Re-execute synchronously to recover from a failure of the event loop.

        Args:
            previous: The times of earlier recoveries.

        Raises:
            LowsuperError: A re-exec is not possible.
        """
        now = self._loop.now()
        rescues = [at for at in before if now - at < RESCUE_WINDOW]
        if len(rescues) >= MOST_RESCUES:
            raise LowsuperError(f"the event loop has failed {len(rescues)} times within a minute")
        why = self._find_unfinished()
        known = None if why else self._save(at_once=True)
        if known is None:
            raise LowsuperError(why)
        patience = RESCUE_PATIENCE
        while self._find_risk(patience):
            patience //= 2
        known["rescues"] = [*rescues, now]
        state_fd = state_file.write(known)
        try:
            trial = Trial(self._files, state_fd)
            wait_readable(trial.pidfd, patience // 1_000_000)
            why = trial.finish()
            if why:
                raise LowsuperError(why)
            self._become(state_fd, known["fds"])
        finally:
            os.close(state_fd)

    def close(self) -> None:
        """Cancel a pending re-exec because the master is stopping."""
        if self._tell:
            self._give_up("the master is stopping")

    def _find_unfinished(self) -> str:
        """Describe the operation that must finish before a re-exec, or return ""."""
        supervisor = self._supervisor
        reason = reexec.find_unfinished(supervisor.master, supervisor.specs, supervisor.states)
        for part in (self._master.subsystems.legions, self._master.partner):
            if not reason and part is not None:
                reason = part.find_unfinished()
        return reason

    def _find_risk(self, took: Ns) -> str:
        """Return why the master must not pause for this long, or an empty string."""
        partner = self._master.partner
        return "" if partner is None else partner.find_risk(took)

    def _look(self) -> None:
        """Take the next step; any error cancels the re-exec."""
        try:
            self._advance()
        except (OSError, LowsuperError) as error:
            self._give_up(str(error))
        except Exception as error:
            self._give_up(format_traceback(error))

    def _advance(self) -> None:
        """Proceed with the re-exec if no operation is in progress; otherwise poll again."""
        self._supervisor.settle()  # other timers of this iteration may have posted events
        known, why = None, self._find_unfinished()
        if self._trial is not None:
            why = "the dry run of the new program timed out"
        elif not why and self._supervisor.is_settled:
            # A client that does not read its response must not block an upgrade.
            is_late = self._loop.now() >= self._until - PATIENCE + CLIENT_PATIENCE
            known = self._save(at_once=is_late)
        if known is not None:
            self._go_on(known)
        elif self._supervisor.master.phase == STOPPING:
            self._give_up("the master is stopping")
        elif self._loop.now() >= self._until:
            self._give_up(why or "timed out waiting for the master to become idle")
        else:
            self._loop.set_timer(TIMER, self._loop.now() + PAUSE, self._look)

    def _go_on(self, known: SavedState) -> None:
        state_fd = state_file.write(known)
        try:
            if self._is_tried:
                self._become(state_fd, known["fds"])
            self._began = self._loop.now()
            self._trial = trial = Trial(self._files, state_fd)
        finally:
            os.close(state_fd)
        self._children[trial.pid] = self._on_trial_end
        self._loop.watch(trial.pidfd, READ, self._on_trial_end)
        self._loop.set_timer(TIMER, self._until, self._look)

    def _save(self, *, at_once: bool) -> SavedState | None:
        """Return the state, or None while a response is being sent and `force` is false.

        Raises:
            LowsuperError: The configuration does not permit a re-exec.
        """
        master, supervisor = self._master, self._supervisor
        if reason := reexec.find_bar(supervisor.spec, has_cgroups=bool(master.domains.instance)):
            raise LowsuperError(reason)
        access = master.access.hand_over(at_once=at_once)
        if access is None:
            return None
        assert master.claim is not None, "only a master in a jail has no instance lock"
        runtime, tee, on_started = master.runtime, master.logs.tee, master.on_started
        runs = master.runs.hand_over()  # first, as it closes the descriptors of finished runs
        state: SavedState = {
            "version": state_file.VERSION,
            "release": lowsuper.__version__,
            "tongue": lib.LOWSUPER_TONGUE,
            "rescues": [],
            "fds": [],
            "arguments": self._files.arguments,
            "start": self._files.start,
            "users": to_plain(passwd.hand_over()),
            "spec": to_plain(supervisor.spec),
            "master": to_plain(supervisor.master),
            "daemons": [
                (to_plain(supervisor.specs[name]), to_plain(there))
                for name, there in supervisor.states.items()
            ],
            "timers": {name: self._loop.time_of(name) for name in (MASTER, *supervisor.states)},
            "limits": [(each.resource, each.soft, each.hard) for each in runtime.limits],
            "dropped": master.config.dropped,
            "announce": Kept(on_started.fd if isinstance(on_started, Announcement) else -1),
            "log": master.log.hand_over(),
            "claim": master.claim.hand_over(),
            "listeners": listener.hand_over(),
            "access": access,
            "surroundings": runtime.surroundings.hand_over(),
            "files": runtime.watcher.hand_over(),
            "domains": master.domains.hand_over(),
            "tee": None if tee is None else tee.hand_over(),
            "runs": runs,
            "chronicles": master.report.hand_over(),
            "partner": None if master.partner is None else master.partner.hand_over(),
            **master.subsystems.hand_over(),
        }
        state["fds"] = find_kept(state)
        return state

    def _become(self, state_fd: int, fds: list[int]) -> None:
        """Execute the new program. Raises KernelError on failure, and never returns."""
        fds, program = [*fds, state_fd], [*find_program(self._files.start), *sys.argv[1:]]
        variable = MACHINE_VARIABLE if self._files.has_teller else VARIABLE
        environment = {**self._files.environ, variable: f"resume {state_fd}"}
        self._master.runs.prepare_exec()
        self._master.access.prepare_exec()
        try:
            let_survive(fds, survive=True)
            os.execve(program[0], program, environment)  # noqa: S606
        except OSError as error:
            let_survive(fds, survive=False)
            raise KernelError("execve", error.errno or 0, program[0]) from None

    def _on_trial_end(self) -> None:
        if self._trial is None:
            return
        why = self._end_trial() or self._find_risk(self._loop.now() - self._began)
        if why:
            self._give_up(why)
        else:
            self._is_tried = True
            self._look()

    def _end_trial(self) -> str:
        trial, self._trial = self._trial, None
        assert trial is not None
        self._loop.unwatch(trial.pidfd)
        self._loop.cancel_timer(TIMER)
        self._children.pop(trial.pid, None)
        return trial.finish()

    def _give_up(self, why: str) -> None:
        if self._trial is not None:
            self._end_trial()
        self._master.log.put(f"reexec: cancelled: {why}")
        tell, self._tell = self._tell, []
        for each in tell:
            each(why)


class Trial:
    """A child process that checks whether the new program can restore the saved state.

    The child gets `--version`, so that a release without re-exec support prints its version instead
    of starting a second master.
    """

    def __init__(self, files: Files, state_fd: int) -> None:
        """Start the child. The caller must call `finish`, and still owns `state_fd`.

        Raises:
            KernelError: The program cannot be started.
        """
        program = [*find_program(files.start), "--version"]
        environment = {**files.environ, VARIABLE: f"try {TRIAL_FD}"}
        # Unlike a pipe, a file cannot fill up and block a child that prints many warnings.
        self._output = native.memfd_create("lowsuper-dry-run")
        actions = [(os.POSIX_SPAWN_DUP2, self._output, target) for target in (1, 2)]
        actions.append((os.POSIX_SPAWN_DUP2, state_fd, TRIAL_FD))
        try:
            self.pid = os.posix_spawn(
                program[0], program, environment, file_actions=actions, setsigmask=()
            )
        except OSError as error:
            os.close(self._output)
            raise KernelError("spawn", error.errno or 0, program[0]) from None
        try:
            self.pidfd = native.pidfd_open(self.pid)
        except OSError:
            os.kill(self.pid, SIGKILL)  # not reaped yet, so the pid is still the child's
            os.close(self._output)
            raise

    def finish(self) -> str:
        """Kill the child if it still runs, and return an error message, or "" on success."""
        try:
            status = reap(self.pidfd)
            if status is None:
                send_signal(self.pidfd, SIGKILL)
            offset = max(0, os.fstat(self._output).st_size - LONGEST)
            text = os.pread(self._output, LONGEST, offset).decode("utf-8", "replace")
        finally:
            os.close(self.pidfd)
            os.close(self._output)
        if status == 0 and CONTENT in text:
            return ""
        last = text.strip().rpartition("\n")[2] or f"wait status {status}"
        return f"the new program cannot restore the master's state: {last}"


def find_program(start: str) -> list[str]:
    """Return the command that started this program, without its arguments.

    A relative script path is resolved against `start_directory`.

    Raises:
        KernelError: The command cannot be determined.
    """
    words = sys.orig_argv[: len(sys.orig_argv) - len(sys.argv) + 1]
    if not words or not sys.executable:
        raise KernelError("reexec", EINVAL, "", "cannot determine the interpreter's command line")
    if len(words) > 1 and not words[1].startswith("-"):
        script = os.path.join(start, words[1])
        if os.path.isfile(script) and os.access(script, os.X_OK):
            return [script, *words[2:]]  # an upgrade may have changed the script's #! line
        words[1] = script
    return [sys.executable, *words[1:]]
