"""Full fine-tuning, which saves a full model."""

from __future__ import annotations

from typing import Any

from checks.lora import trained
from place import Place, speed_rows

import lmray


def check(place: Place) -> tuple[str, dict[str, Any]]:
    steps, rows, length = (10, 8, 1000) if place.on_gpu else (6, 2, 100)
    job = place.job(
        "full",
        place.data("full", speed_rows(steps * rows, length)),
        "model.dtype=auto",
        "adapter=full",
        "train.learning_rate=1e-4" if place.on_gpu else "train.learning_rate=1e-3",
        f"train.max_steps={steps}",
        f"train.per_device_train_batch_size={rows}",
        model=place.large(),
    )
    result = lmray.run(job, progress=False)
    assert result.details["kind"] == "model", result.details["kind"]
    return trained(place, result)
