"""Pin the files below `release` that a master of 1.8.0 has read through the link.

That version pinned only `envfile`. With the others pinned too, a daemon's settings equal those of
the unchanged file, so `apply` restarts nothing.
"""

from __future__ import annotations

from lowsuper.process.release import pin_files
from lowsuper.process.secret_files import as_input_path

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.reexec import ReexecSnapshot
    from lowsuper.core.spec.model import DaemonSpec


def pin_release_files(snapshot: ReexecSnapshot) -> ReexecSnapshot:
    """Return the state as this version would have saved it. The checksums change in place."""
    spec = snapshot.spec

    def pin(daemon: DaemonSpec) -> DaemonSpec:
        if daemon.original is not None:
            daemon = daemon.replace(original=pin(daemon.original))
        return pin_files(spec, snapshot.saved["start_directory"], daemon)

    checksums = snapshot.saved["runs"]["envfiles"]
    for daemon, _ in snapshot.daemons:
        if known := checksums.get(daemon.name):
            moved = dict(zip(_list_paths(daemon), _list_paths(pin(daemon)), strict=True))
            checksums[daemon.name] = {moved.get(path, path): known[path] for path in known}
    replacements = tuple(
        each.replace(previous=pin(each.previous)) if each.previous else each
        for each in snapshot.master.deployment.replacements
    )
    return snapshot.replace(
        spec=spec.replace(daemons=tuple(map(pin, spec.daemons))),
        master=snapshot.master.with_deployment(replacements=replacements),
        daemons=tuple((pin(daemon), state) for daemon, state in snapshot.daemons),
    )


def _list_paths(daemon: DaemonSpec) -> list[str]:
    return [*daemon.expand_file, *(as_input_path(each.path) for each in daemon.credentials)]
