"""VM guests that run lowsuper-init as PID 1 and are configured by `lowsuper boot`."""

from __future__ import annotations

from guest import SITE

INIT = f"{SITE}/lowsuper/lowsuper-init"
CONFIG = "/etc/lowsuper/init.ini"

# The scenario detaches so that it outlives the master. If it fails, the guest powers off.
SCENARIO = f"""
[daemon:scenario]
type = oneshot
command = sh /scenario.sh
env = PYTHONPATH={SITE}
"""
RUN = """\
[ ! -e /run/scenario ] || exit 0
echo 0 >/sys/fs/cgroup/cgroup.procs
>/run/scenario
for module in $(busybox grep virtio /usr/lib/modules/load); do
  busybox insmod $module 2>/dev/null  # those of the port for results may not be there yet
done
setsid sh -c 'python3 -B /scenario.py || busybox poweroff -f' </dev/null &
"""


def describe(text, *modules, wants="", **keywords):
    """Return the `boot` keyword arguments for a lowsuper-init guest.

    Args:
        text: The guest's configuration.
        *modules: Kernel modules to include; the guest must load them itself.
        wants: Daemons to start before the scenario, which must call `inside.open_port()`.
        **keywords: Additional arguments for `boot`.
    """
    order = f"wants = {wants}\n" if wants else ""
    files = {CONFIG: text + SCENARIO + order, "/scenario.sh": RUN}
    files |= keywords.pop("files", {})
    return {"init": INIT, "files": files, "modules": modules, **keywords}
