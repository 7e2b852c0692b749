"""A gpt-oss with MXFP4 weights trains, packed: dequantized, on FlexAttention, with LoRA on its experts."""

from __future__ import annotations

from typing import Any

from mxfp4 import write_mxfp4_model
from place import Place, curve, how, plan_of, speed_rows


def check(place: Place) -> tuple[str, dict[str, Any]]:
    write_mxfp4_model(model := place.folder / "models" / "mxfp4")
    settings = ("model.dtype=auto", "data.packing=true", "data.max_length=256", "adapter.target_modules=all-linear")
    job = place.job(
        "experts", place.data("experts", speed_rows(8, 60)), *settings, "train.learning_rate=1e-2", model=model
    )
    result = place.train_here(job)
    losses = curve(result)
    assert not [warning for warning in plan_of(result)["warnings"] if "failed its check" in warning], plan_of(result)[
        "warnings"
    ]
    assert losses[-1] < 0.95 * losses[0], f"the loss did not fall: {losses[0]:.3f} to {losses[-1]:.3f}"
    return f"loss {losses[0]:.2f} to {losses[-1]:.2f}; {how(result)}", {"losses": losses}
