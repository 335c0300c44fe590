"""Pure functions that watch over etcd's database, which grows with each renewal of the lord key.

lowsuper never compacts it, because other users of the cluster may need the history.

With a TTL of 15 seconds, it grows by about 12 MB a day. One compaction ends the warning, but not
the growth. Once a full database accepts writes again, the nodes elect a lord without a restart.
"""

from __future__ import annotations

from lowsuper.core.base.units import SECOND, Ns
from lowsuper.legion.etcd.states import CheckHistory, CheckSpace
lazy from lowsuper.legion.etcd.states import NodeState, Request, Storage

MANY_REVISIONS = 100_000
WARNING_INTERVAL = Ns(24 * 3600 * SECOND)
FULL = (
    "etcd's database is full (database space exceeded), so no node can be the lord; compact and "
    "defragment it and disarm its alarm, as described under ETCD in lowsuper-legion(7)"
)
NEVER_COMPACTED = (
    f"etcd has over {MANY_REVISIONS:,} revisions and has never been compacted; when its database "
    "is full, no node can be the lord; start etcd with --auto-compaction-retention=1h"
)


def next_check(node: NodeState, interval: Ns, now: Ns) -> tuple[Storage, Request | None]:
    """Return a check that is due, if any. A working lord renews its key twice per `interval`."""
    storage = node.storage
    # Without this check, only the nodes that claim the lord key would learn the reason.
    is_lord_silent = not node.term and now >= node.changed + 2 * interval
    if (is_lord_silent or storage.is_full) and now >= storage.next_space_check:
        return storage.replace(next_space_check=now + interval), CheckSpace()
    may_fill_up = node.revision > MANY_REVISIONS and not storage.is_compacted
    if may_fill_up and now >= storage.next_history_check:
        return storage.replace(next_history_check=now + 3 * interval), CheckHistory()
    return storage, None


def on_history_checked(storage: Storage, now: Ns, *, is_compacted: bool) -> tuple[Storage, str]:
    """Record the result of `CheckHistory`, and return any warning to log."""
    storage = storage.replace(is_compacted=is_compacted)
    if is_compacted or now < storage.next_warning:
        return storage, ""
    return storage.replace(next_warning=now + WARNING_INTERVAL), f"warning: {NEVER_COMPACTED}"


def find_warning(storage: Storage) -> str:
    """Return what the operator must know about the database, or ""."""
    if storage.is_full:
        return FULL
    return NEVER_COMPACTED if storage.is_compacted is False else ""
