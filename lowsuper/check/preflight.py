"""Finds reasons why a valid new configuration would fail, before any daemon is stopped for it.

This runs in the worker that reads the configuration. It reports only certain failures: a hook, a
`pre_start` command or the next run of a dependency may yet create what is missing, and a daemon
that is about to stop may yet release an address.
"""

from __future__ import annotations

import os
import stat
from errno import EACCES, EADDRINUSE, EADDRNOTAVAIL, ENOENT, ENOTDIR

from lowsuper.check import host_support, start_preview
from lowsuper.check.path_refusals import (
    find_exposed_envfiles,
    find_refused_paths,
    find_unusable_files,
)
from lowsuper.config.paths import find_origin
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.daemon import Up
from lowsuper.core.master.conditions import has_finished, is_serving
from lowsuper.core.master.hooks import find_hooks
from lowsuper.core.master.index import index_of
from lowsuper.core.reload.changes import changes_legions, compare
from lowsuper.core.reload.succession import addresses_conflict
from lowsuper.core.spec.hook import ChangeDirectory, SetVariable
from lowsuper.core.spec.model import has_private_mounts
from lowsuper.core.spec.protection import is_below
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import listener, procfs, sockdiag
from lowsuper.linux.holders import search_holders
from lowsuper.linux.primitives import _socket
from lowsuper.linux.safepath import canonical_path
from lowsuper.probes.address_conflicts import query_sockets
from lowsuper.process import exposure
from lowsuper.process.image_tree import ImageTree
from lowsuper.process.user import reload_phases, resolve, resolve_master

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from lowsuper.core.daemon import State
    from lowsuper.core.reload.changes import ConfigDiff
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.spec.values import Endpoint
    from lowsuper.linux.netlink import NetlinkClient
    from lowsuper.linux.sockdiag import BoundSocket
    from lowsuper.process.environment import ExecContext
    from lowsuper.process.plan import SpawnPlan

_HOST_ERRNOS = (EADDRNOTAVAIL, ENOENT)  # a command can still add the address or the directory


