"""Compares a quantized model with its source by their next-token distributions, and refuses one that is far off.

Each model runs once, in float32, and holds one of its matrices in that dtype at a time. Both are read from their files
as saved. A GGUF file is dequantized into the `transformers` model, which leaves out llama.cpp's rounding of activations
and of the KV cache.

Shapes: B sequences, T tokens of the longest, N compared positions, V the vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from lmray.errors import ArtifactError
from lmray.models.loading.gguf import make_weight_readers
from lmray.models.loading.lazy_model import LazyModel, Reader, load_lazy_compressed, load_lazy_model
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.quantization import get_embedding_ids, list_quantized_layers
from lmray.models.quiet import quiet
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress

if TYPE_CHECKING:
    from lmray.models.types import HFModel

Sequences = Sequence[Sequence[int]]
GENERAL_TEXTS = (
    "Why is the sky blue? Air scatters short wavelengths more than long ones, so blue light reaches us from all sides.",
    "def merge(first, second):\n    result = []\n    while first and second:\n        result.append(first.pop(0))",
    "A train covers 180 km in 2.5 hours. Its average speed is the distance over the time: 180 / 2.5 = 72 km/h.",
    "The keeper climbed the stairs of the lighthouse at dusk, as he had for thirty years, and found the lamp lit.",
    '{"title": "Frankenstein", "author": "Mary Shelley", "year": 1818, "summary": "A student creates a living being."}',
    "We will meet at the station tomorrow morning. In French: Nous nous retrouverons à la gare demain matin.",
    "The French Revolution had several causes: the debts of the state, unequal taxes, and the high price of bread.",
    "Dear Anna, could we move our meeting from Tuesday to Thursday afternoon? I have to visit a customer. Regards, Tom",
)
"""What a model without rows of its own is compared on."""
MAX_SEQUENCES = 32
MAX_LENGTH = 1024
MAX_BATCH_TOKENS = 2048
"""Padding included."""
MAX_POSITIONS = 512
"""Positions whose logits are kept: the last ones of each sequence, where its completion is."""


@dataclass(frozen=True)
class Tolerance:
    """How much a scheme may cost. The figures behind these are in docs/quantization.md."""

    max_relative_kl: float
    noise: float
    """A model may also lose as much as it does when each weight is off by this fraction, which is one to three times
    the scheme's rounding error. Random and barely trained models amplify any error far more than published ones."""


TOLERANCES = {
    **dict.fromkeys(("f32", "f16", "bf16", "q8_0"), Tolerance(max_relative_kl=0.01, noise=0.02)),
    "w8a8": Tolerance(max_relative_kl=0.03, noise=0.03),
    "fp8": Tolerance(max_relative_kl=0.03, noise=0.08),
    **dict.fromkeys(("w4a16", "q4_k_m"), Tolerance(max_relative_kl=0.15, noise=0.13)),
}


@dataclass(frozen=True)
class Fidelity:
    kl: float
    """Mean KL(original || quantized) per token, in nats."""
    top1_agreement: float
    """Fraction of the positions at which both have the same most likely token."""
    num_tokens: int
    dtype: str
    """The dtype in which both models were run."""
    relative_kl: float
    """`kl` as a fraction of that of a uniform guess. Unlike `kl`, it does not depend on how confident the model is."""

    def __str__(self) -> str:
        divergence = f"KL {self.kl:.2g} (relative KL {self.relative_kl:.2g})"
        return f"{divergence}, top-1 agreement {self.top1_agreement:.1%}, on {self.num_tokens} tokens"


