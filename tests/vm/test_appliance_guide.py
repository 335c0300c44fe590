"""The commands in "Building an appliance" work and print the output that it shows."""

from __future__ import annotations

from machine import on_demand

from tests.support.guides import DOCS, Shell


@on_demand
def test_guide(images, tmp_path):
    with Shell(tmp_path, {"LOWSUPER": str(DOCS.parent)}) as shell:
        # appliance.sh would first provision the host, which may require the network.
        shell.run('appliance() { python "$LOWSUPER/vagrant/appliance/appliance.py" "$@"; }')
        shell.run_guide("appliance.rst", timeout=600)
