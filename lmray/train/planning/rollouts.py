"""Checks of an online method's rollout workers and of its asynchrony."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from lmray.engines.base import EngineConfig
from lmray.errors import CapacityError, ConfigError
from lmray.job import TrainJob
from lmray.models.loading.load import load_empty_model
from lmray.models.shape import ModelShape
from lmray.resources.hardware import Machine, get_worker_memory
from lmray.units import human_bytes


def check_rollouts(
    job: TrainJob, folder: Path, shape: ModelShape, machines: Sequence[Machine], *, rows_per_step: int, steps: int
) -> None:
    """Raises ConfigError if there is no second round to sample ahead or the workers' engine cannot run the policy, and
    CapacityError if the weights in `folder` exceed their GPU."""
    config = job.method.rollout_config
    if config is None or not job.resources.rollout_workers:
        return
    if config.max_staleness and steps <= (per_round := config.steps_per_round(rows_per_step)):
        found = f"has no effect: a round takes {per_round} step(s), and the run has {steps}"
        raise ConfigError("method.max_staleness", found, allowed="0", hint="remove it, or train for more steps")
    engine = config.engine.model_copy(update={"max_length": job.data.max_length})
    if not engine.needs_weights:
        _check_engine(job, engine)
        model = load_empty_model(folder, dtype="float32", trust_remote_code=job.model.trust_remote_code)
        engine.check(model, {})
    if job.resources.gpus_per_worker and engine.loads_job_model:
        capacity = get_worker_memory(machines, workers=1, on_gpu=True)
        if capacity is not None and shape.loaded_bytes > capacity:
            found = f"each holds the whole model on one GPU, and its weights take {human_bytes(shape.loaded_bytes)}"
            hint = "use larger GPUs, or `model.quantization=nf4` with the `native` engine"
            raise CapacityError("resources.rollout_workers", found, allowed=human_bytes(capacity), hint=hint)


def _check_engine(job: TrainJob, engine: EngineConfig) -> None:
    where = "method.engine"
    hint = "use `native`"
    if not engine.supports_logprobs or not engine.max_adapters:
        found = f"`{engine.name}` as configured lacks adapters or log-probabilities, which rollouts need"
        raise ConfigError(where, found, hint=f"{hint}, or `vllm` with `max_adapters` of at least 1")
    if job.model.rope_scaling is not None:
        raise ConfigError(where, f"`{engine.name}` would sample without `model.rope_scaling`", hint=hint)
    rank = max([getattr(job.adapter, "r", 0), *getattr(job.adapter, "rank_pattern", {}).values()])
    max_rank = engine.lora_rank_limit
    if max_rank is not None and rank > max_rank:
        found = f"is {max_rank}, and the adapter has rank {rank}"
        raise ConfigError(f"{where}.max_lora_rank", found, allowed=f"{rank} or more", hint="raise it")
