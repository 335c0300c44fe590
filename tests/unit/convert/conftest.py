"""Makes the losses independent of the host, and converts every sample to edition 2 as well."""

from __future__ import annotations

import copy

import pytest

from lowsuper.cgroup import limits
from lowsuper.check import command
from lowsuper.check.privileges import Privileges
from lowsuper.convert import command as convert_command
from lowsuper.convert import edition, refusals, writer
from lowsuper.convert.compose import container, publish
from lowsuper.core.base.capabilities import CAPABILITIES
from tests.support.pure.convert_editions import assert_same_daemons

LARGE = 50_000  # characters; such samples test the limits and the speed


@pytest.fixture(autouse=True)
def capable_host(monkeypatch):
    privileges = Privileges(0, frozenset(CAPABILITIES), -20, 0, {}, 1024)
    monkeypatch.setattr(limits, "explain_absent", lambda _: "")
    monkeypatch.setattr("lowsuper.linux.capabilities.find_unavailable", lambda _: [])
    monkeypatch.setattr(refusals, "read_privileges", lambda: privileges)
    monkeypatch.setattr(publish, "read_privileges", lambda: privileges)
    monkeypatch.setattr(container, "read_privileges", lambda: privileges)
    monkeypatch.setattr(command, "read_privileges", lambda: privileges)
    monkeypatch.setattr("lowsuper.convert.systemd.services.is_syslog_served", lambda: True)
    return privileges


@pytest.fixture(autouse=True)
def both_editions(monkeypatch, request):
    def write(config, path, kind, *args, **options):
        other = _copy(config)
        text, losses = writer.write(config, path, kind, *args, **options)
        is_edition_2 = config.get("log-timestamps")
        is_uwsgi = kind == "uwsgi" or _has_copied_lines(config)
        if not (is_uwsgi or is_edition_2) and len(text) < LARGE:
            edition.keep_defaults(other)
            edition.wrap_pipelines(other)
            other_text, other_losses = writer.write(other, path, kind, *args)
            assert other_losses == losses
            assert_same_daemons(text, edition.translate(other_text))
        return text, losses

    for module in (convert_command, request.module):
        if getattr(module, "write", None) is writer.write:
            monkeypatch.setattr(module, "write", write)


def _has_copied_lines(config):
    lines = (line for section in (config, *config.daemons) for line in section.lines)
    return config.verbatim_lines or any(getattr(line, "raw", False) for line in lines)


def _copy(config):
    """Copy the lines of a configuration, to which the writer adds."""
    result = copy.copy(config)
    result.daemons = [copy.copy(each) for each in config.daemons]
    for section in (result, *result.daemons):
        section.lines = list(section.lines)
        section.config = result
    return result
