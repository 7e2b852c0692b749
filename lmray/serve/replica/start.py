"""Loads a replica's model and starts its engine. Runs in the replica.

Imports of model code are local: a replica whose engine is another process leaves them to a child that ends.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.inference.engines.base import Engine, EngineConfig, EngineLaunch, Placement
from lmray.inference.engines.best_available import BestAvailable
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.opened import OpenedModel
from lmray.models.merge_rounding import keep_merged_update
from lmray.scheduling.resources.torch_process import hide_torch_from_transformers, open_torch_process
from lmray.serve.gpu_defaults import size_cpu_loras
from lmray.serve.plan import ServePlan, check_out, check_out_engine

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def needs_torch(config: EngineConfig) -> bool:
    """Whether the replica itself imports torch. A plug-in's `start` takes a model, even if it needs no weights."""
    return config.needs_weights or not type(config).__module__.startswith("lmray.inference.engines.")


def start_replica(
    plan: ServePlan,
    config: EngineConfig,
    placement: Placement,
    *,
    dtype: str,
    num_cpus: int,
    report_phase: Callable[[str], None],
) -> Engine:
    """Downloads the model of `plan` and starts `config` on it. Raises as `download_model` and `start_engine`."""
    config = _resolve_engine(plan, config)
    report_phase("downloading")
    if needs_torch(config):
        download_model(plan, config)
        report_phase("loading")
        num_gpus = placement.num_gpus
        return start_engine(plan, config, dtype=dtype, num_cpus=num_cpus, num_gpus=num_gpus, placement=placement)

    if plan.image_backend == "numpy":
        hide_torch_from_transformers()
    with open_torch_process() as call:
        folder = call(download_model, plan, config)
        report_phase("loading")
        launch = call(prepare_launch, plan, config, placement, dtype, num_cpus)
    if not launch.needs_tokenizer:
        return launch.start()

    from lmray.models.loading.tokenizer import load_tokenizer

    return launch.start(load_tokenizer(folder, chat=plan.pooling is None, class_name=plan.tokenizer_class))


def prepare_launch(
    plan: ServePlan, config: EngineConfig, placement: Placement, dtype: str, num_cpus: int
) -> EngineLaunch:
    """The part of `start_engine` that needs torch, for an engine in another process."""
    from lmray.models.loading.load import get_stop_token_ids, load_tokenizer

    model = load_replica_model(plan, config, dtype=dtype, num_gpus=placement.num_gpus)
    stop_token_ids = get_stop_token_ids(model, load_tokenizer(check_out(plan), chat=plan.pooling is None))
    return config.fit_to(model).prepare_launch(placement, model, stop_token_ids=stop_token_ids, threads=num_cpus)


def download_model(plan: ServePlan, config: EngineConfig) -> Path:
    """Brings the files that `start_engine` loads to this node, and returns the model's folder. Raises as `check_out`
    and `fetch_weights`."""
    folder = check_out(plan)
    if config.loads_job_model:
        fetch_weights(folder)
    check_out_engine(plan, config)
    return folder


def start_engine(
    plan: ServePlan,
    config: EngineConfig,
    *,
    dtype: str,
    num_cpus: int,
    num_gpus: float,
    placement: Placement | None = None,
) -> Engine:
    """Starts `config` on the model of `plan`, without adapters. Raises as `load_replica_model`."""
    from lmray.models.loading.load import get_stop_token_ids, load_tokenizer

    config = _resolve_engine(plan, config)
    model = load_replica_model(plan, config, dtype=dtype, num_gpus=num_gpus)
    tokenizer = load_tokenizer(check_out(plan), chat=plan.pooling is None)
    options = {"stop_token_ids": get_stop_token_ids(model, tokenizer), "threads": num_cpus, "tokenizer": tokenizer}
    return check_out_engine(plan, config).fit_to(model).start_on(placement or Placement(num_gpus), model, **options)


def _resolve_engine(plan: ServePlan, config: EngineConfig) -> EngineConfig:
    """The engine that `plan` chose, if the caller passes a job's own engine, such as `auto`."""
    if not isinstance(config, BestAvailable) or plan.engine_choice is None:
        if plan.chosen_length is not None:
            config = config.model_copy(update={"max_length": plan.chosen_length})
        return size_cpu_loras(config, plan)
    return plan.engine_choice.engine.model_copy(update=plan.gpu_defaults.values if plan.gpu_defaults else None)


def load_replica_model(plan: ServePlan, config: EngineConfig, *, dtype: str, num_gpus: float) -> PreTrainedModel:
    """The model of `plan` as `config` takes it. Raises as `check_out` and `load_model`."""
    from lmray.inference.engines._native.loading import load_opened_model
    from lmray.models.precision import resolve_dtype
    from lmray.scheduling.resources.cuda import select_device

    opened = OpenedModel.from_folder(check_out(plan), plan.digest, rope_scaling=plan.rope_scaling)
    device = select_device(num_gpus)
    dtype, _ = resolve_dtype(keep_merged_update(dtype, opened.folder), device)  # type: ignore[arg-type]
    return load_opened_model(config, opened, dtype=dtype, device=device, quantization=plan.quantization)
