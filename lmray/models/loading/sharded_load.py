"""Sharded loading: builds a model on the meta device, then reads only this rank's rows of each tensor onto its device.

Buffers are real from the start: they are not in the weight files, and the model's own code initializes them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils import swap_tensors
from transformers import GenerationConfig, WeightConverter

from lmray.models.loading.hub_models import fetch_weights, list_shards, read_headers
from lmray.models.loading.load import load_config, make_load_error, make_model
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.models.transformers_internals import get_model_conversion_mapping

WEIGHTS = "model.safetensors"
FLOATS = ("F32", "F16", "BF16")
"""Dtypes that are cast to the model's; any other means a quantized model."""


def find_full_load_reason(model: Any, folder: Path) -> str | None:
    """The reason the weights of `model`, on the meta device, cannot be read tensor by tensor from `folder`, or None.
    `transformers` may fuse, split, rename, skip or upcast tensors while loading."""
    try:
        headers = read_headers(folder, _list_files(folder))
        stored = {name: header for tensors in headers.values() for name, header in tensors.items()}
    except (SafetensorError, OSError, ValueError, KeyError) as error:
        return f"its weight headers cannot be read: {error}".splitlines()[0]
    if any(isinstance(conversion, WeightConverter) for conversion in get_model_conversion_mapping(model)):
        return "`transformers` converts its weights while loading"
    if model._get_dtype_plan(model.dtype):
        return "some of its weights stay in float32"
    if persistent := set(model.state_dict()) - {name for name, _ in model.named_parameters(remove_duplicate=False)}:
        return f"`{min(persistent)}` is a persistent buffer"
    tied, named = _get_tied_weights(model), dict(model.named_parameters(remove_duplicate=False))
    for name, weight in named.items():
        if name in tied:
            if name in stored:
                return f"`{name}` is in its files and tied to `{tied[name]}`"
        elif name not in stored:
            return f"`{name}` is not in its files under this name"
        elif stored[name].shape != tuple(weight.shape) or stored[name].dtype not in FLOATS:
            return f"`{name}` has another shape or dtype in its files"
    return None


def open_weights(folder: Path) -> dict[str, Any]:
    """The open file of each tensor in `folder`, by name. Uses `pread`, not `mmap`: mapped pages would count as this
    process's memory while the file is open."""
    fetch_weights(folder)
    opened = [safe_open(folder / name, framework="pt", backend="pread") for name in _list_files(folder)]
    return {name: file for file in opened for name in file.keys()}  # noqa: SIM118


def _list_files(folder: Path) -> list[str]:
    return [WEIGHTS] if (folder / WEIGHTS).is_file() else list_shards(folder)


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
    ):
        self.folder, self.dtype = fetch_weights(folder), getattr(torch, dtype)
        config = load_config(folder, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling)
        with quiet(), _weights_on_meta():
            self.model = make_model(
                config, dtype, attn_implementation=attn_implementation, trust_remote_code=trust_remote_code
            )
        self.model.eval().requires_grad_(False)
        if (folder / "generation_config.json").is_file():
            self.model.generation_config = GenerationConfig.from_pretrained(folder, local_files_only=True)
        if reason := find_full_load_reason(self.model, folder):
            raise make_load_error(folder, ValueError(reason))
        self._files, self._names = open_weights(folder), _map_tensor_names(self.model)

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
                    values = _read_local(self._files[name], name, weight)
                except (SafetensorError, OSError) as error:
                    raise make_load_error(self.folder, error) from None
                values = values.to(self.dtype).to(device, weight.dtype)
                swap_tensors(weight, torch.nn.Parameter(_wrap_like(values, weight), weight.requires_grad))


@contextmanager
def _weights_on_meta() -> Iterator[None]:
    """Moves each parameter to the meta device on registration, before it is initialized (the hook replaces it)."""

    def move_to_meta(module: torch.nn.Module, name: str, weight: torch.nn.Parameter) -> torch.nn.Parameter | None:
        return None if weight.is_meta else torch.nn.Parameter(weight.to("meta"), weight.requires_grad)

    handle = register_module_parameter_registration_hook(move_to_meta)  # type: ignore[arg-type]
    try:
        yield
    finally:
        handle.remove()


def _get_tied_weights(model: Any) -> Mapping[str, str]:
    """Maps the name of each tied weight to the name of its source."""
    return getattr(model, "all_tied_weights_keys", {})


def _map_tensor_names(model: Any) -> dict[torch.nn.Module, dict[str, str]]:
    """Tensor names on disk, by module and parameter name: modules survive both adapter wrapping and sharding."""
    names: dict[torch.nn.Module, dict[str, str]] = {}
    for path, module in model.named_modules():
        for key, _ in module.named_parameters(recurse=False):
            name = f"{path}.{key}" if path else key
            names.setdefault(module, {})[key] = _get_tied_weights(model).get(name, name)
    return names


def _make_placeholder(weight: torch.nn.Parameter) -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.zeros((), dtype=weight.dtype).expand(weight.shape), requires_grad=False)


def _read_local(file: Any, name: str, weight: torch.Tensor) -> torch.Tensor:
    """The full tensor, or this rank's rows of a DTensor: equal chunks, of which the last ones may be shorter."""
    if not isinstance(weight, DTensor):
        return file.get_tensor(name)
    mesh, length = weight.device_mesh, len(weight.to_local())
    if not length:
        return torch.empty(weight.to_local().shape)
    first = mesh.get_local_rank() * -(-len(weight) // mesh.size())
    return file.get_slice(name)[first : first + length]


def _wrap_like(values: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    if not isinstance(like, DTensor):
        return values
    return DTensor.from_local(
        values, like.device_mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )
