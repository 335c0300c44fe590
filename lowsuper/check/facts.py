"""Look up users, programs and files on the host for `lowsuper check`."""

from __future__ import annotations

import os
import stat
from errno import EACCES

from lowsuper.check.reasons import BAD_EXECUTABLE_FORMAT, READ_ONLY
from lowsuper.core.errors import KernelError
from lowsuper.core.values import Origin
from lowsuper.linux import proc
from lowsuper.process.plan import DEFAULT_PATH, Identity
from lowsuper.process.user import read_own_identity, resolve_identity

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lowsuper.check.powers import Powers
    from lowsuper.check.problems import EnvFile

_HEAD_BYTES = 256
_ELF = b"\x7fELF"


def is_own_machine() -> bool:
    """Return whether PID 1 is lowsuper-init, so that the [machine] section applies here."""
    try:
        with open("/proc/1/comm", "rb") as file:
            return file.read() == b"lowsuper-init\n"
    except OSError:
        return False


class Facts:
    """Implements the SystemFacts queries against the running host."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        """Take the search PATH from the environment that daemons and hooks will receive."""
        self._path = environ.get("PATH", DEFAULT_PATH)
        self.master = read_own_identity()

    def resolve_identity(
        self,
        user: str | None,
        group: str | None,
        origin: Origin,
        daemon: str = "",
        add_groups: Sequence[str] = (),
    ) -> Identity | None:
        """Resolve user and group names to IDs, or raise PlanError."""
        return resolve_identity(user, group, origin, daemon, add_groups)

    def is_directory(self, path: str) -> bool:
        """Return whether the path is a directory."""
        return os.path.isdir(path)

    def judge_timezone(self, name: str) -> str:
        """Return an error message if the time zone is unknown, else ""."""
        from lowsuper.timers.zones import find_zone  # rarely needed

        try:
            find_zone(name)
        except ValueError as error:
            return str(error)
        return ""

    def is_there(self, path: str) -> bool:
        """Return whether the path exists."""
        return os.path.exists(path)

    def find_program(self, program: str, directory: str, path: str = "") -> str:
        """Return the path of a program, or "" if it is not found.

        Args:
            program: A path, or a name to search for in PATH.
            directory: The base directory for relative paths.
            path: The daemon's PATH, or "" for the master's.
        """
        if "/" in program:
            full = os.path.join(directory, program)
            return full if os.path.exists(full) else ""
        found = ""
        for place in (path or self._path).split(":"):
            full = os.path.join(directory, place, program)
            if os.path.isfile(full):
                if os.stat(full).st_mode & 0o111:
                    return full
                found = found or full
        return found

    def read_envfile(self, path: str, identity: Identity | None) -> EnvFile:
        """Parse an `envfile` for a daemon's user; return its variables and its problems."""
        from lowsuper.process import envfile

        try:
            data = envfile.read_bytes(path, (identity or self.master).uid)
            changes = envfile.parse(data, os.path.abspath(path.removeprefix("-")))
        except KernelError as error:
            # The master may run as a more privileged user than `lowsuper check`.
            is_error = error.errno != EACCES or self.master.uid == 0
            return [], [(str(error), "", is_error)]
        lines = ", ".join(map(str, envfile.find_comments(data)))
        reason = f"trailing comment is treated as part of the value on line {lines}"
        return changes, [(reason, "quote the value", False)] if lines else []

    def judge_credential(self, path: str, identity: Identity | None) -> str:
        """Return an error message if the file cannot be used as a credential, else ""."""
        from lowsuper.process import credentials

        try:
            credentials.read_credential(path, (identity or self.master).uid)
        except KernelError as error:
            return str(error)
        return ""

    def name_further_groups(self, number: str) -> str:
        """Return the supplementary group IDs of a numeric user as a comma-separated list."""
        from lowsuper.linux import passwd

        user = passwd.find_user_by_number(int(number)) if number.isdigit() else None
        if user is None:
            return ""
        groups = set(passwd.list_groups_of(user.pw_name, user.pw_gid)) - {user.pw_gid}
        return ", ".join(map(str, sorted(groups)))

    def judge_program(self, path: str, identity: Identity | None, *, by_shell: bool) -> str:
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
        who = identity or self.master
        if not may_execute(status, who):
            return _name_denial(path, who)
        closed = _find_closed_directory(path, who)
        if closed:
            return f"user {who.name or who.uid} cannot access directory {closed}"
        return self._judge_head(path, by_shell=by_shell)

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

    def judge_pidfile(self, path: str) -> str:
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

    def judge_writing(self, path: str, identity: Identity | None) -> str:
        """Return an error message if a user cannot write to a file or directory, else "".

        Only the mode bits are checked, not ACLs. An `identity` of None means the master's user.
        """
        who = identity or self.master
        try:
            status = os.stat(path)
            closed = _find_closed_directory(path, who)
        except OSError as error:
            return os.strerror(error.errno or 0)
        if _is_read_only(path):
            return f"{path} {READ_ONLY}"
        if closed:
            return f"user {who.name or who.uid} cannot access directory {closed}"
        wanted = 3 if stat.S_ISDIR(status.st_mode) else 2
        if who.uid == 0 or _find_bits(status, who) & wanted == wanted:
            return ""
        return f"user {who.name or who.uid} cannot write to {path}"

    def judge_cgroup(self, path: str) -> str:
        """Return an error message if the path cannot be used as a cgroup, else ""."""
        from lowsuper.cgroup import limits

        return limits.explain_place(path)

    def judge_controller(self, controller: str) -> str:
        """Return an error message if the cgroup controller is unavailable, else ""."""
        from lowsuper.cgroup import limits

        return limits.explain_absent(controller)

    def name_writers(self, directory: str, identity: Identity | None) -> str:
        """Describe an untrusted user or group that can replace files in a directory.

        Return a phrase such as "uid 7 can write to", or "". Root, the master's user and `identity`
        are trusted. A sticky directory that one of them owns is safe, because other users cannot
        replace its files.
        """
        who = identity or self.master
        try:
            status = os.stat(directory)
        except OSError:
            return ""
        if status.st_uid not in (0, self.master.uid, who.uid):
            return f"uid {status.st_uid} can write to"
        if status.st_mode & stat.S_ISVTX:
            return ""
        if status.st_mode & stat.S_IWOTH:
            return "any user can write to"
        if status.st_mode & stat.S_IWGRP and status.st_gid not in (0, who.gid):
            return f"gid {status.st_gid} can write to"
        return ""

    def find_state_directory(self, path: str | None, identity: Identity | None) -> str:
        """Return the configured state directory, or the default for the master's user."""
        from lowsuper.linux.statedir import default_directory  # slow to import

        return path or default_directory((identity or self.master).uid)

    def judge_state_directory(self, path: str, identity: Identity | None) -> str:
        """Return an error message if the path cannot be the state directory, else "".

        A missing directory is acceptable if the master can create it; see `pidfile.records`.

        Args:
            path: An absolute path.
            identity: The user that the master switches to, or None for the current user.
        """
        from lowsuper.linux import safepath

        above, who = os.path.dirname(path.rstrip("/")), identity or self.master
        while not os.path.lexists(above):
            above, path = os.path.dirname(above), above
        try:
            os.close(safepath.open_trusted(above, sticky=True))
            if not os.path.lexists(path):
                denial = self.judge_writing(above, None)
                return denial and f"cannot create the directory: {denial}"
            status = os.lstat(path)
            if not stat.S_ISDIR(status.st_mode):
                return "not a directory"
            if status.st_uid != who.uid and (status.st_uid != self.master.uid or os.listdir(path)):
                return f"directory is owned by uid {status.st_uid}"
            oddity = f"directory {READ_ONLY}" if _is_read_only(path) else ""
        except safepath.UntrustedError as error:
            # Trust can only be checked for the current user. The master checks it again after
            # switching users.
            return f"unsafe path: {error}" if who.uid == self.master.uid else ""
        except OSError as error:
            return os.strerror(error.errno or 0)
        return (
            "directory is writable by other users"
            if status.st_mode & safepath.OTHERS_WRITE
            else oddity
        )

    def _judge_head(self, path: str, *, by_shell: bool) -> str:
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
        return self._judge_interpreter(os.fsdecode(head[2:].split(b"\n")[0]))

    def _judge_interpreter(self, line: str) -> str:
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


