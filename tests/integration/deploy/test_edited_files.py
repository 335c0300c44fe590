"""`apply` deploys an edited `envfile` or `credential`, after the oneshots that read it."""

from __future__ import annotations

import signal
import subprocess

import pytest

from tests.support.live.deployments import command, connect, run, serving, wait_replaced
from tests.support.masters import DEADLINE, needs_root
from tests.support.polling import wait_until

# It records its name and secret. `smoke` refuses the value typo, and `web` also the value fatal.
# `web` is ready only after that record, so a slow start neither hides it nor passes the trial.
PROGRAM = """
test -z "$CREDENTIALS_DIRECTORY" || . "$CREDENTIALS_DIRECTORY/key"
echo "$1:$TOKEN" >>trace
test "$1" != web || echo >&4
case $1:$TOKEN in
    smoke:typo | web:typo | web:fatal) exit 1;;
    web:*) exec sleep 1000;;
esac
"""
ENVFILE = "envfile = {T}/secret"
CREDENTIAL = "credential = key:{T}/secret"
KEYS = [
    pytest.param(ENVFILE, id="envfile"),
    pytest.param(CREDENTIAL, marks=needs_root, id="credential"),
]
WEB = "[daemon:web]\ncommand = exec sh app web\nready = fd:4\nmin_uptime = 0.5s\n"


class Site:
    def __init__(self, masters, text, options=""):
        self.masters = masters
        (masters.directory / "app").write_text(PROGRAM)
        self.edit("first")
        self.master = masters.start(f"[lowsuper]\nedition = 2\n{options}{text}")
        with connect(masters) as client:
            client.start("web", timeout=DEADLINE)
        self.take_trace()

    def edit(self, value):
        (self.masters.directory / "secret").write_text(f"TOKEN={value}\n")

    def take_trace(self):
        path = self.masters.directory / "trace"
        trace = path.read_text().split()
        path.write_text("")
        return trace

    def apply(self, value):
        """Return the exit status, and the starts that have followed."""
        self.edit(value)
        code, self.output = run(self.masters, "apply")
        assert value not in self.output
        return code, self.take_trace()

    def crash(self):
        with connect(self.masters) as client:
            pid = serving(client)["web"]
            client.signal("web", "KILL")
            wait_replaced(client, "web", pid)
        wait_until((self.masters.directory / "trace").read_text, "web has not started")
        return self.take_trace()


def oneshot(name, *keys):
    lines = f"[daemon:{name}]", "type = oneshot", "restart = never", f"command = sh app {name}"
    return "\n".join((*lines, *keys, ""))


