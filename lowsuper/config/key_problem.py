"""The result of a consistency check, which `config.validate` locates and reports."""

from __future__ import annotations

from lowsuper.core.base.record import Record


class KeyProblem(Record):
    """A `ConfigProblem` whose file and line have yet to be looked up."""

    key: str
    reason: str
    advice: str = ""
    daemon: str = ""  # empty if the key is a master option
    is_error: bool = True
