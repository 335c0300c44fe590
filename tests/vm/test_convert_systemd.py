"""Compares generated services under systemd and under the converted configuration."""

from __future__ import annotations

import random

import pytest
from machine import FULL_VMS

from lowsuper.convert.command import convert
from tests.support.convert_inputs import RECORDER, count_finished, parse_records, systemd_service
from tests.support.effort import times

pytestmark = pytest.mark.xdist_group("machine")

DIRECTORY, UNITS = "/var/tmp/generated", "/run/systemd/system"
# The services start simultaneously. In emulation, 20 can take longer than their start timeout.
NAMES = [f"generated-{number}" for number in range(5 if FULL_VMS else 20)]


def take_records(machine):
    """Return and clear the runs that were recorded for each service."""
    text = machine.run(
        f"cd {DIRECTORY}; for name in {' '.join(NAMES)}; do touch $name; cat $name; echo @; "
        ": >$name; : >$name.part; chmod 666 $name $name.part; done"
    )
    return dict(zip(NAMES, map(parse_records, text.split("@")), strict=False))


@pytest.fixture
def host(machine):
    machine.run(f"mkdir -p {DIRECTORY} " + " ".join(f"{UNITS}/{name}.service.d" for name in NAMES))
    machine.write(f"{DIRECTORY}/record", RECORDER)
    machine.run(f"chmod 755 {DIRECTORY} {DIRECTORY}/record")
    take_records(machine)
    yield machine
    machine.run(
        "systemctl stop 'generated-*'; systemctl reset-failed 'generated-*'; "
        f"rm -rf {DIRECTORY} {UNITS}/generated-*; systemctl daemon-reload"
    )


@pytest.mark.parametrize("seed", range(times(1)))
def test_generated_services_run_as_under_systemd(host, tmp_path, seed):
    rng, config = random.Random(seed), "[daemon:idle]\ncommand = sleep 1000\n"
    sources = {name: systemd_service(rng, name, DIRECTORY) for name in NAMES}
    for name, (unit, drop_in, variables) in sources.items():
        (tmp_path / f"{name}.service.d").mkdir()
        for file, text in ((f"{name}.service", unit), (f"{name}.service.d/a.conf", drop_in)):
            (tmp_path / file).write_text(text)
            host.write(f"{UNITS}/{file}", text)
        host.write(f"{DIRECTORY}/{name}.env", variables)
        config += convert(str(tmp_path / f"{name}.service")).partition("[lowsuper]")[2]

    host.run(f"systemctl daemon-reload; systemctl start {' '.join(NAMES)}")
    host.wait("! systemctl list-units --no-legend 'generated-*' | grep -v ' failed  *failed '")
    expected = take_records(host)
    assert all(expected.values())

    file = f"{DIRECTORY}/generated.ini"
    host.write(file, config)
    host.run(f"systemd-run --unit generated-master -E V_LEAK=1 /usr/local/bin/lowsuper {file}")
    host.wait(
        f"cd {DIRECTORY}; "
        + " && ".join(f"test $(wc -l <{name}) -ge {len(expected[name])}" for name in NAMES)
    )
    host.wait(f"lowsuper -n {file} wait --stopped 'generated-*'")
    status = host.run(f"lowsuper -n {file} status --json", check=False)
    for name, runs in take_records(host).items():
        assert runs == expected[name], "\n".join(sources[name])
    assert count_finished(status) == len(NAMES)
