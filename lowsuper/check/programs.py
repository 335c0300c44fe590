"""Find out whether execve(2) would run a program."""

from __future__ import annotations

import os
import stat
import struct
from contextlib import suppress
from errno import EACCES

from lowsuper.check.file_tree import UnusableError, describe_user
from lowsuper.core.base.record import Record
from lowsuper.linux.files import closing_fd
from lowsuper.linux.process_identity import ELF, MAX_INTERPRETERS
lazy from lowsuper.check.file_tree import File, FileTree
lazy from lowsuper.process.plan import Environment, UserIdentity

_HEAD_BYTES = 4096  # includes the name of the dynamic linker
_PT_INTERP = 3


class NoFormatError(UnusableError):
    """Only a shell can run the file. This ends a search of PATH."""


class Launcher(Record):
    """A process that is about to execute a program."""

    files: FileTree
    directory: str  # canonical
    user: UserIdentity | None  # None: that of this process
    environment: Environment | None  # None: unknown
    script_shell: str | None = None  # as in `SpawnPlan`

    def check(self, program: str, *, by_shell: bool = False, depth: int = 0) -> None:
        """Search for a program as csrc/helper/start/exec.c does, and test it.

        Raises:
            UnusableError: The program cannot be executed.
            OSError: This process cannot examine it.
        """
        # Many daemons run the same program, and most programs have the same linker.
        search_path = self.environment and self.environment.path
        launch = self.directory, self.user, search_path, self.script_shell
        key = self.files.layout, launch, program, by_shell, depth
        if key not in self.files.verified:
            self._search(program, by_shell=by_shell, depth=depth)
            self.files.verified.add(key)

    def _search(self, program: str, *, by_shell: bool, depth: int) -> None:
        if "/" in program:
            try:
                self._check_file(program, by_shell=by_shell, depth=depth)
            except FileNotFoundError, NotADirectoryError:
                path = os.path.normpath(os.path.join(self.directory, program))
                advice = _advise(program) if self._has_arguments(program, depth) else ""
                raise UnusableError(f"file {path} does not exist", advice) from None
            return
        if self.environment is None:
            return
        failure: UnusableError | OSError | None = None
        for path in map(os.fsdecode, self.environment.locate(program)):
            try:
                self._check_file(path, by_shell=by_shell, depth=depth)
            except NoFormatError:
                raise
            except UnusableError as error:
                failure = failure or error
            except OSError as error:
                if error.errno == EACCES and not _is_in_own_path(path):
                    failure = failure or error  # the user of the master may find it there
            else:
                return
        raise failure or UnusableError(f"program {program} not found in PATH", _advise(program))

    def _has_arguments(self, program: str, depth: int) -> bool:
        """Return whether a program precedes the first space, which a path may also contain."""
        words = program.replace("\xa0", " ").split(" ")
        if len(words) < 2 or (self.environment is None and "/" not in words[0]):
            return False
        try:
            self.check(words[0], by_shell=True, depth=depth)
        except UnusableError, OSError:
            return False
        return True

    def _check_file(self, path: str, *, by_shell: bool, depth: int) -> None:
        try:
            file = self.files.find(path, self.directory, self.user)
            if file.mode:
                self._check_mode(file)
                self._check_format(file, by_shell=by_shell, depth=depth)
        except UnusableError as error:
            error.reason = f"{path}: {error.reason}"
            raise

    def _check_mode(self, file: File) -> None:
        if not stat.S_ISREG(file.mode):
            raise UnusableError("is a directory" if file.may_be_directory else "not a regular file")
        if not file.mode & 0o111:
            raise UnusableError("not executable")
        if self.files.permits(file, os.X_OK, self.user):
            return
        if os.statvfs(file.host).f_flag & os.ST_NOEXEC:
            raise UnusableError("is on a file system that is mounted with noexec")
        if self.user is None:
            raise PermissionError(EACCES, os.strerror(EACCES), file.path)
        raise UnusableError(f"not executable by {describe_user(self.user)}")

    def _check_format(self, file: File, *, by_shell: bool, depth: int) -> None:
        head = read_head(file)
        if head is None or depth > MAX_INTERPRETERS:
            return
        if head.startswith(ELF):
            if linker := _find_linker(head):
                self._check_interpreter("dynamic linker", linker, MAX_INTERPRETERS)
        elif b"\0" in head and not head.startswith(b"#!"):
            return  # the format may be registered with binfmt_misc
        elif not self.files.permits(file, os.R_OK, self.user):
            raise UnusableError(f"the script is not readable by {describe_user(self.user)}")
        elif head.startswith(b"#!"):
            text = head[2:].partition(b"\0")[0]  # the kernel reads no further
            self._check_script(os.fsdecode(text.partition(b"\n")[0]), depth)
        elif self.script_shell and not (by_shell or depth):
            self._check_interpreter("shell", self.script_shell, depth)
        elif not by_shell:
            reason = "neither an ELF executable nor a script with a #! line"
            raise NoFormatError(reason, "add #!/bin/sh as the first line")

    def _check_script(self, line: str, depth: int) -> None:
        words = line.split()
        # Perl accepts a carriage return after its options, as in "#!/usr/bin/perl -w".
        is_perl = len(words) > 1 and os.path.basename(words[0]).startswith("perl")
        if line.endswith("\r") and not is_perl:
            raise UnusableError("the #! line ends in a carriage return (DOS line endings)")
        if not words:
            raise UnusableError("missing interpreter after #!")
        self._check_interpreter("interpreter", os.path.join(".", words[0]), depth)
        is_env = os.path.basename(words[0]) == "env" and len(words) == 2
        if is_env and words[1][0] != "-" and "=" not in words[1]:
            self._check_interpreter("interpreter", words[1], depth)

    def _check_interpreter(self, kind: str, program: str, depth: int) -> None:
        try:
            self.check(program, by_shell="/" not in program, depth=depth + 1)
        except UnusableError as error:
            raise UnusableError(f"cannot execute the {kind}: {error.reason}") from None


def _is_in_own_path(path: str) -> bool:
    """Return whether a directory is only inherited, like a closed one that su(1) leaves in PATH."""
    return os.path.dirname(path) in map(os.path.normpath, os.get_exec_path())


def _advise(program: str) -> str:
    if "\xa0" in program:
        return "replace the no-break space (U+00A0) with an ordinary space"
    if " " in program:
        return "remove the quotes, which make the arguments part of the program name"
    return "use an absolute path"


def read_head(file: File) -> bytes | None:
    """Return the first bytes of a regular file, or None if they cannot be read."""
    with suppress(OSError):
        fd = os.open(file.host, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_NOFOLLOW)
        with closing_fd(fd):
            return os.read(fd, _HEAD_BYTES)
    return None


def _find_linker(head: bytes) -> str:
    """Return the dynamic linker of a native 64-bit program, or ""; see elf(5)."""
    with suppress(struct.error, OSError), open("/proc/self/exe", "rb") as own:
        native = own.read(20)
        if head[4:6] != b"\2" + native[5:6] or head[18:20] != native[18:20]:
            return ""  # an emulator may find the linker elsewhere
        table, size, count = struct.unpack_from("=32xQ14xHH", head)
        for index in range(count):
            kind, offset, length = struct.unpack_from("=I4xQ16xQ", head, table + index * size)
            if kind == _PT_INTERP and offset + length <= len(head):
                return os.fsdecode(head[offset : offset + length].partition(b"\0")[0])
    return ""
