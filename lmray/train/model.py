"""The model of a run: loaded with its adapter and parallelized on every rank; after training, evaluated and saved by
rank 0 alone, which holds at most one full model at a time."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from gc import collect
from pathlib import Path
from typing import Any

import torch

from lmray.components import SHARDINGS
from lmray.config import Member
from lmray.context import RunContext
from lmray.job import TrainArgs, TrainJob
from lmray.methods.base import KeptModel
from lmray.models.kernels.fused import Fused
from lmray.models.kernels.liger import Liger
from lmray.models.kernels.neftune import noisy_embeddings
from lmray.models.kernels.packing_support import FLASH
from lmray.models.layers import Compiled, checkpoint_layers
from lmray.models.loading.load import load_config, load_model
from lmray.models.loading.sharded_load import Deferred
from lmray.models.lora_delta import Changes, add_changes
from lmray.models.precision import computing, round_weights, stored_dtype
from lmray.models.quiet import quiet
from lmray.resources.hardware import map_large_tensors, release_heap
from lmray.storage.files import replace_folder
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.shape import adapter_of
from lmray.train.policy import Around, Policy

NO_CHANGES: Changes = {}


def make_policy(
    job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, ctx: RunContext, *, beneath: Changes = NO_CHANGES
) -> Policy:
    """The parallelized model with its adapter and optimizer. Depends only on the job, the plan, and `base_deltas`,
    which are added to the base weights."""
    sharding: Any = Member(SHARDINGS).decode(plan.sharding)
    if sharding.divides and plan.device == "cpu":  # a job that shards is short of memory
        map_large_tensors()
    fill: dict[str, Any] = {}
    with ctx.together():
        if plan.loading == "by part":
            deferred = Deferred(prepared.model.folder, plan.dtype, **_load_options(job, plan))
            fill = {"fill": deferred.fill}
            with deferred.standing_in() if job.adapter.kept == "adapter" else nullcontext():
                adapted = attached(job, plan, deferred.model)
        else:
            base = base_model(job, plan, prepared, _load_device(job, sharding, ctx.device))
            add_changes(base, beneath)
            adapted = attached(job, plan, base)
            del base
    torch.manual_seed(job.train.seed + ctx.rank)  # different dropout masks on each rank
    placed = sharding.place(
        adapted,
        lambda placed_model: job.train.optim.make_optimizer(
            job.adapter.parameter_groups(placed_model),
            learning_rate=job.train.learning_rate,
            weight_decay=job.train.weight_decay,
        ),
        ctx.device,
        dtype=plan.dtype,
        **fill,
    )
    objective = job.method.objective()
    companion = job.method.companion(placed, steps=plan.steps, seed=job.train.seed)
    fused = Fused(placed.model) if plan.kernels == "fused" else None
    liger = Liger(placed.model) if plan.kernels == "liger" else None
    around = layers_and_noise(job.train, placed.model, fused, liger)
    release_heap()
    return Policy(
        placed,
        objective,
        max_grad_norm=job.train.max_grad_norm,
        adapter=job.adapter,
        fused=fused,
        around=around,
        companion=companion,
        device=ctx.device,
    )


def layers_and_noise(
    args: TrainArgs, model: torch.nn.Module, fused: Fused | None, liger: Liger | None = None
) -> list[Around]:
    """Sets up compilation and gradient checkpointing on the parallelized `model`, and returns the contexts to enter
    around each micro-batch's loss. `fused`, `liger`: kernels that replace the stock ones."""
    around: list[Around] = [lambda _: liger.running()] if liger else []
    if args.torch_compile:
        compiled = Compiled(model)
        around.append(lambda _: compiled.running())
    if (alpha := args.neftune_noise_alpha) is not None:
        around.append(lambda batch: noisy_embeddings(model, alpha, batch.example_lengths))
    if args.gradient_checkpointing:
        recompute = fused.again if fused else partial(_computing, model, liger)
        checkpoint_layers(model, None if args.torch_compile else recompute)
    return around


@contextmanager
def _computing(model: torch.nn.Module, liger: Liger | None) -> Iterator[None]:
    with computing(model), liger.running() if liger else nullcontext():
        yield


