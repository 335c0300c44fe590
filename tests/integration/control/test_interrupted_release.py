"""A new master never takes an interrupted `apply --release` for an accepted one."""

from __future__ import annotations

import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from lowsuper.client.release_link import Mark, ReleaseLink
from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths import staging
from tests.support.hosts.jails import make_root
from tests.support.masters import needs_root, wait_file, wait_gone

DAEMONS = """\
[daemon:migrate, web]
release = {T}/srv/current
[daemon:migrate]
type = oneshot
command = sh migrate.sh
[daemon:web]
command = sh web.sh
requires = migrate
min_uptime = 100ms
"""
WAIT = "touch ../../tmp/began; until test -e ../../tmp/continue; do sleep 0.05; done"


class Site:
    def __init__(self, masters):
        self.masters = masters
        self.srv = masters.directory / "srv"
        self.tmp = masters.directory / "tmp"
        self.tmp.mkdir()
        self.tmp.chmod(0o1777)
        self.add("v1")
        (self.srv / "current").symlink_to("v1")

    def add(self, name, migrate="true"):
        (self.srv / name).mkdir(parents=True, exist_ok=True)
        (self.srv / name / "migrate.sh").write_text(migrate)
        (self.srv / name / "web.sh").write_text("exec sleep 1000")
        return self.srv / name

    def start(self, options="", daemons=DAEMONS):
        head = "[lowsuper]\nedition = 2\nstate-dir = {T}/state\n"
        master = self.masters.begin(f"{head}{options}\n{daemons}")
        master.wait_started("web")
        return master

    def interrupt(self, previous="v1", owner=-1):
        """Leave what a deployment of v2 leaves if it is killed right after the switch."""
        self.add("v2")
        fields = {"link": f"{self.srv}/current", "directory": str(self.srv)}
        with closing_fd(os.open(self.srv, os.O_RDONLY)) as fd:
            ReleaseLink(fields, fd).switch("v2", mark=Mark(previous, owner))

    def status(self):
        return json.loads(self.masters.run("status", "--json").stdout)

    def summarize(self):
        """Return the release that serves, and whether the master reports an interruption."""
        status = self.status()
        reasons = [x["reason"] for x in status["problems"] if x["subject"] == "(master)"]
        return Path(status["daemons"][-1]["release"]).name, reasons == ["not-deployed"]

    def deploy(self, name):
        result = self.masters.run("apply", "--release", self.srv / name)
        assert result.returncode == 0, result.stderr
        assert os.readlink(self.srv / "current") == name
        assert not list(self.srv.glob(".current*"))

    def kill_client_in_migration(self):
        client = self.masters.launch("apply", "--release", str(self.add("v2", WAIT)))
        wait_file(self.tmp / "began")
        for pid in (*client.family(), client.pid):
            os.kill(pid, signal.SIGKILL)
            wait_gone(pid)
        client.wait()


@pytest.fixture
def site(masters):
    return Site(masters)


@pytest.fixture(params=["host", pytest.param("jail", marks=needs_root)])
def options(request, tmp_path):
    """The jailed master cannot remove the mark, so it needs the record."""
    if request.param == "host":
        return ""
    mounts = "namespace-keep-mount = ro:{T}/srv\nnamespace-keep-mount = {T}/tmp"
    return f"namespace = {make_root(tmp_path / 'root')}\n{mounts}"


def test_next_master_runs_the_previous_release(site, options):
    master = site.start(options)
    site.kill_client_in_migration()
    master.kill()
    master.wait_family_gone()
    site.start(options)
    assert site.masters.run("apply").returncode == 0
    assert site.summarize() == ("v1", True)
    site.deploy("v1")
    assert site.summarize() == ("v1", False)


def test_release_that_passes_without_its_client_stays(site, options):
    master = site.start(options)
    master.wait_event("ReleaseFinished", outcome="succeeded")
    site.kill_client_in_migration()
    (site.tmp / "continue").touch()
    master.wait_event("ReleaseFinished", outcome="succeeded")
    assert master.stop() == 0
    site.start(options)
    assert site.summarize() == ("v2", False)
    assert [x["previous"] for x in site.status()["releases"]] == [f"{site.srv}/v1"]
    header, *rows = site.masters.run("status").stdout.splitlines()
    assert "v1" in header
    assert [row.split()[0] for row in rows] == ["migrate", "web"]


def test_configuration_comes_from_the_previous_release_until_another_attempt(site):
    site.interrupt()
    for name in ("v1", "v2"):
        text = DAEMONS.replace("{T}", str(site.masters.directory))
        (site.srv / name / "site.ini").write_text(f"{text}env = FILE={name}\n")
    site.start("ini = {T}/srv/current/site.ini", "")
    assert site.masters.run("exec", "web", "--", "printenv", "FILE").stdout == "v1\n"
    assert site.masters.run("reexec").returncode == 0
    assert site.masters.run("apply").returncode == 0
    assert site.masters.run("exec", "web", "--", "printenv", "FILE").stdout == "v1\n"
    site.deploy("v2")
    assert site.summarize() == ("v2", False)


@pytest.mark.parametrize("text", [None, "", "[daemon:"], ids=["deleted", "empty", "invalid"])
def test_previous_release_runs_if_the_new_one_has_no_usable_configuration(site, text):
    site.interrupt()
    (site.srv / "v1/site.ini").write_text(DAEMONS.replace("{T}", str(site.masters.directory)))
    if text is None:
        shutil.rmtree(site.srv / "v2")
    else:
        (site.srv / "v2/site.ini").write_text(text)
    site.start("ini = {T}/srv/current/site.ini", "")
    assert site.summarize() == ("v1", True)
    site.deploy("v1")


def test_main_file_may_lie_in_a_deleted_release(site):
    site.interrupt()
    shutil.rmtree(site.srv / "v2")
    text = f"[lowsuper]\nedition = 2\nstate-dir = {{T}}/state\n{DAEMONS}"
    site.masters.write(text, "site.ini").rename(site.srv / "v1/site.ini")
    path = str(site.srv / "current/site.ini")
    site.masters.launch(path).wait_started("web")
    assert site.masters.run("status", "--instance", path).returncode == 0
    assert site.summarize() == ("v1", True)
    site.deploy("v1")


def test_previous_release_starts_although_its_migration_refuses_the_schema(site):
    site.interrupt()
    site.add("v1", "exit 3")
    site.start()
    assert site.summarize() == ("v1", True)


@pytest.mark.parametrize("previous", ["v1", "v2"], ids=["pruned", "first"])
def test_link_is_followed_without_a_previous_release(site, previous):
    site.interrupt(previous)
    shutil.rmtree(site.srv / "v1")
    site.start().wait_event("ReleaseFinished", outcome="succeeded")
    assert site.summarize() == ("v2", True)
    site.deploy("v2")
    assert site.summarize() == ("v2", False)


def test_mark_ends_with_any_other_switch(site):
    site.interrupt()
    link = site.srv / "current"
    assert staging.find_mark(str(link))
    os.utime(link, (1, 1), follow_symlinks=False)  # as after ln -sfn v2 current
    assert not staging.find_mark(str(link))


@needs_root
def test_users_mark_does_not_lead_to_a_directory_of_root(site):
    site.interrupt(owner=1234)
    site.start()
    assert site.summarize() == ("v2", True)


@needs_root
def test_mark_of_a_user_who_could_not_switch_the_link_is_ignored(site):
    site.srv.chmod(0o1777)
    site.interrupt(owner=1234)
    assert not staging.find_mark(str(site.srv / "current"))
