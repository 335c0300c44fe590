"""The deployment campaign: one scenario for each kind of faulty release."""

from __future__ import annotations

import math
from itertools import islice

import pytest

from tests.integration.combinations import deployment, runner
from tests.support.masters import needs_root


@pytest.mark.slow
@needs_root
def test_faulty_releases_cause_no_outage(tmp_path, needs_compiler):
    campaign = runner.Campaign(tmp_path, runner.PROGRAM, [runner.PROGRAM], module="deployment")
    count = sum(map(len, deployment.FAULTS.values()))
    campaign.run(islice(deployment.scenarios(0), count), math.inf, jobs=count)
    assert not campaign.violations, "replay with life.py --only deployments --seed N"
