"""The exit status of `convert` for losses that weaken protection or lose data."""

from __future__ import annotations

import pytest

from lowsuper.convert.command import main
from lowsuper.convert.systemd import differences

UNIT = "a.service"
PROJECT = "a.yml"


def unit(lines):
    return UNIT, f"[Service]\nExecStart=/bin/a\n{lines}", ()


def project(settings, *options, rest=""):
    text = f"services: {{a: {{image: a, command: a, {settings}}}, b: {{image: b, command: b}}}}"
    return PROJECT, f"{text}\n{rest}", options


@pytest.fixture
def convert(tmp_path, capfd):
    def run(name, text, options):
        if name == PROJECT:
            pytest.importorskip("yaml")
        (tmp_path / name).write_text(text)
        status = main([*options, str(tmp_path / name)])
        return status, capfd.readouterr().out

    return run


@pytest.mark.parametrize(
    ("name", "text", "options"),
    [
        unit("InaccessiblePaths=/a"),
        unit("SystemCallFilter=@system-service"),
        unit("ProtectKernelTunables=yes"),
        unit("IPAddressDeny=any"),
        unit("DynamicUser=yes"),
        unit("KeyringMode=private"),
        unit("ReadOnlyPaths=-/no/such/path"),
        unit("[Unit]\nAssertPathIsEncrypted=/srv"),
        unit("[Unit]\nConditionUser=!root"),
        project("volumes: ['.:/app:ro']"),
        unit("ReadOnlyPaths=/a;b"),
        unit("[Unit]\nRequires=srv.mount"),
        unit("[Unit]\nRequiresMountsFor=/no/such/disk"),
        unit("[Unit]\nConditionPathIsMountPoint=/srv"),
        project("expose: [80]"),
        project("depends_on: [b]"),
        project("environment: ['URL=http://b/']"),
        project("ports: ['127.0.0.1:80:80']"),
        project("volumes: ['data:/data']"),
        project("volumes: ['./data:/data']"),
        project("volumes: ['data:/data']", "--images"),
        project("volumes_from: [b]", "--images"),
        project("read_only: true", "--tests"),
        project("security_opt: ['seccomp=a.json']", "--images"),
        project("networks: [back]", "--images"),
        project("network_mode: bridge", "--images"),
        project("init: true", "--images", rest="networks: {default: {internal: true}}"),
    ],
)
def test_harmful_loss_fails_until_it_is_accepted(convert, name, text, options):
    status, result = convert(name, text, options)
    assert status == 1
    assert "\n[daemon:a]\n" in result
    assert convert(name, text, (*options, "--accept-losses")) == (0, result)


@pytest.mark.parametrize(
    ("name", "text", "options"),
    [
        unit("Slice=a.slice\nSupplementaryGroups=a\nPrivateTmp=yes\nType=forking"),
        unit("ProtectClock=no\nProtectProc=default\nDevicePolicy=auto\nKeyringMode=inherit"),
        unit("[Unit]\nSystemCallFilter=@system-service"),  # systemd ignores it there too
        unit("User=%i\n[Unit]\nAfter=srv.mount\nRequires=b.service"),
        project("ports: ['8080:80'], privileged: true, cap_add: [NET_ADMIN]"),
        project("volumes: ['.:/app', './a.conf:/a.conf:ro', /cache]"),
        project("security_opt: ['apparmor=unconfined']", "--images"),
        project("networks: [default, back]", "--images"),
        project("volumes: ['data:/data']", "--tests", rest="volumes: {data: {driver: nfs}}"),
        (PROJECT, "services: {a: {command: a}, db: {image: postgres, volumes: ['d:/d']}}", ()),
    ],
)
def test_other_loss_succeeds(convert, name, text, options):
    assert convert(name, text, options)[0] == 0


@pytest.mark.parametrize(("own", "status"), [("", 1), ("user=b", 0)])
def test_program_that_loses_the_user_of_its_main_file_fails(convert, tmp_path, own, status):
    (tmp_path / "supervisord.conf").write_text("[supervisord]\nuser=a\n[include]\nfiles=a.conf")
    assert convert("a.conf", f"[program:a]\ncommand=a\n{own}", ())[0] == status


@pytest.mark.parametrize(("value", "status"), [("yes", 1), ("no", 0)])
def test_restriction_of_all_installed_units_fails(convert, tmp_path, monkeypatch, value, status):
    (tmp_path / "system.conf").write_text(f"[Manager]\nNoNewPrivileges={value}")
    monkeypatch.setattr(differences, "SYSTEM_CONFIG", str(tmp_path / "system.conf"))
    monkeypatch.setattr(differences, "is_installed", lambda _: True)
    assert convert(*unit(""))[0] == status
