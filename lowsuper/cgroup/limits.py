"""Enable cgroup v2 controllers and apply resource limits.

Imported only when the configuration sets a cgroup limit. A cgroup has the controllers that its
parent enables in `cgroup.subtree_control`. Except at the root of the hierarchy, that parent must
not contain processes (the "no internal processes" rule in cgroups(7)). The master therefore moves
itself, the front end of `lowsuper run`, their descendants and what earlier masters have left into a
leaf named `master`, next to `dumb` and `smart`. It never moves unrelated processes.

Under systemd, only the cgroups of a delegated unit may be modified. They are marked with the
extended attribute `user.delegate`. Without DelegateSubgroup=, systemd starts the next master in the
unit's own cgroup, so the same rule requires that this master leave no controller enabled there.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from errno import EACCES, EBUSY, ENOENT, EOPNOTSUPP, EPERM

from lowsuper.cgroup.leaf import is_populated, read_at
from lowsuper.cgroup.paths import (
    MASTER,
    PREFIX,
    READ_DIRECTORY,
    find_mount,
    is_delegated,
    own_directory,
)
from lowsuper.cgroup.tree import remove_instance
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.model import outlives_master
from lowsuper.linux import proc
from lowsuper.linux.files import closing_fd, kernel_errors, suppress_errno
lazy from lowsuper.cgroup.tree import CgroupTree
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import CgroupSetting
lazy from lowsuper.linux import process_identity, systemd

SUBTREE = "cgroup.subtree_control"
CREATED_XATTR = "user.lowsuper"  # extended attribute of a cgroup created for the `cgroup` option
MAX_LISTED = 3  # processes listed in an error message
MAX_MOVE_PASSES = 10  # children may fork while they are being moved
EXIT_WAIT = 1.0  # seconds; see `_add_controllers_when_empty`
EXIT_POLL = 0.005  # seconds; see `_add_controllers_when_empty`

_SCOPE = "systemd-run --scope -p Delegate=yes lowsuper ..."
_DELEGATE = f"use lowsuper@.service, set Delegate=yes in the unit, or run {_SCOPE}"


def find_controllers(settings: Iterable[CgroupSetting]) -> set[str]:
    """Return the controllers that settings require, such as `memory` for `memory.max`."""
    return {setting.file.partition(".")[0] for setting in settings} - {"cgroup"}


def write_settings(directory_fd: int, path: str, settings: Iterable[CgroupSetting]) -> None:
    """Write settings to a cgroup; the last value for each file and device wins.

    `path` is used only in error messages.

    Raises:
        KernelError: A setting cannot be applied.
    """
    latest = {each.target: each.value for each in settings}
    for (file, _), value in latest.items():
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
    if controller != "cgroup" and controller not in _read_words(directory_fd, "cgroup.controllers"):
        return f"the {controller} controller is not enabled for {path}"
    return f"this kernel's {controller} controller does not support the setting"


def apply_limits(
    tree: CgroupTree, directory_fd: int, path: str, settings: Sequence[CgroupSetting]
) -> None:
    """Apply limits to a new leaf cgroup, enabling any missing controllers first.

    Raises:
        KernelError: A limit cannot be applied.
    """
    available = _read_words(directory_fd, "cgroup.controllers")
    for setting in settings:
        controllers = find_controllers((setting,))
        if controllers <= available:
            continue
        try:
            enable(tree, controllers, for_smart=path.startswith(f"{tree.path}/smart/"))
        except KernelError as error:
            subject = f"{setting.file} = {setting.value} in {path}"
            reason = f"{error.call} {error.subject}"
            advice = f"{reason}: {error.advice}" if error.advice else reason
            raise KernelError("cgroup", error.errno or 0, subject, advice) from error
    write_settings(directory_fd, path, settings)


def enable(tree: CgroupTree, wanted: set[str], *, for_smart: bool = False) -> None:
    """Enable controllers for an instance's leaf cgroups, moving the master if necessary.

    Raises:
        KernelError: A controller is unavailable.
    """
    if missing := wanted - _read_words(tree.base_fd, "cgroup.controllers"):
        _enable_in_parent(tree, missing)
    _add_controllers(tree.base_fd, tree.path, wanted)
    _add_controllers(tree.dumb_fd, f"{tree.path}/dumb", wanted)
    if for_smart or not lacks_subgroup(tree.parent):
        _add_controllers(tree.smart_fd, f"{tree.path}/smart", wanted)
    tree.controllers |= wanted


def lacks_subgroup(path: str) -> bool:
    """Return whether a cgroup is that of a systemd service without DelegateSubgroup=."""
    return path.endswith(".service") and all(x.startswith(PREFIX) for x in _list_children(path))


def reserve_controllers(tree: CgroupTree) -> None:
    """Let a master that is about to drop its privileges add limits later, if its unit allows it."""
    if is_delegated(tree.parent) and not lacks_subgroup(tree.parent):
        with suppress(OSError):  # reported when a limit is added
            _enable_in_parent(tree, _read_words(tree.parent_fd, "cgroup.controllers"))


def require_controllers(path: str, wanted: set[str], master: int) -> None:
    """Raise KernelError unless the process `master` can enable controllers below a cgroup."""
    missing = wanted.difference(_read(f"{path}/{SUBTREE}").split())
    if not missing:
        return
    absent = missing.difference(_read(f"{path}/cgroup.controllers").split())
    subject = f"+{min(absent or missing)} to {path}/{SUBTREE}"
    if absent:
        raise KernelError("write", ENOENT, subject, explain_missing(path, min(absent)))
    if not _is_root(path):
        _require_delegation(path, subject)
    if not os.access(f"{path}/{SUBTREE}", os.W_OK, effective_ids=True):
        reason = f"{path} is not writable; if the master has dropped its privileges, restart it"
        raise KernelError("write", EACCES, subject, reason)
    if not _is_root(path) and not all(_is_movable(pid, master) for pid in _members(path)):
        raise KernelError("write", EBUSY, subject, _explain_busy(path, master))


def _require_delegation(path: str, subject: str) -> None:
    if systemd.is_booted() and not _is_within_delegated(path):
        reason = f"{path} is managed by systemd, which would revert the change; {_DELEGATE}"
        raise KernelError("write", EPERM, subject, reason)


def _is_root(path: str) -> bool:
    return not os.path.exists(f"{path}/cgroup.type")


def _is_movable(pid: int, master: int) -> bool:
    """Return whether a process in the master's cgroup belongs to it or to an earlier master."""
    first = proc.find_front_process(master) or master
    if pid == first or systemd.is_main_process(first) or process_identity.is_descendant(pid, first):
        return True
    is_helper = _read(f"/proc/{pid}/comm").startswith("lowsuper-")
    return is_helper or proc.have_same_command(pid, master)  # the foreground part of `daemonize`


