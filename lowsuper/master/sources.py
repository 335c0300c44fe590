"""Connects the `watch` patterns of the daemons to the tree watcher."""

from __future__ import annotations

from lowsuper.core.events import DaemonFileTouched
from lowsuper.core.spec.patterns import select
from lowsuper.linux.inotify import absolute_path
from lowsuper.linux.tree_watcher import TreeWatcher

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.base.units import Ns
    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.linux.tree_watcher import TreeKey
    from lowsuper.master.context import MasterContext


class SourceWatcher:
    """Posts an event when a file that matches a daemon's `watch` changes."""

    def __init__(self, context: MasterContext) -> None:
        self._post = context.post_master
        self._trees = TreeWatcher(context.loop, context.log_line)

    def configure(self, spec: MasterSpec, directory: str, since: Ns) -> None:
        """Watch the patterns of a configuration. Relative ones start at `directory`.

        For a new pattern, changes count from the CLOCK_REALTIME time `since`.
        """
        by_patterns: dict[tuple[str, tuple[str, ...]], list[str]] = {}
        for daemon in spec.daemons:
            for pattern in daemon.watch:
                by_patterns.setdefault((pattern, daemon.watch_ignore), []).append(daemon.name)
        by_tree: dict[TreeKey, list[str]] = {}
        for (pattern, ignored), names in by_patterns.items():
            key = select(pattern, ignored, lambda path: absolute_path(path, directory))
            by_tree.setdefault(key, []).extend(names)
        callbacks = {key: self._callback(tuple(names)) for key, names in by_tree.items()}
        self._trees.replace(callbacks, since)

    def _callback(self, names: tuple[str, ...]) -> Callable[[str], None]:
        return lambda path: self._post(DaemonFileTouched(path, names))
