"""The language modeling loss, computed only at positions whose next token is supervised.

The output head is the widest layer of a small model. The model's own forward runs, but the head gets only the
supervised positions. If nothing follows the head (`lmray.models.kernels.head`), it returns the chunked loss in place of
logits. Otherwise it returns their logits, and the architecture applies its own soft cap or scale.

Shapes: B batch, T positions, D hidden size, N supervised tokens, V vocabulary, C chosen tokens, X either D or V.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from lmray.models.kernels.attention import forward_packed
from lmray.models.kernels.head import find_linear_head
from lmray.models.kinds import unwrap_peft
from lmray.models.ops.cross_entropy import cross_entropy_per_token, cross_entropy_sum
from lmray.models.ops.distillation import DistillationLoss, SoftTargets
from lmray.models.ops.linear_cross_entropy import (
    linear_cross_entropy_per_token,
    linear_cross_entropy_sum,
    linear_cross_entropy_unreduced,
)
from lmray.models.ops.recomputed_cross_entropy import recomputed_cross_entropy

IGNORE_INDEX = -100
"""Label of a token that is excluded from the loss, as in PyTorch."""
Inputs = Mapping[str, torch.Tensor]
TokenSplit = Callable[[int, Callable[[slice], torch.Tensor]], torch.Tensor]
"""Takes a number of tokens and a function that computes the loss of a slice of them; returns the loss of all."""
_SPLIT = "lmray_token_split"


@dataclass(frozen=True)
class Targets:
    """The supervised tokens of a batch, in row-major order."""

    ids_N: torch.Tensor
    indices_N: torch.Tensor
    """The indices of the supervised tokens in the flattened batch."""
    length: int
    """T of the batch."""

    @classmethod
    def from_labels(cls, labels_BT: torch.Tensor, count: int) -> Targets:
        """`count`: the number of supervised tokens. Knowing it spares a GPU a host synchronization."""
        is_supervised_BT = torch.nn.functional.pad(labels_BT[:, 1:] != IGNORE_INDEX, (1, 0))
        indices_N = is_supervised_BT.flatten().byte().argsort(descending=True, stable=True)[:count]
        return cls(labels_BT.flatten().index_select(0, indices_N), indices_N, labels_BT.shape[1])

    def select(self, hidden_BTD: torch.Tensor) -> torch.Tensor:
        """(N, D) the hidden states that predict them, one position earlier; skips an adapter's virtual tokens."""
        return hidden_BTD[:, -self.length :].flatten(0, 1).index_select(0, self.indices_N - 1)


Labels = torch.Tensor | Targets
"""(B, T) the token at each position, or IGNORE_INDEX; or the targets that such labels hold."""


def supervised_loss(model: torch.nn.Module, inputs: Inputs, labels: Labels) -> torch.Tensor:
    """Summed cross-entropy in nats over the supervised tokens: a float32 scalar, with gradient."""
    if (head := find_linear_head(model)) is None:
        return cross_entropy_sum(*supervised_logits(model, inputs, labels))
    return _compute_in_head(model, head, inputs, labels, _split(model, linear_cross_entropy_sum))


def supervised_losses(model: torch.nn.Module, inputs: Inputs, labels: Labels) -> torch.Tensor:
    """Cross-entropy in nats of every supervised token, (N,), in row-major order; without gradient."""
    if (head := find_linear_head(model)) is None:
        return cross_entropy_per_token(*supervised_logits(model, inputs, labels)).detach()
    return _compute_in_head(model, head, inputs, labels, _split(model, linear_cross_entropy_per_token))


def supervised_losses_and_logits(
    model: torch.nn.Module, inputs: Inputs, labels: Labels, token_ids: Sequence[int]
) -> tuple[torch.Tensor, torch.Tensor]:
    """`supervised_losses`, and from the same pass the logits (N, C) of `token_ids` at those positions."""
    chosen = list(token_ids)
    if (head := find_linear_head(model)) is None:
        logits_NV, ids_N = supervised_logits(model, inputs, labels)
        logits_NC = logits_NV[:, chosen]
        return cross_entropy_per_token(logits_NV, ids_N).detach(), logits_NC

    logits = []

    def compute(
        hidden_ND: torch.Tensor, weight_VD: torch.Tensor, ids_N: torch.Tensor, bias_V: torch.Tensor | None
    ) -> torch.Tensor:
        bias_C = None if bias_V is None else bias_V[chosen]
        logits.append(torch.nn.functional.linear(hidden_ND.to(weight_VD.dtype), weight_VD[chosen], bias_C))
        return _split(model, linear_cross_entropy_per_token)(hidden_ND, weight_VD, ids_N, bias_V)

    losses_N = _compute_in_head(model, head, inputs, labels, compute)
    return losses_N, logits[0]


def supervised_logprobs(model: torch.nn.Module, inputs: Inputs, labels: Labels) -> torch.Tensor:
    """Log-probabilities (N,) of the supervised tokens, with gradient."""
    head = find_linear_head(model)
    if head is None:
        return -cross_entropy_per_token(*supervised_logits(model, inputs, labels))

    is_trained = any(parameter.requires_grad for parameter in head.parameters())
    loss = recomputed_cross_entropy if is_trained else linear_cross_entropy_unreduced
    return -_compute_in_head(model, head, inputs, labels, _split(model, loss))


