"""Decides which losses weaken protection or lose data, and therefore make `convert` fail.

Every such loss is on this page: either its reason, or the key of a setting that is left out. All
other losses are harmless in this sense. That includes those that keep a daemon from starting, such
as an undetermined user, and those that give it fewer privileges or other resource limits.
"""

from __future__ import annotations

import re

PROTECTION = "this weakens protection"
DATA = "this can lose data"

# The reasons for leaving out a setting, whose key then decides.
UNSUPPORTED = "not supported"
UNREPRESENTABLE = (
    "cannot convert a newline, surrounding spaces or placeholder syntax, such as a parenthesis "
    "after a variable; if you trust the value, set the key by hand, with $(NAME) for a variable"
)

# The reasons of supervisord.
RUNS_AS_MASTER = "a program without a user of its own runs as the master's user"
HAS_MASTERS_UMASK = "a program without a umask of its own gets that of lowsuper"

# The reasons of systemd.
NO_DYNAMIC_USER = "its implied RemoveIPC and RestrictSUIDSGID are not supported"
PATH_NOT_MOUNTED = "unsupported path or option; add it to mounts"
PRIVATE_STAYS_WRITABLE = "the private directory stays writable"
KERNEL_STAYS_WRITABLE = "/dev, /proc and /sys stay writable"
STAYS_IN_ENVIRONMENT = "not applied to the variables of EnvironmentFile"
STATE_IS_HIDDEN = "inaccessible; move the directory out of private/ and change its owner"
READ_ONLY_PATH_MISSING = "stays writable, because the path does not exist at conversion time"
GUARD_NOT_CHECKED = "not checked, so the daemon also starts without it; test it in a pre_start"
MOUNT_NOT_FOUND = "its file system is not awaited; use requires = mount:PATH"
MOUNT_NOT_REQUIRED = "the daemon also starts if the file system is missing, and writes below it"

# The reasons of Compose.
PORTS_BECOME_PUBLIC = (
    "unpublished ports become open on the host's network; listen on 127.0.0.1 only"
)
ADDRESS_NOT_ENFORCED = "the address is not enforced; make the program listen only there"
USES_HOST_NETWORK = "the daemon uses the host's network"
NETWORKS_MERGED = "these separate networks become one, so every service can reach all the others"
NOT_INTERNAL = "the network is not internal, so its services can reach other hosts"
VOLUME_NOT_COPIED = "copy any existing data to .volumes/NAME before the start"
VOLUME_NOT_MOUNTED = "its files are not mounted without an image; use mounts = SOURCE:TARGET"
DIRECTORY_STAYS_WRITABLE = "the directory stays writable without an image; use mounts = DIR:DIR:ro"
PART_NOT_MOUNTED = "a part of a volume is not converted; add its directory to mounts"
VOLUME_OPTIONS_IGNORED = "the volume's options are ignored"
DEVICE_NOT_MOUNTED = (
    "the options are ignored; mount the device on the host, and name that directory in mounts"
)

_BY_REASON = {
    RUNS_AS_MASTER: PROTECTION,
    HAS_MASTERS_UMASK: PROTECTION,
    NO_DYNAMIC_USER: PROTECTION,
    PATH_NOT_MOUNTED: PROTECTION,
    PRIVATE_STAYS_WRITABLE: PROTECTION,
    KERNEL_STAYS_WRITABLE: PROTECTION,
    STAYS_IN_ENVIRONMENT: PROTECTION,
    READ_ONLY_PATH_MISSING: PROTECTION,
    GUARD_NOT_CHECKED: PROTECTION,
    DIRECTORY_STAYS_WRITABLE: PROTECTION,
    PORTS_BECOME_PUBLIC: PROTECTION,
    ADDRESS_NOT_ENFORCED: PROTECTION,
    USES_HOST_NETWORK: PROTECTION,
    NETWORKS_MERGED: PROTECTION,
    NOT_INTERNAL: PROTECTION,
    STATE_IS_HIDDEN: DATA,
    MOUNT_NOT_FOUND: DATA,
    MOUNT_NOT_REQUIRED: DATA,
    VOLUME_NOT_COPIED: DATA,
    VOLUME_NOT_MOUNTED: DATA,
    PART_NOT_MOUNTED: DATA,
    VOLUME_OPTIONS_IGNORED: DATA,
    DEVICE_NOT_MOUNTED: DATA,
}

_PROTECTING_KEYS = (
    # systemd. The families also cover the keys of its later releases.
    *("Protect.*", "Private.*", "Restrict.*", "Inaccessible.*", "ReadOnly.*", "BindReadOnlyPaths"),
    *("SystemCallFilter", "SystemCallArchitectures", "LockPersonality", "MemoryDenyWriteExecute"),
    *("NoNewPrivileges", "CapabilityBoundingSet", "SecureBits", "ProcSubset", "RemoveIPC"),
    *("TemporaryFileSystem", "NoExecPaths", "RootEphemeral", "MountFlags", ".*NamespacePath"),
    *("DeviceAllow", "DevicePolicy", "IPAddressDeny", "IP.*FilterPath", "SocketBindDeny"),
    *("BPFProgram", "AppArmorProfile", "SELinuxContext.*", "Smack.*", "KeyringMode", "NFTSet"),
    "DefaultRestrict.*",
    # Compose, and the options of a workflow's service.
    *("read_only", "security_opt", "userns_mode", "runtime"),
    r".*\.options = --(read-only|network|net|userns|runtime)",
    # lowsuper, for a value that the result cannot hold.
    *("root", "netns", "umask"),
)
_DATA_KEYS = ("volumes_from", "volume_driver", "MountImages", "mounts")
_BY_KEY = (
    (re.compile("|".join(_PROTECTING_KEYS)), PROTECTION),
    (re.compile("|".join(_DATA_KEYS)), DATA),
)


def classify(subject: str, reason: str) -> str:
    """Return `PROTECTION`, `DATA` or "" for a loss. `subject` is `KEY` or `KEY = VALUE`."""
    if reason not in (UNSUPPORTED, UNREPRESENTABLE):
        return _BY_REASON.get(reason, "")
    key = subject.partition(" = ")[0]
    for pattern, harm in _BY_KEY:
        if pattern.fullmatch(key) or pattern.fullmatch(subject):
            return harm
    return ""
