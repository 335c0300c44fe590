"""`doctor` reports an enforcing SELinux policy, which does not change its exit status."""

from __future__ import annotations

import pytest

from lowsuper.check.doctor import command, host
from lowsuper.check.doctor.kernel_features import ReportRow


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("mode", [None, "0", "1"], ids=["absent", "permissive", "enforcing"])
def test_only_an_enforcing_policy_is_reported(tmp_path, monkeypatch, capfd, mode, has_file):
    if mode is not None:
        (tmp_path / "enforce").write_text(mode)
    monkeypatch.setattr(host, "SELINUX_ENFORCE", str(tmp_path / "enforce"))
    rows = [ReportRow("pidfd_open", "ok", "works")]
    rows += [row for row in host.check_host() if row.name == host.SELINUX]
    monkeypatch.setattr(command, "_run_probes", lambda _: rows)
    config = tmp_path / "app.ini"
    config.write_text("[daemon:web]\ncommand = sleep 1000\nlog = ring\n")
    assert command.main([str(config)] if has_file else []) == 0
    output = capfd.readouterr().out
    assert ("SELinux" in output) == (mode == "1")
    assert ("log_direct" in output) == (mode == "1")
