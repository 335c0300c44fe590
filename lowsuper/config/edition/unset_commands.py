"""Apply `require_variables` to the commands of a specification.

A variable that no line can supply is an error. If a daemon has an `envfile` or an image, which are
not read yet, `check.start` decides that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from lowsuper.config import secrets
from lowsuper.config.edition.env import VARIABLE
from lowsuper.config.paths import find_origin, list_hook_paths
from lowsuper.config.read.expand import explain_unset
from lowsuper.core.spec.command import REQUIRED, parse_command
from lowsuper.core.spec.hook import Exec, SetVariable
from lowsuper.core.spec.lifecycle import LIFECYCLE_KEYS, expand_mode_of, parse_lifecycle_command
from lowsuper.core.spec.required_variables import list_required, require_variables
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.core.spec.hook import Hook
lazy from lowsuper.core.spec.legion import LegionHook
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import Command, ConfigOrigin

# The master or the shell may set these variables at a start.
_LATE_NAMES = (
    *("HOME", "USER", "LOGNAME", "PATH", "PWD", "PPID"),
    *("MAINPID", "NOTIFY_SOCKET", "CREDENTIALS_DIRECTORY"),
)
_LATE_PREFIXES = ("LOWSUPER_", "LISTEN_", "WATCHDOG_", "UWSGI_")


class CommandRewriter:
    """Rewrites the commands of one specification."""

    def __init__(self, spec: MasterSpec, lines: Sequence[Option], inherited: Iterable[str]) -> None:
        """`lines` have unset references, and `inherited` names the variables of the master."""
        self.problems: list[ConfigProblem] = []
        self.handled: set[tuple[str, int]] = set()  # the lines that need no warning
        self._spec = spec
        self._unset: dict[tuple[str, int], set[str]] = {}
        for option in lines:
            self._unset.setdefault(option.origin.place, set()).update(option.unset)
        self._common = {*inherited, *_LATE_NAMES, *(each.name for each in spec.env)}
        for hook in spec.hooks:
            if isinstance(hook.action, SetVariable):
                self._common.add(hook.action.change.name)

    def rewrite(self) -> MasterSpec:
        """Return a specification whose commands fail without their variables."""
        spec = self._spec
        legions = [x.replace(hooks=tuple(map(self._rewrite_event, x.hooks))) for x in spec.legions]
        alerts = []
        for text in spec.on_failure:
            origin = find_origin(spec, ("on-failure",), text)
            alerts.append(self._rewrite_lifecycle(text, origin, None, is_template=False))
        return spec.replace(
            daemons=tuple(map(self._rewrite_daemon, spec.daemons)),
            hooks=tuple(map(self._rewrite_hook, spec.hooks)),
            legions=tuple(legions),
            on_failure=tuple(alerts),
        )

    def _rewrite_daemon(self, daemon: DaemonSpec) -> DaemonSpec:
        origin = daemon.origin
        unset: set[str] = set()
        for line in (origin, *origin.settings):
            unset.update(self._unset.get(line.place, ()))
        if not unset:
            return daemon
        self._check_env(daemon, unset)
        self._check_templates(daemon, unset)
        line = origin.of_key("command", daemon.command.text)
        daemon = daemon.replace(command=self._rewrite_command(daemon.command, line, daemon))
        texts: dict[tuple[str, str], str] = {}  # the new ones, by key and old text
        for key in LIFECYCLE_KEYS:
            is_template = bool(expand_mode_of(daemon, key))
            for old in getattr(daemon, key):
                line = origin.of_key(key, old)
                texts[key, old] = self._rewrite_lifecycle(
                    old, line, daemon, is_template=is_template
                )
            daemon = daemon.replace(**{key: tuple(texts[key, x] for x in getattr(daemon, key))})
        for key, probe in (("ready", daemon.ready), ("health", daemon.health)):
            if probe is not None and probe.kind == "exec":
                line = origin.of_key(key, probe.target)
                target = self._rewrite_text(probe.target, line, daemon, is_template=False)
                daemon = daemon.replace(**{key: probe.replace(target=target)})
        # `of_key` tells the lines of a repeated key apart by their text.
        lines = (x.replace(value=texts.get((x.key, x.value), x.value)) for x in origin.settings)
        return daemon.replace(origin=origin.replace(settings=tuple(lines)))

    def _check_env(self, daemon: DaemonSpec, unset: Collection[str]) -> None:
        """Report the missing variables of `env`, whose references `unset.prepare` has marked."""
        for change in daemon.env:
            for name in sorted(unset):
                if f"{VARIABLE}{{{name}}}" not in (change.value or ""):
                    continue
                others = daemon.replace(env=tuple(x for x in daemon.env if x is not change))
                if self._lacks(others, name):
                    origin = daemon.origin.of_key("env", f"{change.name}=")
                    value = f"{change.name}={change.value}".replace(VARIABLE, "$")
                    is_whole = change.value == f"{VARIABLE}{{{name}}}"
                    self._refuse(origin.replace(value=value), name, daemon, is_public=is_whole)

    def _check_templates(self, daemon: DaemonSpec, unset: set[str]) -> None:
        """Report the missing variables of the templates, which cannot use those of the daemon."""
        if daemon.expand_file:
            return
        for key in ("env_default", "env_expand"):
            for change in getattr(daemon, key):
                for name in sorted(unset - self._common):
                    if f"${{{name}{REQUIRED}" in (change.value or ""):
                        self._refuse(daemon.origin.of_key(key, f"{change.name}="), name, daemon)

    def _rewrite_event(self, hook: LegionHook) -> LegionHook:
        if hook.command is None:
            return hook
        return hook.replace(command=self._rewrite_command(hook.command, hook.origin, None))

    def _rewrite_hook(self, hook: Hook) -> Hook:
        """Return a hook that fails without its variable, so that nothing relies on its work."""
        if isinstance(hook.action, Exec):
            command = self._rewrite_command(hook.action.command, hook.origin, None)
            return hook.replace(action=hook.action.replace(command=command))
        for name in sorted(self._unset.get(hook.origin.place, ())):
            if any(f"$({name})" in each.path for each in list_hook_paths(hook)):
                self._refuse(hook.origin, name, None)
                failure = parse_command(f"echo variable {name} is not set >&2; exit 78")
                return hook.replace(action=Exec(failure))
        return hook

    def _rewrite_command(
        self, command: Command, origin: ConfigOrigin, daemon: DaemonSpec | None
    ) -> Command:
        is_template = daemon is not None and bool(daemon.expand_command)
        text = self._rewrite_text(command.text, origin, daemon, is_template=is_template)
        if text == command.text:
            return command
        new = parse_command(text)
        if command.shell and new.shell:  # `binsh` may have chosen another shell
            return new.replace(argv=(command.argv[0], *new.argv[1:]))
        return new

    def _rewrite_lifecycle(
        self, text: str, origin: ConfigOrigin, daemon: DaemonSpec | None, *, is_template: bool
    ) -> str:
        line = parse_lifecycle_command(text).command.text
        prefixes = text.removesuffix(line)
        return prefixes + self._rewrite_text(line, origin, daemon, is_template=is_template)

    def _rewrite_text(
        self, text: str, origin: ConfigOrigin, daemon: DaemonSpec | None, *, is_template: bool
    ) -> str:
        names = self._unset.get(origin.place)
        if not names:
            return text
        result = require_variables(text, names, is_template=is_template)
        if result != text:
            self.handled.add(origin.place)
        for name in list_required(result):
            if self._lacks(daemon, name):
                self._refuse(origin, name, daemon)
        return result

    def _lacks(self, daemon: DaemonSpec | None, name: str) -> bool:
        """Return whether a variable is certain to be unset for a daemon, or for the master."""
        jail = self._spec.jail
        if name in self._common or name.startswith(_LATE_PREFIXES) or (jail and jail.image):
            return False
        if daemon is None:
            return True
        if daemon.envfile or daemon.expand_file or daemon.image:
            return False
        changes = (*daemon.env, *daemon.env_default, *daemon.env_expand)
        return all(each.name != name for each in changes)

    def _refuse(
        self, origin: ConfigOrigin, name: str, daemon: DaemonSpec | None, *, is_public: bool = True
    ) -> None:
        """Report a variable. Unless `is_public`, its name may be a part of a password."""
        self.handled.add(origin.place)
        reason, advice = explain_unset(name if is_public or "_" in name else secrets.HIDDEN)
        problem = ConfigProblem(origin, reason, daemon.name if daemon else "", advice)
        self.problems.append(problem.replace(is_error=False, spares_boot=True))