def may_execute(status: os.stat_result, who: Identity) -> bool:
    """Return whether the mode bits give a user execute or search permission."""
    if who.uid == 0:
        return bool(status.st_mode & 0o111) or stat.S_ISDIR(status.st_mode)
    return bool(_find_bits(status, who) & 1)


def _is_read_only(path: str) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _find_bits(status: os.stat_result, who: Identity) -> int:
    """Return the rwx bits (0 to 7) that apply to a non-root user."""
    if who.uid == status.st_uid:
        return status.st_mode >> 6 & 7
    if status.st_gid in (who.gid, *who.groups):
        return status.st_mode >> 3 & 7
    return status.st_mode & 7


def _name_denial(path: str, who: Identity) -> str:
    if not os.stat(path).st_mode & 0o111:
        return "not executable"
    return f"not executable by user {who.name or who.uid}"


def _find_closed_directory(path: str, who: Identity) -> str:
    """Return the first ancestor directory that the user cannot search, or ""."""
    place = "/"
    for part in os.path.abspath(path).split("/")[1:-1]:
        place = os.path.join(place, part)
        if not may_execute(os.stat(place), who):
            return place
    return ""


def read_powers() -> Powers:
    """Return the capabilities and resource limits of the current process."""
    import resource

    from lowsuper.check.powers import Powers
    from lowsuper.core.units import CAPABILITIES

    have = int(proc.status()["CapEff"], 16)
    names = {name for name in dir(resource) if name.startswith("RLIMIT_")}
    hard = {each[7:].lower(): resource.getrlimit(getattr(resource, each))[1] for each in names}
    lowest = min(
        os.getpriority(os.PRIO_PROCESS, 0), 20 - hard["nice"] if hard["nice"] >= 0 else -20
    )
    return Powers(
        os.geteuid(),
        frozenset(name for number, name in enumerate(CAPABILITIES) if have >> number & 1),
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
