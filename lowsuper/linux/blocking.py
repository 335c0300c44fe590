"""Finds the paths whose use could block an event loop. Only such a path loads `linux.shares`."""

from __future__ import annotations

from collections.abc import Iterable

from lowsuper.linux.local_files import LocalFiles
lazy from lowsuper.core.base.units import Ns
lazy from lowsuper.linux.local_files import Share
lazy from lowsuper.linux.loop import EventLoop
lazy from lowsuper.linux.shares import Shares


class _Mounts:
    """What all users of one event loop know about its file systems."""

    shares: Shares | None = None

    def __init__(self) -> None:
        self.files = LocalFiles()

    def close(self) -> None:
        if self.shares is not None:
            self.shares.close()
        self.files.close()


def get_local_files(loop: EventLoop) -> LocalFiles:
    """Return the loop's copy of the mount table. Each copy keeps a descriptor open."""
    return loop.get_singleton(_Mounts).files


def find_shares(loop: EventLoop, paths: Iterable[str]) -> list[Share]:
    """Return the shares through which these absolute paths lead."""
    return get_local_files(loop).find_shares(paths)


def get_shares(loop: EventLoop) -> Shares:
    """Return the workers that wait for shares, importing and creating them on first use."""
    mounts = loop.get_singleton(_Mounts)
    if mounts.shares is None:
        mounts.shares = Shares(loop, mounts.files)
    return mounts.shares


def would_block(loop: EventLoop, paths: Iterable[str]) -> bool:
    """Return whether one of these absolute paths is on a share that is slow or hung."""
    shares = find_shares(loop, paths)
    return bool(shares) and not get_shares(loop).respond(shares)


def find_hung_shares(loop: EventLoop) -> dict[Share, Ns]:
    """Return the shares that are known to hang, and since when."""
    shares = loop.get_singleton(_Mounts).shares
    return {} if shares is None else shares.find_hung()
