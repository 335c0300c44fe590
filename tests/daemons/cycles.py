"""Run lowsuper and report its reference cycles: `cycles.py REPORT ARGUMENT...`.

All garbage collection is suppressed, so the result does not depend on which event loop iteration
releases an object. Each SIGUSR2 writes the unreachable objects since the last one to REPORT, as a
JSON object of counts by name.
"""

from __future__ import annotations

import gc
import json
import signal
import sys
from collections import Counter
from pathlib import Path
from types import FunctionType, MethodType

from lowsuper.cli import main as lowsuper
from lowsuper.master.signals import SignalReceiver

collect = gc.collect


def write_report(path: Path) -> None:
    gc.set_debug(gc.DEBUG_SAVEALL)
    start = len(gc.garbage)
    collect()
    counts = Counter(
        (each if isinstance(each, FunctionType | MethodType) else type(each)).__qualname__
        for each in gc.garbage[start:]
    )
    partial = path.with_suffix(".part")
    partial.write_text(json.dumps(counts))
    partial.rename(path)


def main() -> int:
    """Run lowsuper."""
    report = Path(sys.argv.pop(1))
    handle = SignalReceiver._on_signal

    def on_signal(receiver: SignalReceiver, info) -> None:
        if info.signo == signal.SIGUSR2:
            write_report(report)
        else:
            handle(receiver, info)

    SignalReceiver._on_signal = on_signal
    gc.collect = lambda _generation=2: 0
    return lowsuper()


if __name__ == "__main__":
    sys.exit(main())
