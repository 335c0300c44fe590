"""Wait for the result of `apply`, including the recovery from a failure."""

from __future__ import annotations

from contextlib import suppress

from lowsuper.client.connection import ClientError
from lowsuper.client.startup import EventWaiter, abridge, await_up, name_set

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection
    from typing import Any

    from lowsuper.client.daemon import Daemon
    from lowsuper.client.startup import MasterClient, ProgressCallback

    Plan = dict[str, dict[str, Any]]  # by daemon name; see `diff` in lowsuper-control(7)


def await_deployment(
    master: MasterClient,
    response: dict[str, Any],
    end: float | None,
    on_progress: ProgressCallback | None,
) -> None:
    """Wait until the daemons of an `apply` are up; see `startup.await_up`."""
    changes, runs = response.get("changes", {}), response.get("runs", {})
    rejoins = any(key.startswith("legion") for key in changes.get("master", ()))
    try:
        await_up(master, runs, end, on_progress, rejoins=rejoins)
    except ClientError as error:
        if error.code not in ("failed", "timeout"):
            raise
        plan, answer = changes.get("plan", {}).get("daemons", {}), error.answer
        advice = ""
        with suppress(ClientError):  # the failure itself matters more
            if "changes" in response:  # the key has no effect on `start` and `restart`
                advice = _suggest_stop_first(master.status().values(), plan, runs)
            if returning := _find_returning(plan, answer.get("failed", "")):
                answer["outlook"] = _await_return(master, returning, end, on_progress)
        raise type(error)(error.code, error.message + advice, answer) from None


def _suggest_stop_first(daemons: Collection[Daemon], plan: Plan, runs: Collection[str]) -> str:
    """Name the remedy if a migration or a new daemon is stuck beside one that requires it."""
    # What a substitute may lack is held by the daemon that it replaces.
    started = {*runs}.difference(*(each.get("substitutes", ()) for each in plan.values()))
    stuck = {
        each.name
        for each in daemons
        if each.name in started and not (each.ready or each.state in ("done", "waiting", "stopped"))
        if each.type == "oneshot" or plan.get(each.name, {}).get("method") == "add"
    }
    nodes = stuck.union(map(name_set, stuck))
    holders = {
        name_set(each.name.partition("~")[0])
        for each in daemons
        if each.is_active and each.ready
        if nodes.intersection((*each.requires, *plan.get(each.name, {}).get("awaits", ())))
    }
    if not holders:
        return ""
    names = abridge(sorted(holders))
    return f"; if it needs a lock or port that {names} still holds, set stop_first = true there"


def _find_returning(plan: Plan, failed: str) -> dict[str, bool]:
    """Map the daemons that come back because of a failure to whether they were removed."""
    return {
        name: "substitutes" in fields
        for name, fields in plan.items()
        if failed in fields.get("substitutes", ())
        or (fields.get("reverts") and name_set(name) == name_set(failed))
    }


def _await_return(
    master: MasterClient,
    returning: dict[str, bool],
    end: float | None,
    on_progress: ProgressCallback | None,
) -> str:
    """Wait until the previous release has been started again, and say whether it is serving."""

    def is_pending(daemon: Daemon) -> bool:
        if daemon.state == "waiting":
            return not vars(daemon).get("blocked_by")
        is_due = daemon.state == "stopped" and returning[daemon.name]
        is_moving = daemon.state in ("starting", "stopping") or daemon.rollout in (
            "queued",
            "active",
        )
        return is_due or is_moving or (daemon.state == "running" and not daemon.ready)

    with EventWaiter(master, end, on_progress, "in time") as waiter:
        while True:
            daemons = master.status().values()
            pending = [x.name for x in daemons if x.name in returning and is_pending(x)]
            if not pending:
                break
            waiter.wait(pending)
    old = (x for x in daemons if x.name.partition("~")[0] in returning)
    if serving := [each.name for each in old if each.is_active and each.ready]:
        return f"serving with the previous settings: {abridge(serving)}"
    return f"not serving with the previous settings either: {abridge(list(returning))}"
