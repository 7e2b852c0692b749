"""Before the first step, checks the GPU-only kernels of the plan, and replaces those that fail. Runs on every rank."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.libraries import is_installed
from lmray.context import RunContext
from lmray.data.batching.batch import Batch, PackedSequence, collate
from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.data.tokenization.table import TokenizedExample
from lmray.job import TrainJob
from lmray.models.architectures import get_architecture
from lmray.models.kernels import self_check
from lmray.models.kernels.attention import set_packed_attention
from lmray.models.kernels.length_buckets import PACKED_MULTIPLE
from lmray.models.kernels.liger import LigerKernels
from lmray.models.kernels.lm_loss import supervised_logprobs
from lmray.models.kernels.prefix_sharing import share_prefixes
from lmray.models.kernels.recurrent import CONVOLUTION, FLA, SCAN_PACKAGES, RecurrentKernels, set_recurrent_kernels
from lmray.models.loading.load import load_config
from lmray.train.model import free_memory
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.recurrent import FALLBACK
from lmray.train.planning.shape import compute_shape

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel


NUM_TOKENS = 2 * PACKED_MULTIPLE
"""Padded length of the batch: more than one block of any kernel."""


def check_kernels(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext) -> TrainPlan:
    """`plan`, with the plain implementation and a warning for each kernel that fails on any rank. Collective."""
    if plan.packed_attention and (problem := _run_check(_check_attention, job, plan, prepared, ctx)):
        plain = compute_shape(job, prepared, plan.steps, dtype=plan.dtype, attention=None).attention
        plan = _fall_back(plan, "attention", plain, problem)
    if plan.kernels == "liger" and (problem := _run_check(_check_liger, job, plan, prepared, ctx)):
        plan = _fall_back(plan, "kernels", "plain", problem)
    return _choose_recurrent_kernels(job, plan, prepared, ctx)


def _choose_recurrent_kernels(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext) -> TrainPlan:
    """Sets this process's kernels for recurrent layers: those that `transformers` finds installed, if they pass."""
    if plan.device == "cpu" or not _list_hybrid_configs(job, prepared):
        return plan
    if job.model.kernels == "plain":
        set_recurrent_kernels(RecurrentKernels(uses_packages=False))
        return plan

    problem = _run_check(_check_recurrent, job, plan, prepared, ctx)
    if problem is None:
        set_recurrent_kernels(_find_recurrent_kernels(ctx.device))
        return plan
    set_recurrent_kernels(RecurrentKernels(uses_packages=False))
    warning = f"kernels: those of the recurrent layers failed their check {problem}; on all workers, {FALLBACK}"
    return replace(plan, warnings=(*plan.warnings, warning))


def _list_hybrid_configs(job: TrainJob, prepared: PreparedTraining) -> list[Any]:
    """The configs of the run's hybrid models. The trained model and its teacher share the process's kernels."""
    configs = [prepared.load_config(job)]
    if prepared.teacher is not None:
        configs.append(load_config(prepared.teacher.model.folder, trust_remote_code=job.model.trust_remote_code))
    return [config for config in configs if get_architecture(config.model_type).recurrence is not None]


def _find_recurrent_kernels(device: str) -> RecurrentKernels:
    return RecurrentKernels(varlen_device=torch.device(device).type if is_installed(FLA) else None)


def _run_check(
    check: Callable[..., str | None], job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext
) -> str | None:
    """What `check` found on the first rank on which it failed, on all ranks."""
    with HEARTBEAT.suspend("checking kernels"), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        try:
            problem = check(job, plan, prepared, ctx.device)
        except Exception as error:
            first_line = str(error).strip().partition("\n")[0]
            problem = f"{type(error).__name__}: {first_line[:200]}"
    free_memory()
    problems = [problem] * ctx.world_size
    if ctx.world_size > 1:
        dist.all_gather_object(problems, problem)
    return next((f"on worker {rank}: {found}" for rank, found in enumerate(problems) if found), None)


