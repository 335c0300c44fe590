"""`apply` names what would otherwise surprise its caller later."""

from __future__ import annotations

import pytest

from tests.support.live.deployments import QUICK, SLEEP

pytestmark = pytest.mark.slow

WEB = f"[lowsuper]\nedition = 2\n[daemon:web]\n{QUICK}"
BROKEN = "command = false\nready = notify\n"
WARNING = "rejected settings"


@pytest.mark.parametrize("key", ["", "replicas = 2", "overlap = true", "auto_revert = false"])
def test_revert_warns_of_the_next_reload(masters, key):
    masters.start(f"{WEB}{SLEEP}{key}")
    masters.write(f"{WEB}{BROKEN}{key}")
    done = masters.run("apply", "-q")
    assert done.returncode == 1
    assert done.stderr.count(WARNING) == (key != "auto_revert = false")


@pytest.mark.parametrize("edit", ["", "env = A=b"])
def test_revert_of_a_release_names_the_settings_only_if_they_have_changed(masters, edit):
    for name, script in (("good", "echo up; exec sleep 1000"), ("bad", "exit 1")):
        (masters.directory / name).mkdir()
        (masters.directory / name / "app").write_text(script)
    link = masters.directory / "current"
    link.symlink_to("good")
    config = f"{WEB}command = sh app\nready = log:up\nrelease = current\n"
    masters.start(config)
    link.unlink()
    link.symlink_to("bad")
    masters.write(config + edit)
    done = masters.run("apply", "-q")
    assert done.returncode == 1
    assert str(link) in done.stderr
    assert (WARNING in done.stderr) == bool(edit)


def test_return_of_a_replaced_dependency_warns_of_the_next_reload(masters):
    masters.start(f"{WEB}{SLEEP}requires = redis\n[daemon:redis]\n{QUICK}command = sleep 999")
    masters.write(f"{WEB}{SLEEP}requires = valkey\n[daemon:valkey]\n{BROKEN}")
    done = masters.run("apply", "-q")
    assert done.returncode == 1
    assert WARNING in done.stderr


@pytest.mark.parametrize("policy", ["backoff = 30s", "restart = never"])
@pytest.mark.parametrize("key", ["requires", "wants"])
def test_oneshot_that_has_failed_at_boot_is_named_but_not_run(masters, key, policy):
    migration = f"[daemon:migrate]\ntype = oneshot\ncommand = test -e fixed\n{policy}"
    master = masters.begin(f"{WEB}{SLEEP}{key} = migrate\n{migration}")
    master.wait_event("DaemonDied", name="migrate")
    (masters.directory / "fixed").touch()
    done = masters.run("apply", "-q")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    done = masters.run("apply")
    assert (done.returncode, done.stdout) == (0, "no changes\n")
    assert ("lowsuper start migrate" in done.stderr) == (key == "requires")
    assert len(master.find_events("DaemonStarted", name="migrate")) == 1
    assert masters.run("start", "migrate").returncode == 0
    assert masters.run("wait", "web").returncode == 0
    assert masters.run("apply").stderr == ""
