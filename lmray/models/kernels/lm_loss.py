"""The language modeling loss, computed only at positions whose next token is supervised.

The output head is the widest layer of a small model. The model's own forward runs, but the head gets only the
supervised positions. If nothing follows the head (`lmray.models.kernels.head`), it returns the chunked loss in place of
logits. Otherwise it returns their logits, and the architecture applies its own soft cap or scale.

Shapes: B batch, T positions, D hidden size, N supervised tokens, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch

from lmray.models.kernels.head import find_linear_head
from lmray.ops.cross_entropy import cross_entropy_per_token, cross_entropy_sum
from lmray.ops.linear_cross_entropy import (
    linear_cross_entropy_per_token,
    linear_cross_entropy_sum,
    linear_cross_entropy_unreduced,
)

IGNORE_INDEX = -100
"""Label of a token that is excluded from the loss, as in PyTorch."""
Inputs = Mapping[str, torch.Tensor]


def supervised_loss(model: torch.nn.Module, inputs: Inputs, labels_BT: torch.Tensor) -> torch.Tensor:
    """Summed cross-entropy in nats over the supervised tokens: a float32 scalar, with gradient."""
    if (head := find_linear_head(model)) is None:
        return cross_entropy_sum(*supervised_logits(model, inputs, labels_BT))
    return _compute_in_head(model, head, inputs, labels_BT, linear_cross_entropy_sum)


def supervised_losses(model: torch.nn.Module, inputs: Inputs, labels_BT: torch.Tensor) -> torch.Tensor:
    """Cross-entropy in nats of every supervised token, (N,), in row-major order; without gradient."""
    if (head := find_linear_head(model)) is None:
        return cross_entropy_per_token(*supervised_logits(model, inputs, labels_BT)).detach()
    return _compute_in_head(model, head, inputs, labels_BT, linear_cross_entropy_per_token)


def supervised_logprobs(model: torch.nn.Module, inputs: Inputs, labels_BT: torch.Tensor) -> torch.Tensor:
    """Log-probabilities (N,) of the supervised tokens, with gradient. A trainable head materializes all logits."""
    head = find_linear_head(model)
    if head is None or any(parameter.requires_grad for parameter in head.parameters()):
        return -cross_entropy_per_token(*supervised_logits(model, inputs, labels_BT))
    return -_compute_in_head(model, head, inputs, labels_BT, linear_cross_entropy_unreduced)


def _compute_in_head(
    model: torch.nn.Module,
    head: torch.nn.Linear,
    inputs: Inputs,
    labels_BT: torch.Tensor,
    loss: Callable[..., torch.Tensor],
) -> torch.Tensor:
    """Applies `loss` to the head's input and weight, inside the head's forward, where a sharded weight is gathered."""
    targets_BT = labels_BT[:, 1:]
    supervised_BT = targets_BT != IGNORE_INDEX
    targets_N = targets_BT[supervised_BT]

    def forward(hidden_BTD: torch.Tensor) -> torch.Tensor:
        return loss(_select_hidden(hidden_BTD, supervised_BT), head.weight, targets_N, head.bias)

    head.forward = forward  # type: ignore[method-assign]
    try:
        return model(**inputs, use_cache=False).logits
    finally:
        del head.forward


def supervised_logits(
    model: torch.nn.Module, inputs: Inputs, labels_BT: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Runs `model` on `inputs` (`input_ids`, `position_ids`); returns (logits_NV, targets_N).

    `labels_BT[b, t]` is the token at `t`, or IGNORE_INDEX; the logits that predict it are those of position `t - 1`.
    """
    targets_BT = labels_BT[:, 1:]
    supervised_BT = targets_BT != IGNORE_INDEX

    def pick(_head: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        return (_select_hidden(args[0], supervised_BT).unsqueeze(0), *args[1:])

    head = model.get_output_embeddings()  # type: ignore[operator]
    handle = head.register_forward_pre_hook(pick)
    try:
        logits_1NV = model(**inputs, use_cache=False).logits
    finally:
        handle.remove()
    return logits_1NV[0], targets_BT[supervised_BT]


def _select_hidden(hidden_BTD: torch.Tensor, supervised_BT: torch.Tensor) -> torch.Tensor:
    """Hidden states (N, D) that predict the supervised tokens; skips an adapter's leading virtual tokens."""
    return hidden_BTD[:, -supervised_BT.shape[1] - 1 : -1][supervised_BT]
