"""The matmul FLOPs and collective bytes of one rank's step in the matrix, from the model's dimensions. Uses no lmray.

A matrix of W weights costs 2 W FLOPs per token in each of: the forward pass, its recomputation, the gradient of its
input, and its own gradient. A collective counts with its larger side: what is gathered, or what is reduced.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.dry_run import matrix
from tests.dry_run.matrix import Case

SCALE = 16
"""By how much Qwen3-8B is wider."""
NUM_LAYERS = 2
HIDDEN = 4096 // SCALE
KEY_VALUE = 1024 // SCALE
MLP = 12288 // SCALE
VOCAB = 151936 // SCALE
HEAD_SIZE = 32
PROMPT_TOKENS = 192
COMPLETION_TOKENS = 128
EMBEDDING = VOCAB * HIDDEN
TOKEN_LOGPROB_METHODS = ("dpo", "orpo", "simpo", "kto", "grpo")


class Range(NamedTuple):
    least: float
    most: float


@dataclass(frozen=True)
class Step:
    """The work of a step on rank 0. Tokens are those of the whole context-parallel group."""

    case: Case
    num_micro_batches: int
    num_tokens: int
    """With padding and virtual tokens; a shared prefix counts once."""
    num_scores: int
    """Pairs of a query and a key, whether masked or not."""
    num_supervised: int
    element_bytes: int
    matrices: dict[str, tuple[int, int]]
    """A layer's projections, with their outputs and inputs."""

    @classmethod
    def from_report(cls, case: Case, report: dict[str, Any]) -> Step:
        """Only the batches and the size of a pruned model are taken from the run."""
        lookups = report["phases"]["step 2"]["lookups"]
        batches = [(rows, length) for table, rows, length, has_grad in lookups if table == VOCAB and has_grad]
        num_virtual = matrix.NUM_VIRTUAL_TOKENS if case.adapter == "prompt_tuning" else 0

        query, key_value, mlp = HIDDEN, KEY_VALUE, MLP
        if case.method in matrix.PRUNING:
            names = ("self_attn.q_proj", "self_attn.k_proj", "mlp.up_proj")
            query, key_value, mlp = (report["saved"][f"model.layers.0.{name}.weight"][0] for name in names)
        matrices = {"q": (query, HIDDEN), "k": (key_value, HIDDEN), "v": (key_value, HIDDEN), "o": (HIDDEN, query)}
        matrices |= {"gate": (mlp, HIDDEN), "up": (mlp, HIDDEN), "down": (HIDDEN, mlp)}
        return cls(
            case,
            num_micro_batches=len(batches),
            num_tokens=sum(rows * (length + num_virtual) for rows, length in batches),
            num_scores=sum(rows * (length + num_virtual) ** 2 for rows, length in batches),
            num_supervised=report["supervised_tokens"] * case.context_parallel,
            element_bytes=4 if report["plan"]["dtype"] == "float32" else 2,
            matrices=matrices,
        )

    def count_weights(self, *names: str) -> int:
        """Of the named projections of one layer, or of all of them."""
        return sum(self.matrices[name][0] * self.matrices[name][1] for name in names or self.matrices)

    @property
    def num_low_rank(self) -> int:
        """The weights of one layer's low-rank factors."""
        if self.case.adapter not in ("lora", "qlora", "dora", "adalora"):
            return 0
        return matrix.RANK * sum(map(sum, self.matrices.values()))

    @property
    def has_head(self) -> bool:
        """Whether the model ends in logits, and not in a score or a vector."""
        return self.case.method not in ("reward", *matrix.POOLING)

    @property
    def num_passes_without_gradient(self) -> float:
        """Forward passes of the model in training over all micro-batches, besides the one that is trained on."""
        case = self.case
        if case.method == "embed":  # gradient caching keeps the graph of the last micro-batch only
            return (self.num_micro_batches - 1) / self.num_micro_batches
        if case.method == "grpo":  # the reference model, where there is one
            return int(case.adapter not in matrix.WHOLE_WEIGHTS)
        return {"dpo": 1, "kto": 2}.get(case.method, 0)  # the reference model, and KTO's estimate of the KL divergence


def count_matmul_flops(step: Step) -> Range:
    case = step.case
    layer = step.count_weights()
    forward = layer + step.num_low_rank
    if case.adapter == "dora":  # with dropout, it multiplies the dropped input by the weight once more
        forward += layer

    num_backward_layers = 1 if case.adapter == "partial" else NUM_LAYERS
    num_trained_layers = {"full": NUM_LAYERS, "partial": 1, "lisa": 1}.get(case.adapter, 0)
    most = NUM_LAYERS * forward + num_backward_layers * forward
    most += num_trained_layers * layer + NUM_LAYERS * step.num_low_rank
    most += step.num_passes_without_gradient * NUM_LAYERS * (layer + step.num_low_rank)
    if case.method == "kto" and case.adapter == "dora":  # the KL divergence is estimated with dropout
        most += NUM_LAYERS * layer

    # Autograd may skip the gradient of the first layer's input, and the recomputation of a layer's last matmul.
    skipped = step.count_weights("q", "k", "v") * (2 if case.adapter == "dora" else 1)
    if case.is_checkpointed:
        most += num_backward_layers * forward
        skipped += num_backward_layers * step.count_weights("down")

    per_weight = 2 * step.num_tokens / case.context_parallel
    head = _count_head_flops(step)
    others = _count_teacher_flops(step) + _count_eager_attention_flops(step)
    return Range(per_weight * (most - skipped) + head.least + others, per_weight * most + head.most + others)


