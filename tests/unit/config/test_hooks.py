"""Parsing of hooks: handlers, mount flags and execution order."""

from __future__ import annotations

import pytest

from lowsuper.config.instance.hooks import HANDLERS, split_first_word
from lowsuper.core.spec.hook import (
    ChangeDirectory,
    ChangeMode,
    ChangeOwner,
    Exit,
    MakeDirectories,
    MakeDirectory,
    Mount,
    Print,
    SetVariable,
    Unlink,
    Unmount,
    WriteFifo,
    WriteFile,
)
from lowsuper.core.spec.values import EnvChange
from tests.support.pure.config_world import errors_of, load_lines, warnings_of

BIND, RO, REC, PRIVATE = 0x1000, 1, 0x4000, 1 << 18

GOOD = [
    ("print:hello: world", Print("hello: world")),
    ("log:hello", Print("hello")),
    ("cd:/srv/my data", ChangeDirectory("/srv/my data")),
    ("chdir:'/srv/my data'", ChangeDirectory("/srv/my data")),
    ("putenv:A=b=c", SetVariable(EnvChange("A", "b=c"))),
    ("putenv:A=", SetVariable(EnvChange("A", ""))),
    ("putenv:A", SetVariable(EnvChange("A", None))),
    ("exit:", Exit(0)),
    ("exit:5", Exit(5)),
    ("exit:42", Exit(42)),
    ("write:/f a  b", WriteFile("/f", "a  b")),
    ('write:"/my f" a', WriteFile("/my f", "a")),
    ("writen:/f a", WriteFile("/f", "a\n")),
    ("append:/f a", WriteFile("/f", "a", append=True)),
    ("append:/f", WriteFile("/f", "", append=True)),
    ("appendn:/f a", WriteFile("/f", "a\n", append=True)),
    ("appendn:/f", WriteFile("/f", "\n", append=True)),
    ("create:/f", WriteFile("/f", "")),
    ("creat:/f", WriteFile("/f", "")),
    ("writefifo:/f a", WriteFifo("/f", "a")),
    ("hostname:web-1", WriteFile("/proc/sys/kernel/hostname", "web-1")),
    ("unlink:/f", Unlink("/f")),
    ("mkdir:/d", MakeDirectory("/d")),
    ("mkdirs:/d", MakeDirectories("/d")),
    ("mkdirs:'/d e' 750 app web", MakeDirectories("/d e", 0o750, "app", "web")),
    ("spinningfifo:/f r", WriteFifo("/f", "r", waits=True)),
    ("chmod:/f 640", ChangeMode("/f", 0o640)),
    ("chmod:/f 4755", ChangeMode("/f", 0o4755)),
    ("sticky:/f", ChangeMode("/f", 0o1000, add=True)),
    ("chown:/f www-data 33", ChangeOwner("/f", "www-data", "33")),
    ("chown2:/f 33 33", ChangeOwner("/f", "33", "33")),
    ("mount:proc none /proc", Mount("proc", "none", "/proc")),
    ("mount:none /a /b bind,ro", Mount("none", "/a", "/b", BIND | RO)),
    ("mount:none none / rec,private", Mount("none", "none", "/", REC | PRIVATE)),
    (
        "mount:tmpfs none /t defaults size=1m,x=y z",
        Mount("tmpfs", "none", "/t", 0, "size=1m,x=y z"),
    ),
    ("mount:none '/my a' \"/my b\" bind", Mount("none", "/my a", "/my b", BIND)),
    ("umount:/a", Unmount("/a")),
    ("umount:/a rec,detach", Unmount("/a", 2, recursive=True)),
    ("umount:'/my a' force", Unmount("/my a", 1)),
]


@pytest.mark.parametrize(("text", "deed"), GOOD)
def test_handler_reads_its_arguments(text, deed):
    (hook,) = load_lines(f"hook-as-root = {text}").hooks
    assert hook.action == deed
    assert (hook.phase, hook.private, hook.path) == ("as-root", False, "")
    assert hook.origin.key == "hook-as-root"
    assert hook.origin.value.endswith("***") if "putenv" in text else hook.origin.value == text


