"""The users of an appliance, and the ways to log in to it."""

from __future__ import annotations

import contextlib
import grp
import pwd
import re
from collections.abc import Iterable
lazy from pathlib import Path
lazy from types import SimpleNamespace

from image import report, run_quietly
lazy from image import Archive

PASSWORD_HASH = re.compile(
    r"\$(5|6)\$(rounds=\d+\$)?[./\w]{1,16}\$([./\w]{43}|[./\w]{86})", re.ASCII
)
"""The SHA-256 and SHA-512 formats of crypt(5). BusyBox does not support yescrypt."""

AUTHORIZED_KEYS = "root/.ssh/authorized_keys"


def add_accounts(archive: Archive, users: Iterable[str], groups: Iterable[str]) -> None:
    """Copy users and groups from the host, unless /etc/passwd and /etc/group were added.

    The named users get their groups. The other system accounts are for programs that change their
    user themselves, and get no memberships. All keep their IDs, as the files of an added tree do.
    Unknown names are skipped here and reported by `lowsuper check`.
    """
    accounts = {"root": "root:x:0:0:root:/root:/bin/sh\n"}
    groups = ["root", *groups]
    for name in users:
        with contextlib.suppress(KeyError):
            user = pwd.getpwnam(name)
            line = f"{name}:x:{user.pw_uid}:{user.pw_gid}::{user.pw_dir}:/bin/false\n"
            accounts.setdefault(name, line)
            groups.append(grp.getgrgid(user.pw_gid).gr_name)
    members = {
        group.gr_name: [name for name in group.gr_mem if name in accounts]
        for group in grp.getgrall()
    }
    groups += filter(members.get, members)
    further = [user for user in pwd.getpwall() if _is_system_id(user.pw_uid)]
    for user in further:  # with "*" instead of "x", not even an added /etc/shadow unlocks them
        line = f"{user.pw_name}:*:{user.pw_uid}:{user.pw_gid}::{user.pw_dir}:/bin/false\n"
        accounts.setdefault(user.pw_name, line)
    primary = {user.pw_gid for user in further}
    groups += (x.gr_name for x in grp.getgrall() if _is_system_id(x.gr_gid) or x.gr_gid in primary)
    lines = []
    for name in dict.fromkeys(groups):
        with contextlib.suppress(KeyError):
            lines.append(
                f"{name}:x:{grp.getgrnam(name).gr_gid}:{','.join(members.get(name, ()))}\n"
            )
    archive.file("etc/passwd", "".join(accounts.values()).encode())
    archive.file("etc/group", "".join(lines).encode())


def _is_system_id(number: int) -> bool:
    """Return whether Debian Policy reserves a user or group ID for packages."""
    return number in range(1, 1000) or number in range(60001, 65535)


def add_key(archive: Archive, output: Path) -> None:
    """Authorize a client key for root, creating the key if necessary.

    The host key is generated at boot. Otherwise all copies of the image would share it.
    """
    key, name = output / "key", AUTHORIZED_KEYS
    if not key.exists():
        run_quietly("dropbearkey", "-t", "ed25519", "-f", key)
        report(f"{key}: new SSH key; copy it to the output directory before building an update")
    run_quietly("dropbearconvert", "dropbear", "openssh", key, output / "key.openssh")
    (public,) = re.findall(r"(?m)^ssh-\S+ \S+", run_quietly("dropbearkey", "-y", "-f", key))
    added = archive.entries.pop(archive.resolve(name), None)
    # dropbear ignores the file if another user can write to it.
    archive.file(archive.resolve(name), added.data if added else f"{public}\n".encode(), 0o600)


def set_root_password(archive: Archive, password_hash: str) -> None:
    """Put root's password hash into /etc/shadow, keeping the other users of an added file."""
    added = archive.entries.pop(path := archive.resolve("etc/shadow"), None)
    others = re.sub(rb"(?m)^root:.*\n?", b"", added.data) if added else b""
    # BusyBox rejects an entry whose aging fields are all empty.
    archive.file(path, f"root:{password_hash}::0:99999:7:::\n".encode() + others, 0o600)


def has_password(archive: Archive) -> bool:
    """Return whether any user can pass the password prompt of login(1)."""
    files = filter(None, map(archive.find, ("etc/passwd", "etc/shadow")))
    return any(re.search(rb"(?m)^[^:\n]+:(?![x*!]:|[*!])", file.data) for file in files)


def check_login(archive: Archive, needs: SimpleNamespace) -> None:
    """Warn if nobody can log in while a configuration is in use."""
    if needs.is_nested:
        return
    keys = archive.find(AUTHORIZED_KEYS)
    password = has_password(archive)
    if not (needs.has_remote_login and (password or (keys and keys.data.strip()))):
        if not (needs.has_console_login and password):
            advice = "add an SSH server, or a getty and --password-hash"
            report(f"{needs.file}: warning: there is no way to log in; {advice}")
    elif needs.has_console_login and not password:
        report(f"{needs.file}: console login is disabled; to enable it, use --password-hash")
