"""Lines and values that must not be dropped or altered without a message."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import CWD, load_text, problems_of

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = web\n"
UNCLOSED = "if-env = UNSET\nenv = A=1\n"
LATER = "uid = web\nif-env = OTHER\nenv = B=1\nendif =\n"


@pytest.mark.parametrize(
    ("text", "line", "is_error"),
    [
        (HEAD + UNCLOSED + LATER + WEB, 6, True),
        (HEAD + WEB + UNCLOSED + LATER, 8, True),
        (HEAD + "ini = unclosed.ini\n" + LATER + WEB, 5, True),
        (HEAD + "for-glob = none/*\n" + LATER + WEB, 5, True),
        ("[uwsgi]\n" + UNCLOSED + LATER + WEB, 5, False),
    ],
)
def test_block_inside_a_skipped_one_is_reported(text, line, is_error):
    problems = problems_of(text, {f"{CWD}/unclosed.ini": f"[lowsuper]\n{UNCLOSED}"})
    found = [(each.origin.line, each.is_error or each.spares_boot) for each in problems]
    assert found == [(line, is_error)]
