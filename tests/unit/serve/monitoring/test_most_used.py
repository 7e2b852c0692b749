"""Tracking of the most used names."""

from __future__ import annotations

import random

from lmray.serve.monitoring import metrics
from lmray.serve.monitoring.metrics import MostUsed


def test_later_name_enters_the_top_only_with_a_clear_lead():
    dropped = []
    most_used: MostUsed[str] = MostUsed(2, dropped.append)
    assert [most_used.use(name) for name in "aabb"] == [True] * 4
    assert [most_used.use("c") for _ in range(4)] == [False] * 4
    assert dropped == []
    assert most_used.use("c") and dropped == ["a"]
    assert [most_used.use(name) for name in "cba"] == [True, True, False]
    assert [name in most_used for name in "abc"] == [False, True, True]


def test_similar_counts_do_not_flap():
    dropped = []
    most_used: MostUsed[int] = MostUsed(10, dropped.append)
    source = random.Random(0)
    for _ in range(20_000):
        most_used.use(source.randrange(100))
    assert len(dropped) < 30, "only while little is known"


def test_unused_name_fades_and_is_replaced(monkeypatch):
    monkeypatch.setattr(metrics, "DECAY_EVERY", 10)
    dropped = []
    most_used: MostUsed[str] = MostUsed(1, dropped.append)
    for _ in range(40):
        most_used.use("old")
    taken = [most_used.use("new") for _ in range(40)]
    assert taken.index(True) < 20 and taken[-1] and dropped == ["old"]
    assert set(most_used._uses) == {"new"} or most_used._uses["old"] == 0


def test_memory_is_bounded_by_recent_names(monkeypatch):
    monkeypatch.setattr(metrics, "DECAY_EVERY", 100)
    most_used: MostUsed[int] = MostUsed(5, lambda name: None)
    for name in range(10_000):
        most_used.use(name)
    assert len(most_used._uses) <= 110
