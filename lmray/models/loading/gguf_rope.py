"""The RoPE scaling of a GGUF file, which `transformers` does not read: keys for `linear` and `yarn`, and for `llama3` a
tensor with the divisor of each frequency.

Shapes: P frequencies of a head.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from gguf import GGUFReader


def read_rope_scaling(path: Path, rope_theta: float) -> dict[str, Any]:
    """What the file adds to `rope_parameters`. Raises ValueError for a scaling that has no name in `transformers`."""
    reader = GGUFReader(path)
    prefix = f"{reader.fields['general.architecture'].contents()}.rope.scaling."
    keys = {name.removeprefix(prefix): one.contents() for name, one in reader.fields.items() if name.startswith(prefix)}
    tensors = {one.name: one.data for one in reader.tensors if one.name.startswith("rope_")}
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
        scaling |= {theirs: keys[ours] for ours, theirs in names.items() if ours in keys}
    return scaling


def _fit_llama3(divisors_P: np.ndarray, rope_theta: float) -> dict[str, Any]:
    factor = float(np.float32(divisors_P.max()).round(4))
    if np.allclose(divisors_P, 1.0):
        return {}
    wavelengths_P = 2 * np.pi * rope_theta ** (np.arange(len(divisors_P)) / len(divisors_P))
    # Between the two bands, the share of the unscaled frequency is linear in 1 / wavelength.
    shares_P = (1 / divisors_P - 1 / factor) / (1 - 1 / factor)
    for length, high in _guess_bands(shares_P, wavelengths_P):
        if np.allclose(np.clip((length / wavelengths_P - 1) / (high - 1), 0, 1), shares_P, atol=1e-3):
            bands = {"low_freq_factor": 1.0, "high_freq_factor": high, "original_max_position_embeddings": length}
            return {"rope_type": "llama3", "factor": factor, **bands}
    raise ValueError("its RoPE frequencies (rope_freqs.weight) are scaled otherwise than by `llama3`")


def _guess_bands(shares_P: np.ndarray, wavelengths_P: np.ndarray) -> Iterator[tuple[int, float]]:
    """Original context lengths with `high_freq_factor`: the published ones, then a fit."""
    yield from ((length, 4.0) for length in (8192, *(2**power for power in range(3, 21))))
    between = (shares_P > 1e-3) & (shares_P < 1 - 1e-3)
    if between.sum() >= 2:
        slope, offset = np.polyfit(1 / wavelengths_P[between], shares_P[between], 1)
        yield round(-slope / offset), round(float(1 - 1 / offset), 4)
