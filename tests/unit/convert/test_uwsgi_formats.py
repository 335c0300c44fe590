"""Detection and size limits of uWSGI files in YAML, JSON and XML."""

import pytest

from lowsuper.convert.command import convert
from lowsuper.convert.model import ConvertError


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", "uwsgi:\n  attach-daemon: sleep 1\n"),
        ("a.json", '{"uwsgi": {"attach-daemon": "sleep 1"}}'),
        ("a.xml", "<uwsgi><attach-daemon>sleep 1</attach-daemon></uwsgi>"),
    ],
)
def test_format_is_detected(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert "\ncommand = sleep 1\n" in convert(str(tmp_path / name))


@pytest.mark.parametrize(("length", "items"), [(10_000, 1), (1, 60), (1, 400)])
def test_alias_expansion_is_limited(tmp_path, length, items):
    values = ", ".join(["x" * length] * items)
    (tmp_path / "a.yaml").write_text(f"uwsgi:\n  a: &a [{values}]\n" + "  b: *a\n" * 1000)
    with pytest.raises(ConvertError):
        convert(str(tmp_path / "a.yaml"), "uwsgi")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", "uwsgi:\n  attach-daemon:\n    - a\n\t- b\n"),
        ("a.yaml", "uwsgi:\n  master: true\n\n  attach-daemon: {a: b}\n"),
        ("a.yaml", 'uwsgi:\n  master: true\n\n  attach-daemon: "a\\nb"\n'),
        ("a.json", '{"uwsgi": {\n\n\n"a" 1}}'),
    ],
)
def test_error_names_its_line(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    with pytest.raises(ConvertError, match=r"^line 4: "):
        convert(str(tmp_path / name))
