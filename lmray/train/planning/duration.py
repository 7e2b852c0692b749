"""Estimates a run's duration from its FLOPs and the machine's FLOP/s.

A trainable parameter costs 6 FLOPs per token (2 forward, 4 backward: Kaplan et al., arXiv 2001.08361, section 2.1); a
frozen one 4, since it needs no gradient. Attention adds 12 T Q per token and layer (T sequence length, Q query width).
The LM head is counted for supervised tokens only. Of routed experts only the chosen ones count, and with LoRA they
cost 6, because PEFT computes the gradient of their whole weights. The vision tower is counted per image. A
teacher costs a forward pass per example, and none for an example whose top-k logits an earlier epoch cached.
"""

from __future__ import annotations

from dataclasses import replace

from lmray.job import TrainJob
from lmray.models.shape import ModelShape
from lmray.train.planning.facts import DataFacts, Flops

FORMULA = "4 per frozen and 6 per trainable parameter and token, 12 T Q per token and layer for attention, plus head"
EFFICIENCY = (0.1, 0.25, 0.5)
"""Lowest, likely and highest fraction of matmul throughput that a training step reaches with tensor cores or AMX."""
VECTOR_EFFICIENCY = (0.3, 0.5, 0.7)
"""The same on other CPUs, whose slower matmuls take a larger share of a step."""
Efficiency = tuple[float, float, float]
MIN_GPU_TOKENS = 1000
"""With fewer tokens in a pass, a fast GPU may wait for kernel launches. An assumption, for models of about 8B."""


def estimate_flops(
    job: TrainJob,
    shape: ModelShape,
    data: DataFacts,
    *,
    rows_per_step: int,
    steps: int,
    teacher: ModelShape | None = None,
) -> Flops:
    """The plan's `flops`, without those of a vision tower. `data`: the plan's."""
    row_tokens = data.train_tokens / data.rows
    supervised = rows_per_step * data.supervised_tokens / data.rows
    tokens = rows_per_step * row_tokens
    step = count_step_flops(shape, tokens=tokens, supervised=supervised, seq_length=row_tokens)
    validation = count_forward_flops(shape, tokens=data.eval_tokens)
    total = job.method.estimate_step_cost(steps) * step + count_held_out_passes(job, steps) * validation
    if teacher is not None and (config := job.method.teacher_config):
        teacher_step = _count_teacher_flops(teacher, tokens=tokens, supervised=supervised, seq_length=row_tokens)
        step += teacher_step
        total += teacher_step * (min(steps, data.rows / rows_per_step) if config.is_cached else steps)
    return add_token_flops(Flops(step=step, eval=validation, total=total), job, shape, data)


def count_held_out_passes(job: TrainJob, steps: int) -> int:
    """The forward passes over the validation set, during training and in the final evaluation."""
    needs = {task.needs for task in job.evaluate.tasks}
    passes = count_validations(job, steps)
    if "loss" in needs and "decisions" not in needs:  # decisions give the loss from their own pass
        passes += job.evaluate.base
        # The tuned model's loss is that of the last validation, unless the result has other weights.
        passes += bool(job.train.load_best_model_at_end or job.method.prunes or job.quantize)
    if needs & {"choices", "decisions", "pooling"}:
        passes += 1 + job.evaluate.base
    return passes


def count_validations(job: TrainJob, steps: int) -> int:
    """The validations of a run of `steps` that does not stop early."""
    return 1 + max(0, steps - 1) // job.train.eval_steps if job.train.eval_steps else 1


def add_token_flops(flops: Flops, job: TrainJob, shape: ModelShape, data: DataFacts) -> Flops:
    """`flops` with the model FLOPs of MFU (Chowdhery et al., "PaLM", arXiv 2204.02311, appendix B). These leave out
    recomputation and the passes of a reference model, a teacher or a vision tower. A packed example attends only to
    itself."""
    length = data.train_tokens / data.rows
    if job.method.concat_mode != "through":
        length = min(length, data.train_tokens / data.train_examples)
    token = count_step_flops(shape, tokens=1, supervised=0, seq_length=length)
    supervised_token = count_step_flops(shape, tokens=0, supervised=job.method.is_generative, seq_length=length)
    return replace(flops, token=token, supervised_token=supervised_token)


def _count_teacher_flops(shape: ModelShape, *, tokens: float, supervised: float, seq_length: float) -> float:
    attention = tokens * 4 * shape.layers * seq_length * shape.query_width
    return count_forward_flops(shape, tokens=tokens) + attention + supervised * 2 * shape.hidden * shape.vocabulary


def count_step_flops(shape: ModelShape, *, tokens: float, supervised: float, seq_length: float) -> float:
    """FLOPs of one optimizer step over `tokens`, of which `supervised` reach the head."""
    in_base = 4 + 2 * shape.trained_fraction
    matrices = in_base * (shape.active - shape.embedding) + 6 * _count_added(shape)
    if experts := shape.experts:
        matrices += 2 * experts.adapted * experts.active_fraction
    attention = 12 * shape.layers * seq_length * shape.query_width
    return tokens * (matrices + attention) + supervised * in_base * shape.hidden * shape.vocabulary


def count_forward_flops(shape: ModelShape, *, tokens: float) -> float:
    return tokens * 2 * (shape.active - shape.embedding + _count_added(shape))


def _count_added(shape: ModelShape) -> int:
    """Adapter parameters that every token passes through."""
    return shape.added - sum(part.added for part in (shape.experts, shape.vision) if part)


def count_image_flops(shape: ModelShape, *, tokens: float) -> tuple[float, float]:
    """FLOPs of tower and projector for an image of `tokens` tokens: those spent once, since frozen parts' features are
    cached, and those spent whenever it is trained on."""
    if (vision := shape.vision) is None:
        return 0.0, 0.0
    patches = tokens * vision.patches_per_token
    attention = 4 * vision.layers * min(patches, vision.tile_patches or patches) * vision.hidden
    tower = patches * (2 * vision.tower + attention)
    projector = tokens * 2 * vision.projector
    passes = 2 if vision.added else 3  # the backward pass costs one forward pass, and another for whole weights
    if "tower" in vision.trained_parts:
        return 0.0, passes * (tower + projector)
    return (tower, passes * projector) if vision.trained_parts else (tower + projector, 0.0)


def estimate_seconds(
    flops: float, flops_per_s: float, efficiency: Efficiency = EFFICIENCY
) -> tuple[float, float, float]:
    """Shortest, likely and longest duration."""
    low, likely, high = efficiency
    return tuple(flops / (flops_per_s * share) for share in (high, likely, low))  # type: ignore[return-value]


def add_seconds(*estimates: tuple[float, float, float]) -> tuple[float, float, float]:
    """The shortest, likely and longest duration of phases that follow each other."""
    low, likely, high = map(sum, zip(*estimates, strict=True))
    return low, likely, high
