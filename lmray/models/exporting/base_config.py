"""Rewrites an export's `config.json` as its base model's own file, with only the values that jobs have changed.

transformers 5 saves a config under new keys, such as `rope_parameters`. Other readers ignore those keys and silently
take their defaults. A rewritten config is used only if transformers reads it as it read the saved config.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.errors import ArtifactError
from lmray.models.loading.load import load_any_config
from lmray.models.saved import CONFIG
from lmray.store.storage.files import read_json, write_json

Json = dict[str, Any]
ROPE = "rope_parameters"
DTYPE_KEYS = ("dtype", "torch_dtype")
UNCOMPARED_KEYS = ("transformers_version", "_name_or_path", *DTYPE_KEYS)
MAX_PASSES = 3
"""A change may alter a value that the file leaves to be derived, such as `head_dim`. The next pass states it."""
LEGACY_ROPE_KEYS = {"rope_theta": "rope_theta", "partial_rotary_factor": "partial_rotary_factor"}
"""The RoPE parameters that transformers 4 reads outside of `rope_scaling`, and its keys for them."""
NEOX_ROPE_KEYS = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
LAYERED_ROPE_KEYS = {
    "gemma3_text": ("rope_theta", "rope_local_base_freq"),
    "gemma3n_text": ("rope_theta", "rope_local_base_freq"),
    "modernbert": ("global_rope_theta", "local_rope_theta"),
}
"""By model type, the keys of transformers 4 for the RoPE base of full and of sliding attention."""


def restore_config(folder: Path, base: Path | None, *, trust_remote_code: bool = False) -> None:
    """Rewrites the config in `folder`, starting from the config in `base`.

    Without `base`, the saved config gets the keys of transformers 4 beside its own.

    Raises:
        ArtifactError: A config is unreadable, or the result would be another model. `folder` is then unchanged.
    """
    saved = read_object(folder / CONFIG)
    config = read_object((base or folder) / CONFIG)
    if base is None:
        _add_legacy_keys(config)
    if config == saved:
        return

    wanted = _describe(folder, trust_remote_code=trust_remote_code)
    _set_uncompared_keys(config, saved)
    with tempfile.TemporaryDirectory() as scratch:
        staged = Path(scratch)
        copy_code(folder, staged)
        for index in range(MAX_PASSES):
            write_json(staged / CONFIG, config)
            found = _describe(staged, trust_remote_code=trust_remote_code)

            # Only the base model's keys can be obsolete. A key that was added for transformers 4 has to stay.
            removes = base is not None and index == 0
            if not _apply_changes(config, found, wanted, removes=removes):
                write_json(folder / CONFIG, config)
                return
    raise ArtifactError(CONFIG, "would describe another model")


def read_object(path: Path) -> Json:
    """Returns the JSON object in `path`, or an empty one if there is no file. Raises ArtifactError if it is corrupt."""
    hint = "copy or download it again"
    value = read_json(path, hint=hint) if path.is_file() else {}
    if not isinstance(value, dict):
        raise ArtifactError(str(path), "is no JSON object", hint=hint)
    return value


def copy_code(folder: Path, target: Path) -> None:
    """Copies a model's own Python files, without which its config and its tokenizer may not load."""
    for path in folder.glob("*.py"):
        shutil.copyfile(path, target / path.name)


def _describe(folder: Path, *, trust_remote_code: bool) -> Json:
    """Returns all values of the config as transformers reads them, whichever keys the file uses."""
    config = load_any_config(folder, trust_remote_code=trust_remote_code)
    return json.loads(config.to_json_string(use_diff=False))


def _is_section(value: object) -> bool:
    """Whether `value` is a nested config, such as `text_config`."""
    return isinstance(value, dict) and "model_type" in value


def _set_uncompared_keys(config: Json, saved: Mapping[str, Any], outer_dtype: str | None = None) -> None:
    """Gives `config` the dtype of `saved` under the keys that it uses, and removes the path that it was loaded from."""
    config.pop("_name_or_path", None)
    dtype = saved.get("dtype") or saved.get("torch_dtype") or outer_dtype
    keys = [key for key in DTYPE_KEYS if key in config]
    if not keys and dtype != outer_dtype:
        keys = ["torch_dtype"]  # every release reads this key
    for key in keys:
        config[key] = dtype

    for key, section in config.items():
        if isinstance(section, dict) and _is_section(saved.get(key)):
            _set_uncompared_keys(section, saved[key], dtype)


def _apply_changes(config: Json, found: Json, wanted: Json, *, removes: bool) -> bool:
    """Edits `config`, which transformers reads as `found`, towards `wanted`. Returns whether the two differed."""
    differs = False
    if removes:
        for key in (found.keys() & config.keys()) - wanted.keys() - set(UNCOMPARED_KEYS):
            del config[key]
            differs = True

    for key, value in wanted.items():
        if key in UNCOMPARED_KEYS or (key in found and found[key] == value):
            continue
        if _is_section(value) and _is_section(found.get(key)):
            differs |= _apply_section_changes(config, key, found, wanted, removes=removes)
            continue

        differs = True
        if key == ROPE and value:
            _set_rope(config, value, wanted["model_type"])
        else:
            config[key] = value
    return differs


def _apply_section_changes(config: Json, key: str, found: Json, wanted: Json, *, removes: bool) -> bool:
    """`_apply_changes` for the nested config `key`."""
    # Qwen2-VL has its decoder's values at the top of the file, instead of a `text_config` or besides it.
    is_flat = key == "text_config" and "num_hidden_layers" in config and "num_hidden_layers" not in found
    if is_flat:
        differs = _apply_changes(config, found[key], wanted[key], removes=False)
        if not config.get(key):
            return differs

    section = config.get(key) or {}
    differs = _apply_changes(section, found[key], wanted[key], removes=removes)
    if differs:
        config[key] = section
    return differs


def _set_rope(config: Json, parameters: Json, model_type: str) -> None:
    """States the RoPE `parameters` in each layout that `config` uses."""
    if ROPE not in config or "rope_theta" in config or "rope_scaling" in config:
        config |= _to_legacy_rope(parameters, model_type)
    if ROPE in config:
        config[ROPE] = parameters


def _to_legacy_rope(parameters: Json, model_type: str) -> Json:
    """Returns the keys under which transformers 4 reads the RoPE `parameters`; none if they are unknown."""
    if "rope_type" in parameters:
        keys = NEOX_ROPE_KEYS if model_type == "gpt_neox" else LEGACY_ROPE_KEYS
        legacy = {key: parameters[name] for name, key in keys.items() if name in parameters}
    elif model_type in LAYERED_ROPE_KEYS:
        full_key, sliding_key = LAYERED_ROPE_KEYS[model_type]
        legacy = {sliding_key: parameters["sliding_attention"]["rope_theta"]}
        parameters = parameters["full_attention"]
        legacy[full_key] = parameters["rope_theta"]
    else:
        return {}

    scaling = {name: value for name, value in parameters.items() if name not in LEGACY_ROPE_KEYS}
    legacy["rope_scaling"] = None if scaling == {"rope_type": "default"} else scaling
    return legacy


def _add_legacy_keys(config: Json) -> None:
    for section in filter(_is_section, config.values()):
        _add_legacy_keys(section)
    if "dtype" in config:
        config["torch_dtype"] = config["dtype"]
    if config.get(ROPE):
        config |= _to_legacy_rope(config[ROPE], config.get("model_type", ""))
