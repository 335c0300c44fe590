"""Updates the election state from etcd's responses, without doing any I/O."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns
from lowsuper.legion.etcd import storage
from lowsuper.legion.etcd.states import (
    LANES,
    WATCH_LANE,
    CheckSpace,
    ClaimLordKey,
    ElectionConfig,
    Heartbeat,
    HistoryChecked,
    KeepAliveResponse,
    KeysRead,
    LeaseGranted,
    LordKeyConflict,
    LordKeyHolder,
    LordKeyWritten,
    Member,
    NodeState,
    PendingRequest,
    RegisterMember,
    ReleaseLordKey,
    RequestDone,
    RequestFailed,
    RevokeLease,
    SaveHolder,
    ServerFailure,
    TriggerHooks,
    WatchEnded,
)
from lowsuper.legion.states import FOLLOWER, LogLine, ReportStatus
from lowsuper.legion.step import ElectionStep
lazy from lowsuper.legion.etcd.states import Request, Response

ERROR_LOG_INTERVAL = Ns(10 * SECOND)  # minimum time between logged errors for one server
WATCH_RETRY_DELAY = Ns(SECOND)


def safety_margin(config: ElectionConfig) -> Ns:
    """Return the margin subtracted from a lease to allow for clock drift and kill latency."""
    return max(SECOND, config.ttl // 10)


def _tolerated_outage(config: ElectionConfig) -> Ns:
    """Return how long etcd may be unreachable before the lord must stop its daemons."""
    return max(SECOND // 2, config.ttl - safety_margin(config) - config.stop_timeout)


def poll_interval(config: ElectionConfig) -> Ns:
    """Return the interval for renewing the etcd lease and reading the legion's keys."""
    return _tolerated_outage(config) // 3


def request_timeout(config: ElectionConfig) -> Ns:
    """Return how long to wait for a response before trying the next server."""
    return _tolerated_outage(config) // 5


def renewal_timing(config: ElectionConfig) -> tuple[Ns, Ns]:
    """Return the interval and the request timeout for renewing the lord key.

    Both are short because they add to the effective length of an outage: the last renewal may be
    one interval old, and a lost request is retried only after the timeout.
    """
    return poll_interval(config) // 2, request_timeout(config) // 2


def _longest_stall(config: ElectionConfig) -> Ns:
    """Return how long an agent renews the lord key after its master has stopped responding."""
    return renewal_timing(config)[0] + config.stop_timeout


def holder_uuid(holder: LordKeyHolder | None) -> str:
    """Return the lord's UUID, or "" if the lord key is missing or invalid."""
    return "" if holder is None else holder.uuid


def _is_same_term(holder: LordKeyHolder, other: LordKeyHolder | None) -> bool:
    return other is not None and (holder.uuid, holder.term) == (other.uuid, other.term)


def _has_released(holder: LordKeyHolder, keys: KeysRead) -> bool:
    """Return whether a former holder of the lord key has deleted it after its daemons exited.

    A node of an earlier release leaves no record, so only a loss of etcd's data is detected.
    """
    return (keys.released if holder.records_release else keys.revision) > holder.revision


