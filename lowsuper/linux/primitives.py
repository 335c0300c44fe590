"""The C modules behind `signal` and `socket`.

The standard modules add only enumerations and conveniences, and would make a master's startup
about 11% slower.
"""

# These modules save 20 million instructions in a start, and 13 million in `status`.

from __future__ import annotations

import _socket

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal as _signal  # `_signal` has no type stubs
else:
    import _signal

__all__ = ["_signal", "_socket"]
