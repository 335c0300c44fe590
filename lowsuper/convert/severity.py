"""Ranks losses, so that those which affect security or data are shown first."""

from __future__ import annotations

import re

from lowsuper.convert.model import UNDETERMINED_USER

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.convert.model import Comment

_SECURITY = re.compile(
    # systemd
    r"Protect|Private|Restrict|SystemCall|Capabilit|Paths$|Directories$|MemoryDeny|LockPersonality"
    r"|NoNewPrivileges|SecureBits|AppArmor|SELinux|Smack|PAMName|ProcSubset|KeyringMode|Credential"
    r"|^IPAddress|^Device|^Root|^Listen|^Socket|^BindI|^BindToDevice|TemporaryFileSystem|\.socket$"
    r"|^User$|^DynamicUser|Groups?$|^UMask|^UnsetEnvironment"
    # supervisord and Compose
    r"|^(caps|user|uid|gid|umask|chown|chmod|image|ports|expose|secrets|privileged|read_only)$"
    r"|^(socket_|cap_|security_opt|network|userns_mode|group_add)"
)
_DATA = re.compile(
    r"(State|Logs|Working)Directory$|^(Exec(Stop|StopPost|Condition)|KillMode|SendSIGKILL|RemainAfterExit|Persistent)$"
    r"|^(RequiresMountsFor|Condition|Assert|Standard(Output|Error)|OnCalendar)|\.timer$"
    r"|^(volumes|tmpfs|killasgroup|stop_|stopsignal|depends_on)"
)


def rank(loss: Comment) -> int:
    """Return 0 for a loss that affects security, 1 for data, and 2 for any other loss."""
    if _SECURITY.search(loss.key) or UNDETERMINED_USER in loss.text:
        return 0
    return 1 if _DATA.search(loss.key) or not loss.key else 2  # no key: a daemon is disabled
