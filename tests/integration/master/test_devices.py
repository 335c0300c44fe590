"""Dependencies on mounts and links, for a master that is not the init system."""

from __future__ import annotations

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.masters import DEADLINE, RUNTIME, Master, needs_root
from tests.support.pure.schema import validate

pytestmark = needs_root

NAMESPACES = ("unshare", "--mount", "--net")


def daemon(name, *keys):
    return "\n".join((f"[daemon:{name}]", "command = sleep 1000", *keys, ""))


class Host:
    """A master in private mount and network namespaces."""

    def __init__(self, masters, text):
        self._directory = masters.directory
        self.disk = masters.directory / "disk"
        self.disk.mkdir()
        self.master = masters.start(text, prefix=NAMESPACES)

    def shell(self, script):
        enter = ("nsenter", f"--target={self.master.pid}", "--mount", "--net")
        subprocess.run((*enter, "sh", "-ec", script), check=True, timeout=DEADLINE)

    def ctl(self, *arguments, status=0):
        result = subprocess.run(
            (*Master.program, *arguments),
            env={**os.environ, RUNTIME: f"{self._directory}/.run"},
            cwd=self._directory,
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE,
            check=False,
        )
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def status(self, field="state"):
        response = json.loads(self.ctl("status", "--json"))
        validate(response, "status")
        return {x["name"]: x.get(field) for x in response["daemons"] + response.get("devices", [])}


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["reload", "apply", "reexec"])
def test_daemons_follow_a_mount(masters, operation):
    text = daemon("db", "requires = mount:{T}//disk/") + daemon("web", "requires = db")
    host = Host(masters, text + daemon("ssh", "wants = mount:{T}/disk"))
    name = f"mount:{host.disk}"
    absent = {"db": "waiting", "web": "waiting", "ssh": "running", name: "missing"}
    host.ctl(operation)
    host.ctl("wait", "ssh")
    assert host.status() == absent
    assert name in host.ctl("start", "web", status=1)
    host.shell(f"mount -t tmpfs none {host.disk}")
    host.ctl("wait", "web")
    before = host.status("pid")
    host.ctl(operation)
    host.ctl("wait", "web", "ssh")
    assert operation == "reload" or host.status("pid") == before
    host.shell(f"umount {host.disk}")
    host.ctl("wait", "--stopped", "db", "web")
    assert host.status() == absent
    host.ctl("stop", "web")
    host.shell(f"mount -t tmpfs none {host.disk}")
    host.ctl("wait", "db")
    assert host.status()["web"] == "stopped"
    assert host.master.stop() == 0


def test_link_requirement_added_by_apply(masters):
    host = Host(masters, daemon("ssh"))
    masters.write(daemon("ssh") + daemon("web", "requires = link:wire0"))
    assert "link:wire0" in host.ctl("check", "test.ini")
    host.ctl("apply", "--no-block")
    assert "link:wire0" in json.loads(host.ctl("why", "web", "--json"))["decision"]
    host.ctl("reload")
    host.shell("ip link add wire0 type veth peer far")
    assert host.status()["web"] == "waiting"
    host.shell("ip link set wire0 up; ip link set far up")
    host.ctl("wait", "web")
    before = host.status("pid")
    host.shell("ip link set far down")
    assert host.status("pid") == before
    host.ctl("reload")
    host.ctl("wait", "web")
    host.shell("ip link delete wire0")
    host.ctl("wait", "--stopped", "web")
    assert host.master.stop() == 0


@pytest.mark.parametrize("option", ["uid = nobody", "unshare = pid,fs"])
def test_confined_master_waits_for_a_link_before_it_is_done(masters, option):
    job = "[daemon:job]\ntype = oneshot\ncommand = echo finished\nrequires = link:lo mount:/\n"
    host = Host(masters, f"[lowsuper]\nexit-when-done = true\n{option}\n{job}")
    assert host.status()["job"] == "waiting"
    host.shell("ip link set lo up")
    host.master.wait_output("finished")
    assert host.master.wait() == 0


def test_daemon_named_like_a_device_takes_precedence(masters):
    host = Host(masters, daemon("link:a") + daemon("b", "requires = link:a"))
    assert host.status() == {"link:a": "running", "b": "running"}
    assert json.loads(host.ctl("why", "link:a", "--json"))["name"] == "link:a"
    assert host.master.stop() == 0


@pytest.mark.parametrize("name", ["mount:data", "mount:/a/../b", "link:", "link:" + "x" * 16])
def test_invalid_device_is_a_configuration_error(masters, name):
    master = masters.begin(daemon("a", f"requires = {name}"))
    master.wait_line("test.ini:3: error")
    assert master.wait() == 78


@pytest.mark.slow
def test_status_and_why_accept_device_names(masters):
    host = Host(masters, daemon("app", "wants = mount:/ mount:{T}/disk link:eth9"))
    disk = f"mount:{host.disk}"

    def listed(*arguments, status=0):
        response = json.loads(host.ctl("status", "--json", *arguments, status=status))
        validate(response, "status")
        return [each["name"] for each in response["daemons"] + response["devices"]]

    assert listed("app", "mount:/") == ["app", "mount:/"]
    assert listed("link:*", f"{disk}/", status=3) == [disk, "link:eth9"]
    assert host.ctl("status", "link:eth9", status=3).startswith("link:eth9: missing")
    assert "mount:/: mounted" in host.ctl("why", "mount:/")
    assert disk in host.ctl("status", "link:other", status=4)
    assert disk in host.ctl("why", "mount:/other", status=5)


@pytest.mark.slow
def test_wait_accepts_device_names(masters):
    host = Host(masters, daemon("app", "wants = mount:/ mount:{T}/disk"))
    disk = f"mount:{host.disk}"
    host.ctl("wait", "mount:/")
    host.ctl("wait", "--stable=0.1", "app", "mount:/")
    for options in ((), ("--stable=0.1",)):
        assert disk in host.ctl("wait", "--timeout=0.5", *options, "app", disk, status=124)
    host.ctl("wait", "mount:/other", status=5)
    host.ctl("wait", "--stopped", disk, status=2)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(host.ctl, "wait", "--stable=0.1", disk)
        host.shell(f"mount -t tmpfs none {host.disk}")
        waiting.result()
