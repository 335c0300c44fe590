"""What the keys of a file imply. A subsystem that is not loaded would ignore its key silently."""

from __future__ import annotations

import pytest

from lowsuper.core import reexec
from lowsuper.core.reload.succession import addresses_conflict, find_displacing
from lowsuper.core.spec import model
from lowsuper.core.spec.container import build_hosts
from lowsuper.core.spec.crontab import has_fixed_time
from lowsuper.core.spec.hook import mount_source_use
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.paths import jail_root_use
from lowsuper.core.spec.protection import hides
from lowsuper.core.spec.publish import PublishedPort, list_port_options
from lowsuper.probes.log_writers import LogWriters
from tests.support.pure.config_world import load_text

LEGION = "legion = l 127.0.0.1:9191 5 aes-128-cbc:0123456789abcdef0123456789abcdef"


def load(keys, options=""):
    """Return a configuration with one daemon. Semicolons separate the lines."""
    text = f"[lowsuper]; {options}; [daemon:d]; command = d; {keys}"
    return model.apply_defaults(load_text(text.replace("; ", "\n")))


def daemon(keys, options=""):
    return load(keys, options).daemons[0]


@pytest.mark.parametrize(
    ("keys", "has_notify_socket", "is_monitored"),
    [
        ("", False, False),
        ("ready = notify", True, True),
        ("watchdog = 5", True, True),
        ("notify_access = all", True, True),
        ("ready = tcp:80", False, True),
        ("health = tcp:80", False, True),
    ],
)
def test_notifications_and_probes(keys, has_notify_socket, is_monitored):
    spec = daemon(keys)
    assert model.uses_notify(spec) == model.can_name_successor(spec) == has_notify_socket
    assert model.needs_monitoring(spec) == is_monitored
    assert model.can_name_successor(daemon(f"{keys}; pidfile = /d.pid"))


def test_each_lifecycle_command_is_enough_to_load_their_runner():
    for key in ("pre_start", "post_stop", "stop_command", "reload_command", "on_failure"):
        assert model.has_lifecycle_commands(load(f"{key} = true"))
    assert model.has_lifecycle_commands(load("", "on-failure = true"))
    assert not model.has_lifecycle_commands(load(""))


@pytest.mark.parametrize(
    ("keys", "hidden"),
    [
        ("private_tmp = true", ["/tmp/x", "/srv/../var/./tmp"]),
        ("private_devices = true", ["/dev/sda"]),
        ("protect_home = true", ["/home/x"]),
        ("protect_home = read-only", []),
        ("protect_system = strict", []),
    ],
)
def test_protection_needs_private_mounts_and_hides_its_paths(keys, hidden):
    paths = "/tmp/x", "/srv/../var/./tmp", "/tmp/../srv", "/dev/sda", "/dev/shm/x", "/home/x"
    assert [path for path in paths if hides(daemon(keys), path)] == hidden
    assert model.has_private_mounts(daemon(keys))


@pytest.mark.parametrize(
    ("keys", "is_processed"),
    [
        ("", False),
        ("log = /d.log; log_stderr = /e.log", False),
        ("log_timestamps = true", True),
        ("log = syslog", True),
        ("log_stderr = syslog", True),
    ],
)
def test_timestamps_and_syslog_need_a_process_that_reads_the_output(keys, is_processed):
    assert model.has_processed_output(daemon(keys)) == is_processed


@pytest.mark.parametrize(
    ("keys", "is_captured"),
    [
        ("", True),
        ("log = ring", True),
        ("log = /d.log", True),
        ("log = /d.log; log_direct = true", False),
        ("log = /d.log; pidfile = /d.pid", False),
    ],
)
def test_log_probe_gets_only_the_lines_of_its_run_where_a_relay_is_possible(keys, is_captured):
    spec = daemon(f"ready = log:up; {keys}")
    writers = LogWriters(lambda: model.MasterSpec("a", daemons=(spec,)))
    assert writers.needs_capture(spec) == is_captured


def test_cap_is_a_default_for_daemons_only_with_master_as_root():
    assert daemon("", "cap = kill").caps is None
    assert daemon("", "cap = kill; master-as-root = true; uid = app").caps == (5,)


@pytest.mark.parametrize(("namespaces", "survives"), [("fs", True), ("fs,pid", False)])
def test_smart_daemon_ends_with_the_pid_namespace_of_a_jail(namespaces, survives):
    assert model.outlives_master(daemon("pidfile = /d.pid", f"unshare = {namespaces}")) == survives


