"""The commands in "Building an appliance" work and print the output that it shows."""

from __future__ import annotations

import re
import subprocess
import sys

from machine import on_demand
from target import ARCHITECTURES, Target

from tests.support.guides import DOCS, Shell

GUIDE = DOCS / "appliance.rst"


@on_demand
def test_guide(images, tmp_path):
    with Shell(tmp_path, {"LOWSUPER": str(DOCS.parent)}) as shell:
        # appliance.sh would first provision the host, which may require the network.
        # The delay after a failure keeps the retries from starving the guest.
        program = 'python "$LOWSUPER/vagrant/appliance/appliance.py"'
        shell.run(f'appliance() {{ {program} "$@" || {{ sleep 3; false; }}; }}')
        shell.run_guide("appliance.rst", timeout=600)


@on_demand
def test_cross_compiling(images, tmp_path):
    target = Target(ARCHITECTURES["arm64"])
    (tmp_path / ".venv").symlink_to(sys.prefix)
    names = ("csrc", "docs", "lowsuper", "vagrant/appliance")
    subprocess.run(("cp", "-r", "--parents", *names, tmp_path), cwd=DOCS.parent, check=True)
    (script,) = re.findall(r"(?m)^    sysroot=.*\n(?:    .*\n)+", GUIDE.read_text())
    script = re.sub(r".*pip install.*", "", script)  # the tests already require docutils
    subprocess.run(("sh", "-ec", script), cwd=tmp_path, check=True)
    assert (tmp_path / "staging/bin/lowsuper").exists()
    for name in ("lowsuper-init", "lowsuper-helper", "_native.abi3.so", "_record.abi3.so"):
        header = (tmp_path / "staging/lowsuper" / name).read_bytes()
        assert header[18] == target.architecture.elf_machine
    subprocess.run((target.emulator, tmp_path / "staging/lowsuper/lowsuper-init", "-V"), check=True)


@on_demand
def test_kernel_options_are_enabled_in_debians_kernel(images):
    kernel = Target(ARCHITECTURES["armhf"]).kernel
    config = kernel.with_name(kernel.name.replace("vmlinuz", "config")).read_text()
    table = GUIDE.read_text().partition("\nBasic operation")[2].partition("\n===")[0]
    options = set(re.findall(r"(?<= )[A-Z][A-Z0-9_]+\b", table))
    assert options - set(re.findall(r"(?m)^CONFIG_(\w+)=[ym]", config)) == {"OABI_COMPAT"}