def _enable_in_parent(tree: CgroupTree, missing: set[str]) -> None:
    path = tree.parent
    require_controllers(path, missing, os.getpid())
    members = [] if _is_root(path) else _members(path)
    if members:
        _move_to_master_leaf(tree)
    try:
        _add_controllers_when_empty(tree.parent_fd, path, missing)
    except KernelError as error:
        if os.getpid() in members:
            _leave_master_leaf(tree)
        if error.errno != EBUSY:
            raise
        advice = _explain_busy(path, os.getpid())
        raise KernelError(error.call, EBUSY, error.subject, advice) from error


def _add_controllers_when_empty(directory_fd: int, path: str, wanted: set[str]) -> None:
    """Enable controllers in a cgroup that our processes have just left.

    A process that is exiting, such as the log relay of a stopped daemon, is neither listed nor
    movable, but still occupies the cgroup. No event reports its departure.
    """
    deadline = time.monotonic() + EXIT_WAIT
    while True:
        try:
            _add_controllers(directory_fd, path, wanted)
        except KernelError as error:
            if error.errno != EBUSY or time.monotonic() >= deadline:
                raise
            time.sleep(EXIT_POLL)
        else:
            return


def _add_controllers(directory_fd: int, path: str, wanted: set[str]) -> None:
    for controller in sorted(wanted - _read_words(directory_fd, SUBTREE)):
        with kernel_errors("write", f"+{controller} to {path}/{SUBTREE}"):
            _write(directory_fd, SUBTREE, f"+{controller}")


