"""LoRA as a user runs it: a job file, `lmray.run`, a Ray worker. Its throughput is compared with TRL's."""

from __future__ import annotations

from typing import Any

from place import Place, curve, gib, how, speed_rows

import lmray

ROWS, LENGTH = 8, 1000
"""Examples per step, and bytes per example."""


def check(place: Place) -> tuple[str, dict[str, Any]]:
    steps, rows, length = (20, ROWS, LENGTH) if place.on_gpu else (6, 2, 100)
    job = place.job(
        "lora",
        place.data("speed", speed_rows(steps * rows, length)),
        "model.dtype=auto",
        f"train.max_steps={steps}",
        f"train.per_device_train_batch_size={rows}",
        model=place.large(),
    )
    result = lmray.run(job, progress=False)
    return trained(place, result)


def trained(place: Place, result: Any) -> tuple[str, dict[str, Any]]:
    """Checks that the loss fell on the intended device, and returns the run's figures."""
    losses, metrics = curve(result), result.metrics
    assert result.status == "succeeded", result.status
    assert losses[-1] < 0.95 * losses[0], f"the loss did not fall: {losses[0]:.3f} to {losses[-1]:.3f}"
    memory = metrics["train.peak_gpu_memory_bytes" if place.on_gpu else "train.peak_memory_bytes"]
    speed = metrics["train.tokens_per_s"]
    figure = f"{speed:,.0f} tokens/s, {gib(memory)}, loss {losses[0]:.2f} to {losses[-1]:.2f}; {how(result)}"
    return figure, {"tokens_per_s": speed, "peak_bytes": memory, "losses": losses, "how": how(result)}
