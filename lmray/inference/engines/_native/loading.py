"""Model loading for an engine."""

from __future__ import annotations

from pathlib import Path

from transformers import PreTrainedModel

from lmray.inference.engines.base import EngineConfig
from lmray.models.loading.opened import OpenedModel
from lmray.models.rope import RopeScaling


def load_opened_model(
    engine: EngineConfig, opened: OpenedModel, *, dtype: str, device: str, quantization: str | None = None
) -> PreTrainedModel:
    """Loads `opened` onto `device` as `engine` takes it: without its adapter, and without weights if it needs none."""
    pooling = engine.choose_pooling(opened.folder, str(opened.folder))
    if not engine.needs_weights:
        return opened.load_empty(dtype, pooling=pooling)
    return opened.load_weights(dtype, device=device, quantization=quantization, pooling=pooling)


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
    """`load_opened_model` for the full model in `folder`."""
    opened = OpenedModel.from_folder(Path(folder), trust_remote_code=trust_remote_code, rope_scaling=rope_scaling)
    return load_opened_model(engine, opened, dtype=dtype, device=device, quantization=quantization)
