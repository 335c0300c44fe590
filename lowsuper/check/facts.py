"""Look up users, programs and files on the host for `lowsuper check`."""

from __future__ import annotations

import os
import resource
import stat
from errno import EACCES

from lowsuper.cgroup import limits
from lowsuper.check import path_refusals
from lowsuper.check.privileges import Privileges
from lowsuper.check.reasons import BAD_EXECUTABLE_FORMAT, READ_ONLY
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.values import ConfigOrigin
from lowsuper.linux import passwd, pathpolicy, proc, safepath
from lowsuper.linux.statedir import default_directory
from lowsuper.process import envfile
from lowsuper.process.plan import DEFAULT_PATH, UserIdentity
from lowsuper.process.user import read_own_identity, resolve_identity

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lowsuper.check.problems import EnvFile

_HEAD_BYTES = 256
_ELF = b"\x7fELF"


def is_booted_by_lowsuper() -> bool:
    """Return whether PID 1 is lowsuper-init, so that the [machine] section applies here."""
    try:
        with open("/proc/1/comm", "rb") as file:
            return file.read() == b"lowsuper-init\n"
    except OSError:
        return False


class HostFacts:
    """Implements the SystemFacts queries against the running host."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        """Take the search PATH from the environment that daemons and hooks will receive."""
        self.environ = environ
        self._path = environ.get("PATH", DEFAULT_PATH)
        self.master = read_own_identity()

    def resolve_identity(
        self,
        user: str | None,
        group: str | None,
        origin: ConfigOrigin,
        daemon: str = "",
        add_groups: Sequence[str] = (),
    ) -> UserIdentity | None:
        """Resolve user and group names to IDs, or raise PlanError."""
        return resolve_identity(user, group, origin, daemon, add_groups)

    def is_directory(self, path: str) -> bool:
        """Return whether the path is a directory."""
        return os.path.isdir(path)

    def check_timezone(self, name: str) -> str:
        """Return an error message if the time zone is unknown, else ""."""
        from lowsuper.timers.zones import find_zone  # rarely needed

        try:
            find_zone(name)
        except ValueError as error:
            return str(error)
        return ""

    def exists(self, path: str) -> bool:
        """Return whether the path exists."""
        return os.path.exists(path)

    def find_program(
        self, program: str, directory: str, path: str = "", identity: UserIdentity | None = None
    ) -> str:
        """Return the path of a program, or "" if it is not found.

        Args:
            program: A path, or a name to search for in PATH.
            directory: The base directory for relative paths.
            path: The daemon's PATH, or "" for the master's.
            identity: As in execvp(3), the search skips files that this user cannot execute.
        """
        account = identity or self.master
        if "/" in program:
            full = os.path.join(directory, program)
            return full if os.path.exists(full) else ""
        found = ""
        for prefix in (path or self._path).split(":"):
            full = os.path.join(directory, prefix, program)
            if os.path.isfile(full):
                if may_execute(os.stat(full), account) and not _find_unsearchable_parent(
                    full, account
                ):
                    return full
                found = found or full
        return found

    def read_envfile(self, path: str, identity: UserIdentity | None, syntax: str = "sh") -> EnvFile:
        """Parse an `envfile` for a daemon's user; return its variables and its problems."""
        try:
            data = envfile.read_bytes(path, (identity or self.master).uid)
            if syntax != "sh":
                from lowsuper.process.variables import parse_foreign

                return parse_foreign(data, path, syntax, None), []
            changes = envfile.parse(data, os.path.abspath(path.removeprefix("-")))
        except KernelError as error:
            # The master may run as a more privileged user than `lowsuper check`.
            is_error = error.errno != EACCES or self.master.uid == 0
            return [], [(str(error), "", is_error)]
        lines = ", ".join(map(str, envfile.find_comments(data)))
        reason = f"trailing comment is treated as part of the value on line {lines}"
        return changes, [(reason, "quote the value", False)] if lines else []

    def check_credential(self, path: str, identity: UserIdentity | None) -> str:
        """Return an error message if the file cannot be used as a credential, else ""."""
        from lowsuper.process import credentials

        try:
            credentials.read_credential(path, (identity or self.master).uid)
        except KernelError as error:
            return str(error)
        return ""

    def supplementary_groups(self, number: str) -> str:
        """Return the supplementary group IDs of a numeric user as a comma-separated list."""
        user = passwd.find_user_by_uid(int(number)) if number.isdigit() else None
        if user is None:
            return ""
        groups = set(passwd.list_groups_of(user.pw_name, user.pw_gid)) - {user.pw_gid}
        return ", ".join(map(str, sorted(groups)))

    def check_program(self, path: str, identity: UserIdentity | None, *, by_shell: bool) -> str:
        """Return an error message if the program cannot be executed, else "".

        Args:
            path: An existing file.
            identity: The user that runs the program, or None for the master's.
            by_shell: A shell runs the program, so a script needs no #! line.
        """
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode):
            return "is a directory"
        if not stat.S_ISREG(status.st_mode):
            return "not a regular file"
        account = identity or self.master
        if not may_execute(status, account):
            return _describe_exec_denial(path, account)
        unsearchable = _find_unsearchable_parent(path, account)
        if unsearchable:
            return f"user {account.name or account.uid} cannot access directory {unsearchable}"
        return self._check_format(path, by_shell=by_shell)

    def is_program(self, path: str) -> bool:
        """Return whether the path is an executable ELF file or #! script.

        The contents are checked because a pidfile may happen to have an execute bit.
        """
        try:
            status = os.stat(path)
            if not (stat.S_ISREG(status.st_mode) and status.st_mode & 0o111):
                return False
            with open(path, "rb") as file:
                head = file.read(len(_ELF))
        except OSError:
            return False  # missing or unreadable
        return head.startswith((_ELF, b"#!"))

    def check_pidfile(self, path: str) -> str:
        """Return why an existing pidfile would be rejected, or "" if it is valid or absent.

        The rules match those of `pidfile.file`.
        """
        try:
            status = os.lstat(path)
        except OSError:
            return ""
        if stat.S_ISLNK(status.st_mode):
            return "the pidfile is a symbolic link"
        if not stat.S_ISREG(status.st_mode):
            return "the pidfile is not a regular file"
        return "the pidfile has multiple hard links" if status.st_nlink > 1 else ""

    def check_writable(self, path: str, identity: UserIdentity | None) -> str:
        """Return an error message if a user cannot write to a file or directory, else "".

        Only the mode bits are checked, not ACLs. An `identity` of None means the master's user.
        """
        account = identity or self.master
        try:
            status = os.stat(path)
            unsearchable = _find_unsearchable_parent(path, account)
        except OSError as error:
            return os.strerror(error.errno or 0)
        if _is_read_only(path):
            return f"{path} {READ_ONLY}"
        if unsearchable:
            return f"user {account.name or account.uid} cannot access directory {unsearchable}"
        required_bits = 3 if stat.S_ISDIR(status.st_mode) else 2
        if account.uid == 0 or _permission_bits(status, account) & required_bits == required_bits:
            return ""
        return f"user {account.name or account.uid} cannot write to {path}"

    def check_cgroup(self, path: str) -> str:
        """Return an error message if the path cannot be used as a cgroup, else ""."""
        return limits.explain_invalid_path(path)

    def check_controller(self, controller: str) -> str:
        """Return an error message if the cgroup controller is unavailable, else ""."""
        return limits.explain_absent(controller)

    def describe_untrusted_writers(self, directory: str, identity: UserIdentity | None) -> str:
        """Describe an untrusted user or group that can replace files in a directory.

        Return a phrase such as "uid 7 can write to", or "". Root, the master's user and `identity`
        are trusted. A sticky directory that one of them owns is safe, because other users cannot
        replace its files.
        """
        account = identity or self.master
        try:
            status = os.stat(directory)
        except OSError:
            return ""
        if status.st_uid not in (0, self.master.uid, account.uid):
            return f"uid {status.st_uid} can write to"
        if status.st_mode & stat.S_ISVTX:
            return ""
        if status.st_mode & stat.S_IWOTH:
            return "any user can write to"
        if status.st_mode & stat.S_IWGRP and status.st_gid not in (0, account.gid):
            return f"gid {status.st_gid} can write to"
        return ""

    def find_state_directory(self, path: str | None, identity: UserIdentity | None) -> str:
        """Return the configured state directory, or the default for the master's user."""
        return path or default_directory((identity or self.master).uid)

    def check_state_directory(self, path: str, identity: UserIdentity | None) -> str:
        """Return an error message if the path cannot be the state directory, else "".

        A missing directory is acceptable if the master can create it; see `pidfile.records`.

        Args:
            path: An absolute path.
            identity: The user that the master switches to, or None for the current user.
        """
        parent, account = os.path.dirname(path.rstrip("/")), identity or self.master
        while not os.path.lexists(parent):
            parent, path = os.path.dirname(parent), parent
        try:
            os.close(safepath.open_trusted(parent, sticky=True))
            if not os.path.lexists(path):
                denial = self.check_writable(parent, None)
                return denial and f"cannot create the directory: {denial}"
            status = os.lstat(path)
            if not stat.S_ISDIR(status.st_mode):
                return "not a directory"
            if status.st_uid != account.uid and (
                status.st_uid != self.master.uid or os.listdir(path)
            ):
                return f"directory is owned by uid {status.st_uid}"
            with pathpolicy.ResolvedPath(path, "inspect") as directory:
                is_shared = safepath.has_other_writers(directory.fd, status, account.uid)
            problem = f"directory {READ_ONLY}" if _is_read_only(path) else ""
        except safepath.UntrustedPathError as error:
            # Trust can only be checked for the current user. The master checks it again after
            # switching users.
            return f"unsafe path: {error}" if account.uid == self.master.uid else ""
        except OSError as error:
            return os.strerror(error.errno or 0)
        return "directory is writable by other users" if is_shared else problem

    find_refusal = staticmethod(path_refusals.find_refusal)

    def _check_format(self, path: str, *, by_shell: bool) -> str:
        """Return an error message if the file's executable format is invalid, else ""."""
        try:
            with open(path, "rb") as file:
                head = file.read(_HEAD_BYTES)
        except OSError:
            return ""  # an execute-only file cannot be inspected
        if head.startswith(_ELF) or (by_shell and not head.startswith(b"#!")):
            return ""
        if not head.startswith(b"#!"):
            return BAD_EXECUTABLE_FORMAT
        return self._check_interpreter(os.fsdecode(head[2:].split(b"\n")[0]))

    def _check_interpreter(self, line: str) -> str:
        """Return an error message if the interpreter in a #! line is unusable, else ""."""
        words = line.split()
        if line.endswith("\r"):
            return "the #! line ends in a carriage return (DOS line endings)"
        if not words:
            return "missing interpreter after #!"
        if not os.access(words[0], os.X_OK) or os.path.isdir(words[0]):
            return f"cannot execute interpreter {words[0]}"
        is_env = os.path.basename(words[0]) == "env" and len(words) == 2 and words[1][0] != "-"
        if is_env and not self.find_program(words[1], "/"):
            return f"interpreter {words[1]} not found in PATH"
        return ""


