"""Prunes the dense model into the one that a run then trains: masks, slicing and reconstruction. Runs on every rank.

The pruned model is the base model of the recovery, and stays in the run folder as `pruned/`, because the checkpoints
hold only what is trained on top of it. Until it is there, `search/` has the state of a mask search on frozen weights.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from safetensors.torch import load_file

from lmray.components.adapters.lora import Lora
from lmray.components.methods._masking import Masking, PruningFinalizer
from lmray.components.methods._pruning import PruningMethod
from lmray.components.methods.sft import Sft
from lmray.components.pruning.record import PruningRecord
from lmray.context import RunContext
from lmray.errors import CheckpointError
from lmray.job import TrainJob
from lmray.models.loading.load import get_pad_token_id, save_tokenizer
from lmray.models.tensors import save_tensors
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import (
    MANIFEST,
    move_folder,
    sha256_json,
    verify_manifest,
    write_manifest,
)
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.callbacks.pruning import PruningCallback, is_log_due, log_masks, select_calibration_rows
from lmray.train.guards.out_of_memory import catch_oom
from lmray.train.guards.watchdog import watch_for_hangs
from lmray.train.model import free_memory, make_policy
from lmray.train.planning.duration import add_token_flops
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.shape import compute_shape
from lmray.train.saving.checkpoint import save_weights
from lmray.train.saving.conversion import Converter, open_temporary_folder
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.trainer import Trainer

PRUNED = "pruned"
SEARCH = "search"
SEARCH_STATE = "state.safetensors"
TrainJointly = Callable[[TrainJob, TrainPlan, int], Trainer]
"""Trains a job under masks up to a step, or until it is asked to stop."""


class _StoppedError(Exception):
    """The run was asked to stop."""


@dataclass(frozen=True)
class Recovery(TrainerCallback):
    """What the pruned model is loaded and trained with. As a callback, it ties the checkpoints to that model."""

    job: TrainJob
    plan: TrainPlan
    prepared: PreparedTraining
    remaining: float
    num_dense_steps: int
    """The first steps of the run, which trained the dense model under masks."""
    warnings: tuple[str, ...] = ()
    """What the pruning has warned of, in whichever attempt."""

    def state_dict(self) -> dict[str, Any]:
        return {"digest": self.prepared.model.digest}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        if state_dict["digest"] != self.prepared.model.digest:
            found = "is not the model that the run's checkpoint was trained on"
            raise CheckpointError(str(self.prepared.model.folder), found, hint=f"restore it; or {RESTART_HINT}")

    def on_step_end(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        metrics["prune.remaining"] = self.remaining


def prepare_recovery(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    *,
    micro_batch: int,
    train_jointly: TrainJointly,
) -> Recovery | None:
    """Prunes the model, unless an earlier attempt has. None if the run was asked to stop first. Collective."""
    num_dense_steps = cast(PruningMethod, job.method).count_joint_steps(plan.steps)
    if not ctx.broadcast_from_rank0((ctx.folder / PRUNED / MANIFEST).is_file):
        if num_dense_steps:
            trainer = train_jointly(*_with_masks(job, plan), num_dense_steps)
            found = _freeze_masks(trainer, num_dense_steps)
            del trainer
        else:
            with watch_for_hangs(ctx, job.resources.step_timeout_s):
                found = _search_on_frozen_weights(job, plan, prepared, ctx, micro_batch)
        free_memory()
        adapter = ctx.scratch / SEARCH if num_dense_steps else None
        if found is None or not ctx.broadcast_from_rank0(partial(_prune, job, plan, prepared, ctx, found, adapter)):
            return None
        free_memory()
    with ctx.sync_errors():
        folder = ctx.localize(ctx.folder / PRUNED)
    manifest = ctx.broadcast_from_rank0(partial(verify_manifest, folder))
    digest = sha256_json(manifest["files"])
    prepared = replace(prepared, model=replace(prepared.model, folder=folder, digest=digest))
    job = job.model_copy(update={"model": job.model.model_copy(update={"rope_scaling": None})})  # it is in the config
    record = PruningRecord.load(folder)
    assert record is not None
    warnings = tuple(manifest.get("warnings", ()))
    return Recovery(job, _plan_recovery(job, plan, prepared), prepared, record.remaining, num_dense_steps, warnings)


def _with_masks(job: TrainJob, plan: TrainPlan) -> tuple[TrainJob, TrainPlan]:
    """Job and plan for the dense model under masks, without the kernels that would bypass them."""
    train = job.train.model_copy(update={"torch_compile": False})
    method = cast(PruningMethod, job.method).with_masks()
    data = replace(plan.data, prefix_sharing=None)
    kernels = "plain" if plan.kernels == "liger" else plan.kernels
    return job.model_copy(update={"method": method, "train": train}), replace(plan, kernels=kernels, data=data)


def _freeze_masks(trainer: Trainer, step: int) -> PruningFinalizer | None:
    """Ends a joint search after `step`, and saves its adapter in rank 0's scratch folder. None if it stopped before."""
    if trainer.last_logged_step < step and not trainer.control.should_stop:
        return None
    ctx = trainer.ctx
    policy = trainer.policy
    masking = cast(Masking, policy.method_callback)
    masking.freeze()
    log_masks(masking, ctx, step + 1)
    save_weights(ctx.scratch / SEARCH, policy.parallel, trainer.job.adapter, ctx, write=lambda write: write())
    return masking.finalizer()


