"""Check a configuration against the users, programs and files of a system.

This module performs no I/O; all queries go through `SystemFacts`.
"""

from __future__ import annotations

from contextlib import contextmanager

from lowsuper.check.host_support import check_limits
from lowsuper.check.path_refusals import find_exposed_envfiles, has_root_access
from lowsuper.check.reasons import BAD_EXECUTABLE_FORMAT, READ_ONLY
from lowsuper.config.paths import (
    ETCD_FILES,
    ConfiguredPath,
    find_origin,
    list_daemon_paths,
    list_master_paths,
    with_chdir_use,
)
from lowsuper.core.base.errors import KernelError, SpawnPlanError
from lowsuper.core.spec.command import ends_with_exec, find_program
from lowsuper.core.spec.hook import Exec
from lowsuper.core.spec.lifecycle import (
    ON_FAILURE,
    POST_STOP,
    PRE_START,
    RELOAD_COMMAND,
    STOP_COMMAND,
    parse_lifecycle_command,
)
from lowsuper.core.spec.model import LOG_FILE_HOOKS
from lowsuper.core.spec.patterns import split_pattern
from lowsuper.core.spec.protection import hides
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.linux.inotify import locate_file
from lowsuper.log.streams import backup_name, stream_of_master
from lowsuper.process import exposure
from lowsuper.process.plan import DEFAULT_PATH
from lowsuper.process.user import check_switchable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from typing import Protocol

    from lowsuper.core.spec.hook import Hook
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.spec.values import Command, EnvChange
    from lowsuper.process.plan import UserIdentity

    EnvFile = tuple[Sequence[EnvChange], Sequence[tuple[str, str, bool]]]
    """A parsed envfile: its environment changes, and (reason, advice, is_error) per problem."""

    class SystemFacts(Protocol):
        """Queries about the host or a jail. An `identity` of None means the master's user."""

        def resolve_identity(
            self,
            user: str | None,
            group: str | None,
            origin: ConfigOrigin,
            daemon: str = "",
            add_groups: Sequence[str] = (),
        ) -> UserIdentity | None:
            """Resolve user and group names to IDs, or raise PlanError."""

        def is_directory(self, path: str) -> bool:
            """Return whether the path is a directory."""

        def exists(self, path: str) -> bool:
            """Return whether the path exists."""

        def find_program(
            self, program: str, directory: str, path: str = "", identity: UserIdentity | None = None
        ) -> str:
            """Return the path of a program, or "" if not found. `path` overrides PATH."""

        def check_credential(self, path: str, identity: UserIdentity | None) -> str:
            """Return an error message if the file cannot be used as a credential, else ""."""

        @property
        def environ(self) -> Mapping[str, str]:
            """The environment that daemons inherit."""

        def read_envfile(
            self, path: str, identity: UserIdentity | None, syntax: str = "sh"
        ) -> EnvFile:
            """Parse an `envfile`; return its variables and its problems."""

        def supplementary_groups(self, number: str) -> str:
            """Return the supplementary group IDs of a numeric user, separated by commas."""

        def check_program(self, path: str, identity: UserIdentity | None, *, by_shell: bool) -> str:
            """Return an error message if the program cannot be executed, else ""."""

        def is_program(self, path: str) -> bool:
            """Return whether the path is an executable ELF file or #! script."""

        def check_pidfile(self, path: str) -> str:
            """Return why an existing pidfile would be rejected, else ""."""

        def check_writable(self, path: str, identity: UserIdentity | None) -> str:
            """Return an error message if the user cannot write to the path, else ""."""

        def find_state_directory(self, path: str | None, identity: UserIdentity | None) -> str:
            """Return the directory in which the master stores records of smart daemons."""

        def check_state_directory(self, path: str, identity: UserIdentity | None) -> str:
            """Return an error message if the path cannot be the state directory, else ""."""

        def check_timezone(self, name: str) -> str:
            """Return an error message if the time zone is unknown, else ""."""

        def check_cgroup(self, path: str) -> str:
            """Return an error message if the path cannot be used as a cgroup, else ""."""

        def check_controller(self, controller: str) -> str:
            """Return an error message if the cgroup controller is unavailable, else ""."""

        def describe_untrusted_writers(self, directory: str, identity: UserIdentity | None) -> str:
            """Describe an untrusted user that can replace files in a directory, or return ""."""

        def find_refusal(
            self, configured: ConfiguredPath, uid: int, master_uid: int
        ) -> tuple[str, bool]:
            """Return why the path policy refuses a path, or "", and whether a link is the cause."""