def test_valid_examples_cover_every_handler():
    commands = {"exec", "safeexec", "wait_for_fs", "wait_for_file", "wait_for_dir"}
    assert {text.partition(":")[0] for text, _ in GOOD} | commands == set(HANDLERS)


@pytest.mark.parametrize(("name", "safe"), [("exec", False), ("safeexec", True)])
def test_exec_handler_matches_the_exec_option(name, safe):
    hook, like = load_lines(
        f"hook-asap = {name}:echo $HOME a:b", "exec-asap = echo $HOME a:b"
    ).hooks
    assert hook.action == like.action.replace(safe=safe)


def test_private_handler_is_marked():
    (hook,) = load_lines("hook-asap = !write:/f secret").hooks
    assert (hook.action, hook.private) == (WriteFile("/f", "secret"), True)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("print", "expected HANDLER:ARGUMENTS, such as exec:COMMAND"),
        ("prnt:x", "unknown hook handler prnt; did you mean print?"),
        ("exec:", ""),
        ("cd:", "expected DIRECTORY"),
        ("exit:-1", "exit status must be between 0 and 255"),
        ("exit:256", "exit status must be between 0 and 255"),
        ("exit:x", "exit status must be between 0 and 255"),
        ("putenv:=x", "expected NAME=value"),
        ("write:/f", "expected FILE TEXT"),
        ("write:'/f text", "missing closing '"),
        ("chmod:/f rwx", "expected an octal number such as 022"),
        ("chmod:/f", "expected FILE MODE"),
        ("chown:/f www-data", "expected FILE USER GROUP"),
        ("chown:/f a b c", "expected FILE USER GROUP"),
        ("mount:proc none", "expected FSTYPE SOURCE DIRECTORY [FLAGS [DATA]]"),
        ("mount:none /a /b bnd", "unknown flag bnd; did you mean bind?"),
        ("mount:none /a /b detach", "unknown flag detach"),
        (
            "mount:tmpfs none /t size=1m",
            "put flags before filesystem options, as in: defaults size=1m",
        ),
        ("umount:", "expected DIRECTORY [FLAGS]"),
        ("umount:/a bind", "unknown flag bind"),
    ],
)
def test_invalid_handler_is_refused_when_it_is_read(text, reason):
    (error,) = errors_of(f"hook-as-root = {text}")
    assert reason in error


def test_forms_of_a_phase_run_in_the_order_of_uwsgi():
    spec = load_lines(
        "exec-as-root = a",
        "umount-as-root = /b",
        "mount-as-root = proc none /c",
        "hook-as-root = print:d",
        "exec-as-root = e",
        "hook-as-root = exec:f",
    )
    assert [hook.origin.value for hook in spec.hooks] == [
        "print:d",
        "exec:f",
        "proc none /c",
        "/b",
        "a",
        "e",
    ]


def test_touch_forms_name_their_file():
    hook, command = load_lines(
        "touch-exec = /srv/a cmd b c", "hook-touch = '/my f' !append:/log x"
    ).hooks
    assert (hook.phase, hook.path, hook.private) == ("touch", "/my f", True)
    assert hook.action == WriteFile("/log", "x", append=True)
    assert (command.phase, command.path) == ("touch", "/srv/a")
    assert command.action.command.argv == ("cmd", "b", "c")


@pytest.mark.parametrize("line", ["hook-touch = /f", "touch-exec = /f", "hook-touch = /f print"])
def test_touch_form_without_its_second_word_is_refused(line):
    assert len(errors_of(line)) == 1


def test_post_jail_hook_without_a_jail_causes_a_warning():
    assert "has no effect without a jail" in "".join(warnings_of("exec-post-jail = x"))


@pytest.mark.parametrize(
    ("text", "word", "rest"),
    [
        ("a b c", "a", "b c"),
        ("a  b", "a", " b"),
        ("'a b' c", "a b", "c"),
        ('"a"', "a", ""),
        ("", "", ""),
    ],
)
def test_word_ends_at_a_space_or_closing_quote(text, word, rest):
    assert split_first_word(text) == (word, rest)


@pytest.mark.parametrize("text", ["'a", "'a'b", '"a b'])
def test_word_with_an_unterminated_quote_is_refused(text):
    with pytest.raises(ValueError, match="missing closing"):
        split_first_word(text)
