"""What the plan decides of training steps: attention, loss, kernels, sharding, and what of it goes together."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lmray.config import dump
from lmray.errors import CapacityError, ConfigError
from lmray.job import TrainArgs, TrainJob
from lmray.models.chat import Chat, is_named
from lmray.models.loading.quantization import check_library
from lmray.models.shape import WIDTH, ModelShape
from lmray.resources.hardware import Machine, worker_memory
from lmray.sharding.base import Need, Sharding
from lmray.sharding.ddp import Ddp
from lmray.train.planning.memory import USABLE, PlannedRows, memory_parts
from lmray.units import human_bytes

QUANTISED = {
    "nf4": "nf4 with double quantisation in the linear layers, frozen",
    "int8": "int8 in the linear layers, frozen",
}
"""What weights are quantised to, for the plan."""


def chat_reason(job: TrainJob, chat: Chat) -> dict[str, str]:
    """How conversations are written, where that is not as the model's folder says, and why."""
    if chat.template is None:
        return {}
    if job.model.chat_template is None:
        why = "the model has no chat template, and the data is prompts with their completions"
        return {"chat_template": f"{chat.template} (prompt, completion, stop token): {why}"}
    named = chat.template if is_named(chat.template) else "a file's"
    return {"chat_template": f"{named}: as the job says"}


def check_layers(args: TrainArgs, shape: ModelShape) -> None:
    """Raises ConfigError where decoder layers are to be run again or compiled, and the model's code has none that
    can."""
    for name in ("gradient_checkpointing", "torch_compile"):
        if getattr(args, name) and not shape.layers_again:
            found = f"`{name}` needs decoder layers as `transformers` builds them, and this model has none"
            raise ConfigError(f"train.{name}", found, hint="leave it out")


def step_reasons(job: TrainJob, shape: ModelShape, steps: int) -> dict[str, str]:
    """Why the loss is computed as it is, and what the method does in a run of `steps` steps."""
    loss = "chunk by chunk: nothing follows the output head"
    if not shape.plain_head:
        loss = "from all logits at once: something follows or adapts the head"
    elif not job.method.answers:
        loss = "from a score at the end of each answer"
    elif job.method.distils:
        loss = "from all logits at once: beside a teacher's"
    return {
        "loss": loss,
        **({"quantization": QUANTISED[job.model.quantization]} if job.model.quantization else {}),
        **({"pruning": how} if (how := job.method.pruning(steps)) else {}),
    }


def sharding_of(
    job: TrainJob, shape: ModelShape, rows: PlannedRows, settings: Mapping[str, Any], machines: Sequence[Machine]
) -> tuple[Sharding, str]:
    """The strategy that will run on `machines`, and why."""
    workers = job.resources.workers.max  # what runs on several also runs on one
    job.sharding.check(dump(job.train), workers=workers, dtype=settings["dtype"])
    total = memory_parts(shape, rows, **settings)["total"]
    room = worker_memory(machines, workers=workers, on_gpu=settings["device"] == "cuda")
    fits = room is None or total <= USABLE * room
    if job.sharding.name == "auto" and job.model.quantization and workers > 1 and not fits:
        return Ddp(), "quantized weights cannot be sharded, so each worker holds them all"
    return job.sharding.resolve(workers=workers, need=Need(job.adapter.kept == "adapter", fits))


def check_evaluation_fits(
    job: TrainJob, shape: ModelShape, sharding: Sharding, machines: Sequence[Machine], *, dtype: str
) -> None:
    """Raises CapacityError where a sharded model is evaluated after training, which rank 0 does alone, and its weights
    exceed one GPU: the run would fail after its last step, before it has saved its result."""
    if not (job.evaluate.tasks and job.resources.gpus_per_worker and "weights" in sharding.divides):
        return
    weights, room = shape.base * WIDTH[dtype], worker_memory(machines, workers=job.resources.workers.max, on_gpu=True)
    if room is not None and weights > room:
        found = f"run on one GPU after training, and the unsharded weights take {human_bytes(weights)}"
        hint = "set `evaluate.tasks=[]`; the held-out loss is still computed, by all workers together"
        raise CapacityError("evaluate.tasks", found, allowed=f"{human_bytes(room)} a GPU", hint=hint)


def loading_of(job: TrainJob, shape: ModelShape, sharding: Sharding) -> tuple[str, dict[str, str]]:
    """How a worker reads the weights, `whole` or `by part`; and why, where the workers divide them."""
    if "weights" not in sharding.divides:
        return "whole", {}
    why_whole = shape.reads_whole
    if job.adapter.starts_from_base:
        why_whole = f"`{job.adapter.name}` as it is set starts from the model's weights"
    if why_whole:
        return "whole", {"loading": f"on every worker, before they are divided: {why_whole}"}
    return "by part", {"loading": "each worker reads no more of the weights than it keeps"}


def check_virtual_tokens(job: TrainJob) -> None:
    """Raises ConfigError for what cannot be done with an adapter whose tokens lie before every row."""
    if not job.adapter.virtual_tokens:
        return
    apart = job.method.joins == "apart"
    if apart or job.data.packing:
        field, allowed = ("method.cross_document_attention", "true") if apart else ("data.packing", "false")
        found = f"the virtual tokens of `{job.adapter.name}` would lie before the first example of a row only"
        raise ConfigError(field, found, allowed=allowed)
    if asking := [task.name for task in job.evaluate.tasks if task.needs == "answers"]:
        found = f"`{asking[0]}` needs answers, which the native engine cannot generate with `{job.adapter.name}`"
        raise ConfigError("evaluate.tasks", found, hint="`loss` and tasks that choose between answers need none")


