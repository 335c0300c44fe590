"""Ask the path policy in advance what it will say about the paths of a configuration."""

from __future__ import annotations

import os
import stat

from lowsuper.config.paths import list_hook_paths
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.master.hooks import find_hooks
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.linux import pathpolicy
from lowsuper.process.user import reload_phases

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.config.paths import ConfiguredPath
    from lowsuper.core.spec.model import MasterSpec


def find_refusal(configured: ConfiguredPath, uid: int, master_uid: int) -> tuple[str, bool]:
    """Return why the path policy refuses a path, or "", and whether a link is the cause.

    `uid` is the daemon's user, and `master_uid` the user that opens the path.
    """
    is_resolved, path = False, configured.path
    if configured.use.endswith("log"):
        path = os.path.normpath(path)  # as the master does
    root_fd = -1
    try:
        if configured.root is not None:
            root_fd = os.open(configured.root, os.O_PATH | os.O_CLOEXEC)
        with pathpolicy.ResolvedPath(
            path, configured.use, root_fd=root_fd, trusted_uid=master_uid
        ) as file:
            is_resolved = True
            if file.fd >= 0 and not stat.S_ISDIR(os.fstat(file.fd).st_mode):
                file.check_log(uid)
    except pathpolicy.PathRefusedError as error:
        return str(error.strerror), not is_resolved
    except OSError:
        pass  # a missing path is reported separately
    finally:
        if root_fd >= 0:
            os.close(root_fd)
    return "", False


def validate_reload_hooks(spec: MasterSpec) -> None:
    """Refuse a reload whose hooks would fail because of a link, after the daemons have stopped.

    Raises:
        ConfigError: The path policy refuses the path of a hook.
    """
    problems = [
        ConfigProblem(path.origin, reason)
        for hook in find_hooks(spec, *reload_phases(spec))
        for path in list_hook_paths(hook)
        if (reason := find_refusal(path, 0, 0)[0])
    ]
    if problems:
        raise ConfigError(problems)
