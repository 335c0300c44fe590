"""The text of errors."""

from __future__ import annotations

import errno
import os

import pytest

from lowsuper.core.base.errors import KernelError, escape_controls, escape_unprintable


def test_control_characters_cannot_reach_a_terminal():
    assert escape_controls("\u00a0\t\n\x1b[m\x9b") == "\u00a0\t\n\\x1b[m\\x9b"
    assert escape_unprintable("\u00e9\n") == "\u00e9\\n"


@pytest.mark.parametrize(
    ("number", "advice", "text"),
    [(errno.ENOENT, "create it", f"{os.strerror(errno.ENOENT)}; create it"), (0, "empty", "empty")],
)
def test_kernel_error_has_its_cause_and_advice(number, advice, text):
    assert str(KernelError("open", number, "/x", advice)) == f"open /x: {text}"
