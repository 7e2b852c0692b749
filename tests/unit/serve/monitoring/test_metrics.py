"""The gateway's metrics: declared names and bounded label cardinality."""

from __future__ import annotations

import asyncio

import pytest

from lmray.inference.engines.base import TokenEvent
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.monitoring.metrics import MAX_MODELS, MAX_PAIRS, OTHER, GatewayMetrics
from lmray.store.metrics.names import SERVE_METRICS
from tests.unit.serve.http.test_middleware import metrics as samples_of

PATH = "/v1/chat/completions"


def answer(metrics: GatewayMetrics, model: str, key: str, *, status: int = 200) -> None:
    """One request with a two-token completion."""

    async def main():
        account = RequestStats(metrics, "id", path=PATH, model=model, key=key)
        account.record_submission(7)
        before_s = account.record_event(TokenEvent("r", 5, prefill_s=0.0), None)
        account.record_event(TokenEvent("r", 6, "length"), before_s)
        account.status = status
        await account.close()

    asyncio.run(main())


def page(metrics: GatewayMetrics) -> dict[str, float]:
    return samples_of(asyncio.run(metrics.render()).decode())


def total(found: dict[str, float], name: str, label: str = "") -> float:
    return sum(value for one, value in found.items() if one.startswith(name + "{") and label in one)


def test_series_are_bounded_for_many_adapters_and_keys():
    metrics = GatewayMetrics()
    for place in range(2000):
        answer(metrics, f"a{place % 1000}", f"k{place % 7}")
    found = page(metrics)
    assert len(found) < 5000
    models = {one.partition('model="')[2].partition('"')[0] for one in found if "model=" in one}
    assert len(models) == MAX_MODELS + 1 and OTHER in models
    pairs = [one for one in found if one.startswith("lmray_serve_prompt_tokens_total")]
    assert len(pairs) <= MAX_PAIRS + MAX_MODELS + 1
    assert total(found, "lmray_serve_requests_total") == 2000
    assert total(found, "lmray_serve_prompt_tokens_total") == 2000 * 7
    assert total(found, "lmray_serve_time_to_first_token_seconds_count") == 2000
    assert total(found, "lmray_serve_request_duration_seconds_count") == 2000
    assert found[f'lmray_serve_running_requests{{model="{OTHER}"}}'] == 0


def test_hot_adapter_gets_its_own_series_and_other_never_decreases():
    metrics = GatewayMetrics()
    for place in range(MAX_MODELS + 10):
        answer(metrics, f"a{place}", "k")
    before = page(metrics)
    for _ in range(5):
        answer(metrics, "late", "k")
    found = page(metrics)
    assert 'lmray_serve_running_requests{model="late"}' in found
    other = f'lmray_serve_generated_tokens_total{{key="k",model="{OTHER}"}}'
    assert found[other] >= before[other] > 0
    assert (
        total(found, "lmray_serve_time_to_first_token_seconds_count", 'model="late"') == 3
    )  # since it entered the top


@pytest.mark.parametrize("taken", ["model", "pair"])
def test_series_dropped_during_a_request_is_not_recreated(taken):
    metrics = GatewayMetrics()

    async def main():
        account = RequestStats(metrics, "id", path=PATH, model="lost", key="lost-key", status=200)
        account.record_submission(7)
        for place in range(MAX_MODELS if taken == "model" else MAX_PAIRS):
            for _ in range(3):
                other = RequestStats(
                    metrics, "id", path=PATH, model=f"a{place}" if taken == "model" else "lost", key=f"k{place}"
                )
                other.record_submission(7)
                await other.close()
        between_s = account.record_event(TokenEvent("r", 5, prefill_s=0.0), None)
        account.record_event(TokenEvent("r", 6, "length"), between_s)
        await account.close()

    asyncio.run(main())
    found = page(metrics)
    lost = 'model="lost"' if taken == "model" else 'key="lost-key"'
    assert not [one for one in found if lost in one]
    model = OTHER if taken == "model" else "lost"
    assert found[f'lmray_serve_generated_tokens_total{{key="{OTHER}",model="{model}"}}'] == 2
    assert all(value == 0 for one, value in found.items() if one.startswith("lmray_serve_running_requests"))


def test_model_that_returns_to_the_top_is_reported_again():
    metrics = GatewayMetrics()
    answer(metrics, "back", "")
    for place in range(3 * MAX_MODELS):
        answer(metrics, f"a{place // 3}", "")
    assert not total(page(metrics), "lmray_serve_requests_total", 'model="back"')

    for _ in range(10):
        answer(metrics, "back", "")
    assert total(page(metrics), "lmray_serve_requests_total", 'model="back"') > 0


def test_model_sums_are_correct_with_many_keys():
    metrics = GatewayMetrics()
    for place in range(MAX_PAIRS + 50):
        answer(metrics, "busy", f"k{place}")
    found = page(metrics)
    assert total(found, "lmray_serve_generated_tokens_total", 'model="busy"') == 2 * (MAX_PAIRS + 50)
    assert found[f'lmray_serve_generated_tokens_total{{key="{OTHER}",model="busy"}}'] == 2 * 50


def test_errors_are_counted_by_model_and_key():
    metrics = GatewayMetrics()
    answer(metrics, "helper", "team", status=500)
    name = f'lmray_serve_requests_total{{key="team",model="helper",path="{PATH}",status="500"}}'
    assert page(metrics)[name] == 1


@pytest.mark.parametrize(("status", "count"), [(200, 1), (499, 1), (504, 1), (400, 0), (429, 0)])
def test_duration_is_that_of_the_whole_request_unless_it_is_refused(status, count):
    metrics = GatewayMetrics()
    stats = RequestStats(metrics, "id", path=PATH, model="helper", status=status)
    stats.started_s -= 1000.0
    stats.record_submission(7)
    asyncio.run(stats.close())

    found = page(metrics)
    assert total(found, "lmray_serve_request_duration_seconds_count", f'model="helper",path="{PATH}"') == count
    assert total(found, "lmray_serve_request_duration_seconds_sum") >= 1000.0 * count


def test_every_series_is_a_declared_metric():
    metrics = GatewayMetrics()
    answer(metrics, "helper", "team")
    metrics.filtered.labels("secrets", "answers", "secrets", "refuse").inc()
    found = {one.partition("{")[0] for one in page(metrics)}
    ends = ("", "_bucket", "_sum", "_count")
    assert found and all(any(one.removesuffix(end) in SERVE_METRICS for end in ends) for one in found)