def _count_eager_attention_flops(step: Step) -> float:
    """Two matmuls forward and four backward, which are no matmuls of their own in a fused kernel."""
    if "eager" not in step.case.options:
        return 0
    return (2 + 4) * 2 * step.num_scores * HIDDEN * NUM_LAYERS


def _count_head_flops(step: Step) -> Range:
    case = step.case
    if not step.has_head:
        return Range(0, 0)

    once = 2 * step.num_supervised * EMBEDDING
    if case.method != "distill":  # every rank of a group has the whole divergence
        once /= case.context_parallel
    is_trained = case.adapter in ("full", "lisa")
    num_matmuls = 2 + is_trained + step.num_passes_without_gradient
    # A token's weight in the loss is known only in the backward pass, which may compute the logits again.
    may_recompute = is_trained and case.method in TOKEN_LOGPROB_METHODS
    return Range(once * num_matmuls, once * (num_matmuls + may_recompute))


def _count_teacher_flops(step: Step) -> float:
    if step.case.method != "distill":
        return 0
    num_tokens = step.num_supervised / COMPLETION_TOKENS * (PROMPT_TOKENS + COMPLETION_TOKENS)
    return 2 * num_tokens * NUM_LAYERS * step.count_weights() + 2 * step.num_supervised * EMBEDDING


def count_collective_bytes(step: Step) -> Range:
    """Without scalars, norms and the tables of a few rows that ranks exchange."""
    case = step.case
    if case.sharding == "single":
        return Range(0, 0)

    # Gradients are reduced in float32.
    in_layers, outside = (4 * count for count in _count_trained(step))
    if case.sharding == "ddp":
        return Range(in_layers + outside, in_layers + outside)

    most = step.num_micro_batches * (in_layers + outside)
    if "hsdp" in case.options:  # a shard of two crosses between the groups; that of the layers once per step
        most += (in_layers + step.num_micro_batches * outside) / 2
    if case.method in matrix.ONLINE:  # the adapter is gathered for the rollout workers
        most += in_layers + outside

    weight_bytes = 0.5 if case.adapter == "qlora" else step.element_bytes
    layer = weight_bytes * step.count_weights() + step.element_bytes * step.num_low_rank
    model = NUM_LAYERS * layer + step.element_bytes * EMBEDDING * (1 + step.has_head)
    most += step.num_micro_batches * (2 + step.num_passes_without_gradient) * model
    most += _count_all_to_all_bytes(step)

    # The backward pass need not gather a layer below the lowest that is trained.
    skipped = step.num_micro_batches * layer if case.adapter == "partial" else 0
    return Range(most - skipped, most)


def _count_trained(step: Step) -> tuple[int, int]:
    """The trained weights in the decoder layers, and outside of them."""
    outputs = {name: shape[0] for name, shape in step.matrices.items()}
    embeddings = EMBEDDING * (1 + step.has_head)
    by_adapter = {
        "dora": (NUM_LAYERS * (step.num_low_rank + sum(outputs.values())), 0),
        "ia3": (NUM_LAYERS * (outputs["q"] + outputs["v"] + outputs["up"]), 0),
        "full": (NUM_LAYERS * step.count_weights(), embeddings),
        "partial": (step.count_weights(), 0),
        "lisa": (step.count_weights(), embeddings),
        "prompt_tuning": (0, matrix.NUM_VIRTUAL_TOKENS * HIDDEN),
        "prefix_tuning": (0, matrix.NUM_VIRTUAL_TOKENS * NUM_LAYERS * 2 * KEY_VALUE),
    }
    return by_adapter.get(step.case.adapter, (NUM_LAYERS * step.num_low_rank, 0))


def _count_all_to_all_bytes(step: Step) -> float:
    """Context parallelism exchanges queries, keys, values and output in each layer, and the last hidden states."""
    case = step.case
    if case.context_parallel == 1:
        return 0

    num_backward_layers = 1 if case.adapter == "partial" else NUM_LAYERS
    num_layer_passes = NUM_LAYERS * (1 + step.num_passes_without_gradient)
    num_layer_passes += num_backward_layers * (1 + case.is_checkpointed)
    per_token = num_layer_passes * 2 * (HIDDEN + KEY_VALUE) / case.context_parallel
    per_token += (2 + step.num_passes_without_gradient) * HIDDEN
    return step.num_tokens * per_token * step.element_bytes
