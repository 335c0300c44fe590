"""The command `boot`: the master of a machine whose process 1 is lowsuper-init."""

from __future__ import annotations

import os
import sys

from lowsuper.core.errors import ConfigError
from lowsuper.core.machine import REBOOT
from lowsuper.init.steps import OVER, parse_command_line, plan_foundation, plan_machine
from lowsuper.master.reexec import MACHINE_VARIABLE
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.core.handover import SavedInit
    from lowsuper.core.machine import Machine
    from lowsuper.init.boot import Boot
    from lowsuper.init.channel import Channel

USAGE = """\
usage: lowsuper boot [FILE] [--OPTION [VALUE]]...
       lowsuper boot --plan

What lowsuper-init runs: makes a machine of a kernel that has just started, as the section
[machine] of FILE says (/etc/lowsuper/init.ini), and looks after its daemons until it is shut down.

With --plan, when the image of a machine is built and in its root file system: lets lowsuper-init
start the daemons with start = early by itself, before all this.

On the kernel's command line:
  lowsuper.config=FILE  another configuration
  lowsuper.single       a shell on the console first
  lowsuper.debug        say each step

See lowsuper(8) and lowsuper-machine(5).
"""
CONFIG = "/etc/lowsuper/init.ini"
SINGLE = "single"


def main(words: Sequence[str], serve: Callable[[Sequence[str], Channel], int]) -> int:
    """Run `lowsuper boot` and return its exit status.

    Args:
        words: what follows `boot` on the command line.
        serve: is a master with these arguments; returns its exit code.

    Raises:
        LowsuperError: this is no machine's start, or something failed without which nothing works.
    """
    if words and words[0] in ("--help", "-h"):
        sys.stdout.write(USAGE)
        return 0
    if list(words) == ["--plan"]:
        from lowsuper.init.early import main as plan

        return plan(CONFIG)
    if MACHINE_VARIABLE in os.environ:
        return go_on()
    from lowsuper.init.channel import take_channel

    channel = take_channel(os.environ)
    os.environ.setdefault("PATH", DEFAULT_PATH)  # the kernel gives none
    channel.take()
    try:
        return make_machine(words, serve, channel)
    finally:
        end_early(channel)


def end_early(channel: Channel) -> None:
    """End those daemons that lowsuper-init has started and no master has taken."""
    if channel.early is not None:
        channel.early.close()


def make_machine(
    words: Sequence[str], serve: Callable[[Sequence[str], Channel], int], channel: Channel
) -> int:
    """Take all steps of the boot, and be its master; return the exit status.

    Args:
        words: as for `main`.
        serve: as for `main`.
        channel: to lowsuper-init.

    Raises:
        LowsuperError: something failed without which nothing works.
    """
    from lowsuper.init.boot import (
        Boot,
        RestartError,
        StoppedError,
        find_facts,
        mark,
        read_command_line,
        resume,
    )
    from lowsuper.init.channel import DOWN, SHELL
    from lowsuper.log.master import Log

    if channel.is_resumed:
        resume()
    facts = find_facts()
    log = Log()  # with /proc it waits for no console

    def say(line: str) -> None:
        log.put(line)
        log.flush()

    boot = Boot(say, channel)
    try:
        boot.take(plan_foundation(facts))
        wishes = parse_command_line(read_command_line())
        boot.is_debug = wishes.is_debug
        if wishes.is_single and mark(SINGLE):
            say("boot: lowsuper.single: here is a shell; the boot goes on when it ends")
            channel.send(SHELL)
            return 0
        if not words or words[0].startswith("-"):
            words = (wishes.config or CONFIG, *words)
        if boot.is_debug:
            boot.tell()
        prepare(words, boot)
        channel.failures = boot.failures
    except RestartError as error:
        say(f"boot: {error}: the machine starts again")
        end_early(channel)  # which would have no time after the next word
        channel.send(DOWN, REBOOT)
        return 0
    except StoppedError as error:
        say(f"boot: {error}")
        end_early(channel)
        channel.finish()
        return 0
    finally:
        log.drain()
    code = serve(words, channel)
    channel.finish()
    return code


def go_on() -> int:
    """Go on where another program was the master of this machine; return the exit code.

    Raises:
        LowsuperError: there was none.
    """
    from lowsuper.init.channel import Channel
    from lowsuper.master.resume import main as resume

    channels: list[Channel] = []

    def take(known: SavedInit) -> Channel:
        channels.append(Channel.resume(known))
        return channels[0]

    code = resume(MACHINE_VARIABLE, take)
    for channel in channels:
        channel.finish()
    return code


def prepare(words: Sequence[str], boot: Boot) -> None:
    """Read the configuration for its [machine], and do what that says and was not done yet.

    What is wrong is said by who reads it for the daemons, when all file systems are there.
    """
    from lowsuper.init.boot import find_facts, write_progress

    machine = read_machine(words)
    facts = find_facts(machine)
    boot.take(plan_machine(machine, facts))
    if not facts.progress.is_over:
        write_progress(OVER)
    if any(each.dhcp for each in machine.links):
        from lowsuper.network.dhcp import install

        install()


def read_machine(words: Sequence[str]) -> Machine:
    """Return what the configuration says of the machine, as far as it can be understood."""
    from lowsuper.config.files import load_config
    from lowsuper.core.machine import Machine

    try:
        spec = load_config(words, os.environ)
    except ConfigError as error:
        if error.spec is None:
            return Machine()
        spec = error.spec
    return spec.machine or Machine()
