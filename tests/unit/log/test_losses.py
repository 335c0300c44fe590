"""The end of a loss of output."""

from errno import ENOSPC
from unittest.mock import Mock

from lowsuper.linux.native import lib
from lowsuper.log.logger import LoggerClient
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
