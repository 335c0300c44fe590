"""Lazily imported modules are preloaded, because imports fail inside a jail."""

from __future__ import annotations

import compileall
import subprocess
import sys

import pytest

from lowsuper.jail import preload
from tests.unit.project.test_layers import EXTENSIONS, MODULES, foreign, own, read_imports

ROOTS = ("master.master", "master.main_loop", "core.supervisor")
NEVER_IN_A_JAIL = {
    "core.reexec": "the new program is out of reach",
    "core.base.serialize": "the same",
    "linux.inherited_fds": "the same",
    "log.handover": "the same",
    "master.reexec": "the same",
    "config": "files are read outside",
    "config.read.files": "files are read outside",
    "image": "images are resolved outside, and a jailed daemon cannot have its own",
    "check.jail": "files are read outside",
    "control.config_reader": "files are read outside",
    "sdnotify.send": "the process outside tells who has started it",
    "control.permissions": "who asks is looked at outside",
    "jail.control": "it is the process outside",
    "control.socket": "it is the process outside",
    "control.fifo": "it is the process outside",
    "stats": "a configuration with a jail and statistics is refused",
    "client": "a master is nobody's client",
    "process.deadlines": "a configuration with a jail and a legion is refused",
    "legion.master": "a configuration with a jail and a legion is refused",
    "legion.process": "the same",
    "master.legions": "the same",
    "process.credentials": "a configuration with a jail and credentials is refused",
    "log.tail": "control clients are served outside",
    "log.logger": "a configuration with a jail and such a log is refused",
    "stats.server": "a configuration with a jail and statistics is refused",
    "linux.statedir": "the runtime directory is found outside",
    "jail.setns": "the process outside shares the namespaces",
}
COMES_ALONG = {
    "probes.runner": "with the attendance, for which it is wanted",
    "linux.procfs": "for cgroups, which a jail with another root does not have",
}
BUILT_IN = {*sys.builtin_module_names, "_frozen_importlib"}
NOT_ASKED = {
    *("pwd", "grp"),  # `passwd.use_files` comes first
    *("_json", "json"),  # `jsonline` loads its dependencies at import time
}


def reach(roots):
    """Return the modules that are loaded with these, and those they import when called."""
    loaded, late, at_once, outside = set(), set(), set(), set()
    ahead = set(roots)
    while ahead:
        name = ahead.pop()
        if name in loaded or name in EXTENSIONS:
            continue
        loaded.add(name)
        imports = read_imports(name)
        ahead |= own(imports["now"])
        late |= own(imports["called"])
        at_once |= modules(imports["now"])
        outside |= modules(imports["called"])
    return loaded, late - EXTENSIONS, outside - at_once


def modules(imports):
    return {text.rpartition(".")[0] or text for text in foreign(imports)}


def test_everything_that_is_imported_late_is_preloaded():
    listed = {name for names in preload.MODULES.values() for name in names}
    ours = {name.removeprefix("lowsuper.") for name in listed if name.startswith("lowsuper.")}
    assert ours <= MODULES.keys()
    loaded, late, outside = reach({*ROOTS, *ours})
    missing = {
        name
        for name in late - loaded
        if name not in NEVER_IN_A_JAIL and name.partition(".")[0] not in NEVER_IN_A_JAIL
    }
    assert missing == set()
    # Modules preloaded for another feature are missing in a master without that feature.
    always = {name.removeprefix("lowsuper.") for name in preload.MODULES["master"]} & ours
    loaded, late, _ = reach({*ROOTS, *always})
    missing = {name for name in late - loaded - ours if name not in NEVER_IN_A_JAIL}
    assert {
        name for name in missing if name.partition(".")[0] not in NEVER_IN_A_JAIL
    } == COMES_ALONG.keys()
    assert outside - BUILT_IN - NOT_ASKED - listed == set()


def test_deferred_modules_import_only_what_is_available():
    """On failure, add the missing module to `preload.DEFERRED` or `preload.MODULES["master"]`."""
    eager = set(preload.MODULES["master"]) - set(preload.DEFERRED)
    loaded, _, _ = reach(own(eager))
    available = BUILT_IN | eager
    for name in loaded:
        available |= modules(read_imports(name)["now"])
    deferred = own(preload.DEFERRED)
    assert len(deferred) == len(preload.DEFERRED)
    for name in deferred:
        imports = read_imports(name)["now"]
        assert own(imports) - loaded - deferred - EXTENSIONS <= {"__init__"}, name
        assert modules(imports) - available == set(), name


IMPORT_DEFERRED = """
import sys
from lowsuper import importer
if sys.argv[1] == "fast":
    importer.install()
from lowsuper.core.spec.model import MasterSpec
from lowsuper.jail import preload
preload.preload(MasterSpec("test", (), ()))
preload.disable_imports()
print("lowsuper.control.handlers" in sys.modules)
sys.addaudithook(lambda event, arguments: event == "open" and print(arguments))
for name in preload.DEFERRED:
    __import__(name)
"""


@pytest.mark.parametrize(("finder", "is_eager"), [("fast", False), ("standard", True)])
def test_deferred_modules_load_without_opening_files(finder, is_eager):
    compileall.compile_dir(MODULES["__init__"].parent, quiet=1)
    output = subprocess.check_output([sys.executable, "-c", IMPORT_DEFERRED, finder], text=True)
    assert output == f"{is_eager}\n"


MATCH_WITHOUT_IMPORTS = """
import _socket, marshal, sys
from lowsuper.jail import preload
from lowsuper.probes import matcher
sys.modules.pop("warnings", None)  # a .pth file may have imported the module
matcher.drop_to_nobody = preload.disable_imports
if sys.argv[1] == "jail":
    for name in preload.MODULES["output"]:
        __import__(name)
    preload.disable_imports()
ours, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
ours.send(marshal.dumps((matcher.WATCH, 1, (sys.argv[2], None))))
ours.shutdown(_socket.SHUT_WR)
matcher.serve(theirs, opens_files=False)
assert ours.recv(9) == matcher.DONE + b"1"
"""


@pytest.mark.parametrize("place", ["jail", "host"])
@pytest.mark.parametrize("pattern", ["[[]1]", r"\N{DIGIT ONE}"])
def test_log_matcher_compiles_patterns_without_importing(place, pattern):
    subprocess.run([sys.executable, "-c", MATCH_WITHOUT_IMPORTS, place, pattern], check=True)
