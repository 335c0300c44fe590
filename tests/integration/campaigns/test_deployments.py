"""The deployment campaign: one scenario for each kind of faulty release."""

from __future__ import annotations

import math
from itertools import islice

import pytest

from tests.integration.combinations import deployment, runner
from tests.support.masters import needs_root

CRASH_SEED = 512601002  # an old replica crashes while the rollout waits for an unhealthy one


@pytest.mark.slow
@needs_root
def test_faulty_releases_cause_no_outage(tmp_path, needs_compiler):
    campaign = runner.Campaign(tmp_path, runner.PROGRAM, [runner.PROGRAM], module="deployment")
    count = sum(map(len, deployment.FAULTS.values()))
    scenarios = [*islice(deployment.scenarios(0), count), next(deployment.scenarios(CRASH_SEED))]
    assert scenarios[-1]["operations"][1:3] == ["turn-unhealthy", "crash-old-replica"]
    campaign.run(iter(scenarios), math.inf, jobs=len(scenarios))
    assert not campaign.violations, "replay with life.py --only deployments --seed N"
