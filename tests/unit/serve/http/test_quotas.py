"""Rate limits per API key, on a fake clock."""

from __future__ import annotations

from contextlib import suppress

import pytest

from lmray.inference.protocol.failures import HttpError
from lmray.serve.http.quotas import DAY_S, RateLimiters, SlidingWindow
from lmray.serve.keys import ApiKey


class Clock:
    now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


def use(quotas: RateLimiters, key: ApiKey, num_tokens: int = 0) -> int:
    """The Retry-After of a request of `key`, in seconds; 0 if it was admitted."""
    try:
        with quotas.admit(key, lambda: num_tokens):
            return 0
    except HttpError as error:
        assert error.status == 429
        assert error.body["error"]["code"] == "rate_limit_exceeded"
        return int(error.headers["Retry-After"])


@pytest.fixture
def clock() -> Clock:
    return Clock()


def key(**limits) -> ApiKey:
    return ApiKey(name="a", sha256="0" * 64, **limits)


def test_sliding_window_reports_the_wait_for_capacity():
    window = SlidingWindow(limit=10, span_s=60.0)
    window.add(0.0, 4)
    window.add(30.0, 5)
    assert window.wait_s(30.0) == 0.0
    window.add(30.5, 5)
    assert window.wait_s(31.0) == 60.0  # ten are left when the first four leave at 61 s, and ten is the limit
    assert window.wait_s(61.0) == 30.0
    assert window.wait_s(91.0) == 0.0


def test_requests_per_minute(clock):
    mine = key(requests_per_minute=2)
    quotas = RateLimiters((mine,), clock)
    assert [use(quotas, mine) for _ in range(3)] == [0, 0, 61]
    clock.now_s += 61
    assert use(quotas, mine) == 0


@pytest.mark.parametrize(("field", "span_s"), [("tokens_per_minute", 60.0), ("tokens_per_day", DAY_S)])
def test_completion_tokens_are_charged_at_the_end(clock, field, span_s):
    mine = key(**{field: 100})
    quotas = RateLimiters((mine,), clock)
    assert use(quotas, mine, num_tokens=99) == 0
    assert use(quotas, mine, num_tokens=50) == 0
    wait_s = use(quotas, mine)
    assert span_s < wait_s <= span_s * (1 + 1 / 60) + 1
    clock.now_s += wait_s
    assert use(quotas, mine) == 0


def test_concurrency_slot_is_released_however_a_request_ends(clock):
    mine, other = key(max_concurrent_requests=1), ApiKey(name="b", sha256="1" * 64)
    quotas = RateLimiters((mine, other), clock)
    with suppress(ZeroDivisionError), quotas.admit(mine, lambda: 0):
        assert use(quotas, mine) == 1
        assert use(quotas, other) == 0
        raise ZeroDivisionError
    assert use(quotas, mine) == 0
