"""Sets up the disks and network interfaces that appear after the boot steps have run.

When the carrier returns, a DHCP client drops an address that no server confirms within about 30
seconds.
"""

# Swap space and `random_seed` are not activated late. A disk that an operator has unmounted stays
# unmounted.

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.core.base.signals import SIGUSR1
from lowsuper.core.daemon import Up
from lowsuper.core.spec.devices import LINK, MOUNT
from lowsuper.core.spec.fsck import is_remote
from lowsuper.core.spec.machine import LEASE_SCRIPT, dhcp_daemon_name
from lowsuper.init import dhcp_names, disk_plan, jobs, mount_points
from lowsuper.init.disk_state import DEFERRED, RUNNING, JobState
from lowsuper.init.disks import DiskManager, read_fstab
from lowsuper.init.steps import DONE, FAILED
from lowsuper.linux import devices
from lowsuper.linux.inotify import FileWatcher
from lowsuper.linux.loop import READ
from lowsuper.linux.netlink import ROUTE
from lowsuper.master.devices import RETRY_DELAY, observe_link
from lowsuper.network.netlink import TIMEOUT, configure, find_index, restore
lazy from lowsuper.core.spec.devices import DeviceStatus
lazy from lowsuper.core.spec.machine import MachineSpec
lazy from lowsuper.core.spec.values import NetworkLink
lazy from lowsuper.init.disk_state import DiskState
lazy from lowsuper.master.master import MasterProcess

TIMER = "hotplug"
RETRY_TIMER = "hotplug retry"


def configure_link(link: NetworkLink, machine: MachineSpec, *, waits: bool) -> JobState:
    """Configure an interface, and record its index so that a replacement can be recognized."""
    index = 0
    job = JobState(DONE, ", ".join((*link.addresses, *link.gateways)) or "up")
    try:
        index = find_index(link.name, TIMEOUT if waits else 0)
        configure(link, [each.link for each in machine.links])
        dhcp_names.record_addresses(link)
    except OSError as error:
        job = JobState(FAILED, str(error))
    position = _list_settings(machine, link.name).index(link)
    jobs.write(_link_key(link.name, position), job.replace(media=str(index)))
    return job


def _list_settings(machine: MachineSpec, name: str) -> list[NetworkLink]:
    """Return the link keys of an interface, of which there can be several."""
    return [each.link for each in machine.links if each.link.name == name]


def _link_key(name: str, position: int) -> str:
    """Return the job key of one of an interface's link keys."""
    return f"{LINK}{name} {position}" if position else LINK + name


