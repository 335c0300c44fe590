"""The report and the Prometheus rules of the Monitoring guide begin and end with a problem."""

from __future__ import annotations

import json

import pytest

from tests.support.guides import DOCS, IsolatedShell, Step, parse_guide
from tests.support.masters import need, needs_root
from tests.support.programs.prometheus import PROMTOOL

pytestmark = [needs_root, pytest.mark.slow]

MAIL = r"mkdir mta && printf '#!/bin/sh\nsed 1,2d >>mailbox\n' >mta/sendmail && chmod +x mta/*"
REPORT = "lowsuper wait -q report --stopped && : >mailbox && lowsuper start -q report; cat mailbox"
SCRAPE = "curl -s http://127.0.0.1:9180/metrics | grep ^lowsuper_problem"
LAST_SUCCESS = "curl -s http://127.0.0.1:9180/metrics | grep 'last_success.*backup'"


@pytest.mark.parametrize("is_jailed", [False, True], ids=["host", "jail"])
def test_monitoring_guide(tmp_path, is_jailed):
    need(PROMTOOL.exists(), "promtool")
    with IsolatedShell(tmp_path) as shell:
        text = (DOCS / "monitoring.rst").read_text(encoding="utf-8")
        if is_jailed:
            text = shell.move_into_jail(text, tmp_path)
        shell.check(Step(f"{MAIL} && PATH=~/mta:/mta:$PATH"))
        for step in parse_guide(text):
            if step.command.startswith("touch orders"):
                shell.check(Step(REPORT, "backup: failed: ... start backup"))
                count, sample = shell.run(SCRAPE)[1].splitlines()
            shell.check(step)
        shell.check(Step(REPORT, ""))
        shell.check(Step(SCRAPE, "lowsuper_problems 0"))
        assert count == "lowsuper_problems 1"
        success = shell.run(LAST_SUCCESS)[1]
        # The next master knows of the success, although its own run fails.
        shell.check(Step("lowsuper shutdown -q && rm orders && lowsuper run -d master.log"))
        shell.check(Step(LAST_SUCCESS, success, retry=True))
        rule_test = describe_rule_test(*sample.split(), success.split()[0])
        (tmp_path / "test.yml").write_text(json.dumps(rule_test))
        shell.check(Step(f"{PROMTOOL} test rules test.yml", "...SUCCESS"))


def describe_rule_test(series, value, last_success):
    """Return a test for promtool in which a problem lasts for 3 minutes, and the master for 6."""
    problem = {
        "exp_labels": {"subject": "backup", "reason": "failed"},
        "exp_annotations": {"summary": "backup: failed"},
    }
    down = {"exp_labels": {"job": "lowsuper"}}
    test = {
        "interval": "1m",
        "input_series": [
            {"series": series, "values": f"{value} {value} {value} stale"},
            {"series": 'up{job="lowsuper"}', "values": "1 1 1 1 1 1 0 0 0"},
        ],
        "alert_rule_test": [
            {"eval_time": "2m", "alertname": "LowsuperProblem", "exp_alerts": [problem]},
            {"eval_time": "4m", "alertname": "LowsuperProblem", "exp_alerts": []},
            {"eval_time": "4m", "alertname": "LowsuperDown", "exp_alerts": []},
            {"eval_time": "8m", "alertname": "LowsuperDown", "exp_alerts": [down]},
        ],
    }
    overdue = {
        "exp_labels": {"daemon": "backup"},
        "exp_annotations": {"summary": "backup: no success for 26 hours"},
    }
    job_test = {
        "interval": "5m",
        "input_series": [{"series": last_success, "values": "0x330 99000x10"}],
        "alert_rule_test": [
            {"eval_time": at, "alertname": "LowsuperJobOverdue", "exp_alerts": alerts}
            for at, alerts in (("25h", []), ("27h", [overdue]), ("28h", []))
        ],
    }
    return {"rule_files": ["lowsuper.rules.yml"], "tests": [test, job_test]}
