"""Finds and loads the record of disabled daemons for a master."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

from lowsuper.core.base.errors import KernelError, LowsuperError
from lowsuper.core.events import ControlCommand, DisabledChanged
from lowsuper.linux import proc
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.master.config_loader import ConfigLoader
from lowsuper.process.user import resolve_master
lazy from lowsuper.control.disabled_record import DisabledRecord, configured_directory, find_record
lazy from lowsuper.core.master import disabled
lazy from lowsuper.core.spec.machine import FALLBACK
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.master.daemons.early import EarlyBootDaemons

UNDER_RUN = "lowsuper run keeps no record of disabled daemons; use stop and start"


class NoRecordError(LowsuperError):
    """The master neither reads nor writes a record."""


class RecordMover:
    """Keeps the record where the next master will look, when a reload changes that place."""

    def __init__(self, find: Callable[[MasterSpec], DisabledRecord]) -> None:
        """`find` returns the record of a configuration, or raises NoRecordError."""
        self._find = find
        self.spec: MasterSpec | None = None  # accepted by a reload, but perhaps not active yet

    def switch(self, active: MasterSpec, spec: MasterSpec) -> None:
        """Move the record to its place in a new configuration. This blocks only if it moves.

        Raises:
            LowsuperError: The record cannot be stored there. Nothing has changed.
        """
        with suppress(NoRecordError):
            old, new = self._find(self.spec or active), self._find(spec)
            is_moved = canonical_path(old.path) != canonical_path(new.path)
            if is_moved and (names := old.load(lambda _: None)):
                try:
                    new.save({*names, *new.load(lambda _: None)})
                except KernelError as error:
                    raise LowsuperError(f"cannot move the disabled daemons: {error}") from None
                with suppress(KernelError):  # the old disk may have become read-only
                    old.save(())
        self.spec = spec


def keeps_record(context: MasterContext) -> bool:
    """Return false in a jail, and for the temporary master of `lowsuper run`."""
    loader = context.config_source
    if not isinstance(loader, ConfigLoader):
        return False
    return not loader.has_controller or context.init_channel is not None


def locate(
    context: MasterContext, spec: MasterSpec | None = None, *, must_persist: bool = False
) -> DisabledRecord:
    """Return the record of a master that is not in a jail, by default for its active `spec`.

    Raises:
        NoRecordError: There is none or, with `must_persist`, a reboot would lose it.
    """
    lock = context.instance_lock
    loader = context.config_source
    spec = spec or context.spec
    is_machine = context.init_channel is not None
    if lock is None or not isinstance(loader, ConfigLoader) or not keeps_record(context):
        raise NoRecordError(UNDER_RUN)
    if is_machine and _is_fallback(spec):
        raise NoRecordError(
            "the fallback configuration ignores disabled daemons; use stop and start"
        )
    identity = None if context.dropped else resolve_master(spec)
    uid = os.geteuid() if context.dropped else None if identity is None else identity.uid
    name = lock.persistent_name(spec, loader.start_directory, loader.arguments)
    record = find_record(spec, name, uid)
    is_default = not configured_directory(spec)
    if must_persist and is_machine and is_default and proc.is_in_memory(record.directory):
        raise NoRecordError(f"{record.directory} is in memory; set state-dir to a path on a disk")
    return record


def _is_fallback(spec: MasterSpec) -> bool:
    return spec.files[:1] == (FALLBACK,)


def restore(context: MasterContext, early: EarlyBootDaemons | None = None) -> None:
    """Read the record, and stop the daemons that were not known to be disabled."""
    try:
        names = locate(context).load(context.log_line)
    except NoRecordError:
        names = context.config_source.disabled
    known = context.supervisor.master.disabled
    if added := frozenset(names).difference(known):
        stopped = tuple(
            each.name for each in context.spec.daemons if disabled.is_disabled(each, added)
        )
        for name in stopped:
            context.log.inform(f"{name}: disabled; use lowsuper enable to start it")
            if early is not None:
                early.discard(name)
        context.post_master(ControlCommand("stop", stopped))
        context.post_master(DisabledChanged((*known, *sorted(added))))
