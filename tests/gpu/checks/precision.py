"""float16 with loss scaling, and TF32, follow the loss curve of float32; and how much faster they are."""

from __future__ import annotations

from typing import Any

from place import Place, curve, plan_of, speed_rows

ALLOWED = 0.02
"""Relative tolerance of the losses: both formats have a 10-bit mantissa, and differences accumulate over the steps."""
ARMS = {"float32": (), "float16": ("model.dtype=float16",), "tf32": ("train.tf32=true",)}


def check(place: Place) -> tuple[str, dict[str, Any]]:
    steps, rows, length = (6, 2, 1000) if place.on_gpu else (4, 1, 50)
    data = place.data("precision", speed_rows(steps * rows, length))
    sizes = f"train.max_steps={steps}", f"train.per_device_train_batch_size={rows}", "train.learning_rate=2e-4"
    jobs = {name: place.job(f"precision-{name}", data, *sizes, *arm, model=place.large()) for name, arm in ARMS.items()}
    results = {name: place.train_here(job) for name, job in jobs.items()}
    exact, figures, numbers = results.pop("float32"), [], {}
    for name, result in results.items():
        if any("train.tf32" in line for line in plan_of(result)["warnings"]):
            figures.append("no TF32 on this device")
            continue
        off = max(abs(one / other - 1) for one, other in zip(curve(result), curve(exact), strict=True))
        speedup = result.metrics["train.tokens_per_s"] / exact.metrics["train.tokens_per_s"]
        figures.append(f"{name}: {speedup:.2f} times as fast as float32, losses {off:.1e} from its")
        assert 0 < off < ALLOWED, figures[-1]
        numbers[name] = {"speedup": speedup, "difference": off}
    scale = curve(results["float16"], "train.loss_scale")[-1]
    return f"{'; '.join(figures)}; loss scale {scale:.0f}", numbers | {"loss_scale": scale}
