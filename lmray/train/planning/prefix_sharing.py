"""Decides whether a run computes shared prefixes once, and estimates what that saves from a sample of micro-batches."""

from __future__ import annotations

from dataclasses import dataclass, replace

from lmray.data.batching.batch import collate, flatten_sequences
from lmray.data.batching.prefix_sharing import MIN_SAVING, PrefixSharing
from lmray.data.batching.sampler import ShuffleSampler
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.models.kernels.attention import PACKED_ATTENTION
from lmray.models.kernels.prefix_sharing import MASKED_ATTENTION
from lmray.models.shape import ModelShape
from lmray.train.planning.prepare import PreparedTraining

NUM_SAMPLED = 16
"""Micro-batches that the plan tries."""


@dataclass(frozen=True)
class PrefixPlan:
    """The decision on prefix sharing."""

    reason: str
    sharing: PrefixSharing | None = None
    """The settings of prefix sharing; None if it is off."""
    saved_fraction: float = 0.0
    """Expected fraction of the training tokens that is not computed; 0 for rollouts, whose lengths are unknown."""


def choose_prefix_sharing(
    job: TrainJob,
    prepared: PreparedTraining,
    shape: ModelShape,
    *,
    attention: str,
    kernels: str,
    rows_per_step: int,
    balances_load: bool,
) -> PrefixPlan:
    """Raises ConfigError if the job demands prefix sharing where it would change the result. `balances_load`: whether
    there is a load-balancing loss, which depends on the rows that meet in a micro-batch."""
    requested = job.train.prefix_sharing
    if requested == "off":
        return PrefixPlan("set by the job")
    if reason := _find_conflict(job, prepared, shape, attention):
        if requested == "on":
            hint = "`train.prefix_sharing=auto` shares prefixes where that is exact"
            raise ConfigError("train.prefix_sharing", f"`on` is unsupported: {reason}", allowed="auto, off", hint=hint)
        return PrefixPlan(reason)
    # FLOPs per layer: 12 Q per pair of tokens, and 4 per parameter and token; see `duration`.
    attention_cost = 3 * shape.layers * shape.query_width / (shape.active - shape.embedding)
    sharing = PrefixSharing(
        min_saving=MIN_SAVING if requested == "auto" else 0.0,
        attention_cost=None if kernels == "fused" else attention_cost,
        is_eager=kernels != "fused" and shape.attention == "eager",
        max_length=shape.dynamic_rope_length,
    )
    rollouts = job.method.rollout_config
    if rollouts and min(rollouts.num_trained, job.micro_batch_size) > 1:
        others = min(1.0, (rows_per_step - 1) / (rollouts.num_prompts * rollouts.num_trained - 1))
        together = f"{1 + others * (rollouts.num_trained - 1):.1f} of a prompt's {rollouts.num_trained} completions"
        reason = f"about {together} meet in a step, and share it within a micro-batch"
        return PrefixPlan(reason, replace(sharing, keeps_groups=not balances_load))
    unmasked = replace(sharing, attention_cost=None, is_eager=False)
    fraction = _sample_saved_fraction(job, prepared, unmasked if attention in PACKED_ATTENTION else sharing)
    if not fraction and requested == "auto":
        return PrefixPlan(f"it would save less than {MIN_SAVING:.0%} of a micro-batch")
    return PrefixPlan(f"about {fraction:.0%} fewer tokens are computed", sharing, fraction)


def _find_conflict(job: TrainJob, prepared: PreparedTraining, shape: ModelShape, attention: str) -> str | None:
    """The reason that sharing would not be exact, or None."""
    conflicts = (
        (job.method.prunes and not job.method.slices, "pruning gathers statistics over every example's tokens"),
        (job.adapter.virtual_tokens, f"`{job.adapter.name}` puts virtual tokens before each sequence"),
        (job.train.neftune_noise_alpha, "NEFTune's noise is drawn for each example"),
        (prepared.has_images, "different images have the same token ids"),
        (shape.prefix_unsupported_reason, shape.prefix_unsupported_reason),
        (
            attention not in (*MASKED_ATTENTION, *PACKED_ATTENTION),
            f"it does not work with {attention}: set `model.attn_implementation: auto`",
        ),
    )
    return next((reason for applies, reason in conflicts if applies), None)


def _sample_saved_fraction(job: TrainJob, prepared: PreparedTraining, sharing: PrefixSharing) -> float:
    size = job.micro_batch_size
    sampler = ShuffleSampler(len(prepared.sequences), job.train.seed)
    total = computed = 0
    for start in range(0, min(NUM_SAMPLED * size, len(prepared.sequences)), size):
        rows = [prepared.sequences[index] for index in sampler.get_indices(start, start + size)]
        rows = flatten_sequences(rows) if sharing.attention_cost is None else rows
        batch = sharing.attach_tree(collate(rows, pad_token_id=0))
        total = total + batch.num_tokens
        computed = computed + batch.num_computed_tokens
    return 1 - computed / total
