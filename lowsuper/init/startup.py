"""Follows the boot master's startup, so that a slow or blocked hook cannot prevent the fallback."""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.core.base.units import SECOND, Ns, format_duration
from lowsuper.core.master.states import BOOTING, ENDED, STARTED, STOPPING
lazy from lowsuper.core.spec.values import ConfigOrigin
lazy from lowsuper.master.master import MasterProcess

UP_TIMER = "up"
HOOK_TIMER = "startup hook"
STABLE_UPTIME: Ns = 30 * SECOND  # a master that runs this long is not in a crash loop
HOOK_TIMEOUT: Ns = 300 * SECOND  # the default if there is a fallback configuration or an old root


class StartupMonitor:
    """Decides when the master counts as started, and kills a startup hook that takes too long."""

    def __init__(
        self,
        master: MasterProcess,
        hook_timeout: Ns | None,
        on_started: Callable[[], None],
        on_hook: Callable[[Ns], None],
        *,
        has_alternative: bool,
    ) -> None:
        """Start monitoring. Call `poll` after each event loop iteration until `is_complete`.

        Args:
            hook_timeout: The configured limit for each hook, or None for the default.
            on_hook: Called with the timeout when a hook that has one begins.
            has_alternative: A fallback configuration or an old root can be booted. Otherwise, the
                time spent in hooks counts as uptime: lowsuper-init then retries a slow failure
                indefinitely, since the awaited device may still appear.
        """
        if hook_timeout is None and has_alternative:
            hook_timeout = HOOK_TIMEOUT
        self._master = master
        self._hook_timeout = hook_timeout
        self._on_started = on_started
        self._on_hook = on_hook
        self._remaining_tasks = -1  # identifies the running hook
        self._counts_uptime = False
        self._last_hook: ConfigOrigin | None = None
        self.has_timed_out = False  # the last hook was killed
        self.is_complete = False
        if not has_alternative:
            self._count_uptime()

    def poll(self) -> None:
        """Update the timers for the master's current state."""
        state = self._master.supervisor.master
        loop = self._master.loop
        if state.phase != BOOTING or state.hook is None:
            loop.cancel_timer(HOOK_TIMER)
        if state.phase in (STOPPING, ENDED):
            return
        if state.phase != BOOTING:
            self.is_complete = True
            loop.cancel_timer(UP_TIMER)
            self._on_started()
        elif STARTED in state.tasks:  # a daemon that never becomes ready is no failed start
            self._last_hook = None
            self.has_timed_out = False
            self._count_uptime()
        elif state.hook is not None and len(state.tasks) != self._remaining_tasks:
            self._remaining_tasks = len(state.tasks)
            self._last_hook = state.hook.origin
            self.has_timed_out = False
            if self._hook_timeout is not None:
                loop.set_timer(HOOK_TIMER, Ns(loop.now() + self._hook_timeout), self._kill_hook)
                self._on_hook(self._hook_timeout)

    def describe_failure(self) -> list[str]:
        """Return what is known about a failed start."""
        spec = self._master.spec
        hook = self._last_hook
        lines = []
        if hook is not None:
            outcome = "timed out" if self.has_timed_out else "was the last hook that ran"
            lines.append(f"{hook.file}:{hook.line}: {hook.key} {outcome}")
        return [*lines, f"see {spec.logto2 or spec.logto or 'the console'} for details"]

    def _count_uptime(self) -> None:
        loop = self._master.loop
        if not self._counts_uptime:
            self._counts_uptime = True
            loop.set_timer(UP_TIMER, Ns(loop.now() + STABLE_UPTIME), self._on_started)

    def _kill_hook(self) -> None:
        assert self._last_hook is not None
        assert self._hook_timeout is not None
        self.has_timed_out = True
        self._master.log_line(
            f"{self._last_hook.key}: timed out after {format_duration(self._hook_timeout)}; "
            "killing the hook (see hook_timeout)"
        )
        self._master.context.hooks.kill()
