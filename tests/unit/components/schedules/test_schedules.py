"""Schedules against those of `transformers`, whose warmup starts at zero: ours is one step ahead during the warmup."""

from __future__ import annotations

import pytest
import torch
from transformers import optimization

from lmray.component_types import SCHEDULES
from lmray.components.schedules.base import compute_learning_rate
from lmray.components.schedules.inverse_sqrt import InverseSqrt
from lmray.components.schedules.polynomial import Polynomial
from lmray.components.schedules.warmup_stable_decay import WarmupStableDecay

STEPS, PEAK = 40, 2e-3


def rates(schedule, *, steps=STEPS, peak=PEAK, warmup=0.2):
    return [
        compute_learning_rate(schedule, step, steps=steps, peak=peak, warmup_ratio=warmup)
        for step in range(1, steps + 1)
    ]


def theirs(make, **settings) -> list[float]:
    """The learning rates of a `transformers` schedule for steps 1 to STEPS."""
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=PEAK)
    scheduler = make(optimizer, **settings)
    found = []
    for _ in range(STEPS):
        found.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return found


CASES = {
    "constant": (
        "constant",
        {},
        lambda o, warm: optimization.get_constant_schedule_with_warmup(o, num_warmup_steps=warm),
    ),
    "linear": ("linear", {}, lambda o, warm: optimization.get_linear_schedule_with_warmup(o, warm, STEPS)),
    "cosine": ("cosine", {}, lambda o, warm: optimization.get_cosine_schedule_with_warmup(o, warm, STEPS)),
    "cosine to a lowest": (
        "cosine_with_min_lr",
        {"min_lr_rate": 0.25},
        lambda o, warm: optimization.get_cosine_with_min_lr_schedule_with_warmup(o, warm, STEPS, min_lr_rate=0.25),
    ),
    "polynomial": (
        "polynomial",
        {"power": 2.0, "lr_end": 1e-4},
        lambda o, warm: optimization.get_polynomial_decay_schedule_with_warmup(o, warm, STEPS, lr_end=1e-4, power=2.0),
    ),
    "inverse square root": (
        "inverse_sqrt",
        {},
        lambda o, warm: optimization.get_inverse_sqrt_schedule(o, num_warmup_steps=warm),
    ),
    "inverse square root with a scale": (
        "inverse_sqrt",
        {"timescale": 30},
        lambda o, warm: optimization.get_inverse_sqrt_schedule(o, num_warmup_steps=warm, timescale=30),
    ),
    **{
        f"stable, then {shape}": (
            "warmup_stable_decay",
            {"decay_ratio": 0.25, "decay_type": shape, "min_lr_ratio": 0.1},
            lambda o, warm, shape=shape: optimization.get_wsd_schedule(
                o,
                num_warmup_steps=warm,
                num_decay_steps=round(0.25 * (STEPS - warm)),
                num_training_steps=STEPS,
                min_lr_ratio=0.1,
                decay_type=shape,
            ),
        )
        for shape in ("cosine", "linear", "1-sqrt")
    },
}


@pytest.mark.parametrize("warmup", [0, 8])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_schedule_matches_transformers(case, warmup):
    name, settings, make = case
    ours = rates(SCHEDULES.load(name)(**settings), warmup=warmup / STEPS)
    want = theirs(lambda optimizer: make(optimizer, warmup))
    assert ours[warmup:] == pytest.approx(want[warmup:], rel=1e-6, abs=1e-12)
    if "min_lr_ratio" not in settings:  # theirs warms up from that ratio, ours from zero
        assert ours[: max(0, warmup - 1)] == pytest.approx(want[1:warmup])


def test_every_schedule_is_covered():
    assert {name for name, _, _ in CASES.values()} == set(SCHEDULES.names())


@pytest.mark.parametrize("name", SCHEDULES.names())
def test_rate_reaches_the_peak_and_never_exceeds_it(name):
    values = rates(SCHEDULES.load(name)(), steps=10, peak=1.0)
    assert values[:2] == [0.5, 1.0] and max(values) == 1.0 and min(values) > 0


@pytest.mark.parametrize("name", SCHEDULES.names())
def test_no_warmup_and_a_single_step(name):
    schedule = SCHEDULES.load(name)()
    assert rates(schedule, warmup=0.0)[0] == pytest.approx(PEAK)
    assert rates(schedule, steps=1, peak=1.0, warmup=0.0) == [pytest.approx(1.0)]
    assert rates(schedule, steps=2, peak=1.0, warmup=1.0) == [0.5, 1.0]


def test_extremes():
    assert rates(Polynomial(lr_end=1.0), peak=0.5, warmup=0.0) == [0.5] * STEPS, "an end above the peak is none"
    assert rates(InverseSqrt(), warmup=0.0)[-1] > 0.99 * PEAK, "without a warm-up it falls over ten thousand steps"
    stays = rates(WarmupStableDecay(decay_ratio=0.1), steps=100, peak=1.0, warmup=0.0)
    assert stays[:91] == [1.0] * 91 and stays[91] < 1.0
