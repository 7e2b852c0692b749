"""Sharded loading: builds a model on the meta device, then reads only this rank's rows of each tensor onto its device.

Buffers are small and never sharded, so they are real from the start.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from safetensors import SafetensorError
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils import swap_tensors
from transformers import GenerationConfig

from lmray.common.libraries import import_bitsandbytes
from lmray.errors import ConfigError
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.load import load_config, make_load_error, make_model
from lmray.models.loading.quantization import (
    NF4_BLOCK_SIZE,
    NF4_BLOCKS_PER_SCALE,
    check_not_prequantized,
    get_embedding_ids,
    list_quantized_layers,
)
from lmray.models.loading.stored_weights import StoredWeights
from lmray.models.pooling.spec import PoolingTask
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling

if TYPE_CHECKING:
    from lmray.models.types import HFModel

HEADER_ERRORS = (SafetensorError, OSError, ValueError, KeyError)


def find_full_load_reason(model: HFModel, folder: Path) -> str | None:
    """The reason the weights of `model`, on the meta device, cannot be read one by one from `folder`, or None."""
    try:
        return _find_mismatch(model, StoredWeights(model, folder))
    except HEADER_ERRORS as error:
        return f"its weight headers cannot be read: {error}".splitlines()[0]


def _find_mismatch(model: torch.nn.Module, stored: StoredWeights) -> str | None:
    tied = _get_tied_weights(model)
    for name in model.state_dict():
        if name in tied and name in stored:
            return f"`{name}` is in its files and tied to `{tied[name]}`"
        if name not in tied and (mismatch := stored.find_mismatch(name)):
            return mismatch
    return None


class DeferredModel:
    """A frozen model in eval mode, as from `load_model`, but with its weights on the meta device. Raises what
    `load_model` raises, and ArtifactError if `find_full_load_reason` gives a reason."""

    def __init__(
        self,
        folder: Path,
        dtype: str,
        *,
        attn_implementation: str | None = None,
        trust_remote_code: bool = False,
        rope_scaling: RopeScaling | None = None,
        pooling: PoolingTask | None = None,
    ):
        self.folder = fetch_weights(folder)
        self.dtype = getattr(torch, dtype)
        config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling)
        check_not_prequantized(config, folder)
        vars(config).pop("quantization_config", None)  # the weights are dequantized as they are read
        with quiet(), weights_on_meta():
            self.model = make_model(
                config, dtype, attn_implementation=attn_implementation, trust_remote_code=trust_remote_code
            )
        self.model.eval().requires_grad_(False)
        if (folder / "generation_config.json").is_file():
            self.model.generation_config = GenerationConfig.from_pretrained(folder, local_files_only=True)
        try:
            self.stored = StoredWeights(self.model, folder)
            if reason := _find_mismatch(self.model, self.stored):
                raise ValueError(reason)
            self._keep_in_float32()
            self._load_buffers()
        except HEADER_ERRORS as error:
            raise make_load_error(folder, error) from None
        self.model._weight_conversions = self.stored.conversions  # as `from_pretrained` leaves them for saving
        self._names = _map_tensor_names(self.model)
        self._dtypes = {name: weight.dtype for name, weight in self.model.named_parameters()}
        self._quantizable = list(list_quantized_layers(self.model, get_embedding_ids(self.model)).values())
        self._compute_device = "cpu"

    def _keep_in_float32(self) -> None:
        """Upcasts the weights and buffers that the architecture keeps in float32."""
        patterns = [pattern.replace("*", ".*") for pattern in self.model._get_dtype_plan(self.dtype)]
        for name, tensor in self.model.state_dict(keep_vars=True).items():
            if any(re.search(pattern, name) for pattern in patterns):
                tensor.data = tensor.data.float()

    def _load_buffers(self) -> None:
        for name, tensor in self.model.state_dict(keep_vars=True).items():
            if not isinstance(tensor, torch.nn.Parameter):
                tensor.copy_(self.stored.read(name))

    @contextmanager
    def use_placeholders(self) -> Iterator[None]:
        """Replaces each weight with an expanded zero on the CPU within the block, so that adapters built on it inherit
        its dtype and device and get real values."""
        swapped = [(weight, _make_placeholder(weight)) for weight in self.model.parameters()]
        for weight, placeholder in swapped:
            swap_tensors(weight, placeholder)
        try:
            yield
        finally:
            for weight, placeholder in swapped:
                swap_tensors(weight, placeholder)

    def quantize_to_nf4(self, device: str) -> None:
        """Makes `materialize` quantize the linear layers on `device`. Call it after attaching the adapter, and before
        sharding the model with FSDP2."""
        self._compute_device = device
        for linear in self._quantizable:
            ShardedNf4Linear.convert(linear)

    @torch.no_grad()
    def materialize(self, module: torch.nn.Module, device: str) -> None:
        """Loads the meta weights of `module` onto `device`: in full, or this rank's rows if sharded. Parameter objects
        and weight tying are preserved. Raises ArtifactError if they cannot be read."""
        for submodule in module.modules():
            for key, name in self._names.get(submodule, {}).items():
                weight = submodule.get_parameter(key)
                if not weight.is_meta:
                    continue
                try:
                    values = _read_local(self.stored, name, weight)
                except (SafetensorError, OSError) as error:
                    raise make_load_error(self.folder, error) from None
                values = values.to(self._dtypes[name])
                dtype = weight.dtype
                if isinstance(submodule, ShardedNf4Linear) and key == "weight":
                    values = submodule.quantize(values.to(self._compute_device))
                    dtype = values.dtype
                placed = place_like(values, weight, device, dtype)
                swap_tensors(weight, torch.nn.Parameter(placed, weight.requires_grad))


@contextmanager
def weights_on_meta() -> Iterator[None]:
    """Moves each parameter to the meta device on registration, before it is initialized (the hook replaces it)."""

    def move_to_meta(module: torch.nn.Module, name: str, weight: torch.nn.Parameter) -> torch.nn.Parameter | None:
        return None if weight.is_meta else torch.nn.Parameter(weight.to("meta"), weight.requires_grad)

    handle = register_module_parameter_registration_hook(move_to_meta)  # type: ignore[arg-type]
    try:
        yield
    finally:
        handle.remove()


def _get_tied_weights(model: torch.nn.Module) -> Mapping[str, str]:
    """Maps the name of each tied weight to the name of its source."""
    return getattr(model, "all_tied_weights_keys", {})


def _map_tensor_names(model: torch.nn.Module) -> dict[torch.nn.Module, dict[str, str]]:
    """Tensor names on disk, by module and parameter name: modules survive both adapter wrapping and sharding."""
    names: dict[torch.nn.Module, dict[str, str]] = {}
    for path, module in model.named_modules():
        for key, _ in module.named_parameters(recurse=False):
            name = f"{path}.{key}" if path else key
            names.setdefault(module, {})[key] = _get_tied_weights(model).get(name, name)
    return names


def _make_placeholder(weight: torch.nn.Parameter) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.zeros((), dtype=weight.dtype).expand(weight.shape), requires_grad=False)


def _read_local(stored: StoredWeights, name: str, weight: torch.Tensor) -> torch.Tensor:
    """The full tensor, or this rank's rows of a DTensor."""
    if not isinstance(weight, DTensor):
        return stored.read(name)
    if not len(weight.to_local()):
        return torch.empty(weight.to_local().shape)
    return stored.read(name, get_local_rows(weight))


