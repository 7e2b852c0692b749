"""Loads a replica's model and starts its engine. Runs in the replica."""

from __future__ import annotations

from typing import Any

from lmray.engines._native.loading import load_model_for_engine
from lmray.engines.base import Engine, EngineConfig, Placement
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.load import get_stop_token_ids, load_tokenizer
from lmray.models.precision import resolve_dtype
from lmray.resources.cuda import select_device
from lmray.serve.plan import ServePlan, check_out, check_out_engine


def download_model(plan: ServePlan, config: EngineConfig) -> None:
    """Brings the files that `start_engine` loads to this node. Raises as `check_out` and `fetch_weights`."""
    folder = check_out(plan)
    if config.loads_job_model:
        fetch_weights(folder)
    check_out_engine(plan, config)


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
    model = load_replica_model(plan, config, dtype=dtype, num_gpus=num_gpus)
    tokenizer = load_tokenizer(check_out(plan), chat=plan.pooling is None)
    options = {"stop_token_ids": get_stop_token_ids(model, tokenizer), "threads": num_cpus, "tokenizer": tokenizer}
    return check_out_engine(plan, config).fit_to(model).start_on(placement or Placement(num_gpus), model, **options)


def load_replica_model(plan: ServePlan, config: EngineConfig, *, dtype: str, num_gpus: float) -> Any:
    """The model of `plan` as `config` takes it. Raises as `check_out` and `load_model`."""
    folder = check_out(plan)
    device = select_device(num_gpus)
    dtype, _ = resolve_dtype(dtype, device)  # type: ignore[arg-type]
    options: Any = {"quantization": plan.quantization, "rope_scaling": plan.rope_scaling}
    return load_model_for_engine(config, folder, dtype=dtype, device=device, **options)
