"""A daemon in a jail behaves as outside, apart from the limitations in lowsuper-jail(5)."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from tests.integration.comparisons.configurations import MASTER, Configuration, Generator
from tests.integration.comparisons.sandbox import HOME, call_in_sandbox
from tests.integration.comparisons.seeds import play_rounds
from tests.integration.comparisons.sites import Site, describe_round, observe_fresh
from tests.integration.comparisons.snapshot import Snapshot, compare, is_unused_log
from tests.support.masters import needs_root

ROOT = Path("/run/jail")
EXCLUDED = (
    "chdir",  # as an option: in a jail, the master's own relative paths start elsewhere
    "kill-domain",  # a jail implies the shim
    "hook-post-jail",  # which runs only with a jail
)
EXEMPT = (
    "master: .*",  # which is the outer process
    r"file (.*/master_(?!hook).*|.*/app\.sock): access",  # that process remains root
    "file .*/master_hook_(asap|pre_jail).*: access",  # it keeps its inherited umask
    "file .*/master_(logto|logger).*",  # so it opens logto2 at once
    ".*: namespace (mnt|pid|uts|ipc)",
    ".*: mounts",
    ".*: kill_domain",
    ".*: Seccomp",  # a jail has a default policy
    r"socket \.lowsuper\.sock: count",  # by which a daemon reaches the jailed master
)
CONFINED = (".*: Cap(Eff|Bnd)", ".*: NoNewPrivs")  # the limits of a container


def create_root() -> None:
    """Create a root directory that shows the programs and users of the sandbox."""
    for name in ("tmp", "var/tmp", "home", "root", "run"):
        (ROOT / name).mkdir(parents=True)
    for name in ("usr", "etc", "bin", "lib", "lib64"):
        if os.path.islink(f"/{name}"):
            (ROOT / name).symlink_to(os.readlink(f"/{name}"))
        elif os.path.isdir(f"/{name}"):
            (ROOT / name).mkdir()
            subprocess.run(["mount", "-n", "--rbind", f"/{name}", ROOT / name], check=True)


def run_in_jail(config: Configuration, expected: Snapshot, exempt: tuple[str, ...]) -> None:
    def is_exempt(name: str) -> bool:
        return is_unused_log(name, expected) or any(re.fullmatch(x, name) for x in exempt)

    create_root()
    site = Site(config)
    assert site.start(), describe_round(config, details=site.log)
    differences = compare(expected, site.await_snapshot(expected, is_exempt), is_exempt)
    assert not differences, describe_round(config, details=differences)


def play(seed: int) -> None:
    generator = Generator(seed, EXCLUDED)
    config = generator.draw()
    config[MASTER]["chdir"] = str(HOME)
    expected = observe_fresh(config)
    if expected is None:
        return
    is_privileged = generator.random.random() < 0.5
    config[MASTER]["namespace-keep-mount"] = str(HOME)
    config[MASTER]["namespace-standard-mounts"] = "true"
    config[MASTER] |= {"namespace": str(ROOT), "namespace-privileged": str(is_privileged)}
    call_in_sandbox(run_in_jail, config, expected, EXEMPT if is_privileged else EXEMPT + CONFINED)


@needs_root
def test_jail_equals_outside():
    play_rounds(play)
