"""NF4 linear layers whose weights FSDP2 can shard, for QLoRA. Their values are those of bitsandbytes' `Linear4bit`.

The packed weight is a plain frozen `uint8` parameter with one row per output. It must never be labeled as floats:
CUDA's fused copies go through float32, which turns every word that reads as NaN into the same NaN (PyTorch issue
159333). Each rank quantizes its own rows; the block scales, a 32nd of the packed size, are replicated, because their
second quantization runs across rows.

Shapes: O outputs, I inputs.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.tensor import DTensor

from lmray.common.libraries import import_bitsandbytes
from lmray.errors import ConfigError
from lmray.models.loading.quantization import NF4_BLOCK_SIZE, NF4_BLOCKS_PER_SCALE


class ShardedNf4Linear(torch.nn.Linear):
    """A linear layer after `convert`, usable after `quantize`."""

    quant_state: Any

    @classmethod
    def convert(cls, linear: torch.nn.Linear) -> None:
        """Converts `linear`, on the meta device, in place: an adapter that wraps it keeps working."""
        # It becomes `uint8` only when it gets its values: older versions of FSDP2 cannot shard an integer parameter.
        packed = linear.weight.new_empty(linear.out_features, linear.in_features // 2)
        linear.__class__ = cls
        linear.weight = torch.nn.Parameter(packed, requires_grad=False)

    def quantize(self, rows_OI: torch.Tensor) -> torch.Tensor:
        """Returns this rank's rows of the sharded weight, packed into bytes. The layer will compute in the dtype of
        `rows_OI`. Collective: the ranks share their scales."""
        functional = import_bitsandbytes().functional
        weight = self.weight
        assert isinstance(weight, DTensor)
        num_blocks = self.in_features // NF4_BLOCK_SIZE
        packed = rows_OI.new_empty(0, dtype=torch.uint8)
        absmax = rows_OI.new_empty(0, dtype=torch.float32)
        if len(rows_OI):
            packed, state = functional.quantize_4bit(rows_OI, quant_type="nf4")
            absmax = state.absmax
        scales = DTensor.from_local(
            absmax.view(-1, num_blocks),
            weight.device_mesh,
            weight.placements,
            shape=torch.Size((self.out_features, num_blocks)),
            stride=(num_blocks, 1),
        )
        absmax = scales.full_tensor().flatten()
        offset = absmax.mean()
        absmax, state2 = functional.quantize_blockwise(absmax - offset, blocksize=NF4_BLOCKS_PER_SCALE)
        self.quant_state = functional.QuantState(
            absmax,
            shape=torch.Size((self.out_features, self.in_features)),
            code=functional.get_4bit_type("nf4", device=absmax.device),
            blocksize=NF4_BLOCK_SIZE,
            quant_type="nf4",
            dtype=rows_OI.dtype,
            offset=offset,
            state2=state2,
        )
        return packed.view(-1, weight.shape[1])

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        if not input.is_floating_point():
            found = f"`nf4` does not suit this model: it casts activations to {input.dtype}, a packed weight's dtype"
            raise ConfigError("model.quantization", found, hint="set `model.quantization=null`")

        dtype = self.quant_state.dtype
        bias = None if self.bias is None else self.bias.to(dtype)
        output = import_bitsandbytes().matmul_4bit(input.to(dtype), self.weight, self.quant_state, bias=bias)
        return output.to(input.dtype)
