"""Workers' messages reach the driver's `lmray` logger."""

from __future__ import annotations

import logging
from logging.handlers import BufferingHandler

import ray

from lmray.on_ray.driver_log import log_to_driver, relay_worker_logs


def test_worker_messages_reach_the_drivers_logger_with_their_level(ray_cluster):
    handler, logger = BufferingHandler(100), logging.getLogger("lmray")
    logger.addHandler(handler)
    try:
        with relay_worker_logs("run"):
            for text in ("saved", "warning: slow disk"):
                ray.get(ray.remote(log_to_driver).remote("run", text))
    finally:
        logger.removeHandler(handler)
    assert [(one.levelname, one.getMessage()) for one in handler.buffer] == [
        ("INFO", "saved"),
        ("WARNING", "slow disk"),
    ]
