"""Weights that were saved from inside a wrapper: `torch.compile`, DDP and FSDP add to their names, and ZeRO-3 leaves
them empty. Some trainers leave out the prefix that PEFT's own wrapper adds."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from safetensors import safe_open
from safetensors.torch import load_file

from lmray.common.folders import make_folder
from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.importing.folder import FolderContent
from lmray.models.loading.source import check_readable
from lmray.models.lora_format import CONFIG, PREFIX, WEIGHTS
from lmray.models.tensors import save_tensors
from lmray.store.storage.files import build_once, sha256_file, sha256_json

VERSION = "unwrapped-2"
"""Cache subfolder; bump the number when the content of entries changes."""
_WRAPPER = re.compile(r"\b(_orig_mod|_fsdp_wrapped_module|_checkpoint_wrapped_module)\.")


def unwrap_adapter(folder: Path, content: FolderContent) -> Path:
    """A folder with the adapter under the names of the unwrapped model; usually `folder` itself. Raises ArtifactError
    if its weights are unreadable or empty."""
    names = {name: _unwrap_name(name) for name in _list_gathered_tensors(folder / WEIGHTS)}
    names = _add_peft_prefix(names)
    if all(old == new for old, new in names.items()):
        return folder
    if len(set(names.values())) < len(names):
        found = "has tensors whose names differ only by a wrapper's prefix, such as `_orig_mod.`"
        raise ArtifactError(str(folder / WEIGHTS), found, hint="save the adapter again, from the unwrapped model")

    def write(target: Path) -> None:
        for name in set(content.files) - {WEIGHTS}:
            make_folder((target / name).parent)
            shutil.copyfile(folder / name, target / name)
        save_tensors({names[name]: tensor for name, tensor in load_file(folder / WEIGHTS).items()}, target / WEIGHTS)
        config = (folder / CONFIG).read_text(encoding="utf-8")  # it may list its target modules by their full names
        (target / CONFIG).write_text(_WRAPPER.sub("", config), encoding="utf-8")

    key = sha256_json({name: sha256_file(folder / name) for name in content.files})
    return build_once(cache_root() / "adapters" / VERSION / key, write)


def check_model_is_unwrapped(folder: Path) -> None:
    """Raises ArtifactError if the weights of a full model are empty or have a wrapper's names. `transformers` would
    ignore such names, and run with random weights."""
    for path in sorted(folder.glob("model*.safetensors")):
        for name in _list_gathered_tensors(path):
            if name != _unwrap_name(name):
                found = f"has `{name}`, with a prefix of `torch.compile`, DDP or FSDP"
                hint = "rename the tensors, or call `save_pretrained` on the unwrapped model"
                raise ArtifactError(str(path), found, allowed=f"`{_unwrap_name(name)}`", hint=hint)


def _add_peft_prefix(names: dict[str, str]) -> dict[str, str]:
    """`names` with PEFT's prefix before the new names, if none has it. PEFT would load such an adapter without applying
    it. The tensors of prompt learning belong to no module of the model, and never have the prefix."""
    if any(new.startswith(("base_model.", "prompt_")) for new in names.values()):
        return names
    return {old: PREFIX + new for old, new in names.items()}


def _unwrap_name(name: str) -> str:
    return _WRAPPER.sub("", name).removeprefix("module.")


def _list_gathered_tensors(path: Path) -> list[str]:
    """The names in a safetensors file. Raises ArtifactError if it has ZeRO-3's placeholders instead of values."""
    check_readable(path)
    with safe_open(path, framework="pt") as file:
        names = list(file.keys())
        # A matrix without rows is no placeholder: AdaLoRA saves one for a layer that has lost all its ranks.
        empty = [name for name in names if file.get_slice(name).get_shape() == [0] and name.endswith(".weight")]
    if empty:
        found = f"{len(empty)} of {len(names)} tensors are empty, first `{empty[0]}`, as DeepSpeed ZeRO-3 leaves them"
        hint = "save it with `stage3_gather_16bit_weights_on_model_save: true`, or run its checkpoint's zero_to_fp32.py"
        raise ArtifactError(str(path), found, hint=hint)
    return names
