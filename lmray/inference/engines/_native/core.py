"""The interface and the sampler that both engine cores (paged and slot) share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, Protocol

import torch
from torch import nn

from lmray.errors import LmrayError
from lmray.inference.engines._native.grammar import GrammarBackend
from lmray.inference.engines._native.sampling import SamplingRow, sample_batch
from lmray.inference.engines._native.slots import RequestState
from lmray.inference.engines.base import Capabilities, Request, TokenEvent, TokenLogprob
from lmray.models.loading.adapter_folder import AdapterFolder
from lmray.models.ops.transfer import copy_to_device

StepOutput = TokenEvent | LmrayError
"""A step's output for one request: a token, or the error that ended the request."""


class AdapterBank(Protocol):
    """The adapters loaded on one model, in the model's dtype."""

    base: nn.Module
    changes_modules: bool
    """Whether loading and running adapters changes the modules of `base`, so that no other thread may walk them."""

    @property
    def handles(self) -> tuple[str, ...]: ...

    def add(self, handle: str, adapter: AdapterFolder) -> None:
        """Load a validated adapter. Raises ArtifactError if its weights do not match its config."""
        ...

    def remove(self, handle: str) -> None: ...

    def restore(self) -> None:
        """Restore the model to its original state."""
        ...


class EngineCore(Protocol):
    """The synchronous part of an engine: a model, its adapters and its requests. Not thread-safe."""

    capabilities: Capabilities
    num_generated: int

    @property
    def adapters(self) -> AdapterBank: ...

    @property
    def has_unfinished_requests(self) -> bool: ...

    def add(self, request: Request) -> None:
        """Queue a request that passed `check_request`."""
        ...

    def cancel(self, request_id: str) -> None:
        """Abort a request and free its KV cache. Unknown ids belong to finished requests and are ignored."""
        ...

    def step(self) -> list[tuple[str, StepOutput]]:
        """Schedule and run one step; return `(request id, output)` for each sampled token."""
        ...

    def adapters_in_use(self) -> set[str | None]:
        """Adapter handles of all running and waiting requests."""
        ...

    def clear(self) -> None:
        """Drop all requests."""
        ...

    def stats(self) -> dict[str, Any]:
        """JSON-serializable statistics, including `waiting`, `running` and `forward` (the core in use, and why)."""
        ...


@dataclass(frozen=True)
class BatchSampler:
    """Samples the next tokens for all sequences of a step."""

    stop_token_ids: frozenset[int]
    grammars: GrammarBackend | None = None

    def sample(self, sequences: Sequence[RequestState], logits_NV: torch.Tensor) -> list[StepOutput]:
        """Sample and record the next token of each sequence. NaN logits or an unusable grammar yield an error for
        that sequence only."""
        return [output for [output] in self.verify([(sequence, ()) for sequence in sequences], logits_NV)]

    def verify(
        self, sequences: Sequence[tuple[RequestState, Sequence[int]]], logits_NV: torch.Tensor
    ) -> list[list[StepOutput]]:
        """Sample with draft tokens. `logits_NV` holds, for each sequence, the logits of its last token and of each
        draft token. `num_computed_tokens` grows by one for each accepted draft token.

        Samples position by position as if there were no draft, for as long as the sample equals the draft token. This
        is speculative sampling (Leviathan et al., arXiv 2211.17192, algorithm 1) with a deterministic draft: a token x
        is accepted with probability p(x), and otherwise one is sampled from p without x, so the output follows p. All
        sequences sample a position together.
        """
        starts = list(accumulate((1 + len(draft_tokens) for _, draft_tokens in sequences), initial=0))
        outputs: list[list[StepOutput]] = [[] for _ in sequences]
        active = list(range(len(sequences)))
        position = 0
        while active:
            rows = {starts[number] + position: sequences[number][0] for number in active}
            accepted = []
            for number, output in zip(active, self._sample_rows(rows, logits_NV), strict=True):
                outputs[number].append(output)
                sequence, draft_tokens = sequences[number]
                is_draft = position < len(draft_tokens) and is_token(output, draft_tokens[position])
                if is_draft and not is_final_output(output):
                    sequence.num_computed_tokens += 1
                    accepted.append(number)
            active = accepted
            position += 1
        return outputs

    def _sample_rows(self, sequences: Mapping[int, RequestState], logits_NV: torch.Tensor) -> list[StepOutput]:
        """An output for each of `sequences`, which are keyed by their row of the logits."""
        outputs: dict[int, StepOutput] = {}
        rows: dict[int, SamplingRow] = {}
        for index, sequence in sequences.items():
            try:
                rows[index] = self._prepare(sequence)
            except Exception as error:
                outputs[index] = _as_request_error(sequence.request, error)
        if len(rows) < len(logits_NV):
            logits_NV = logits_NV.index_select(0, copy_to_device(list(rows), logits_NV.device, torch.int64))
        for index, sampled in zip(rows, sample_batch(logits_NV, list(rows.values())), strict=True):
            sequence = sequences[index]
            outputs[index] = _nan_error(sequence.request) if sampled is None else self._record(sequence, *sampled)
        return [outputs[index] for index in sequences]

    def _prepare(self, sequence: RequestState) -> SamplingRow:
        sampling = sequence.request.sampling
        if sampling.grammar is not None and sequence.num_generated == 0 and sampling.max_tokens:
            assert self.grammars is not None  # ensured by `check_request`
            sequence.sampler.matcher = self.grammars.make_matcher(sampling.grammar)
        if sequence.num_generated < sampling.min_tokens:
            return sequence.sampler.prepare(sampling.get_early_banned_ids(self.stop_token_ids))
        return sequence.sampler.prepare()

    def _record(self, sequence: RequestState, token_id: int, logprob: TokenLogprob | None) -> TokenEvent:
        is_first = sequence.num_generated == 0
        sampling = sequence.request.sampling
        if sampling.max_tokens == 0:
            event = TokenEvent(sequence.request.id, None, "length")
        else:
            sequence.sampler.accept(token_id)
            event = sequence.append_token(token_id, sampling.get_stop_token_ids(self.stop_token_ids), logprob)
        if not is_first:
            return event
        return replace(
            event,
            prompt_logprobs=sequence.sampler.prompt_logprobs(),
            prefill_s=sequence.prefill_s(),
            num_cached_tokens=sequence.num_cached_tokens or 0,
        )


def _as_request_error(request: Request, error: Exception) -> LmrayError:
    if isinstance(error, LmrayError):
        return error
    return LmrayError(f"request {request.id}", f"sampling the next token failed: {type(error).__name__}: {error}")


@contextmanager
def disable_cudnn_attention() -> Iterator[None]:
    """cuDNN builds a plan for every new shape, which takes far longer than a step, and keys grow with every step."""
    was_enabled = torch.backends.cuda.cudnn_sdp_enabled()
    torch.backends.cuda.enable_cudnn_sdp(False)
    try:
        yield
    finally:
        torch.backends.cuda.enable_cudnn_sdp(was_enabled)


def is_final_output(output: StepOutput) -> bool:
    """Whether the request ends with `output`."""
    return isinstance(output, LmrayError) or output.finish_reason is not None


def is_token(output: StepOutput, token_id: int | None = None) -> bool:
    """Whether `output` is a token and, if `token_id` is given, that token."""
    if not isinstance(output, TokenEvent) or output.token_id is None:
        return False
    return token_id is None or output.token_id == token_id


def _nan_error(request: Request) -> LmrayError:
    source = f"adapter `{request.adapter}`" if request.adapter else "the model"
    return LmrayError(f"request {request.id}", f"{source} produced NaN logits", hint="its weights are too large")
