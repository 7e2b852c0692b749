"""How a job's model is built, and its shape, which is computed without loading weights.

A run and every check take the config from `make_config_options` and the adapter from `adapt_model`. They differ only in
where the weights are: a check's are on the meta device.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from lmray.components.adapters.base import Adapter, TargetRule
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import PADDING_FREE
from lmray.models.kinds import get_model_kind
from lmray.models.loading.source import ResolvedModel
from lmray.models.shape import ModelShape, read_shape
from lmray.models.vision.spec import VisionSpec
from lmray.store.storage.files import sha256_json
from lmray.train.initial_adapter import check_initial_weights
from lmray.train.planning.prepare import PreparedTraining

if TYPE_CHECKING:
    pass


_SHAPES: dict[str, ModelShape] = {}
"""Per-process cache, keyed by a digest of the inputs: building a model takes a second."""


def compute_shape(
    job: TrainJob, prepared: PreparedTraining, steps: int, *, dtype: str, attention: str | None
) -> ModelShape:
    """Raises the errors of `read_job_shape` and of the method's `check`."""
    model = prepared.model
    if attention in PADDING_FREE:  # their kernels need a GPU
        attention = None
    config = (model.folder / "config.json").read_text(encoding="utf-8")
    sections = map(dump, (job.model, job.adapter, job.method))
    key = sha256_json(
        [model.digest, config, str(model.folder), steps, dtype, attention, *sections, job.adapter.target_rule]
    )
    warnings = list[str]()

    def check(adapted: torch.nn.Module) -> None:
        check_initial_weights(job, adapted)
        warnings.extend(job.adapter.find_warnings(adapted))
        job.method.check(adapted, steps=steps)

    if key not in _SHAPES:
        shape = read_job_shape(job, model, steps=steps, check=check, dtype=dtype, attention=attention)
        _SHAPES[key] = replace(shape, adapter_warnings=tuple(warnings))
    return _SHAPES[key]


def read_job_shape(
    job: TrainJob,
    model: ResolvedModel,
    *,
    steps: int,
    check: Callable[[torch.nn.Module], None] = lambda adapted: None,
    dtype: str = "float32",
    attention: str | None = None,
) -> ModelShape:
    """Builds the job's model on the meta device, and calls `check` with it. Raises the errors of `read_shape`."""

    def attach(base: torch.nn.Module) -> torch.nn.Module:
        if job.model.vision != VisionSpec() and not get_model_kind(base.config).takes_images:
            found = f"is set, but `{job.model.source}` has no vision tower"
            raise ConfigError("model.vision", found, hint="remove it")
        adapted = adapt_model(job, base, steps=steps, token_ids=model.token_ids, rule=job.adapter.target_rule)
        check(adapted)
        return adapted

    return read_shape(
        model.folder,
        attach,
        with_head=job.method.with_head,
        dtype=dtype,
        quantization=job.model.quantization,
        attn_implementation=attention,
        **make_config_options(job),
    )


def make_config_options(job: TrainJob) -> dict[str, Any]:
    """The arguments with which `load_config`, and every loader above it, gives the config of the job's model."""
    return {
        "trust_remote_code": job.model.trust_remote_code,
        "rope_scaling": job.model.rope_scaling,
        "pooling": job.method.pooling,
    }


def adapt_model(
    job: TrainJob, model: torch.nn.Module, *, steps: int, token_ids: Sequence[int], rule: TargetRule
) -> torch.nn.Module:
    """Attaches the job's freshly initialized adapter to `model`, which is frozen and has the method's head."""
    adapter = resolve_adapter(job, steps).with_tokens(token_ids).with_target_rule(rule)
    return adapter.attach(model, seed=job.train.seed)


def resolve_adapter(job: TrainJob, steps: int) -> Adapter:
    """The job's adapter for a run of `steps` steps, with the trained parts of a multimodal model, and the method's
    new head if it has one."""
    adapter = job.adapter.for_steps(steps).with_parts(job.model.vision.trained_parts)
    return adapter.with_head() if job.trains_new_head else adapter
