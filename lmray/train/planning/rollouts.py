"""Checks of an online method's rollout workers, asynchrony and update size."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

from lmray.common.units import human_bytes
from lmray.components.methods.grpo import UPDATES_PER_ROUND, Grpo
from lmray.errors import CapacityError, ConfigError
from lmray.inference.engines.base import EngineConfig
from lmray.inference.engines.vllm import Vllm
from lmray.job import TrainJob
from lmray.models.loading.load import load_empty_model
from lmray.models.shape import ModelShape
from lmray.scheduling.resources.hardware import Machine, get_worker_memory

MAX_WEIGHT_FRACTION = 0.7
"""The part of its GPUs' memory that a rollout worker's weights should take at most, to leave room for the KV cache."""
MAX_UPDATES_PER_ROUND = 16
"""That of DAPO (arXiv 2503.14476, section 4.1), the highest among the usual recipes."""
SMALL_MODEL = 1e9
MAX_RATE_FACTOR = 10
MAX_SMALL_RATE_FACTOR = 100
"""Multiples of the default learning rate, for models above and below `SMALL_MODEL` parameters."""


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
        if isinstance(engine, Vllm):
            engine.check_targets(model, [linear.name for linear in shape.adapted])
        if job.resources.gpus_per_rollout_worker:
            engine.count_gpus(job.resources.gpus_per_rollout_worker, model.config)
    if job.resources.num_gpus and engine.loads_job_model:
        _check_weights_fit(job, engine, shape, machines)


def _check_weights_fit(job: TrainJob, engine: EngineConfig, shape: ModelShape, machines: Sequence[Machine]) -> None:
    capacity = get_worker_memory(machines, workers=1, on_gpu=True)
    num_gpus = 1 if engine.needs_weights else max(1, int(job.resources.rollout_gpus))
    # An engine that loads the model itself does not apply `model.quantization`.
    size = 2 * shape.total if job.model.quantization and not engine.needs_weights else shape.loaded_bytes
    if capacity is None or size <= capacity * num_gpus:
        return

    enough = 2 ** math.ceil(math.log2(size / (capacity * MAX_WEIGHT_FRACTION)))
    gpus = "one GPU" if num_gpus == 1 else f"{num_gpus} GPUs"
    found = f"each holds the whole model on {gpus}, and its weights take {human_bytes(size)}"
    hint = f"`method.engine.name=vllm resources.gpus_per_rollout_worker={enough}` splits it"
    raise CapacityError("resources.rollout_workers", found, allowed=human_bytes(capacity * num_gpus), hint=hint)


def find_rollout_warnings(job: TrainJob, shape: ModelShape, rows_per_step: int) -> Iterator[str]:
    """Settings with which a policy gradient method usually diverges."""
    config = job.method.rollout_config
    if config is None or not isinstance(job.method, Grpo):
        return

    default = job.method.get_train_defaults(is_full=job.adapter.artifact_kind == "model")["learning_rate"]
    max_rate = default * (MAX_RATE_FACTOR if shape.total > SMALL_MODEL else MAX_SMALL_RATE_FACTOR)
    if job.train.learning_rate > max_rate * 1.001:
        found = f"`train.learning_rate` is {job.train.learning_rate:g}, and GRPO usually diverges above {max_rate:g}"
        yield f"{found} with this model and adapter; its default is {default:g}"

    if (updates := config.steps_per_round(rows_per_step)) > MAX_UPDATES_PER_ROUND:
        field = "global_batch_size" if job.train.global_batch_size else "gradient_accumulation_steps"
        value = math.ceil(getattr(job.train, field) * updates / UPDATES_PER_ROUND)
        found = f"a round of rollouts is trained on for {updates} steps, and GRPO usually diverges with more than"
        yield f"{found} {MAX_UPDATES_PER_ROUND}: set `train.{field}={value}`"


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
