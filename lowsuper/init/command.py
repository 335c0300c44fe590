"""The `lowsuper boot` subcommand, which lowsuper-init runs to boot the system."""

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

Set up the system according to the [machine] section of FILE, then supervise
its daemons until shutdown. This command is run by lowsuper-init.
FILE defaults to /etc/lowsuper/init.ini.

With --plan, write the plan that lets lowsuper-init start daemons marked
start = early before the master. Run it inside the root file system when
building the system image.

Kernel command line options:
  lowsuper.config=FILE  use a different configuration file
  lowsuper.single       start a shell on the console before booting
  lowsuper.debug        log every boot step

See lowsuper(8) and lowsuper-machine(5).
"""
CONFIG = "/etc/lowsuper/init.ini"
SINGLE = "single"


def main(words: Sequence[str], serve: Callable[[Sequence[str], Channel], int]) -> int:
    """Run `lowsuper boot` and return its exit status.

    Args:
        arguments: Command line arguments after `boot`.
        serve: Runs the master with the given arguments and returns its exit status.

    Raises:
        LowsuperError: The caller is not lowsuper-init, or an essential boot step failed.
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
    os.environ.setdefault("PATH", DEFAULT_PATH)  # the kernel does not set PATH
    channel.take()
    try:
        return make_machine(words, serve, channel)
    finally:
        end_early(channel)


def end_early(channel: Channel) -> None:
    """Stop the early daemons that the master has not adopted from lowsuper-init."""
    if channel.early is not None:
        channel.early.close()


def make_machine(
    words: Sequence[str], serve: Callable[[Sequence[str], Channel], int], channel: Channel
) -> int:
    """Execute the boot steps, run the master and return its exit status.

    Raises:
        LowsuperError: An essential boot step failed.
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
    log = Log()  # needs /proc to write to the console without blocking

    def say(line: str) -> None:
        log.put(line)
        log.flush()

    boot = Boot(say, channel)
    try:
        boot.take(plan_foundation(facts))
        wishes = parse_command_line(read_command_line())
        boot.is_debug = wishes.is_debug
        if wishes.is_single and mark(SINGLE):
            say("boot: lowsuper.single: starting a shell; exit it to continue booting")
            channel.send(SHELL)
            return 0
        if not words or words[0].startswith("-"):
            words = (wishes.config or CONFIG, *words)
        if boot.is_debug:
            boot.tell()
        prepare(words, boot)
        channel.failures = boot.failures
    except RestartError as error:
        say(f"boot: {error}; rebooting")
        end_early(channel)  # after DOWN they would have no time to stop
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
    """Resume the boot master after a re-exec and return its exit status.

    Raises:
        LowsuperError: There is no saved state to resume from.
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
    """Execute the outstanding boot steps of the [machine] section.

    Configuration errors are reported later by the master, once all file systems are mounted.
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
    """Return the [machine] settings, ignoring configuration errors."""
    from lowsuper.config.files import load_config
    from lowsuper.core.machine import Machine

    try:
        spec = load_config(words, os.environ)
    except ConfigError as error:
        if error.spec is None:
            return Machine()
        spec = error.spec
    return spec.machine or Machine()
