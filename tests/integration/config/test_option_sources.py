"""Options mean the same in a file, on the command line and in the environment."""

from __future__ import annotations

import os
import subprocess

import pytest

from tests.support.masters import PROGRAM

LEGION = "a 127.0.0.1:9 1 aes-256-gcm:a-long-enough-secret"


def check(*arguments, **environment):
    command = [*PROGRAM, "check", "--attach-daemon", "sleep 1", *arguments]
    return subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("variable", ["UWSGI_LEGION", "LOWSUPER_LEGION"])
def test_reader_error_does_not_show_a_secret(variable, tmp_path):
    result = check(**{variable: f"{LEGION}@({tmp_path}/missing)"})
    assert variable in result.stdout + result.stderr
    assert "enough-secret" not in result.stdout + result.stderr


def test_etcd_file_option_is_validated_on_the_command_line():
    assert check("--legion", LEGION, "--legion-etcd-ca", "a /ca.pem").returncode == os.EX_CONFIG


def test_instance_variable_may_select_a_master_by_its_path():
    assert check(LOWSUPER_INSTANCE="/srv/shop.ini").returncode == 0
    assert check(LOWSUPER_INSTANCE="shop").stdout.startswith("shop: ")
