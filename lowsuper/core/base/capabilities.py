"""The names and numbers of capabilities."""

from __future__ import annotations

from lowsuper.core.base.suggest import nearest_name

_CAPABILITY_NAMES = (
    "chown dac_override dac_read_search fowner fsetid kill setgid setuid setpcap"
    " linux_immutable net_bind_service net_broadcast net_admin net_raw ipc_lock ipc_owner"
    " sys_module sys_rawio sys_chroot sys_ptrace sys_pacct sys_admin sys_boot sys_nice"
    " sys_resource sys_time sys_tty_config mknod lease audit_write audit_control setfcap"
    " mac_override mac_admin syslog wake_alarm block_suspend audit_read perfmon bpf"
    " checkpoint_restore"
)
CAPABILITIES = tuple(_CAPABILITY_NAMES.split())
"""Capability names without the CAP_ prefix, indexed by number; see capabilities(7)."""


def parse_capability(text: str) -> int:
    """Return the number of a capability given by name: `net_raw`, `CAP_NET_RAW`.

    Raises:
        ValueError: The capability is unknown; the message suggests a similar name.
    """
    name = text.strip().lower().removeprefix("cap_")
    if name in CAPABILITIES:
        return CAPABILITIES.index(name)
    suggestion = nearest_name(name, CAPABILITIES)
    hint = f"; did you mean {suggestion}?" if suggestion else ""
    raise ValueError(f"unknown capability {name}{hint}")
