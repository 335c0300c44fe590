"""Every volume that 2.0.0 has stored is found, or else its daemon is refused."""

from __future__ import annotations

import json
import re
import tarfile

import pytest

from tests.support.hosts.image_host import CACHE, IMAGE, LAYOUTS, Host, in_both_layouts
from tests.support.masters import needs_root
from tests.support.releases import RELEASES, find_place, find_source, install_release

pytestmark = [needs_root, pytest.mark.slow]

DAEMON = LAYOUTS["daemon"]
ONESHOT = f"{DAEMON}type = oneshot\n"
COUNT = "echo >>/data/runs; wc -l </data/runs >/out/result"


@pytest.fixture
def host(tmp_path, tmp_path_factory):
    """A host whose $old is the command of 2.0.0."""
    source = find_source(RELEASES["2.0.0"], find_place(tmp_path_factory.getbasetemp()))
    release = install_release(source, tmp_path / "old")
    with Host(tmp_path) as shell:
        shell.output(f"old={release.program}")
        yield shell


def link(target):
    return {"type": tarfile.SYMTYPE, "linkname": target}


def count(host, command):
    """Run a master until its oneshots are done, and return the number of runs in the volume."""
    host.output(f"rm -f /run/out/result; {command} --exit-when-done >>log 2>&1")
    return int(host.output("cat /run/out/result"))


def test_each_way_to_name_a_configuration(host):
    host.build_cached(Cmd=["sh", "-c", COUNT], Volumes={"/data": {}})
    image = f"oci-archive:{host.directory}/app.tar"
    keys = f"name=app,type=oneshot,image={image},mounts=/run/out:/out"
    daemon = f"attach-daemon2 = {keys}\n"
    files = {
        "1/plain.ini": daemon,
        "1/linked.ini": daemon,
        "1/named.ini": f"instance = shop\n{daemon}",
        "1/includes.ini": "ini = %dplain.ini\n",
        "1/section.ini": f"master = true\nini = %p:base\n[base]\n{daemon}",
        "1/slash.ini": f"image-dir = {CACHE}/\n{daemon}",
    }
    host.output("mkdir 1; ln -s 1 current")
    for name, text in files.items():
        (host.directory / name).write_text(f"[uwsgi]\nkill-domain = shim\n{text}")
    linked = [f"current/{name}.ini" for name in ("linked", "named", "includes", "section")]
    for arguments in ("1/plain.ini", "1/slash.ini", f"--attach-daemon2 {keys}", *linked):
        assert count(host, f"$old {arguments}") == 1, arguments
        assert count(host, f"lowsuper {arguments}") == 2, arguments
    host.output("cp -r 1 2; ln -sfn 2 current")
    for arguments in linked:
        assert count(host, f"lowsuper {arguments}") == 3, arguments


@in_both_layouts
@pytest.mark.parametrize(
    ("files", "volumes"),
    [
        ({"/state": {}, "/data": link("state")}, ["/data"]),
        ({"/data": {}, "/app": {}, "/app/data": link("/data")}, ["/data", "/app/data"]),
        ({"/state": {}, "/state/db": {}, "/data": link("state/db")}, ["/data", "/state"]),
    ],
    ids=["link", "two-names", "link-into-another"],
)
def test_volume_that_is_a_link(host, layout, files, volumes):
    host.build_cached(files=files, Cmd=["sh", "-c", COUNT], Volumes={x: {} for x in volumes})
    host.write(f"{layout}type = oneshot")
    assert count(host, "$old app.ini") == 1
    assert count(host, "lowsuper app.ini") == 2


def test_oneshot_that_repeats_the_entrypoint(host):
    host.build_cached(files={"/count": COUNT}, Entrypoint=["sh", "/count"], Volumes={"/data": {}})
    host.write(f"{ONESHOT}entrypoint = sh /count")
    assert count(host, "$old app.ini") == 1
    assert count(host, "lowsuper app.ini") == 2


@pytest.mark.parametrize("target", ["/var/app", "/var/app/db"], ids=["whole", "part"])
def test_data_that_has_hidden_a_mount_must_be_moved(host, target):
    files = {"/var": {}, "/var/app": {}, "/var/app/db": {}, "/data": link(target)}
    host.build_cached(files=files, Cmd=["sh", "-c", COUNT], Volumes={"/var/app": {}})
    host.output("mkdir /run/data")
    host.write(f"{ONESHOT}mounts = /run/data:/data")
    assert count(host, "$old app.ini") == 1
    status, text = host.run("lowsuper check app.ini")
    assert status, text
    path = re.search(r"error:.* is in (\S+),", text)[1]
    assert host.run("lowsuper app.ini --exit-when-done")[0]
    host.output(f"test ! -e /run/data/runs && mv {path}/* /run/data && lowsuper check app.ini")
    assert count(host, "lowsuper app.ini") == 2


def test_live_upgrade_restarts_nothing_and_locks_the_volume(host):
    def find_pid():
        return json.loads(host.output("lowsuper status --json"))["daemons"][0]["pid"]

    host.build_cached(Cmd=["sh", "-c", f"{COUNT}; exec sleep 1000"], Volumes={"/data": {}})
    arguments = f"--attach-daemon2 name=app,image={IMAGE},mounts=/run/out:/out"
    host.output(f"ln -s $old program; ./program {arguments} >>log 2>&1 & master=$!")
    host.wait("cat /run/out/result", "1")
    before = find_pid()
    host.output("ln -sf $(command -v lowsuper) program; lowsuper reexec && lowsuper apply")
    assert find_pid() == before
    assert "already in use" in host.run(f"timeout 20 lowsuper {arguments}")[1]
    host.output("lowsuper restart app")
    host.wait("cat /run/out/result", "2")
    host.stop()


def test_oneshot_gets_its_volume_after_a_live_upgrade_without_running_again(host):
    def find_pid():
        return json.loads(host.output("lowsuper status web --json"))["daemons"][0]["pid"]

    host.build_cached(Entrypoint=["sh", "-c", COUNT], Volumes={"/data": {}})
    web = "[daemon:web]\ncommand = sleep 1000\nrequires = app\nstop_first = true"
    host.write(f"{ONESHOT}command = migrate\n{web}")
    host.output("ln -s $old program; ./program app.ini >>log 2>&1 & master=$!")
    host.wait("grep 'web: started' log")
    before = find_pid()
    host.output("rm /run/out/result; ln -sf $(command -v lowsuper) program")
    host.output("lowsuper reexec && lowsuper apply && test ! -e /run/out/result")
    assert find_pid() == before
    host.output("lowsuper restart app && lowsuper restart app")
    assert host.output("cat /run/out/result").strip() == "2"
    host.stop()