class HotplugManager:
    """Implements `master.devices.DeviceSetup`. Creating it has no side effects."""

    _on_change: Callable[[], None]

    def __init__(
        self,
        machine: MachineSpec,
        master: MasterProcess,
        is_stopping: Callable[[], bool],
        on_mounts: Callable[[dict[str, DeviceStatus]], None],
    ) -> None:
        """Store the settings. `on_mounts` receives the mounts that have changed, by target."""
        self._machine = machine
        self._master = master
        self._loop = master.loop
        self._is_stopping = is_stopping
        self._on_mounts = on_mounts
        self._disks = DiskManager(machine, ())
        self._is_started = False
        self._watched_jobs: set[str] = set()
        self._mounts: dict[str, DeviceStatus] = {}
        self._watcher = FileWatcher(master.loop)
        self._awaited_paths: list[str] = []
        self._carriers: dict[str, tuple[str, str]] = {}  # the state and its number of changes

    def list_names(self) -> list[str]:
        """Return the names of the configured devices."""
        if not self._is_started:
            self._disks = DiskManager(self._machine, read_fstab(self._machine))
        mounts = [MOUNT + each.target for each in self._disks.mounts]
        return mounts + [LINK + each.link.name for each in self._machine.links]

    def update(self, on_change: Callable[[], None]) -> dict[str, DeviceStatus]:
        """Set up new devices and return the state of all devices."""
        if not self._is_started:
            self._is_started = True
            self._on_change = on_change
            if self._disks.mounts or self._machine.mkfs:
                self._loop.call_guarded(self._subscribe)
        links = {each.link.name: each.link for each in self._machine.links}
        states = {LINK + name: self._update_link(link) for name, link in links.items()}
        if self._disks.mounts or self._machine.mkfs:
            self._loop.call_guarded(self._update_mounts)  # an error must not affect the links
        return states | {MOUNT + target: status for target, status in self._mounts.items()}

    def unprotect(self) -> None:
        """Make the unused mount points writable again."""
        for mount in self._disks.mounts:
            mount_points.unprotect(mount.target)

    @property
    def _may_set_up(self) -> bool:
        return not (self._is_stopping() or self._master.context.dropped)

    def _subscribe(self) -> None:
        self._follow(devices.subscribe(devices.UEVENT))
        if any(map(is_remote, self._disks.mounts)):
            self._follow(devices.subscribe(ROUTE, devices.NETWORK_GROUPS))

    def _follow(self, fd: int) -> None:
        def on_message() -> None:
            devices.discard_messages(fd)
            self._on_change()

        self._loop.watch(fd, READ, on_message)

    def _update_link(self, link: NetworkLink) -> DeviceStatus:
        key = LINK + link.name
        job = jobs.read(key)
        (index, _) = devices.query_link(link.name)
        if self._may_set_up and job.outcome and job.media != str(index):
            if os.path.exists(lease := f"{LEASE_SCRIPT}.{link.name}"):
                os.unlink(lease)  # the address was lost with the old interface
            if index:
                for each in _list_settings(self._machine, link.name):
                    configure_link(each, self._machine, waits=False)
            else:
                jobs.write(key, JobState(DEFERRED, media=str(index)))
        status = observe_link(link.name)
        self._follow_carrier(link, status.state)
        if index and (failure := self._find_failure(link.name)):
            return status.replace(state=FAILED, detail=failure)  # it may be partly usable
        return status

    def _find_failure(self, name: str) -> str:
        """Return why one of an interface's link keys has failed, or ""."""
        for position in range(len(_list_settings(self._machine, name))):
            job = jobs.read(_link_key(name, position))
            if job.outcome == FAILED:
                return job.detail
        return ""

    def _follow_carrier(self, link: NetworkLink, state: str) -> None:
        """Restore the routes and renew the lease when the carrier returns.

        The interface may have been down, or the cable may lead to another network.
        """
        current = state, devices.count_carrier_changes(link.name)  # reveals a brief interruption
        previous = self._carriers.get(link.name, current)
        self._carriers[link.name] = current
        if state != "up" or current == previous:
            return
        for each in _list_settings(self._machine, link.name) if self._may_set_up else ():
            try:
                restore(each, [entry.link for entry in self._machine.links])
            except OSError as error:
                self._master.log_line(f"{LINK}{link.name}: cannot restore the routes: {error}")
        name = dhcp_daemon_name(link)
        supervisor = self._master.supervisor
        client = supervisor.states.get(name)
        # SIGUSR1 could kill a client that is still starting, or one other than udhcpc.
        if (
            isinstance(client, Up)
            and client.ready
            and LEASE_SCRIPT in supervisor.specs[name].command.argv
        ):
            self._master.log_line(f"{name}: the carrier has returned; renewing the lease")
            self._master.runs.signal(name, client.run, SIGUSR1, group=False)

    def _update_mounts(self) -> None:
        self._loop.set_timer(RETRY_TIMER, self._loop.now() + RETRY_DELAY, self._on_change)
        state = self._disks.advance() if self._may_set_up else self._disks.read_state()
        self._watch_jobs(state)
        self._watch_paths(state)
        mounts = {each.target: disk_plan.describe(state, each) for each in state.mounts}
        changed = {key: each for key, each in mounts.items() if each != self._mounts.get(key)}
        self._mounts = mounts
        if changed and self._may_set_up:
            for mount in state.mounts:
                if mount.target not in state.mounted and state.job_of(mount).outcome:
                    mount_points.protect(mount.target)
            self._on_mounts(changed)
        self._loop.cancel_timer(RETRY_TIMER)

    def _watch_paths(self, state: DiskState) -> None:
        """Wait for the files that appear only after the kernel's notification."""
        paths = disk_plan.list_missing_paths(state)  # udev or mdev may create them
        if any(is_remote(x) and x.target not in state.mounted for x in state.mounts):
            paths += self._disks.list_leases()
        if paths != self._awaited_paths:
            self._awaited_paths = paths
            self._watcher.replace((), [(path, self._schedule_update) for path in paths])
            self._schedule_update()  # one may have appeared meanwhile

    def _schedule_update(self) -> None:
        self._loop.set_timer(TIMER, self._loop.now(), self._on_change)

    def _watch_jobs(self, state: DiskState) -> None:
        for key, job in state.jobs.items():
            if job.outcome == RUNNING and key not in self._watched_jobs:
                self._watch_job(key)

    def _watch_job(self, key: str) -> None:
        pidfd = jobs.open_pidfd(key)
        if pidfd < 0:  # it has just finished
            self._schedule_update()
            return

        def on_exit() -> None:
            self._watched_jobs.remove(key)
            self._loop.close_fd(pidfd)
            self._on_change()

        self._watched_jobs.add(key)
        self._loop.watch(pidfd, READ, on_exit)
