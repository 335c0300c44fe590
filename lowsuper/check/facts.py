"""Facts of the running system that `check` asks for: users, programs, files and what they are."""

from __future__ import annotations

import os
import stat
from errno import EACCES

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
    """Tell whether lowsuper-init is process 1, which reads the section [machine]."""
    try:
        with open("/proc/1/comm", "rb") as file:
            return file.read() == b"lowsuper-init\n"
    except OSError:
        return False


# Programs.


class Facts:
    """What `check` wants to know of the running system."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        """Keep the environment whose PATH counts.

        Args:
            environ: the environment of daemons and hooks.
        """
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
        """Return whom to become: see the function of that name."""
        return resolve_identity(user, group, origin, daemon, add_groups)

    def is_directory(self, path: str) -> bool:
        """Tell whether a path is a directory."""
        return os.path.isdir(path)

    def judge_timezone(self, name: str) -> str:
        """Return why a time zone is not known, or ""."""
        from lowsuper.timers.zones import find_zone  # few daemons have one

        try:
            find_zone(name)
        except ValueError as error:
            return str(error)
        return ""

    def is_there(self, path: str) -> bool:
        """Tell whether there is anything at a path."""
        return os.path.exists(path)

    def find_program(self, program: str, directory: str, path: str = "") -> str:
        """Return the path of a program, or "" when there is none.

        Args:
            program: as written; without a slash it is looked for in PATH.
            directory: where relative paths start.
            path: the PATH that counts; "": that of the environment of all.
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
        """Return what an `envfile` asks for, and what is wrong with it.

        Args:
            path: as configured.
            identity: whose daemon it is for; None: the master's.
        """
        from lowsuper.process import envfile

        try:
            data = envfile.read_bytes(path, (identity or self.master).uid)
            changes = envfile.parse(data, os.path.abspath(path.removeprefix("-")))
        except KernelError as error:
            # Who checks may not be who starts it.
            is_error = error.errno != EACCES or self.master.uid == 0
            return [], [(str(error), "", is_error)]
        lines = ", ".join(map(str, envfile.find_comments(data)))
        reason = f"what looks like a comment is a part of the value in line {lines}"
        return changes, [(reason, "put the value into quotes", False)] if lines else []

    def judge_credential(self, path: str, identity: Identity | None) -> str:
        """Return why a file cannot be given to a daemon, or ""."""
        from lowsuper.process import credentials

        try:
            credentials.read_credential(path, (identity or self.master).uid)
        except KernelError as error:
            return str(error)
        return ""

    def name_further_groups(self, number: str) -> str:
        """Return the groups that the user of a number would have by name, or ""."""
        from lowsuper.linux import passwd

        user = passwd.find_user_by_number(int(number)) if number.isdigit() else None
        if user is None:
            return ""
        groups = set(passwd.list_groups_of(user.pw_name, user.pw_gid)) - {user.pw_gid}
        return ", ".join(map(str, sorted(groups)))

    def judge_program(self, path: str, identity: Identity | None, *, by_shell: bool) -> str:
        """Return why a program cannot be executed, as a phrase, or "".

        Args:
            path: an existing file.
            identity: whom it runs as; None for the master.
            by_shell: a shell executes it, which takes a file without #! for a script.
        """
        status = os.stat(path)
        if stat.S_ISDIR(status.st_mode):
            return "is a directory"
        if not stat.S_ISREG(status.st_mode):
            return "is not a regular file"
        who = identity or self.master
        if not may_execute(status, who):
            return _name_denial(path, who)
        closed = _find_closed_directory(path, who)
        if closed:
            return f"user {who.name or who.uid} may not enter {closed}"
        return self._judge_head(path, by_shell=by_shell)

    def is_program(self, path: str) -> bool:
        """Tell whether a path is a file that could be executed, by its mode and its first bytes.

        A pidfile that happens to have an execute bit is none.
        """
        try:
            status = os.stat(path)
            if not (stat.S_ISREG(status.st_mode) and status.st_mode & 0o111):
                return False
            with open(path, "rb") as file:
                head = file.read(len(_ELF))
        except OSError:
            return False  # nothing there, or nothing that can be looked at
        return head.startswith((_ELF, b"#!"))

    def judge_pidfile(self, path: str) -> str:
        """Return why what is at a path would not be believed as a pidfile, as a phrase, or "".

        Nothing at all is fine. See `pidfile.file`, which reads them.
        """
        try:
            status = os.lstat(path)
        except OSError:
            return ""
        if stat.S_ISLNK(status.st_mode):
            return "is a symbolic link"
        if not stat.S_ISREG(status.st_mode):
            return "is not a regular file"
        return "has another hard link" if status.st_nlink > 1 else ""

    def judge_writing(self, path: str, identity: Identity | None) -> str:
        """Return why someone cannot write to a file, or make files in a directory, or "".

        By the mode bits, which with an access control list are not the whole truth.

        Args:
            path: of a file or directory.
            identity: whom it is about; None for the master.
        """
        who = identity or self.master
        try:
            status = os.stat(path)
            closed = _find_closed_directory(path, who)
        except OSError as error:
            return os.strerror(error.errno or 0)
        if _is_read_only(path):
            return f"the file system of {path} is read-only"
        if closed:
            return f"user {who.name or who.uid} may not enter {closed}"
        wanted = 3 if stat.S_ISDIR(status.st_mode) else 2
        if who.uid == 0 or _find_bits(status, who) & wanted == wanted:
            return ""
        return f"user {who.name or who.uid} may not write to {path}"

    def judge_cgroup(self, path: str) -> str:
        """Return why a cgroup cannot be at a path, or ""."""
        from lowsuper.cgroup import limits

        return limits.explain_place(path)

    def judge_controller(self, controller: str) -> str:
        """Return why this machine has no such controller of cgroups, or ""."""
        from lowsuper.cgroup import limits

        return limits.explain_absent(controller)

    def name_writers(self, directory: str, identity: Identity | None) -> str:
        """Return who can replace files of a directory, "uid 7 can write to", or "".

        Not meant are root, the master, and the one who is given, with the group: in a sticky
        directory of theirs everybody can make files, and replace none of somebody else.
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
            return "everybody can write to"
        if status.st_mode & stat.S_IWGRP and status.st_gid not in (0, who.gid):
            return f"gid {status.st_gid} can write to"
        return ""

    def find_state_directory(self, path: str | None, identity: Identity | None) -> str:
        """Return where a master keeps the records of smart daemons.

        Args:
            path: as configured; None: nothing is.
            identity: what the master becomes; None: what it is.
        """
        from lowsuper.linux.statedir import default_directory  # with all that it needs

        return path or default_directory((identity or self.master).uid)

    def judge_state_directory(self, path: str, identity: Identity | None) -> str:
        """Return why a master cannot keep its records in a directory, as a phrase, or "".

        See `pidfile.records`, which makes what is missing.

        Args:
            path: absolute.
            identity: what the master becomes; None: what it is.
        """
        from lowsuper.linux import safepath

        above, who = os.path.dirname(path.rstrip("/")), identity or self.master
        while not os.path.lexists(above):
            above, path = os.path.dirname(above), above
        try:
            os.close(safepath.open_trusted(above, sticky=True))
            if not os.path.lexists(path):
                denial = self.judge_writing(above, None)
                return denial and f"is not there, and {denial}"
            status = os.lstat(path)
            if not stat.S_ISDIR(status.st_mode):
                return "is not a directory"
            if status.st_uid != who.uid and (status.st_uid != self.master.uid or os.listdir(path)):
                return f"belongs to uid {status.st_uid}"
            oddity = "is on a read-only file system" if _is_read_only(path) else ""
        except safepath.UntrustedError as error:
            # What another user trusts cannot be asked for; the master says it when it is that user.
            return f"is not safe: {error}" if who.uid == self.master.uid else ""
        except OSError as error:
            return os.strerror(error.errno or 0)
        return "can be written to by others" if status.st_mode & safepath.OTHERS_WRITE else oddity

    def _judge_head(self, path: str, *, by_shell: bool) -> str:
        """Return what is wrong with a file's first bytes, or ""."""
        try:
            with open(path, "rb") as file:
                head = file.read(_HEAD_BYTES)
        except OSError:
            return ""  # executable but not readable: nothing can be said
        if head.startswith(_ELF) or (by_shell and not head.startswith(b"#!")):
            return ""
        if not head.startswith(b"#!"):
            return "is neither a program nor a script with #! in its first line"
        return self._judge_interpreter(os.fsdecode(head[2:].split(b"\n")[0]))

    def _judge_interpreter(self, line: str) -> str:
        """Return what is wrong with what follows #!, or ""."""
        words = line.split()
        if line.endswith("\r"):
            return "its first line ends in a carriage return (DOS line ends)"
        if not words:
            return "names no interpreter after #!"
        if not os.access(words[0], os.X_OK) or os.path.isdir(words[0]):
            return f"its interpreter {words[0]} cannot be executed"
        is_env = os.path.basename(words[0]) == "env" and len(words) == 2 and words[1][0] != "-"
        if is_env and not self.find_program(words[1], "/"):
            return f"env will not find {words[1]}"
        return ""


def may_execute(status: os.stat_result, who: Identity) -> bool:
    """Tell whether the mode bits let someone execute a file or enter a directory."""
    if who.uid == 0:
        return bool(status.st_mode & 0o111) or stat.S_ISDIR(status.st_mode)
    return bool(_find_bits(status, who) & 1)


def _is_read_only(path: str) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _find_bits(status: os.stat_result, who: Identity) -> int:
    """Return the three mode bits that count for someone who is not root: rwx is 7."""
    if who.uid == status.st_uid:
        return status.st_mode >> 6 & 7
    if status.st_gid in (who.gid, *who.groups):
        return status.st_mode >> 3 & 7
    return status.st_mode & 7


def _name_denial(path: str, who: Identity) -> str:
    if not os.stat(path).st_mode & 0o111:
        return "is not executable"
    return f"user {who.name or who.uid} may not execute it"


def _find_closed_directory(path: str, who: Identity) -> str:
    """Return the first directory above a file that someone may not enter, or ""."""
    place = "/"
    for part in os.path.abspath(path).split("/")[1:-1]:
        place = os.path.join(place, part)
        if not may_execute(os.stat(place), who):
            return place
    return ""


def read_powers() -> Powers:
    """Return what this process may do."""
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
