"""Translates between the keys of `core.saved_state` and those in the file, which are permanent."""

from __future__ import annotations

lazy from typing import Any

from lowsuper.core.base.record import Record
lazy from lowsuper.core.saved_state import SavedState


class _Renaming(Record):
    """A key whose name in the code differs from its name in the file."""

    place: str  # the keys that lead to it, by their names in the code; "*" is every item
    name: str
    stored_name: str


# A key comes after those that lead to it.
_RENAMINGS = (
    _Renaming("", "protocol_version", "tongue"),
    _Renaming("", "recoveries", "rescues"),
    _Renaming("", "start_directory", "start"),
    _Renaming("", "has_dropped_privileges", "dropped"),
    _Renaming("", "startup_pipe", "announce"),
    _Renaming("", "instance_lock", "claim"),
    _Renaming("", "environment", "surroundings"),
    _Renaming("", "histories", "chronicles"),
    _Renaming("", "init_channel", "partner"),
    _Renaming("instance_lock", "has_explicit_name", "fixed"),
    _Renaming("instance_lock", "unresolved_path", "typed"),
    _Renaming("log", "unwritten", "left"),
    _Renaming("runs", "readiness", "told"),
    _Renaming("runs", "plain_runs", "lives"),
    _Renaming("runs plain_runs *", "domain_type", "rung"),
    _Renaming("runs commands jobs * 2", "domain_type", "rung"),
    _Renaming("histories *", "domain_type", "rung"),
    _Renaming("histories *", "first_started_at", "began"),
    _Renaming("histories *", "first_ready_at", "came"),
    _Renaming("timetable", "latest_time", "seen"),
    _Renaming("timetable", "next_runs", "turns"),
    _Renaming("legions", "snapshot", "standing"),
    _Renaming("legions agent", "run", "life"),
    _Renaming("legions agent run", "domain_type", "rung"),
)


def to_stored(state: SavedState) -> dict[str, Any]:
    """Return a state with the keys of the file. The argument stays as it is."""
    fields: dict[str, Any] = dict(state)
    for each in reversed(_RENAMINGS):
        fields = _rename(fields, each.place.split(), each.name, each.stored_name)
    return fields


def from_stored(fields: dict[str, Any]) -> SavedState:
    """Return the state with the keys of the code."""
    state: Any = fields
    for each in _RENAMINGS:
        state = _rename(state, each.place.split(), each.stored_name, each.name)
    return state  # type: ignore[no-any-return]


def _rename(value: Any, place: list[str], old: str, new: str) -> Any:  # noqa: ANN401
    """Return a copy of a JSON value in which a key has a new name, wherever the place exists."""
    if value is None:
        return None  # an unused subsystem
    if not place:
        renamed = dict(value)
        if old in renamed:
            renamed[new] = renamed.pop(old)
        return renamed
    step, *rest = place
    if isinstance(value, dict):
        if step == "*":
            return {key: _rename(item, rest, old, new) for key, item in value.items()}
        return value | {step: _rename(value[step], rest, old, new)} if step in value else value
    return [
        _rename(item, rest, old, new) if step in ("*", str(index)) else item
        for index, item in enumerate(value)
    ]
