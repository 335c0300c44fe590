"""Compares generated programs under supervisord and under the converted configuration."""

from __future__ import annotations

import os
import random
import subprocess
import sys

import pytest

from lowsuper.convert.command import convert_with_losses
from tests.support.effort import times
from tests.support.masters import DEADLINE, IS_ROOT, needs_root, wait_text
from tests.support.pure.convert_inputs import (
    ENVIRONMENT,
    RECORDER,
    count_finished,
    parse_records,
    supervisord_program,
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(times(1)))
@pytest.mark.parametrize("edition_2", [False, True])
def test_generated_programs_run_as_under_supervisord(open_masters, seed, edition_2):
    directory, rng = open_masters.directory, random.Random(seed)
    user = "nobody" if IS_ROOT else os.getuid()
    programs = {f"p{n}": supervisord_program(rng, f"p{n}", directory, user) for n in range(25)}
    (directory / "record").write_text(RECORDER)
    (directory / "record").chmod(0o755)
    (directory / "conf.d").mkdir()
    (directory / "conf.d/a.conf").write_text("".join(text for text, _ in programs.values()))
    file = directory / "main.conf"
    file.write_text(
        "[supervisord]\nnodaemon=true\nchildlogdir=%(here)s\n[include]\nfiles=conf.d/*.conf\n"
    )

    def take_records():
        records = {name: parse_records((directory / name).read_text()) for name in programs}
        for name in programs:
            (directory / name).unlink()
        return records

    with subprocess.Popen(
        (sys.executable, "-m", "supervisor.supervisord", "-c", file),
        cwd=directory,
        env=os.environ | ENVIRONMENT,
        stdout=subprocess.DEVNULL,
    ) as process:
        try:
            for name, (_, runs) in programs.items():
                event = "exited" if runs == 1 else "gave up"
                wait_text(directory / "supervisord.log", f"{event}: {name} ")
        finally:
            process.terminate()
            process.wait(DEADLINE)
    expected = take_records()
    text, _ = convert_with_losses(str(file), edition_2=edition_2)
    assert "y z" not in text
    master = open_masters.start(text + "[daemon:idle]\ncommand = sleep 1000\n", env=ENVIRONMENT)
    for name, runs in expected.items():
        wait_text(directory / name, f"(.+\n){{{len(runs)}}}")
    wait = open_masters.launch("wait", "-n", str(directory / "test.ini"), "--stopped", "p*")
    assert wait.wait() == 0
    status = open_masters.launch("status", "-n", str(directory / "test.ini"), "--json")
    status.wait()
    assert count_finished(status.text) == len(programs)
    assert master.stop() == 0
    assert take_records() == expected


def test_check_expands_templates(masters):
    (masters.directory / "local-program").symlink_to("/bin/true")
    file = masters.write("[daemon:a]\ncommand = local-program\nenv_expand = PATH=${PLACE?}\n")
    found = masters.launch("check", str(file), env={"PLACE": str(masters.directory)})
    assert found.wait() == 0
    unset = masters.launch("check", str(file))
    assert unset.wait() == os.EX_CONFIG
    assert "PLACE" in unset.text


@needs_root
def test_check_warns_root_about_a_limit_that_it_cannot_raise(masters):
    file = masters.write("[daemon:a]\ncommand = sleep 1\nrlimit_nofile = 600\n")
    prefix = ("prlimit", "--nofile=500", "setpriv", "--bounding-set=-sys_resource")
    check = masters.launch("check", str(file), prefix=(*prefix, "--inh-caps=-sys_resource"))
    check.wait()
    assert "CAP_SYS_RESOURCE" in check.text
