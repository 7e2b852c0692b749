"""The model of a training plan with its adapter: what is counted of it, without a weight."""

from __future__ import annotations

from typing import Any

from lmray.adapters.base import Adapter
from lmray.config import dump
from lmray.job import TrainJob
from lmray.models.kernels.packing_support import FLASH
from lmray.models.shape import ModelShape, read_shape
from lmray.storage.files import sha256_json
from lmray.train.planning.prepare import PreparedTraining

_KNOWN: dict[str, ModelShape] = {}
"""By a digest of all that decides them, those of this process: building a model takes a second."""


def shape_of(job: TrainJob, ready: PreparedTraining, steps: int, *, dtype: str, attention: str | None) -> ModelShape:
    """Of the model with its adapter. Raises what `read_shape` and the method's `check` raise."""
    how = {"dtype": dtype, "quantization": job.model.quantization}
    how["attn_implementation"] = None if attention == FLASH else attention  # whose kernels need not be here
    decides = [
        ready.model.digest,
        (ready.model.folder / "config.json").read_text(encoding="utf-8"),
        str(ready.model.folder),
        steps,
        how,
        *map(dump, (job.model, job.adapter, job.method)),
    ]
    known_by = sha256_json(decides)
    if known_by not in _KNOWN:
        _KNOWN[known_by] = read_shape(
            ready.model.folder,
            lambda model: _attached(job, model, steps),
            headed=job.method.headed,
            trust_remote_code=job.model.trust_remote_code,
            rope_scaling=job.model.rope_scaling,
            **how,
        )
    return _KNOWN[known_by]


def _attached(job: TrainJob, model: Any, steps: int) -> Any:
    adapted = adapter_of(job, steps).attach(model, seed=0)
    job.method.check(adapted, steps=steps)
    return adapted


def adapter_of(job: TrainJob, steps: int) -> Adapter:
    """The job's adapter for a run of `steps` steps, with the head where that is new."""
    adapter = job.adapter.for_steps(steps)
    return adapter if job.method.answers else adapter.with_head()