class Preflight:
    """Checks a new configuration against the host and the running daemons."""

    def __init__(
        self,
        started: Mapping[str, DaemonSpec],
        states: Mapping[str, State],
        start_directory: str,
        exec_context: ExecContext,
        *,
        applies: bool,
    ) -> None:
        """Describe the master. `applies` is false for a reload, which also runs the hooks."""
        self._started, self._states, self._start_directory = started, states, start_directory
        self._exec_context = exec_context
        self._applies, self._master_pid = applies, os.getpid()
        self._own_sockets = listener.list_inodes()  # the worker may not inspect the master

    def check(self, active: MasterSpec, spec: MasterSpec) -> None:
        """Raise ConfigError if a new address is unusable, or a running daemon would not return."""
        moves = any(isinstance(hook.action, ChangeDirectory) for hook in spec.hooks)
        directory = "" if moves else spec.chdir or self._start_directory
        runs_hooks = not self._applies and any(hook.phase != "touch" for hook in spec.hooks)
        known = {x.endpoint for each in active.daemons for x in each.listen}
        by_port, identities = _group_by_port(spec), resolve(spec)
        differences = compare(active, self._started, spec)
        changed = frozenset(differences.restarted)
        problems, prepared = list(_check_user(active, spec)), self._find_prepared(spec, changed)
        if self._applies:
            problems += _check_inherited_hooks(active, spec)
        if not runs_hooks:
            problems += _check_legion_addresses(active, spec)
        problems += _check_legion_files(active, spec, may_appear=runs_hooks)
        problems += _check_legion_ports(active, spec)
        if self._applies and changes_legions(active, spec):
            problems += self._check_legion_releases(spec, differences)
        # The links and files of a container remain when its mount is removed or becomes read-only.
        union = spec.replace(daemons=(*spec.daemons, *active.daemons, *self._started.values()))
        untrusted = exposure.pack_untrusted(union)
        problems += exposure.check_master(union)
        unfilled, common = self._find_unfilled(spec), self._exec_context.environment_with(spec.env)
        sets_variables = runs_hooks and any(isinstance(x.action, SetVariable) for x in spec.hooks)
        for daemon in spec.daemons:
            is_preceded = runs_hooks or daemon.name in prepared
            may_appear = is_preceded or bool(daemon.pre_start)
            reasons = [
                *self._check_addresses(daemon, known, by_port, directory, may_appear=may_appear)
            ]
            if self._is_stopped_first(spec, daemon, changed):
                problems += host_support.check_change(
                    self._started[daemon.name], daemon, may_mount=may_appear or bool(active.hooks)
                )
                identity = identities.get(daemon.name)
                uid = os.geteuid() if identity is None else identity.uid
                problems += find_refused_paths(daemon, uid, directory, untrusted)  # as in `check`
                problems += () if may_appear else find_unusable_files(daemon, uid, directory)
                own = _select_volumes(daemon, unfilled)
                reasons += () if may_appear else _find_missing_files(spec, daemon, directory, own)
                first = None if sets_variables else start_preview.find_first_command(daemon)
                first = first and start_preview.locate_files(first, directory)
                if first and _has_final_files(first, own, is_preceded=is_preceded):
                    plan, errors = start_preview.preview_plan(first, common, identity)
                    reasons += errors
                    if plan and not is_preceded:
                        reasons += _check_program(spec, first, plan, directory, own)
            origin = daemon.origin.replace(key="", value="")
            problems += [ConfigProblem(origin, reason, daemon.name) for reason in reasons]
        problems += [
            x for x in self._check_new_mounts(active, spec, directory) if x not in problems
        ]
        stopped = (x for x in spec.daemons if self._is_stopped_first(spec, x, changed))
        reported = {(x.daemon, x.origin) for x in problems}
        redirected = exposure.check_daemons(union, stopped)
        problems += [x for x in redirected if (x.daemon, x.origin) not in reported]
        if problems:
            raise ConfigError(problems)

    def _check_addresses(
        self,
        daemon: DaemonSpec,
        known: set[Endpoint],
        by_port: Mapping[int, set[Endpoint]],
        directory: str,
        *,
        may_appear: bool,
    ) -> Iterator[str]:
        """Describe a daemon's unusable addresses that are not in `known`, and add all to it."""
        # A smart daemon may be running already, and a legion's address may be on the lord.
        listen = daemon.listen if daemon.legion is None and daemon.pidfile is None else ()
        for endpoint in {each.endpoint for each in listen} - known:
            known.add(endpoint)
            others = by_port.get(endpoint.port, ()) if endpoint.port else ()
            is_contested = any(addresses_conflict(endpoint, each) for each in others)
            errno = EADDRINUSE if is_contested else self._try_address(endpoint, directory)
            if errno and not (may_appear and errno in _HOST_ERRNOS):
                yield f"cannot listen on {endpoint.text}: {os.strerror(errno)}"

    def _check_new_mounts(
        self, active: MasterSpec, spec: MasterSpec, directory: str
    ) -> Iterator[ConfigProblem]:
        """Report the paths that a new mount would make a daemon refuse at its next start."""
        if exposure.list_exposed(spec) <= exposure.list_exposed(active):
            return
        daemons = [each for each in spec.daemons if each.name in index_of(active).by_name]
        yield from exposure.check_daemons(spec, daemons)
        untrusted = exposure.pack_untrusted(spec)
        for daemon in daemons if directory else ():
            yield from find_exposed_envfiles(daemon, directory, untrusted, is_other_user=False)

    def _check_legion_releases(
        self, spec: MasterSpec, differences: ConfigDiff
    ) -> list[ConfigProblem]:
        """Report a release that would start untried, after the lord has resigned and returned."""
        daemons = index_of(spec).by_name
        fields, candidates = dict(differences.changed), {x.name for x in spec.legions if x.valor}
        for name in differences.restarted:
            daemon = daemons[name]
            stays = daemon.legion in candidates and "legion" not in fields[name]
            # The default and the maximum of stop_timeout depend on the legion's options.
            is_release = fields[name] != ("stop_timeout",)
            if stays and is_release and is_serving(self._states.get(name)):
                reason = "cannot try a changed daemon while a legion option changes too"
                advice = (
                    "apply the two changes separately, or use lowsuper reload to skip the trial"
                )
                origin = daemon.origin.replace(key="", value="")
                return [ConfigProblem(origin, reason, name, advice=advice)]
        return []

    def _find_prepared(self, spec: MasterSpec, changed: frozenset[str]) -> set[str]:
        """Return the daemons before whose start a device or a dependency may create files."""
        index = index_of(spec)
        prepared = {each.name for each in spec.daemons if each.devices}
        todo = [
            x.name for x in spec.daemons if x.name in changed or not self._has_had_its_effect(x)
        ]
        seen = set[str]()
        for name in todo:
            for node in {*index.nodes_of(name)} - seen:
                seen.add(node)
                dependents = [n for cohort in index.dependents(node) for n in cohort.names]
                prepared.update(dependents)
                todo += dependents
        return prepared

    def _find_unfilled(self, spec: MasterSpec) -> list[str]:
        """Return the volumes that a start may create or fill; see `image.filler`."""
        used = (x for x in self._started.values() if self._states[x.name].run)
        lost = [each for each in _list_volumes(used) if _is_missing(each)]
        return [x for x in _list_volumes(spec.daemons) if not is_below(x, lost) and _may_fill(x)]

    def _has_had_its_effect(self, daemon: DaemonSpec) -> bool:
        """Return whether a daemon is unchanged, and has done whatever it does before readiness."""
        state = self._states.get(daemon.name)
        is_through = is_serving(state) or (self._applies and has_finished(state))
        before = self._started.get(daemon.name, daemon)
        return is_through and before.replace(origin=daemon.origin, stem=daemon.stem) == daemon

    def _is_stopped_first(
        self, spec: MasterSpec, daemon: DaemonSpec, changed: frozenset[str]
    ) -> bool:
        """Return whether a daemon that is serving would be stopped, with none to cover for it."""
        state, before = self._states.get(daemon.name), self._started.get(daemon.name)
        if not isinstance(state, Up) or not state.ready or before is None:
            return False
        index = index_of(spec)
        if self._applies:
            is_alone = not daemon.overlap and len(index.siblings(daemon.name)) == 1
            return is_alone and daemon.name in changed
        if daemon.pidfile is not None and daemon.legion is None:
            return daemon.pidfile != before.pidfile  # otherwise it is adopted
        return not daemon.overlap or index.has_order

    def _try_address(self, endpoint: Endpoint, directory: str) -> int:
        """Return the error with which bind(2) would fail, or 0."""
        if listener.is_inherited(endpoint):
            return 0
        if not endpoint.port:
            return self._try_unix(endpoint, directory)
        errno = _try_bind(endpoint)
        is_ours = errno == EADDRINUSE and not self._is_foreign(lambda x: _find_tcp(x, endpoint))
        return 0 if is_ours else errno

    def _try_unix(self, endpoint: Endpoint, directory: str) -> int:
        name, file = b"\0" + os.fsencode(endpoint.host), None
        if endpoint.kind == "unix":
            path = os.path.join(directory, endpoint.host)
            if _is_missing(os.path.dirname(path)):
                return ENOENT
            if not (path.startswith("/") and os.path.exists(path)):
                return 0
            status = os.stat(path)
            if not stat.S_ISSOCK(status.st_mode):
                return EADDRINUSE
            name, file = b"", (status.st_dev, status.st_ino)
        return EADDRINUSE if self._is_foreign(lambda x: sockdiag.find_unix(x, name, file)) else 0

    def _is_foreign(self, find: Callable[[NetlinkClient], tuple[BoundSocket, ...]]) -> bool:
        """Return whether one of these sockets is open in neither the master nor a daemon."""
        own = [self._master_pid, *(x.pid for x in self._states.values() if isinstance(x, Up))]
        for bound in query_sockets(None, find):
            holders = (pid for pid, _ in search_holders((bound.inode,), self._master_pid) if pid)
            if bound.inode in self._own_sockets or any(
                pid == top or procfs.is_descendant(pid, top) for pid in holders for top in own
            ):
                continue
            return True
        return False


