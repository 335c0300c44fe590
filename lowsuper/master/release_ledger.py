"""Acts on the outcomes of deployments: closes their marks, and remembers the previous release."""

from __future__ import annotations

import os
from contextlib import suppress
from time import time_ns
from typing import Protocol

from lowsuper.core.report.evidence import Fault
from lowsuper.core.report.releases import (
    SUCCEEDED,
    KnownRelease,
    ReleaseTracker,
    describe_interruption,
    list_independent,
    note_successes,
)
from lowsuper.linux import blocking
from lowsuper.linux.paths import pathpolicy, staging
from lowsuper.master.interrupted import follow_open
from lowsuper.process.release import find_target
lazy from lowsuper.control.responses import ReleaseStatus
lazy from lowsuper.core.master.tickets import Ticket
lazy from lowsuper.core.report.evidence import ReleaseHistory
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.master.context import MasterContext


class ReleaseStore(Protocol):
    """See `master.release_record.ReleaseRecord`."""

    known: dict[str, KnownRelease]

    def note(self, link: str, entry: KnownRelease) -> None:
        """Change an entry."""

    def store(self, spec: MasterSpec) -> None:
        """Keep the changes for the next master."""


class ReleaseLedger:
    """Follows the links of a master that has some. It examines them only after a change."""

    def __init__(self, context: MasterContext, store: ReleaseStore) -> None:
        self._context = context
        self._supervisor = context.supervisor
        self._store = store
        self._tracker = ReleaseTracker()
        self._spec: MasterSpec | None = None  # of the last examination
        self._is_applying = False
        self._open: dict[str, str] = {}  # the tokens of the unfinished deployments, by link

    @property
    def is_deploying(self) -> bool:
        """Whether the configuration has a release that a new master would avoid."""
        return not staging.interrupted.keys() >= {*self._open.values()}

    def prepare_boot(self) -> None:
        """Let the previous release start even if its migration refuses the newer schema."""
        spec = self._supervisor.spec
        links = {each.release for each in spec.daemons if each.release}
        avoided = {link for link in links if staging.interrupted.get(staging.find_mark(link))}
        self._supervisor.spare(list_independent(spec, avoided))

    def examine_late(self, link: str) -> None:
        """Look for a mark on a file system that was not mounted at the master's start."""
        if token := staging.find_mark(link):
            follow_open((token,), self._store.known)

    def update(self, apply: Ticket | None) -> None:
        """Log the deployments and act on their outcomes. `apply` is as for `ReleaseTracker`."""
        supervisor = self._supervisor
        spec = supervisor.spec
        evidence = supervisor.evidence
        events = self._tracker.update(
            spec, supervisor.master, supervisor.table, evidence, time_ns(), apply=apply
        )
        is_applying = apply is not None and apply.is_open
        if not events and spec is self._spec and is_applying == self._is_applying:
            return
        self._spec = spec
        self._is_applying = is_applying
        self._open = {link: x for link, x in self._open.items() if link in evidence.releases}
        for link, history in evidence.releases.items():
            self._examine(link, history)
        self._store.store(spec)  # before anyone hears of a success
        self._report_interruption()
        supervisor.review_jobs()
        for event in events:
            self._context.log_event(event)

    def _examine(self, link: str, history: tuple[ReleaseHistory, ...]) -> None:
        entry = note_successes(self._store.known.get(link, KnownRelease()), history)
        if not blocking.would_block(self._context.loop, (link,)):
            token = staging.find_mark(link)
            self._open.pop(link, None)
            if token and token != entry.closed:
                if self._may_close(link, token, history[-1]):
                    entry = entry.replace(closed=token)
                    _remove_mark(link, token)
                else:
                    self._open[link] = token
        self._store.note(link, entry)

    def _may_close(self, link: str, token: str, latest: ReleaseHistory) -> bool:
        """A start of the master is no trial, and the link can be ahead of the configuration."""
        if token in staging.interrupted or self._is_applying or latest.outcome != SUCCEEDED:
            return False
        return find_target(link) == latest.new

    def _report_interruption(self) -> None:
        evidence = self._supervisor.evidence
        links = (link for link, token in self._open.items() if token in staging.interrupted)
        link = next(links, None)
        if link is None:
            evidence.interruption = None
        elif not (self._supervisor.spec.ahead or blocking.would_block(self._context.loop, (link,))):
            text = describe_interruption(find_target(link), evidence.releases[link][-1].new)
            if evidence.interruption is None or evidence.interruption.detail != text:
                evidence.interruption = Fault(self._context.loop.now(), text)
                self._context.log_line(f"warning: {text}")

    def describe(self) -> list[ReleaseStatus]:
        """Return the field `releases` of the response to `status`."""
        described: list[ReleaseStatus] = []
        for link, history in self._supervisor.evidence.releases.items():
            entry = self._store.known.get(link, KnownRelease())
            has_moved = entry.accepted != history[-1].new and not self._supervisor.spec.ahead
            previous = entry.accepted if has_moved else entry.previous
            token = self._open.get(link)
            described.append(
                {
                    "link": link,
                    "previous": previous or None,
                    "closed": entry.closed or None,
                    "interrupted": token if token in staging.interrupted else None,
                }
            )
        return described


def _remove_mark(link: str, token: str) -> None:
    """Remove a mark if we may, because a container can keep its releases but lose its state."""
    with suppress(OSError), pathpolicy.ResolvedPath(link, "entry") as found:
        os.unlink(staging.name_staged(os.path.basename(link), token), dir_fd=found.dir_fd)
