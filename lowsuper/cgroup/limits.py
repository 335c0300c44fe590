"""Enable cgroup v2 controllers and apply resource limits.

Imported only when the configuration sets a cgroup limit. A cgroup has the controllers that its
parent enables in `cgroup.subtree_control`. Except at the root of the hierarchy, that parent must
not contain processes (the "no internal processes" rule in cgroups(7)). The master therefore moves
itself and its descendants into a leaf named `master`, next to `dumb` and `smart`. It never moves
unrelated processes.

Under systemd, only the cgroups of a delegated unit may be modified. They are marked with the
extended attribute `user.delegate`.
"""

from __future__ import annotations

import os
from errno import EBUSY, ENOENT, EOPNOTSUPP, EPERM

from lowsuper.cgroup.leaf import read_at
from lowsuper.cgroup.paths import (
    DIRECTORY,
    MASTER,
    PREFIX,
    find_mount,
    is_delegated,
    own_directory,
)
from lowsuper.cgroup.tree import remove_instance
from lowsuper.core.errors import KernelError
from lowsuper.linux import proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from lowsuper.cgroup.tree import Tree
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.values import CgroupSetting

SUBTREE = "cgroup.subtree_control"
MARK = "user.lowsuper"  # extended attribute of a cgroup created for the `cgroup` option
SHOWN = 3  # processes listed in an error message
ROUNDS = 10  # children may fork while they are being moved

_SCOPE = "systemd-run --scope -p Delegate=yes lowsuper ..."
_DELEGATE = f"set Delegate=yes in the unit, or run {_SCOPE}"


def find_controllers(settings: Iterable[CgroupSetting]) -> set[str]:
    """Return the controllers that settings require, such as `memory` for `memory.max`."""
    return {setting.file.partition(".")[0] for setting in settings} - {"cgroup"}


def write_settings(directory_fd: int, path: str, settings: Iterable[CgroupSetting]) -> None:
    """Write settings to a cgroup; if a file is set more than once, the last value wins.

    `path` is used only in error messages.

    Raises:
        KernelError: A setting cannot be applied.
    """
    for file, value in {setting.file: setting.value for setting in settings}.items():
        try:
            _write(directory_fd, file, value)
        except OSError as error:
            subject = f"{file} = {value} in {path}"
            advice = _explain_file(directory_fd, path, file, error.errno or 0)
            raise KernelError("cgroup", error.errno or 0, subject, advice) from error


def _explain_file(directory_fd: int, path: str, file: str, errno: int) -> str:
    controller = file.partition(".")[0]
    if errno != ENOENT:
        return ""
    if controller != "cgroup" and controller not in _words(directory_fd, "cgroup.controllers"):
        return f"the {controller} controller is not enabled for {path}"
    return f"this kernel's {controller} controller does not support the setting"


def limit(tree: Tree, directory_fd: int, path: str, settings: Sequence[CgroupSetting]) -> None:
    """Apply limits to a new leaf cgroup, enabling any missing controllers first.

    Raises:
        KernelError: A limit cannot be applied.
    """
    has = _words(directory_fd, "cgroup.controllers")
    for setting in settings:
        controllers = find_controllers((setting,))
        if controllers <= has:
            continue
        try:
            enable(tree, controllers)
        except KernelError as error:
            subject = f"{setting.file} = {setting.value} in {path}"
            why = f"{error.call} {error.subject}"
            advice = f"{why}: {error.advice}" if error.advice else why
            raise KernelError("cgroup", error.errno or 0, subject, advice) from error
    write_settings(directory_fd, path, settings)


def enable(tree: Tree, wanted: set[str]) -> None:
    """Enable controllers for an instance's leaf cgroups, moving the master if necessary.

    Raises:
        KernelError: A controller is unavailable.
    """
    if missing := wanted - _words(tree.base_fd, "cgroup.controllers"):
        _enable_above(tree, missing)
    for name, fd in (("", tree.base_fd), ("/dumb", tree.dumb_fd), ("/smart", tree.smart_fd)):
        _add(fd, f"{tree.path}{name}", wanted)
    tree.controllers |= wanted