_WATCH_ADVICE = "the file will be detected once it is created"
_DIRECTORY_FIELDS = (
    ("pidfile", "pidfile"),
    ("pidfile2", "pidfile2"),
    ("safe_pidfile", "safe-pidfile"),
    ("daemonize", "daemonize"),
    ("daemonize2", "daemonize2"),
    ("logto", "logto"),
    ("logto2", "logto2"),
)


class _ConfigChecker:
    """Collects the problems of one configuration."""

    def __init__(self, spec: MasterSpec, facts: SystemFacts) -> None:
        self._spec = spec
        self._facts = facts
        self._untrusted = exposure.pack_for_daemons(spec)
        self._problems: list[ConfigProblem] = []
        has_hooks = any(hook.origin.key not in LOG_FILE_HOOKS for hook in spec.hooks)
        # What might create a missing path before it is used. Without one, that is an error.
        self._creator = "a hook" if has_hooks else ""
        self._after_oneshots = _find_after_oneshots(spec.daemons)
        self._file = spec.files[0] if spec.files else "command line"
        self._master_uid = 0  # after the privilege drop

    @property
    def _missing_is_error(self) -> bool:
        return not self._creator

    @contextmanager
    def _preceded_by(self, creator: str, condition: object) -> Iterator[None]:
        """If the condition holds, assume in the block that `creator` may create missing paths."""
        before = self._creator
        self._creator = creator if condition else before
        try:
            yield
        finally:
            self._creator = before

    def check(self) -> list[ConfigProblem]:
        """Run all checks and return the problems found."""
        spec = self._spec
        self._check_master_paths()
        self._check_control_users()
        user = self._resolve(spec.user, spec.group, self._origin("uid"), add_groups=spec.add_groups)
        self._master_uid = 0 if user is None or spec.master_as_root else user.uid
        for path in list_master_paths(spec):
            self._check_policy(with_chdir_use(spec, path))
        for hook in spec.hooks:
            drops = hook.phase.startswith("as-user") and not spec.master_as_root
            self._check_hook(hook, user if drops else None)
        if spec.legions:
            self._check_legions()
        for daemon in spec.daemons:
            with self._preceded_by("a oneshot", daemon.name in self._after_oneshots):
                self._check_daemon(daemon, user)
        if any(daemon.pidfile is not None for daemon in spec.daemons):
            self._check_state_directory(None if spec.master_as_root else user)
        return self._problems

    def _origin(self, key: str, value: str = "") -> ConfigOrigin:
        """Return the file and line at which a master option was set."""
        for origin in reversed(self._spec.origins):
            if origin.key == key and value in ("", origin.value):
                return origin
        return ConfigOrigin(self._file, 0, key, value)

    def _report(
        self,
        origin: ConfigOrigin,
        reason: str,
        daemon: str = "",
        advice: str = "",
        *,
        is_error: bool,
    ) -> None:
        self._problems.append(ConfigProblem(origin, reason, daemon, advice, is_error=is_error))

    def _resolve(
        self,
        user: str | None,
        group: str | None,
        origin: ConfigOrigin,
        daemon: str = "",
        add_groups: Sequence[str] = (),
    ) -> UserIdentity | None:
        try:
            return self._facts.resolve_identity(user, group, origin, daemon, add_groups)
        except SpawnPlanError as error:
            for problem in error.problems:
                location = problem.origin
                if not daemon:
                    location = self._origin(location.key, location.value)
                self._problems.append(problem.replace(origin=location))
            return None

    def _check_policy(self, configured: ConfiguredPath, uid: int = 0) -> None:
        """Report a path that the path policy refuses. `uid` is the user of its daemon."""
        is_before_drop = not configured.daemon and not configured.is_after_drop
        if configured.is_below_chdir:
            configured = configured.replace(path=join_path(self._spec.chdir or "", configured.path))
        reason, is_link = self._facts.find_refusal(
            configured, uid or self._master_uid, 0 if is_before_drop else self._master_uid
        )
        if reason:  # a hook may well change the owner of a file
            is_error = is_link or self._missing_is_error
            self._report(configured.origin, reason, configured.daemon, is_error=is_error)

    def _check_master_paths(self) -> None:
        """Check the directories and the cgroup that the master's options refer to."""
        chdir = self._spec.chdir
        if chdir is not None and not self._facts.is_directory(chdir):
            self._report_missing(self._origin("chdir", chdir), "not a directory")
        for field, key in _DIRECTORY_FIELDS:
            self._check_parent(key, getattr(self._spec, field))
        if self._spec.cgroup is not None and (
            reason := self._facts.check_cgroup(self._spec.cgroup)
        ):
            self._report(self._origin("cgroup"), reason, is_error=True)
        self._check_backup_name()
        for path in self._spec.master_fifo:
            self._check_parent("master-fifo", path)
        for path in self._spec.touch_reload:
            self._check_parent("touch-reload", path, is_watched=True)
        for path in self._spec.touch_logrotate:
            self._check_parent("touch-logrotate", path, is_watched=True)
        for path in self._spec.touch_logreopen:
            self._check_parent("touch-logreopen", path, is_watched=True)

    def _check_backup_name(self) -> None:
        spec = self._spec
        path = spec.daemonize or spec.daemonize2 or spec.logto2 or spec.logto
        if path is None or spec.log_backupname is None:
            return
        stream = stream_of_master(spec, locate_file(path))
        if "/" in stream.backup:
            stream = stream.replace(backup=join_path(spec.chdir or "", stream.backup))
        try:
            backup_name(stream)
        except KernelError as error:
            self._report(self._origin("log-backupname"), error.advice, is_error=True)

    def _check_control_users(self) -> None:
        """Check that the users and groups in the access rules of the control socket exist."""
        user, group = self._spec.control_owner or ("0", None)
        named = [("control-owner", user), ("control-owner", f"@{group or 0}")]
        named += [("control-allow", rule.who) for rule in self._spec.control_allow]
        for key, who in named:
            name = who.removeprefix("@")
            if name.isdecimal():
                continue
            origin = find_origin(self._spec, (key,), name)
            try:
                self._facts.resolve_identity(*((name, "0") if name == who else ("0", name)), origin)
            except SpawnPlanError as error:
                self._problems.append(error.problem.replace(origin=origin))

    def _check_parent(self, key: str, path: str | None, *, is_watched: bool = False) -> None:
        """Check that a file's directory exists. For a watched file, only warn."""
        if path is None:
            return
        if is_watched:
            self._check_watch(self._origin(key, path), path)
        parent = join_path(self._spec.chdir or "", path).rpartition("/")[0] or "."
        if path.startswith("/") and path.count("/") == 1:
            return
        if self._facts.is_directory(parent):
            return
        origin, reason = self._origin(key, path), f"directory {parent} does not exist"
        if is_watched:
            self._report(origin, reason, advice=_WATCH_ADVICE, is_error=False)
        else:
            self._report_missing(origin, reason)

    def _report_missing(
        self, origin: ConfigOrigin, reason: str, daemon: str = "", advice: str = ""
    ) -> None:
        if not self._missing_is_error:
            advice = "; ".join(
                text for text in (advice, f"ignore this if {self._creator} creates it") if text
            )
        self._report(origin, reason, daemon, advice, is_error=self._missing_is_error)

    def _check_state_directory(self, master: UserIdentity | None) -> None:
        path = self._facts.find_state_directory(self._spec.state_dir, master)
        reason = self._facts.check_state_directory(path, master)
        if reason:
            advice = "use a directory that only root and the master's user can modify"
            if reason.endswith(READ_ONLY):
                advice = "set state-dir and runtime-dir to writable directories"
            self._report(
                self._origin("state-dir", path),
                reason,
                advice=advice,
                is_error=self._missing_is_error,
            )

    def _check_hook(self, hook: Hook, identity: UserIdentity | None) -> None:
        directory = self._spec.chdir or ""
        self._check_parent(hook.origin.key, hook.path or None, is_watched=True)
        if not isinstance(hook.action, Exec):
            return
        problem = self._check_command(hook.action.command, directory, identity)
        if problem is not None:
            self._report(hook.origin, problem[0], advice=problem[1], is_error=True)

    def _check_legions(self) -> None:
        """Check the legion user, the legion hook commands and the TLS files for etcd."""
        spec = self._spec
        if spec.legion_user is not None:
            origin = self._origin("legion-user")
            try:
                self._facts.resolve_identity(spec.legion_user, None, origin)
            except SpawnPlanError as error:
                self._problems.append(error.problem.replace(origin=origin))
        for legion in spec.legions:
            for hook in legion.hooks:
                if hook.command is None:
                    continue
                problem = self._check_command(hook.command, spec.chdir or "", None)
                if problem is not None:
                    self._report(hook.origin, problem[0], advice=problem[1], is_error=True)
            etcd = legion.etcd
            files = () if etcd is None else (etcd.ca, etcd.certificate, etcd.key)
            for key, path in zip(ETCD_FILES, files, strict=False):
                if path is not None and not self._facts.exists(path):
                    origin = self._origin(key, f"{legion.name} {path}")
                    self._report_missing(origin, f"file {path} does not exist")

    def _check_daemon(self, daemon: DaemonSpec, master: UserIdentity | None) -> None:
        identity = master
        user, group = daemon.user, daemon.group
        if daemon.image is None and (user is not None or group is not None):
            identity = self._resolve(user, group, daemon.origin, daemon.name)
            if identity and master and master.uid and not self._spec.master_as_root:
                self._problems += check_switchable(daemon, identity, master)
            else:
                self._check_numeric_uid(daemon)
        directory = self._spec.chdir or ""
        self._check_daemon_paths(daemon, 0 if identity is None else identity.uid)
        # Without the prefix "+", `pre_start` itself needs the daemon's mounts and log.
        with self._preceded_by(PRE_START, _has_privileged_pre_start(daemon)):
            self._check_isolation(daemon)
        self._problems += check_limits(daemon, self._facts.check_controller)
        if daemon.chdir is not None and daemon.root is None:
            directory = join_path(directory, daemon.chdir)
            if not self._facts.is_directory(directory):
                origin = daemon.origin.of_key("chdir", daemon.chdir)
                self._report_missing(origin, "not a directory", daemon.name)
                return
        self._check_touch(daemon)
        with self._preceded_by(PRE_START, _has_privileged_pre_start(daemon)):
            self._check_log(daemon)
        with self._preceded_by(PRE_START, daemon.pre_start):
            self._check_pidfile(daemon, identity, master)
        self._check_compound(daemon)
        self._check_timezone(daemon)
        if daemon.root is not None:
            return  # symlinks inside the daemon's root would resolve differently on the host
        path = self._check_environment(daemon, identity)
        self._check_lifecycle(daemon, directory, identity, path)
        problem = self._check_command(daemon.command, directory, identity, path)
        origin = daemon.origin.of_key("command", daemon.command.text)
        is_relative = not directory.startswith("/") and "/" in find_program(daemon.command)
        if is_relative and not find_program(daemon.command).startswith("/"):
            reason = "the path is relative to the directory in which lowsuper is started"
            advice = "set chdir = %d to use the directory of the configuration file"
            if problem is None:
                self._report(origin, reason, daemon.name, advice, is_error=False)
            else:
                problem = problem[0], f"{reason}; {advice}"
        if problem is not None and daemon.mounts:  # one of them may provide the program
            self._report(origin, problem[0], daemon.name, problem[1], is_error=False)
        elif problem is not None:
            with self._preceded_by(PRE_START, daemon.pre_start):
                self._report_missing(origin, problem[0], daemon.name, problem[1])

    def _check_daemon_paths(self, daemon: DaemonSpec, uid: int) -> None:
        is_other_user = uid not in (0, self._master_uid)
        self._problems += find_exposed_envfiles(
            daemon, self._spec.chdir or "", self._untrusted, is_other_user=is_other_user
        )
        for each in list_daemon_paths(daemon, is_root=has_root_access(daemon, uid)):
            if each.use != "input":  # `_check_environment` reads these
                self._check_policy(each, uid)

    def _check_lifecycle(
        self, daemon: DaemonSpec, directory: str, identity: UserIdentity | None, search_path: str
    ) -> None:
        """Check the programs of lifecycle commands.

        Only the first `pre_start` can cause an error: it may create the programs of the others.
        """
        for key in (PRE_START, RELOAD_COMMAND, STOP_COMMAND, POST_STOP, ON_FAILURE):
            for index, text in enumerate(getattr(daemon, key)):
                line = parse_lifecycle_command(text)
                if line.may_fail:
                    continue
                user = None if line.privileged else identity
                problem = self._check_command(line.command, directory, user, search_path)
                if problem is not None:
                    is_first = key == PRE_START and index == 0
                    is_error = is_first and self._missing_is_error and not daemon.mounts
                    origin = daemon.origin.of_key(key, text)
                    self._report(origin, problem[0], daemon.name, problem[1], is_error=is_error)

    def _check_numeric_uid(self, daemon: DaemonSpec) -> None:
        """Warn if a numeric uid causes the daemon to lose its supplementary groups."""
        groups = self._facts.supplementary_groups(daemon.user or "")
        if groups:
            origin = daemon.origin.of_key("uid", daemon.user or "")
            reason = f"a numeric uid does not set the user's supplementary groups ({groups})"
            self._report(origin, reason, daemon.name, "use the user name instead", is_error=False)

    def _check_environment(self, daemon: DaemonSpec, identity: UserIdentity | None) -> str:
        """Check a daemon's envfiles and credentials; return its PATH, or "" if inherited."""
        changes: list[EnvChange] = []
        for file in daemon.envfile:
            found, problems = self._facts.read_envfile(file, identity, daemon.envfile_syntax)
            changes += found
            origin = daemon.origin.of_key("envfile", file)
            for reason, advice, is_error in problems:
                self._report(
                    origin,
                    reason,
                    daemon.name,
                    advice,
                    is_error=is_error and self._missing_is_error,
                )
        for credential in daemon.credentials:
            if reason := self._facts.check_credential(credential.path, identity):
                value = f"{credential.name}:{credential.path}"
                origin = daemon.origin.of_key("credential", value)
                self._report(origin, reason, daemon.name, is_error=self._missing_is_error)
        path = DEFAULT_PATH if daemon.clean_env else ""
        for change in self._check_templates(daemon, identity, [*changes, *daemon.env]):
            if change.name == "PATH":
                path = change.value or DEFAULT_PATH
        return path

    def _check_templates(
        self, daemon: DaemonSpec, identity: UserIdentity | None, changes: list[EnvChange]
    ) -> list[EnvChange]:
        """Check a daemon's templates; return `changes` with their results."""
        if not (daemon.env_default or daemon.env_expand or daemon.expand_command):
            return changes
        from lowsuper.check.templates import check_templates

        variables: dict[str, str] = {}
        for file in daemon.expand_file:
            found, problems = self._facts.read_envfile(file, identity, "compose")
            variables |= {each.name: each.value or "" for each in found}
            origin = daemon.origin.of_key("expand_file", file)
            for reason, advice, is_error in problems:
                self._report(
                    origin,
                    reason,
                    daemon.name,
                    advice,
                    is_error=is_error and self._missing_is_error,
                )

        def warn(reason: str) -> None:  # the master may be started with another environment
            self._report(daemon.origin, reason, daemon.name, is_error=False)

        return check_templates(daemon, changes, {**variables, **self._facts.environ}, warn)

    def _check_isolation(self, daemon: DaemonSpec) -> None:
        """Check that the host paths in a daemon's root, netns and mounts settings exist."""
        if daemon.root and not daemon.image and not self._facts.is_directory(daemon.root):
            origin = daemon.origin.of_key("root", daemon.root)
            self._report_missing(origin, "not a directory", daemon.name)
        if daemon.netns is not None and not self._facts.exists(daemon.netns):
            origin = daemon.origin.of_key("netns", daemon.netns)
            self._report_missing(origin, "no such file or directory", daemon.name)
        paths = [bind_mount.source for bind_mount in daemon.mounts]
        if daemon.root is None:
            paths += [each.target for each in daemon.mounts if not hides(daemon, each.target)]
        for path in dict.fromkeys(paths):
            if not self._facts.exists(path):
                origin = daemon.origin.of_key("mounts", path)
                self._report_missing(origin, "no such file or directory", daemon.name)

    def _check_watch(self, origin: ConfigOrigin, path: str, daemon: str = "") -> None:
        """Warn about a path that the master will not watch because the path policy refuses it."""
        watched = ConfiguredPath(origin, join_path(self._spec.chdir or "", path), "stat")
        if reason := self._facts.find_refusal(watched, 0, self._master_uid)[0]:
            self._report(origin, reason, daemon, is_error=False)

    def _check_touch(self, daemon: DaemonSpec) -> None:
        for pattern in daemon.watch:
            origin = daemon.origin.of_key("watch", pattern)
            self._check_watch(origin, split_pattern(pattern)[0], daemon.name)
        for path in daemon.touch:
            self._check_watch(daemon.origin.of_key("touch", path), path, daemon.name)
            parent = join_path(self._spec.chdir or "", path).rpartition("/")[0] or "/"
            if not self._facts.is_directory(parent):
                origin = daemon.origin.of_key("touch", path)
                reason = f"directory {parent} does not exist"
                self._report(origin, reason, daemon.name, _WATCH_ADVICE, is_error=False)

    def _check_log(self, daemon: DaemonSpec) -> None:
        """Check a daemon's terminal device and the directory of its log file."""
        if daemon.tty is not None and not self._facts.exists(daemon.tty):
            origin = daemon.origin.of_key("tty", daemon.tty)
            self._report(origin, f"file {daemon.tty} does not exist", daemon.name, is_error=False)
        for key, output in (("log", daemon.log), ("log_stderr", daemon.log_stderr)):
            if output is not None and output.kind == "file":
                self._check_log_path(daemon, key, output.path)

    def _check_log_path(self, daemon: DaemonSpec, key: str, value: str) -> None:
        path = locate_file(join_path(self._spec.chdir or "", value))  # as the master does
        parent = path.rpartition("/")[0] or "/"
        origin = daemon.origin.of_key(key, value)
        if self._facts.is_directory(path):
            self._report(
                origin, "path is a directory", daemon.name, "specify a file", is_error=True
            )
        elif not self._facts.is_directory(parent):
            self._report_missing(origin, f"directory {parent} does not exist", daemon.name)

    def _check_timezone(self, daemon: DaemonSpec) -> None:
        if daemon.timezone is None:
            return
        problem = self._facts.check_timezone(daemon.timezone)
        if problem:
            origin = daemon.origin.of_key("timezone", daemon.timezone)
            advice = "see /usr/share/zoneinfo (package tzdata)"
            self._report(origin, problem, daemon.name, advice, is_error=True)

    def _check_compound(self, daemon: DaemonSpec) -> None:
        if (
            not daemon.command.compound
            or daemon.kind == "oneshot"
            or daemon.expand_command  # the template is split without a shell
            or ends_with_exec(daemon.command)
        ):
            return
        reason = "compound command: the daemon's main process will be a shell"
        advice = ""
        if daemon.daemonize:
            reason += ", and the pidfile will contain the shell's pid"
            advice = "use a single command"
        origin = daemon.origin.of_key("command", daemon.command.text)
        self._report(origin, reason, daemon.name, advice, is_error=False)

    def _check_pidfile(
        self, daemon: DaemonSpec, identity: UserIdentity | None, master: UserIdentity | None
    ) -> None:
        """Check a daemon's pidfile, if it has one.

        Args:
            identity: The user that the daemon runs as.
            master: The user given by the master's `uid` and `gid` options.
        """
        if daemon.pidfile is None:
            return
        origin = daemon.origin.of_key("pidfile", daemon.pidfile)
        path = join_path(self._spec.chdir or "", daemon.pidfile)
        error = self._check_pidfile_type(path)
        if error is not None:
            self._report(origin, error[0], daemon.name, error[1], is_error=True)
            return
        parent = path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")
        if not self._facts.is_directory(parent):
            reason = f"directory {parent} does not exist"
            if daemon.daemonize:
                self._report_missing(origin, reason, daemon.name)
            else:  # many programs create the directory of their pidfile
                advice = (
                    "ignore this if the program "
                    f"{'' if self._missing_is_error else f'or {self._creator} '}creates it"
                )
                self._report(origin, reason, daemon.name, advice, is_error=False)
            return
        if daemon.daemonize:
            writer = None if self._spec.master_as_root else master
            found = self._master_pidfile_warnings(parent, identity, writer)
        else:
            found = self._daemon_pidfile_warnings(daemon, path, parent, identity)
        for reason, advice in found:
            self._report(origin, reason, daemon.name, advice, is_error=False)

    def _check_pidfile_type(self, path: str) -> tuple[str, str] | None:
        """Return (reason, advice) if the pidfile path is a directory or a program."""
        if self._facts.is_directory(path):
            return "path is a directory", "specify a file"
        if self._facts.is_program(path):
            return "path is a program, not a pidfile", "put the pidfile before the command"
        return None

    def _master_pidfile_warnings(
        self, parent: str, identity: UserIdentity | None, writer: UserIdentity | None
    ) -> Iterator[tuple[str, str]]:
        """Yield (reason, advice) warnings about a pidfile that lowsuper writes."""
        denial = self._facts.check_writable(parent, writer)
        if denial:
            yield denial, "use a directory that this user can write to"
        writers = self._facts.describe_untrusted_writers(parent, identity)
        if writers:
            advice = "use a directory that only root can write to, such as /run"
            yield f"{writers} {parent} and could replace the pidfile", advice

    def _daemon_pidfile_warnings(
        self, daemon: DaemonSpec, path: str, parent: str, identity: UserIdentity | None
    ) -> Iterator[tuple[str, str]]:
        """Yield (reason, advice) warnings about a pidfile that the daemon writes."""
        rejection = self._facts.check_pidfile(path)
        if rejection:
            yield f"{rejection} and will be rejected", "remove it"
        elif self._facts.check_writable(path, identity):
            denial = self._facts.check_writable(parent, identity)
            if denial:
                yield denial, "use a directory that this user can write to"
        if daemon.chdir is not None and not path.startswith("/"):
            reason = (
                "the path is relative to the master's working directory, not the daemon's chdir"
            )
            yield reason, "use an absolute path"

    def _check_command(
        self, command: Command, directory: str, identity: UserIdentity | None, search_path: str = ""
    ) -> tuple[str, str] | None:
        """Return (reason, advice) if a command cannot be executed.

        Args:
            directory: The command's working directory.
            identity: The user that runs the command.
            search_path: The daemon's PATH, or "" for the master's.
        """
        if command.shell and not self._facts.exists("/bin/sh"):
            return (
                "the command requires /bin/sh, which does not exist",
                "use a single command without shell syntax",
            )
        program = find_program(command)
        if not program:
            return None
        path = self._facts.find_program(program, directory, search_path, identity)
        if not path:
            if "/" in program:
                return f"file {join_path(directory, program)} does not exist", ""
            searched = "the daemon's PATH" if search_path else "PATH"
            advice = "use an absolute path"
            if " " in program:
                advice = "remove the quotes, which make the arguments part of the program name"
            if "\xa0" in program:
                advice = "replace the no-break space (U+00A0) with an ordinary space"
            return f"program {program} not found in {searched}", advice
        reason = self._facts.check_program(path, identity, by_shell=command.shell)
        if not reason:
            return None
        advice = "add #!/bin/sh as the first line" if reason == BAD_EXECUTABLE_FORMAT else ""
        return f"{path}: {reason}", advice


