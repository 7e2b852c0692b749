"""Two workers, each on its own device, match the loss of one: with replicated and with sharded weights."""

from __future__ import annotations

from typing import Any

import torch
from place import WORDS, NotHereError, Place, curve

import lmray
from lmray.on_ray.cluster import connect_ray

ALLOWED = 1e-3
"""Relative difference of losses in float32."""
ROWS = 8


def check(place: Place) -> tuple[str, dict[str, Any]]:
    if place.on_gpu and torch.cuda.device_count() < 2:
        raise NotHereError("this machine has one GPU")
    data = place.data("workers", [(f"say {one}", f"{one} {one}") for one in WORDS * 4])
    alone = curve(place.train_here(place.job("workers-1", data, f"train.per_device_train_batch_size={ROWS}")))
    found = {}
    with connect_ray(num_cpus=None if place.on_gpu else 2):
        for sharding in ("ddp", "fsdp2"):
            told = [f"sharding={sharding}", f"train.per_device_train_batch_size={ROWS // 2}", "resources.workers=2"]
            result = lmray.run(place.job(f"workers-{sharding}", data, *told), progress=False)
            found[sharding] = max(abs(one / other - 1) for one, other in zip(curve(result), alone, strict=True))
    figure = ", ".join(f"{name} {off:.1e}" for name, off in found.items())
    figure = f"over {'nccl' if place.on_gpu else 'gloo'}, losses differ from one worker's: {figure}"
    assert max(found.values()) < ALLOWED, figure
    return figure, found
