"""Context parallelism: the ranks of a group compute one micro-batch together, each a part of every sequence.

Jacobs et al., "DeepSpeed Ulysses", arXiv 2309.14509, section 3.1: outside attention a rank has its part of the tokens;
an all-to-all gives it all tokens of its part of the heads for attention, and another one undoes that.
Differs from the paper in: only the decoder layers are split. Embeddings, positions and masks are those of the whole
sequence, and the last hidden states are all-gathered, so packing and every loss work unchanged. Each rank of the group
therefore has the whole loss, and backpropagates its share of it.

Shapes: B sequences, T tokens, t tokens of one rank, H heads, h heads of one rank, D features.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from transformers import AttentionInterface

from lmray.models.kernels.lm_loss import set_token_split
from lmray.models.kinds import unwrap_peft
from lmray.models.layers import find_decoder_layers

ATTENTION = ("sdpa", "varlen", "flex_attention", "flash_attention_2")
"""The implementations that `transformers` looks up by name; its `eager` is private to each architecture."""


def enable_context_parallel(model: torch.nn.Module, group: dist.ProcessGroup) -> None:
    """Splits every forward pass of `model` over the ranks of `group`, which must all pass it the same inputs."""
    for name in ATTENTION:
        if not isinstance(stock := AttentionInterface()[name], _Attention):
            AttentionInterface.register(name, _Attention(stock))
    split = _Split(group)
    for index, layer in enumerate(find_decoder_layers(model)):
        layer.register_forward_pre_hook(partial(split.enter_layer, is_first=index == 0), with_kwargs=True)
    decoder = unwrap_peft(model).get_decoder()
    decoder.forward = partial(split.run_decoder, decoder.forward)  # not a hook: prefix sharing wraps this function
    set_token_split(model, split.compute_loss)


class _Split:
    """The parts of a sequence. If the ranks do not divide its length, the last are padded."""

    def __init__(self, group: dist.ProcessGroup):
        self.group = group
        self.rank = group.rank()
        self.size = group.size()
        self._length = 0

    def enter_layer(
        self, _layer: torch.nn.Module, args: tuple[torch.Tensor, ...], kwargs: dict[str, Any], *, is_first: bool
    ) -> tuple[tuple[torch.Tensor, ...], dict[str, Any]]:
        cos_BTD, sin_BTD = kwargs["position_embeddings"]
        self._length = cos_BTD.shape[1]
        own = {"position_embeddings": (self._take(cos_BTD), self._take(sin_BTD))}
        own |= {"context_parallel": partial(self.attend, self._length)}  # passed on to the attention function
        return (self._take(args[0]), *args[1:]) if is_first else args, kwargs | own

    def run_decoder(self, forward: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        output = forward(*args, **kwargs)
        parts_BTD = output.last_hidden_state.repeat(1, self.size, 1)
        output.last_hidden_state = self._exchange(parts_BTD, split=1, join=1)[:, : self._length]
        return output

    def attend(self, length: int, attend: Callable[..., Any], *inputs_BHtD: torch.Tensor) -> torch.Tensor:
        """(B, t, H, D) `attend` over all tokens, for this rank's queries."""
        inputs_BhTD = (self._exchange(tensor, split=1, join=2)[:, :, :length] for tensor in inputs_BHtD)
        return self._exchange(self._pad(attend(*inputs_BhTD)[0]), split=1, join=2)

    def compute_loss(self, count: int, compute: Callable[[slice], torch.Tensor]) -> torch.Tensor:
        """A sum over `count` tokens, or a value for each, of which this rank computes a part."""
        if count < self.size:
            return compute(slice(None))
        first, end = (count * rank // self.size for rank in (self.rank, self.rank + 1))
        part = compute(slice(first, end))
        part = torch.nn.functional.pad(part, (first, count - end)) if part.dim() else part
        return self._exchange(part.expand(self.size, *part.shape), split=0, join=0).sum(0)

    def _pad(self, tensor_BTX: torch.Tensor) -> torch.Tensor:
        missing = -tensor_BTX.shape[1] % self.size
        padding = (0, 0) * (tensor_BTX.dim() - 2) + (0, missing)
        return torch.nn.functional.pad(tensor_BTX, padding) if missing else tensor_BTX

    def _take(self, tensor_BTD: torch.Tensor) -> torch.Tensor:
        return self._pad(tensor_BTD).chunk(self.size, dim=1)[self.rank].contiguous()

    def _exchange(self, tensor: torch.Tensor, *, split: int, join: int) -> torch.Tensor:
        """Sends chunk r of dimension `split` to rank r, and concatenates what arrives along `join`."""
        chunks = tensor.unflatten(split, (self.size, -1)).movedim(split, 0)
        received: Any = _AllToAll.apply(chunks, self.group)
        return received.movedim(0, join).flatten(join, join + 1)


class _AllToAll(torch.autograd.Function):
    """An all-to-all along the first dimension, which is its own transpose."""

    @staticmethod
    def forward(ctx: Any, sent: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
        ctx.group = group
        received = torch.empty_like(sent, memory_format=torch.contiguous_format)
        dist.all_to_all_single(received, sent.contiguous(), group=group)
        return received

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> Any:
        return _AllToAll.apply(grads[0], ctx.group), None


@dataclass(frozen=True)
class _Attention:
    """An attention function of `transformers`; the `stock` one for any layer that is not split."""

    stock: Callable[..., Any]

    def __call__(
        self,
        module: torch.nn.Module,
        *args: object,
        context_parallel: Callable[..., torch.Tensor] | None = None,
        **kwargs: object,
    ) -> Any:
        if context_parallel is None:
            return self.stock(module, *args, **kwargs)
        query, key, value, *others = args

        def attend(*inputs_BhTD: torch.Tensor) -> Any:
            return self.stock(module, *inputs_BhTD, *others, **kwargs)

        return context_parallel(attend, query, key, value), None
