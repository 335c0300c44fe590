"""Starts a master: loads the configuration, takes the instance lock and runs the event loop."""

from __future__ import annotations

import gc
import os

from lowsuper.core.errors import KernelError
from lowsuper.master.files import Files

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Protocol

    from lowsuper.control.instance import Claim
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.jail.channel import Gate
    from lowsuper.jail.inside import Supervise
    from lowsuper.log.master import Log
    from lowsuper.master.early import Early
    from lowsuper.master.process import MasterProcess
    from lowsuper.process.spawn import Spawner

    class Listener(Protocol):
        """The master's channel to its controlling process: `lowsuper run` or lowsuper-init."""

        @property
        def is_machine(self) -> bool:
            """Whether the master runs under lowsuper-init."""

        @property
        def early(self) -> Early | None:
            """Daemons that were started before the master."""

        def adapt(self, spec: MasterSpec) -> MasterSpec:
            """Return the configuration with the controlling process's overrides applied."""

        def rename(self, name: str) -> bool:
            """Choose another instance name after a conflict; return False if not allowed."""

        def begin_jailed(self) -> None:
            """Report that this process supervises a jail and is controlled by signals."""

        def relay(self, words: list[str]) -> None:
            """Forward a message from the jailed master to the controlling process."""

        def attach(
            self, master: MasterProcess, supervisor: Supervisor, jail_fd: int = -1, /
        ) -> None:
            """Connect the channel to a master whose event loop is about to start."""


COLLECT_AFTER = 50_000  # more objects than startup allocates; few of those are garbage


def _nothing() -> None:
    """Do nothing. The default callback when no process waits for startup."""


def start_master(arguments: list[str], teller: Listener | None = None) -> int:
    """Load the configuration, take the instance lock, run the master and return its exit code."""
    gc.set_threshold(COLLECT_AFTER)
    try:
        start = os.getcwd()
    except OSError as error:
        raise KernelError(
            "getcwd", error.errno or 0, "", "start lowsuper from a directory that exists"
        ) from error
    files = Files(arguments, start, teller)
    spec = files.load()
    from lowsuper.control.instance import TakenError, claim

    try:
        claimed = claim(spec, os.environ, arguments)
    except TakenError:
        if teller is None or not teller.rename(spec.name):
            raise
        spec = files.load()
        claimed = claim(spec, os.environ, arguments)
    try:
        return _run_claimed(spec, files, claimed, teller)
    finally:
        claimed.close()


def _run_claimed(
    spec: MasterSpec,
    files: Files,
    claimed: Claim,
    teller: Listener | None = None,
) -> int:
    """Daemonize if configured, open the log and run the master. The instance lock is held."""
    announce: Callable[[], None] = _nothing
    background = spec.daemonize or spec.daemonize2
    if background:
        from lowsuper.master.background import go_to_background

        ready = go_to_background(background)
        claimed.sign()
        if spec.daemonize2:
            announce = ready
    log = _open_log(spec, background)
    if claimed.problem:
        log.put(claimed.problem)
    files.follow(spec, log, background)
    prepared = ready if spec.daemonize else _nothing
    try:
        return _run_logged(spec, log, files, announce, prepared, claimed, teller)
    except BaseException:
        log.drain()  # the buffered lines may explain the error
        raise


def _run_logged(  # noqa: PLR0917
    spec: MasterSpec,
    log: Log,
    files: Files,
    announce: Callable[[], None],
    prepared: Callable[[], None],
    claimed: Claim,
    teller: Listener | None,
) -> int:
    """Run the master, in a jail if configured. Calls `prepared` before starting daemons."""
    if spec.jail is None:
        return _supervise(
            spec,
            log,
            files,
            announce,
            prepared=prepared,
            claim=claimed,
            teller=teller,
        )
    supervise: Supervise = _supervise
    if teller is not None:
        from functools import partial

        teller.begin_jailed()
        supervise = partial(_supervise, teller=teller)
    from lowsuper.master.jailer import Jailer

    jailer = Jailer(spec, log, files, announce, supervise, claim=claimed)
    if teller is not None:
        jailer.relay = teller.relay
    prepared()
    return jailer.run()


def _supervise(
    spec: MasterSpec,
    log: Log,
    files: Files | Gate,
    announce: Callable[[], None],
    *,
    spawner: Spawner | None = None,
    null_fd: int = -1,
    prepared: Callable[[], None] = _nothing,
    claim: Claim | None = None,
    teller: Listener | None = None,
) -> int:
    """Run a master in this process and return its exit code."""
    from lowsuper.core.events import Boot
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.master.process import MasterProcess

    master = MasterProcess(
        spec,
        log,
        files,
        announce,
        spawner=spawner,
        null_fd=null_fd,
        claim=claim,
    )
    master.begin(spec, None if teller is None else teller.early)
    prepared()
    supervisor = Supervisor(spec, master)
    if teller is not None:
        teller.attach(master, supervisor, -1 if isinstance(files, Files) else files.fd)
    supervisor.post(Boot())
    master.bind(supervisor)
    master.subsystems.begin(spec)
    return master.run()


def _open_log(spec: MasterSpec, background: str | None) -> Log:
    """Open the master's log, after reporting the configuration's warnings."""
    from lowsuper.log.master import Log

    log = Log(spec.log_date, spec.log_format)
    path = background or _first_log(spec)
    if spec.notices:
        from lowsuper.config.wording import format_problem

        for notice in spec.notices:
            log.put(format_problem(notice))
    if path:
        log.flush()
        log.open(path)
    return log


def _first_log(spec: MasterSpec) -> str | None:
    """Return the initial log file. `logto2` is opened only after any privilege drop."""
    drops = not spec.master_as_root and (spec.user is not None or spec.group is not None)
    return spec.logto if drops else spec.logto2 or spec.logto