def check_reference(job: TrainJob) -> None:
    """Raises ConfigError where the method asks for the model as it was, which switching off the adapter does not give
    back."""
    if not job.method.asks_reference or not (job.adapter.changes_base or job.adapter.virtual_tokens):
        return
    found = f"`{job.method.name}` compares with the model as it was, which `{job.adapter.name}` does not give back"
    hint = "`adapter: {name: lora}`, or a method that asks for none: `simpo`, `orpo`"
    raise ConfigError("adapter.name", found, hint=hint)


def check_placed(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError where what the workers share among them does not go with what the job trains."""
    _check_asking(job, sharding)
    _check_divided(job, sharding)
    _check_head(job, sharding)


def _check_asking(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError where the model cannot answer while it is trained, and the method learns from its answers."""
    if job.method.asking is None:
        return
    name = job.method.name
    if "weights" in sharding.divides:
        found = f"`{sharding.name}` divides the weights, and `{name}` asks each worker's whole model"
        raise ConfigError("sharding.name", found, allowed="single, ddp, or `deepspeed` at stage 1 or 2")
    if job.adapter.virtual_tokens:
        found = f"`{name}` asks the model for answers, which it does not give with `{job.adapter.name}`"
        raise ConfigError("adapter.name", found, hint="`adapter: lora`")


def _check_head(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError where a whole model with a head of its own would be read again from its folder, which no class
    of `transformers` does."""
    if job.method.answers or job.adapter.kept == "adapter":
        return
    for field, asks in (("sharding.name", "weights" in sharding.divides), ("train", job.train.load_best_model_at_end)):
        if asks:
            what = f"`{sharding.name}`" if field == "sharding.name" else "`load_best_model_at_end`"
            found = f"{what} does not go with all weights and the new head of `{job.method.name}`"
            raise ConfigError(field, found, hint="`adapter: lora` goes with both")


def _check_divided(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError where a worker steps on parts of weights that the job's adapter or optimizer needs whole."""
    if "optimizer" not in sharding.divides:
        return
    for field, one, has_parts in (
        ("sharding.name", job.adapter, not job.adapter.needs_whole_weights),
        ("train.optim", job.train.optim, job.train.optim.elementwise),
    ):
        if not has_parts:
            found = f"`{sharding.name}` divides the weights, which `{one.name}` needs whole on every worker"
            raise ConfigError(field, found, hint="with `sharding: ddp` every worker holds them whole")


def check_quantization(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError where quantised weights cannot be trained on: the library is missing, or the adapter or the
    strategy changes or divides them."""
    check_library()
    if job.adapter.changes_base:
        found = f"`{job.adapter.name}` as it is set changes the model's own weights, which stay quantised"
        hint = "an adapter beside them, like `lora`, can be trained, or the model as it is: `model.quantization: null`"
        raise ConfigError("model.quantization", found, hint=hint)
    if "weights" in sharding.divides:
        found = f"`{sharding.name}` divides weights, which quantised ones cannot be"
        raise ConfigError("model.quantization", found, allowed="sharding: single, ddp, or `deepspeed` at stage 1 or 2")


def check_pruned(job: TrainJob, sharding: Sharding | None = None) -> None:
    """Raises ConfigError for what does not go with a method that prunes."""
    if not job.method.prunes:
        return
    if job.model.quantization:
        found = f"`{job.method.name}` cuts weights, and those of a quantised model cannot be cut"
        hint = "prune the model as it is, `model.quantization: null`, and quantise what is left"
        raise ConfigError("model.quantization", found, hint=hint)
    if job.adapter.takes_from_base:
        found = "begins with parts of the base's weights, which units that are removed for a while would lose"
        raise ConfigError("adapter.init_lora_weights", found, allowed="true, gaussian, orthogonal")
    if job.train.torch_compile:
        found = f"compiled layers would not see the masks of `{job.method.name}`, which change every step"
        raise ConfigError("train.torch_compile", found, allowed="false")
    if job.train.optim.averages:
        found = f"`{job.train.optim.name}` averages weights, so that what `{job.method.name}` sets to zero would not be"
        raise ConfigError("train.optim", found, hint="`adamw_torch` does not")
    if sharding is not None and sharding.owns_backward:
        found = f"gradients of masks cannot be taken through the engine of `{sharding.name}`"
        raise ConfigError("sharding.name", found, allowed="single, ddp, fsdp2")


def check_goes_on(job: TrainJob, sharding: Sharding) -> None:
    """Raises ConfigError where the job would go on from its checkpoints by itself, and `sharding` cannot."""
    if sharding.goes_on:
        return
    hint = "offload to the `cpu` instead of `nvme`"
    if job.resources.workers.elastic:
        found = "a number of workers that changes goes on from checkpoints, which weights on a disk cannot"
        raise ConfigError("resources.workers", found, hint=hint)
    if job.resources.on_oom == "halve":
        found = "`halve` goes on from checkpoints, which weights on a disk cannot"
        raise ConfigError("resources.on_oom", found, hint=hint)


def check_start(job: TrainJob, shape: ModelShape) -> None:
    """Raises ConfigError where the adapter starts from what quantising took, and nothing was quantised, or the weights
    as they were cannot be read one by one."""
    if not job.adapter.starts_from_residual:
        return
    if job.model.quantization != "nf4":
        how = f"as {job.model.quantization}" if job.model.quantization else "as they are"
        found = f"`loftq` starts from what NF4 takes from the weights, and the job keeps them {how}"
        hint = "set `model.quantization: nf4`, or `init_lora_weights: true`"
        raise ConfigError("adapter.init_lora_weights", found, hint=hint)
    if shape.reads_whole:
        found = f"`loftq` reads every weight as it was, and cannot: {shape.reads_whole}"
        raise ConfigError("adapter.init_lora_weights", found, hint="`init_lora_weights: true` needs none")
