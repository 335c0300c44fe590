"""The comparing tests draw every key and option, or name the reason why not."""

from __future__ import annotations

from tests.integration.comparisons.configurations import DRAWN_KEYS, DRAWN_OPTIONS, list_values


def test_every_drawn_setting_has_values():
    lacking = [row.names[0] for row in (*DRAWN_KEYS, *DRAWN_OPTIONS) if not list_values(row)]
    assert not lacking, "add values for the new type to configurations.py, or exclude the setting"
