"""A unit from a distribution expects directories and services that systemd would provide."""

from __future__ import annotations

import os
import pwd
import re
import socket
import subprocess
from types import SimpleNamespace

import pytest

from lowsuper.cgroup import limits, paths
from lowsuper.convert.command import main
from lowsuper.convert.systemd import packages, services, tmpfiles, unit
from lowsuper.convert.systemd.services import is_syslog_served
from tests.support.pure.config_world import load_text

SERVICE = "[Service]\nExecStart=/bin/sleep 9\n"
RUN = "/run/lowsuper-test"  # never created


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that adds a file to the private directories of a system."""
    monkeypatch.setattr(unit, "_SYSTEM_PATH", (f"{tmp_path}/systemd/system",))
    monkeypatch.setattr(tmpfiles, "SEARCH_PATH", (f"{tmp_path}/etc", f"{tmp_path}/lib"))
    monkeypatch.setattr(packages, "DATABASE", f"{tmp_path}/dpkg")

    def write(name, *lines):
        (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    return write


@pytest.fixture
def convert(install, capfd):
    def run(text=SERVICE, name="systemd/system/web.service"):
        code = main(["--strict", str(install(name, text))])
        text, errors = capfd.readouterr()
        steps = re.findall(r"chmod (\d+) ([^ )]+)(?: && chown (\S+) \2)?", text)
        created = [" ".join(filter(None, (mode, owner, path))) for mode, path, owner in steps]
        return SimpleNamespace(code=code, text=text, errors=errors, created=created)

    return run


def test_first_line_for_a_path_wins(install, convert):
    install("lib/web.conf", f"d {RUN}-hidden")
    install(
        "etc/web.conf",
        f"d {RUN}-a 0755 root root",
        "D! /var/run/lowsuper-test-b ~2770 7 8 10d it's",
        f"d {RUN}-link",
        "d %t/lowsuper-test-c",
        f"r {RUN}-removed",
        f"#d {RUN}-comment",
    )
    install("lib/00.conf", f"x {RUN}-a", f"d {RUN}-a 0700 5 -", f"L {RUN}-link", f"d {RUN}-other")
    result = convert()
    assert result.code == 0
    assert result.created == [f"0700 5 {RUN}-a", f"2770 7:8 {RUN}-b", f"0755 {RUN}-c"]


def test_only_directories_of_the_unit_are_created(install, convert, tmp_path):
    for name in ("web-proxy", "main", "common", "library", "masked"):
        install(f"lib/{name}.conf", f"d {RUN}-{name}")
    install("lib/local.conf", f"d {RUN}-pid")
    install("etc/binary.conf").write_bytes(b"d /run/web\0")
    (tmp_path / "etc/masked.conf").symlink_to(os.devnull)
    text = f"{SERVICE}PIDFile={RUN}-pid/pid"
    assert convert(text).created == [f"0755 {RUN}-pid"]
    assert convert(text, "elsewhere/web.service").created == []

    own = ("/lib/systemd/system/web.service", "/usr/lib/tmpfiles.d/main.conf")
    install("dpkg/info/server:amd64.list", *own, "/usr/lib/tmpfiles.d/masked.conf")
    for name in ("common", "library"):
        install(f"dpkg/info/{name}.list", f"/usr/lib/tmpfiles.d/{name}.conf")
    install(
        "dpkg/status",
        "Package: server\nSource: suite (1)\nDepends: library (>= 1), common:any\n",
        "Package: common\nSource: suite\n",
        "Package: library",
    )
    assert convert().created == [f"0755 {RUN}-common", f"0755 {RUN}-main"]
    install("dpkg/info/server:amd64.list", *own, "/bin/systemd-tmpfiles")
    assert convert().created == [f"0755 {RUN}-common"]


def test_command_creates_only_what_is_missing(install, convert, tmp_path):
    install("lib/web.conf", f"d {RUN} 0770 {os.geteuid()} {os.getegid()}", f"d {RUN}/sub 0710")
    result = convert()
    assert [each.split()[-1] for each in result.created] == [f"{RUN}/sub", RUN]  # handed over last
    [command] = re.findall(r"(?m)^pre_start = \+-(.*)", result.text)
    top = tmp_path / "top"

    def run():
        subprocess.run(["/bin/sh", "-c", command.replace(RUN, str(top))], check=True)
        return [each.stat().st_mode & 0o777 for each in (top, top / "sub")]

    assert run() == [0o770, 0o710]
    top.chmod(0o700)
    (top / "sub").chmod(0o700)
    assert run() == [0o700, 0o700]


def test_directory_that_cannot_be_handed_over_does_not_stay(install, convert, tmp_path):
    install("lib/web.conf", f"d {RUN} 0770 no-such-user", f"d {RUN}/sub 0710")
    [command] = re.findall(r"(?m)^pre_start = \+-(.*)", convert().text)
    top = tmp_path / "top"
    done = subprocess.run(["/bin/sh", "-c", command.replace(RUN, str(top))], check=False)
    assert done.returncode != 0
    assert not top.exists()


@pytest.mark.parametrize(
    ("other", "keys"),
    [
        (f"d {RUN} 0755 7", ""),
        (f"d {RUN} 0775 root 7", ""),
        ("", "RuntimeDirectory=lowsuper-test\nUser=nobody"),
    ],
)
def test_root_creates_nothing_in_the_directory_of_a_user(install, convert, other, keys):
    install("lib/other.conf", other)
    install("lib/web.conf", f"d {RUN}/sub 0750 7 8")
    result = convert(SERVICE + keys)
    assert (result.code, result.created) == (0, [])
    assert f"hook-as-root = mkdirs:{RUN}/sub 0750 7 8" in result.errors


def test_name_in_the_lock_directory_is_taken_first(install, convert):
    install("lib/web.conf", "d /var/lock/lowsuper-test 0700 7")
    assert "mkdir /run/lock/lowsuper-test && " in convert().text


def test_path_is_never_shell_code(install, convert):
    install("lib/web.conf", f"d '{RUN} a;b'")
    result = convert()
    assert not result.created
    assert f'mkdirs:"{RUN} a;b"' in result.errors


@pytest.mark.parametrize(
    "keys",
    [f"WorkingDirectory={RUN}", f"EnvironmentFile=-{RUN}/env", "RuntimeDirectory=lowsuper-test/a"],
)
def test_hook_is_used_where_pre_start_cannot_be(install, convert, keys):
    install("lib/web.conf", f"d {RUN} 0755 7")
    text = convert(SERVICE + keys).text
    assert "pre_start" not in text
    assert re.findall("(?m)^hook-as-root = (\\w+)", text)[0] == "safeexec"


@pytest.mark.parametrize("member", ["web@.service", "worker.service"])
def test_unit_that_only_stands_for_others(install, convert, member):
    text = "[Service]\nType=oneshot\nExecStart=/bin/true\n"
    assert convert(text).code == 0
    install(
        f"systemd/system/{member}", "" if "@" in member else "[Unit]\nPartOf=web.service", SERVICE
    )
    result = convert(text)
    assert result.code == 1
    assert member in result.errors
    assert convert("[Service]\nType=oneshot\nExecStart=/bin/a\nExecStart=/bin/true").code == 0
    for key in ("ExecStartPre", "ExecStartPost", "ExecStop"):
        result = convert(f"{text}{key}=/bin/a")
        assert (result.code, member in result.errors) == (0, True)


def test_inherited_output_is_kept(convert):
    text = convert(f"{SERVICE}StandardOutput=inherit\nStandardError=inherit").text
    assert text == convert().text


def test_forking_daemon_gets_notes(convert):
    text = f"{SERVICE}Type=forking\nPIDFile=/run/a.pid\n"
    result = convert(text)
    assert result.code == 0
    assert not re.search("(?m)^log =", result.text)  # docker logs would lose the output
    assert "ready key" in result.errors
    assert all("note:" in line for line in result.errors.splitlines() if "PIDFile" in line)


@pytest.mark.parametrize(
    ("keys", "is_noted"),
    [
        ("BusName=a.b", True),
        ("[Unit]\nRequires=dbus.socket", True),
        ("[Unit]\nAfter=dbus.service", False),
        ("[Unit]\nRequires=dbus.socket\n[Install]\nAlias=dbus.service", False),
    ],
)
def test_system_bus(convert, keys, is_noted):
    assert bool(re.search("note:.*requires = dbus", convert(SERVICE + keys).errors)) == is_noted


def test_syslog_socket_is_suggested_but_not_set(convert, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(services, "is_syslog_served", is_syslog_served)
    monkeypatch.setattr(services, "SYSLOG_SOCKET", "log")
    line = "syslog-socket = /dev/log"
    result = convert()
    assert result.code == 0
    assert line in result.errors
    assert "journal" in result.errors
    assert f"\n{line}" not in result.text
    assert line not in convert(name="systemd/user/web.service").errors
    assert "log = null" not in result.errors
    assert re.search("note: .*log = null", convert(f"{SERVICE}StandardOutput=null").errors)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("log")
        assert line not in convert().errors
    assert line in convert().errors  # the file remains


@pytest.mark.parametrize(
    ("key", "line"),
    [
        ("Requires=db.service", "requires = db"),
        ("BindsTo=db.socket", "requires = db"),
        ("Wants=db@main.service", "wants = db@main"),
        ("After=network.target db.service", "after = db"),
        ("Before=db.service", "after = web"),
        (r"Wants=srv-a\x2db.mount", "wants = mount:/srv/a-b"),
    ],
)
def test_dependency_gives_its_line(convert, key, line):
    [loss] = convert(f"{SERVICE}[Unit]\n{key}").errors.splitlines()
    assert loss.endswith(f" {line} [web]")


def test_advice_for_a_dependency_can_be_followed(convert):
    result = convert(f"{SERVICE}[Unit]\nRequires=db@a.service")
    [line] = re.findall(r"add (requires = \S+)", result.errors)
    other = convert(name="systemd/system/db@a.service").text.partition("[daemon")
    web, db = load_text(f"{result.text}{line}\n{other[1]}{other[2]}").daemons
    assert db.name in web.requires


def follow_advice(convert, install, units):
    """Convert units, add the lines that the messages give, and return the loaded dependencies."""
    for name, text in units.items():
        install(f"systemd/system/{name}", text)
    sections, added = {}, []
    for name in (each for each in units if each.endswith(".service")):
        result = convert(units[name], f"systemd/system/{name}")
        daemon = name.removesuffix(".service")
        sections[daemon] = "".join(result.text.partition("[daemon:")[1:])
        added += [(daemon, each) for each in re.findall(r"and add (\w+ = \S+)", result.errors)]
        added += re.findall(r"Before = (\w+).*give it (after = \S+)", result.errors)
    for daemon, line in added:
        sections[daemon] += f"{line}\n"
    return {
        f"{each.name} {key} {other}"
        for each in load_text("".join(sections.values())).daemons
        for key in ("requires", "wants", "after")
        for other in getattr(each, key)
    }


def related(keys, other):
    return f"{SERVICE}[Unit]\n" + "".join(f"{key}={other}\n" for key in keys.split())


@pytest.mark.parametrize(
    ("web", "db", "expected"),
    [
        ("Requires After", "BindsTo", {"web requires db", "web after db"}),
        ("Wants After", "Requires", {"web wants db", "web after db"}),
        ("Wants", "Requires Before", {"web wants db", "web after db"}),
        ("Requires", "Wants", {"web requires db"}),
        ("Requires", "Wants Before", {"web requires db", "web after db"}),
        ("Requires", "BindsTo", {"web requires db"}),
        ("BindsTo", "Wants", {"web requires db"}),
        ("Requires", "Requires", set()),
        ("Wants", "Wants", set()),
        ("After", "After", set()),
        ("Before", "Before", set()),
        ("Wants Before", "", {"db after web"}),
        ("Wants", "PartOf", {"web wants db"}),
    ],
)
def test_only_one_of_two_units_waits(convert, install, web, db, expected):
    units = {"web.service": related(web, "db.service"), "db.service": related(db, "web.service")}
    assert follow_advice(convert, install, units) == expected


@pytest.mark.parametrize("nfs", ["After", "Before"])
def test_order_through_a_third_unit_outranks_a_dependency(convert, install, nfs):
    """As between rpc-statd, nfs-server and rpc-statd-notify in Debian."""
    before = "Before=nfs.service\n" if nfs == "Before" else ""
    units = {
        "statd.service": related("Wants", "notify.service") + before,
        "nfs.service": SERVICE if before else related("After", "statd.service"),
        "notify.service": related("After", "nfs.service"),
    }
    assert follow_advice(convert, install, units) == {"nfs after statd", "notify after nfs"}


def test_dependency_stays_if_a_third_unit_precedes_both(convert, install):
    units = {
        "web.service": related("Requires", "db.service"),
        "db.service": related("After", "disk.service"),
        "disk.service": SERVICE,
    }
    assert follow_advice(convert, install, units) == {"web requires db", "db after disk"}


def test_alias_stands_for_its_unit(convert, install):
    install("systemd/system/db.service").with_name("sql.service").symlink_to("db.service")
    units = {
        "web.service": related("Requires", "sql.service"),
        "db.service": related("Wants", "web.service"),
    }
    assert follow_advice(convert, install, units) == {"web requires db"}


def test_instances_of_templates_name_each_other(convert, install):
    install("systemd/system/db@.service", related("Requires After", "web@%i.service"))
    errors = convert(related("Wants", "db@%i.service"), "systemd/system/web@a.service").errors
    assert "db@a.service" in errors
    assert "wants =" not in errors


ON_DEMAND = {"db.socket": "[Socket]\nListenStream=/run/db"}


@pytest.mark.parametrize(
    ("web", "db", "trigger", "expected"),
    [
        (related("Requires After", "db.socket"), "Requires=db.socket", ON_DEMAND, set()),
        (related("After", "db.service"), "Requires=db.socket", ON_DEMAND, set()),
        (SERVICE, "Requires=db.socket\nBefore=web.service", ON_DEMAND, set()),
        (
            related("Requires After", "db.socket"),
            "Requires=db.socket web.service",
            ON_DEMAND,
            {"db requires web"},
        ),
        (
            related("Wants After", "db.service"),
            "Wants=db.timer",
            {"db.timer": "[Timer]\nOnCalendar=daily"},
            set(),
        ),
        (
            related("Wants After", "db.service"),
            "",
            {"db.timer": "[Timer]\nOnCalendar=daily"},  # disabled, so the job is manual
            {"web after db"},
        ),
    ],
    ids=["socket", "service", "before", "reverse", "scheduled", "manual"],
)
def test_advice_names_no_daemon_that_starts_later(convert, install, web, db, trigger, expected):
    units = {"web.service": web, "db.service": f"{SERVICE}[Unit]\n{db}", **trigger}
    assert follow_advice(convert, install, units) == expected


def test_enabled_service_with_a_socket_can_be_required(convert, install):
    install("systemd/system/multi-user.target.wants/db.service")
    db = f"{SERVICE}[Unit]\nRequires=db.socket"
    units = {"web.service": related("Requires", "db.service"), "db.service": db, **ON_DEMAND}
    assert follow_advice(convert, install, units) == {"web requires db"}


def test_required_unit_adds_neither_its_daemon_nor_its_losses(convert, install):
    text = related("Requires", "db.service")
    alone = convert(text)
    install("systemd/system/db.service", f"{SERVICE}PrivateUsers=yes")
    assert convert(text) == alone


def test_invalid_unit_keeps_the_advice_for_it(convert, install):
    install("systemd/system/db.service", "[Service]", "Type=nonsense")
    assert "requires = db" in convert(related("Requires", "db.service")).errors


def test_bus_must_not_wait_for_systemd(convert):
    result = convert(name="systemd/system/dbus.service")
    assert result.code == 0
    assert "--systemd-activation" in result.errors
    assert "--systemd-activation" not in convert(f"{SERVICE}BusName=a.b").errors


def test_datagram_socket_gets_a_remedy_but_no_capability(convert, install):
    install("systemd/system/web.socket", "[Socket]", "ListenDatagram=162")
    result = convert(f"{SERVICE}User=nobody\n[Unit]\nRequires=web.socket")
    assert "caps = net_bind_service" in result.errors
    assert not re.search("(?m)^caps", result.text)


@pytest.mark.parametrize(
    ("keys", "is_noted"),
    [("PIDFile=a.pid", True), ("PIDFile=a.pid\nRestart=always", False), ("PIDFile=/a.pid", False)],
)
def test_stale_pidfile_is_noted_but_not_removed_first(convert, keys, is_noted):
    result = convert(f"{SERVICE}Type=forking\n{keys}")
    assert (result.code, "tmpfs" in result.errors) == (0, is_noted)
    assert "pre_start" not in result.text


def test_number_of_a_user_is_noted(convert):
    number = pwd.getpwnam("nobody").pw_uid
    result = convert(f"{SERVICE}User={number}")
    assert result.code == 0
    assert "\nuid = nobody\n" in result.text  # a number would lose the supplementary groups
    assert re.search(f"note: .*{number}", result.errors)
    assert not convert(f"{SERVICE}User=nobody").errors


@pytest.mark.parametrize("command", ["", "ExecStartPre=/bin/true"])
def test_limit_without_cgroups(convert, monkeypatch, command):
    monkeypatch.setattr(limits, "explain_absent", lambda _: "unavailable")
    monkeypatch.setattr(paths, "find_mount", lambda: None)
    result = convert(f"{SERVICE}MemoryMax=2G\n{command}")
    assert result.code == 1
    assert re.search("cgroup_memory_max.*remove", result.errors)


def test_losses_name_the_keys_to_remove(install, convert):
    assert re.search("remove.*no journal", convert(f"{SERVICE}StandardOutput=journal").errors)
    addresses = ("ListenStream=0.0.0.0:111", "ListenStream=[::]:111")
    install("systemd/system/web.socket", "[Socket]", "BindIPv6Only=ipv6-only", *addresses)
    assert re.search("remove.*listen", convert(f"{SERVICE}[Unit]\nRequires=web.socket").errors)
