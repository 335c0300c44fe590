"""Entry point for `python3 -m lowsuper`."""

from __future__ import annotations

import sys

from lowsuper.cli import main

sys.exit(main())
