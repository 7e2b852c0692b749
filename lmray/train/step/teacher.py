"""The teacher of a distillation run: a frozen model on every rank, outside the sharding strategy.

It reads each example as a sequence of its own, so it needs no support for the student's packing or kernels, and an
example's cache entry holds for any batch and world size. It calls no collective, so ranks may differ in their hits.

Shapes: N supervised tokens, K top tokens, L = K + 1.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

import torch
import transformers

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.methods.base import TeacherConfig
from lmray.config.places import data_cache_root
from lmray.data.batching.batch import Batch, collate
from lmray.data.tokenization.table import TokenizedExample
from lmray.models.kernels.length_buckets import make_length_bucketer
from lmray.models.kernels.lm_loss import LazyLogits, supervised_lazy_logits
from lmray.models.ops.distillation import SoftTargets, TopK, select_top_k, split_rows
from lmray.models.precision import mixed_precision
from lmray.models.rope import uses_dynamic_rope
from lmray.models.saved import GGUF_CONFIGS
from lmray.models.tensor_cache import TensorCache
from lmray.store.storage.files import sha256_file, sha256_json
from lmray.train.planning.teacher import PreparedTeacher

if TYPE_CHECKING:
    from lmray.models.types import HFModel


VERSION = "top-k-1"
"""Cache subfolder; bump the number when the content of entries changes."""


class TopKCache(TensorCache):
    """One teacher's top-k log-probabilities, by example."""

    CONTENT = "the teacher's logits"


class Teacher:
    """`model` as a teacher of the first `num_tokens` token ids; further rows of its head are padding."""

    def __init__(self, model: HFModel, config: TeacherConfig, *, num_tokens: int, cache: TopKCache | None = None):
        self.model = model
        self.config = config
        self.num_tokens = num_tokens
        self.cache = cache
        self._bucket_length = make_length_bucketer(model, "cpu")  # on GPUs too, so that examples share a pass

    @classmethod
    def load(cls, prepared: PreparedTeacher, *, dtype: str, device: str) -> Teacher:
        """Raises the errors of `load_model`."""
        config = prepared.config
        quantization = config.spec.quantization
        trust_remote_code = prepared.trust_remote_code
        opened = prepared.model.open(trust_remote_code=trust_remote_code)
        model = opened.load_weights(dtype, device=device, quantization=quantization)
        settings = [prepared.digest, dtype, quantization, prepared.num_tokens, config.top_k, config.temperature]
        if (opened.folder / GGUF_CONFIGS).is_file():  # the digest leaves out the config beside a GGUF file
            settings.append(sha256_file(opened.folder / GGUF_CONFIGS))
        cache = TopKCache(data_cache_root() / "teachers" / VERSION / sha256_json([transformers.__version__, settings]))
        kept = cache if config.is_cached else None
        return cls(model.requires_grad_(False), config, num_tokens=prepared.num_tokens, cache=kept)

    @torch.no_grad()
    def predict(self, batch: Batch) -> SoftTargets:
        """The predictions for the supervised tokens of `batch`, on its device."""
        examples = _split_examples(batch)
        device = batch.input_ids_BT.device
        if self.config.top_k is None:
            parts = self._forward(examples)
            return replace(parts[0], values_NX=torch.cat([part.values_NX for part in parts]))
        keys = [_hash_example(example) for example in examples]
        entries: list[Any] = [self.cache.get(key) if self.cache else None for key in keys]
        missing = [index for index, entry in enumerate(entries) if entry is None]
        for index, logits in zip(missing, self._forward([examples[index] for index in missing]), strict=True):
            entries[index] = self._make_entry(logits, self.config.top_k)
            if self.cache:
                self.cache.put(keys[index], entries[index])
        ids_NK, logprobs_NL = (torch.cat([entry[name].to(device) for entry in entries]) for name in ("ids", "logprobs"))
        return TopK(ids_NK.long(), logprobs_NL, self.num_tokens)

    def _forward(self, examples: Sequence[TokenizedExample]) -> list[LazyLogits]:
        """Each example's logits. Examples of the same length bucket run together."""
        buckets = defaultdict(list)
        found = {}
        for index, example in enumerate(examples):
            buckets[self._bucket_length(len(example))].append(index)
        for indices in buckets.values():
            HEARTBEAT.beat(f"teacher, example {len(found) + 1} of {len(examples)}")
            batch = collate(
                [(examples[index],) for index in indices],
                pad_token_id=0,
                pad_length=self._bucket_length,
                isolate_padding=uses_dynamic_rope(self.model.config),
            ).to(str(self.model.device))
            with mixed_precision(self.model):
                logits = supervised_lazy_logits(self.model, batch.inputs, batch.targets)
            for index, values_NX in zip(indices, logits.values_NX.split(batch.completion_lengths), strict=True):
                found[index] = LazyLogits(values_NX, logits.head, self.num_tokens)
        return [found[index] for index in range(len(examples))]

    def _make_entry(self, logits: LazyLogits, top_k: int) -> dict[str, torch.Tensor]:
        chunks = split_rows(len(logits.values_NX), self.num_tokens, logits.values_NX.device.type)
        parts = [select_top_k(logits(rows), top_k, self.config.temperature) for rows in chunks]
        return {
            "ids": torch.cat([part.ids_NK for part in parts]).int(),
            "logprobs": torch.cat([part.logprobs_NL for part in parts]),
        }


def _split_examples(batch: Batch) -> list[TokenizedExample]:
    rows = zip(batch.input_ids_BT.cpu().numpy(), batch.labels_BT.cpu().numpy(), batch.lengths, strict=True)
    return [
        TokenizedExample(ids_T[start:stop], labels_T[start:stop])
        for ids_T, labels_T, lengths in rows
        for start, stop in pairwise(accumulate(lengths, initial=0))
    ]


def _hash_example(example: TokenizedExample) -> str:
    return hashlib.sha256(example.input_ids.tobytes() + example.labels.tobytes()).hexdigest()