def _move_to_master_leaf(tree: CgroupTree) -> None:
    """Move our processes from the parent cgroup into the `master` leaf."""
    # It may have been created earlier by this or a previous master.
    with kernel_errors("mkdir", f"{tree.path}/{MASTER}"), suppress(FileExistsError):
        os.mkdir(MASTER, 0o755, dir_fd=tree.base_fd)
    with closing_fd(os.open(MASTER, READ_DIRECTORY, dir_fd=tree.base_fd)) as leaf_fd:
        for _ in range(MAX_MOVE_PASSES):
            pids = [pid for pid in _members(tree.parent) if _is_movable(pid, os.getpid())]
            if not pids:
                return
            for pid in pids:
                _move(leaf_fd, pid)


def _move(directory_fd: int, pid: int) -> None:
    # The process may already have exited.
    with kernel_errors("write", f"{pid} to cgroup.procs"), suppress(ProcessLookupError):
        _write(directory_fd, "cgroup.procs", str(pid))


def _members(path: str) -> list[int]:
    """Return the PIDs in a cgroup, with 0 for processes outside our PID namespace."""
    return list(map(int, _read(f"{path}/cgroup.procs").split()))


def release_smart(tree: CgroupTree, spec: MasterSpec) -> None:
    """Disable the controllers of smart daemons if they would only prevent a restart of the unit."""
    is_needed = any(each.cgroup and outlives_master(each) for each in spec.daemons)
    if not is_needed and lacks_subgroup(tree.parent):
        _remove_controllers(tree.smart_fd, _read_words(tree.smart_fd, SUBTREE))


def disable_controllers(tree: CgroupTree) -> None:
    """Disable unused controllers and move the master back to its original cgroup.

    Running smart daemons keep theirs, and the kernel then refuses to disable those further up.
    """
    enabled = _read_words(tree.base_fd, SUBTREE)
    if not enabled:
        return
    if not is_populated(tree.smart_fd):
        _remove_controllers(tree.smart_fd, enabled)
    for fd in (tree.dumb_fd, tree.base_fd):
        _remove_controllers(fd, enabled)
    if own_directory() != f"{tree.path}/{MASTER}":
        return
    if _list_children(tree.parent) == [tree.name]:
        _remove_controllers(tree.parent_fd, enabled)
    with suppress_errno(EBUSY):  # other child cgroups still use controllers
        _leave_master_leaf(tree)


def _leave_master_leaf(tree: CgroupTree) -> None:
    _move(tree.parent_fd, os.getpid())
    members = _members(f"{tree.path}/{MASTER}")
    if (front := proc.find_front_process(os.getpid())) and front in members:
        for pid in members:  # the front end and its children outlive the master
            _move(tree.parent_fd, pid)


def _remove_controllers(directory_fd: int, enabled: set[str]) -> None:
    for controller in enabled & _read_words(directory_fd, SUBTREE):
        # EBUSY: a child cgroup still uses the controller.
        with kernel_errors("write", f"-{controller} to {SUBTREE}"), suppress_errno(EBUSY):
            _write(directory_fd, SUBTREE, f"-{controller}")


def _list_children(path: str) -> list[str]:
    """Return the names of the child cgroups, except `.control`, in which systemd runs commands."""
    return [x.name for x in os.scandir(path) if x.is_dir() and not x.name.startswith(".")]


# Diagnostics.


