"""The searcher `staged`, on losses that are a function of the values."""

from __future__ import annotations

import math

import pytest

from lmray.sweep.record import Trial
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.staged import ALPHA, RANK, RATE, SIZE

SPACE = {RATE: {"loguniform": [1e-5, 1e-2]}, RANK: {"choice": [4, 8, 16, 32, 64]}, ALPHA: {"choice": [16, 32, 64]}}
OWN = {"train__learning_rate": 1e-4, "adapter__r": 16, "adapter__lora_alpha": 32}
FRONT = {"eval.loss": "min", "model.parameters": "min"}


def score(values):
    loss = math.log2(values[RATE] / 8e-4) ** 2 + 1 / values.get(RANK, 1) + 1 / values.get(SIZE, 1) ** 8
    return {"eval.loss": loss, "model.parameters": values.get(SIZE, 1)}


def search(job, count, *, workers=1):
    """The values of `count` trials, of which the last `workers - 1` are still running whenever one starts."""
    tried = []
    while len(tried) < count:
        ended = max(0, len(tried) - workers + 1)
        trials = [Trial(str(n), values, "finished", score(values)) for n, values in enumerate(tried[:ended])]
        trials += [Trial(f"r{n}", values, "unfinished") for n, values in enumerate(tried[ended:])]
        tried.append(sample_next_values(job, trials))
    return tried


def test_the_rate_is_bracketed_then_the_rank_at_fixed_alpha_then_the_neighbors(make):
    tried = search(make(OWN, space=SPACE, search="staged"), 10)
    assert [tuple(values.values()) for values in tried] == [
        *((rate, 16, 32) for rate in (1e-4, 2e-4, 4e-4, 8e-4, 1.6e-3)),
        (8e-4, 64, 32),
        *((1.6e-3, 64, 32), (4e-4, 64, 32), (8e-4, 64, 64), (8e-4, 64, 16)),
    ]


def test_another_rank_keeps_alpha_under_alpha_over_r(make):
    space = {RATE: {"choice": [8e-4]}, RANK: {"choice": [16, 64]}, "adapter.alpha_over_r": {"choice": [0.5, 1, 2]}}
    assert list(search(make(OWN, space=space, search="staged"), 2)[1].values()) == [8e-4, 64, 0.5]


@pytest.mark.parametrize("workers", [2, 8])
def test_every_free_worker_gets_new_values_and_the_best_is_found(make, workers):
    job = make(OWN, space=SPACE, search={"name": "staged", "num_trials": 30}, max_concurrent_trials=workers)
    tried = search(job, 30, workers=workers)
    assert len({str(values) for values in tried}) == 30
    assert abs(math.log2(min(tried, key=lambda values: score(values)["eval.loss"])[RATE] / 8e-4)) < 0.5


def test_other_keys_keep_their_values_until_tpe_gets_them(make):
    space = SPACE | {"train.weight_decay": {"uniform": [0.0, 0.1]}}
    tried = search(make(OWN, space=space, search={"name": "staged", "num_trials": 12}), 8)
    decays = [values["train.weight_decay"] for values in tried]
    assert len(set(decays[:6])) == 1 and len(set(decays)) == 3


def test_sizes_start_from_their_neighbor_and_fill_the_widest_gap(make):
    space = SPACE | {SIZE: {"uniform": [0.4, 1.0], "step": 0.1}}
    own = OWN | {"method": {"name": "prune", "remaining": 0.8}}
    tried = search(make(own, space=space, objectives=FRONT, search={"name": "staged", "num_trials": 12}), 9)
    assert [values[SIZE] for values in tried] == [0.8] * 4 + [0.4, 1.0, 0.6, 0.5, 0.7]
    assert {values[RATE] for values in tried[3:]} == {8e-4}
