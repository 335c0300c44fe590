"""Keep skopeo(1) working for a user without a login session; see containers-auth.json(5).

skopeo first looks for logins below XDG_RUNTIME_DIR, or else in /run/containers/UID. If it may not,
it fails even for a public image. After su, the variable names another user's directory. Cron and CI
runners do not set it, and /run/containers is private once root has logged in.
"""

from __future__ import annotations

import os

_LOGIN_ADVICE = "run skopeo login REGISTRY{}, and check that the account may read this image"


def build_environment(empty_directory: str) -> dict[str, str] | None:
    """Return the environment for access to a registry, or None if ours will do.

    The logins in the home directory apply in either case.
    """
    if os.environ.get("REGISTRY_AUTH_FILE"):
        return None
    base, name = _find_default_file()
    try:
        os.close(os.open(f"{base}/{name}", os.O_RDONLY | os.O_NONBLOCK))
    except PermissionError:
        return {**os.environ, "XDG_RUNTIME_DIR": empty_directory}
    except OSError:
        pass
    return None  # a credential helper may depend on the variable, or on its absence


def advise_login() -> str:
    """Return how this user can log in to a registry."""
    if not os.geteuid():
        return _LOGIN_ADVICE.format(" as root")
    if os.environ.get("REGISTRY_AUTH_FILE") or os.access(_find_default_file()[0], os.W_OK):
        return _LOGIN_ADVICE.format("")
    return _LOGIN_ADVICE.format(" --authfile ~/.config/containers/auth.json")


def _find_default_file() -> tuple[str, str]:
    """Return the user's directory, and the path of skopeo's default file in it."""
    if base := os.environ.get("XDG_RUNTIME_DIR"):
        return base, "containers/auth.json"
    return f"/run/containers/{os.getuid()}", "auth.json"
