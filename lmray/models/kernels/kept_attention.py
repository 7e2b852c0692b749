"""Selective activation checkpointing: a checkpointed layer keeps attention's output, and recomputes all else.

Korthikanti et al., "Reducing Activation Recomputation in Large Transformer Models", arXiv 2205.05198, section 5.
Differs from the paper in: the choice is the opposite. A fused kernel stores no scores, so its output is as small as the
layer's input, while the work of computing it again grows with the square of the length.

PyTorch's contexts run Python for every operator, and need the recomputation to repeat the forward pass operator by
operator. So they are entered around the attention kernel only, in `call_kernel`, and not around the whole layer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch.utils.checkpoint import CheckpointPolicy, create_selective_checkpoint_contexts

from lmray.models.layers import find_decoder_layers
from lmray.torch_internals import ATTENTION_OPERATORS

if TYPE_CHECKING:
    from torch.utils.checkpoint import SelectiveCheckpointContext

T = TypeVar("T")
Context = AbstractContextManager[Any]
MakeContexts = Callable[[], tuple[Context, Context]]
"""The `context_fn` of `torch.utils.checkpoint.checkpoint`: the contexts of a forward pass and of its recomputation."""

KEPT_OPERATORS = ATTENTION_OPERATORS
_KERNEL_CONTEXT: ContextVar[Callable[[], Context]] = ContextVar("kernel_context", default=nullcontext)
"""Makes the context of the next attention kernel that this thread calls."""


def keep_attention_outputs(model: torch.nn.Module) -> None:
    """Makes the decoder layers of `model` keep the outputs of `call_kernel`. Call it right after
    `enable_gradient_checkpointing`, which must have been given a context for the recomputation."""
    for layer in find_decoder_layers(model):
        checkpoint = layer._gradient_checkpointing_func
        context_fn = partial(_make_layer_contexts, checkpoint.keywords["context_fn"])
        layer._gradient_checkpointing_func = partial(checkpoint, context_fn=context_fn)


def call_kernel(kernel: Callable[[], T], *, dropout: float = 0.0) -> T:
    """The result of `kernel`, which computes attention with `dropout`. When a layer that keeps attention's outputs is
    recomputed, the fused operator within it returns what it returned in the forward pass."""
    # A kernel that is skipped draws no random numbers, so any dropout after it would be recomputed with other masks.
    if dropout or torch.compiler.is_compiling():
        return kernel()

    make_context = _KERNEL_CONTEXT.get()
    with make_context():
        return kernel()


def _make_layer_contexts(make_contexts: MakeContexts) -> tuple[Context, Context]:
    """The contexts of `make_contexts`, within which each call of a kernel also gets a pair of PyTorch's."""
    recompute_contexts: deque[Context] = deque()

    def make_forward_context() -> Context:
        forward, recompute = create_selective_checkpoint_contexts(_choose_policy)
        recompute_contexts.append(recompute)
        return forward

    forward, recompute = make_contexts()
    return _enter(forward, make_forward_context), _enter(recompute, recompute_contexts.popleft)


@contextmanager
def _enter(context: Context, make_kernel_context: Callable[[], Context]) -> Iterator[None]:
    token = _KERNEL_CONTEXT.set(make_kernel_context)
    try:
        with context:
            yield
    finally:
        _KERNEL_CONTEXT.reset(token)


def _choose_policy(
    _context: SelectiveCheckpointContext, operator: Any, *_args: object, **_kwargs: object
) -> CheckpointPolicy:
    if operator.name() in KEPT_OPERATORS:
        return CheckpointPolicy.MUST_SAVE
    return CheckpointPolicy.PREFER_RECOMPUTE
