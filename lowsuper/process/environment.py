"""The environment, working directory and umask that the master's children inherit.

The configuration sets them at start-up and on each reload, and hooks can change them. Variables set
by hooks survive a reload. A hook's directory change is undone on reload, so that relative paths
resolve as before.
"""

from __future__ import annotations

import os

from lowsuper.core.events import HookFinished
from lowsuper.core.spec.hook import SetVariable
from lowsuper.core.spec.values import EnvChange
from lowsuper.linux import pathpolicy
from lowsuper.process.plan import (
    Environment,
    build_environment,
    change_environment,
    identity_variables,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.saved_state import SavedEnvironment
    from lowsuper.core.spec.hook import ChangeDirectory
    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.process.plan import UserIdentity

FAILED = 1 << 8  # the wait status of exit(1)


def enter_working_directory(path: str, spec: MasterSpec | None) -> None:
    """Change the master's working directory, against which `spec` has its paths resolved.

    Raises:
        OSError: The directory cannot be entered, or the path policy refuses it.
    """
    try:
        pathpolicy.change_directory(path, "replace")
    except pathpolicy.PathRefusedError:
        if spec is None:
            raise
        from lowsuper.config.paths import chdir_use

        pathpolicy.change_directory(path, chdir_use(spec))


class ExecContext:
    """The environment, working directory and umask for the master's next child process."""

    def __init__(self, log_line: Callable[[str], None]) -> None:
        """Capture the current environment and umask. Call `configure` or `restore` next."""
        self._log_line = log_line
        self._inherited = dict(os.environ)
        self._umask = os.umask(0)
        os.umask(self._umask)  # there is no other way to read it
        self._user_variables: tuple[EnvChange, ...] = ()
        self._hook_variables: dict[str, EnvChange] = {}
        self._return_directory: str | None = None
        self._spec: MasterSpec | None = None
        self.environment = Environment({})

    def configure(self, spec: MasterSpec) -> None:
        """Apply the configured environment, working directory and umask.

        Raises:
            OSError: The `chdir` directory cannot be entered.
        """
        self._spec = spec
        self.restore(spec.env)
        if spec.chdir is not None:
            enter_working_directory(spec.chdir, spec)
        os.umask(self._umask if spec.umask is None else spec.umask)

    def restore(self, env: tuple[EnvChange, ...]) -> None:
        """Rebuild the environment and undo any directory change made by a hook."""
        changes = (*env, *self._user_variables, *self._hook_variables.values())
        self.environment = build_environment(self._inherited, changes)
        if self._return_directory is not None:
            try:
                pathpolicy.change_directory(self._return_directory, "replace")
            except OSError as error:
                self._log_line(str(pathpolicy.wrap("chdir", self._return_directory, error)))
            self._return_directory = None

    def export_hook_variables(self) -> None:
        """Apply the hooks' variable changes to `os.environ`."""
        for change in self._hook_variables.values():
            if change.value is None:
                os.environ.pop(change.name, None)
            else:
                os.environ[change.name] = change.value

    def save_state(self) -> SavedEnvironment:
        """Return the state for `resume` after a re-exec."""
        return {
            "variables": [(each.name, each.value) for each in self._hook_variables.values()],
            "return_directory": self._return_directory,
            "umask": self._umask,
            "user": [(each.name, each.value) for each in self._user_variables],
        }

    def resume(self, spec: MasterSpec, saved: SavedEnvironment) -> None:
        """Rebuild the environment. The working directory and the umask are inherited."""
        self._spec, self._umask = spec, saved["umask"]
        self._user_variables = tuple(EnvChange(*each) for each in saved["user"])
        self._hook_variables = {name: EnvChange(name, value) for name, value in saved["variables"]}
        self.restore(spec.env)
        self._return_directory = saved["return_directory"]

    def set_user(self, identity: UserIdentity) -> None:
        """Set HOME, USER and LOGNAME after the master has switched user."""
        if identity.name:
            changes = identity_variables(identity).items()
            self._user_variables = tuple(EnvChange(name, value) for name, value in changes)
            self.environment = change_environment(self.environment, self._user_variables)

    def apply_hook(self, action: ChangeDirectory | SetVariable) -> HookFinished:
        """Run a hook that sets a variable or changes directory, and return its result."""
        if isinstance(action, SetVariable):
            self._hook_variables[action.change.name] = action.change
            self.environment = change_environment(self.environment, (action.change,))
            return HookFinished(0)
        try:
            before = os.getcwd()
            enter_working_directory(action.path, self._spec)
        except OSError as error:
            return HookFinished(FAILED, str(pathpolicy.wrap("chdir", action.path, error)))
        if self._return_directory is None:
            self._return_directory = before
        return HookFinished(0)
