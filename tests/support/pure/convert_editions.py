"""Compares the results of a conversion in the two editions."""

from __future__ import annotations

import os
import re

from lowsuper.config.read.ini import FACT_MAGIC
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.command import has_pipeline
from tests.support.pure.config_world import MAIN, FakeEnvironment

START = "/started/here"  # not the directory of the file
_FACTS = dict.fromkeys(FACT_MAGIC.values(), "0") | {"directory": START}
_BOOKKEEPING = ("origin", "origins", "notices")


def assert_same_daemons(first, second):
    """Assert that a file of edition 2 differs from one of edition 1 only in what it is to gain."""
    assert "\nedition = 2\n" in second
    environ = dict.fromkeys(re.findall(r"\$\(([A-Z_]+)\)", first), "/variable")
    old, old_problems = _load(first, environ)
    new, new_problems = _load(second, environ)
    assert new_problems <= old_problems, (new_problems - old_problems, second)
    assert (old is None) == (new is None), second
    if old is None:
        return
    assert new.auto_revert
    for before, after in zip(old.daemons, new.daemons, strict=True):
        expected = _describe_daemon(before, old)
        if has_pipeline(before.command.text) and not before.expand_command:
            assert after.command.argv[:2] == ("/bin/sh", "-c")
            expected["command"] = after.command  # only its quotes differ
        _assert_equal(expected, _describe_daemon(after, new))
    _assert_equal(_describe_master(old), _describe_master(new))


def _assert_equal(old, new):
    differences = {name: (old[name], new[name]) for name in old if old[name] != new[name]}
    assert not differences, differences


def _load(text, environ):
    try:
        spec = FakeEnvironment({MAIN: text}, environ, facts=_FACTS).load(MAIN)
    except ConfigError as error:
        return None, {(each.origin.key, each.is_error) for each in error.problems}
    return spec, {(each.origin.key, each.is_error) for each in spec.notices}


def _resolve(*parts):
    return os.path.normpath(os.path.join(START, *(each or "" for each in parts)))


def _list_fields(record, *ignored):
    names = (name for name in record.__match_args__ if name not in (*_BOOKKEEPING, *ignored))
    return {name: getattr(record, name) for name in names}


def _describe_master(spec):
    fields = _list_fields(spec, "daemons", "auto_revert", "log_mkdir", "chdir")
    fields["hooks"] = [_list_fields(each) for each in spec.hooks]
    fields |= {name: _resolve(fields[name]) for name in ("logto", "logto2") if fields[name]}
    fields["log_mkdir"] = spec.log_mkdir and bool(spec.logto or spec.logto2)
    return fields


def _describe_daemon(daemon, spec):
    # `default_uptime` only makes `lowsuper start` wait for a second.
    fields = _list_fields(daemon, "default_uptime")
    fields["exponential_backoff"] = daemon.restart != "never" and bool(daemon.exponential_backoff)
    if not daemon.image:
        fields["chdir"] = _resolve(spec.chdir, daemon.chdir)
    for name in ("log", "log_stderr"):
        if fields[name] and fields[name].kind == "file":
            fields[name] = _resolve(spec.chdir, fields[name].path), spec.log_mkdir
    return fields
