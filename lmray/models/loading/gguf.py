"""Converts a GGUF file to a safetensors model folder.

`transformers` does not read a GGUF file's RoPE scaling, so it is recovered here: from metadata keys for `linear` and
`yarn`, and from a tensor of frequency divisors for `llama3`. Shapes: P frequencies of a head.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from gguf import GGUFReader
from transformers import AutoModelForCausalLM, AutoTokenizer

from lmray.models.chat import DECISION_FILE
from lmray.models.quiet import quiet
from lmray.storage.files import replace_folder


def convert_gguf(gguf: Path, folder: Path) -> None:
    """Writes the file `gguf` as a model folder, atomically: weights in bfloat16, tokenizer and chat template.

    `transformers` refuses to save a model loaded from GGUF, whose config marks it as quantized, so the weights move
    into a new model without `quantization_config`.
    """
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".gguf-") as scratch, quiet():
        loaded = AutoModelForCausalLM.from_pretrained(
            gguf.parent, gguf_file=gguf.name, dtype=torch.bfloat16, use_kernels=False
        )
        if all((gguf.parent / name).is_file() for name in ("tokenizer.json", "tokenizer_config.json")):
            # As in an artifact. Given `gguf_file`, transformers takes this vocabulary too, but then has neither the
            # special tokens nor the chat template.
            tokenizer = AutoTokenizer.from_pretrained(gguf.parent)
        else:
            tokenizer = AutoTokenizer.from_pretrained(gguf.parent, gguf_file=gguf.name)
        config_fields = loaded.config.to_dict()
        config_fields.pop("quantization_config", None)
        config_fields.pop("_name_or_path", None)
        if (rope := config_fields.get("rope_parameters") or {}).get("rope_type") == "default":
            config_fields["rope_parameters"] = rope | _read_rope_scaling(gguf, rope["rope_theta"])
        config = type(loaded.config).from_dict(config_fields)
        with torch.device("meta"):
            model = type(loaded)(config)
        model.load_state_dict(loaded.state_dict(), assign=True)
        model.tie_weights()
        target = Path(scratch) / "model"
        model.save_pretrained(target)
        tokenizer.save_pretrained(target)
        if (gguf.parent / DECISION_FILE).is_file():
            shutil.copyfile(gguf.parent / DECISION_FILE, target / DECISION_FILE)
        replace_folder(target, folder)
        shutil.rmtree(target)


def _read_rope_scaling(path: Path, rope_theta: float) -> dict[str, Any]:
    """The file's additions to `rope_parameters`. Raises ValueError for a scaling that `transformers` does not have."""
    reader = GGUFReader(path)
    prefix = f"{reader.fields['general.architecture'].contents()}.rope.scaling."
    keys = {key.removeprefix(prefix): item.contents() for key, item in reader.fields.items() if key.startswith(prefix)}
    tensors = {entry.name: entry.data for entry in reader.tensors if entry.name.startswith("rope_")}
    kind = keys.get("type", "linear" if "factor" in keys else "none")
    if "rope_freqs.weight" in tensors and kind == "none":
        return _fit_llama3(np.asarray(tensors["rope_freqs.weight"], dtype=np.float64), rope_theta)
    if tensors or kind not in ("none", "linear", "yarn"):
        raise ValueError(f"its RoPE scaling ({', '.join(tensors) or kind}) is not supported")
    if kind == "none" or keys.get("factor", 1.0) in (0.0, 1.0):
        return {}
    scaling = {"rope_type": kind, "factor": float(keys["factor"])}
    if kind == "yarn":
        names = {"original_context_length": "original_max_position_embeddings"}
        names |= {"yarn_beta_fast": "beta_fast", "yarn_beta_slow": "beta_slow"}
        scaling |= {config_key: keys[gguf_key] for gguf_key, config_key in names.items() if gguf_key in keys}
    return scaling


def _fit_llama3(divisors_P: np.ndarray, rope_theta: float) -> dict[str, Any]:
    factor = float(np.float32(divisors_P.max()).round(4))
    if np.allclose(divisors_P, 1.0):
        return {}
    wavelengths_P = 2 * np.pi * rope_theta ** (np.arange(len(divisors_P)) / len(divisors_P))
    # Between the two bands, the weight of the unscaled frequency is linear in 1 / wavelength.
    weights_P = (1 / divisors_P - 1 / factor) / (1 - 1 / factor)
    for length, high in _guess_bands(weights_P, wavelengths_P):
        if np.allclose(np.clip((length / wavelengths_P - 1) / (high - 1), 0, 1), weights_P, atol=1e-3):
            bands = {"low_freq_factor": 1.0, "high_freq_factor": high, "original_max_position_embeddings": length}
            return {"rope_type": "llama3", "factor": factor, **bands}
    raise ValueError("its RoPE frequencies (rope_freqs.weight) do not follow `llama3` scaling")


def _guess_bands(weights_P: np.ndarray, wavelengths_P: np.ndarray) -> Iterator[tuple[int, float]]:
    """Candidate pairs of original context length and `high_freq_factor`: the published ones, then a fit."""
    yield from ((length, 4.0) for length in (8192, *(2**power for power in range(3, 21))))
    between = (weights_P > 1e-3) & (weights_P < 1 - 1e-3)
    if between.sum() >= 2:
        slope, offset = np.polyfit(1 / wavelengths_P[between], weights_P[between], 1)
        yield round(-slope / offset), round(float(1 - 1 / offset), 4)
