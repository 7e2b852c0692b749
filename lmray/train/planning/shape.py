"""The shape of a job's model with its adapter attached, computed without loading weights."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from lmray.adapters.base import Adapter
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import PADDING_FREE
from lmray.models.kinds import get_model_kind
from lmray.models.shape import ModelShape, read_shape
from lmray.models.vision.spec import VisionSpec
from lmray.storage.files import sha256_json
from lmray.train.initial_adapter import check_initial_weights
from lmray.train.planning.prepare import PreparedTraining

_SHAPES: dict[str, ModelShape] = {}
"""Per-process cache, keyed by a digest of the inputs: building a model takes a second."""


def compute_shape(
    job: TrainJob, prepared: PreparedTraining, steps: int, *, dtype: str, attention: str | None
) -> ModelShape:
    """Raises the errors of `read_shape` and of the method's `check`."""
    options = {"dtype": dtype, "quantization": job.model.quantization}
    options["attn_implementation"] = None if attention in PADDING_FREE else attention  # their kernels need a GPU
    config = (prepared.model.folder / "config.json").read_text(encoding="utf-8")
    sections = map(dump, (job.model, job.adapter, job.method))
    key = sha256_json(
        [prepared.model.digest, config, str(prepared.model.folder), steps, options, *sections, job.adapter.target_rule]
    )
    if key not in _SHAPES:
        warnings = list[str]()
        shape = read_shape(
            prepared.model.folder,
            lambda model: _attach(job, model, steps, prepared.model.token_ids, warnings),
            with_head=job.method.with_head,
            trust_remote_code=job.model.trust_remote_code,
            rope_scaling=job.model.rope_scaling,
            pooling=job.method.pooling,
            **options,
        )
        _SHAPES[key] = replace(shape, adapter_warnings=tuple(warnings))
    return _SHAPES[key]


def _attach(job: TrainJob, model: Any, steps: int, token_ids: Sequence[int], warnings: list[str]) -> Any:
    if job.model.vision != VisionSpec() and not get_model_kind(model.config).takes_images:
        found = f"is set, but `{job.model.source}` has no vision tower"
        raise ConfigError("model.vision", found, hint="remove it")
    adapted = resolve_adapter(job, steps).with_tokens(token_ids).attach(model, seed=0)
    check_initial_weights(job, adapted)
    warnings += job.adapter.find_warnings(adapted)
    job.method.check(adapted, steps=steps)
    return adapted


def resolve_adapter(job: TrainJob, steps: int) -> Adapter:
    """The job's adapter for a run of `steps` steps, with the trained parts of a multimodal model, and the method's
    new head if it has one."""
    adapter = job.adapter.for_steps(steps).with_parts(job.model.vision.trained_parts)
    return adapter if job.method.is_generative or job.method.pooling else adapter.with_head()
