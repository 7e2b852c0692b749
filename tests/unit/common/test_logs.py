"""Messages reach stderr by default, and only a program's own handler once it has one."""

import logging
import sys

from lmray.common.logs import get_logger

logger = get_logger("lmray.example")


def test_messages_go_to_stderr_by_default(capsys):
    logger.debug("hidden")
    logger.info("step %d", 3)
    logger.warning("100 % of the rows are truncated")
    assert capsys.readouterr() == ("", "step 3\nwarning: 100 % of the rows are truncated\n")


def test_a_handler_on_the_lmray_logger_replaces_stderr(capsys, monkeypatch):
    records, handler, root = [], logging.Handler(), logging.getLogger("lmray")
    handler.emit = records.append
    monkeypatch.setattr(root, "handlers", [*root.handlers, handler])
    logger.warning("disk is full")
    assert [(one.levelname, one.getMessage()) for one in records] == [("WARNING", "disk is full")]
    assert capsys.readouterr().err == ""


def test_basic_config_does_not_print_twice(capsys, monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.StreamHandler(sys.stderr)])
    logger.info("resuming")
    assert capsys.readouterr().err == "resuming\n"
