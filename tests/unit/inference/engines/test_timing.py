"""Tokens per message at a measured pace, and the estimate of a prefill's duration."""

from __future__ import annotations

import math

import pytest

from lmray.inference.engines._remote.timing import PrefillClock, TokenPace


@pytest.mark.parametrize(
    ("token_s", "interval_s", "read_timeout_s", "expected"),
    [
        (0.025, 0.1, 300, 4),
        (0.025, 0.0, 300, 1),
        (0.2, 0.1, 300, 1),  # a slow engine
        (0.0, 0.1, 300, 10),  # an idle one, which will slow down
        (0.025, math.inf, 300, 120),
        (0.5, math.inf, 300, 6),
        (3.0, math.inf, 300, 1),
        (0.025, math.inf, 0.5, 1),
    ],
)
def test_a_message_holds_the_tokens_of_an_interval_and_arrives_within_the_read_timeout(
    token_s, interval_s, read_timeout_s, expected
):
    pace = TokenPace()
    assert pace.count_tokens(interval_s, read_timeout_s) == 1
    pace.record(5 * token_s, 5)
    assert pace.count_tokens(interval_s, read_timeout_s) == expected


def test_the_pace_follows_a_server_that_slows_down():
    pace = TokenPace()
    for _ in range(1000):
        pace.record(0.1, 10)
    for _ in range(50):
        pace.record(1.0, 10)
    assert pace.count_tokens(0.1, 300) <= 2


def test_a_prefill_begins_when_the_earlier_ones_have_ended():
    clock = PrefillClock()
    assert clock.record_first_token(sent_s=0.0, now_s=5.0) == 5.0, "a long prompt did not wait"
    assert clock.record_first_token(sent_s=1.0, now_s=7.0) == 2.0
    assert clock.record_first_token(sent_s=2.0, now_s=7.001) == pytest.approx(2.001), "in the same step"
    assert clock.record_first_token(sent_s=20.0, now_s=21.0) == 1.0
