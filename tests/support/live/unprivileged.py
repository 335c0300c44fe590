"""Run a master as an ordinary user."""

from __future__ import annotations

from tests.support.masters import (
    IS_ROOT,
    find_program,
    need,
)


def unprivileged():
    """Return a prefix that runs a program as the user nobody, with access to the sources."""
    need(IS_ROOT, "root")
    return (
        find_program("setpriv"),
        *("--reuid=65534", "--regid=65534", "--clear-groups"),
        *("--inh-caps=-all,+dac_read_search", "--ambient-caps=-all,+dac_read_search"),
    )
