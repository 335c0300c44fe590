"""The environment of the helpers that are written in Python."""

import pytest

from lowsuper.process import python_helper


@pytest.mark.parametrize(
    ("inherited", "expected"),
    [
        ("", ()),
        (".:lib:", ()),
        ("/a::lib:/b", (b"LD_LIBRARY_PATH=/a:/b",)),
        ("/a;.;/b", (b"LD_LIBRARY_PATH=/a:/b",)),
    ],
)
def test_only_absolute_directories_from_the_start_are_passed_on(monkeypatch, inherited, expected):
    monkeypatch.setattr(python_helper, "LIBRARY_PATH", inherited)
    monkeypatch.setenv("LD_LIBRARY_PATH", "/set/by/a/hook")
    assert python_helper.build_environment() == expected
