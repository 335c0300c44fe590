"""The appliance builder sees the program of every key that takes a command."""

from __future__ import annotations

import json
import re

import pytest
from image import Archive, BuildError
from import_checks import check_script
from imports import list_needed
from requirements import describe, main
from runtime import BASE_MODULES, LEGION_PACKAGES

from lowsuper.config.daemon.keys import KEYS
from lowsuper.config.instance.machine import MACHINE_KEYS
from lowsuper.config.instance.options import OPTIONS
from lowsuper.config.read.files import load_config

PROGRAM = "wanted-program"
SECTIONS = {
    "[lowsuper]": OPTIONS,
    "[machine]": MACHINE_KEYS,
    "[daemon:app]\ncommand = sleep 9": KEYS,
}
LEGION = """[lowsuper]
legion = solo 127.0.0.1:4242 90 aes-256-gcm:0123456789abcdef0123456789abcdef
legion-node = solo 127.0.0.1:4243
"""
SAMPLES = {
    "COMMAND": PROGRAM,
    "ACTION": f"exec:{PROGRAM}",
    "HANDLER:ARGUMENTS": f"exec:{PROGRAM}",
    "LEGION": "solo",
    "DEVICE": "/dev/vda",
    "PATH": "/run/file",
    "PIDFILE[,FREQ]": "/run/pid",
    "[KEY=VALUE,...]": "minute=1",
    **dict.fromkeys(("MINUTE", "HOUR", "DAY", "MONTH", "WEEKDAY"), "-1"),
}
"""A value for each word in the syntax of a key."""

ELSEWHERE = {"entrypoint"}  # it names a program in an OCI image


def list_settings():
    """Yield a setting for each key whose syntax has a command, and for those that can have one."""
    for section, keys in SECTIONS.items():
        for key in keys:
            syntax = key.value_type.upper()
            if re.search("COMMAND|ACTION|HANDLER", syntax) and key.names[0] not in ELSEWHERE:
                value = " ".join(SAMPLES.get(word, word) for word in syntax.split())
                header = section.partition("\n")[0] if key.names[0] == "command" else section
                yield pytest.param(f"{header}\n{key.names[0]} = {value}", id=key.names[0])
    for key in ("ready", "health"):
        yield pytest.param(f"[daemon:app]\ncommand = sleep 9\n{key} = exec:{PROGRAM}", id=key)
    yield pytest.param(f"[lowsuper]\nattach-daemon2 = cmd={PROGRAM}", id="attach-daemon2")


def read_needs(directory, text):
    (file := directory / "init.ini").write_text(f"{text}\n")
    return describe(str(file), load_config([str(file)], {}, runs_commands=False))


@pytest.mark.parametrize("setting", list(list_settings()))
def test_no_key_with_a_command_is_overlooked(tmp_path, setting):
    base = LEGION if "legion" in setting else "[lowsuper]\n"
    base += "unshare = net\n" if "jail" in setting else ""
    needs = read_needs(tmp_path, base + setting)
    programs = [program for program, _ in needs["programs"]]
    assert PROGRAM in (*programs, *(each["program"] for each in needs["lifecycle"]))


@pytest.mark.parametrize(
    ("command", "modules"),
    [
        ("python3 -m app.main -m other", ["app.main"]),
        ("/usr/bin/python3.11 -u -X dev -Wignore -m app", ["app"]),
        ("python3 -Ium app", ["app"]),
        ("python3 -mapp", ["app"]),
        ("timeout 9 python3 -m app", ["app"]),
        ("cd /opt && python3 -m one && exec python3 -m two", ["one", "two"]),
        ("python3 /opt/main.py -m fast", []),
        ("python3 -c pass -m fast", []),
    ],
)
def test_module_is_the_argument_of_the_interpreter(tmp_path, command, modules):
    (python,) = read_needs(tmp_path, f"[daemon:app]\ncommand = {command}")["python"]
    assert python["modules"] == modules


def test_image_has_the_modules_that_are_imported_by_a_computed_name():
    """An appliance image contains every module that lowsuper can import in it."""
    found = list_needed(*BASE_MODULES, without=("yaml", "ssl", *LEGION_PACKAGES))
    subcommands = {"lowsuper.init.command", "lowsuper.check.command", "lowsuper.commands.power"}
    assert subcommands | {"lowsuper.config.daemon.restart"} <= found.keys()
    assert not {"pytest", "pyroute2"} & found.keys()


@pytest.mark.parametrize(
    ("options", "expected"), [("-F -R", True), ("-FER", True), ("-RF", True), ("-F -r /a-R", False)]
)
def test_dropbear_may_combine_its_options(tmp_path, options, expected):
    needs = read_needs(tmp_path, f"[daemon:ssh]\ncommand = dropbear {options}")
    assert needs["generates_host_key"] == expected


@pytest.mark.parametrize("option", ["", "--ini ", "--ini="])
def test_nested_master_is_described(tmp_path, monkeypatch, capsys, option):
    (inner := tmp_path / "inner.ini").write_text(f"[daemon:app]\ncommand = {PROGRAM}\n")
    (outer := tmp_path / "init.ini").write_text(f"[daemon:a]\ncommand = lowsuper {option}{inner}\n")
    monkeypatch.setattr("sys.argv", ["requirements.py", str(outer)])
    assert main() == 0
    files = [each["file"] for each in json.loads(capsys.readouterr().out)]
    assert files == [str(outer), str(inner)]


@pytest.mark.parametrize("statement", [b"import absent", b"from absent import name"])
def test_script_may_lack_only_a_lazy_import(statement):
    archive = Archive()
    archive.file("lazy.py", b"lazy " + statement)
    archive.file("eager.py", statement)
    check_script(archive, "lazy.py")
    with pytest.raises(BuildError, match="absent"):
        check_script(archive, "eager.py")
