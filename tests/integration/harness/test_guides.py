"""The guide runner fails when a guide is wrong."""

from __future__ import annotations

import pytest

from tests.support.guides import IsolatedShell, Step, parse_guide
from tests.support.masters import has_cgroups, need, needs_root

GUIDE = """
.. test: write note
.. code-block:: text

    it's $HOME

.. test: skip
.. code-block:: console

    $ false

.. code-block:: console

    $ name=note
    $ cat \\
        $name
    it's $HOME
"""


@needs_root
def test_steps_share_one_shell(tmp_path):
    steps = list(parse_guide(GUIDE))
    assert len(steps) == 3
    with IsolatedShell(tmp_path) as shell:
        for step in steps:
            shell.check(step)


@needs_root
def test_two_shells_run_the_same_instance_at_once(tmp_path_factory):
    need(has_cgroups(), "cgroup v2 that can be written")
    text = "[uwsgi]\nkill-domain = cgroup\nattach-daemon = sleep 1000\n"
    with (
        IsolatedShell(tmp_path_factory.mktemp("a")) as a,
        IsolatedShell(tmp_path_factory.mktemp("b")) as b,
    ):
        for shell in (a, b):
            shell.run(f"echo '{text}' >/run/app.ini; lowsuper /run/app.ini &")
            shell.check(Step("lowsuper is-active sleep", "running", retry=True))


@needs_root
@pytest.mark.parametrize(
    "step",
    [
        Step("false | cat"),
        Step("echo unexpected >&2"),
        Step("echo a b c", "a ... b"),
        Step("false", retry=True),
        Step("sleep 1000"),
        Step("exit"),
    ],
    ids=lambda step: step.command,
)
def test_wrong_step_fails(tmp_path, step):
    with IsolatedShell(tmp_path) as shell, pytest.raises(AssertionError):
        shell.check(step, timeout=0.5)


@needs_root
def test_earlier_guide_may_differ_in_output_but_not_in_status(tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_GUIDE_DIFFERENCES", f"{tmp_path}/differences")
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step("expr 40 + 2", "old"))
        with pytest.raises(AssertionError):
            shell.check(Step("false"))
    assert {"old", "42"} <= set((tmp_path / "differences").read_text().split())


@pytest.mark.parametrize(
    "text",
    [
        ".. test: rety\n.. code-block:: console\n\n    $ true\n",
        ".. test: retry\n\n.. code-block:: console\n\n    $ true\n",
        "  .. code-block:: console\n\n      $ true\n",
        ".. code-block:: console\n\n    # true\n",
    ],
)
def test_malformed_block_is_rejected(text):
    with pytest.raises(ValueError, match=r"comment|block"):
        list(parse_guide(text))