def _search_on_frozen_weights(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext, micro_batch: int
) -> PruningFinalizer | None:
    """Chooses the masks on the label loss, from where an earlier attempt stopped. None if asked to stop."""
    masked, plan = _with_masks(job, plan)
    changes = {"adapter": Lora(r=4), "method": masked.method.model_copy(update={"teacher": None})}
    masked = masked.model_copy(update=changes)  # masks need a LoRA layer
    prepared = replace(prepared, teacher=None)
    with catch_oom(step=None):
        policy = make_policy(masked, plan, prepared, ctx)
    masking = cast(Masking, policy.method_callback)
    collator = MicroBatchCollator(
        policy, ctx, pad_token_id=get_pad_token_id(prepared.tokenizer), micro_batch=micro_batch
    )
    callback = PruningCallback(masking, masked, plan, prepared, collator=collator)
    step = 0
    if ctx.broadcast_from_rank0((ctx.folder / SEARCH / SEARCH_STATE).is_file):
        state = load_file(ctx.localize(ctx.folder / SEARCH) / SEARCH_STATE)
        step = int(state.pop("step"))
        masking.load_state_dict(state)
    while not masking.masks_frozen:
        step += 1
        ctx.report_progress("searching masks", step - 1, masking.search_steps + 1)
        with catch_oom(step=1):
            callback.on_step_begin(step)
        if masking.masks_frozen or is_log_due(masking, step):
            log_masks(masking, ctx, step - masking.search_steps)  # so that they freeze before optimizer step 1
        signal = ctx.sync_stop_signal()
        if signal != "continue" or masking.masks_frozen or job.saves_at(step):
            ctx.broadcast_from_rank0(partial(_save_search, masking.state_dict() | {"step": torch.tensor(step)}, ctx))
        if signal == "stop":
            return None
    return masking.finalizer()


def _save_search(state: Mapping[str, torch.Tensor], ctx: RunContext) -> None:
    def save() -> None:
        (ctx.folder / SEARCH).mkdir(exist_ok=True)
        save_tensors(state, ctx.folder / SEARCH / SEARCH_STATE)

    ctx.retry(f"writing {ctx.folder / SEARCH}", save, hint=_resume_hint(ctx))
    ctx.flush()


def _prune(
    job: TrainJob,
    plan: TrainPlan,
    prepared: PreparedTraining,
    ctx: RunContext,
    masks: PruningFinalizer,
    adapter: Path | None,
) -> bool:
    """Writes `pruned/` on rank 0, with `adapter` merged in. False if the run was asked to stop first."""
    folder = ctx.folder / PRUNED
    sequences = _load_calibration_sequences(job, prepared)

    def progress(activity: str, done: int, total: int) -> None:
        ctx.report_progress(activity, done, total)
        if ctx.is_stop_requested():
            raise _StoppedError

    def write() -> None:
        converter = Converter(job, plan, prepared, progress)
        with open_temporary_folder(folder) as staging:
            converter.prune(adapter, masks, staging, sequences=sequences, device=ctx.device)
            save_tokenizer(prepared.tokenizer, staging)
            write_manifest(staging, warnings=[f"before pruning, {warning}" for warning in converter.warnings])
            move_folder(staging, folder)

    try:
        with catch_oom(None, activity="reconstructing the pruned layers"):
            ctx.retry(f"writing {folder}", write, hint=_resume_hint(ctx))
    except _StoppedError:
        return False
    shutil.rmtree(ctx.folder / SEARCH, ignore_errors=True)
    ctx.flush()
    return True


def _load_calibration_sequences(job: TrainJob, prepared: PreparedTraining) -> list[torch.Tensor]:
    """The token ids of the examples on which the pruned layers are refitted; none if they are not."""
    method = cast(PruningMethod, job.method)
    if not method.reconstructs:
        return []
    rows = select_calibration_rows(prepared.sequences, job, method.calibration_rows)
    examples = (example for index in rows for example in prepared.sequences[index])
    return [torch.tensor(example.input_ids, dtype=torch.long) for example in examples]


def _plan_recovery(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining) -> TrainPlan:
    """`plan` with the counts of the pruned model, and without kernels that its architecture lacks."""
    tuning = job.model_copy(update={"method": Sft()})
    shape = compute_shape(tuning, prepared, plan.steps, dtype=plan.dtype, attention=None)
    unsupported = {"fused": shape.fused_unsupported_reason, "liger": shape.liger_unsupported_reason}
    data = plan.data
    if shape.prefix_unsupported_reason:
        data = replace(data, prefix_sharing=None)
    return replace(
        plan,
        model=replace(plan.model, parameters=shape.total, trainable_parameters=shape.trained),
        data=data,
        kernels="plain" if unsupported.get(plan.kernels) else plan.kernels,
        flops=add_token_flops(plan.flops, job, shape, plan.data),
    )


def _resume_hint(ctx: RunContext) -> str:
    return f"once {ctx.folder} can be written, the same command resumes"
