"""A local Ray with four logical CPUs, and its home, cache and store in a temporary folder."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import ray

from tests.homes import make_home
from tests.support.forks import make_fork_variables

OBJECT_STORE_BYTES = 100 * 2**20
BESIDE_OTHER_TESTS = {"RAY_worker_niceness": "5"}
"""At Ray's default of 15, a worker gets a thirtieth of a busy core and takes minutes to start."""
TOKEN = secrets.token_hex(32)
"""Of this Ray and of the tests' heads: a process has one token at a time, and may be connected to both."""


@contextmanager
def local_ray(root: Path) -> Iterator[None]:
    (root / ".ray").mkdir(parents=True, exist_ok=True)
    (root / ".ray" / "auth_token").write_text(TOKEN, encoding="utf-8")  # else Ray would make one up
    settings = {
        "HOME": make_home(root),
        "LMRAY_CACHE": str(root / "cache"),
        "LMRAY_STORE": str(root / "store"),
        "OMP_NUM_THREADS": "1",
        "RAY_DEDUP_LOGS": "0",
        "RAY_prestart_worker_first_driver": "0",
        **BESIDE_OTHER_TESTS,
        # On a busy machine, do not skip a replica that is slow to report its queue length.
        "RAY_SERVE_QUEUE_LENGTH_RESPONSE_DEADLINE_S": "30",
        "RAY_SERVE_MAX_QUEUE_LENGTH_RESPONSE_DEADLINE_S": "30",
        "RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.2",
        "RAY_TRAIN_ENABLE_PREEMPTION_WATCHER": "0",  # as for lmray's own local Ray
        "RAY_USAGE_STATS_ENABLED": "0",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAY_ADDRESS", raising=False)
        for name, value in settings.items():
            patch.setenv(name, value)
        with pytest.MonkeyPatch.context() as only_for_ray:
            for name, value in make_fork_variables().items():
                only_for_ray.setenv(name, value)
            ray.init(
                address="local",
                num_cpus=4,
                include_dashboard=False,
                object_store_memory=OBJECT_STORE_BYTES,
                log_to_driver=False,
                logging_level="ERROR",
            )
        try:
            yield
        finally:
            ray.shutdown()
