"""What the plan says about a model's experts, router and vision tower: what is trained, and what images cost."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from lmray.common.units import human_count
from lmray.components.adapters.base import Adapter
from lmray.data.batching.batch import PackedDataset
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.loading.quantization import get_bnb_type
from lmray.models.shape import ModelShape
from lmray.train.planning.duration import count_image_flops
from lmray.train.planning.facts import Flops
from lmray.train.planning.prepare import PreparedTraining


@dataclass(frozen=True)
class ImageLoad:
    """The images of the training data."""

    per_epoch: int = 0
    distinct: int = 0
    """Includes those of the validation set."""
    mean_tokens: float = 0.0
    max_sequence_tokens: int = 0
    """An upper bound on the image tokens in one sequence."""


def count_images(prepared: PreparedTraining) -> ImageLoad:
    counts = prepared.train.examples.image_counts if prepared.has_images else None
    if counts is None or not counts.num_images:
        return ImageLoad()
    table = prepared.train.examples
    sequences = prepared.sequences
    largest = int((table.image_tokens // table.num_images.clip(min=1)).max())
    max_images = int(sequences.num_images.max()) if isinstance(sequences, PackedDataset) else 1
    in_sequence = min(max_images * largest, int(sequences.lengths.max()))
    distinct = prepared.image_counts.num_distinct
    return ImageLoad(counts.num_images, distinct, counts.num_tokens / counts.num_images, in_sequence)


def describe_parts(
    job: TrainJob, prepared: PreparedTraining, shape: ModelShape, previous: Mapping[str, Any] | None
) -> dict[str, Any]:
    """The plan's `model.target_rule` and, unless it is a dense text model, `parts` (lines of text), `active_parameters`
    and `router_aux_loss_coef`. `previous`: the run's first plan. Raises ConfigError for settings that the model or the
    data rule out."""
    if job.adapter.virtual_tokens and count_images(prepared).per_epoch:
        found = f"the virtual tokens of `{job.adapter.name}` cannot be combined with images"
        raise ConfigError("adapter.name", found, hint="`adapter: lora`")
    coefficient = _choose_aux_loss_coef(job, shape, previous)
    lines = [*_describe_experts(job, shape, coefficient), *_describe_vision(shape)]

    facts: dict[str, Any] = {"target_rule": job.adapter.target_rule}
    if lines:
        facts["parts"] = lines
    if shape.experts:
        facts |= {"active_parameters": shape.active, "router_aux_loss_coef": coefficient}
    return facts


def resume_targets(adapter: Adapter, previous: Mapping[str, Any] | None) -> Adapter:
    """`adapter` with the target rule of the run's first plan, so that it matches the run's checkpoints."""
    return adapter if previous is None else adapter.with_target_rule(previous["model"]["target_rule"])


def _choose_aux_loss_coef(job: TrainJob, shape: ModelShape, previous: Mapping[str, Any] | None) -> float:
    """The job's, or the config's if the router is trained. A resumed run keeps its own, and so its loss curve."""
    requested = job.train.router_aux_loss_coef
    experts = shape.experts
    if requested and experts is None:
        found = f"is set, but `{job.model.source}` has no routed experts"
        raise ConfigError("train.router_aux_loss_coef", found, hint="remove it")
    if requested and job.adapter.virtual_tokens:
        found = f"is not supported with the virtual tokens of `{job.adapter.name}`"
        raise ConfigError("train.router_aux_loss_coef", found, hint="remove it")
    if previous is not None:
        return previous["model"].get("router_aux_loss_coef", 0.0)
    if requested is not None:
        return requested
    return experts.router_aux_loss_coef if experts and experts.is_router_trained else 0.0


def _describe_experts(job: TrainJob, shape: ModelShape, coefficient: float) -> Iterator[str]:
    if (experts := shape.experts) is None:
        return
    state = _describe_state(experts.is_trained) + (", not quantized" if job.model.quantization else "")
    active = f"{human_count(shape.active)} of {human_count(shape.language)} parameters are active"
    yield f"experts    {state}: {experts.top_k} of {experts.count} per token, so {active}"
    loss = f"load-balancing loss times {coefficient:g}" if coefficient else "no load-balancing loss"
    yield f"router     {_describe_state(experts.is_router_trained)}, {loss}"


def _describe_vision(shape: ModelShape) -> Iterator[str]:
    if (vision := shape.vision) is None:
        return
    for part, count in (("tower", vision.tower), ("projector", vision.projector)):
        yield f"{part:<10} {_describe_state(part in vision.trained_parts)}: {human_count(count)} parameters"


def _describe_state(is_trained: bool) -> str:
    return "trained" if is_trained else "frozen"


def find_part_warnings(job: TrainJob, prepared: PreparedTraining, shape: ModelShape) -> Iterator[str]:
    """Warnings about parts that the job seems to train, but does not, and about its teacher."""
    yield from shape.adapter_warnings
    config = prepared.load_config(job)
    if not job.model.quantization and get_bnb_type(config) == "nf4":
        yield "the weights are stored in 4 bits, and are dequantized; `model.quantization=nf4` keeps them as they are"
    yield from prepared.teacher.find_warnings() if prepared.teacher else ()
    if shape.experts and not shape.experts.is_trained and (reason := job.adapter.frozen_experts_reason):
        yield f"the routed experts stay frozen despite `all-linear`: {reason}"
    if (parts := job.model.vision.trained_parts) and not count_images(prepared).per_epoch:
        yield f"the data has no images, so the {' and the '.join(parts)} will not change"


def add_tower_flops(
    flops: Flops, prepared: PreparedTraining, shape: ModelShape, *, rows_per_step: int, steps: int
) -> Flops:
    """The plan's `flops` with those of tower and projector: frozen, once per distinct image; trained, at every use."""
    images = count_images(prepared)
    once, each = count_image_flops(shape, tokens=images.mean_tokens)
    per_step = images.per_epoch * rows_per_step / len(prepared.sequences)
    tower = min(images.distinct, per_step * steps) * once + steps * per_step * each
    return replace(flops, step=flops.step + per_step * each, total=flops.total + tower)