def supervised_distillation_loss(
    model: torch.nn.Module, inputs: Inputs, labels: Labels, teacher: SoftTargets, loss: DistillationLoss
) -> torch.Tensor:
    """`loss` summed over the supervised tokens, which are the rows of `teacher`: a float32 scalar, with gradient."""
    if (head := find_linear_head(model)) is None:
        return loss.sum_from_logits(*supervised_logits(model, inputs, labels), teacher=teacher)
    return _compute_in_head(model, head, inputs, labels, partial(loss.sum_from_hidden, teacher=teacher))


@dataclass(frozen=True)
class LazyLogits:
    """The logits of N tokens, computed for a slice of them at a time. The head's weight is read only then, so those of
    a sharded model can be used within that model's own loss, where it is gathered."""

    values_NX: torch.Tensor
    """The input of `head`, or without one the logits."""
    head: torch.nn.Linear | None
    num_tokens: int | None = None
    """Logits beyond this many are dropped."""

    def __call__(self, rows: slice) -> torch.Tensor:
        values_NX = self.values_NX[rows]
        head = self.head
        if head is not None:
            values_NX = torch.nn.functional.linear(values_NX.to(head.weight.dtype), head.weight, head.bias)
        return values_NX[:, : self.num_tokens]


@torch.no_grad()
def supervised_lazy_logits(model: torch.nn.Module, inputs: Inputs, labels: Labels) -> LazyLogits:
    """The logits of the supervised tokens, in row-major order, without gradient."""
    head = find_linear_head(model)
    # Beside a trained copy of the head, ZeRO-3 does not gather the original within the model's own loss.
    if head is None or head is not model.get_output_embeddings():  # type: ignore[operator]
        return LazyLogits(supervised_logits(model, inputs, labels)[0], None)
    return LazyLogits(_compute_in_head(model, head, inputs, labels, lambda hidden_ND, *_: hidden_ND), head)


def set_token_split(model: torch.nn.Module, split: TokenSplit) -> None:
    """Makes the ranks that have the same hidden states share the work of the cross-entropy."""
    setattr(unwrap_peft(model), _SPLIT, split)


def _split(model: torch.nn.Module, loss: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    split: TokenSplit | None = getattr(unwrap_peft(model), _SPLIT, None)
    if split is None:
        return loss

    def compute(
        hidden_ND: torch.Tensor, weight: torch.Tensor, ids_N: torch.Tensor, bias: torch.Tensor | None
    ) -> torch.Tensor:
        return split(len(ids_N), lambda rows: loss(hidden_ND[rows], weight, ids_N[rows], bias))

    return compute


def _compute_in_head(
    model: torch.nn.Module,
    head: torch.nn.Linear,
    inputs: Inputs,
    labels: Labels,
    loss: Callable[..., torch.Tensor],
) -> torch.Tensor:
    """Applies `loss` to the head's input and weight, inside the head's forward, where a sharded weight is gathered."""
    targets = _as_targets(labels)

    def forward(hidden_BTD: torch.Tensor) -> torch.Tensor:
        weight_VD, bias_V = _cast_trained_weights(head)
        return loss(targets.select(hidden_BTD), weight_VD, targets.ids_N, bias_V)

    head.forward = forward  # type: ignore[method-assign]
    try:
        return forward_packed(model, inputs).logits
    finally:
        del head.forward


def _cast_trained_weights(head: torch.nn.Linear) -> tuple[torch.Tensor, torch.Tensor | None]:
    """The weight and bias of `head`; if it is trained, as autocast would cast them. A chunked loss multiplies in the
    weight's dtype, and in that of float32 master weights it would not use a GPU's tensor cores."""
    device_type = head.weight.device.type
    is_trained = any(parameter.requires_grad for parameter in head.parameters())
    if not is_trained or not torch.is_autocast_enabled(device_type):
        return head.weight, head.bias

    dtype = torch.get_autocast_dtype(device_type)
    bias_V = None if head.bias is None else head.bias.to(dtype)
    return head.weight.to(dtype), bias_V


def supervised_logits(model: torch.nn.Module, inputs: Inputs, labels: Labels) -> tuple[torch.Tensor, torch.Tensor]:
    """Runs `model` on `inputs` (`input_ids`, `position_ids`); returns (logits_NV, targets_N)."""
    targets = _as_targets(labels)

    def pick(_head: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        return (targets.select(args[0]).unsqueeze(0), *args[1:])

    head = model.get_output_embeddings()  # type: ignore[operator]
    handle = head.register_forward_pre_hook(pick)
    try:
        logits_1NV = forward_packed(model, inputs).logits
    finally:
        handle.remove()
    return logits_1NV[0], targets.ids_N


def _as_targets(labels: Labels) -> Targets:
    if isinstance(labels, Targets):
        return labels
    return Targets.from_labels(labels, int((labels[:, 1:] != IGNORE_INDEX).sum()))
