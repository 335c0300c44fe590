"""Parsing and validation of `image`, `entrypoint` and `namespace-image`."""

from __future__ import annotations

import pytest

from lowsuper.check import networks
from lowsuper.check.problems import deduplicate
from lowsuper.config.daemon.images import parse_entrypoint, parse_reference
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.model import is_connector
from lowsuper.image.shared_ports import check_ports

DAEMON = "[daemon:a]\nimage = docker://example.org/a\n"


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("[daemon:a]\nimage = redis:7", "image"),
        ("[daemon:a]\nimage = docker:dind", "image"),
        ("namespace-image = oci-archive:", "namespace-image"),
        ("namespace = /srv\nnamespace-image = oci:a", "namespace-image"),
        ("[daemon:a]\ncommand = a\nentrypoint = b", "entrypoint"),
        (DAEMON + "entrypoint = a | b", "entrypoint"),
        (DAEMON + "entrypoint = A=1 b", "entrypoint"),
        (DAEMON + "entrypoint = echo $A", "entrypoint"),
        (DAEMON + "root = /srv", "root"),
        (DAEMON + "pidfile = /run/a.pid", "pidfile"),
        (DAEMON + "credential = a:/etc/a", "credential"),
        ("uid = nobody\n" + DAEMON, "image"),
        ("namespace = /srv\n" + DAEMON, "image"),
    ],
)
def test_invalid_setting_gives_one_error(tmp_path, text, key):
    path = tmp_path / "test.ini"
    path.write_text(f"[uwsgi]\n{text}\n")
    with pytest.raises(ConfigError) as caught:
        load_config([str(path)], {})
    assert [each.origin.key for each in caught.value.problems if each.is_error] == [key]


def test_name_of_an_image_that_podman_has_built_gets_its_transport():
    with pytest.raises(ValueError, match="containers-storage:localhost/web:1"):
        parse_reference("localhost/web:1")


@pytest.mark.parametrize(("text", "argv"), [("true", ("true",)), ("echo 'a b'", ("echo", "a b"))])
def test_entrypoint_may_be_named_like_a_shell_builtin(text, argv):
    assert parse_entrypoint(text) == argv


@pytest.mark.parametrize(
    "reference",
    ["docker://example.org:5000/x/web:1", "docker://web@sha256:0", "oci:/srv/web.tar:1"],
)
def test_daemon_is_named_after_its_image(reference):
    spec = load_config(["--attach-daemon2", f"image={reference},cmd=--verbose"], {})
    assert [each.name for each in spec.daemons] == ["web"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("", "publish = 81:80", ["error"]),
        ("", "publish = 81:80\ncommand = b\nready = tcp:80", ["error"]),
        ("command = a\nready = exec:a", "publish = 81:80\ncommand = b\nready = exec:b", ["error"]),
        (
            "publish = 90:90\nready = exec:a",
            "publish = 91:90\nready = exec:a",
            ["warning", "error"],
        ),
        ("publish = 90:90", "publish = 91:90", ["warning"]),
        ("", "", ["warning"]),
        ("", "publish = 81:81", ["warning"]),
        ("", "publish = 81:80\nstart = manual", ["warning"]),
        ("", "publish = 81:80\ntype = oneshot", ["warning"]),
        ("", "publish = 81:80\n; left out", ["warning"]),
        ("", "publish = 81:80\ncommand = worker", []),
        ("", "publish = 81:80\nentrypoint = worker\nready = exec:b", []),
        ("", "publish = 81:80/udp\ncommand = b\nready = exec:b", []),
        ("", "publish = 81:80\nnetwork = other", []),
    ],
)
def test_only_servers_that_certainly_share_a_port_are_an_error(tmp_path, first, second, expected):
    path = tmp_path / "test.ini"
    network = "" if "network" in second else "network = n"
    path.write_text(
        "[lowsuper]\nedition = 2\n"
        f"[daemon:a]\nimage = oci:/a\nnetwork = n\npublish = 80:80\n{first}\n"
        f"[daemon:b]\nimage = oci:/a\n{network}\n{second}\n"
    )
    spec = load_config([str(path), *(["--only", "a"] if "left out" in second else [])], {})
    problems = check_ports(spec, {"oci:/a": ["80/tcp"]}, is_error=True)
    assert ["error" if each.is_error else "warning" for each in problems] == expected
    assert not any(x.is_error for x in check_ports(spec, {"oci:/a": ["80/tcp"]}, is_error=False))


def load_servers(tmp_path, second):
    path = tmp_path / "test.ini"
    path.write_text(
        "[lowsuper]\nedition = 2\n[daemon:a, b]\nimage = oci:/a\nnetwork = n\n"
        f"[daemon:a]\npublish = 80:80\n[daemon:b]\n{second}\n"
    )
    return load_config([str(path)], {})


@pytest.mark.parametrize(
    ("second", "is_urgent", "remedy"),
    [
        ("publish = 81:80", True, "remove the publish line"),
        ("ready = exec:b", True, "ignore this"),
        ("ready = tcp:81", False, "ignore this"),
    ],
)
def test_shared_port_is_urgent_unless_the_file_names_another(tmp_path, second, is_urgent, remedy):
    (problem,) = check_ports(load_servers(tmp_path, second), {"oci:/a": ["80/tcp"]}, is_error=False)
    assert problem.is_urgent == is_urgent
    assert remedy in problem.advice


def test_check_reports_a_port_that_is_published_twice_once(tmp_path):
    spec = load_servers(tmp_path, "publish = 81:80")
    found = check_ports(spec, {"oci:/a": ["80/tcp"]}, is_error=False)
    found += networks.list_warnings(spec, next(filter(is_connector, spec.daemons)))
    assert sum(each.daemon == "b" for each in found) == 2
    assert sum(each.daemon == "b" for each in deduplicate(found, spec.daemons)) == 1
