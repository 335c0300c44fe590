"""A new master converts an older state, unless it cannot talk to the auxiliary processes."""

from __future__ import annotations

import os
import re
import struct
from hashlib import sha256
from importlib import import_module
from pathlib import Path

import pytest

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.base.serialize import find_classes, from_plain, to_plain
from lowsuper.core.master.states import Deployment, Rollout, Trial
from lowsuper.core.reload.changes import Removal, Replacement
from lowsuper.core.reload.succession import Wait
from lowsuper.linux.native import ffi, lib
from lowsuper.master.reexec import resume, state_file, state_upgrade


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("lowsuper.legion.agent", "main"),
        ("lowsuper.network.link_helper", "main"),
        ("lowsuper.network.dhcp", "main"),
        ("lowsuper.cli", "main"),
        ("lowsuper.cli", "main_and_exit"),
        ("lowsuper.pytest_plugin", "services"),
        ("lowsuper.linux.bytecode_archive", "ARCHIVE"),
    ],
)
def test_module_that_other_releases_load_by_name_stays(module, name):
    assert hasattr(import_module(module), name)
    design = Path(__file__).parents[3] / "docs/design.rst"
    assert f"``{module}``" in design.read_text(encoding="utf-8")


def round_trip(protocol):
    fd = state_file.write({"version": state_file.VERSION, "release": "0", "tongue": protocol})
    try:
        return state_file.read(fd)
    finally:
        os.close(fd)


@pytest.mark.parametrize("difference", [-1, 1])
def test_only_the_same_protocol_version_is_accepted(difference):
    assert round_trip(lib.LOWSUPER_PROTOCOL_VERSION)["tongue"] == lib.LOWSUPER_PROTOCOL_VERSION
    with pytest.raises(LowsuperError):
        round_trip(lib.LOWSUPER_PROTOCOL_VERSION + difference)


def upgrade(master, configured=(), started=()):
    fields = {
        "version": 3,
        "runs": {},
        "master": {"class": "Master", **master},
        "spec": {"daemons": list(configured)},
        "daemons": [(each, {}) for each in started],
    }
    state_upgrade.upgrade(fields)
    return from_plain(fields["master"], find_classes(resume.MODULES))


# Every field of the master in version 3, other than those of deployments.
FLAGS = "booted dropped loading brutal again again_brutal asked impatient applies"
NUMBERS = "alive unsettled since code stirred calm"
NAMES = (
    "todo touched waiting parting held returning due begun cut_short lordships changed resting "
    "coming leaving blocked repeated survivors available_devices pending_devices"
)
VERSION_3 = {
    **dict.fromkeys(FLAGS.split(), True),
    **dict.fromkeys(NUMBERS.split(), 7),
    **{name: ["a"] for name in NAMES.split()},
    **{name: [["a", "b"]] for name in ("ending", "buckets", "delayed", "resigned", "aside")},
    **dict.fromkeys(("phase", "hook", "reloads"), "running"),
    "successions": [[["a"], ["b"]]],
}


def test_each_field_of_version_3_has_its_own_place():
    states = {upgrade({name: value}) for name, value in VERSION_3.items()}
    assert len(states | {upgrade({})}) == len(VERSION_3) + 1


def replicas(*releases):
    return [
        {"name": f"web-{number}", "replica": number, "command": release}
        for number, release in enumerate(releases, 1)
    ]


def test_rollout_of_version_3_continues_where_it_was():
    saved = {"rollouts": [[["web-2", "web-3"], 1, 0]]}
    state = upgrade(saved, replicas("new", "new", "new"), replicas("new", "new", "old"))
    assert state.deployment.replace(replacements=()) == Deployment(
        (),
        (Rollout(("web-3",), ("web-1", "web-2")),),
        (Trial("web-2"),),
        pinned=frozenset({"web-3"}),
    )


def test_replicas_that_a_rollout_of_version_3_skipped_stay_on_their_release():
    saved = {"failed_rollouts": [["web-1", ["web-2"]]]}
    deployment = upgrade(saved, replicas("new", "new"), replicas("new", "old")).deployment
    assert (deployment.find("failed"), deployment.pinned) == ({"web-1"}, {"web-2"})


def test_sets_of_version_4_become_changes_and_outcomes():
    sets = {
        "pinned": ("web-2", "web-3"),
        "adjusted": ("web-3",),
        "new_dependencies": (("web-2", "pg"),),
        "retained": (("web-2", "db"),),
        "failed": ("web-1",),
        "skipped": ("web-1", "web-2"),
    }
    saved = {name: to_plain(frozenset(items)) for name, items in sets.items()}
    master = {"class": "MasterState", "deployment": {"class": "Deployment", **saved}}
    daemons = [each | {"requires": ["pg"]} for each in replicas("new", "new", "new")]
    state_upgrade.upgrade({"version": 4, "master": master, "spec": {"daemons": daemons}})
    deployment = from_plain(master, find_classes(resume.MODULES)).deployment
    assert deployment.outcomes == {("web-1", "failed"), ("web-2", "skipped")}
    assert deployment.replacements == (
        Replacement("web-2", "one-by-one", has_trial=True, awaited=("pg",), gained=("pg",)),
        Replacement("web-3", "in-place", has_trial=True, awaited=("pg",)),
    )
    assert deployment.removals == (Removal("db", dependents=("web-2",)),)


