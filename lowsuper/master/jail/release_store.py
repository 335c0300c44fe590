"""The jailed master's end of `master.release_record`."""

from __future__ import annotations

lazy from lowsuper.core.report.releases import KnownRelease
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.jail.channel import InnerChannel


class OuterReleaseStore:
    """Sends each change to the outer process, which has the state directory."""

    def __init__(self, channel: InnerChannel) -> None:
        self._channel = channel
        self.known = channel.known_releases

    def note(self, link: str, entry: KnownRelease) -> None:
        """Change an entry."""
        if entry != self.known.get(link):
            self.known[link] = entry
            self._channel.send("known-release", link, entry.accepted, entry.previous, entry.closed)

    def store(self, spec: MasterSpec) -> None:
        """Do nothing, because the outer process stores the changes as they arrive."""
