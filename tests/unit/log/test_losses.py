"""The end of a loss of output."""

from errno import ENOSPC
from unittest.mock import Mock

from lowsuper.linux.native import lib
from lowsuper.log.logger import LoggerClient
from lowsuper.log.losses import OutputLosses
from lowsuper.log.relay import OutputRelay
from lowsuper.log.streams import LogStream


def test_old_run_of_the_logger_leaves_the_loss_of_the_new_one():
    logger = LoggerClient(Mock(), Mock(), Mock(), Mock())
    for name in ("web=1", "web=2"):
        logger._insert(LogStream(name, path="/log"))
        logger._handle(lib.LOWSUPER_LOG_LOST, name, ENOSPC, 0)
    for name, expected in (("web=1", ["web"]), ("web=2", [])):
        logger.drop(name)
        logger._handle(lib.LOWSUPER_LOG_LOST, name, ENOSPC, 3)
        assert list(logger.losses.find_current()) == expected


def test_old_relay_leaves_the_loss_of_the_new_one(monkeypatch):
    monkeypatch.setattr(OutputRelay, "has_writer", lambda _: False)
    owner = Mock(by_name={}, active={}, losses=OutputLosses(Mock()))
    old, new = (OutputRelay(owner, "web", (-1, -1), None) for _ in range(2))
    for relay in (old, new):
        relay._log_loss(lib.LOWSUPER_RELAY_FAILED, b"%d" % ENOSPC)
    for relay, expected in ((old, ["web"]), (new, [])):
        relay._log_loss(lib.LOWSUPER_RELAY_LOST_LINES, b"3")
        assert list(owner.losses.find_current()) == expected
