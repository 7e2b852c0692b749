"""QLoRA: LoRA on 4-bit weights."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from checks.lora import trained
from place import NotHereError, Place, speed_rows

import lmray


def check(place: Place) -> tuple[str, dict[str, Any]]:
    if not find_spec("bitsandbytes"):
        raise NotHereError("bitsandbytes is not installed: install `lmray[quant]`")
    steps, rows, length = (10, 8, 1000) if place.on_gpu else (6, 2, 100)
    job = place.job(
        "qlora",
        place.data("qlora", speed_rows(steps * rows, length)),
        "model.dtype=auto",
        "model.quantization=nf4",
        f"train.max_steps={steps}",
        f"train.per_device_train_batch_size={rows}",
        model=place.large(),
    )
    return trained(place, lmray.run(job, progress=False))
