"""Prometheus' checker for rules and metrics."""

import sys
from pathlib import Path

PROMTOOL = Path(sys.prefix) / "prometheus/usr/bin/promtool"  # unpacked by vagrant/provision.sh
