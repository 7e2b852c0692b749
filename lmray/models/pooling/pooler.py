"""Runs a pooling model: pads texts of similar length together, and pools with the modules of sentence-transformers.

Shapes: E texts or pairs, N their tokens, T tokens of the longest in a pass, D the embedding, or 1 for a score,
Q queries, C documents.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lmray.models.ops.transfer import copy_to_device
from lmray.models.pooling.encoder import EncodedInput, TextEncoder
from lmray.models.pooling.layout import list_modules

PASS_TOKENS = {"cpu": 48, "cuda": 2048}
"""About the number of tokens whose arithmetic costs as much as starting a forward pass."""


class Pooler:
    """What turns the transformer of the model in `folder`, trained or not, into an embedder or a reranker."""

    def __init__(self, folder: Path, encoder: TextEncoder):
        self.encoder = encoder
        self.task = encoder.spec.task
        self._heads = []
        modules = list_modules(folder) if self.task == "embed" else {}
        for name, path in modules.items():
            head = getattr(import_module("sentence_transformers.sentence_transformer.modules"), name)
            self._heads.append(head.load(str(folder), subfolder=path, local_files_only=True))

    def pool(
        self, model: torch.nn.Module, ids_N: torch.Tensor, spans: Sequence[tuple[int, int, int]], *, splits: bool = True
    ) -> torch.Tensor:
        """(E, D) float32 embeddings, or logits. `spans`: each input's start in `ids_N`, length, and first length.
        Without `splits` there is exactly one forward pass, as ranks that gather sharded weights need."""
        lengths = [length for _, length, _ in spans]
        groups = group_by_length(lengths, len(spans), ids_N.device.type) if splits else [list(range(len(spans)))]
        outputs_ED = torch.cat([self._forward(model, ids_N, [spans[index] for index in group]) for group in groups])
        return outputs_ED[copy_to_device(torch.from_numpy(np.argsort(np.concatenate(groups))), ids_N.device)]

    @torch.no_grad()
    def pool_inputs(
        self,
        model: torch.nn.Module,
        inputs: Sequence[EncodedInput],
        *,
        batch_size: int,
        device: str,
        progress: Callable[[int], None] = lambda num_done: None,
    ) -> torch.Tensor:
        """`pool` for any number of `inputs`, at most `batch_size` in a pass."""
        groups = group_by_length([len(one.ids) for one in inputs], batch_size, torch.device(device).type)
        outputs = []
        num_done = 0
        for group in groups:
            own = [inputs[index] for index in group]
            starts = np.cumsum([0, *(len(one.ids) for one in own)]).tolist()
            ids_N = copy_to_device(torch.from_numpy(np.concatenate([one.ids for one in own])).long(), device)
            spans = [(start, len(one.ids), one.first_length) for start, one in zip(starts, own, strict=False)]
            outputs.append(self._forward(model, ids_N, spans))
            progress(num_done := num_done + len(group))
        return torch.cat(outputs)[torch.from_numpy(np.argsort(np.concatenate(groups)))]

    def compare(self, queries_QD: torch.Tensor, documents_CD: torch.Tensor) -> torch.Tensor:
        """(Q, C) the similarities of embeddings, by the model's own function, on the dimensions that it keeps."""
        spec = self.encoder.spec
        similarity = import_module("sentence_transformers.util").SimilarityFunction.to_similarity_fn(spec.similarity)
        with torch.autocast(queries_QD.device.type, enabled=False):  # in 16 bits, many documents would tie
            return similarity(queries_QD[:, : spec.truncate_dim], documents_CD[:, : spec.truncate_dim])

    def _forward(self, model: Any, ids_N: torch.Tensor, spans: Sequence[tuple[int, int, int]]) -> torch.Tensor:
        starts_E1, lengths_E1, firsts_E1 = copy_to_device(torch.tensor(spans), ids_N.device).split(1, dim=1)
        positions_T = torch.arange(max(length for _, length, _ in spans), device=ids_N.device)
        mask_ET = positions_T < lengths_E1
        ids_ET = ids_N[(starts_E1 + positions_T) * mask_ET].masked_fill(~mask_ET, model.config.pad_token_id or 0)
        inputs = {"input_ids": ids_ET, "attention_mask": mask_ET.long()}
        if any(first < length for _, length, first in spans):
            inputs["token_type_ids"] = ((positions_T >= firsts_E1) & mask_ET).long()
        output = model(**inputs)
        if self.task == "rerank":
            return output.logits.float()
        features = {"token_embeddings": output.last_hidden_state.float(), "attention_mask": inputs["attention_mask"]}
        for head in self._heads:
            features = head(features)
        return features["sentence_embedding"]


def group_by_length(lengths: Sequence[int], max_size: int, device_type: str) -> list[list[int]]:
    """The indices of `lengths` in groups, longest first. A group ends where padding the inputs that would still fit
    into it costs more than another pass."""
    order = sorted(range(len(lengths)), key=lambda index: -lengths[index])
    overhead = PASS_TOKENS.get(device_type, PASS_TOKENS["cuda"])
    groups = list[list[int]]()
    for position, index in enumerate(order):
        room = min(max_size - len(groups[-1]), len(order) - position) if groups else 0
        if not room or (lengths[groups[-1][0]] - lengths[index]) * min(room, len(groups[-1]) + 1) > overhead:
            groups.append([])
        groups[-1].append(index)
    return groups
