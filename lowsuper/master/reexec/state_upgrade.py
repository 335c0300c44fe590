"""Converts the state that an earlier release has saved to the current format."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.serialize import CLASS, from_plain, to_plain
from lowsuper.core.spec.model import Generation
from lowsuper.core.spec.publish import PublishedPort, connector_command
from lowsuper.core.spec.values import EnvChange
from lowsuper.linux import listener
from lowsuper.process.plan import MASTER_PREFIX, build_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    Fields = dict[str, Any]

# The fields of the flat master state of version 3, and their names in the parts of version 4.
_MASTER = {
    **{name: name for name in ("phase", "since", "hook", "booted", "dropped", "code", "due")},
    **{name: name for name in ("available_devices", "pending_devices", "buckets", "delayed")},
    "resigned": "resigned",
    "todo": "tasks",
    "touched": "touch_hooks",
    "asked": "stop_requested",
    "impatient": "forced_stop",
    "alive": "active_count",
    "unsettled": "pending_starts",
    "held": "manually_stopped",
    "lordships": "lord_of",
}
_ORDERING_SETS = {
    "waiting": "waiting",
    "blocked": "blocked",
    "coming": "starting",
    "begun": "background",
    "resting": "restart_waiting",
    "leaving": "stopping",
    "returning": "restarting",
}
_RELOADING = {
    "loading": "loading",
    "brutal": "forced",
    "parting": "old_exit_hooks",
    "again": "pending",
    "again_brutal": "pending_forced",
    "applies": "apply_pending",
}
_RELOADING_SETS = {"survivors": "survivors", "cut_short": "interrupted", "repeated": "repeated"}
_FILE_CHANGES = {
    "changed": "touched",
    "reloads": "reload_file",
    "stirred": "first_at",
    "calm": "deadline",
}
_ALIAS_FIELDS = ("name", "restart", "on_give_up", "health", "groups")  # see `DaemonTable.split`


def upgrade(fields: Fields) -> None:
    """Convert a decoded state of any supported version in place."""
    steps = _upgrade_to_2, _upgrade_to_3, _upgrade_to_4, _upgrade_to_5, _upgrade_to_6, _upgrade_to_7
    for version, step in enumerate(steps, 2):
        if fields["version"] < version:
            step(fields)


def _upgrade_to_2(fields: Fields) -> None:
    fields.setdefault("files", [])
    if fields["tee"] is not None:
        fields["tee"].setdefault("queue", [])
    for daemon_run in fields["runs"]["lives"].values():
        daemon_run.setdefault("main_status", None)
    listeners = fields["listeners"]
    for key, (fd, *file) in listeners.items():
        kind, _, rest = key.partition(" ")
        path = rest.rpartition(" ")[0]
        directory_fd = -1
        if kind == "unix":
            with suppress(OSError):  # the socket file is then never removed
                directory_fd = listener.open_directory_of(path)[0]
        listeners[key] = [fd, directory_fd, *file]


def _upgrade_to_3(fields: Fields) -> None:
    fields.update(announce=-1, stats={}, idle={})
    fields.setdefault("users", [])
    fields.setdefault("legions", None)
    fields.setdefault("partner", None)
    fields["domains"].setdefault("fences", None)
    # Version 2 lists sockets that its previous re-exec has closed.
    fields["listeners"] = {
        key: saved for key, saved in fields["listeners"].items() if saved[0] in fields["fds"]
    }
    for client in fields["access"]["clients"]:
        client.append({})
    surroundings = fields["surroundings"]
    configured = fields["spec"].get("chdir") or fields["start"]
    surroundings["return_directory"] = surroundings.pop("directory") and configured
    runs = fields["runs"]
    runs.update(smart=None, checks={})
    if runs["told"] is not None:
        runs["told"].setdefault("marks", {})
        runs["told"].update(deadlines={}, pipes={})
    for spec, _ in fields["daemons"]:
        # A daemon became ready no later than the last entry of its history.
        notes = fields["chronicles"].get(spec["name"], {}).get("notes")
        if notes:
            delay = spec.get("health_grace") or spec.get("health_every") or 0
            runs["checks"][spec["name"]] = notes[-1][0] + delay


def _upgrade_to_4(fields: Fields) -> None:
    configured = {each["name"]: each for each in fields["spec"].get("daemons", ())}
    started = {spec["name"]: spec for spec, _ in fields["daemons"]}
    for spec in (*configured.values(), *started.values()):
        _collapse_replica_sets(spec)
        if spec.get("image_ids"):
            from lowsuper.image.upgrade import upgrade_daemon

            upgrade_daemon(spec, fields["spec"])
    retrying = {
        spec["name"]
        for spec, state in fields["daemons"]
        if state.get(CLASS) in ("Backoff", "Over") or state.get("spawns", 0) > 1
    }
    old = fields["master"]
    lagging = {name for _, names in old.get("failed_rollouts", ()) for name in names}
    lagging.update(name for names, _, _ in old.get("rollouts", ()) for name in names)
    lagging.update(alias for _, alias in old.get("aside", ()))
    for name in lagging & started.keys():
        _recover_generation(started[name], fields)
    modes: dict[str, list[str]] = {}
    for name, mode in old.get("ending", ()):
        modes.setdefault(mode, []).append(name)
    fields["master"] = {
        CLASS: "MasterState",
        **_rename(old, _MASTER),
        "order": {
            CLASS: "Ordering",
            **_rename_sets(old, _ORDERING_SETS),
            "stop_queue": _as_set(name for names in modes.values() for name in names),
            "stop_modes": [[mode, _as_set(names)] for mode, names in modes.items()],
            "successions": old.get("successions", []),
        },
        "reload": {
            CLASS: "Reloading",
            **_rename(old, _RELOADING),
            **_rename_sets(old, _RELOADING_SETS),
        },
        "deployment": _convert_deployment(old, configured, started, retrying),
        "files": {CLASS: "FileChanges", **_rename(old, _FILE_CHANGES)},
    }


def _upgrade_to_5(fields: Fields) -> None:
    """Turn the sets of names that described a deployment into outcomes and planned changes."""
    deployment = fields["master"].get("deployment", {})

    def take(field: str) -> list[Any]:
        return list(deployment.pop(field, {}).get("items", ()))

    outcomes = {name: x for x in ("skipped", "unconfirmed", "failed") for name in take(x)}
    configured = {each["name"]: each for each in fields["spec"].get("daemons", ())}
    pinned = deployment.get("pinned", {}).get("items", ())
    adjusted = {*take("adjusted")}
    owners = (name for name, _ in deployment.get("old_instances", ()))
    changes: dict[str, Fields] = {
        name: {
            "method": "in-place" if name in adjusted else "one-by-one",
            "has_trial": True,
            "awaited": configured[name].get("requires", []),
        }
        for name in (*pinned, *owners)
        if name in configured
    }
    for name, node in take("new_dependencies"):
        changes.get(name, {}).setdefault("gained", []).append(node)
    for name, removed in take("retained"):
        changes.setdefault(removed, {"method": "remove", "dependents": []})["dependents"] += [name]
    deployment["outcomes"] = to_plain(frozenset(outcomes.items()))
    deployment["changes"] = [{CLASS: "Change", "name": n, **each} for n, each in changes.items()]


def _upgrade_to_6(fields: Fields) -> None:
    """Divide the planned changes into replacements, removals and progress, and name the waits."""
    order, deployment = (fields["master"].get(each, {}) for each in ("order", "deployment"))
    pairs = order.get("successions", ())
    changes = deployment.get("changes", ())
    order["successions"] = [{CLASS: "Wait", "exits": old, "starts": new} for old, new in pairs]
    deployment["undone"] = _as_set(x["name"] for x in changes if x.pop("is_undone", False))
    deployment.update(changes=[], removals=[])
    for change in changes:
        if change["method"] == "remove":
            del change["method"]
            deployment["removals"].append(change | {CLASS: "Removal"})
        else:
            deployment["changes"].append(change | {CLASS: "Replacement"})


def _rename(old: Fields, names: dict[str, str]) -> Fields:
    return {new: old[name] for name, new in names.items() if name in old}


def _rename_sets(old: Fields, names: dict[str, str]) -> Fields:
    return {name: _as_set(value) for name, value in _rename(old, names).items()}


def _as_set(names: Iterable[str]) -> object:
    return to_plain(frozenset(names))


def _collapse_replica_sets(spec: Fields) -> None:
    """Replace the dependencies on each replica of a set by one on the set."""
    sets = spec.pop("replica_sets", ())
    for key in spec.keys() & {"requires", "wants", "after"} if sets else ():
        parts = (name.rpartition("-") for name in spec[key])
        nodes = (x[0] if x[0] in sets and x[2].isdecimal() else "".join(x) for x in parts)
        spec[key] = list(dict.fromkeys(nodes))


def _recover_generation(daemon: Fields, fields: Fields) -> None:
    """Give a daemon a generation if its environment shows an earlier `env` of the master."""
    saved = fields["runs"].get("environments", {}).get(daemon["name"])
    if saved is None or daemon.keys() & {"clean_env", "image"}:
        return
    master = fields["spec"]
    surroundings = fields["surroundings"]
    pairs = (os.fsdecode(each.encode("latin-1")).partition("=") for each in saved)
    running = build_environment({name: value for name, _, value in pairs}, ()).variables
    inherited = build_environment(os.environ, ()).variables
    configured = {each["name"]: each["value"] for each in master.get("env", ())}
    overridden = {"HOME", "USER", "LOGNAME", "REPLICA"}
    overridden.update(each["name"] for each in daemon.get("env", ()))
    overridden.update(name for name, _ in surroundings["variables"])
    names = configured.keys() - overridden
    if not daemon.keys() & {"envfile", "env_default", "env_expand"}:  # else their source is unknown
        names |= (running.keys() | inherited.keys()) - overridden
    names = {name for name in names if not name.startswith(MASTER_PREFIX)}
    changed = sorted(x for x in names if running.get(x) != configured.get(x, inherited.get(x)))
    if changed:
        env = {name: value for name, value in configured.items() if name not in changed}
        env |= {x: running.get(x) for x in changed if running.get(x) != inherited.get(x)}
        daemon["generation"] = {
            CLASS: Generation.wire_name,
            **{key: master[key] for key in master.keys() & Generation.__match_args__},
            "env": to_plain(tuple(EnvChange(*each) for each in env.items())),
        }


def _differs(spec: Fields, configured: Fields) -> bool:
    """Return whether a daemon is configured otherwise than `spec`."""
    name = spec["name"]
    ignored = {"origin": None}
    return name in configured and configured[name] | ignored != spec | ignored


def _convert_deployment(
    old: Fields, configured: Fields, started: Fields, retrying: set[str]
) -> Fields:
    """Convert the rollouts and overlapping restarts of version 3."""
    failed = {name for name, _ in old.get("failed_rollouts", ())} & configured.keys()
    skipped = {name for _, names in old.get("failed_rollouts", ()) for name in names}
    outdated = {name for name, spec in started.items() if _differs(spec, configured)}
    on_trial, pinned = _convert_old_instances(old.get("aside", ()), configured, started)
    failed |= on_trial & retrying
    rollouts = []
    for names, previous_run, _ in old.get("rollouts", ()):
        # The first daemon is on trial if its restart has begun.
        current = [name for name in names[: previous_run >= 0] if name in configured]
        queue = [name for name in names[previous_run >= 0 :] if name in configured]
        done = _list_siblings(names, configured, {*names, *outdated})
        if queue or current:
            rollouts.append({CLASS: "RolloutQueue", "queue": queue, "updated": done + current})
        on_trial.update(current)
        pinned |= outdated.intersection(queue)
    return {
        CLASS: "Deployment",
        "rollouts": rollouts,
        "trials": [{CLASS: "Trial", "name": name} for name in sorted(on_trial)],
        "old_instances": old.get("aside", []),
        "pinned": _as_set(pinned | (outdated & skipped)),
        "failed": _as_set(failed),
        "skipped": _as_set(skipped & configured.keys()),
    }


def _list_siblings(names: list[str], configured: Fields, excluded: set[str]) -> list[str]:
    def set_of(name: str) -> str:
        return name.rpartition("-")[0] if configured.get(name, {}).get("replica") else name

    sets = {*map(set_of, names)}
    return [name for name in configured if set_of(name) in sets and name not in excluded]


def _convert_old_instances(
    pairs: list[list[str]], configured: Fields, started: Fields
) -> tuple[set[str], set[str]]:
    """Restore what old instances lack; return their daemons, and the aliases that are outdated."""
    owners = set[str]()
    outdated = set[str]()
    for name, alias in pairs:
        if name in configured and not configured[name].keys() & {"at", "every"}:
            kept = {key: configured[name][key] for key in configured[name].keys() & _ALIAS_FIELDS}
            original = {k: v for k, v in started[alias].items() if k not in _ALIAS_FIELDS} | kept
            started[alias]["original"] = original
            owners.add(name)
            outdated.update([alias] if _differs(original, configured) else ())
    return owners, outdated


def _upgrade_to_7(fields: Fields) -> None:
    _shorten_connector_commands([fields.get(key) for key in ("spec", "daemons", "master")])


def _shorten_connector_commands(value: object) -> None:
    """Remove the TCP ports of 1.0.0 from them, or the next `apply` would restart every pasta."""
    if isinstance(value, list):
        for part in value:
            _shorten_connector_commands(part)
    elif isinstance(value, dict):
        if "publish" in value and value["origin"]["key"] == "network":
            ports = from_plain(value["publish"], {PublishedPort.wire_name: PublishedPort})
            value["command"] = to_plain(connector_command(ports))
        _shorten_connector_commands(list(value.values()))
