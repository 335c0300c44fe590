"""The `release` link as a client sees it. Every change is made with the caller's own rights."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from errno import EINVAL
from stat import S_IRGRP, S_IROTH, S_IWGRP, S_IWOTH
from typing import NamedTuple

from lowsuper.client.connection import ClientError, NotPermittedError
from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.linux.paths.staging import MARK_PREFIX, derive_token, find_mark, name_staged
lazy from lowsuper.client.daemon import Fields
lazy from lowsuper.control.responses import ReleaseLinkFields

_LOCK = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
_LOCK_MODE = 0o600  # a reader of the directory, such as the application, must not block deployments


class Mark(NamedTuple):
    """Where a new master goes back to, and the user who has chosen that, or -1 for the caller."""

    target: str
    owner: int


class ReleaseLink:
    """A link, held by a descriptor of its directory. Its paths are those that the daemons see."""

    def __init__(self, fields: ReleaseLinkFields, dir_fd: int) -> None:
        """`fields` comes from the master; see `check.release_links`."""
        self.fields = fields
        self.dir_fd = dir_fd
        self.path = fields["link"]
        self._parent, self._name = os.path.split(self.path)
        self.lock_name = f".{self._name}.lock"

    @property
    def is_as_on_host(self) -> bool:
        """Whether the daemons' paths are the host's, so that they need no trust in the master."""
        return self.fields["mounts"] == {"/": "/"} and self._parent == self.fields["directory"]

    def read(self) -> str | None:
        """Return the link's target as it is written, or None before the first deployment."""
        try:
            return os.readlink(self._name, dir_fd=self.dir_fd)
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno != EINVAL:
                raise
        reason = f"{self.path} is not a symbolic link; let the key release name one"
        raise ClientError("not-possible", f"--release: {reason}")

    def read_owner(self) -> int:
        """Return the link's owner, or -1 if there is no link."""
        try:
            return os.lstat(self._name, dir_fd=self.dir_fd).st_uid
        except FileNotFoundError:
            return -1

    def find_target(self, directory: str) -> str:
        """Return what the link must contain to name a directory.

        That is looked up as the caller sees it, and otherwise as the link would.

        Raises:
            ClientError: There is no such directory.
        """
        in_link_view = os.path.normpath(os.path.join(self._parent, directory))
        for path in (self._from_caller(directory), in_link_view) if directory else ():
            if path is not None and os.path.isdir(self._to_host(path)):
                return self.shorten(self._bypass(path))
        is_unshared = os.path.isdir(directory)
        reason = "the jail cannot see this directory" if is_unshared else "no such directory"
        raise ClientError("not-possible", f"--release {directory}: {reason}; nothing has changed")

    def _from_caller(self, directory: str) -> str | None:
        """Return the daemons' path for one of the caller's, or None if they cannot see it."""
        # Links below the shared part stay in the path, because the path policy must see them.
        names = directory.split("/")
        end = len(names) - names[::-1].index("..") if ".." in names else 0
        try:
            start = canonical_path("/".join(names[:end])) if end else ""
            path = os.path.abspath(os.path.join(start, "/".join(names[end:])))
        except OSError:  # the working directory is gone
            return None
        to_daemons = {host: inner for inner, host in self.fields["mounts"].items()}
        return _translate(path, to_daemons) or _translate(canonical_path(path), to_daemons)

    def _to_host(self, path: str) -> str:
        return _translate(path, self.fields["mounts"]) or ""

    def _bypass(self, path: str) -> str:
        """Return a path that does not pass through the link, which would then name itself."""
        target = os.path.join(self._parent, self.read() or self._name)
        names = path.split("/")
        for index, name in enumerate(names):
            parent = "/".join(names[:index]) or "/"  # other links may lead to the link's directory
            if name == self._name and self.resolve(parent) == self.resolve(self._parent):
                return os.path.join(target, *names[index + 1 :])
        return path

    def shorten(self, path: str) -> str:
        """Return a path relative to the link's directory, if it is below that."""
        return path.removeprefix(os.path.join(self._parent, ""))

    def resolve(self, target: str) -> str | None:
        """Return the host's path for a target of the link, or None if that is no directory."""
        path = self._to_host(os.path.normpath(os.path.join(self._parent, target)))
        return canonical_path(path) if os.path.isdir(path) else None

    @contextmanager
    def staged(self, target: str) -> Iterator[str]:
        """Create a second link beside this one, and yield its token; see `linux.paths.staging`."""
        token = os.urandom(8).hex()
        name = name_staged(self._name, token)
        os.symlink(target, name, dir_fd=self.dir_fd)
        try:
            yield token
        finally:
            with suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self.dir_fd)

    def switch(self, target: str | None, owner: int = -1, mark: Mark | None = None) -> None:
        """Replace the link atomically and durably, or with None remove it.

        The mark is on the disk before the link moves; see `linux.paths.staging`.
        """
        if target is None:
            os.unlink(self._name, dir_fd=self.dir_fd)
        else:
            with self._create(target, owner) as name:
                if mark is not None:
                    self._write_mark(derive_token(name, self.dir_fd), mark)
                self._rename(name, self._name)
        self._sync()

    @contextmanager
    def _create(self, target: str, owner: int) -> Iterator[str]:
        """Yield the name of a temporary link."""
        with self.staged(target) as token:
            name = name_staged(self._name, token)
            if owner > 0 and os.geteuid() == 0:  # a link of root's would be trusted more
                os.chown(name, owner, -1, dir_fd=self.dir_fd, follow_symlinks=False)
            yield name

    def _rename(self, old: str, new: str) -> None:
        os.rename(old, new, src_dir_fd=self.dir_fd, dst_dir_fd=self.dir_fd)

    def _sync(self) -> None:
        with suppress(OSError):  # not every file system can do this for a directory
            os.fsync(self.dir_fd)

    def _write_mark(self, token: str, mark: Mark) -> None:
        with self._create(mark.target, mark.owner) as name:
            self._rename(name, name_staged(self._name, token))
        self._sync()

    def find_token(self) -> str:
        """Return the token of the present link's mark, or "" if it has none."""
        return find_mark(os.path.join(self.fields["directory"], self._name))

    def read_mark(self) -> Mark | None:
        """Return the mark of the deployment that has switched the link, if that has left one."""
        token = self.find_token()
        if not token:
            return None
        name = name_staged(self._name, token)
        try:
            with closing_fd(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self.dir_fd)) as fd:
                return Mark(os.readlink("", dir_fd=fd), os.fstat(fd).st_uid)
        except FileNotFoundError:
            return None

    def replace_mark(self, mark: Mark) -> None:
        """Change where the present link's mark leads, unless the master has removed it."""
        if token := self.find_token():
            self._write_mark(token, mark)

    def remove_marks(self, keep: str = "") -> None:
        """Remove all marks but the one with the token `keep`."""
        prefix = name_staged(self._name, MARK_PREFIX).removesuffix("~")
        for name in os.listdir(self.dir_fd):
            is_mark = name.startswith(prefix) and name.endswith("~")
            if is_mark and name != name_staged(self._name, keep):
                with suppress(FileNotFoundError, PermissionError):
                    os.unlink(name, dir_fd=self.dir_fd)
        self._sync()

    def try_lock(self) -> int | None:
        """Return a descriptor that excludes other deployments, or None if one is in progress."""
        try:
            fd = self._open_lock()
        except PermissionError, FileNotFoundError:  # another deployment is beginning or ending
            return None
        with suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Race: the previous holder may have removed the file that we have opened.
            if os.path.samestat(os.fstat(fd), os.lstat(self.lock_name, dir_fd=self.dir_fd)):
                return fd
        os.close(fd)
        return None

    def _open_lock(self) -> int:
        """Open the lock's file. All who can write to the directory may take over a stale one."""
        try:
            fd = os.open(
                self.lock_name, _LOCK | os.O_CREAT | os.O_EXCL, _LOCK_MODE, dir_fd=self.dir_fd
            )
        except FileExistsError:  # it could be a hard link, so its owner and mode must stay
            return os.open(self.lock_name, _LOCK, dir_fd=self.dir_fd)
        directory = os.fstat(self.dir_fd)
        mode = _LOCK_MODE | (S_IROTH if directory.st_mode & S_IWOTH else 0)
        with suppress(OSError):  # we are no member of the group
            os.fchown(fd, directory.st_uid if os.geteuid() == 0 else -1, directory.st_gid)
            mode |= S_IRGRP if directory.st_mode & S_IWGRP else 0
        with suppress(OSError):  # the file system has no modes
            os.fchmod(fd, mode)
        return fd

    def unlock(self) -> None:
        """Give up the lock. Its descriptor no longer excludes anyone."""
        with suppress(OSError):
            os.unlink(self.lock_name, dir_fd=self.dir_fd)