def _load_device(job: TrainJob, sharding: Any, device: str) -> str:
    """The device to load the full model to. With sharded weights, only a worker's shard goes to its GPU."""
    return "cpu" if "weights" in sharding.divides and not job.model.quantization else device


def base_model(job: TrainJob, plan: TrainPlan, prepared: PreparedTraining, device: str) -> torch.nn.Module:
    """Loads the unsharded base model to `device`."""
    return load_model(
        prepared.model.folder,
        plan.dtype,
        quantization=job.model.quantization,
        device=device,
        **_load_options(job, plan),
    )


def attached(job: TrainJob, plan: TrainPlan, model: torch.nn.Module) -> torch.nn.Module:
    """Attaches the job's freshly initialized adapter to `model`."""
    adapter = adapter_of(job, plan.steps).with_tokens(plan.model.get("token_ids", ()))
    return adapter.attach(job.method.headed(model.requires_grad_(False)), seed=job.train.seed)


def _load_options(job: TrainJob, plan: TrainPlan) -> dict[str, Any]:
    is_explicit = job.model.attn_implementation != "auto"
    return {
        "attn_implementation": plan.attention if is_explicit or plan.attention == FLASH else None,
        "trust_remote_code": job.model.trust_remote_code,
        "rope_scaling": job.model.rope_scaling,
    }


@dataclass
class Learnt:
    """The outcome of training. `weights`: the model or, if it was sharded or freed, the folder that the adapter saved
    it to. `finalizer`: the method's conversion of the model, if it has one."""

    job: TrainJob
    plan: TrainPlan
    prepared: PreparedTraining
    device: str
    found: torch.nn.Module | Path
    kept: KeptModel | None = None
    made: bool = False
    """Whether `finalizer` has been applied to `weights`."""

    def whole(self) -> torch.nn.Module:
        """The model to evaluate, in the form in which it is saved."""
        if self.kept is None:
            return self._load_trained()
        if not self.made:
            self.found, self.made = self.kept.model(self._load_trained(), self._save_dtype()), True
            free_memory()
        finalized: Any = self.found
        return finalized.to(self.device)

    def _save_dtype(self) -> torch.dtype:
        """The training dtype, or that of the base model's files if it is narrower: in a wider dtype a pruned model
        would be no smaller."""
        job = self.job
        config = load_config(self.prepared.model.folder, trust_remote_code=job.model.trust_remote_code)
        trained, stored = getattr(torch, self.plan.dtype), stored_dtype(config)
        return stored if stored.itemsize < trained.itemsize else trained

    def _load_trained(self) -> torch.nn.Module:
        if isinstance(self.found, torch.nn.Module):
            return self.found
        if self.job.adapter.kept == "model":  # its config already has the RoPE scaling
            options = _load_options(self.job, self.plan) | {"rope_scaling": None, "device": self.device}
            return load_model(self.found, self.plan.dtype, **options)
        model = attached(self.job, self.plan, base_model(self.job, self.plan, self.prepared, self.device))
        self.job.adapter.load(model, self.found)
        return model.to(self.device)

    @property
    def num_parameters(self) -> int:
        """Parameters of the model, including the adapter's."""
        finalized: Any = self.found
        return finalized.num_parameters() if self.made else self.plan.model["parameters"]

    def save(self, folder: Path) -> None:
        """Saves the adapter or the model into `folder`."""
        if self.kept is not None:
            model: Any = round_weights(self.whole(), self._save_dtype())
            with quiet():
                model.save_pretrained(folder)
            parent = {name: value for name, value in self.plan.model.items() if name != "disk_bytes"}
            self.kept.record(folder, model, parent)
        elif isinstance(self.found, torch.nn.Module):
            self.job.adapter.save(self.found, folder)
        else:
            replace_folder(self.found, folder)


def measures_base_again(job: TrainJob) -> bool:
    """Whether the base model must be reloaded for evaluation, because disabling the adapter does not restore it. It
    then replaces the trained model in memory."""
    return (job.method.prunes or job.adapter.changes_base) and job.evaluate.base and bool(job.evaluate.tasks)


def free_memory() -> None:
    """Frees unreferenced memory, including the reference cycles of a parallelized model."""
    collect()
    release_heap()