@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS)
def test_edit_is_deployed_once_and_a_bad_one_is_reverted(masters, key):
    site = Site(masters, f"{WEB}{key}\n")
    assert site.apply("second") == (0, ["web:second"])
    assert f"~ web  {key.split()[0]}\n" in site.output
    assert site.apply("second") == (0, [])
    with connect(masters) as client:
        client.reexec()
    assert site.apply("fatal") == (1, ["web:fatal", "web:second"])
    assert site.crash() == ["web:second"]
    assert site.apply("second") == (0, [])
    assert run(masters, "is-healthy")[0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize("correction", ["first", "second"])
def test_mistyped_secret_fails_the_smoke_test_and_not_the_daemon(masters, key, correction):
    site = Site(masters, f"{oneshot('smoke', key)}{WEB}{key}\nrequires = smoke\n")
    assert site.apply("typo") == (1, ["smoke:typo"])
    assert site.crash() == ["web:first"]
    code, trace = site.apply(correction)
    assert (code, trace[0]) == (0, f"smoke:{correction}")
    assert trace[1:] == ([] if correction == "first" else ["web:second"])
    assert run(masters, "is-healthy")[0] == 0


@pytest.mark.slow
def test_only_the_oneshots_that_lead_to_a_reader_run_again(masters):
    oneshots = (
        oneshot("smoke", "envfile = -./secret"),
        oneshot("between", "requires = smoke"),
        oneshot("assets"),
        oneshot("unrelated", ENVFILE),
    )
    site = Site(masters, f"{''.join(oneshots)}{WEB}{ENVFILE}\nrequires = between, assets\n")
    assert site.apply("second") == (0, ["smoke:second", "between:", "web:second"])


@pytest.mark.slow
def test_smoke_test_also_precedes_the_next_edit_after_a_reverted_overlap(masters):
    web = f"{WEB}{ENVFILE}\nrequires = smoke\noverlap = true\n"
    site = Site(masters, oneshot("smoke", ENVFILE) + web)
    assert site.apply("fatal") == (1, ["smoke:fatal", "web:fatal"])
    assert site.apply("typo") == (1, ["smoke:typo"])
    assert site.apply("second") == (0, ["smoke:second", "web:second"])


@pytest.mark.slow
def test_correction_after_two_reverted_edits_needs_no_apply(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\n")
    for value in ("fatal", "typo"):
        assert site.apply(value) == (1, [f"web:{value}", "web:first"])
    site.edit("second")
    assert run(masters, "restart", "web")[0] == 0
    wait_until((masters.directory / "trace").read_text, "web has not started")
    assert site.take_trace() == ["web:second"]


@pytest.mark.slow
def test_sighup_starts_the_correction_of_a_reverted_edit(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\n")
    assert site.apply("fatal") == (1, ["web:fatal", "web:first"])
    site.edit("second")
    site.master.signal(signal.SIGHUP)
    wait_until((masters.directory / "trace").read_text, "web has not started")
    assert site.take_trace() == ["web:second"]


@pytest.mark.slow
def test_revert_of_a_release_keeps_a_renewed_secret(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\n")
    masters.write(f"[lowsuper]\nedition = 2\n{WEB.replace('app web', 'app broken')}{ENVFILE}\n")
    assert site.apply("renewed") == (1, ["broken:renewed", "web:renewed"])


def test_edit_during_a_trial_is_reverted_to_the_contents_that_have_worked(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\n")
    masters.write(f"[lowsuper]\nedition = 2\n{WEB.replace('0.5s', '1h')}{ENVFILE}\n")
    assert run(masters, "apply")[0] == 0
    site.edit("unproven")
    assert run(masters, "apply", "--no-block")[0] == 0
    wait_until((masters.directory / "trace").read_text, "web has not started")
    site.edit("fatal")
    assert run(masters, "apply", "--no-block")[0] == 0
    trace = masters.directory / "trace"
    wait_until(lambda: len(trace.read_text().split()) == 3, "web has not been reverted")
    assert site.take_trace() == ["web:unproven", "web:fatal", "web:first"]


@pytest.mark.slow
def test_edit_starts_a_daemon_that_has_given_up(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\nrestart = never\n")
    site.edit("fatal")
    assert run(masters, "restart", "web")[0] == 1
    assert site.apply("second") == (0, ["web:fatal", "web:second"])


@pytest.mark.parametrize("key", KEYS)
def test_daemon_that_could_not_be_reverted_is_only_reported(masters, key):
    site = Site(masters, f"{WEB}{key}\nauto_revert = false\n")
    assert site.apply("second") == (0, [])
    assert f"{masters.directory}/secret has changed" in site.output


def test_edit_that_changes_no_value_restarts_nothing(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\n")
    assert site.apply("'first'") == (0, [])


def test_edit_of_an_unused_variable_restarts_nothing(masters):
    site = Site(masters, f"{WEB}expand_file = {{T}}/secret\nenv_expand = THEME=${{THEME:-dark}}\n")
    assert site.apply("second") == (0, [])


def test_file_that_pre_start_writes_is_not_deployed(masters):
    site = Site(masters, f"{WEB}{ENVFILE}\npre_start = sh -c 'echo TOKEN=fetched >secret'\n")
    assert site.apply("second") == (0, [])


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS)
def test_edit_is_deployed_in_a_jail(masters, key):
    text = f"{oneshot('smoke', key)}{WEB}{key}\nrequires = smoke\n"
    site = Site(masters, text, "unshare = fs,pid\n")
    assert site.apply("fatal") == (1, ["smoke:fatal", "web:fatal", "web:first"])
    assert site.apply("second") == (0, ["smoke:second", "web:second"])


def test_restart_after_a_revert_names_the_ignored_file_before_it_stops_anything(masters):
    keys = "stop_command = sh -c 'cp said seen; kill $MAINPID'\n"
    (masters.directory / "said").touch()
    site = Site(masters, f"{WEB}{ENVFILE}\n{keys}")
    assert site.apply("fatal")[0] == 1
    with (masters.directory / "said").open("w") as said:
        subprocess.run(command(masters, "restart", "web"), stderr=said, check=True)
    assert site.take_trace()[-1] == "web:first"
    for name in ("seen", "said"):
        assert (masters.directory / name).read_text().count(f"{masters.directory}/secret") == 1
    site.edit("second")
    assert "secret" not in run(masters, "restart", "web")[1]


def test_edit_is_reported_for_a_daemon_that_another_master_has_started(masters):
    text = f"{WEB}{ENVFILE}\npidfile = {{T}}/pid\ndaemonize = true\n"
    (masters.directory / "app").write_text(PROGRAM)
    (masters.directory / "secret").write_text("TOKEN=first\n")
    assert masters.start(f"[lowsuper]\nedition = 2\n{text}").stop() == 0
    master = masters.start(f"[lowsuper]\nedition = 2\n{text}")
    (masters.directory / "secret").write_text("TOKEN=second\n")
    output = run(masters, "diff")[1]
    assert run(masters, "stop", "web")[0] == 0
    assert master.stop() == 0
    assert f"{masters.directory}/secret" in output
