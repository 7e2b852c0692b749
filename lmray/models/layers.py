"""How a model's decoder layers run: their attention, gradient checkpointing and `torch.compile`.

Chen et al., "Training Deep Nets with Sublinear Memory Cost", arXiv 1604.06174, section 4: only each layer's inputs are
saved, and its activations are recomputed in the backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftModel
from transformers import GradientCheckpointingLayer

from lmray.models.kinds import get_model_kind, unwrap_peft
from lmray.models.patches import Patches
from lmray.torch_internals import get_eager_call, replace_calls

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


BACKEND = "inductor"


def get_language_model(model: Any) -> torch.nn.Module:
    """The decoder of a multimodal model; any other model itself."""
    is_multimodal = hasattr(model, "config") and get_model_kind(model.config).takes_images
    return unwrap_peft(model).get_decoder() if is_multimodal else model


def find_decoder_layers(model: torch.nn.Module) -> list[Any]:
    """The language model's layers that support gradient checkpointing; empty if the model's code does not."""
    return [module for module in get_language_model(model).modules() if isinstance(module, GradientCheckpointingLayer)]


@contextmanager
def use_attention(config: PreTrainedConfig, name: str) -> Iterator[None]:
    """Within the block, the language model of `config` uses the implementation `name`; a vision tower keeps its own."""
    text_config = config.get_text_config()
    before = text_config._attn_implementation
    text_config._attn_implementation = name
    try:
        yield
    finally:
        text_config._attn_implementation = before


def enable_gradient_checkpointing(
    model: torch.nn.Module,
    recompute_context: Callable[[], AbstractContextManager[object]] | None,
    patches: Sequence[Patches] = (),
) -> None:
    """Enables gradient checkpointing. A layer is recomputed with the attention of its forward pass, with its own part
    of `patches`, and within `recompute_context`; PyTorch restores RNG state and autocast. Without a context nothing
    is entered: that is for compiled layers, whose recomputation is part of the compiled graph."""
    base: Any = model.get_base_model() if isinstance(model, PeftModel) else model
    enable = getattr(base, "activation_checkpointing_enable", None) or base.gradient_checkpointing_enable  # older name
    enable({"use_reentrant": False})
    base.disable_input_require_grads()  # only reentrant checkpointing needs that hook, and it rules out paged attention
    if recompute_context is None:
        return

    @contextmanager
    def recompute(attention: str, own_patches: Sequence[Patches]) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(use_attention(base.config, attention))
            for context in (recompute_context(), *(patch.activate() for patch in own_patches)):
                stack.enter_context(context)
            yield

    def make_contexts(own_patches: Sequence[Patches]) -> tuple[Any, Any]:
        return nullcontext(), recompute(base.config.get_text_config()._attn_implementation, own_patches)

    layers: list[Any] = [module for module in base.modules() if isinstance(module, GradientCheckpointingLayer)]
    for layer in layers:
        context_fn = partial(make_contexts, [patch.select(layer) for patch in patches])
        layer._gradient_checkpointing_func = partial(layer._gradient_checkpointing_func, context_fn=context_fn)


def enable_activation_offloading(model: torch.nn.Module) -> None:
    """Makes the checkpointed decoder layers save their input in host memory. The copies are queued on the compute
    stream, from and to pinned memory, so the host does not wait for them."""

    def pack(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.device]:
        return tensor.detach().to("cpu", non_blocking=True), tensor.device

    def unpack(packed: tuple[torch.Tensor, torch.device]) -> torch.Tensor:
        return packed[0].to(packed[1], non_blocking=True)

    def run(checkpoint: Callable[..., Any], *args: object, **kwargs: object) -> Any:
        with torch.autograd.graph.saved_tensors_hooks(pack, unpack):
            return checkpoint(*args, **kwargs)

    for layer in find_decoder_layers(model):
        layer._gradient_checkpointing_func = partial(run, layer._gradient_checkpointing_func)


class CompiledLayers:
    """A model's decoder layers, compiled on first use with dynamic shapes."""

    def __init__(self, model: torch.nn.Module):
        self.layers = find_decoder_layers(model)
        self.calls = [torch.compile(get_eager_call(layer), dynamic=True, backend=BACKEND) for layer in self.layers]

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Runs the layers compiled within the block. Outside it, for generation and saving, the model is unchanged."""
        with replace_calls(self.layers, self.calls):
            yield
