"""The order of hooks, and the consequences of their results.

Hooks run one at a time, phase by phase and in file order. The master state machine, the supervisor
of a jail (`jail.lifecycle`) and a jail's setup (`hooks.phase`) all follow `advance` and `check`.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.report.log_events import HookFailed, HookOutput, HookStarted
lazy from lowsuper.core.events import HookFinished
lazy from lowsuper.core.spec import hook as actions
lazy from lowsuper.core.spec.hook import Hook

EXIT_HOOK = 1
"""The exit code after a fatal failure of a hook."""


class HookStep(Record):
    """The next step in a sequence of hooks."""

    log: tuple[HookStarted | HookOutput, ...]  # the `print` hooks before `hook`, and its start
    hook: Hook | None = None  # to be run now, unless `exit_code` is set; None: no hook is left
    rest: tuple[Hook, ...] = ()  # the hooks that follow `hook`
    exit_code: int | None = None  # set if `hook` is an `exit` hook, which ends the sequence

    @property
    def output(self) -> tuple[str, ...]:
        """The lines of the `print` hooks."""
        return tuple(each.text for each in self.log if isinstance(each, HookOutput))


def advance(pending: tuple[Hook, ...]) -> HookStep:
    """Perform the leading `print` hooks, and select the hook that follows them."""
    log: list[HookStarted | HookOutput] = []
    for index, hook in enumerate(pending):
        log.append(HookStarted(*_describe(hook)))
        match hook.action:
            case actions.Print(text=text):
                log.append(HookOutput(text))
            case actions.Exit(code=code):
                return HookStep(tuple(log), hook, exit_code=code)
            case _:
                return HookStep(tuple(log), hook, pending[index + 1 :])
    return HookStep(tuple(log))


def check(hook: Hook, result: HookFinished, *, is_stopping: bool = False) -> HookFailed | None:
    """Return a hook's failure, or None. A fatal one ends the sequence.

    At the first start, the caller then exits with `EXIT_HOOK`. In a reload, it returns to the
    previous configuration.
    """
    if result.status == 0:
        return None
    is_safe = isinstance(hook.action, actions.Exec) and hook.action.safe
    is_harmless = is_safe or is_stopping or hook.phase in ("touch", "as-user-atexit")
    return HookFailed(*_describe(hook), result.status, not is_harmless, result.problem)


def _describe(hook: Hook) -> tuple[str, str]:
    """Return a hook's option name and value for a log event, hiding a private value."""
    return hook.origin.key, "(private)" if hook.private else hook.origin.value