def explain_missing(path: str, controller: str) -> str:
    """Explain why the cgroup at `path` lacks a controller and how to enable it."""
    mount = find_mount()
    root = mount[0].rstrip("/") if mount is not None else ""
    parent = path
    while parent.startswith(f"{root}/"):
        parent = parent.rpartition("/")[0]
        if controller in _read(f"{parent}/cgroup.controllers").split():
            return _explain_not_enabled(parent, controller)
    return explain_absent(controller)


def _explain_not_enabled(parent: str, controller: str) -> str:
    file = f"{parent}/{SUBTREE}"
    if systemd.is_booted():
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
    v1_name = "blkio" if controller == "io" else controller
    for line in _read("/proc/cgroups").splitlines():
        name, hierarchy, _, enabled = (*line.split(), "", "", "", "")[:4]
        if name != v1_name:
            continue
        if hierarchy != "0":
            return (
                f"the {controller} controller is bound to cgroup v1 and unavailable in "
                f"{point}; boot with systemd.unified_cgroup_hierarchy=1 or "
                f"cgroup_no_v1={v1_name}"
            )
        if enabled == "0":
            return f"the {controller} controller is disabled; boot with cgroup_enable={controller}"
    return f"this kernel or container provides no {controller} controller in {point}"


def _explain_busy(path: str, master: int) -> str:
    """Describe the processes that prevent a cgroup from enabling controllers."""
    others = [pid for pid in _members(path) if not _is_movable(pid, master)]
    names = [f"{pid} ({_read(f'/proc/{pid}/comm').strip()})" for pid in others[:MAX_LISTED]]
    more = f" and {len(others) - MAX_LISTED} more" if len(others) > MAX_LISTED else ""
    processes = f"{', '.join(names)}{more}" if others else "other processes"
    hint = f"with {_SCOPE}" if systemd.is_booted() else "or set cgroup = PATH"
    return f"{path} also contains {processes}; start lowsuper in a dedicated cgroup {hint}"


def _is_within_delegated(path: str) -> bool:
    while path.count("/") > 1:
        if is_delegated(path):
            return True
        path = path.rpartition("/")[0]
    return False


# The master's own cgroup: `cgroup` and `cgroup-opt`.


class MasterCgroup:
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
        self.path = spec.cgroup
        self._instance = instance
        self._settings = spec.cgroup_settings
        if origin is not None:
            self.origin = origin
            return
        if reason := explain_invalid_path(self.path):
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

    def reconfigure(self, spec: MasterSpec) -> None:
        """Apply the cgroup settings of a reloaded configuration.

        Raises:
            KernelError: A setting cannot be applied, or the cgroup path has changed.
        """
        if spec.cgroup != self.path:
            advice = "a reload cannot change the master's cgroup; restart the master"
            raise KernelError("cgroup", EBUSY, spec.cgroup or self.path, advice)
        if spec.cgroup_settings == self._settings:
            return
        try:
            self._set(spec.cgroup_settings)
        except OSError:
            with suppress(OSError):  # the settings before the faulty one have been written
                self._set(self._settings)
            raise
        self._settings = spec.cgroup_settings

    def _set(self, settings: Sequence[CgroupSetting]) -> None:
        """Write cgroup settings, enabling controllers in the parent as needed."""
        if not settings:
            return
        parent = self.path.rpartition("/")[0]
        with (
            closing_fd(os.open(self.path, READ_DIRECTORY)) as directory_fd,
            closing_fd(os.open(parent, READ_DIRECTORY)) as parent_fd,
        ):
            missing = find_controllers(settings) - _read_words(directory_fd, "cgroup.controllers")
            for controller in sorted(missing - _read_words(parent_fd, "cgroup.controllers")):
                subject = f"+{controller} to {parent}/{SUBTREE}"
                raise KernelError("write", ENOENT, subject, explain_missing(parent, controller))
            try:
                _add_controllers(parent_fd, parent, missing)
            except KernelError as error:
                if error.errno != EBUSY:
                    raise
                advice = _explain_busy(parent, os.getpid())
                raise KernelError(error.call, EBUSY, error.subject, advice) from error
            write_settings(directory_fd, self.path, settings)

    def _enter(self) -> None:
        """Move this process into the cgroup, or into a leaf if subtree controllers forbid that."""
        with kernel_errors("write", f"{self.path}/cgroup.procs"), suppress_errno(EBUSY):
            _write(None, f"{self.path}/cgroup.procs", "0")
            return
        leaf = f"{self.path}/{PREFIX}{self._instance}/{MASTER}"
        with kernel_errors("write", f"{leaf}/cgroup.procs"):
            os.makedirs(leaf, 0o755, exist_ok=True)
            _write(None, f"{leaf}/cgroup.procs", "0")

    def leave(self) -> None:
        """Return to the original cgroup and remove empty cgroups that lowsuper created.

        After dropping privileges this is not permitted, and the directories remain.
        """
        try:
            _write(None, f"{self.origin}/cgroup.procs", "0")
            parent_fd = os.open(self.path, READ_DIRECTORY)
        except OSError:
            return
        name = f"{PREFIX}{self._instance}"
        with (
            closing_fd(parent_fd),
            suppress(FileNotFoundError),  # never created, or already removed
            closing_fd(os.open(name, READ_DIRECTORY, dir_fd=parent_fd)) as base_fd,
        ):
            remove_instance(name, base_fd, parent_fd)
        if _is_marked(self.path):
            # EBUSY: processes are still running.
            with kernel_errors("rmdir", self.path), suppress_errno(EBUSY, ENOENT):
                os.rmdir(self.path)