def may_execute(status: os.stat_result, account: UserIdentity) -> bool:
    """Return whether the mode bits give a user execute or search permission."""
    if account.uid == 0:
        return bool(status.st_mode & 0o111) or stat.S_ISDIR(status.st_mode)
    return bool(_permission_bits(status, account) & 1)


def _is_read_only(path: str) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _permission_bits(status: os.stat_result, account: UserIdentity) -> int:
    """Return the rwx bits (0 to 7) that apply to a non-root user."""
    if account.uid == status.st_uid:
        return status.st_mode >> 6 & 7
    if status.st_gid in (account.gid, *account.groups):
        return status.st_mode >> 3 & 7
    return status.st_mode & 7


def _describe_exec_denial(path: str, account: UserIdentity) -> str:
    if not os.stat(path).st_mode & 0o111:
        return "not executable"
    return f"not executable by user {account.name or account.uid}"


def _find_unsearchable_parent(path: str, account: UserIdentity) -> str:
    """Return the first ancestor directory that the user cannot search, or ""."""
    prefix = "/"
    for part in os.path.abspath(path).split("/")[1:-1]:
        prefix = os.path.join(prefix, part)
        if not may_execute(os.stat(prefix), account):
            return prefix
    return ""


def read_privileges() -> Privileges:
    """Return the capabilities and resource limits of the current process."""
    effective_caps = int(proc.status()["CapEff"], 16)
    names = {name for name in dir(resource) if name.startswith("RLIMIT_")}
    hard = {each[7:].lower(): resource.getrlimit(getattr(resource, each))[1] for each in names}
    lowest = min(
        os.getpriority(os.PRIO_PROCESS, 0), 20 - hard["nice"] if hard["nice"] >= 0 else -20
    )
    return Privileges(
        os.geteuid(),
        frozenset(name for number, name in enumerate(CAPABILITIES) if effective_caps >> number & 1),
        lowest,
        _read_number("/proc/self/oom_score_adj", 0),
        hard,
        _read_number("/proc/sys/net/ipv4/ip_unprivileged_port_start", 1024),
    )


def _read_number(path: str, default: int) -> int:
    try:
        with open(path, encoding="ascii") as file:
            return int(file.read())
    except (OSError, ValueError):
        return default