@pytest.mark.parametrize(
    ("mount", "use"),
    [
        ("ext4 /dev/sda1 /mnt", "modify"),
        ("none data /mnt bind", "modify"),
        ("none /data /mnt bind,readonly", "read"),
        ("none /data /mnt move", "replace"),
        ("none /data /mnt bind,remount", None),
        ("nfs server:/export /mnt", None),
        ("tmpfs none /mnt", None),
    ],
)
def test_source_of_a_mount_is_checked_only_if_it_is_a_path(mount, use):
    (hook,) = load("", f"hook-as-root = mount:{mount}").hooks
    assert mount_source_use(hook.action) == use


@pytest.mark.parametrize(
    ("keys", "options", "has_cgroups", "is_refused"),
    [
        ("legion = l; pidfile = /d.pid", "", True, False),
        ("legion = l; pidfile = /d.pid", "", False, True),
        ("legion = l; pidfile = /d.pid; ns_pid = true", "", True, True),
        ("legion = l; pidfile = /d.pid", "kill-domain = shim", True, True),
        ("legion = l", "", False, False),
        ("pidfile = /d.pid", "", False, False),
    ],
)
def test_reexec_needs_a_cgroup_for_a_smart_legion_daemon(keys, options, has_cgroups, is_refused):
    spec = load(keys, f"{LEGION}; {options}")
    assert bool(reexec.refusal_reason(spec, has_cgroups=has_cgroups)) == is_refused


def test_only_manual_services_are_resumed_and_only_directories_on_the_host_are_indexed():
    others = "[daemon:a]; cmd = a; type = oneshot; start = manual; [daemon:b]; cmd = b; root = /r"
    index = index_of(load(f"start = manual; chdir = /srv/app/; {others}; chdir = /app"))
    assert index.manual_services == ("d",)
    assert index.by_directory_name == {"app": [index.by_name["d"]]}


@pytest.mark.parametrize(
    ("one", "other", "is_conflict"),
    [
        ("127.0.0.1:80", "0.0.0.0:80", True),
        ("127.0.0.1:80", "[::]:80", True),
        ("0.0.0.0:80", ":80", True),
        (":80", ":80", False),
        (":80", ":81", False),
        ("127.0.0.1:80", "127.0.0.2:80", False),
        ("127.0.0.1:80", "[::1]:80", False),
        ("/a.sock", "/b.sock", False),
    ],
)
def test_new_socket_displaces_an_old_one_that_covers_its_address(one, other, is_conflict):
    before, after = load(f"listen = {one}"), load(f"listen = {other}")
    endpoints = (each.daemons[0].listen[0].endpoint for each in (before, after))
    assert addresses_conflict(*endpoints) == bool(find_displacing(before, after)) == is_conflict


@pytest.mark.parametrize(
    "keys", ["env_default = A=1", "env_expand = A=1", "envfile_syntax = honcho"]
)
def test_templates_and_foreign_files_need_more_than_a_plain_environment(keys):
    assert model.has_plain_environment(daemon("envfile = /env"))
    assert not model.has_plain_environment(daemon(f"envfile = /env; {keys}"))


def test_daemon_leaves_the_network_of_the_host_in_any_of_three_ways():
    others = {"netns": "/n"}, {"network": "n"}, {"namespaces": ("net",)}
    assert not any(model.uses_host_network(daemon("").replace(**each)) for each in others)


def test_image_features_are_needed_for_each_of_their_keys():
    volume = daemon("mounts = /a:/b").mounts[0].replace(is_volume=True)
    for fields in ({"hosts": ("10.0.0.1 db",)}, {"mounts": (volume,)}):
        assert model.has_image_keys(daemon("").replace(**fields))
    for fields in ({"standard_mounts": True}, {"network": "n"}):
        assert model.has_private_mounts(daemon("").replace(**fields))
    jail = load("", "unshare = net").jail
    specs = [load("").replace(jail=jail.replace(image=each)) for each in (None, "a")]
    assert [model.uses_images(each) for each in specs] == [False, True]


def test_root_of_a_user_namespace_is_checked_as_owned_unless_it_is_an_image():
    plain, mapped = load("", "unshare = net").jail, load("", "unshare = net").jail.replace(users=1)
    uses = map(jail_root_use, (plain, mapped, mapped.replace(image="a")))
    assert list(uses) == ["read", "own", "read"]


def test_container_resolves_the_name_of_the_host_once():
    assert [build_hosts((), text, "box").count("box") for text in ("", "10.0.0.1 box")] == [1, 1]


def test_published_port_conflicts_only_within_its_family():
    ports = [PublishedPort(address, 80, 80) for address in ("127.0.0.2", "::1", "0.0.0.0")]
    assert [each.overlaps("::") for each in ports] == [False, True, False]
    assert list_port_options(ports[:1])[-2:] == ["--udp-ports", "none"]


def test_only_a_job_with_a_fixed_hour_and_minute_follows_a_clock_change():
    assert [has_fixed_time(f"{x} * * *") for x in ("0 4", "* 4", "0 */2")] == [True, False, False]