@contextmanager
def open_link(fields: ReleaseLinkFields) -> Iterator[ReleaseLink]:
    """Yield a link that the caller may switch, and turn any OSError into ClientError."""
    directory = fields["directory"]
    try:
        dir_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            status = os.fstat(dir_fd)
            if [status.st_dev, status.st_ino] != fields["identity"]:
                reason = f"the master sees another {directory}; run this command on its side"
                raise ClientError("not-possible", f"--release: {reason}")
            if not os.access(".", os.W_OK, dir_fd=dir_fd, effective_ids=True):
                reason = f"cannot switch {fields['link']} without write access to {directory}"
                raise NotPermittedError("not-permitted", f"--release: {reason}")
            link = ReleaseLink(fields, dir_fd)
            link.read()
            yield link
        finally:
            os.close(dir_fd)
    except ClientError:
        raise  # WaitTimeoutError is an OSError too
    except OSError as error:
        text = f"--release: cannot switch {fields['link']}: {error.strerror}"
        if isinstance(error, PermissionError):
            raise NotPermittedError("not-permitted", text) from None
        raise ClientError("not-possible", text) from None


def list_tokens(status: Fields, field: str) -> list[str | None]:
    """Return the marks that a response to `status` lists as "closed" or as "interrupted"."""
    return [each[field] for each in status.get("releases", ())]


def _translate(path: str, prefixes: dict[str, str]) -> str | None:
    """Replace the longest of some directories that contains a path, or return None if none does."""
    for prefix in sorted(prefixes, key=len, reverse=True):
        if path == prefix:
            return prefixes[prefix]
        below = os.path.join(prefix, "")
        if path.startswith(below):
            return os.path.join(prefixes[prefix], path.removeprefix(below))
    return None