def require_master_cgroup(spec: MasterSpec, wanted: set[str]) -> None:
    """Raise KernelError unless the `cgroup` option provides its own controllers and `wanted`."""
    assert spec.cgroup is not None
    own = find_controllers(spec.cgroup_settings)
    parent = os.path.dirname(spec.cgroup)
    available = own.intersection(_read(f"{parent}/cgroup.controllers").split())
    available.update(_read(f"{parent}/{SUBTREE}").split())
    for controller in sorted((own | wanted) - available):
        raise KernelError("cgroup", ENOENT, spec.cgroup, explain_missing(spec.cgroup, controller))
    if missing := wanted.difference(_read(f"{spec.cgroup}/{SUBTREE}").split()):
        _require_delegation(spec.cgroup, f"+{min(missing)} to {spec.cgroup}/{SUBTREE}")


def _mark(path: str) -> None:
    """Mark a cgroup as created by lowsuper, so that the last master to leave removes it."""
    with suppress(OSError):  # unsupported before Linux 5.7; the cgroup will not be removed
        os.setxattr(path, CREATED_XATTR, b"1")


def _is_marked(path: str) -> bool:
    try:
        return os.getxattr(path, CREATED_XATTR) == b"1"
    except OSError:
        return False


def explain_invalid_path(path: str) -> str:
    """Explain why `path` cannot be a v2 cgroup; return "" if it can."""
    parent = proc.mount_containing(os.path.dirname(path))
    kind, options = ("", "") if parent is None else (parent.fstype, parent.super_options)
    mount = find_mount()
    mount_hint = f" (cgroup v2 is mounted on {mount[0]})" if mount is not None else ""
    if kind == "cgroup":
        names = options.partition("rw,")[2] or options
        return (
            f"the path is in the cgroup v1 hierarchy {names}, but only v2 is "
            f"supported{mount_hint}; boot with systemd.unified_cgroup_hierarchy=1 or "
            "cgroup_no_v1=all"
        )
    return "" if kind == "cgroup2" else f"the path is not in a cgroup hierarchy{mount_hint}"


# Files.


def _write(directory_fd: int | None, file: str, text: str) -> None:
    with closing_fd(os.open(file, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory_fd)) as fd:
        os.write(fd, text.encode())


def _read_words(directory_fd: int, file: str) -> set[str]:
    return set(read_at(directory_fd, file).decode().split())


def _read(path: str) -> str:
    """Return the contents of a file, or "" if it cannot be read."""
    try:
        return proc.read_file(path)
    except OSError:
        return ""
