"""The forward passes of a sharded model's evaluation after the last step, on all ranks together.

Losses and log-likelihoods go into the targets' result caches, where rank 0 finds them when it scores the tasks. For the
best step and for the base model, the trained weights are overwritten in place: the result is saved by then.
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
    get_held_out,
    make_decision_target,
    open_result_cache,
)
from lmray.train.ending.finished import FinishedTrainer
from lmray.train.model import attach_adapter, make_policy
from lmray.train.trainer import Trainer


def evaluate_on_shards(trainer: Trainer) -> None:
    """Evaluates the model that `trainer` has trained. Collective. Raises EvaluationStoppedError on all ranks."""
    if not any(map(needs_forward_only, trainer.job.evaluate.tasks)):
        return
    best = None if trainer.best_folder is None else trainer.ctx.localize(trainer.best_folder)
    _evaluate_targets(FinishedTrainer.from_trainer(trainer), trainer.policy.parallel, trainer.shard, best)


def evaluate_saved_on_shards(trainer: FinishedTrainer) -> None:
    """Like `evaluate_on_shards`, for a model that an earlier attempt has trained and saved. Collective."""
    ctx = trainer.ctx
    with ctx.sync_errors():
        saved = ctx.localize(ctx.folder / trainer.job.artifact_kind)
    parallel = make_policy(trainer.job, trainer.plan, trainer.prepared, ctx).parallel
    group_size = parallel.context_parallel  # the ranks of such a group have the same rows
    _evaluate_targets(trainer, parallel, (ctx.rank // group_size, ctx.world_size // group_size), saved)


def _evaluate_targets(
    trainer: FinishedTrainer, parallel: ParallelModel, shard: tuple[int, int], weights: Path | None
) -> None:
    """`weights` is the folder with the result, unless the shards hold the result already."""
    is_adapter = trainer.job.adapter.artifact_kind == "adapter"
    if weights is not None:
        (_load_adapter if is_adapter else _load_model)(trainer, parallel, weights)
    _evaluate(trainer, parallel, shard, "tuned", "default" if is_adapter else None)
    if trainer.job.evaluate.base:
        if not is_adapter:
            _load_model(trainer, parallel, trainer.prepared.model.folder)
        _evaluate(trainer, parallel, shard, "base", None)


def _evaluate(
    trainer: FinishedTrainer, parallel: ParallelModel, shard: tuple[int, int], label: str, adapter: str | None
) -> None:
    job = trainer.job
    ctx = trainer.ctx

    def progress(activity: str, done: int, total: int) -> None:
        HEARTBEAT.beat(f"{label}: {activity}")
        ctx.report_progress(f"{label}: {activity}", done, total)
        if ctx.broadcast_from_rank0(ctx.is_stop_requested):
            raise EvaluationStoppedError

    cache = open_result_cache(trainer, label) if ctx.rank == 0 else ResultCache()
    cache.values = ctx.broadcast_from_rank0(lambda: cache.values)  # so that all ranks skip the same passes
    tasks = tuple(filter(needs_forward_only, job.evaluate.tasks))
    logprobs_fn = partial(read_distributed_logprobs, shard=shard, all_reduce=parallel.all_reduce_tensor)
    parallel.reshard()
    evaluate_model(
        parallel.model,
        trainer.prepared.tokenizer,
        get_held_out(trainer.prepared),
        job.evaluate.model_copy(update={"tasks": tasks}),
        adapter=adapter,
        loss_batch_size=trainer.micro_batch,
        device=ctx.device,
        progress=progress,
        cache=cache,
        losses_fn=partial(distributed_example_losses, shard=shard, all_reduce=parallel.all_reduce_tensor),
        decisions=make_decision_target(trainer, label, logprobs_fn),
        shares_prefixes=trainer.plan.prefix_sharing is not None,
    )


def _list_trained(parallel: ParallelModel) -> dict[str, torch.nn.Parameter]:
    parallel.reshard()
    return {name: weight for name, weight in parallel.model.named_parameters() if weight.requires_grad}


def _defer(trainer: FinishedTrainer, folder: Path) -> DeferredModel:
    job = trainer.job
    return DeferredModel(folder, trainer.plan.dtype, trust_remote_code=job.model.trust_remote_code)


def _load_model(trainer: FinishedTrainer, parallel: ParallelModel, folder: Path) -> None:
    stored = _defer(trainer, folder).stored
    dtype = getattr(torch, trainer.plan.dtype)
    for name, weight in _list_trained(parallel).items():
        parallel.set_weight(weight, lambda rows, name=name: stored.read(name, rows).to(dtype))


def _load_adapter(trainer: FinishedTrainer, parallel: ParallelModel, folder: Path) -> None:
    deferred = _defer(trainer, trainer.prepared.model.folder)
    with deferred.use_placeholders():
        adapted: Any = attach_adapter(trainer.job, trainer.plan, deferred.model)
        trainer.job.adapter.load(adapted, folder)
    for name, weight in _list_trained(parallel).items():
        parallel.set_weight(weight, adapted.get_parameter(name).detach().__getitem__)
