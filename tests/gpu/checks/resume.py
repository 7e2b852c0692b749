"""A run started on a CPU resumes on the device, with the loss curve of an uninterrupted run."""

from __future__ import annotations

from typing import Any

from place import WORDS, Place, curve, plan_of

import lmray

ALLOWED = 1e-3
"""Relative tolerance of float32 losses, whose differences accumulate over the steps."""
STEPS, STOP_AT = 8, 4


def check(place: Place) -> tuple[str, dict[str, Any]]:
    data = place.data("resume", [(f"say {one}", f"{one} {one}") for one in WORDS * 4])
    on_cpu = ["resources.gpus_per_worker=0", "train.save_steps=2", f"train.max_steps={STEPS}"]
    whole = curve(place.train_here(place.job("resume-whole", data, *on_cpu), device="cpu"))
    stopped = place.train_here(place.job("resume", data, *on_cpu), device="cpu", stop_at=STOP_AT)
    assert stopped.status == "stopped", stopped.status
    begun = len(curve(stopped))
    result = lmray.run(place.job("resume", data, *on_cpu[1:]), progress=False)
    losses = curve(result)
    assert 0 < begun < STEPS == len(losses), f"{begun} steps before the stop, {len(losses)} in all"
    assert plan_of(result)["device"] == place.device, plan_of(result)["device"]
    off = max(abs(one / other - 1) for one, other in zip(losses, whole, strict=True))
    figure = (
        f"{begun} steps on the CPU, {STEPS - begun} on `{place.device}`: losses {off:.1e} from an uninterrupted run's"
    )
    assert off < ALLOWED, figure
    return figure, {"difference": off, "losses": losses}