def get_local_rows(weight: DTensor) -> slice:
    """The rows of `weight` on this rank. The mesh's last dimension shards them into equal chunks, of which the last
    ones may be shorter or empty."""
    mesh = weight.device_mesh
    last = weight.device_mesh.ndim - 1
    chunk = -(-len(weight) // mesh.size(last))
    first = chunk * mesh.get_local_rank(last)
    return slice(min(first, len(weight)), min(first + chunk, len(weight)))


def place_like(rows: torch.Tensor, like: torch.Tensor, device: torch.device | str, dtype: torch.dtype) -> torch.Tensor:
    """A tensor on `device` that is sharded as `like` is, if at all, and of which this rank has `rows`."""
    if not isinstance(like, DTensor):
        return rows.to(device).to(dtype)
    # Not `DTensor.from_local`, which would move an offloaded shard to the device of the mesh.
    placed: Any = torch.empty_like(like.detach(), device=device, dtype=dtype)
    placed.to_local().copy_(rows)
    return placed


# NF4 linear layers whose weights FSDP2 can shard, for QLoRA. Their values are those of bitsandbytes' `Linear4bit`.
#
# The packed weight is a plain frozen `uint8` parameter with one row per output. It must never be labeled as floats:
# CUDA's fused copies go through float32, which turns every word that reads as NaN into the same NaN (PyTorch issue
# 159333). Each rank quantizes its own rows; the block scales, a 32nd of the packed size, are replicated, because their
# second quantization runs across rows.
#
# Shapes: O outputs, I inputs.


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
