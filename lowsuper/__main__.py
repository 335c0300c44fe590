"""Entry point for `python3 -m lowsuper`."""

import sys

from lowsuper.cli import main

sys.exit(main())
