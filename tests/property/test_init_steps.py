"""No disk is mounted twice, however often a boot is interrupted and resumed."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from lowsuper.core.spec.hook import Mount, WriteFile
from lowsuper.core.spec.machine import MachineSpec
from lowsuper.init.steps import (
    FILE_SYSTEMS,
    REMOUNT,
    FailStep,
    MountedFileSystem,
    SystemState,
    parse_progress,
    plan_machine,
)
from tests.support.effort import times

COMMON = [MountedFileSystem(mount.target, mount.fstype, mount.source) for mount, _ in FILE_SYSTEMS]
ROOT = MountedFileSystem("/", "ext4", "/dev/root", "8:0", is_writable=False)
DISKS = {"/dev/a": "8:1", "/dev/b": "8:2", "/dev/c": "8:3"}
PLACES = ("/data", "/srv", "/tmp")  # a tmpfs is at the last one

disks, places = st.sampled_from([*DISKS]), st.sampled_from(PLACES)
machines = st.builds(
    lambda mounted, values: MachineSpec(
        mounts=tuple(Mount("ext4", disk, place) for disk, place in mounted.items()),
        sysctl=tuple(WriteFile(f"/proc/sys/{value}", "1") for value in values),
    ),
    st.dictionaries(disks, places).filter(lambda found: len({*found.values()}) == len(found)),
    st.sets(st.integers(0, 3)),
)
attempts = st.tuples(
    machines,
    st.sets(st.integers(0, 9)),  # which steps fail
    st.integers(0, 12),  # the step before which the master dies
    st.booleans(),  # whether there was a shell before it
    st.none() | places,  # the path to unmount at that point
)


class World:
    """A booting machine and its boot record."""

    def __init__(self):
        self.mounts, self.record = [*COMMON, ROOT], ""

    def plan(self, machine):
        facts = SystemState(tuple(self.mounts), parse_progress(self.record))
        return plan_machine(machine, facts)

    def boot(self, machine, failing=(), last=99):
        """Execute the boot steps until the master dies."""
        for place, step in enumerate(self.plan(machine)):
            if place == last:
                return
            is_done = place not in failing and self.do(step.action)
            self.record += f"{'done' if is_done else 'failed'} {step.key}\n"
        self.record += "over \n"

    def do(self, action):
        """Execute a step and check the invariants."""
        match action:
            case FailStep():
                return False
            case Mount(flags=flags, source=source, target=target):
                there = [
                    each for each in self.mounts if each.target == target and each not in COMMON
                ]
                assert [each.source for each in there] == [source] * bool(flags & REMOUNT)
                if not there:
                    self.mounts.append(MountedFileSystem(target, "ext4", source, DISKS[source]))
        return True


@given(st.lists(attempts, min_size=1, max_size=6), machines)
@settings(max_examples=times(100))
def test_resumed_boot_completes_without_damaging_a_disk(tries, last):
    world = World()
    for machine, failing, end, is_mended, place in tries:
        if is_mended:
            world.record += "again \n"
            world.mounts = [each for each in world.mounts if each in COMMON or each.target != place]
        world.boot(machine, failing, end)
    world.record += "again \n"
    world.boot(last)
    assert world.plan(last) == ()
    world.record += "again \n"
    assert all(isinstance(step.action, FailStep) for step in world.plan(last))
    for mount in last.mounts:
        assert any(each.target == mount.target for each in world.mounts)
