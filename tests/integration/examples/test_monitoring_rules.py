"""The Prometheus rules of the Monitoring guide page soon for an outage, and never for a blip."""

from __future__ import annotations

import json
import re
import subprocess
import textwrap

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.report.log_events import DaemonDied
from tests.sim.scenario import Operator
from tests.support.guides import DOCS
from tests.support.masters import need
from tests.support.programs.prometheus import PROMTOOL

pytestmark = pytest.mark.slow

INTERVAL = 15  # seconds between scrapes, and between evaluations
DURATION = 1500
ONSET = 405  # of each fault, after the daemon has served
BROKEN = ["install web --crash=0.1", "crash web (0s)"]


def record(steps, keys=""):
    """Return the series of a simulated daemon, given the steps of a scenario by their second."""
    operator = Operator()
    operator.play(f"boot web: {keys} (0s)")
    began = operator.host.time
    series = {}
    for second in range(DURATION):
        for step in (*steps.get(second, ()), "wait (1s)"):
            operator.play(step)
        if second % INTERVAL:
            continue
        failures = sum(bool(each.status) for each in operator.master.logged(DaemonDied))
        samples = {'lowsuper_daemon_failures_total{daemon="web"}': failures}
        is_ready = operator.play("status web") == "web running"
        samples['lowsuper_daemon_ready{daemon="web"}'] = int(is_ready)
        if is_ready:
            since = operator.master.supervisor.states["web"].since
            samples['lowsuper_daemon_start_time_seconds{daemon="web"}'] = (since - began) // SECOND
        for reason in re.findall(r"(?:^|, )web ([\w-]+)", operator.play("problems")):
            samples[f'lowsuper_problem{{subject="web",reason="{reason}"}}'] = 1
        for name, value in samples.items():
            series.setdefault(name, {})[second] = value
    times = range(0, DURATION, INTERVAL)
    return [
        {"series": name, "values": " ".join(str(values.get(at, "stale")) for at in times)}
        for name, values in series.items()
    ]


def check_alerts(directory, steps, expected, keys=""):
    """Check which alerts have fired by each of some times."""
    checks = [
        {
            "expr": 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))',
            "eval_time": f"{second}s",
            "exp_samples": [{"labels": f'{{alertname="{x}"}}', "value": 1} for x in names],
        }
        for second, names in expected.items()
    ]
    run_promtool(directory, record(steps, keys), checks)


def run_promtool(directory, series, checks):
    need(PROMTOOL.exists(), "promtool")
    # `restarting` lasts for 1 to 20 minutes even after an outage of a few seconds, so the rules
    # also ask how long the daemon has been up. Restart delays count as down. LowsuperOutage keeps
    # firing until `restarting` ends, so that one outage pages once. An exit with status 0 is no
    # failure, so only LowsuperRestarting fires for a loop of those, or of runs over 20 seconds.
    # Frequent exits with a nonzero status from success_codes can trigger both.
    guide = (DOCS / "monitoring.rst").read_text(encoding="utf-8")
    [rules] = re.findall(r"    groups:\n(?:    .*\n)+", guide)
    (directory / "rules.yml").write_text(textwrap.dedent(rules))
    interval = f"{INTERVAL}s"
    test = {"interval": interval, "input_series": series, "promql_expr_test": checks}
    suite = {"rule_files": ["rules.yml"], "evaluation_interval": interval, "tests": [test]}
    (directory / "test.yml").write_text(json.dumps(suite))
    command = PROMTOOL, "test", "rules", "test.yml"
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("uptime", [0.1, 2, 10])
def test_outage_pages_within_100_seconds(tmp_path, uptime):
    steps = {ONSET: [f"install web --crash={uptime}", "crash web (0s)"]}
    check_alerts(tmp_path, steps, {ONSET + 45: [], ONSET + 100: ["LowsuperOutage"]})


@pytest.mark.parametrize("uptime", [22, 25])
def test_outage_pages_once_and_resolves_after_the_repair(tmp_path, uptime):
    steps = {100: [f"install web --crash={uptime}", "crash web (0s)"], 1200: ["install web"]}
    firing = 'group(ALERTS{alertname="LowsuperOutage", alertstate="firing"}) or vector(0)'
    expected = {
        (firing, 1200): 1,
        (f"changes(({firing})[1h:{INTERVAL}s])", 1200): 1,
        (firing, 1400): 0,
    }
    checks = [
        {"expr": expr, "eval_time": f"{at}s", "exp_samples": [{"labels": "{}", "value": value}]}
        for (expr, at), value in expected.items()
    ]
    run_promtool(tmp_path, record(steps), checks)


@pytest.mark.parametrize("onset", [100, 180, ONSET])
def test_blip_does_not_page(tmp_path, onset):
    check_alerts(tmp_path, {onset: BROKEN, onset + 3: ["install web"]}, {DURATION: []})


@pytest.mark.parametrize("uptime", [120, 200])
def test_slow_loop_pages_later(tmp_path, uptime):
    steps = {ONSET: [f"install web --crash={uptime}", "crash web (0s)"]}
    check_alerts(tmp_path, steps, {ONSET + 2 * uptime + 390: ["LowsuperRestarting"]})


def test_poller_that_always_fails_pages_despite_its_long_pauses(tmp_path):
    steps = {100: ["install web --crash=1", "crash web (0s)"]}
    check_alerts(tmp_path, steps, {900: ["LowsuperProblem"]}, "backoff=5m..5m")


def test_single_crash_and_deployments_do_not_page(tmp_path):
    steps = {100 + 60 * number: [f"apply web: v{number} (0s)"] for number in range(4)}
    check_alerts(tmp_path, steps | {ONSET: ["crash web (0s)"]}, {DURATION: []})


def test_endless_successful_exits_page_later(tmp_path):
    steps = {ONSET: ["install web --exit=0.1", "exit web (0s)"]}
    check_alerts(tmp_path, steps, {ONSET + 420: ["LowsuperRestarting"]})


def test_ready_exposes_a_server_that_exits_successfully(tmp_path):
    steps = {ONSET: ["install web --ready=never --exit=10", "exit web (0s)"]}
    check_alerts(tmp_path, steps, {DURATION: []})
    expected = {ONSET + 180: ["LowsuperProblem"]}
    check_alerts(tmp_path, steps, expected, "ready=notify")


@pytest.mark.parametrize(("uptime", "seconds"), [(1, 180), (40, DURATION)])
def test_worker_that_exits_by_design_does_not_page(tmp_path, uptime, seconds):
    steps = {ONSET: [f"install web --exit={uptime}", "exit web (0s)"]}
    check_alerts(tmp_path, steps | {ONSET + seconds: ["install web"]}, {DURATION: []})