def _fall_back(plan: TrainPlan, field: str, plain: str, problem: str) -> TrainPlan:
    reason = f"`{getattr(plan, field)}` failed its check {problem}"
    warning = f"{field}: {reason}; all workers use `{plain}`, which is slower and may need more memory than planned"
    changes: dict[str, Any] = {field: plain, "reasons": {**plan.reasons, field: reason}}
    return replace(plan, **changes, warnings=(*plan.warnings, warning))


def _check_attention(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str) -> str | None:
    traits = prepared.packing_support.traits
    assert traits is not None  # or the plan would not have chosen it
    packed = collate([_make_examples()], pad_token_id=0, pad_length=lambda _: NUM_TOKENS, return_cu_seqlens=True)
    batches = [packed]
    if plan.prefix_sharing is not None:
        batches.append(PrefixSharing().attach_tree(packed, lambda _: NUM_TOKENS))

    def compute_plain(model: HFModel) -> torch.Tensor:
        separate = collate([(example,) for example in _make_examples()], pad_token_id=0)
        return _compute_losses(separate, model).repeat(len(batches))

    def compute_fast(model: HFModel) -> torch.Tensor:
        set_packed_attention(model, plan.attention)
        return torch.cat([_compute_losses(batch, model) for batch in batches])

    config = self_check.make_attention_config(traits)
    return self_check.find_mismatch(config, compute_plain, compute_fast, dtype=plan.dtype, device=device)


def _check_liger(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str) -> str | None:
    config = load_config(prepared.model.folder, trust_remote_code=job.model.trust_remote_code)
    compute = partial(_compute_losses, collate([_make_examples()], pad_token_id=0))
    return self_check.find_mismatch(
        self_check.make_one_layer_config(config),
        compute,
        compute,
        activate=lambda model: LigerKernels(model).activate(),
        dtype=plan.dtype,
        device=device,
    )


def _check_recurrent(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str) -> str | None:
    for config in _list_hybrid_configs(job, prepared):
        if problem := _check_recurrent_layer(config, plan.dtype, device):
            return problem
    return None


def _check_recurrent_layer(config: PreTrainedConfig, dtype: str, device: str) -> str | None:
    recurrence = get_architecture(config.model_type).recurrence
    assert recurrence is not None
    if not is_installed(SCAN_PACKAGES[recurrence]) and not is_installed(CONVOLUTION):
        return None
    separate = collate([(example,) for example in _make_examples()], pad_token_id=0)
    packed = collate([_make_examples()], pad_token_id=0, pad_length=lambda _: NUM_TOKENS, return_cu_seqlens=True)

    def compute_plain(model: HFModel) -> torch.Tensor:
        set_recurrent_kernels(RecurrentKernels(uses_packages=False))
        return _compute_losses(separate, model).repeat(2)

    def compute_fast(model: HFModel) -> torch.Tensor:
        set_recurrent_kernels(_find_recurrent_kernels(device))
        model.train()  # a layer may choose its kernel by its mode
        return torch.cat([_compute_losses(batch, model) for batch in (packed, separate)])

    small = self_check.make_recurrent_config(config.get_text_config(), recurrence)
    return self_check.find_mismatch(small, compute_plain, compute_fast, dtype=dtype, device=device)


def _make_examples() -> PackedSequence:
    """Three completions of one prompt, and a short example."""
    random = np.random.default_rng(0)
    prompt, *completions, short = (random.integers(self_check.VOCAB_SIZE, size=size) for size in (30, 101, 3, 14, 7))
    texts = [*(np.concatenate([prompt, completion]) for completion in completions), short]
    return tuple(TokenizedExample(ids, ids) for ids in texts)


def _compute_losses(batch: Batch, model: HFModel) -> torch.Tensor:
    batch = batch.to(str(model.device))
    with share_prefixes(model, batch.prefix_tree):
        return -supervised_logprobs(model, batch.inputs, batch.targets)