def _enable_above(tree: Tree, missing: set[str]) -> None:
    path = tree.path.rpartition("/")[0]
    available = _words(tree.parent_fd, "cgroup.controllers")
    for controller in sorted(missing - available):
        what = f"+{controller} to {path}/{SUBTREE}"
        raise KernelError("write", ENOENT, what, explain_missing(path, controller))
    is_root = not _has(tree.parent_fd, "cgroup.type")  # the root cgroup has no type
    if not is_root and _is_systemd() and not _is_within_delegated(path):
        what = f"+{min(missing)} to {path}/{SUBTREE}"
        reason = f"{path} is managed by systemd, which would revert the change; {_DELEGATE}"
        raise KernelError("write", EPERM, what, reason)
    moves = not is_root and os.getpid() in _members(tree.parent_fd)
    if moves:
        _move_in(tree)
    try:
        _add(tree.parent_fd, path, missing)
    except KernelError as error:
        if moves:
            _move(tree.parent_fd, os.getpid())
        if error.errno != EBUSY:
            raise
        raise KernelError(
            error.call, EBUSY, error.subject, _explain_busy(tree.parent_fd, path)
        ) from error


def _add(directory_fd: int, path: str, wanted: set[str]) -> None:
    for controller in sorted(wanted - _words(directory_fd, SUBTREE)):
        try:
            _write(directory_fd, SUBTREE, f"+{controller}")
        except OSError as error:
            what = f"+{controller} to {path}/{SUBTREE}"
            raise KernelError("write", error.errno or 0, what) from error


def _move_in(tree: Tree) -> None:
    """Move the master and its descendants from the parent cgroup into the `master` leaf."""
    try:
        os.mkdir(MASTER, 0o755, dir_fd=tree.base_fd)
    except FileExistsError:
        pass  # created earlier by this or a previous master
    except OSError as error:
        raise KernelError("mkdir", error.errno or 0, f"{tree.path}/{MASTER}") from error
    leaf_fd = os.open(MASTER, DIRECTORY, dir_fd=tree.base_fd)
    try:
        _move(leaf_fd, os.getpid())
        for _ in range(ROUNDS):
            pids = _members(tree.parent_fd)
            ours = [pid for pid in pids if _is_below(pid, os.getpid())]
            if not ours:
                return
            for pid in ours:
                _move(leaf_fd, pid)
    finally:
        os.close(leaf_fd)


def _move(directory_fd: int, pid: int) -> None:
    try:
        _write(directory_fd, "cgroup.procs", str(pid))
    except ProcessLookupError:
        return  # the process has already exited
    except OSError as error:
        raise KernelError("write", error.errno or 0, f"{pid} to cgroup.procs") from error


def _members(directory_fd: int) -> list[int]:
    """Return the PIDs in a cgroup, with 0 for processes outside our PID namespace."""
    return list(map(int, read_at(directory_fd, "cgroup.procs").split()))


def _is_below(pid: int, ancestor: int) -> bool:
    while pid > 1:
        try:
            pid = proc.stat(pid).ppid
        except OSError:
            return False
        if pid == ancestor:
            return True
    return False


def withdraw(tree: Tree) -> None:
    """Disable unused controllers and move the master back to its original cgroup.

    Nothing changes while a smart daemon is running, because it must keep its limits.
    """
    if not _words(tree.base_fd, SUBTREE) or b"populated 1" in read_at(
        tree.smart_fd, "cgroup.events"
    ):
        return
    enabled = _words(tree.base_fd, SUBTREE)
    for fd in (tree.dumb_fd, tree.smart_fd, tree.base_fd):
        _take(fd, enabled)
    if not _is_inside(tree):
        return
    if _list_children(tree.parent_fd) == [tree.name]:
        _take(tree.parent_fd, enabled)
    try:
        _write(tree.parent_fd, "cgroup.procs", "0")
    except OSError as error:
        if error.errno != EBUSY:  # EBUSY: other child cgroups still use controllers
            raise KernelError("write", error.errno or 0, "0 to cgroup.procs") from error


def _is_inside(tree: Tree) -> bool:
    return own_directory() == f"{tree.path}/{MASTER}"


def _take(directory_fd: int, enabled: set[str]) -> None:
    for controller in enabled & _words(directory_fd, SUBTREE):
        try:
            _write(directory_fd, SUBTREE, f"-{controller}")
        except OSError as error:
            if error.errno != EBUSY:  # EBUSY: a child cgroup still uses the controller
                raise KernelError(
                    "write", error.errno or 0, f"-{controller} to {SUBTREE}"
                ) from error


def _list_children(directory_fd: int) -> list[str]:
    return [entry.name for entry in os.scandir(directory_fd) if entry.is_dir(follow_symlinks=False)]


# Diagnostics.


