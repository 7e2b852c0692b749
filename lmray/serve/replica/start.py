"""Loads a replica's model and starts its engine. Runs in the replica."""

from __future__ import annotations

from typing import Any

from lmray.engines._native.loading import load_model_for_engine
from lmray.engines.base import Engine, EngineConfig
from lmray.models.loading.load import get_stop_token_ids, load_tokenizer
from lmray.models.precision import resolve_dtype
from lmray.resources.cuda import select_device
from lmray.serve.plan import ServePlan, check_out, check_out_engine


def start_engine(plan: ServePlan, config: EngineConfig, *, dtype: str, num_cpus: int, num_gpus: int) -> Engine:
    """Starts `config` on the model of `plan`, without adapters. Raises as `check_out` and `load_model`."""
    folder, device = check_out(plan), select_device(num_gpus)
    dtype, _ = resolve_dtype(dtype, device)  # type: ignore[arg-type]
    options: Any = {"quantization": plan.quantization, "rope_scaling": plan.rope_scaling}
    model = load_model_for_engine(config, folder, dtype=dtype, device=device, **options)
    tokenizer = load_tokenizer(folder)
    stops = get_stop_token_ids(model, tokenizer)
    config = check_out_engine(plan, config)
    return config.start(model, stop_token_ids=stops, threads=num_cpus, tokenizer=tokenizer)
