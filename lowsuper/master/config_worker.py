"""Reread the configuration in a worker process and pass the result to the master.

Reading files, running commands and parsing thousands of daemons must not block the event loop.
Nor must loading the checker, so only the worker executes its modules.
"""

from __future__ import annotations

import os
from _pickle import UnpicklingError
from collections.abc import Callable, Iterator, Mapping
from io import BytesIO

from lowsuper.config.advice.diagnostics import format_error_lines, format_problem
from lowsuper.control.spec_transfer import TIMEOUT, dump, load, pack, unpack
from lowsuper.control.worker import start_task, timeout_message
from lowsuper.core.base.errors import KernelError, LowsuperError
from lowsuper.core.reload.changes import reject_emptied_files
from lowsuper.core.reload.names import keep_names
from lowsuper.linux import passwd, ports
from lowsuper.linux.fork import CHANNEL_FD, die_with
from lowsuper.linux.loop import format_traceback
from lowsuper.linux.primitives import _signal
lazy from lowsuper.check import changes, problems
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.hooks.new_directories import FormerDirectory
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.process.worker import Worker

type ReadConfig = Callable[[], MasterSpec]
type Judge = Callable[[MasterSpec, MasterSpec], list[ConfigProblem]]
type ResultCallback = Callable[[MasterSpec | None, list[str]], None]

MAX_WORKERS = 8  # includes killed workers that have not exited yet
TIMER_KEY = "reading"


def reread(read: ReadConfig, active: MasterSpec, started: Mapping[str, DaemonSpec]) -> MasterSpec:
    """Read the files again."""
    return keep_names(active, started, reject_emptied_files(active, read()))


class ConfigWorker:
    """Reads and checks the configuration in a worker process, one read at a time."""

    def __init__(
        self, loop: EventLoop, on_result: ResultCallback, former: list[FormerDirectory]
    ) -> None:
        """Set the callback.

        Args:
            on_result: Receives the configuration and its new warnings, or None and the errors.
            former: A list that the judge may extend. The worker's entries are copied back.
        """
        self._former = former
        self._loop = loop
        self._on_result = on_result
        self._worker: Worker | None = None
        self._worker_count = 0  # workers that have not exited
        self._parts: list[bytes] = []
        self._current: dict[str, DaemonSpec] = {}

    def start(self, active: MasterSpec, read: ReadConfig, judge: Judge, unchecked: Judge) -> None:
        """Start reading the configuration, cancelling any read in progress.

        Args:
            active: The active configuration.
            read: Returns the new one.
            judge: Returns the problems of a change from one to the other. An error rejects it.
            unchecked: Replaces `judge` if no worker can be started.
        """
        self.close()
        self._current = {each.name: each for each in active.daemons}
        self._parts = []

        def work(_: EventLoop) -> Iterator[bytes]:
            return _run_worker(read, judge, active, self._current, self._former)

        if self._worker_count >= MAX_WORKERS:
            self._on_result(
                None,
                [f"cannot read the configuration: {MAX_WORKERS} earlier reads are still blocked"],
            )
            return
        try:
            self._worker = start_task(self._loop, work, self._on_output, self._on_worker_exit)
        except KernelError:
            # The new configuration may fix the cause of the fork failure, so read it in this
            # process even though that blocks the event loop. Only a worker may act as another user.
            self._finish(*read_and_judge(read, unchecked, active))
            return
        self._worker_count += 1
        self._loop.set_timer(TIMER_KEY, self._loop.now() + TIMEOUT, self._on_timeout)

    def close(self) -> None:
        """Cancel the read in progress without calling `on_result`."""
        self._loop.cancel_timer(TIMER_KEY)
        if self._worker is not None:
            self._worker.close()
            self._worker = None

    def _finish(self, spec: MasterSpec | None, lines: list[str]) -> None:
        self.close()
        self._current = {}
        self._on_result(spec, lines)

    def _on_timeout(self) -> None:
        self._finish(None, [f"cannot read the configuration: {timeout_message(TIMEOUT)}"])

    def _on_worker_exit(self, _status: int) -> None:
        self._worker_count -= 1

    def _on_output(self) -> None:
        worker = self._worker
        assert worker is not None, "the worker is already closed"
        try:
            while data := worker.read():
                self._parts.append(data)
        except OSError as error:
            self._finish(None, [f"cannot receive the configuration from the worker: {error}"])
            return
        if data is None:
            self._process_batch(self._unpack(BytesIO(b"".join(self._parts))))
            self._parts = []

    def _process_batch(self, steps: Iterator[bytes]) -> None:
        """Deserialize one batch, and schedule the next for the following loop iteration."""
        try:
            next(steps)
        except StopIteration:
            return
        except EOFError, UnpicklingError:
            self._finish(None, ["cannot read the configuration: the worker exited unexpectedly"])
            return
        self._loop.set_timer(TIMER_KEY, self._loop.now(), lambda: self._process_batch(steps))

    def _unpack(self, file: BytesIO) -> Iterator[bytes]:
        lines, reserved_ports, former = load(file)
        self._former += former
        if reserved_ports is None:
            self._finish(None, lines)
            return
        passwd.load_cache(load(file))
        spec = yield from unpack(file, self._current)
        try:
            for each in reserved_ports:
                ports.reserve_port(*each)
        except KernelError as error:
            self._finish(None, [str(error)])
        else:
            self._finish(spec, lines)


def read_and_judge(
    read: ReadConfig, judge: Judge, active: MasterSpec
) -> tuple[MasterSpec | None, list[str]]:
    """Return the configuration and its new warnings, or None and the errors."""
    try:
        spec = read()
        found = [*changes.select_new(spec.notices, active.notices), *judge(active, spec)]
        found = problems.deduplicate(found, spec.daemons)
    except (LowsuperError, OSError, ImportError) as error:
        return None, format_error_lines(error)
    if errors := [each for each in found if each.is_error]:
        return None, list(map(format_problem, errors))
    return spec, list(map(format_problem, found))


def _run_worker(
    read: ReadConfig,
    judge: Judge,
    active: MasterSpec,
    current: Mapping[str, DaemonSpec],
    former: list[FormerDirectory],
) -> Iterator[bytes]:
    """Read and serialize the configuration. This runs in the worker process."""
    old_ports = ports.list_ports()
    users = passwd.start_caching()
    master = os.getppid()
    try:
        spec, lines = read_and_judge(read, judge, active)
        die_with(master)
    except Exception as error:  # the worker has no log, so send the traceback to the master
        yield dump(([f"cannot read the configuration: {format_traceback(error)}"], None, former))
        return
    if spec is None:
        yield dump((lines, None, former))
        return
    new_ports = ports.list_ports()
    yield dump((lines, new_ports, former))
    yield dump(users)
    yield from pack(spec, current)
    if new_ports != old_ports:
        # Keep the new ports reserved. The master kills this worker after it has bound them.
        os.close(CHANNEL_FD)
        _signal.pause()