def test_changes_of_version_5_are_divided():
    changes = [
        {"class": "Change", "name": "web", "method": "one-by-one", "is_undone": True},
        {"class": "Change", "name": "db", "method": "remove", "substitutes": ["pg"]},
    ]
    master = {
        "class": "MasterState",
        "order": {"class": "Ordering", "successions": [[["db"], ["pg"]]]},
        "deployment": {"class": "Deployment", "changes": changes},
    }
    state_upgrade.upgrade({"version": 5, "master": master})
    state = from_plain(master, find_classes(resume.MODULES))
    assert state.order.waits == (Wait(("db",), ("pg",)),)
    assert state.deployment == Deployment(
        (Replacement("web", "one-by-one"),),
        removals=(Removal("db", substitutes=("pg",)),),
        undone=frozenset({"web"}),
    )


def test_dependencies_of_version_3_on_all_replicas_become_one():
    proxy = {"name": "proxy", "requires": ["db-1", "web-1", "web-2"], "replica_sets": ["web"]}
    upgrade({}, [proxy])
    assert proxy == {"name": "proxy", "requires": ["db-1", "web"]}


HEADERS = Path(__file__).resolve().parents[3] / "csrc" / "protocol"
MESSAGE_TYPES = (
    *("enum lowsuper_op", "struct lowsuper_message", "enum lowsuper_guard_op"),
    *("enum lowsuper_guard_flag", "struct lowsuper_guard_msg", "enum lowsuper_tee_limits"),
    *("enum lowsuper_tee_op", "struct lowsuper_tee_msg", "struct lowsuper_ring"),
    *("enum lowsuper_log_op", "struct lowsuper_log_msg", "struct lowsuper_tee_loss"),
    *("enum lowsuper_init_op", "struct lowsuper_init_message"),
)
KNOWN = {1: "a981aaedaf4d"}


def test_message_formats_match_the_protocol_version():
    """A changed layout requires a new version; a rename or an appended enum value does not."""
    text = "".join(path.read_text() for path in HEADERS.glob("*.h"))
    text = re.sub(r"/\*.*?\*/", "", text, flags=re.DOTALL)
    definitions = [re.search(rf"{each} {{.*?}};", text, re.DOTALL)[0] for each in MESSAGE_TYPES]
    digest = sha256(" ".join("".join(definitions).split()).encode()).hexdigest()[:12]
    version = int(re.search(r"LOWSUPER_PROTOCOL_VERSION = (\d+)", text)[1])
    assert KNOWN.get(version) == digest, (
        "the messages changed; if older auxiliary processes would not understand them, raise "
        "LOWSUPER_PROTOCOL_VERSION; then update the digest here"
    )


ROOT = Path(__file__).resolve().parents[3]
DECLARATION = re.compile(r"(?m)^(\w+) = Struct\(.*  # (struct lowsuper_\w+)")
LAYOUTS = [
    (".".join(path.relative_to(ROOT).with_suffix("").parts), *found)
    for path in sorted((ROOT / "lowsuper").rglob("*.py"))
    for found in DECLARATION.findall(path.read_text())
]


def list_python_fields(layout):
    """Yield the offset, size and signedness of each value in a format of the module struct."""
    prefix = layout.format[0] if layout.format[0] in "=<>!" else ""
    for count, code in re.findall(r"(\d*)([a-zA-Z])", layout.format):
        for _ in range(int(count or 1)):
            prefix += "B" if code == "s" else code
            size = struct.calcsize("=B" if code == "s" else f"={code}")
            yield struct.calcsize(prefix) - size, size, code in "bhiq"


def list_c_fields(name):
    """Yield the same for each field of a C structure, and for each element of its arrays."""
    for _, field in ffi.typeof(name).fields:
        item, count = field.type, 1
        if item.kind == "array":
            item, count = item.item, item.length
        for index in range(count):
            size = ffi.sizeof(item)
            yield field.offset + index * size, size, item.cname.startswith("int")


@pytest.mark.parametrize(("module", "variable", "name"), LAYOUTS)
def test_layout_matches_the_c_structure(module, variable, name):
    """The structures that Python packs by hand, for speed, have the layout that C gives them."""
    layout = getattr(import_module(module), variable)
    assert list(list_python_fields(layout)) == list(list_c_fields(name))
    assert layout.size == ffi.sizeof(name)
