"""The number of gateways follows their CPU use and their requests."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.scheduling.gateways import CORES_METRIC, CpuMeter, GatewayPolicy


@pytest.mark.parametrize(
    ("cores", "requests", "count"),
    [([], 0, 1), ([0.05], 10, 1), ([1.0], 3, 2), ([1.0, 0.95], 6, 4), ([0.2, 0.2, 0.1], 30, 1), ([0.1], 450, 3)],
)
def test_full_gateways_get_company_however_few_requests_are_in_flight(cores, requests, count):
    metrics = {CORES_METRIC: dict(enumerate(cores))} if cores else None
    context = SimpleNamespace(aggregated_metrics=metrics, total_num_requests=requests)
    assert GatewayPolicy(target_requests=200)(context) == (count, {})


def test_cpu_use_is_that_since_the_last_reading():
    now = SimpleNamespace(wall_s=100.0, cpu_s=30.0)
    meter = CpuMeter(lambda: now.wall_s, lambda: now.cpu_s)
    assert meter.read_cores() == 0
    now.wall_s, now.cpu_s = 102.0, 31.5
    assert meter.read_cores() == 0.75
    now.wall_s = 103.0
    assert meter.read_cores() == 0
