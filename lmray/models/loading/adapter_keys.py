"""Renames the weights of an adapter that was trained on another layout of a multimodal model.

A multimodal checkpoint that is loaded as a text-only model has `model.layers.0` where the whole one has
`model.language_model.layers.0`, and `transformers` 4 had `language_model.model.layers.0`. PEFT and vLLM would load such
an adapter without applying it. Its renamed copy is cached.

Imports of torch are local: a replica whose engine is another process matches adapters without it.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors import SafetensorError, safe_open

from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.lora_format import CONFIG, PREFIX, WEIGHTS, find_pattern_key
from lmray.scheduling.resources.torch_process import open_torch_process
from lmray.store.storage.files import build_once, folder_digests, sha256_json, write_json

if TYPE_CHECKING:
    import torch


VERSION = "renamed-1"
"""Cache subfolder; bump the number when the content of entries changes."""
_WRAPPED = ("weight", "bias", "base_layer", "modules_to_save", "original_module", "token_adapter")
"""What follows a module's name in the keys of weights that are saved with an adapter, but are not its own."""


def match_adapter_to_base(adapter: Path, base: Path) -> Path:
    """`match_adapter_keys` for the model in the folder `base`. A text model is not built."""
    from lmray.models.kinds import get_model_kind
    from lmray.models.loading.load import load_config, load_empty_model

    try:
        is_multimodal = get_model_kind(load_config(base)).takes_images
    except ArtifactError:  # remote code, which has its own layout; anything else is reported when the model loads
        return adapter
    return match_adapter_keys(adapter, load_empty_model(base)) if is_multimodal else adapter


def match_adapter_keys(adapter: Path, model: torch.nn.Module) -> Path:
    """A folder with the adapter in `adapter` under the module names of `model`; usually that folder itself. Raises
    ArtifactError if a multimodal `model` lacks an adapted layer. Unreadable files are left to the loader."""
    return match_adapter_to_layout(adapter, find_multimodal_layout(model))


def find_multimodal_layout(model: Any) -> MultimodalLayout | None:
    """None for a text model."""
    from lmray.models.kinds import get_model_kind

    return MultimodalLayout(model) if get_model_kind(model.config).takes_images else None


def match_adapter_to_layout(adapter: Path, layout: MultimodalLayout | None) -> Path:
    """`match_adapter_keys` for a model of that layout."""
    if layout is None:
        return adapter
    keys, config = _read_keys_and_config(adapter)
    names = {key.removeprefix(PREFIX): layout.rename(key.removeprefix(PREFIX)) for key in keys}
    for old, new in names.items():
        module, is_lora, _ = new.replace(".base_layer", "").partition(".lora_")
        if is_lora and module not in layout.modules and ".experts." not in module:  # PEFT stacks single experts
            found = f"the model has no layer for `{old}`"
            hint = "was it trained on another model?"
            raise ArtifactError(str(adapter / WEIGHTS), found, hint=hint)
    if all(old == new for old, new in names.items()):
        return adapter

    def write(folder: Path) -> None:
        shutil.copytree(adapter, folder, dirs_exist_ok=True, copy_function=shutil.copyfile, ignore=_ignore_rewritten)
        with open_torch_process() as call:
            call(_rename_weights, adapter, folder, {PREFIX + old: PREFIX + new for old, new in names.items()})
        write_json(folder / CONFIG, _rename_config(config, names, layout))

    return build_once(cache_root() / "adapters" / VERSION / sha256_json([folder_digests(adapter), names]), write)


def _rename_weights(adapter: Path, target: Path, new_keys: dict[str, str]) -> None:
    from safetensors.torch import load_file

    from lmray.models.tensors import save_tensors

    tensors = load_file(adapter / WEIGHTS)
    save_tensors({new_keys.get(key, key): tensor for key, tensor in tensors.items()}, target / WEIGHTS)


def _ignore_rewritten(_folder: str, _names: list[str]) -> tuple[str, ...]:
    return CONFIG, WEIGHTS


def _read_keys_and_config(adapter: Path) -> tuple[set[str], dict[str, Any]]:
    with suppress(SafetensorError, OSError, ValueError), safe_open(adapter / WEIGHTS, framework="np") as file:
        if isinstance(config := json.loads((adapter / CONFIG).read_text(encoding="utf-8")), dict):
            return {key for key in file.keys() if key.startswith(PREFIX)}, config  # noqa: SIM118
    return set(), {}


