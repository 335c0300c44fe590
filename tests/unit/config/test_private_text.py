"""Text from a private file is masked wherever it has been inserted."""

from __future__ import annotations

import pytest

from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.config.read.files import load_config
from lowsuper.control.describe_changes import describe_changes
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.reload.changes import compare

WEB = "[daemon:web]\ncommand = web "


@pytest.fixture
def load(tmp_path):
    def load(text, contents, mode=0o600, name="input"):
        (tmp_path / name).write_text(contents)
        (tmp_path / name).chmod(mode)
        (tmp_path / "a.ini").write_text(f"[lowsuper]\nedition = 2\n{text}\n")
        return load_config([str(tmp_path / "a.ini")], {"PATH": "/bin"})

    return load


def list_values(old, new):
    changes = describe_changes(compare(old, {each.name: each for each in old.daemons}, new))
    return [(x["old"], x["new"]) for x in changes["values"] if "variable" not in x]


@pytest.mark.parametrize(
    ("text", "contents"),
    [
        (f"dotenv = input\n{WEB}-p$(A)", "A={}"),
        (f"include-env = input\nset-placeholder = a=$(A)\n{WEB}-p%(a)", "A={}"),
        (f"{WEB}-p@(input)", "{}\n"),
        (f"{WEB}-p@(exec://cat input)", "{}\n"),
        (f"include = input\n{WEB}-p%(a)", "[lowsuper]\nedition = 2\nset-placeholder = a={}"),
        (f"for-readline = input\nset-placeholder = a=%(_)\nendfor =\n{WEB}-p%(a)", "{}\n"),
        ("dotenv = input\nattach-daemon2 = name=web,cmd=web -p$(A)", "A={}"),
        (f"dotenv = input\nif-env = A\nset-placeholder = a=%(_)\nendif =\n{WEB}-p%(a)", "A={}"),
        (
            f"include = input\nif-opt = a\nset-placeholder = b=%(_)\nendif =\n{WEB}-p%(b)",
            "[lowsuper]\nedition = 2\nset-placeholder = a={}",
        ),
        ("dotenv = input\non-failure = web -p$(A)", "A={}"),
    ],
)
def test_old_and_new_secrets_are_masked(load, text, contents):
    old = load(f"{text} 1", contents.format("first-secret"))
    new = load(f"{text} 2", contents.format("second-secret"))
    assert list_values(old, new) == [("web -p*** 1", "web -p*** 2")]


@pytest.mark.parametrize(
    ("mode", "directory_mode", "shown"), [(0o644, 0o755, "value"), (0o644, 0o700, "***")]
)
def test_only_a_private_file_is_masked(load, tmp_path, mode, directory_mode, shown):
    (tmp_path / "dir").mkdir()
    (tmp_path / "dir").chmod(directory_mode)
    old, new = (load(f"{WEB}@(dir/x) {n}", "value", mode, "dir/x") for n in (1, 2))
    assert list_values(old, new) == [(f"web {shown} 1", f"web {shown} 2")]


def test_public_file_can_pass_a_secret_on(load, tmp_path):
    (tmp_path / "public").write_text("B=x${A}x")
    text = f"dotenv = input\ndotenv = public\n{WEB}$(B)"
    old, new = (load(f"{text} {n}", "A=secret") for n in (1, 2))
    assert list_values(old, new) == [("web *** 1", "web *** 2")]


def test_short_value_leaves_other_words_readable(load):
    text = f"dotenv = input\n{WEB}-w $(A) -p$(B) -m"
    old, new = (load(f"{text} {size}", "A=2\nB=abc") for size in ("32m", "128m"))
    assert list_values(old, new) == [("web -w *** -*** -m 32m", "web -w *** -*** -m 128m")]


def test_short_value_is_masked_only_in_its_own_key(load):
    text = f"dotenv = input\n{WEB}\nnice = $(A)\nstop_timeout = "
    old = load(f"{text}2s", "A=2")
    new = load(f"{text}3s", "A=3")
    assert sorted(list_values(old, new)) == [("***", "***"), ("2 s", "3 s")]


def test_error_masks_the_text_too(load):
    with pytest.raises(ConfigError) as caught:
        load(f"dotenv = input\n{WEB}\nstop_signal = $(A)", "A=secret")
    (line,) = map(format_problem, caught.value.problems)
    assert "stop_signal" in line
    assert "secret" not in line.partition("stop_signal")[2]