def _has_privileged_pre_start(daemon: DaemonSpec) -> bool:
    return any(parse_lifecycle_command(text).privileged for text in daemon.pre_start)


def _find_after_oneshots(daemons: Sequence[DaemonSpec]) -> set[str]:
    """Return the names of the daemons that start after a oneshot, directly or indirectly."""
    dependents: dict[str, list[str]] = {}
    for daemon in daemons:
        for name in (*daemon.requires, *daemon.wants, *daemon.after):
            dependents.setdefault(name, []).append(daemon.name)
    found: set[str] = set()
    sets = {daemon.name: replica_set_of(daemon) for daemon in daemons}
    pending = [daemon.name for daemon in daemons if daemon.kind == "oneshot"]
    while pending:
        name = pending.pop()
        later = dependents.pop(name, []) + dependents.pop(sets.get(name, ""), [])
        found.update(later)
        pending += later
    return found


def join_path(directory: str, path: str) -> str:
    """Resolve a path against a directory; an empty directory means the current one."""
    if path.startswith("/") or not directory:
        return path
    return f"{directory.rstrip('/')}/{path}"


def find_problems(spec: MasterSpec, facts: SystemFacts) -> list[ConfigProblem]:
    """Return the errors and warnings that apply to a configuration on the given system."""
    return _ConfigChecker(spec, facts).check()
