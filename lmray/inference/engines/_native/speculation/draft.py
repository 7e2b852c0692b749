"""Speculative decoding with a draft model: a smaller model with the same vocabulary (Leviathan et al., arXiv
2211.17192, section 2.1). A pruned copy of the target model works, but only if it was retrained after pruning."""

from __future__ import annotations

import math
from collections.abc import Sequence as Sequence_
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from lmray.errors import ConfigError
from lmray.inference.engines._native.speculation.base import Proposer, SpeculationConfig
from lmray.inference.engines.base import get_vocab_size
from lmray.models.spec import MODEL_PATH

if TYPE_CHECKING:
    from transformers import PreTrainedModel

    from lmray.inference.engines._native.batch import SequenceInput
    from lmray.inference.engines._native.scheduler import SchedulerConfig, Sequence
    from lmray.models.types import HFModel

_WHERE = "engine.speculation.model"
_MAX_CATCH_UP_TOKENS = 32
"""Most uncomputed tokens that the draft model prefills while also drafting. With more, it only prefills and drafts in a
later step, so that the timing of speculative steps stays representative."""


class Draft(SpeculationConfig):
    """Proposes the greedy continuation of a smaller draft model, which runs without adapters."""

    model: Annotated[str, MODEL_PATH]
    """Draft model, in the format of `model.source`. It must have the target model's vocabulary."""

    @property
    def source(self) -> str | None:
        return self.model

    def with_source(self, folder: Path) -> Draft:
        return self.model_copy(update={"model": str(folder)})

    def check(self, model: HFModel) -> None:
        from lmray.inference.engines._native.decoder import find_unsupported_reason

        draft = self._make_meta_model()
        hint = "use a smaller model of the same family"
        if (reason := find_unsupported_reason(draft)) is not None:
            raise ConfigError(_WHERE, f"`{self.model}` cannot be a draft model: {reason}")
        expected = get_vocab_size(model)
        size = get_vocab_size(draft)
        if size != expected:
            raise ConfigError(_WHERE, f"`{self.model}` has a vocabulary of {size}", allowed=str(expected), hint=hint)
        folder = Path(model.name_or_path or self.model)  # a model created in memory has no tokenizer to compare
        if folder.is_dir() and _load_vocabulary(folder) != _load_vocabulary(Path(self.model)):
            raise ConfigError(_WHERE, f"`{self.model}` has a different tokenizer than the target model", hint=hint)

    def start(self, model: HFModel, limits: SchedulerConfig) -> Proposer:
        from lmray.models.loading.opened import OpenedModel

        self.check(model)
        weight = model.get_input_embeddings().weight
        dtype = str(weight.dtype).removeprefix("torch.")
        draft: Any = OpenedModel.from_folder(Path(self.model)).load_weights(dtype, device="cpu")
        return _DraftModelProposer(draft.to(weight.device).requires_grad_(False), limits)

    def _make_meta_model(self) -> PreTrainedModel:
        import torch

        from lmray.models.loading.load import load_config, make_model
        from lmray.models.loading.quantization import check_not_prequantized

        if not Path(self.model).is_dir():
            hint = "remove `speculation`, or set it to `prompt_lookup`"
            raise ConfigError(_WHERE, f"`{self.model}` was not resolved: draft models only run in endpoints", hint=hint)
        try:
            config = load_config(Path(self.model))
            check_not_prequantized(config, Path(self.model), where=_WHERE)
            with torch.device("meta"):
                return make_model(config, "float32")
        except ValueError as error:
            first = (str(error).strip().splitlines() or [type(error).__name__])[0]
            raise ConfigError(_WHERE, f"`{self.model}` is not a causal language model: {first[:200]}") from None


def _load_vocabulary(folder: Path) -> dict[str, int]:
    from lmray.models.loading.load import load_tokenizer

    return load_tokenizer(folder, chat=False).get_vocab()


class _DraftModelProposer:
    """Runs the draft model. Its KV cache uses the target model's block ids, so blocks are allocated, freed and shared
    together. Tokens that it has not computed yet are prefilled at the next proposal."""

    def __init__(self, model: PreTrainedModel, limits: SchedulerConfig):
        from lmray.inference.engines._native.batch import ModelRunner
        from lmray.inference.engines._native.decoder import PagedDecoder

        self._runner = ModelRunner(PagedDecoder(model), limits)
        self._limits = limits
        self._filled = [0] * limits.num_blocks
        """Number of tokens that the draft model has computed in each block, not counting draft tokens."""

    def reset_blocks(self, blocks: Sequence_[int]) -> None:
        self._runner.zero_blocks(blocks)
        for block in blocks:
            self._filled[block] = 0

    def propose(self, requests: Sequence_[tuple[Sequence, int]]) -> list[list[int]]:
        proposals: list[list[int]] = [[] for _ in requests]
        inputs = self._catch_up([sequence for sequence, _ in requests])
        while inputs:
            for index, token_id in self._decode_greedy(inputs):
                proposals[index].append(token_id)
            unfinished = [index for index, (_, count) in enumerate(requests) if 0 < len(proposals[index]) < count]
            inputs = {index: _next_input(requests[index][0], proposals[index]) for index in unfinished}
        return proposals

    def _catch_up(self, sequences: Sequence_[Sequence]) -> dict[int, SequenceInput]:
        """The uncomputed tokens of each sequence, by index. A long backlog yields a prefill chunk without logits."""
        from lmray.inference.engines._native.batch import SequenceInput

        budget = self._limits.max_prefill_tokens
        inputs = {}
        for index, sequence in enumerate(sequences):
            start = self._count_computed(sequence)
            end = len(sequence.token_ids)
            can_draft = end - start <= _MAX_CATCH_UP_TOKENS
            if not can_draft:
                end = min(end - 1, start + budget)
                budget -= end - start
            if start < end:
                token_ids = sequence.token_ids[start:end]
                inputs[index] = SequenceInput(token_ids, start, sequence.block_table, int(can_draft))
                self._mark_computed(sequence, start, end)
        return inputs

    def _decode_greedy(self, inputs: dict[int, SequenceInput]) -> list[tuple[int, int]]:
        """Run the draft model; return `(index, argmax token)` for each input that needs logits."""
        ordered = sorted(inputs.items(), key=lambda entry: len(entry[1].token_ids) > 1)
        logits_nV = self._runner.forward(self._runner.make_batch([item for _, item in ordered]))
        indices = [index for index, item in ordered if item.num_logits]
        return list(zip(indices, logits_nV.argmax(-1).tolist(), strict=True))

    def _count_computed(self, sequence: Sequence) -> int:
        """Tokens of the sequence that the draft model has computed, at most all but the last."""
        count = 0
        for block in sequence.block_table:
            count += self._filled[block]
            if self._filled[block] < self._limits.block_size:
                break
        return min(count, len(sequence.token_ids) - 1)

    def _mark_computed(self, sequence: Sequence, start: int, end: int) -> None:
        size = self._limits.block_size
        for index in range(start // size, math.ceil(end / size)):
            self._filled[sequence.block_table[index]] = min(size, end - index * size)


def _next_input(sequence: Sequence, proposals: list[int]) -> SequenceInput:
    """The input that decodes the last draft token."""
    from lmray.inference.engines._native.batch import SequenceInput

    return SequenceInput(proposals[-1:], len(sequence.token_ids) + len(proposals) - 1, sequence.block_table, 1)
