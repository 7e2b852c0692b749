"""A probe: a few short rows with a trained model's outputs on them, with which its saved files are compared.

The outputs are the log-probability of each next token, or each row's score or embedding. Beside them, a probe has
the outputs without the adapter, and samples of the trained weights.
Shapes: B rows, T tokens of the longest, N outputs, V the vocabulary.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import torch

from lmray.errors import ArtifactError
from lmray.models.kernels.lm_loss import IGNORE_INDEX, supervised_logits
from lmray.models.loading.classifier import get_classifier_pad_id, score_sequences
from lmray.models.ops.cross_entropy import cross_entropy_per_token
from lmray.models.pooling.pooler import Pooler
from lmray.models.vision.image import Image, read_image
from lmray.models.weight_samples import WeightSample
from lmray.store.storage.files import read_json, write_atomic
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.probes import upgrade_probe

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel

ProbeTask = Literal["generate", "reward", "embed", "rerank"]
CHUNK_TOKENS = 8
"""Tokens whose logits are converted to float32 at a time. All at once could take more memory than a training step."""


@dataclass(frozen=True)
class ProbeRow:
    ids: Sequence[int]
    first_length: int
    """The tokens of type 0; the others are the second text of a reranker's pair."""
    first_scored: int = 1
    """The first token whose log-probability is an output."""
    images: tuple[Image, ...] = ()


@dataclass(frozen=True)
class Probe:
    task: ProbeTask
    rows: Sequence[ProbeRow]
    outputs: Sequence[float]
    dtype: str
    """The dtype in which the model computed."""
    bits: int
    """The coarsest rounding in training that a comparison in float32 does not repeat: 32, 16, 8 or 4 bits."""
    rope: str
    """See `describe_rope`."""
    is_advisory: bool = False
    """Whether a plug-in saves the model. It may change the model on purpose, so a difference is only a warning."""
    base_outputs: Sequence[float] = ()
    """The outputs with the adapter disabled. Empty if the result is no adapter, or disabling does not undo it."""
    weights: Sequence[WeightSample] = ()
    """Samples of the weights that the saved model must have. Empty if none were recorded."""

    def to_json(self) -> dict[str, Any]:
        fields = asdict(self)
        for stored, row in zip(fields["rows"], self.rows, strict=True):
            stored["images"] = [b64encode(image.read_bytes()).decode() for image in row.images]
        return with_format(fields)

    @classmethod
    def from_json(cls, record: Mapping[str, Any], where: str = "probe") -> Probe:
        fields = upgrade_probe(record, where)
        rows = []
        for row in fields["rows"]:
            images = tuple(read_image(b64decode(text), "probe") for text in row["images"])
            rows.append(ProbeRow(row["ids"], row["first_length"], row["first_scored"], images))
        weights = [WeightSample(**sample) for sample in fields["weights"]]
        return cls(**{**fields, "rows": rows, "weights": weights})

    def save(self, path: Path) -> None:
        write_atomic(path, json.dumps(self.to_json()))

    @classmethod
    def read(cls, path: Path) -> Probe:
        """Raises ArtifactError if the file is corrupt."""
        hint = "remove it; the model is then registered without a comparison"
        try:
            return cls.from_json(read_json(path, hint=hint), str(path))
        except (KeyError, TypeError, ValueError):
            raise ArtifactError(str(path), "is not a valid probe", hint=hint) from None


@torch.no_grad()
def compute_outputs(
    model: HFModel, task: ProbeTask, rows: Sequence[ProbeRow], *, pooler: Pooler | None = None, device: str = "cpu"
) -> torch.Tensor:
    """(N,) the outputs of `model`, on the host. It is one forward pass, so each weight is gathered or read once."""
    width = max(len(row.ids) for row in rows)
    ids_BT = torch.full((len(rows), width), get_classifier_pad_id(model.config) if task == "reward" else 0)
    labels_BT = torch.full_like(ids_BT, IGNORE_INDEX)
    for index, row in enumerate(rows):
        scored = slice(row.first_scored, len(row.ids))
        ids_BT[index, : len(row.ids)] = torch.tensor(row.ids)
        labels_BT[index, scored] = ids_BT[index, scored]
    ids_BT = ids_BT.to(device)

    if pooler is not None:
        spans = [(index * width, len(row.ids), row.first_length) for index, row in enumerate(rows)]
        return pooler.pool(model, ids_BT.flatten(), spans, splits=False).flatten().float().cpu()

    # Padding is on the right, where a causal model needs no mask.
    positions_BT = torch.arange(width, device=device).repeat(len(rows), 1)
    inputs: dict[str, Any] = {"input_ids": ids_BT, "position_ids": positions_BT}
    if images := tuple(image for row in rows for image in row.images):
        inputs["images"] = images
    if task == "reward":
        return score_sequences(model, inputs, [[len(row.ids)] for row in rows]).cpu()
    logits_NV, targets_N = supervised_logits(model, inputs, labels_BT.to(device))
    chunks = zip(logits_NV.split(CHUNK_TOKENS), targets_N.split(CHUNK_TOKENS), strict=True)
    losses_N = torch.cat([cross_entropy_per_token(logits, targets) for logits, targets in chunks])
    return -losses_N.float().cpu()


def describe_rope(config: PreTrainedConfig) -> str:
    """The type and factor of a model's RoPE scaling. Some types change no output of a short row."""
    parameters = getattr(config.get_text_config(), "rope_parameters", None) or {}
    factor = parameters.get("factor")
    return f"{parameters.get('rope_type')} by {factor:g}" if factor else "none"