def _check_user(active: MasterSpec, spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Report new options that would take privileges away, which a master does only at startup."""
    if spec.master_as_root:
        return
    changes, kept_root = {}, active.master_as_root
    identity = resolve_master(spec)
    if identity is not None and not os.geteuid():
        if identity.uid and (kept_root or active.user in (None, "0", "root")):
            changes["uid"] = "user"
        elif identity.gid != os.getegid() and (kept_root or spec.group != active.group):
            changes["gid"] = "group"
    if (
        not kept_root
        and (active.user or active.group)
        and {*active.add_groups} - {*spec.add_groups}
    ):
        changes["add-gid"] = "groups"
    held = None if kept_root else active.caps
    is_unprivileged = held is None and os.geteuid() != 0
    if spec.caps is not None and not is_unprivileged and (held is None or {*held} - {*spec.caps}):
        changes["cap"] = "capabilities"
    advice = "restart the master" + ("" if os.geteuid() else ", or set master-as-root")
    for key, subject in changes.items():
        reason = f"a running master cannot change its {subject}"
        yield ConfigProblem(find_origin(spec, (key,), ""), reason, advice=advice)


def _check_inherited_hooks(active: MasterSpec, spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Report changes to the hooks that set the daemons' directory or variables, for `apply`."""
    old, new = (find_hooks(each, *reload_phases(spec)) for each in (active, spec))
    before, after = (
        [x for x in each if isinstance(x.action, ChangeDirectory)] for each in (old, new)
    )
    known = {each.action for each in old}
    # Even a reload keeps the variable of a removed hook.
    hooks = [x for x in new if isinstance(x.action, SetVariable) and x.action not in known]
    if [each.action for each in before] != [each.action for each in after]:
        hooks += (after or before)[-1:]
    for hook in hooks:
        reason = "apply runs no hooks, so the daemons would not get this change"
        yield ConfigProblem(hook.origin.replace(value=""), reason, advice="use lowsuper reload")


def _check_legion_addresses(active: MasterSpec, spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Report the legions that this node would leave for a unicast address that it lacks."""
    before = {each.name: each.address for each in active.legions}
    for legion in spec.legions:
        address = legion.address
        if address is None or legion.multicast or before.get(legion.name, address) == address:
            continue
        if _try_bind(address.replace(port=0)) == EADDRNOTAVAIL:
            reason = f"cannot listen on {address.text}: {os.strerror(EADDRNOTAVAIL)}"
            yield ConfigProblem(legion.origin, reason)


def _check_legion_ports(active: MasterSpec, spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Report the new UDP ports of legions that another program has bound."""
    released = {each.address.port for each in active.legions if each.address is not None}
    for legion in spec.legions:
        address = legion.address
        if address is None or address.port in released:
            continue
        if _try_bind(address, _socket.SOCK_DGRAM, reuses=legion.multicast) == EADDRINUSE:
            reason = f"cannot listen on {address.text}: {os.strerror(EADDRINUSE)}"
            yield ConfigProblem(legion.origin, reason)


def _check_legion_files(
    active: MasterSpec, spec: MasterSpec, *, may_appear: bool
) -> Iterator[ConfigProblem]:
    """Report the TLS files with which a restarted legion agent would exit."""
    for legion in spec.legions if changes_legions(active, spec) else ():
        if legion.etcd is not None and legion.etcd.uses_tls:
            from lowsuper.legion.etcd.tls import check_tls_files  # loads OpenSSL

            yield from check_tls_files(legion, must_open=not may_appear)


def _group_by_port(spec: MasterSpec) -> dict[int, set[Endpoint]]:
    groups: dict[int, set[Endpoint]] = {}
    for endpoint in (x.endpoint for each in spec.daemons for x in each.listen):
        groups.setdefault(endpoint.port, set()).add(endpoint)
    return groups


def _try_bind(endpoint: Endpoint, kind: int = _socket.SOCK_STREAM, *, reuses: bool = True) -> int:
    """Bind an address without listening; return the error if that is certain to last, or 0."""
    is_ipv6 = endpoint.kind in ("tcp6", "udp6")
    try:
        sock = _socket.socket(_socket.AF_INET6 if is_ipv6 else _socket.AF_INET, kind)
    except OSError:
        return 0
    try:
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, reuses)
        if endpoint.kind == "udp6":
            sock.setsockopt(_socket.IPPROTO_IPV6, _socket.IPV6_V6ONLY, 1)  # as the agent does
        sock.bind((endpoint.host, endpoint.port))
    except OSError as error:
        return error.errno if error.errno in (EACCES, EADDRINUSE, EADDRNOTAVAIL) else 0
    finally:
        sock.close()
    return 0


def _find_tcp(netlink: NetlinkClient, endpoint: Endpoint) -> tuple[BoundSocket, ...]:
    """Return the listening sockets that conflict with an address."""
    found = sockdiag.find_tcp(netlink, endpoint.host, endpoint.port)
    if endpoint.host in ("0.0.0.0", "::"):
        family = _socket.AF_INET6 if endpoint.kind == "tcp6" else _socket.AF_INET
        found += tuple(bound for _, _, bound in sockdiag.list_tcp(netlink, family, endpoint.port))
    return found


def _list_volumes(daemons: Iterable[DaemonSpec]) -> set[str]:
    return {os.path.normpath(x.source) for each in daemons for x in each.mounts if x.is_volume}


def _may_fill(source: str) -> bool:
    """Return whether a volume is new, as `image.volumes` defines it, and can be written."""
    path = source
    while _is_missing(path):
        path = os.path.dirname(path)
    try:
        is_new = path != source or (
            os.stat(path).st_uid == 0 and {*os.listdir(path)} <= {".lowsuper-copy", "lost+found"}
        )
    except OSError:
        return False
    return is_new and os.access(path, os.W_OK)


def _select_volumes(daemon: DaemonSpec, unfilled: list[str]) -> list[str]:
    """Return the unfilled volumes that a daemon's own start may fill."""
    own = [each for each in unfilled if any(is_below(x, [each]) for x in _list_volumes([daemon]))]
    return [*own, *map(canonical_path, own)]


def _has_final_files(daemon: DaemonSpec, unfilled: list[str], *, is_preceded: bool) -> bool:
    """Return whether a daemon's start will find the same environment files as this process."""
    paths = (x.removeprefix("-") for x in (*daemon.envfile, *daemon.expand_file))
    return not any(
        is_preceded
        or not path.startswith("/")
        or is_below(os.path.normpath(path), ["/dev/fd", "/proc", *unfilled])
        for path in paths
    )


def _find_missing_files(
    spec: MasterSpec, daemon: DaemonSpec, directory: str, own: list[str]
) -> Iterator[str]:
    """Describe the missing or unsuitable files with which a daemon cannot start."""
    paths = [("envfile", os.path.join(directory, x)) for x in daemon.envfile if x[0] != "-"]
    paths += [("mount source", each.source) for each in daemon.mounts]
    paths += [("netns", daemon.netns)] if daemon.netns else []
    for log in (daemon.log, daemon.log_stderr):
        if log is not None and log.kind == "file":
            paths.append(("log directory", os.path.dirname(os.path.join(directory, log.path))))
    if daemon.image is not None:
        directory, tree = daemon.chdir or "/", ImageTree(daemon, spec.daemons)
        yield from (f"cannot mount {x}: {os.strerror(errno)}" for x, errno in tree.errors.items())
        if os.path.isfile(path := tree.host_path(directory)):
            yield f"chdir {directory}: {os.strerror(ENOTDIR)}"
        elif not path.startswith(f"{daemon.root}/"):
            paths.append(("chdir", path))  # it is created only in the overlay, not in a mount
    elif daemon.root or daemon.mounts or has_private_mounts(daemon):
        paths += [("root", daemon.root)] if daemon.root else []
    else:
        directory = os.path.join(directory, daemon.chdir or "")
        paths += [("chdir", directory)] if daemon.chdir else []
        if daemon.chdir and directory.startswith("/") and os.path.isfile(directory):
            yield f"chdir {directory}: {os.strerror(ENOTDIR)}"
    yield from (f"{key} {x}: {os.strerror(ENOENT)}" for key, x in paths if _stays_missing(x, own))


def _check_program(
    spec: MasterSpec, daemon: DaemonSpec, plan: SpawnPlan, directory: str, own: list[str]
) -> Iterator[str]:
    """Describe why the program of a plan is certain not to be executed."""
    programs = [*map(os.fsdecode, plan.programs)]
    if daemon.image is not None:
        tree = ImageTree(daemon, spec.daemons)
        programs = [tree.host_path(os.path.join(daemon.chdir or "/", x)) for x in programs]
    elif daemon.root or daemon.mounts or has_private_mounts(daemon):
        return
    else:
        programs = [os.path.join(directory, daemon.chdir or "", x) for x in programs]
    found = [each for each in programs if not _stays_missing(each, own)]
    if not any(map(_may_execute, found)):
        name = programs[0] if b"/" in plan.argv[0] else os.fsdecode(plan.argv[0])
        name = plan.shown_program or name  # never the value of a variable
        yield f"program {name}: {os.strerror(EACCES if found else ENOENT)}"


def _may_execute(path: str) -> bool:
    """Return False if no user can execute a file. A relative path has an unknown directory."""
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return True
    return not path.startswith("/") or (stat.S_ISREG(mode) and bool(mode & 0o111))


def _stays_missing(path: str, unfilled: list[str]) -> bool:
    return _is_missing(path) and not is_below(os.path.normpath(path), unfilled)


def _is_missing(path: str) -> bool:
    """Return whether a file is known not to exist. A relative path has an unknown directory."""
    try:
        os.stat(path)
    except OSError as error:
        return path.startswith("/") and error.errno == ENOENT
    return False
