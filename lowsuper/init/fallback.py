"""Keeps a system reachable when the master cannot start with its configuration.

The failing master writes `DEGRADED` and exits. lowsuper-init starts another master, which finds
that file and reads `FALLBACK` instead. A new process inherits nothing from the failed start.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from lowsuper.config.advice.diagnostics import format_error_lines
from lowsuper.core.base.errors import EXIT_CONFIG, ConfigError, LowsuperError
from lowsuper.core.spec.machine import DEGRADED, FALLBACK
from lowsuper.core.spec.model import is_dhcp_client, whole_file_origin
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.init.boot import (
    RebootRequiredError,
    retry_failed_steps,
)
from lowsuper.init.markers import create_marker
from lowsuper.init.roots import is_trial_boot, record_trial_failure
from lowsuper.master.config_loader import ConfigLoader
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.init.boot import BootRunner
lazy from lowsuper.init.channel import InitChannel

RETRIES = 2  # for failures that may be temporary; lowsuper-init allows five starts in total


def select_config(arguments: Sequence[str], boot: BootRunner) -> Sequence[str]:
    """Return the master's arguments, replaced by the fallback if an earlier master selected it.

    Raises:
        RebootRequiredError: The failure occurred in an update, which a reboot rolls back.
    """
    if not os.path.exists(DEGRADED):
        return arguments
    if is_trial_boot():
        raise RebootRequiredError(
            "the master cannot start with the configuration of the updated system"
        )
    boot.report_failure(f"degraded boot: using {FALLBACK}; see {DEGRADED} for the reason")
    return (FALLBACK,)


def has_alternative() -> bool:
    """Return whether a failed start leads to the fallback configuration or to the old root."""
    return not os.path.exists(DEGRADED) and (os.path.exists(FALLBACK) or is_trial_boot())


def require_daemons(spec: MasterSpec) -> None:
    """Reject a configuration without daemons if there is a fallback or an old root to boot.

    Raises:
        ConfigError: There are no daemons other than the generated DHCP clients.
    """
    if all(map(is_dhcp_client, spec.daemons)) and has_alternative():
        origin = whole_file_origin(spec)
        advice = "check whether the file is empty or truncated"
        raise ConfigError([ConfigProblem(origin, "no daemons are defined", advice=advice)])


def leave_fallback() -> None:
    """Try the regular configuration again, since it may have been repaired in a shell."""
    if os.path.exists(DEGRADED):
        os.unlink(DEGRADED)


def record_failed_start(arguments: Sequence[str], status: int, channel: InitChannel) -> None:
    """Record why a start has failed, and select the fallback unless it should be retried."""
    if not has_alternative():
        return
    lines = [f"the master cannot start with {arguments[0]}: exit status {status}"]
    startup = channel.startup
    retries = 0 if startup is not None and startup.has_timed_out else RETRIES
    try:
        if status == EXIT_CONFIG:
            lines += _list_errors(arguments, channel)
        elif any(create_marker(f"failed-start.{count}") for count in range(retries)):
            return
        elif startup is not None:
            lines += startup.describe_failure()
        record_trial_failure("; ".join(each for each in lines if ": warning: " not in each))
        if not os.path.exists(FALLBACK):
            return
        retry_failed_steps()  # also allows the steps of the fallback's [machine] section to run
        with open(DEGRADED, "w", encoding="utf-8", errors="backslashreplace") as file:
            os.fchmod(file.fileno(), 0o600)  # the errors quote the configuration
            file.writelines(f"{line}\n" for line in lines)
    except OSError as error:
        raise LowsuperError(f"boot: cannot select {FALLBACK}: {error}") from error


def _list_errors(arguments: Sequence[str], channel: InitChannel) -> Sequence[str]:
    try:
        require_daemons(ConfigLoader(list(arguments), "/", channel).read(is_reload=False))
    except LowsuperError as error:
        return list(format_error_lines(error))
    return ()
