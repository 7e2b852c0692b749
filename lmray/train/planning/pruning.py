"""Tells before a pruning run whether vLLM will serve its result. Which vLLM that will be is not known yet."""

from __future__ import annotations

from collections.abc import Iterator

from lmray.components.methods._pruning import PruningMethod
from lmray.job import TrainJob
from lmray.models.architectures import format_release, get_architecture
from lmray.models.shape import ModelShape


def find_pruning_warnings(job: TrainJob, shape: ModelShape) -> Iterator[str]:
    method = job.method
    if not isinstance(method, PruningMethod) or not method.prunes_heads or method.remaining == 1:
        return
    if shape.key_value_heads == method.tensor_parallel:  # no fewer can remain
        return
    if reason := find_reason_to_keep_heads(shape.model_type):
        setting = "method.keep_heads=true"
        if method.shape != "uniform":
            setting += " method.shape=uniform"
        yield f"method: pruning may remove attention heads, and {reason}; set `{setting}`"


def find_reason_to_keep_heads(model_type: str) -> str | None:
    """Why a model of this type should keep its attention heads; None if vLLM serves it without some."""
    since = get_architecture(model_type).vllm_head_dim_since
    if since is None:
        return None
    return f"vLLM before {format_release(since)} cannot serve a `{model_type}` that has lost heads"
