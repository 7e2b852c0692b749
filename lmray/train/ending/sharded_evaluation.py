"""The forward passes of a sharded model's evaluation after the last step, on all ranks together.

Losses and log-likelihoods go into the targets' result caches, where rank 0 finds them when it scores the tasks. For the
base model, the loaded weights are overwritten in place.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.sharding.base import ParallelModel
from lmray.evaluate.decisions import read_distributed_logprobs
from lmray.evaluate.evaluator import evaluate_model
from lmray.evaluate.loss import distributed_example_losses
from lmray.evaluate.result_cache import ResultCache
from lmray.job.ending import needs_forward_only
from lmray.models.loading.sharded_load import DeferredModel
from lmray.train.ending.final_evaluation import (
    EvaluationStoppedError,
    get_scored_data,
    make_decision_target,
    open_result_cache,
)
from lmray.train.ending.finished import TrainedRun
from lmray.train.model import attach_adapter, make_policy


def evaluate_on_shards(run: TrainedRun) -> None:
    """Loads the saved model in shards, and evaluates it. Collective. Raises EvaluationStoppedError on all ranks."""
    job = run.job
    ctx = run.ctx
    with ctx.sync_errors():
        saved = ctx.localize(ctx.folder / job.artifact_kind)
    parallel = make_policy(job, run.plan, run.prepared, ctx).parallel
    group_size = parallel.context_parallel  # the ranks of such a group have the same rows
    shard = (ctx.rank // group_size, ctx.world_size // group_size)

    is_adapter = job.adapter.artifact_kind == "adapter"
    (_load_adapter if is_adapter else _load_model)(run, parallel, saved)
    _evaluate(run, parallel, shard, "tuned", "default" if is_adapter else None)
    if job.evaluate.base:
        if not is_adapter:
            _load_model(run, parallel, run.prepared.model.folder)
        _evaluate(run, parallel, shard, "base", None)
    parallel.close()


def _evaluate(
    run: TrainedRun, parallel: ParallelModel, shard: tuple[int, int], label: str, adapter: str | None
) -> None:
    job = run.job
    ctx = run.ctx

    def progress(activity: str, done: int, total: int) -> None:
        HEARTBEAT.beat(f"{label}: {activity}")
        ctx.report_progress(f"{label}: {activity}", done, total)
        if ctx.broadcast_from_rank0(ctx.is_stop_requested):
            raise EvaluationStoppedError

    cache = open_result_cache(run, label) if ctx.rank == 0 else ResultCache()
    cache.values = ctx.broadcast_from_rank0(lambda: cache.values)  # so that all ranks skip the same passes
    tasks = tuple(filter(needs_forward_only, job.evaluate.tasks))
    logprobs_fn = partial(read_distributed_logprobs, shard=shard, all_reduce=parallel.all_reduce_tensor)
    parallel.reshard()
    evaluate_model(
        parallel.model,
        run.prepared.tokenizer,
        get_scored_data(run),
        job.evaluate.model_copy(update={"tasks": tasks}),
        adapter=adapter,
        loss_batch_size=run.micro_batch,
        device=ctx.device,
        progress=progress,
        cache=cache,
        losses_fn=partial(distributed_example_losses, shard=shard, all_reduce=parallel.all_reduce_tensor),
        decisions=make_decision_target(run, label, logprobs_fn),
        shares_prefixes=run.plan.prefix_sharing is not None,
    )


def _list_trained(parallel: ParallelModel) -> dict[str, torch.nn.Parameter]:
    parallel.reshard()
    return {name: weight for name, weight in parallel.model.named_parameters() if weight.requires_grad}


def _defer(run: TrainedRun, folder: Path) -> DeferredModel:
    job = run.job
    return DeferredModel(folder, run.plan.dtype, trust_remote_code=job.model.trust_remote_code)


def _load_model(run: TrainedRun, parallel: ParallelModel, folder: Path) -> None:
    stored = _defer(run, folder).stored
    dtype = getattr(torch, run.plan.dtype)
    for name, weight in _list_trained(parallel).items():
        parallel.set_weight(weight, lambda rows, name=name: stored.read(name, rows).to(dtype))


def _load_adapter(run: TrainedRun, parallel: ParallelModel, folder: Path) -> None:
    deferred = _defer(run, run.prepared.model.folder)
    with deferred.use_placeholders():
        adapted: Any = attach_adapter(run.job, run.plan, deferred.model)
        run.job.adapter.load(adapted, folder)
    for name, weight in _list_trained(parallel).items():
        parallel.set_weight(weight, adapted.get_parameter(name).detach().__getitem__)
