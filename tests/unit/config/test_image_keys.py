"""Parsing and validation of `image`, `entrypoint` and `namespace-image`."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon.images import parse_entrypoint
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError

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
