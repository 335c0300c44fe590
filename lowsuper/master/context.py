"""The state and services that all components of a master share."""

from __future__ import annotations

from lowsuper.master.logs import LogManager
from lowsuper.master.report import EventReporter
from lowsuper.master.runtime import ProcessRuntime
from lowsuper.master.users import DaemonUsers
from lowsuper.process.killdomain import KillDomainManager

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.control.instance_lock import InstanceLock
    from lowsuper.core.spec.model import MasterSpec
    from lowsuper.core.supervisor import Supervisor
    from lowsuper.legion.master import LegionManager
    from lowsuper.log.master import MasterLog
    from lowsuper.probes.readiness import ReadinessMonitor
    from lowsuper.process.activation import SocketActivation
    from lowsuper.process.plan import SpawnLimit
    from lowsuper.process.spawn import Spawner


class MasterContext(ProcessRuntime):
    """The runtime of a process that supervises daemons itself, unlike one outside a jail."""

    # Optional subsystems that take part in starting a daemon. They are created on first use.
    monitor: ReadinessMonitor | None = None
    legions: LegionManager | None = None
    activation: SocketActivation | None = None

    def __init__(
        self,
        supervisor: Supervisor,
        log: MasterLog,
        instance_lock: InstanceLock | None,
        on_status: Callable[[str], None],
        *,
        spawner: Spawner | None,
        null_fd: int,
        limits: tuple[SpawnLimit, ...],
        cgroup_fd: int | None,
    ) -> None:
        """Create the shared components. See `ProcessRuntime` for the other arguments.

        Args:
            on_status: Receives the name of a daemon that has sent a new status text.
            cgroup_fd: `InnerChannel.cgroup_fd` in a jail, otherwise None.
        """
        self.supervisor, self.post_daemon = supervisor, supervisor.post_daemon
        self._on_status = on_status
        self.report = EventReporter(log)
        super().__init__(
            log,
            instance_lock,
            supervisor.post,
            self.report.log_event,
            spawner=spawner,
            null_fd=null_fd,
            limits=limits,
        )
        self.users = DaemonUsers(supervisor)
        self.logs = LogManager(self, self.users)
        self.domains = self._create_domains(cgroup_fd)
        self.wake_guard = self.domains.wake_guard

    def _create_domains(self, cgroup_fd: int | None) -> KillDomainManager:
        if cgroup_fd is None:
            return KillDomainManager(self.loop, self.spawner, self.children, self.log_line)
        from lowsuper.jail.cgroups import InnerCgroups

        domains = InnerCgroups(self.loop, self.spawner, self.children, self.log_line)
        domains.attach(cgroup_fd)
        return domains

    @property
    def spec(self) -> MasterSpec:
        """The current configuration."""
        return self.supervisor.spec

    @property
    def runtime_directory(self) -> str:
        """The directory of the instance lock, or "" if there is none."""
        return "" if self.instance_lock is None else self.instance_lock.directory

    def get_monitor(self) -> ReadinessMonitor:
        """Return the readiness monitor, importing and creating it on first use."""
        if self.monitor is None:
            from lowsuper.probes.readiness import ReadinessMonitor

            lock = self.instance_lock
            identity = "" if lock is None else f"{lock.directory}/{lock.name}"
            self.monitor = ReadinessMonitor(
                self,
                self.post_daemon,
                lambda spec: (self.logs.find_rings(spec), self.users.uid_of(spec)),
                path=f"{identity}.notify" if self.runtime_directory else "",
                identity=identity,
                instance=lambda: self.domains.instance,
                on_change=self._on_status,
            )
        return self.monitor
