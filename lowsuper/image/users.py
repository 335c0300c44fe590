"""Looks up a user in the user database of an image, as container engines do."""

from __future__ import annotations

from lowsuper.linux import passwd
from lowsuper.process.user import resolve_identity
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.process.plan import UserIdentity


def choose_user(
    root: str, user: str | None, group: str | None, image_user: str = ""
) -> tuple[str, str | None]:
    """Return the user and group to look up. `image_user` is the image's default, USER[:GROUP]."""
    # Unlike in podman, root without a User field, and a named `uid` with `gid`, keep their
    # supplementary groups.
    image_group = ""
    if user is None:
        user, _, image_group = image_user.partition(":")
        group = group or image_group or None
    user = "0" if user in ("", "root") else user  # the image may have no user database
    users = passwd.read_files(root).users
    if image_group:  # it replaces the supplementary groups, which a numeric user does not get
        user = next((str(each.pw_uid) for each in users if each.pw_name == user), user)
    elif group is None and user.isdecimal():
        entry = next((each for each in users if each.pw_uid == int(user)), None)
        return (user, "0") if entry is None else (entry.pw_name, None)
    return user, group


def look_up(root: str, user: str, group: str | None, daemon: DaemonSpec) -> UserIdentity:
    """Resolve the result of `choose_user` for a daemon, or raise SpawnPlanError."""
    passwd.use_files(passwd.read_files(root))
    try:
        identity = resolve_identity(user, group, daemon.origin, daemon.name, in_image=True)
    finally:
        passwd.use_files(None)
    assert identity is not None
    return identity
