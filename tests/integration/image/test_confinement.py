"""A container is isolated from the host, and gets the same defaults in both modes."""

from __future__ import annotations

import tarfile

import pytest

from tests.support.hosts.image_host import IMAGE, LAYOUTS, Host, in_both_layouts
from tests.support.masters import needs_root

pytestmark = needs_root


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        yield shell


@pytest.mark.parametrize(
    "layout",
    [
        *LAYOUTS.values(),
        f"{LAYOUTS['jail']}ns_pid = true\nnamespaces = mount",
        f"namespace-user = true\n{LAYOUTS['jail']}ns_pid = true\nnamespaces = mount",
    ],
    ids=[*LAYOUTS, "own-proc", "user-namespace"],
)
def test_host_information_is_masked(host, layout):
    script = "cat /proc/interrupts /proc/keys; ls /sys/firmware; mkdir /sys/firmware/x || echo end"
    host.build_cached(Cmd=["sh", "-c", f"({script}) 2>/dev/null >/out/result"])
    assert host.run_once(layout) == "end"


@in_both_layouts
@pytest.mark.parametrize("path", ["/proc", "/sys"])
def test_image_with_a_linked_kernel_directory_is_refused(host, layout, path):
    host.build_cached(
        files={"/x": {}, path: {"type": tarfile.SYMTYPE, "linkname": "/x"}}, Cmd=["id"]
    )
    host.write(layout + "control = true")
    assert path in host.output("lowsuper app.ini", 78)


def test_jail_with_a_linked_proc_is_refused(host):
    host.output("mkdir -p root/x; ln -s /x root/proc")
    options = f"namespace = {host.directory}/root\nnamespace-standard-mounts = true"
    host.write(f"{options}\nattach-control-daemon = /missing")
    assert "mount /proc" in host.output("lowsuper app.ini", 125)
    assert "mount /proc" in host.output("lowsuper check app.ini", 78)


def test_nested_keep_mounts_are_attached_parents_first(host):
    host.build_cached(
        Cmd=["sh", "-c", "(cat /srv/data/name; touch /srv/data/new || echo ro) >/out/result"]
    )
    host.output("mkdir -p /run/app/data /run/data; echo data >/run/data/name")
    mounts = "namespace-keep-mount = /run/data:/srv/data:ro\nnamespace-keep-mount = /run/app:/srv\n"
    assert host.run_once(mounts + LAYOUTS["jail"]) == "data ro"


@in_both_layouts
def test_container_resolves_its_name_and_has_tmp(host, layout):
    script = "grep -w web1 /etc/hosts >/run/a; cat /run/a >/tmp/b; cat /tmp/b >/out/result"
    host.build_cached(Cmd=["sh", "-c", script])
    assert host.run_once(layout + "hostname = web1") == "127.0.1.1 web1"


def test_user_outside_the_id_range_is_reported(host):
    host.build(Cmd=["id"], User="100001")
    host.write(f"namespace-image = {IMAGE}\nnamespace-user = true")
    assert "100001" in host.output("lowsuper app.ini", 78)


@pytest.mark.parametrize("user", ["root", "app"])
def test_output_of_pid_1_is_the_log(host, user):
    host.build_cached(
        Cmd=["sh", "-c", "echo one >>/proc/1/fd/1; echo two >>/proc/1/fd/2"], User=user
    )
    host.write(LAYOUTS["daemon"] + "log = /run/out/log\nlog_stderr = /run/out/err\ncontrol = true")
    host.output("lowsuper app.ini")
    host.wait("cat /run/out/log /run/out/err", "one two")


def test_pid_1_gives_a_tracer_nothing(host):
    script = """exec >/out/result
        test /proc/1/root -ef / && echo same-root
        grep -E 'CapPrm|NoNewPrivs|Seccomp:' /proc/1/status
        test -e /proc/1/exe && ! touch /proc/1/exe && echo read-only"""
    host.build_cached(Cmd=["sh", "-c", script])
    result = host.run_once(LAYOUTS["daemon"] + "caps = sys_ptrace,dac_override,fowner")
    assert result == f"same-root CapPrm: {0:016} NoNewPrivs: 1 Seccomp: 2 read-only"


def test_orphans_are_reaped_and_get_the_stop_signal(host):
    script = """(sleep 0 & echo $! >/orphan)
        while test -e /proc/$(cat /orphan); do sleep 0.01; done
        (sleep 1000 & trap 'echo stopped >/out/result; exit' TERM; touch /up; wait) &
        until test -e /up; do sleep 0.01; done"""
    host.build_cached(Cmd=["sh", "-c", script])
    assert host.run_once(LAYOUTS["daemon"]) == "stopped"
