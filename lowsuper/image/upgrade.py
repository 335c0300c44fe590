"""Give the daemons of a master of 1.8.0 their declared volumes, and their expanded commands.

Their settings then equal those of the unchanged file, so `apply` restarts nothing. Both begin
with each daemon's next run; see `OverlayManager.prepare`.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.config.daemon.images import IMAGE_ROOT
from lowsuper.config.daemon.keys import find_key
from lowsuper.config.read.keyval import parse_items
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.model import is_alias
from lowsuper.image import declared
from lowsuper.image.cache import ImageCache, ImageError
from lowsuper.image.entrypoint import expand_first
from lowsuper.image.settings import read_settings

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.reexec import ReexecSnapshot
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import ConfigOrigin
    from lowsuper.image.settings import ImageSettings


def update_containers(snapshot: ReexecSnapshot) -> ReexecSnapshot:
    """Return the state as a master of this release would have saved it."""
    spec = snapshot.spec
    lock = snapshot.saved["instance_lock"]
    directory = declared.find_directory(spec, lock["unresolved_path"] or lock["file"], os.environ)

    def add(daemon: DaemonSpec) -> DaemonSpec:
        if daemon.original is not None:
            daemon = daemon.replace(original=add(daemon.original))
        if not (daemon.image and daemon.root) or daemon.root == IMAGE_ROOT or is_alias(daemon):
            return daemon
        cache, digest = ImageCache.containing(daemon.root)
        with suppress(ImageError, OSError):  # the daemon cannot start again anyway
            settings = read_settings(cache.path_of(digest))
            return declared.add_volumes(_expand_command(daemon, settings), settings, directory)
        return daemon

    return snapshot.replace(
        spec=spec.replace(daemons=tuple(map(add, spec.daemons))),
        daemons=tuple((add(daemon), state) for daemon, state in snapshot.daemons),
    )


def _expand_command(daemon: DaemonSpec, settings: ImageSettings) -> DaemonSpec:
    """Put the shell before the Entrypoint, unless the image or the user has named that shell."""
    entrypoint = settings.entrypoint if daemon.entrypoint is None else daemon.entrypoint
    arguments = daemon.command.argv[len(entrypoint) :]
    if not entrypoint or daemon.expand_command or arguments[1:-1] != ("-c",):
        return daemon
    if not has_shell_syntax(daemon.origin):
        return daemon
    command = expand_first(entrypoint, daemon.command.replace(argv=arguments))
    return daemon.replace(command=command or daemon.command)


def has_shell_syntax(origin: ConfigOrigin) -> bool:
    """Return whether the command of a section or an `attach-daemon2` line needs a shell."""
    with suppress(IndexError, ValueError):  # the image's Cmd, or valid only once it is expanded
        settings = origin.settings or parse_items(origin.value)
        commands = [each.value for each in settings if find_key(each.key) == find_key("command")]
        return parse_command(commands[-1] or "").shell
    return False
