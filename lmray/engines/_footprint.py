"""Per-GPU dtype and memory estimate for inference, computed without reading weights."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.engines.base import EngineConfig
from lmray.models.loading.load import load_config
from lmray.models.precision import choose_common_dtype
from lmray.models.shape import read_shape
from lmray.resources.hardware import Machine


@dataclass(frozen=True)
class Footprint:
    dtype: str
    reason: str
    """The reason for choosing `dtype`."""
    num_gpus: int
    """GPUs that the model is split across; 1 if it is not split."""
    weights_bytes: int
    cache_bytes: int
    """Size of a full KV cache."""


def estimate_footprint(
    job: Any, folder: Path, machines: Sequence[Machine], *, num_seqs: int, num_tokens: int
) -> Footprint:
    """Estimate the footprint of the model in `folder` for `num_seqs` sequences of `num_tokens`. `job` has `model`,
    `resources` and optionally `engine`. Raises ConfigError if the engine cannot run it on the GPUs of `machines`."""
    engine: EngineConfig | None = getattr(job, "engine", None)
    gpus, trust_remote_code = job.resources.gpus_per_worker, job.model.trust_remote_code
    planned, reason = choose_common_dtype(job.model.dtype, machines, on_gpu=gpus > 0)
    dtype, num_gpus = planned, 1
    if engine is not None and gpus:
        config = load_config(folder, trust_remote_code=trust_remote_code).get_text_config()
        (dtype, why), num_gpus = engine.choose_gpu_dtype(planned, config), engine.count_gpus(int(gpus), config)
        reason = f"instead of {planned} ({reason}): {why}" if why else reason
    sized_as = "bfloat16" if dtype == "float16" else dtype
    shape = read_shape(folder, dtype=sized_as, quantization=job.model.quantization, trust_remote_code=trust_remote_code)
    cache = shape.kv_cache_bytes(sized_as, rows=num_seqs, tokens=num_tokens)
    return Footprint(dtype, reason, num_gpus, -(-shape.weights_bytes // num_gpus), -(-cache // num_gpus))