class EtcdResponseHandler(ElectionStep):
    """The part of an election step that handles etcd responses and server failover."""

    config: ElectionConfig
    node: NodeState

    def __init__(self, config: ElectionConfig, node: NodeState, now: Ns) -> None:
        """Start from the state `node`."""
        super().__init__(now)
        self.config = config
        self.node = node

    def lease_expiry(self) -> Ns:
        """Return the time until which this node can rely on holding the lord key, or -1."""
        if self.node.last_write < 0:
            return -1
        return self.node.last_write + self.config.ttl - safety_margin(self.config)

    def on_key_written(self, event: LordKeyWritten) -> None:
        """Handle a successful write of the lord key, even if the request has timed out."""
        lane = self._lane_of(event.serial)
        if lane is not None:
            pending = getattr(self.node, lane)
            self.node = self.node.replace(**{lane: None})
            self._record_success(pending)
            self._advance_revision(event.revision)
            if isinstance(pending.request, ClaimLordKey):
                self._on_key_acquired(event.term, event.revision)
        node = self.node
        if event.term == node.term and event.sent > node.last_write:
            self.node = node.replace(
                last_write=event.sent, next_write=event.sent + renewal_timing(self.config)[0]
            )

    def on_heartbeat(self, event: Heartbeat) -> None:
        """Handle a renewal of the lord key reported by the active watch."""
        node = self.node
        is_newer = event.holder.revision > node.revision
        if (
            is_newer
            and node.watch_request is not None
            and node.watch_request.serial == event.serial
        ):
            self._advance_revision(event.holder.revision)
            self._update_holder(event.holder)

    def _advance_revision(self, revision: int) -> None:
        """Record the latest etcd revision, so that older watch events are ignored."""
        self.node = self.node.replace(revision=max(revision, self.node.revision))

    def on_response(self, event: Response) -> None:
        """Handle a response, unless its request is no longer pending."""
        lane = self._lane_of(event.serial)
        if lane is None:
            return
        pending = getattr(self.node, lane)
        self.node = self.node.replace(**{lane: None})
        if isinstance(event, RequestFailed):
            self._on_failed(lane, pending, event)
            return
        self._record_success(pending)
        match event:
            case LeaseGranted():
                self._on_lease_granted(pending, event.lease)
            case KeepAliveResponse():
                self._on_keep_alive(pending, event)
            case LordKeyConflict():
                self._advance_revision(0 if event.holder is None else event.holder.revision)
                self._update_holder(event.holder)
                self.node = self.node.replace(next_read=self.now)
            case KeysRead():
                self._on_keys_read(pending, event)
            case WatchEnded():
                self._on_watch_ended(pending)
            case HistoryChecked():
                self._on_history_checked(event)
            case RequestDone():
                self._on_done(pending.request)
            case _:
                raise AssertionError(f"unhandled event: {event!r}")

    def _on_watch_ended(self, pending: PendingRequest) -> None:
        node = self.node
        # A new watch can also end because of a change from before it began.
        was_established = pending.sent <= node.changed
        watched_until = self.now if was_established else node.watched_until
        self.node = node.replace(next_read=self.now, watched_until=watched_until)

    def _on_failed(self, lane: str, pending: PendingRequest, event: RequestFailed) -> None:
        if event.is_full:  # every server would give the same answer
            self._set_full(is_full=True)
            self.node = self.node.replace(retry_at=self.now + request_timeout(self.config))
            return
        self.fail(lane, pending, event.reason)
        if event.lease and event.lease == self.node.lease:
            self.forget_lease()

    def _set_full(self, *, is_full: bool) -> None:
        if is_full != self.node.storage.is_full:
            self.node = self.node.replace(storage=self.node.storage.replace(is_full=is_full))
            text = storage.FULL if is_full else "etcd accepts writes again"
            self.emit(LogLine(text), ReportStatus())

    def _on_history_checked(self, event: HistoryChecked) -> None:
        checked, warning = storage.on_history_checked(
            self.node.storage, self.now, is_compacted=event.is_compacted
        )
        self.node = self.node.replace(storage=checked)
        self.emit(ReportStatus())
        if warning:
            self.emit(LogLine(warning))

    def _lane_of(self, serial: int) -> str | None:
        for lane in LANES:
            pending = getattr(self.node, lane)
            if pending is not None and pending.serial == serial:
                return lane
        return None

    def _on_key_acquired(self, term: int, token: int) -> None:
        """Record that this node holds the lord key; it becomes lord once the expiry is known."""
        self.node = self.node.replace(
            term=term,
            token=token,
            last_write=-1,
            next_write=self.now,
            renewal_request=None,
            next_read=self.now,
        )

    def _on_lease_granted(self, pending: PendingRequest, lease: int) -> None:
        renew = pending.sent + poll_interval(self.config)
        self.node = self.node.replace(
            lease=lease, lease_confirmed_at=pending.sent, next_keep_alive=renew, is_present=False
        )

    def _on_keep_alive(self, pending: PendingRequest, event: KeepAliveResponse) -> None:
        if event.is_alive:
            renew = pending.sent + poll_interval(self.config)
            self.node = self.node.replace(lease_confirmed_at=pending.sent, next_keep_alive=renew)
        else:
            self.forget_lease()

    def forget_lease(self) -> None:
        """Forget the etcd lease and the member key attached to it."""
        self.node = self.node.replace(lease=0, is_present=False, lease_request=None)

    def _on_done(self, request: Request) -> None:
        """Update the state after a request has completed successfully."""
        node = self.node
        match request:
            case RegisterMember():
                self.node = node.replace(is_present=request.lease == node.lease, next_read=self.now)
            case ReleaseLordKey() if request.term == node.term_to_release:
                self.node = node.replace(term_to_release=0, next_read=self.now)
            case RevokeLease() if request.lease == node.lease_to_revoke:
                self.node = node.replace(lease_to_revoke=0)
            case CheckSpace():
                self._set_full(is_full=False)
            case _:
                pass

    def _on_keys_read(self, pending: PendingRequest, event: KeysRead) -> None:
        """Update the lord and the members from a snapshot of the legion's keys."""
        self._follow_release(event)
        node = self.node
        own = next((m for m in event.members if m.uuid == self.config.uuid), None)
        is_present = own is not None and own.lease == node.lease != 0
        self.node = node.replace(
            next_read=pending.sent + poll_interval(self.config),
            revision=event.revision,
            is_present=is_present,
        )
        self._update_holder(event.holder)
        self._await_unseen_lord(event, 0 if own is None else own.lease)
        if self.node.unreleased is not None and _has_released(self.node.unreleased, event):
            self.node = self.node.replace(unreleased=None, unreleased_until=0)
        self._update_members([m for m in event.members if m.uuid != self.config.uuid])
        self.node = self.node.replace(last_read=pending.sent)
        if is_present and not self.node.joined:
            self.node = self.node.replace(joined=True)
            self.emit(TriggerHooks("join"))

    def _update_holder(self, holder: LordKeyHolder | None) -> None:
        """Record the current holder of the lord key, and resign if this node has lost it."""
        self._follow_lord(holder)
        self._update_unreleased(holder)
        node = self.node
        config = self.config
        if node.last_read < 0 or holder_uuid(node.holder) != holder_uuid(holder):
            self.emit(ReportStatus())
        if holder is not None and holder.uuid and not _is_same_term(holder, node.holder):
            self.emit(SaveHolder(holder))
        changed = self.now if node.last_read < 0 or node.holder != holder else node.changed
        # Only a new write shows that the holder is alive.
        ignored = node.ignored if holder == node.holder else node.ignored - {holder_uuid(holder)}
        node = self.node = node.replace(holder=holder, changed=changed, ignored=ignored)
        term = 0 if holder is None or holder.uuid != config.uuid else holder.term
        if node.term_to_release and term != node.term_to_release:
            node = self.node = node.replace(term_to_release=0)
        if node.term and term != node.term:
            self.node = node.replace(term=0, renewal_request=None)
            self.resign("the lord key in etcd was changed or deleted", self.now)
        elif not node.term and term > node.abandoned_term and node.state == FOLLOWER:
            # A claim that had timed out succeeded after all.
            assert holder is not None, "this node must hold the lord key"
            self._on_key_acquired(term, holder.revision)

    def _follow_lord(self, holder: LordKeyHolder | None) -> None:
        """Keep track of how long the holder of the lord key has been acting as the lord."""
        node = self.node
        member = self._find_member(holder)
        if holder is None or holder == node.holder or member is None:
            return
        if _is_same_term(holder, node.holder):
            # After an outage, the renewal can be as old as the last contact.
            written = min(self.now, node.last_read + poll_interval(self.config))
            self.record_lord(member.uuid, member.name, written - _longest_stall(self.config))
        else:
            self.on_member_elected(member)

    def _follow_release(self, keys: KeysRead) -> None:
        """Count a prompt release of the lord key as a sign: the lord's master has agreed to it."""
        node = self.node
        member = self._find_member(node.holder)
        if node.holder is None or member is None or keys.released <= node.holder.revision:
            return
        renewed = node.changed  # a lord may yield before this node has seen it renew the key
        if node.last_lord is not None and node.last_lord.uuid == member.uuid:
            renewed = node.last_lord.until + _longest_stall(self.config)
        # Any later, the lord may have resigned long before it could reach etcd again.
        if self.now < renewed + _tolerated_outage(self.config):
            self.record_lord(member.uuid, member.name, max(node.last_read, node.watched_until))

    def _find_member(self, holder: LordKeyHolder | None) -> Member | None:
        return next((m for m in self.node.members if m.uuid == holder_uuid(holder)), None)

    def _update_unreleased(self, holder: LordKeyHolder | None) -> None:
        """Treat the lease of another node as valid for one TTL after its lord key disappears."""
        node = self.node
        former = self.node.holder
        if holder is None and former is not None and former.uuid not in ("", self.config.uuid):
            until = max(node.unreleased_until, self.now + former.ttl)
            self.node = node.replace(unreleased=former, unreleased_until=until)
        elif node.unreleased is not None and node.unreleased.uuid == holder_uuid(holder):
            self.node = node.replace(unreleased=None, unreleased_until=0)

    def _await_unseen_lord(self, keys: KeysRead, member_lease: int) -> None:
        """Wait for one TTL if a lord key may have been lost along with this node's member key."""
        node = self.node
        until = self.node.unreleased_until
        if keys.holder is not None or keys.released:
            until = 0 if node.unreleased is None else until
        elif node.joined and member_lease != node.member_lease and self.now >= self.lease_expiry():
            until = max(until, self.now + self.config.ttl)
        self.node = node.replace(member_lease=member_lease, unreleased_until=until)

    def _update_members(self, current: list[Member]) -> None:
        """Replace the member list and report the nodes that joined or left."""
        previous = {m.uuid: m for m in self.node.members}
        members = []
        returned = set()
        for member in current:
            before = previous.pop(member.uuid, None)
            since = self.now if before is None else before.since
            members.append(member.replace(since=since))
            if before is None:
                self.emit(LogLine(f"{member.name} (valor {member.valor}) joined"))
                self.emit(TriggerHooks("node-joined", member))
            elif before.lease != member.lease:
                returned.add(member.uuid)
        for member in previous.values():
            self.emit(LogLine(f"{member.name} (valor {member.valor}) left"))
            self.emit(TriggerHooks("node-left", member))
        if tuple(members) != self.node.members:
            self.emit(ReportStatus())
        ignored = self.node.ignored - previous.keys() - returned
        self.node = self.node.replace(members=tuple(members), ignored=ignored)

    # Servers.

    def fail(self, lane: str, pending: PendingRequest, reason: str) -> None:
        """Handle a failed or timed-out request by switching to the next server."""
        if lane == WATCH_LANE:
            self.node = self.node.replace(watch_at=self.now + WATCH_RETRY_DELAY)
            return
        self._record_failure(pending.server, reason)
        node = self.node
        if pending.server == node.server:
            count = len(self.config.servers)
            fails = node.failure_count + 1
            retry_at = node.retry_at
            if fails % count == 0:
                retry_at = self.now + min(SECOND, request_timeout(self.config)) // 2
            server = (node.server + 1) % count
            self.node = node.replace(server=server, failure_count=fails, retry_at=retry_at)

    def _record_failure(self, server: int, reason: str) -> None:
        error = self.node.server_errors[server]
        if error is not None and error.text == reason:
            return
        logged_at = -ERROR_LOG_INTERVAL if error is None else error.logged_at
        if self.now >= logged_at + ERROR_LOG_INTERVAL:
            logged_at = self.now
            self.emit(LogLine(f"{self.config.servers[server]}: {reason}"), ReportStatus())
        self._set_server_error(server, ServerFailure(reason, logged_at))

    def _record_success(self, pending: PendingRequest) -> None:
        """Clear a server's error state after a successful response."""
        error = self.node.server_errors[pending.server]
        self.node = self.node.replace(failure_count=0)
        if error is not None and error.text:
            if self.now >= error.logged_at + ERROR_LOG_INTERVAL // 10 or error.logged_at < 0:
                self.emit(
                    LogLine(f"{self.config.servers[pending.server]} is responding again"),
                    ReportStatus(),
                )
            self._set_server_error(pending.server, ServerFailure("", error.logged_at))

    def _set_server_error(self, server: int, error: ServerFailure) -> None:
        errors = list(self.node.server_errors)
        errors[server] = error
        self.node = self.node.replace(server_errors=tuple(errors))