def explain_missing(path: str, controller: str) -> str:
    """Explain why the cgroup at `path` lacks a controller and how to enable it."""
    mount = find_mount()
    root = mount[0].rstrip("/") if mount is not None else ""
    above = path
    while above.startswith(f"{root}/"):
        above = above.rpartition("/")[0]
        if controller in _read(f"{above}/cgroup.controllers").split():
            return _explain_not_passed(above, controller)
    return explain_absent(controller)


def _explain_not_passed(above: str, controller: str) -> str:
    file = f"{above}/{SUBTREE}"
    if _is_systemd():
        return f"{controller} is not enabled in {file}; {_DELEGATE}"
    return f"{controller} is not enabled in {file}; run echo +{controller} > {file}"


def explain_absent(controller: str) -> str:
    """Explain why a controller is missing from the v2 hierarchy; return "" if present."""
    mount = find_mount()
    if mount is None:
        return "no cgroup v2 hierarchy is mounted; boot with systemd.unified_cgroup_hierarchy=1"
    point = mount[0].rstrip("/")
    if controller in _read(f"{point}/cgroup.controllers").split():
        return ""
    old = "blkio" if controller == "io" else controller
    for line in _read("/proc/cgroups").splitlines():
        name, hierarchy, _, on = (*line.split(), "", "", "", "")[:4]
        if name != old:
            continue
        if hierarchy != "0":
            return (
                f"the {controller} controller is bound to cgroup v1 and unavailable in "
                f"{point}; boot with systemd.unified_cgroup_hierarchy=1 or "
                f"cgroup_no_v1={old}"
            )
        if on == "0":
            return f"the {controller} controller is disabled; boot with cgroup_enable={controller}"
    return f"this kernel or container provides no {controller} controller in {point}"


def _explain_busy(directory_fd: int, path: str) -> str:
    """Describe the processes that prevent a cgroup from enabling controllers."""
    others = [pid for pid in _members(directory_fd) if pid != os.getpid()]
    names = [f"{pid} ({_read(f'/proc/{pid}/comm').strip()})" for pid in others[:SHOWN]]
    more = f" and {len(others) - SHOWN} more" if len(others) > SHOWN else ""
    who = f"{', '.join(names)}{more}" if others else "other processes"
    return f"{path} also contains {who}; start lowsuper in a dedicated cgroup {_way_out()}"


def _way_out() -> str:
    return f"with {_SCOPE}" if _is_systemd() else "or set cgroup = PATH"


def _is_systemd() -> bool:
    return os.path.isdir("/run/systemd/system")


def _is_within_delegated(path: str) -> bool:
    while path.count("/") > 1:
        if is_delegated(path):
            return True
        path = path.rpartition("/")[0]
    return False


# The master's own cgroup: `cgroup` and `cgroup-opt`.


