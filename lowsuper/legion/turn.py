"""What both elections do alike: how a lord resigns, and what it hears from its master. Pure.

A lord that is to be none begins to resign, and is done when the master says that nothing of the
daemons is left, or when the lease is over. One whose lord hook has failed, or whose master does not
answer, keeps out of the legion for a while after that.
"""

from __future__ import annotations

from lowsuper.core.units import SECOND, format_duration
from lowsuper.legion.states import (
    LORD,
    RESIGNING,
    SUSPENDED,
    Busy,
    HookFailed,
    Quit,
    Resign,
    Show,
    Tell,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Protocol, Self

    from lowsuper.core.record import Record
    from lowsuper.core.units import Ns

    class Rules(Protocol):
        """What is configured, as far as it matters here."""

        @property
        def patience(self) -> Ns:
            """The longest that a daemon of the legion may take to end."""

        @property
        def suspension(self) -> Ns:
            """How long a node keeps out after a lord hook that failed; 0: it does not matter."""

    class Node(Protocol):
        """The state of a node, as far as it matters here: see `election_states.Node`."""

        @property
        def state(self) -> str:
            """One of `election_states`."""

        @property
        def until(self) -> Ns:
            """When nothing of the daemons may be left."""

        @property
        def leased(self) -> Ns:
            """The end of the last lease."""

        @property
        def busy(self) -> bool:
            """Whether daemons may be running."""

        @property
        def asked(self) -> Ns:
            """When the first lease was sent that the master has not answered."""

        @property
        def suspended(self) -> Ns:
            """Until when it keeps out."""

        @property
        def quits(self) -> bool:
            """Whether the master is done with it."""

        @property
        def out(self) -> str:
            """Why it keeps out after it has resigned."""

        def replace(self, **changes: Any) -> Self:  # noqa: ANN401  # as a record has it
            """Return a copy with some fields changed."""


class Turn:
    """One step of an election: what it has decided so far."""

    rules: Rules
    node: Node

    def __init__(self, now: Ns) -> None:
        """Begin with no action; `now` is CLOCK_BOOTTIME."""
        self.now = now
        self.actions: list[Any] = []

    def act(self, *actions: Record) -> None:
        """Note what is to be done."""
        self.actions += actions

    def leave(self) -> None:
        """Tell the others that this node is out for a while."""
        raise NotImplementedError

    def lapse(self, patience: Ns, silence: str) -> None:
        """See first whether a lease is over: what came meanwhile does not bring it back.

        Args:
            patience: how long a master may take to answer.
            silence: why a lease was not renewed, a phrase.
        """
        node = self.node
        if node.state == LORD and self.now >= node.until - self.rules.patience:
            self.resign(silence)
        elif node.state == LORD and node.asked and self.now >= node.asked + patience:
            # Nobody would start the daemons that the others leave to this node.
            self.resign("the master does not answer")
            self.node = self.node.replace(out="master")

    def resign(self, why: str, until: Ns | None = None) -> None:
        """Begin to be no lord any more; with `until` nothing may be left by then."""
        node = self.node
        if node.state == RESIGNING and until is not None and until < node.until:
            self.node = node.replace(until=until)
            self.act(Resign(until, why))
        if node.state != LORD:
            return
        until = node.until if until is None else min(until, node.until)
        self.node = node.replace(state=RESIGNING, until=until, why=why)
        self.act(Resign(until, why), Show())

    def hear_master(self, event: Busy | HookFailed | Quit) -> None:
        """Take what the master says."""
        match event:
            case Busy():
                self._hear_busy(event)
            case HookFailed():
                if self.rules.suspension and self.node.state == LORD:
                    self.resign("a lord hook has failed")
                    self.node = self.node.replace(out="hook")
            case Quit():
                self.node = self.node.replace(quits=True)
                self.resign(event.why)

    def _hear_busy(self, event: Busy) -> None:
        node = self.node
        has_read = event.until >= node.leased
        asked = 0 if has_read else node.asked
        self.node = node.replace(busy=event.busy or not has_read, asked=asked)
        if has_read and node.out == "master":
            self.node = self.node.replace(out="")
        if self.node.state == SUSPENDED and self.node.suspended == 0:
            self.node = self.node.replace(suspended=self.now)

    def last_moment(self, margin: Ns) -> Ns:
        """Return when nothing is left whatever the master says: a kill takes a moment, too."""
        return self.node.until + min(SECOND, margin)

    def keep_out(self) -> None:
        """Be in no legion for a while, if there is a reason for that."""
        node = self.node
        if not node.out or node.quits:
            return
        wait, suspended = "until the master answers", 0
        if node.out == "hook":
            wait = f"for {format_duration(self.rules.suspension)}"
            suspended = self.now + self.rules.suspension
        self.leave()
        self.node = self.node.replace(state=SUSPENDED, out="", suspended=suspended)
        self.act(Tell(f"this node keeps out of the legion {wait}"))
