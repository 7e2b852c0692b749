"""Model loading for an engine."""

from __future__ import annotations

from pathlib import Path

from transformers import PreTrainedModel

from lmray.engines.base import EngineConfig
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.rope import RopeScaling


def load_model_for_engine(
    engine: EngineConfig,
    folder: Path,
    *,
    dtype: str,
    device: str,
    quantization: str | None = None,
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
) -> PreTrainedModel:
    """Load the model in `folder` onto `device`, optionally quantized; without weights if the engine needs none."""
    pooling = engine.choose_pooling(folder, str(folder))
    if not engine.needs_weights:
        return load_empty_model(
            folder, dtype=dtype, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling
        )
    return load_model(
        folder,
        dtype,
        quantization=quantization,
        device=device,
        trust_remote_code=trust_remote_code,
        rope_scaling=rope_scaling,
        pooling=pooling,
    )
