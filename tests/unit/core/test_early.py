"""Selection of the daemons that may start before the master."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon.early_start import SUPPORTED_FIELDS, refusal_reason, unsupported_fields
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from tests.support.pure.config_world import load_text
from tests.support.pure.daemon_steps import daemon

DAEMON = "[daemon:a]\ncommand = x\nstart = early\n"


def test_supported_fields_exist_in_the_specification():
    assert set(DaemonSpec.__match_args__) >= SUPPORTED_FIELDS


def test_daemon_with_explicit_credentials_can_start_early():
    more = "uid = nobody\nnice = 3\nrlimit_core = 0\ntty = ttyS0\nrestart = never\n"
    (daemon,) = load_text(DAEMON + more).daemons
    assert list(unsupported_fields(daemon)) == []
    assert refusal_reason(load_text(DAEMON)) == ""
    assert not refusal_reason(load_text(f"[lowsuper]\nuid = a\nmaster-as-root = true\n{DAEMON}"))
    for value, fields in ((True, ["log_timestamps"]), (False, [])):
        assert list(unsupported_fields(daemon.replace(log_timestamps=value))) == fields


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ("exec-as-root = true", "hooks"),
        ("uid = nobody", "switches users"),
        ("umask = 000", "umask"),
        ("kill-domain = shim", "kill-domain"),
    ],
)
def test_master_settings_that_daemons_inherit_prevent_an_early_start(options, why):
    assert why in refusal_reason(load_text(f"[lowsuper]\n{options}\n{DAEMON}"))


def test_exit_hook_does_not_prevent_an_early_start():
    assert refusal_reason(load_text(f"[lowsuper]\nexec-as-user-atexit = true\n{DAEMON}")) == ""


@pytest.mark.parametrize(("chdir", "is_refused"), [("/app", False), ("app", True), (None, True)])
def test_chdir_of_the_master_does_not_matter_to_an_early_daemon_with_its_own(chdir, is_refused):
    early = daemon("start = early").replace(chdir=chdir)
    spec = MasterSpec("m", daemons=(early,), chdir="/srv")
    assert bool(refusal_reason(spec)) == is_refused


def test_early_daemon_may_keep_its_children():
    (daemon,) = load_text("[daemon:ssh]\ncommand = sshd\nkeep_children = true\n").daemons
    assert not list(unsupported_fields(daemon))
