"""When the `RuntimeDirectory` of a converted unit is emptied."""

from __future__ import annotations

import shlex
import shutil
import subprocess

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.core.spec.template import expand
from tests.support.masters import need
from tests.support.pure.config_world import load_text

SERVICE = "[Service]\nExecStart=/bin/a\n"


@pytest.fixture
def convert(tmp_path):
    def run(lines, others=None, name="a.service"):
        for file, text in {name: SERVICE + lines, **(others or {})}.items():
            (tmp_path / file).write_text(text)
        text, losses = convert_with_losses(str(tmp_path / name))
        return load_text(text).daemons[0].post_stop, [x for x in losses if "RuntimeDir" in x]

    return run


def run_on(directory, command, find):
    """Run a command for /run/a on another directory, with `find` in place of find(1)."""
    script = command.removeprefix("-").replace("find ", f"{find} ")
    script = script.replace("/run/a", shlex.quote(str(directory)))
    subprocess.run(["/bin/sh", "-c", script], check=True)


@pytest.mark.parametrize("find", ["find", "busybox find"])
@pytest.mark.parametrize(("names", "left"), [("a", []), ("a a/b", ["b"])])
def test_stop_leaves_only_the_declared_directories(convert, tmp_path, names, left, find):
    need(shutil.which(find.split()[0]), find)
    commands, losses = convert(f"RuntimeDirectory={names}")
    directory = tmp_path / "run"
    (directory / "b").mkdir(parents=True)
    (directory / "b/socket").touch()
    (directory / "-r *").touch()
    (directory / ".link").symlink_to(tmp_path)
    run_on(directory, commands[0], find)
    assert [each.name for each in directory.rglob("*")] == left
    assert (tmp_path / "a.service").exists()
    assert not losses


def test_part_that_only_busybox_needs_is_named(tmp_path):
    (tmp_path / "a.service").write_text(f"{SERVICE}RuntimeDirectory=a")
    text, _ = convert_with_losses(str(tmp_path / "a.service"))
    before, _, command = text.partition("\npost_stop = ")
    assert "2>/dev/null" in before.splitlines()[-1]
    assert command.partition(" 2>/dev/null")[0].endswith("-delete")


def test_entry_behind_a_link_or_on_another_device_stays(convert, tmp_path):
    (command,), _ = convert("RuntimeDirectory=a")
    (tmp_path / "link").symlink_to(tmp_path)
    words = shlex.split(command)
    action = words[words.index("-exec") + 1 : words.index("{}") - 1]
    subprocess.run([*action, tmp_path, tmp_path / "link/a.service"], check=False)
    subprocess.run([*action, "/proc", tmp_path / "a.service"], check=False)
    assert (tmp_path / "a.service").exists()
    subprocess.run([*action, tmp_path, tmp_path / "a.service"], check=True)
    assert not (tmp_path / "a.service").exists()


def test_preserved_directory_is_no_loss(convert):
    assert convert("RuntimeDirectory=a\nRuntimeDirectoryPreserve=yes") == ((), [])


@pytest.mark.parametrize(
    ("lines", "others"),
    [
        ("RuntimeDirectoryPreserve=restart", {}),
        ("", {"b.service": f"{SERVICE}RuntimeDirectory=b a"}),
        ("", {"b.service": f"{SERVICE}RuntimeDirectory=a/b"}),
        ("", {"b.socket": "[Socket]\nListenStream=%t/a/b"}),
        ("BindPaths=/srv/data:/run/a/data", {}),
        ("BindPaths=/srv/data:/var/run/a", {}),
        ("Sockets=a.socket", {"a.socket": "[Socket]\nListenStream=/run/a/socket"}),
    ],
)
def test_directory_that_is_still_needed_is_reported(convert, lines, others):
    commands, losses = convert(f"RuntimeDirectory=a\n{lines}", others)
    assert not commands
    assert losses


@pytest.mark.parametrize(("directory", "is_emptied"), [("a", False), ("a/%i", True)])
def test_instance_empties_only_its_own_directory(convert, directory, is_emptied):
    commands, _ = convert(f"RuntimeDirectory={directory}", name="a@1.service")
    assert bool(commands) == is_emptied


@pytest.mark.parametrize(("prefix", "is_emptied"), [("", True), ("!", False)])
def test_root_empties_no_directory_that_the_user_can_redirect(convert, prefix, is_emptied):
    lines = f"ExecStart=\nExecStart={prefix}/bin/a\nUser=nobody\nRuntimeDirectory=a a/b/c"
    commands, _ = convert(lines)
    assert any("/run/a/b/c" in each for each in commands) == is_emptied


def test_writable_mount_of_the_directory_itself_is_no_obstacle(convert):
    commands, _ = convert("RuntimeDirectory=a\nProtectSystem=strict")
    assert commands


def test_directory_is_emptied_although_the_commands_run_without_a_shell(convert):
    (script,), _ = convert("RuntimeDirectory=a")
    (command,), _ = convert("RuntimeDirectory=a\nExecStart=\nExecStart=/bin/a $OPTIONS")
    words = [expand(word, {}) for word in shlex.split(command)]
    assert words[:2] == ["-/bin/sh", "-c"]
    assert shlex.split(words[2]) == shlex.split(script.removeprefix("-"))
