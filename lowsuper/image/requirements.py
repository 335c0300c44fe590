"""What an ordinary user needs to run images. A start, `check` and `doctor` share these tests."""

from __future__ import annotations

import os
from collections.abc import Iterator

from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import rootless, subordinate_ids
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec

JAIL_NEEDS_ROOT = "a jail requires root privileges; run lowsuper as root"
_TUN = "/dev/net/tun"


def find_namespace_obstacle() -> str:
    """Create the namespaces; return why that is impossible, with the remedy, or ""."""
    try:
        rootless.prepare()
    except OSError as error:
        return str(error)
    return ""


def find_tun_obstacle() -> str:
    """Return why pasta cannot create its interface, with the remedy, or ""."""
    try:
        os.close(os.open(_TUN, os.O_RDWR))
    except OSError as error:
        advice = f"as root, run modprobe tun and chmod 666 {_TUN}, or pass it to the container"
        return f"without root, network needs {_TUN}: {error.strerror}; {advice}"
    return ""


def find_obstacle(spec: MasterSpec) -> ConfigProblem | None:
    """Return the first reason why this user cannot run a configuration, whatever its images are."""
    first = next(each for each in spec.origins if each.key in ("image", "namespace-image"))
    if reason := JAIL_NEEDS_ROOT if spec.jail is not None else find_namespace_obstacle():
        return ConfigProblem(first, reason)
    for daemon in (each for each in spec.daemons if each.network is not None):
        origin = daemon.origin.of_key("network", daemon.network or "")
        if daemon.image is None:
            reason = "without root, only a daemon with an image can join a network"
            return ConfigProblem(origin, reason, daemon.name, "remove network and publish")
        if reason := find_tun_obstacle():
            return ConfigProblem(origin, reason)
    for daemon in (each for each in spec.daemons if each.image is not None):
        if daemon.netns is not None:
            origin = daemon.origin.of_key("netns", daemon.netns)
            return ConfigProblem(origin, "netns requires root", daemon.name, "use network")
        uid, gid = (int(x) if x and x.isdecimal() else 0 for x in (daemon.user, daemon.group))
        if problem := next(find_excess(daemon, uid, gid), None):
            return problem
    return None


def find_excess(daemon: DaemonSpec, uid: int, *gids: int) -> Iterator[ConfigProblem]:
    """Yield an error for each of a daemon's IDs that the namespace lacks."""
    for kind, number, value in (("uid", uid, daemon.user), ("gid", max(gids), daemon.group)):
        if number > subordinate_ids.find_range(kind)[1]:
            key = (kind, value) if value else ("image", daemon.image or "")
            reason = subordinate_ids.describe_excess(f"{kind} {number}", kind)
            yield ConfigProblem(daemon.origin.of_key(*key), reason, daemon.name)


def warn_about_own_uid(daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    """Explain that the caller's number is another user in an image."""
    if daemon.image is not None and daemon.user == str(os.geteuid()):
        reason = (
            f"without root, uid {daemon.user} in an image is a subordinate user, "
            "who cannot write to your files"
        )
        advice = "uid = 0 is you, but under a root master it is the real root"
        origin = daemon.origin.of_key("uid", daemon.user)
        yield ConfigProblem(origin, reason, daemon.name, advice, is_error=False)
