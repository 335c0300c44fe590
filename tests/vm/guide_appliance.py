"""Take an appliance's files from its three guides, and boot it until a power cut."""

from __future__ import annotations

import re
import subprocess
import textwrap
from argparse import Namespace
from contextlib import contextmanager

from emulator import Machine, ssh_command
from qemu import MINIMAL, PROCESSOR

from tests.support.guides import DOCS

BUILDING = (DOCS / "appliance.rst").read_text()
RECIPES = (DOCS / "appliance-recipes.rst").read_text()
IMAGES = (DOCS / "appliance-images.rst").read_text()
GUIDE = f"{BUILDING}\n{RECIPES}\n{IMAGES}"
LEASED = "10.0.2.15"


def list_blocks(language=r"\w+"):
    """Return the guide's code blocks."""
    blocks = re.findall(rf"code-block:: {language}\n((?:\n|    .*\n)+)", GUIDE)
    return [textwrap.dedent(each) for each in blocks]


def find_block(text):
    """Return the guide's code block that contains a text."""
    (block,) = (each for each in list_blocks() if text in each)
    return block


def without_usb(text):
    """Adapt a recipe to the default kernel. A serial port that has no device is the adapter."""
    text = re.sub(r"(modules = xhci_pci|pre_start = stty) .*\n", "", text)
    return text.replace("ttyUSB[0-9]+", "ttyS1").replace("dd if=/dev/modem", "sleep 1000")


@contextmanager
def start_machine(directory, kernel, *qemu):
    """Yield a booting machine. Cut the power at the end."""
    # The same kernel, which need not decompress itself, and a clock that has no battery.
    qemu = ["-cpu", PROCESSOR, "-kernel", str(kernel), "-rtc", "base=2000-01-01", *qemu]
    options = Namespace(accel="tcg", memory=256, port=[], data=None, append=MINIMAL, qemu=qemu)
    machine = Machine(directory, options, is_quiet=True)
    try:
        yield machine
    finally:
        machine.kill()
        print(machine.console.read_text(errors="replace"))  # noqa: T201


@contextmanager
def power_on(directory, kernel, address, *qemu):
    """Boot, and yield a function that runs a script over SSH. Cut the power at the end."""

    def run(script, stdin=subprocess.DEVNULL):
        command = ssh_command(directory, [f"set -ex\n{script}"])
        return subprocess.run(command, stdin=stdin, stdout=subprocess.PIPE, text=True, check=True)

    with start_machine(directory, kernel, *qemu) as machine:
        forward = f"tcp:127.0.0.1:{machine.port}"
        for line in (f"hostfwd_remove {forward}", f"hostfwd_add {forward}-{address}:22"):
            machine.command("human-monitor-command", **{"command-line": line})
        (directory / "ssh_config").write_text(f"Port {machine.port}\n")
        machine.wait_ssh()
        yield run