class Place:
    """The cgroup that the `cgroup` option puts the master in. Call `leave` before exit."""

    def __init__(self, spec: MasterSpec, instance: str, origin: str | None = None) -> None:
        """Create the cgroup if necessary, apply its settings and move this process into it.

        Args:
            spec: A configuration in which `cgroup` is set.
            instance: Names the leaf to use if the cgroup itself cannot contain processes.
            origin: The original cgroup, if this process already moved before a re-exec.

        Raises:
            KernelError: The cgroup cannot be set up or entered.
        """
        assert spec.cgroup is not None
        self.path, self._instance, self._settings = spec.cgroup, instance, spec.cgroup_settings
        if origin is not None:
            self.origin = origin
            return
        if reason := explain_place(self.path):
            raise KernelError("cgroup", EOPNOTSUPP, self.path, reason)
        self.origin = own_directory()  # `leave` returns to this cgroup
        try:
            os.mkdir(self.path, 0o755 if spec.cgroup_mode is None else spec.cgroup_mode)
            _mark(self.path)
        except FileExistsError:
            pass  # created by the administrator or by another, possibly killed, master
        except OSError as error:
            advice = "create the parent cgroup first" if error.errno == ENOENT else ""
            raise KernelError("mkdir", error.errno or 0, self.path, advice) from error
        try:
            if spec.cgroup_mode is not None:
                os.chmod(self.path, spec.cgroup_mode)
            self._set(spec.cgroup_settings)
            self._enter()
        except OSError:
            self.leave()
            raise

    def renew(self, spec: MasterSpec) -> None:
        """Apply the cgroup settings of a reloaded configuration.

        Raises:
            KernelError: A setting cannot be applied, or the cgroup path has changed.
        """
        if spec.cgroup != self.path:
            advice = "a reload cannot change the master's cgroup; restart the master"
            raise KernelError("cgroup", EBUSY, spec.cgroup or self.path, advice)
        if spec.cgroup_settings != self._settings:
            self._set(spec.cgroup_settings)
            self._settings = spec.cgroup_settings

    def _set(self, settings: Sequence[CgroupSetting]) -> None:
        """Write cgroup settings, enabling controllers in the parent as needed."""
        if not settings:
            return
        directory_fd = os.open(self.path, DIRECTORY)
        above = self.path.rpartition("/")[0]
        above_fd = os.open(above, DIRECTORY)
        try:
            missing = find_controllers(settings) - _words(directory_fd, "cgroup.controllers")
            for controller in sorted(missing - _words(above_fd, "cgroup.controllers")):
                what = f"+{controller} to {above}/{SUBTREE}"
                raise KernelError("write", ENOENT, what, explain_missing(above, controller))
            try:
                _add(above_fd, above, missing)
            except KernelError as error:
                if error.errno != EBUSY:
                    raise
                advice = _explain_busy(above_fd, above)
                raise KernelError(error.call, EBUSY, error.subject, advice) from error
            write_settings(directory_fd, self.path, settings)
        finally:
            os.close(above_fd)
            os.close(directory_fd)

    def _enter(self) -> None:
        """Move this process into the cgroup, or into a leaf if subtree controllers forbid that."""
        try:
            _write_path(f"{self.path}/cgroup.procs", "0")
        except OSError as error:
            if error.errno != EBUSY:
                raise KernelError("write", error.errno or 0, f"{self.path}/cgroup.procs") from error
        else:
            return
        leaf = f"{self.path}/{PREFIX}{self._instance}/{MASTER}"
        try:
            os.makedirs(leaf, 0o755, exist_ok=True)
            _write_path(f"{leaf}/cgroup.procs", "0")
        except OSError as error:
            raise KernelError("write", error.errno or 0, f"{leaf}/cgroup.procs") from error

    def leave(self) -> None:
        """Return to the original cgroup and remove empty cgroups that lowsuper created.

        After dropping privileges this is not permitted, and the directories remain.
        """
        try:
            _write_path(f"{self.origin}/cgroup.procs", "0")
            parent_fd = os.open(self.path, DIRECTORY)
        except OSError:
            return
        name = f"{PREFIX}{self._instance}"
        try:
            base_fd = os.open(name, DIRECTORY, dir_fd=parent_fd)
            try:
                remove_instance(name, base_fd, parent_fd)
            finally:
                os.close(base_fd)
        except FileNotFoundError:
            pass  # never created, or already removed
        finally:
            os.close(parent_fd)
        if _is_marked(self.path):
            try:
                os.rmdir(self.path)
            except OSError as error:
                if error.errno not in (EBUSY, ENOENT):  # EBUSY: processes are still running
                    raise KernelError("rmdir", error.errno or 0, self.path) from error


def _mark(path: str) -> None:
    """Mark a cgroup as created by lowsuper, so that the last master to leave removes it."""
    try:
        os.setxattr(path, MARK, b"1")
    except OSError:
        return  # unsupported before Linux 5.7; the cgroup will not be removed


def _is_marked(path: str) -> bool:
    try:
        return os.getxattr(path, MARK) == b"1"
    except OSError:
        return False


def explain_place(path: str) -> str:
    """Explain why `path` cannot be a v2 cgroup; return "" if it can."""
    parent = proc.mount_containing(os.path.dirname(path))
    kind, options = ("", "") if parent is None else (parent.fstype, parent.super_options)
    mount = find_mount()
    where = f" (cgroup v2 is mounted on {mount[0]})" if mount is not None else ""
    if kind == "cgroup":
        names = options.partition("rw,")[2] or options
        return (
            f"the path is in the cgroup v1 hierarchy {names}, but only v2 is "
            f"supported{where}; boot with systemd.unified_cgroup_hierarchy=1 or "
            "cgroup_no_v1=all"
        )
    return "" if kind == "cgroup2" else f"the path is not in a cgroup hierarchy{where}"


# Files.


def _write(directory_fd: int, file: str, text: str) -> None:
    fd = os.open(file, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory_fd)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)


def _write_path(path: str, text: str) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)


def _words(directory_fd: int, file: str) -> set[str]:
    return set(read_at(directory_fd, file).decode().split())


def _has(directory_fd: int, file: str) -> bool:
    try:
        os.stat(file, dir_fd=directory_fd)
    except FileNotFoundError:
        return False
    return True


def _read(path: str) -> str:
    """Return the contents of a file, or "" if it cannot be read."""
    try:
        return proc.read_file(path)
    except OSError:
        return ""
