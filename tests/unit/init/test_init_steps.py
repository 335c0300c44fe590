"""The steps of `lowsuper boot`, their order, and the [machine] section."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lowsuper.config.instance import machine
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec import model
from lowsuper.core.spec.fstab import parse_entries
from lowsuper.core.spec.hook import MakeDirectories, Mount, WriteFile
from lowsuper.core.spec.machine import LEASE_SCRIPT, MachineSpec
from lowsuper.core.spec.values import Command, NetworkLink, ProbeSpec
from lowsuper.init import steps as boot
from lowsuper.init.clock import save_seed
from lowsuper.init.steps import (
    FILE_SYSTEMS,
    REMOUNT,
    FailStep,
    KernelOptions,
    LoadSeed,
    MountedFileSystem,
    RunCommand,
    SetClock,
    SystemState,
    parse_command_line,
    parse_progress,
    plan_base_system,
    plan_machine,
    plan_network,
    sysctl_name,
)
from tests.support.pure.config_world import FakeEnvironment

TARGETS = [mount.target for mount, _ in FILE_SYSTEMS]


def read(text):
    """Return the settings parsed from a configuration file."""
    return FakeEnvironment({"/etc/init.ini": text}).load("/etc/init.ini")


def fail(text):
    """Return the (line, key, reason) of everything that is wrong with a configuration."""
    with pytest.raises(ConfigError) as caught:
        read(text)
    return [
        (each.origin.line, each.origin.key, f"{each.reason}; {each.advice}")
        for each in caught.value.problems
    ]


def test_kernel_command_line_selects_configuration_and_options():
    line = "root=/dev/vda ro lowsuper.config=/a.ini quiet lowsuper.debug lowsuper.config=/b.ini\n"
    assert parse_command_line(line) == KernelOptions("/b.ini", is_single=False, is_debug=True)
    assert parse_command_line("lowsuper.single=0 xlowsuper.debug") == KernelOptions()
    assert parse_command_line("lowsuper.single").is_single


@given(st.sets(st.sampled_from(TARGETS)))
def test_foundation_mounts_missing_file_systems_parents_first(there):
    facts = SystemState(tuple(MountedFileSystem(target, "tmpfs") for target in there))
    deeds = [step.action for step in plan_base_system(facts)]
    mounted = [action.target for action in deeds if isinstance(action, Mount)]
    assert {*mounted} == {*TARGETS} - there
    for place, target in enumerate(mounted):
        assert not any(
            later != target and target.startswith(f"{later}/") for later in mounted[place:]
        )


COMMON = tuple(
    MountedFileSystem(mount.target, mount.fstype, mount.source) for mount, _ in FILE_SYSTEMS
)
ROOT = MountedFileSystem("/", "ext4", "/dev/root", "254:1", is_writable=False)
DATA = MountedFileSystem("/data", "ext4", "/dev/vda2", "254:2")


def go_on(wanted, lines, *mounts):
    """Return the boot actions that remain according to the boot record."""
    record = "".join(f"{line}\n" for line in lines)
    facts = SystemState((*COMMON, *mounts), parse_progress(record))
    return [step.action for step in plan_machine(wanted, facts)]


def keys(wanted, *mounts):
    """Return the keys of all steps of a machine."""
    return [step.key for step in plan_machine(wanted, SystemState((*COMMON, *mounts)))]


def test_booted_machine_is_not_set_up_again():
    wanted = MachineSpec("box", sysctl=(WriteFile("/proc/sys/a", "1\n"),))
    over = parse_progress("over \n")
    assert plan_base_system(SystemState(COMMON, progress=over)) == ()
    assert go_on(wanted, ["over "]) == []
    assert go_on(wanted, []) != []


def test_boot_resumes_after_a_master_crash_and_retries_failed_steps_after_a_shell():
    good, bad, late = (WriteFile(f"/proc/sys/{name}", "1\n") for name in "abc")
    wanted = MachineSpec("box", sysctl=(good, bad, late))
    name, first, second, *_ = keys(wanted)
    said = [f"done {name}", f"done {first}", f"failed {second}"]
    assert go_on(wanted, said) == [late, SetClock(reads_rtc=True, timestamp_file=None)]
    assert go_on(wanted, [*said, "over "]) == []
    assert go_on(wanted, [*said, "over ", "again "])[:2] == [bad, late]
    other = WriteFile("/proc/sys/a", "2\n")
    assert go_on(wanted.replace(sysctl=(other,)), [*said, "over ", "again "])[0] == other


def test_mounts_are_not_stacked_when_a_boot_resumes():
    wanted = MachineSpec(mounts=(Mount("ext4", "/dev/vda2", "/data"),))
    (mount,) = wanted.mounts
    done = [f"done {key}" for key in keys(wanted)]
    again = [*done, "over ", "again "]
    assert go_on(wanted, again, DATA) == []
    assert go_on(wanted, again) == [mount]  # it has been unmounted since
    read_only = mount.replace(flags=1)
    changed = wanted.replace(mounts=(read_only,))
    assert go_on(changed, again, DATA) == [read_only.replace(flags=1 | REMOUNT)]
    by_hand = DATA.replace(fstype="ext3")
    assert go_on(wanted, ["again "], by_hand)[1] == mount.replace(flags=REMOUNT)
    changed = wanted.replace(mounts=(mount.replace(source="/dev/vda3"),))
    assert go_on(changed, again, DATA) == [FailStep("/dev/vda2 is already mounted there")]
    # The standard mount on that path is not mistaken for an earlier attempt.
    over_tmp = wanted.replace(mounts=(mount.replace(target="/tmp"),))
    assert go_on(over_tmp, again) == [*over_tmp.mounts]


def test_fstab_entries_are_mounted_separately_with_the_root_first():
    text = (
        '#/dev/sda1 / ext4 ro\n\nUUID="1" /a\\040b/ ext4 ro\nUUID=2\t/ ext4 rw,noatime 0 1\nproc\n'
        "/dev/sr0 /cd auto noauto\n/swap none swap sw\nproc /proc proc\nLABEL=x /data ext4 rw\n"
    )
    system = SystemState((*COMMON, ROOT, DATA), fstab=parse_entries(text))
    assert [step.action for step in plan_machine(MachineSpec(fstab=True), system)[1:-1]] == [
        boot.FstabMount("UUID=2", "/", "ext4", "rw,noatime"),
        boot.FstabMount("UUID=1", "/a b", "ext4", "ro"),
        boot.FstabMount("proc", "/proc", "proc"),
        RunCommand(boot.SWAPON),
    ]


def test_sixth_field_of_fstab_asks_for_a_check():
    text = "a /a ext4 rw 0 2\nb /b ext4 rw 1 0\nc /c ext4\nd /d ext4 noauto 0 1\ne\0 /e\n\0\0"
    found = [(each.wants_check, each.is_automatic) for each in parse_entries(text)]
    assert found == [(True, True), (False, True), (False, True), (True, False)]


@pytest.mark.parametrize(
    ("command", "is_valid"),
    [
        ("fsck -p /", True),
        ("fsck -p /boot", True),
        ("sh -c 'e2fsck -p /dev/a || fsck -y /data 2> /dev/null'", True),
        ("fsck -p UUID=1", True),
        ("fsck -A -p", False),
        ("fsck -p /unknown", False),
        ("fsck -p /dev/sd?1", False),
        ("fsck -p /data /boot", False),
    ],
)
def test_fsck_key_must_name_one_file_system(command, is_valid):
    text = f"[machine]\nmount = /dev/a:/data:ext4\nfsck = {command}\n"
    world = FakeEnvironment({"/etc/init.ini": text, "/etc/fstab": "/dev/b /boot vfat noauto\n"})
    spec = world.load("/etc/init.ini")
    assert len(spec.machine.fsck) == 1  # a boot runs it anyway
    assert [each.origin.line for each in spec.notices] == ([] if is_valid else [3])


def test_directories_in_memory_do_not_wait_for_the_root():
    directories = tuple(map(MakeDirectories, ("/run/sshd", "/var/run/app", "/var/lib/app")))
    wanted = MachineSpec(mounts=(Mount("ext4", "/dev/root", "/"),), directories=directories)
    system = SystemState((*COMMON, ROOT), real_paths={"/var/run/app": "/run/app"})
    actions = [step.action for step in plan_machine(wanted, system)]
    assert [each for each in actions if isinstance(each, MakeDirectories)] == [*directories[:2]]


def test_mount_of_a_mounted_file_system_changes_its_options():
    (root,) = machine.parse_mount("/dev/vda1:/:ext4:rw,noatime,data=journal")
    (data,) = machine.parse_mount("/dev/vda2:/data:ext4")
    (same,) = machine.parse_mount("/dev/root:/:auto:ro")
    facts = SystemState((ROOT,))
    deeds = [step.action for step in plan_machine(MachineSpec(mounts=(root, data, same)), facts)]
    assert [action for action in deeds if isinstance(action, Mount)] == [
        Mount("ext4", "/dev/vda1", "/", 0x400 | boot.REMOUNT, "data=journal"),
        Mount("ext4", "/dev/vda2", "/data", 0, ""),
        Mount("auto", "/dev/root", "/", 1 | boot.REMOUNT, ""),
    ]


def test_machine_section_is_read_with_placeholders_and_blocks():
    spec = read(
        "[uwsgi]\nplace = /data\n[machine]\nhostname = box\nfor = a b\n"
        "mount = /dev/%(_):%(place)/%(_):ext4:ro\nendfor =\nsysctl = net.ipv4.ip_forward = 1\n"
    )
    assert spec.machine == MachineSpec(
        hostname="box",
        mounts=(Mount("ext4", "/dev/a", "/data/a", 1), Mount("ext4", "/dev/b", "/data/b", 1)),
        sysctl=(WriteFile("/proc/sys/net/ipv4/ip_forward", "1\n"),),
    )
    assert spec.notices == ()
    assert spec.daemons == ()


def test_all_machine_errors_are_reported_together():
    found = fail("[machine]\nhostnam = x\nhostname = a b\nmount = /dev/vda\nsysctl = x\nmount\n")
    assert [line for line, _, _ in found] == [2, 3, 4, 5, 6]
    assert "did you mean hostname?" in found[0][2]
    assert "SOURCE:TARGET:TYPE" in found[2][2]


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        (
            "10.0.0.1:/export:/mnt:nfs:vers=3,ro",
            Mount("nfs", "10.0.0.1:/export", "/mnt", 1, "vers=3"),
        ),
        ("none:/run/:tmpfs:size=1m,nosuid", Mount("tmpfs", "none", "/run", 2, "size=1m")),
        ("/a:/b:none:bind,ro", Mount("none", "/a", "/b", 0x1001, "")),
    ],
)
def test_mount_is_read(text, wanted):
    assert machine.parse_mount(text) == (wanted,)


@pytest.mark.parametrize(
    "text", ["", "a", "a:b:c", "/dev/vda:/mnt", "UUID=12:/mnt:ext4", ":/a:tmpfs"]
)
def test_invalid_mount_is_refused(text):
    with pytest.raises(ValueError, match=r"expected SOURCE|mounting by|missing source"):
        machine.parse_mount(text)


def test_sysctl_names_are_those_of_sysctl_conf():
    (write,) = machine.parse_sysctl("net.ipv4.conf.eth0/1.rp_filter=2")
    assert write == WriteFile("/proc/sys/net/ipv4/conf/eth0.1/rp_filter", "2\n")
    assert sysctl_name(write.path) == "net.ipv4.conf.eth0/1.rp_filter"
    (write,) = machine.parse_sysctl("kernel/panic=10")
    assert write.path == "/proc/sys/kernel/panic"
    for text in ("x", "=1", "a..b=1", "a.=1", "../../etc/passwd=x"):
        with pytest.raises(ValueError, match=r"expected NAME=VALUE|invalid kernel parameter"):
            machine.parse_sysctl(text)


def test_interface_is_read():
    (found,) = machine.parse_interface("eth0, address=10.0.0.2/24, gateway=10.0.0.1, mtu=1400")
    assert found.link == NetworkLink(
        "plain", "eth0", addresses=("10.0.0.2/24",), gateways=("10.0.0.1",), mtu=1400
    )
    assert not found.dhcp
    (found,) = machine.parse_interface("eth0,dhcp")
    assert found.dhcp
    assert machine.parse_interface("wlan0")[0].link.name == "wlan0"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("eth0,dhcp,address=10.0.0.2/24", "dhcp conflicts"),
        ("eth0,bridge=br0", "unknown link parameter 'bridge'"),
        ("eth0,adress=10.0.0.2/24", "did you mean address"),
        ("eth0,dchp", "did you mean dhcp"),
        ("eth0,auto", "expected one of .*dhcp"),
        ("eth0,dhcp=yes", "dhcp takes no value"),
        ("eth0,address=10.0.0.2", "missing prefix length"),
        ("eth0,address=10.0.0.2/24,gateway=10.1.0.1", "not in any of the interface's subnets"),
        ("", "must not be empty"),
    ],
)
def test_invalid_interface_is_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        machine.parse_interface(text)


def test_dhcp_interface_adds_a_daemon_that_others_can_wait_for():
    text = "[machine]\nlink = eth0,dhcp\n[daemon:web]\ncommand = web\nrequires = dhcp-eth0\n"
    client, web = read(text).daemons
    assert (client.name, client.origin.line) == ("dhcp-eth0", 2)
    assert client.command.argv[:2] == ("busybox", "udhcpc")
    assert client.ready == ProbeSpec("file", f"{LEASE_SCRIPT}.eth0")
    assert web.requires == ("dhcp-eth0",)
    own = read(f"{text}[daemon:dhcp-eth0]\ncommand = dhclient\n").daemons
    assert [daemon.command.text for daemon in own] == ["web", "dhclient"]


def test_machine_daemons_are_omitted_outside_boot():
    spec = model.without_machine_section(
        read(
            "[machine]\nlink = eth0,dhcp\n"
            "[daemon:web]\ncommand = web\nrequires = dhcp-eth0,db\n[daemon:db]\ncommand = db\n"
        )
    )
    assert spec.machine is None
    assert [(daemon.name, daemon.requires) for daemon in spec.daemons] == [
        ("web", ("db",)),
        ("db", ()),
    ]
    assert "lowsuper boot" in spec.notices[-1].reason


def test_own_dhcp_daemon_is_kept_outside_boot():
    text = "[machine]\nlink = eth0,dhcp\n[daemon:dhcp-eth0]\ncommand = dhclient\n"
    (own,) = model.without_machine_section(read(text)).daemons
    assert own.command.text == "dhclient"


def test_clock_comes_before_the_seed_whose_time_it_may_need():
    steps = plan_machine(MachineSpec(random_seed="/data/seed"), SystemState())
    assert [step.action for step in steps[-2:]] == [
        SetClock(reads_rtc=True, timestamp_file="/data/seed"),
        LoadSeed("/data/seed"),
    ]


@pytest.mark.parametrize(
    ("key", "good", "bad"),
    [
        ("watchdog", "30s", ["1s", "2.5s", "soon"]),
        ("shutdown_timeout", "90", ["10ms", "2d"]),
        ("on_crash", "hold", ["sleep"]),
        ("power_button", "none", ["off"]),
        ("modules", "virtio_net 8021q,ip6t-nat", ["", "../x", "a b/c"]),
        ("nameserver", "1.1.1.1 127.0.0.1", ["dns.example", "0.0.0.0", ""]),
        ("mkfs", "/dev/a mkfs /dev/a", ["", "/dev/a", "mkfs /dev/a", "/dev/a '"]),
        ("random_seed", "/data/seed", ["seed"]),
    ],
)
def test_values_of_a_machine_are_checked(key, good, bad):
    assert read(f"[machine]\n{key} = {good}\n").machine != MachineSpec()
    for text in bad:
        ((line, name, _),) = fail(f"[machine]\n{key} = {text}\n")
        assert (line, name) == (2, key)


def test_boot_record_keys_match_those_of_earlier_releases():
    fsck = Command("fsck", ("fsck",))
    wanted = MachineSpec("box", fsck=(fsck,), rtc=True, random_seed="/seed", nameservers=("::1",))
    assert keys(wanted) == [
        "SetHostname(name='box')",
        (
            "Execute(command=Command(text='fsck', argv=('fsck',), shell=False, compound=False),"
            " is_fsck=True)"
        ),
        "SetClock(reads_rtc=True, witness='/seed')",
        "LoadSeed(path='/seed')",
    ]
    assert plan_network(wanted, SystemState())[-1].key == "Resolve(servers=('::1',))"


def test_content_is_synced_before_the_rename_and_the_directory_after_it(tmp_path, monkeypatch):
    """A saved random seed survives a power failure."""
    seed, synced = tmp_path / "seed", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, seed.exists())))
    save_seed(str(seed))
    assert synced == [(seed.stat().st_ino, False), (tmp_path.stat().st_ino, True)]


def test_module_name_may_start_with_a_digit():
    assert machine.parse_modules("9pnet_virtio, snd-hda") == ("9pnet_virtio", "snd-hda")


def test_sysctl_name_with_slashes_keeps_its_dots():
    (write,) = machine.parse_sysctl("net/ipv4/conf/eth0.100/rp_filter=2")
    assert write.path == "/proc/sys/net/ipv4/conf/eth0.100/rp_filter"


@pytest.mark.parametrize(
    ("options", "meant"),
    [("defaults,nofail", ""), ("nodev,noexec,exec,suid", "nodev"), ("rbind", "bind,rec")],
)
def test_options_of_mount_8_do_not_reach_the_file_system(options, meant):
    assert machine.parse_mount(f"/a:/b:ext4:{options}") == machine.parse_mount(
        f"/a:/b:ext4:{meant}"
    )
