"""The first process of a jail: it makes the jail around itself, and becomes the master in it.

`master.jailer` is the process outside, whose child this is.

Rule: of the descriptors of before the change of root the jail has 0, 1 and 2, its end of the
socketpair, /dev/null, and the spawner's (the helper program, the master's own pidfd): each is a
door. That of the helper is read-only, and so is what /proc/PID/exe shows of it: root in the jail,
even without any capability, could write another program for the host to run.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` takes long to import
import os
from errno import ESRCH
from time import monotonic

from lowsuper.core.errors import KernelError, LowsuperError, PlanError
from lowsuper.core.jail import NAMESPACE
from lowsuper.core.units import SECOND
from lowsuper.jail import preload, root
from lowsuper.jail.channel import EXIT_FAILED
from lowsuper.jail.decide import AFTER, build_inner
from lowsuper.linux import mount, native, passwd
from lowsuper.linux.loop import format_traceback
from lowsuper.log.master import Log
from lowsuper.process.spawn import HELPER, Spawner, wait_readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Never, Protocol

    from lowsuper.core.jail import Jail
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.values import Problem
    from lowsuper.jail.channel import Gate
    from lowsuper.jail.chroot import Joined
    from lowsuper.jail.root import Place

    class Supervise(Protocol):
        """Runs a master until it has ended; returns its exit code."""

        def __call__(
            self,
            spec: MasterSpec,
            log: Log,
            files: Gate,
            announce: Callable[[], None],
            *,
            spawner: Spawner,
            null_fd: int,
        ) -> int:
            """Run it, with a way in, and a descriptor of /dev/null."""


_FOR_ALL = 0o005  # to read and to execute


def live(
    spec: MasterSpec, gate: Gate, outer_pidfd: int, supervise: Supervise, joined: list[Joined]
) -> Never:
    """Make the jail around this process, a fresh fork, and run the master.

    Args:
        spec: with the jail.
        gate: to the process outside.
        outer_pidfd: of that process.
        supervise: runs the master.
        joined: the namespaces that the jail has not of its own.
    """
    logs = (daemon.log.fd for daemon in spec.daemons if daemon.log and daemon.log.fd >= 0)
    native.close_all_but(0, 1, 2, gate.fd, outer_pidfd, *(each.fd for each in joined), *logs)
    try:
        _die_with(outer_pidfd)
        # A ^C at the terminal is for the process outside, which passes it on.
        os.setsid()
        code = _enter_and_run(spec, gate, outer_pidfd, supervise, joined)
    except PlanError as error:
        text, code = _explain(error.problem), error.exit_code
    except LowsuperError as error:
        text, code = f"the jail: {error}", error.exit_code
    except OSError as error:
        text, code = f"the jail: {error}", EXIT_FAILED
    except Exception as error:  # a bug; `traceback` may not be at hand
        text, code = f"the jail: {format_traceback(error)}", EXIT_FAILED
    else:
        gate.tell("finished", str(code))
        os._exit(code)
    gate.tell("failed", str(code), text)
    os._exit(code)


def _die_with(outer_pidfd: int) -> None:
    """End when the process outside does."""
    mount.set_parent_death_signal(_signal.SIGKILL)
    # Race: it was killed before that.
    if wait_readable(outer_pidfd, 0):
        os._exit(EXIT_FAILED)


def _explain(problem: Problem) -> str:
    """Return a problem in words; there is no file in the jail to point to."""
    where = f"{problem.origin.key}={problem.origin.value}"
    text = ": ".join(filter(None, (problem.daemon, where, problem.reason)))
    return f"{text}; {problem.advice}" if problem.advice else text


def _enter_and_run(
    spec: MasterSpec, gate: Gate, outer_pidfd: int, supervise: Supervise, joined: list[Joined]
) -> int:
    jail = spec.jail
    assert jail is not None
    if jail.is_elsewhere:
        preload.preload(spec)
    spawner = _open_spawner(jail)
    null_fd = os.open("/dev/null", os.O_RDWR | os.O_CLOEXEC)
    if jail.net or jail.netns is not None:
        from lowsuper.network import namespace  # while something can be imported

        namespace.prepare(jail)

    _enter(spec, gate, outer_pidfd, joined, lambda: _run_hooks(spec, spawner, null_fd))
    if jail.is_elsewhere:
        preload.seal()
        passwd.use_files(passwd.read_files("/"))
    if jail.net:
        namespace.raise_loopback()
    gate.tell("entered")
    gate.wait_until_free()
    code = supervise(
        build_inner(spec),
        Log(spec.log_date, spec.log_format),
        gate,
        lambda: gate.tell("ready"),
        spawner=spawner,
        null_fd=null_fd,
    )
    if "pid" in jail.namespaces:
        end_rest(spec.reload_mercy / SECOND)
    return code


def _enter(
    spec: MasterSpec,
    gate: Gate,
    outer_pidfd: int,
    joined: list[Joined],
    between: Callable[[], None],
) -> None:
    """Make the jail around this process; closes what it is given of the outside."""
    jail = spec.jail
    assert jail is not None

    def tell(place: Place) -> None:
        kind = "directory" if place.is_directory else "file"
        gate.tell("place", place.path, str(place.device), str(place.inode), kind)

    def hold(fd: int) -> None:
        gate.tell("hold", fds=(fd,))

    users_fd = next((each.fd for each in joined if each.kind == mount.NEWUSER), -1)
    others = [each for each in joined if each.fd != users_fd]
    if others:
        from lowsuper.jail import chroot

        chroot.join(others)
    if users_fd >= 0 and not jail.net and any(each.listen for each in spec.daemons):
        from lowsuper.process.listen import open_low_ports

        open_low_ports(spec.daemons)
    if jail.way == NAMESPACE:
        root.enter(jail, tell, hold, users_fd)
        if users_fd >= 0:
            _die_with(outer_pidfd)  # again, as it is another user now
            os.close(users_fd)
    else:
        from lowsuper.jail import chroot

        chroot.enter(jail, tell, hold, between)
    os.close(outer_pidfd)


def _open_spawner(jail: Jail) -> Spawner:
    """Return a spawner whose helper nobody in another root can write to."""
    if not jail.is_elsewhere:
        return Spawner()
    if jail.users is not None and os.stat(HELPER).st_mode & _FOR_ALL != _FOR_ALL:
        return _copy_spawner()  # of an installation that is root's alone
    directory, _, name = HELPER.rpartition("/")
    try:
        tree_fd = mount.clone_tree(directory)
    except KernelError:
        return _copy_spawner()
    try:
        mount.restrict(tree_fd, mount.ATTR_RDONLY, directory)
        return Spawner(helper=f"/proc/self/fd/{tree_fd}/{name}")
    except KernelError:
        return _copy_spawner()
    finally:
        os.close(tree_fd)


def _copy_spawner() -> Spawner:
    """Return a spawner with a sealed copy of the helper, where mounts cannot be read-only.

    See memfd_create(2) and F_ADD_SEALS of fcntl(2).
    """
    fd = native.memfd_create("lowsuper-helper", sealable=True)
    try:
        with open(HELPER, "rb") as helper:
            os.sendfile(fd, helper.fileno(), 0, os.fstat(helper.fileno()).st_size)
        native.seal(fd)
        return Spawner(helper=f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)


def _run_hooks(spec: MasterSpec, spawner: Spawner, null_fd: int) -> None:
    """Run the post-jail hooks that come before the change of root."""
    assert spec.jail is not None
    hooks = [hook for hook in spec.hooks if hook.phase in AFTER]
    if hooks and spec.jail.post_jail == "inside":
        from lowsuper.hooks.phase import run_phase

        run_phase(hooks, spec.env, Log(spec.log_date, spec.log_format), spawner, null_fd)


def end_rest(patience: float) -> None:
    """Ask whatever is left in this pid namespace to end, and wait for it, `patience` seconds.

    What smart daemons and others left behind dies with us anyway, but by SIGKILL.
    """
    if os.getpid() != 1:
        raise AssertionError("kill(-1) is for the first process of a pid namespace only")
    end = monotonic() + patience
    try:
        os.kill(-1, _signal.SIGTERM)
        os.kill(-1, _signal.SIGCONT)
    except OSError as error:
        if error.errno != ESRCH:
            raise
    while True:
        try:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
        except ChildProcessError:
            return
        left = end - monotonic()
        if left <= 0:
            return
        _signal.sigtimedwait((_signal.SIGCHLD,), left)
