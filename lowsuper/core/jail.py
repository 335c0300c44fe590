"""What a configuration says of the jail that the master and its daemons live in."""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.values import Keep, Link

NAMESPACE, CHROOT, PIVOT, UNSHARE = "namespace", "chroot", "pivot-root", "unshare"
"""The ways into a jail: the options that make it. The last one leaves the root as it is."""

ANY_CALL, USUAL_CALLS, CALLS_OF_JAILS = "off", "default", "default, if possible"
"""The first word of a `seccomp` that is no file's; the last one is not written by anybody."""


ANY_IDS = 0
"""The first id of `Jail.users` where it is chosen when the jail is made."""


class Jail(Record):
    """The root file system and the namespaces that the master and its daemons live in."""

    wire_name = "Jail"

    root: str | None  # absolute; None: the root is that outside, or that of what is joined
    hostname: str | None = None  # None: the host's
    keeps: tuple[Keep, ...] = ()  # attached in this order
    net: bool = False  # a network namespace of its own
    overlay: bool = False  # what is written to the root goes to memory, and away with the jail
    way: str = NAMESPACE
    namespaces: tuple[str, ...] = ("pid", "mount", "uts", "ipc")  # of its own, besides `net`
    old_root: str | None = None  # of pivot-root: where in the new root the old one stays
    joins: str | None = None  # socket of a master: what is not of its own is that one's
    post_jail: str = "outside"  # where these hooks run: "outside", "inside", or "" for nowhere
    netns: str | None = None  # path of a network namespace that it joins, in place of `net`
    links: tuple[Link, ...] = ()  # that its network has besides loopback
    hides_mounts: bool = False  # those below the root, which are seen in it otherwise
    seccomp: tuple[str, ...] | None = None  # of daemons that have none of their own
    users: tuple[int, int] | None = (
        None  # first id outside, and how many; None: they are the host's
    )

    @property
    def is_elsewhere(self) -> bool:
        """Whether a path in it is not the same file as outside."""
        return self.root is not None or self.joins is not None

    @property
    def usual_seccomp(self) -> tuple[str, ...] | None:
        """What daemons that have no `seccomp` of their own get."""
        return (CALLS_OF_JAILS,) if self.seccomp is None and self.is_elsewhere else self.seccomp

    @property
    def has_cgroups(self) -> bool:
        """Whether the master in it finds the cgroups, and a guard outlives it."""
        return not (self.is_elsewhere or {"pid", "cgroup"} & {*self.namespaces})