class Comparison:
    """The logits of the model in `source` on some of `sequences`, or on general texts if there are none, against which
    changed models are measured. Matrices are multiplied on `device`."""

    def __init__(
        self,
        source: Path,
        sequences: Sequences = (),
        *,
        device: str = "cpu",
        progress: ProgressCallback = ignore_progress,
    ):
        self._source = source
        self._sequences = _select_batch(sequences or _encode_general_texts(source))
        self._device = device
        self._progress = progress
        self._original_NV = self._compute_logits(self._load_source(), "running the original")

    def measure(self, quantized: Path) -> Fidelity:
        """The fidelity of `quantized`: a GGUF file, or a folder in the compressed-tensors format."""
        if quantized.is_dir():
            lazy = load_lazy_compressed(quantized)
        else:
            lazy = self._load_source()
            load_dequantized(lazy.model, quantized, lazy=lazy)
        return self._compare(self._compute_logits(lazy, "comparing with the original"))

    def measure_noise(self, noise: float) -> Fidelity:
        """The fidelity of the source when the weights of its linear layers have a relative error of `noise`."""
        lazy = self._load_source()
        layers = list_quantized_layers(lazy.model, get_embedding_ids(lazy.model))
        for seed, layer in enumerate(layers.values()):
            lazy.set_reader(layer.weight, partial(_read_with_noise, lazy.get_reader(layer.weight), noise, seed))
        return self._compare(self._compute_logits(lazy, "measuring the original's sensitivity"))

    def _load_source(self) -> LazyModel:
        with quiet():
            return load_lazy_model(self._source, "float32")

    def _compute_logits(self, lazy: LazyModel, activity: str) -> torch.Tensor:
        """One batch, so that each weight is read once. Padding is on the right, where a causal model needs no mask."""
        sequences = self._sequences
        ids_BT = torch.zeros(len(sequences), max(map(len, sequences)), dtype=torch.long)
        is_compared_BT = torch.zeros_like(ids_BT, dtype=torch.bool)
        for row, ids in enumerate(sequences):
            first_compared = max(len(ids) - MAX_POSITIONS // len(sequences), 0)
            ids_BT[row, : len(ids)] = torch.tensor(ids)
            is_compared_BT[row, first_compared : len(ids)] = True

        head = lazy.model.get_output_embeddings()
        with (
            head.register_forward_pre_hook(lambda _, inputs: inputs[0][is_compared_BT][None]),
            lazy.activate(self._device),
            lazy.report_reads(activity, self._progress),
        ):
            return lazy.model(input_ids=ids_BT, use_cache=False).logits[0]

    def _compare(self, other_NV: torch.Tensor) -> Fidelity:
        kl, top1_agreement = compare_logits(self._original_NV, other_NV)
        uniform_kl, _ = compare_logits(self._original_NV, torch.zeros_like(other_NV))
        relative_kl = kl / max(uniform_kl, torch.finfo(torch.float32).eps)
        return Fidelity(kl, top1_agreement, len(other_NV), "float32", relative_kl)


def check_fidelity(
    source: Path,
    quantized: Path,
    scheme: str,
    sequences: Sequences,
    *,
    where: str,
    hint: str,
    device: str = "cpu",
    progress: ProgressCallback = ignore_progress,
) -> Fidelity:
    """The fidelity of `quantized` to `source`; see `Comparison`. Raises ArtifactError at `where`, with `hint`, if it is
    far outside what `scheme` usually costs."""
    comparison = Comparison(source, sequences, device=device, progress=progress)
    fidelity = comparison.measure(quantized)
    tolerance = TOLERANCES[scheme]
    limit = tolerance.max_relative_kl
    if limit < fidelity.relative_kl < math.inf:  # only then is a third pass over the weights needed
        limit = max(limit, comparison.measure_noise(tolerance.noise).relative_kl)
    if not fidelity.relative_kl <= limit:  # NaN fails too
        found = f"`{scheme}` changes this model far more than it usually does: {fidelity}"
        raise ArtifactError(where, found, allowed=f"a relative KL of up to {limit:.2g}", hint=hint)
    return fidelity


def compare_logits(original_NV: torch.Tensor, other_NV: torch.Tensor) -> tuple[float, float]:
    """Mean KL(original || other), and top-1 agreement."""
    first_NV = original_NV.float().log_softmax(-1)
    second_NV = other_NV.float().log_softmax(-1)
    kl = torch.nn.functional.kl_div(second_NV, first_NV, reduction="batchmean", log_target=True)
    return float(kl.clamp(min=0.0)), float((first_NV.argmax(-1) == second_NV.argmax(-1)).double().mean())


def _encode_general_texts(source: Path) -> Sequences:
    tokenizer = load_tokenizer(source, chat=False)
    return [tokenizer(text)["input_ids"] for text in GENERAL_TEXTS]


def _select_batch(sequences: Sequences) -> Sequences:
    """The beginnings of as many of `sequences` as fit one padded batch."""
    batch: list[Sequence[int]] = []
    for ids in sequences[:MAX_SEQUENCES]:
        extended = [*batch, ids[:MAX_LENGTH]]
        if len(extended) * max(map(len, extended)) <= MAX_BATCH_TOKENS:
            batch = extended
    return batch


def _read_with_noise(read: Reader, noise: float, seed: int) -> torch.Tensor:
    weight = read().float()
    return weight * torch.normal(1.0, noise, weight.shape, generator=torch.Generator().manual_seed(seed))


@torch.no_grad()
def load_dequantized(model: HFModel, file: Path, *, lazy: LazyModel | None = None) -> None:
    """Replaces the weights of `model` by those of its GGUF `file`; with `lazy`, they are read when they are used."""
    for name, read in make_weight_readers(model, file).items():
        parameter = model.get_parameter(name)
        if lazy is None:
            parameter.data = read().to(parameter.dtype)
        else:
            lazy.set_reader(parameter, read)
