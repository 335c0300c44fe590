"""Compares generated services under systemd and under the converted configuration."""

from __future__ import annotations

import itertools
import random

import pytest
from machine import FULL_VMS

from lowsuper.convert.command import convert
from tests.support.effort import times
from tests.support.pure.convert_inputs import (
    RECORDER,
    count_finished,
    parse_records,
    systemd_service,
)

pytestmark = pytest.mark.xdist_group("machine")

DIRECTORY, UNITS = "/var/tmp/generated", "/run/systemd/system"
# The services start simultaneously. In emulation, 20 can take longer than their start timeout.
NAMES = [f"generated-{number}" for number in range(5 if FULL_VMS else 20)]
# `convert` returns edition 1, which only the command translates.
IDLE = "[lowsuper]\nedition = 1\n[daemon:idle]\ncommand = sleep 1000\n"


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
    rng, config = random.Random(seed), IDLE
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


POLICIES = {
    "no": "Restart=no",
    "failure": "Restart=on-failure\nSuccessExitStatus=3",
    "abnormal": "Restart=on-abnormal",
    "abort": "Restart=on-abort",
    "prevent": "Restart=always\nRestartPreventExitStatus=3 SIGKILL",
}
EXITS = {"zero": "exit 0", "three": "exit 3", "term": "kill -TERM 0", "kill": "kill -KILL 0"}
EXIT_ONCE = 'echo >>"$1"; [ $(wc -l <"$1") = 1 ] || exec sleep 1000; shift; "$@"\n'
STATES = {"running": "active", "stopped": "inactive", "failed": "failed"}


def start_converted(host, config):
    """Run a master for a configuration, and return the command of its client."""
    file = f"{UNITS}/generated-master.ini"  # a daemon may be able to write to DIRECTORY
    host.write(file, config)
    host.run(f"/usr/local/bin/lowsuper check {file}")
    host.run(f"systemd-run --unit generated-master /usr/local/bin/lowsuper {file}")
    return f"lowsuper -n {file}"


@pytest.mark.slow
def test_services_exit_and_restart_as_under_systemd(host, tmp_path):
    host.write(f"{DIRECTORY}/once", EXIT_ONCE)
    names, config = [], IDLE
    for (policy, lines), (kind, command) in itertools.product(POLICIES.items(), EXITS.items()):
        names.append(name := f"generated-{policy}-{kind}")
        unit = (
            f"[Service]\n{lines}\nExecStart=/bin/sh {DIRECTORY}/once {DIRECTORY}/{name} {command}\n"
        )
        (tmp_path / f"{name}.service").write_text(unit)
        host.write(f"{UNITS}/{name}.service", unit)
        config += convert(str(tmp_path / f"{name}.service")).partition("[lowsuper]")[2]

    def take_results(manager):
        """Wait until each service runs for the second time or has ended; return the states."""
        text = host.wait(
            f"cd {DIRECTORY} && wc -l {' '.join(names)} >runs 2>&1 && sed -i '$d' runs && "
            f"{manager} is-active {' '.join(names)} | sed 's/.* //' | "
            "paste runs - | tee results && "
            "! grep -vE '^ *2 .*\\b(active|running)$|^ *1 .*(inactive|stopped|failed)$' results"
        )
        host.run(f"cd {DIRECTORY}; rm {' '.join(names)}")
        rows = map(str.split, text.splitlines())
        return {name: (runs, STATES.get(state, state)) for runs, name, state in rows}

    host.run(f"systemctl daemon-reload; systemctl start {' '.join(names)}")
    expected = take_results("systemctl")
    assert {state for _, state in expected.values()} == {*STATES.values()}
    assert take_results(start_converted(host, config)) == expected


SERVER = f"""cd {DIRECTORY}
trap 'echo INT >>stops; exit' INT
trap 'echo TERM >>stops; exit' TERM
{{
    grep -E '^(SigIgn|Umask|NoNewPrivs)' /proc/$$/status
    readlink /proc/$$/fd/0
    stat -c '%n %a %U' /run/generated-state /run/generated-sockets/s
    echo "$LISTEN_FDS $LISTEN_FDNAMES"
    awk '$4 == "0A" && $2 ~ /:'$1'$/ {{ print $2 }}' /proc/net/tcp*
}} >>seen.part
mv seen.part seen
while :; do sleep 0.1; done
"""


@pytest.mark.slow
def test_service_starts_and_stops_as_under_systemd(host):
    port = 7306  # the machine has its own network namespace
    files = {
        "generated-server.service": (
            f"[Service]\nExecStart=/bin/sh {DIRECTORY}/server {port:04X}\nKillSignal=SIGINT\n"
            "User=nobody\nRestrictRealtime=yes\nSockets=generated-used.socket\n"
            "RuntimeDirectory=generated-state\nRuntimeDirectoryMode=750\n[Install]\nWantedBy=a.target"
        ),
        "generated-server.socket": f"[Socket]\nListenStream={port + 1}",
        "generated-used.socket": (
            f"[Socket]\nListenStream={port}\nListenStream=/run/generated-sockets/s\n"
            "SocketUser=nobody\nSocketMode=600\nService=generated-server.service"
        ),
        "generated-script.service": (
            "[Service]\nType=oneshot\nRemainAfterExit=yes\n"
            f"ExecStart=/bin/sh -c 'setsid sleep 1000 & echo $$! >{DIRECTORY}/pid'\n"
            f"ExecStop=/bin/sh -c 'cd {DIRECTORY}; kill $$(cat pid) && echo killed >>stops'"
        ),
    }
    for name, text in files.items():
        host.write(f"{UNITS}/{name}", text)
    host.write(f"{DIRECTORY}/server", SERVER)
    host.run(f"chmod 777 {DIRECTORY}; systemctl daemon-reload")

    def observe(manager):
        host.run(f"{manager} start generated-server generated-script")
        host.wait(f"test -e {DIRECTORY}/seen")
        host.run(f"{manager} stop generated-server; {manager} stop generated-script")
        return host.run(f"cd {DIRECTORY}; cat seen stops; rm seen stops pid")

    expected = observe("systemctl")
    assert expected.endswith("INT\nkilled\n")
    host.run("systemctl stop generated-used.socket; rm -r /run/generated-sockets")
    server, script = (
        host.run(f"lowsuper convert --accept-losses {UNITS}/generated-{name}.service 2>/dev/null")
        for name in ("server", "script")
    )
    client = start_converted(host, server + script.replace("edition = 2\n", "", 1))
    host.wait(f"{client} wait generated-script")
    assert observe(client) == expected
    host.run(f"{client} shutdown; rm -r /run/generated-*")
