"""Environment files are parsed as sh parses them."""

import random
import subprocess

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.process.env.envfile import find_comments, parse

KEY = "-----BEGIN KEY-----\nMIIB+/=\n-----END KEY-----"

AS_SH = [
    r'"\d+\.\w"',
    r'"C:\Users\new"',
    r'"a\"b\\c\$d\`e"',
    '"one\\\ntwo"',
    f'"{KEY}"',
    f"'{KEY}\n'",
    r"'\d \" \\'",
    '"a # b" # c',
    "'x'\t# it's",
    '""',
    "plain",
    r'"ends in \\"',
]


@pytest.mark.parametrize("written", AS_SH)
def test_value_matches_sh(written, tmp_path):
    file = tmp_path / "x.env"
    file.write_text(f"# a comment\n\nexport X={written}\nNEXT=1\n")
    shown = subprocess.run(
        ["/bin/sh", "-c", f'. {file}; printf %s. "$X"'], capture_output=True, text=True, check=True
    ).stdout
    changes = parse(file.read_bytes(), str(file))
    assert [(each.name, each.value) for each in changes] == [("X", shown[:-1]), ("NEXT", "1")]


def test_random_quoted_values_match_sh(tmp_path):
    choose = random.Random(7).choice
    parts = [*"a #=;\n\t", "é", r"\\", r"\"", r"\d", r"\$", r"\`", "\\\n"]
    values = []
    for _ in range(300):
        text = "".join(choose(parts) for _ in range(8))
        values.append(choose([f'"{text}"', f"'{text}'"]) + choose(["", " # c"]))
    file = tmp_path / "x.env"
    file.write_text("".join(f"V{number}={value}\n" for number, value in enumerate(values)))
    script = "".join(f'; printf "%s\\0" "$V{number}"' for number in range(len(values)))
    shown = subprocess.run(["/bin/sh", "-c", f". {file}{script}"], capture_output=True, check=True)
    found = [each.value for each in parse(file.read_bytes(), str(file))]
    assert found == shown.stdout.decode().split("\0")[:-1]


def test_value_without_quotes_stays_whole_and_its_comment_is_found():
    data = b"A=1\nB=x y # z\nC='q' # r\n# D=1 # 2\nE=http://h/#top\n"
    values = {each.name: each.value for each in parse(data, "f")}
    assert values == {"A": "1", "B": "x y # z", "C": "q", "E": "http://h/#top"}
    assert find_comments(data) == [2]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("A=1\nB='x\ny\n", "f:2: .*unterminated quote"),
        ('A=1\nB="x" y\n', "f:2: .*after the closing quote"),
        ("A=1\n\nB\n", "f:3: .*expected NAME=value"),
        ("\ufeffA=1\rB=2\r", "f.*CR line endings"),
        ('A="x\0y"\n', "f:1: .*NUL byte|f:1: .*NAME=value"),
    ],
)
def test_invalid_line_is_reported_without_its_contents(text, reason):
    with pytest.raises(KernelError, match=reason) as caught:
        parse(text.encode(), "f")
    assert "x" not in str(caught.value).replace("exp", "").replace("text", "")


def test_byte_order_marks_are_recognized():
    assert parse("\ufeff# top\r\nA=1\r\n".encode(), "f")[0].value == "1"
    with pytest.raises(KernelError, match="encoding UTF-16"):
        parse("A=1\n".encode("utf-16"), "f")