class MultimodalLayout:
    """The module names of a multimodal model, as they are without the adapters that it may have."""

    def __init__(self, model: torch.nn.Module):
        import torch

        from lmray.models.kinds import find_parts, unwrap_peft

        base = unwrap_peft(model)
        named = ((name.replace(".base_layer", ""), module) for name, module in base.named_modules())
        weights = {name: getattr(module, "weight", None) for name, module in named if ".lora_" not in name}
        self.modules = {name: isinstance(weight, torch.Tensor) for name, weight in weights.items()}
        """Whether each module is a layer with a weight of its own."""
        decoder = find_parts(base).decoder
        decoder = f"{decoder}.model" if f"{decoder}.model" in self.modules else decoder
        head = next(name for name, module in base.named_modules() if module is base.get_output_embeddings())
        self._renamings = (
            (r"^(language_model\.)?model\.", f"{decoder}."),
            (r"^(language_model\.)?lm_head\b", head),
            (r"^(model\.)?vision_tower\.vision_model\.", "model.vision_tower."),
            (r"^(?=.)", "model."),
        )

    def split(self, name: str) -> tuple[str, list[str]]:
        """The innermost module that `name` lies in, and the rest of `name`."""
        parts = name.split(".")
        depth = next((end for end in range(len(parts), 0, -1) if ".".join(parts[:end]) in self.modules), 0)
        return ".".join(parts[:depth]), parts[depth:]

    def rename(self, name: str) -> str:
        """The spelling of `name` of which most is found in the model; `name` itself if none is better."""
        candidates = [name, *(re.sub(old, new, name, count=1) for old, new in self._renamings)]
        return min(candidates, key=lambda candidate: len(self.split(candidate)[1]))


def _rename_config(config: dict[str, Any], names: dict[str, str], layout: MultimodalLayout) -> dict[str, Any]:
    """`config` with exactly the modules that have weights as its targets: its own would also match in the tower."""
    parameters = [*map(layout.rename, config.get("target_parameters") or ())]
    targets: dict[str, str] = {}
    for old, new in names.items():
        module, rest = layout.split(new)
        is_layer = layout.modules.get(module, False)
        if is_layer and rest and rest[0] not in _WRAPPED and not _ends_with(f"{module}.weight", parameters):
            targets[module] = old.removesuffix(f".{'.'.join(rest)}")
    renamed: dict[str, Any] = config | {"target_modules": sorted(targets)}
    renamed |= {key: None for key in ("exclude_modules", "layers_to_transform", "layers_pattern") if key in config}
    if parameters:
        renamed["target_parameters"] = parameters
    if saved := config.get("modules_to_save"):
        owners = [name for name in layout.modules if _ends_with(name, [*map(layout.rename, saved)])]
        renamed["modules_to_save"] = [
            name for name in owners if any(f"{key}.".startswith(f"{name}.") for key in names.values())
        ]
    if feedforward := config.get("feedforward_modules"):
        renamed["feedforward_modules"] = sorted(new for new, old in targets.items() if _ends_with(old, feedforward))
    if isinstance(indices := config.get("trainable_token_indices"), dict):
        renamed["trainable_token_indices"] = {layout.rename(name): ids for name, ids in indices.items()}
    for key in ("rank_pattern", "alpha_pattern"):
        if (pattern := config.get(key)) and config.get("peft_type") == "ADALORA":  # keyed by weight
            renamed[key] = {layout.rename(name): value for name, value in pattern.items()}
        elif pattern:
            matched = {re.escape(new): find_pattern_key(pattern, old) for new, old in targets.items()}
            own = {new: pattern[old] for new, old in matched.items() if old in pattern}
            renamed[key] = own | {old: value for old, value in pattern.items() if old not in matched.values()}
    return renamed


def _ends_with(name: str, targets: str | Iterable[str]) -> bool:
    """Whether `name` matches as in PEFT: a regular expression, or one of several suffixes."""
    if isinstance(targets, str):
        return re.fullmatch(targets, name) is not None
    return any(f".{name}".endswith(f".{target}") for target in targets)
