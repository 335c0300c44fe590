"""Included files with many short lines count towards the size limit."""

import pytest

from lowsuper.convert.command import convert
from lowsuper.convert.model import ConvertError


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.service", "[Service]\nExecStart=/bin/true\n"),
        ("a.conf", "[program:a]\ncommand=true\n[include]\nfiles=a.service.d/*\n"),
    ],
)
def test_too_many_lines_are_refused(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    (tmp_path / "a.service.d").mkdir()
    (tmp_path / "a.service.d/b.conf").write_text("[Service]\n" + "A=1\n" * 100_000)
    with pytest.raises(ConvertError):
        convert(str(tmp_path / name))
