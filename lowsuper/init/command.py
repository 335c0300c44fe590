"""The `lowsuper boot` subcommand, which lowsuper-init runs to boot the system."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence

from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError, LowsuperError
from lowsuper.core.base.options import HELP, OPERAND, OptionParser, OptionSpec
from lowsuper.core.spec.machine import DATA_DISK_FIELDS, FALLBACK, REBOOT, MachineSpec
from lowsuper.init import dhcp_names, recovery
from lowsuper.init.boot import (
    BootInterruptedError,
    BootRunner,
    RebootRequiredError,
    read_command_line,
    read_system_state,
    retry_failed_steps,
    write_progress,
)
from lowsuper.init.channel import DOWN, SHELL, InitChannel, open_channel
from lowsuper.init.fallback import (
    has_alternative,
    leave_fallback,
    record_failed_start,
    require_daemons,
    select_config,
)
from lowsuper.init.markers import create_marker
from lowsuper.init.roots import (
    describe_failed_root,
    describe_rollback,
    is_trial_boot,
    record_trial_failure,
)
from lowsuper.init.steps import (
    OVER,
    parse_command_line,
    plan_base_system,
    plan_machine,
    plan_network,
)
from lowsuper.log.master import MasterLog
from lowsuper.master.config_loader import ConfigLoader
from lowsuper.master.reexec.execute import BOOT_REEXEC_VARIABLE
from lowsuper.network.dhcp import install
from lowsuper.process.plan import DEFAULT_PATH
lazy from lowsuper.core import usage_texts
lazy from lowsuper.core.saved_state import SavedInit
lazy from lowsuper.init.early import main as plan
lazy from lowsuper.master.reexec.resume import main as resume

CONFIG = "/etc/lowsuper/init.ini"
SINGLE = "single"
MAX_TRIAL_CRASHES = 3
PLAN = OptionSpec("plan")


def main(arguments: Sequence[str], serve: Callable[[Sequence[str], InitChannel], int]) -> int:
    """Run `lowsuper boot` and return its exit status.

    Args:
        arguments: Command line arguments after `boot`.
        serve: Runs the master with the given arguments and returns its exit status.

    Raises:
        LowsuperError: The caller is not lowsuper-init, or an essential boot step failed.
    """
    # Only the first argument can be an option of `boot`. The others belong to the master.
    parser = OptionParser(arguments, (HELP, PLAN))
    option, _ = next(parser.parse_known(), (OPERAND, ""))
    if option == HELP.name:
        sys.stdout.write(usage_texts.BOOT)
        return 0
    if option == PLAN.name and not parser.remaining:
        return plan(CONFIG)
    if BOOT_REEXEC_VARIABLE in os.environ:
        return resume_after_reexec()
    channel = open_channel(os.environ)
    os.environ.setdefault("PATH", DEFAULT_PATH)  # the kernel does not set PATH
    channel.receive()
    try:
        return boot_system(arguments, serve, channel)
    finally:
        stop_early_daemons(channel)


def stop_early_daemons(channel: InitChannel) -> None:
    """Stop the early daemons that the master has not adopted from lowsuper-init."""
    if channel.early is not None:
        channel.early.close()


def boot_system(
    arguments: Sequence[str],
    serve: Callable[[Sequence[str], InitChannel], int],
    channel: InitChannel,
) -> int:
    """Execute the boot steps, run the master and return its exit status.

    Raises:
        LowsuperError: An essential boot step failed.
    """
    if channel.is_resumed:
        retry_failed_steps()
        leave_fallback()
    system = read_system_state()
    log = MasterLog()  # needs /proc to write to the console without blocking

    def log_line(line: str) -> None:
        log.put(line)
        log.flush()

    boot = BootRunner(log_line, channel)
    try:
        boot.run_steps(plan_base_system(system))
        options = parse_command_line(read_command_line())
        boot.is_debug = options.is_debug
        if options.is_single and create_marker(SINGLE):
            log_line("boot: lowsuper.single: starting a shell; exit it to continue booting")
            channel.send(SHELL)
            return 0
        report_recovery(boot, channel)
        if not arguments or arguments[0].startswith("-"):
            arguments = (options.config or CONFIG, *arguments)
        arguments = select_config(arguments, boot)
        if boot.is_debug:
            boot.flush_debug_log()
        prepare(arguments, boot)
        if not os.path.exists(FALLBACK):
            boot.finish_disks()
        channel.failures = boot.failures
        channel.validate_startup = require_daemons
        channel.has_alternative = has_alternative()
    except RebootRequiredError as error:
        log_line(f"boot: {error}; rebooting")
        record_trial_failure(str(error))
        stop_early_daemons(channel)  # after DOWN they would have no time to stop
        channel.send(DOWN, REBOOT)
        return 0
    except BootInterruptedError as error:
        log_line(f"boot: {error}")
        stop_early_daemons(channel)
        channel.finish()
        return 0
    finally:
        log.drain()
    code = serve(arguments, channel)
    recovery.record_exit(was_up=channel.is_up)
    channel.finish()
    if code and not (channel.is_up or channel.is_stopping):
        boot.allow_writes()
        record_failed_start(arguments, code, channel)
    return code


def report_recovery(boot: BootRunner, channel: InitChannel) -> None:
    """Report a rollback, a failed root or a crashed master, and find the completed oneshots.

    Raises:
        RebootRequiredError: The master of an update keeps crashing, so it cannot confirm it.
    """
    crashes = 0
    try:
        crashes, channel.completed = recovery.record_start(), recovery.read_completed()
    except OSError as error:  # a full /run must not prevent the start
        boot.report_failure(f"cannot record the start of the master: {error}")
    if crashes >= MAX_TRIAL_CRASHES and is_trial_boot():
        raise RebootRequiredError("the master of the updated system keeps crashing")
    if rollback := describe_rollback():
        boot.report_failure(rollback)
    if notice := describe_failed_root():
        channel.notices.append(notice)
    if crashes:
        channel.notices.append(
            f"lowsuper-init restarted the master after a crash ({crashes} so far)"
        )
    for notice in channel.notices:
        boot.report_failure(notice)


def resume_after_reexec() -> int:
    """Resume the boot master after a re-exec and return its exit status.

    Raises:
        LowsuperError: There is no saved state to resume from.
    """
    channels: list[InitChannel] = []

    def restore_channel(saved: SavedInit) -> InitChannel:
        channels.append(InitChannel.resume(saved))
        return channels[0]

    code = resume(BOOT_REEXEC_VARIABLE, restore_channel)
    for channel in channels:
        recovery.record_exit(was_up=channel.is_up)
        channel.finish()
    return code


def prepare(arguments: Sequence[str], boot: BootRunner) -> None:
    """Execute the outstanding boot steps of the [machine] section.

    Configuration errors are reported later by the master, once all file systems are mounted.
    """
    machine = read_machine(arguments)
    system = read_system_state(machine)
    boot.configure(machine, system)
    boot.run_steps(plan_machine(machine, system))
    if not system.progress.is_complete:
        if machine.mounts or machine.fstab:
            machine = add_data_disk_settings(machine, arguments, boot)
        system = read_system_state(machine)
        boot.configure(machine, system)
        for name in {each.link.name for each in machine.links if each.replaces_dhcp}:
            create_marker(dhcp_names.MARKER + name)
        boot.run_steps(plan_network(machine, system))
        write_progress(OVER)
    try:
        install(machine.links)
    except OSError as error:  # the daemons that need no lease can still run
        boot.report_failure(f"dhcp: {error}")


def add_data_disk_settings(
    image: MachineSpec, arguments: Sequence[str], boot: BootRunner
) -> MachineSpec:
    """Read the configuration again, now that the disks are mounted, and use it if it is valid.

    A mount can hide the image's default file. The device must not become unreachable by that.
    """
    try:
        spec = ConfigLoader(list(arguments), "/", boot.channel).read(is_reload=False, fetch=False)
    except LowsuperError, OSError:
        boot.report_failure("invalid configuration; using no [machine] keys from data disks")
        return image
    machine = image.replace(**{x: getattr(spec.machine or image, x) for x in DATA_DISK_FIELDS})
    return machine.replace(links=machine.links or image.links)


def read_machine(arguments: Sequence[str]) -> MachineSpec:
    """Return the [machine] settings, ignoring configuration errors."""
    try:
        spec = load_config(arguments, os.environ, is_machine=True)
    except ConfigError as error:
        if error.spec is None:
            return MachineSpec()
        spec = error.spec
    return spec.machine or MachineSpec()
