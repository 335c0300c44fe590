"""Opens the watchdog and power button devices on behalf of lowsuper-init."""

from __future__ import annotations

import os
from errno import EBUSY
from fcntl import ioctl
from struct import Struct

from lowsuper.core.base.errors import KernelError
from lowsuper.core.base.units import SECOND
lazy from lowsuper.core.base.units import Ns

WATCHDOG = "/dev/watchdog"

# WDIOC_*, see the kernel's watchdog-api.
SET_TIMEOUT = 0xC0045706
GET_TIMEOUT = 0x80045707

_NUMBER = Struct("i")
INPUTS = "/sys/class/input"
KEY_POWER = 116
MAX_BUTTONS = 4  # limit in lowsuper-init


def open_watchdog(timeout: Ns) -> tuple[int, Ns]:
    """Start the hardware watchdog and return its descriptor and effective timeout.

    The caller closes the descriptor. It is -1 if the device is busy, as when lowsuper-init already
    received it from an earlier master.

    Raises:
        KernelError: The device cannot be opened.
    """
    try:
        fd = os.open(WATCHDOG, os.O_WRONLY | os.O_CLOEXEC)
    except OSError as error:
        if error.errno == EBUSY:
            return -1, timeout
        advice = "check that its driver module is loaded"
        raise KernelError("open", error.errno or 0, WATCHDOG, advice) from None
    for request in (SET_TIMEOUT, GET_TIMEOUT):  # some devices have a fixed timeout
        try:
            (seconds,) = _NUMBER.unpack(ioctl(fd, request, _NUMBER.pack(timeout // SECOND)))
        except OSError:
            continue
        return fd, seconds * SECOND
    return fd, timeout


def has_key(text: str, key: int) -> bool:
    """Return whether an input device supports a key code.

    `text` is the sysfs file capabilities/key: a bitmap of hexadecimal words, most significant
    first.
    """
    bits = 8 * _WORD.size
    words = text.split()[::-1]
    index = key // bits
    return index < len(words) and bool(int(words[index], 16) >> key % bits & 1)


_WORD = Struct("L")


def open_buttons() -> list[int]:
    """Open the input devices that have a power button. The caller closes the descriptors."""
    fds: list[int] = []
    try:
        names = sorted(os.listdir(INPUTS))
    except FileNotFoundError:
        return fds
    for name in names:
        if not name.startswith("event"):
            continue
        with open(f"{INPUTS}/{name}/device/capabilities/key", encoding="utf-8") as file:
            is_button = has_key(file.read(), KEY_POWER)
        if is_button and len(fds) < MAX_BUTTONS:
            fds.append(os.open(f"/dev/input/{name}", os.O_RDONLY | os.O_CLOEXEC))
    return fds
