"""A project's `lowsuper.ini`: when commands use it, and when another file replaces it."""

from __future__ import annotations

import re

import pytest

from tests.support.masters import needs_root

pytestmark = needs_root

START = "lowsuper run --daemonize2 log && lowsuper wait -q --running web"


@pytest.mark.slow
def test_advice_on_how_to_begin_works(host):
    lines = re.search("lines (.*?), (.*?), (.*?) and (.*?);", host.output("lowsuper run", 125))
    text = "\n".join(lines.groups()).replace("COMMAND", "sleep 1000")
    (host.directory / "lowsuper.ini").write_text(text)
    host.output("lowsuper check && lowsuper check --json --strict")
    host.output("lowsuper", 2)
    command = re.search("lowsuper run.*", host.output("lowsuper status", 4))[0]
    host.output(f"{command} --daemonize2 log && lowsuper wait NAME && lowsuper shutdown")


@pytest.mark.parametrize(
    "setup",
    [
        "cd a; chown nobody lowsuper.ini",
        "ln -s a/lowsuper.ini .; chown nobody a/lowsuper.ini",
        "ln -s a/lowsuper.ini .; chown -h nobody lowsuper.ini",
    ],
)
def test_default_file_of_another_user_is_refused(host, setup):
    # A missing file has the same exit status.
    assert "another user" in host.output(f"{setup}; lowsuper run", 125)
    assert "another user" in host.output("lowsuper check --exec", 125)


@pytest.mark.parametrize("name", ["services.ini", "services.conf"])
def test_configuration_is_not_taken_for_the_log(host, name):
    host.output(f"cd a; cp lowsuper.ini {name}")
    assert f"run {name} -d" in host.output(f"lowsuper run -d {name}", 78)
    host.output(f"cmp lowsuper.ini {name}")
    host.output("lowsuper status", 4)


@pytest.mark.slow
def test_other_configuration_replaces_the_default_file(host):
    host.output("cd a; echo invalid >>lowsuper.ini; lowsuper check", 78)
    host.output("lowsuper run --attach-control-daemon /bin/true")
    host.output("UWSGI_ATTACH_CONTROL_DAEMON=/bin/true lowsuper run")
    host.output("UWSGI_INI=../b/lowsuper.ini lowsuper check")
    host.output("lowsuper run -- true")


@pytest.mark.slow
def test_two_projects_are_not_confused(host):
    host.output(f"cd a; {START}; lowsuper reexec")
    host.output("cd ../b/src; lowsuper stop web", 1)
    host.output("cd ..; lowsuper shutdown", 1)
    host.output(START)
    host.wait("lowsuper logs --tail 1 web", f"...{host.directory}/b")
    assert host.output("lowsuper exec -it web ls -d $PWD") == f"{host.directory}/b\n"
    host.output("lowsuper shutdown; cd ..; lowsuper is-active web && lowsuper shutdown")


def test_installed_file_is_reachable_from_a_project(host):
    host.output("cd a; lowsuper ../b/lowsuper.ini --daemonize2 log && lowsuper shutdown")


@pytest.mark.slow
def test_file_as_operand(host):
    host.output(f"cd a; {START}; cd ../b; {START}")
    host.output(r"printf '[daemon:x.ini]\ncommand = sleep 9\nstart = manual\n' >>lowsuper.ini")
    assert "x.ini" not in host.output("lowsuper diff ../a/lowsuper.ini")
    assert "x.ini" in host.output("lowsuper apply -q lowsuper.ini && lowsuper status lowsuper.ini")
    host.output("touch x.ini; lowsuper status x.ini", 3)
    host.output("lowsuper apply x.ini", 2)
    host.output("lowsuper shutdown; cd ../a; lowsuper shutdown")


def test_subdirectory_of_a_project_is_pointed_to_its_file(host):
    for command in ("check", "run"):
        status, output = host.run(f"(cd a/src; lowsuper {command})")
        assert status != 0
        assert "/a/lowsuper.ini" in output
