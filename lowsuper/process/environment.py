"""The environment, working directory and umask that the master's children inherit.

The configuration sets them at start-up and on each reload, and hooks can change them. Variables set
by hooks survive a reload. A hook's directory change is undone on reload, so that relative paths
resolve as before.
"""

from __future__ import annotations

import os

from lowsuper.core.errors import KernelError
from lowsuper.core.events import HookEnded
from lowsuper.core.hook import ChangeDirectory, SetVariable
from lowsuper.core.values import EnvChange
from lowsuper.process.plan import (
    Environment,
    build_environment,
    change_environment,
    identity_variables,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.handover import SavedEnvironment
    from lowsuper.core.model import MasterSpec
    from lowsuper.process.plan import Identity

FAILED = 1 << 8  # the wait status of exit(1)


class Surroundings:
    """The environment, working directory and umask for the master's next child process."""

    def __init__(self, say: Callable[[str], None]) -> None:
        """Capture the current environment and umask. Call `configure` or `restore` next."""
        self._say = say
        self._inherited = dict(os.environ)
        self._umask = os.umask(0)
        os.umask(self._umask)  # there is no other way to read it
        self._of_user: tuple[EnvChange, ...] = ()
        self._of_hooks: dict[str, EnvChange] = {}
        self._left: str | None = None
        self.environment = Environment({})

    def adopt(self, spec: MasterSpec) -> None:
        """Apply the configured environment, working directory and umask.

        Raises:
            OSError: The `chdir` directory cannot be entered.
        """
        self.restore(spec.env)
        if spec.chdir is not None:
            os.chdir(spec.chdir)
        os.umask(self._umask if spec.umask is None else spec.umask)

    def restore(self, env: tuple[EnvChange, ...]) -> None:
        """Rebuild the environment and undo any directory change made by a hook."""
        changes = (*env, *self._of_user, *self._of_hooks.values())
        self.environment = build_environment(self._inherited, changes)
        if self._left is not None:
            try:
                os.chdir(self._left)
            except OSError as error:
                self._say(str(KernelError("chdir", error.errno or 0, self._left)))
            self._left = None

    def hand_on(self) -> None:
        """Apply the hooks' variable changes to `os.environ`."""
        for change in self._of_hooks.values():
            if change.value is None:
                os.environ.pop(change.name, None)
            else:
                os.environ[change.name] = change.value

    def hand_over(self) -> SavedEnvironment:
        """Return the state for `resume` after a re-exec."""
        return {
            "variables": [(each.name, each.value) for each in self._of_hooks.values()],
            "return_directory": self._left,
            "umask": self._umask,
            "user": [(each.name, each.value) for each in self._of_user],
        }

    def resume(self, spec: MasterSpec, saved: SavedEnvironment) -> None:
        """Rebuild the environment. The working directory and the umask are inherited."""
        self._umask = saved["umask"]
        self._of_user = tuple(EnvChange(*each) for each in saved["user"])
        self._of_hooks = {name: EnvChange(name, value) for name, value in saved["variables"]}
        self.restore(spec.env)
        self._left = saved["return_directory"]

    def follow(self, identity: Identity) -> None:
        """Set HOME, USER and LOGNAME after the master has switched user."""
        if identity.name:
            changes = identity_variables(identity).items()
            self._of_user = tuple(EnvChange(name, value) for name, value in changes)
            self.environment = change_environment(self.environment, self._of_user)

    def change(self, deed: ChangeDirectory | SetVariable) -> HookEnded:
        """Run a hook that sets a variable or changes directory, and return its result."""
        if isinstance(deed, SetVariable):
            self._of_hooks[deed.change.name] = deed.change
            self.environment = change_environment(self.environment, (deed.change,))
            return HookEnded(0)
        try:
            before = os.getcwd()
            os.chdir(deed.path)
        except OSError as error:
            return HookEnded(FAILED, str(KernelError("chdir", error.errno or 0, deed.path)))
        if self._left is None:
            self._left = before
        return HookEnded(0)
