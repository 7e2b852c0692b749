"""The interface and the sampler that both engine cores (paged and slot) share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import torch
from torch import nn

from lmray.engines._native.grammar import GrammarBackend
from lmray.engines._native.slots import RequestState
from lmray.engines.base import Capabilities, Request, TokenEvent
from lmray.errors import LmrayError
from lmray.models.loading.adapter_folder import AdapterFolder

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
        """Sample and record the next token of each sequence. NaN logits, an unusable grammar or any other failure
        yields an error for that sequence only."""
        return [output for [output] in self.verify([(sequence, ()) for sequence in sequences], logits_NV)]

    def verify(
        self, sequences: Sequence[tuple[RequestState, Sequence[int]]], logits_NV: torch.Tensor
    ) -> list[list[StepOutput]]:
        """Sample with draft tokens. `logits_NV` holds, for each sequence, the logits of its last token and of each
        draft token. `num_computed_tokens` grows by one for each accepted draft token.

        Samples position by position as if there were no draft, for as long as the sample equals the draft token. This
        is speculative sampling (Leviathan et al., arXiv 2211.17192, algorithm 1) with a deterministic draft: a token x
        is accepted with probability p(x), and otherwise one is sampled from p without x, so the output follows p.
        """
        max_N, greedy_N = logits_NV.max(dim=-1)
        is_nan, greedy = max_N.isnan().tolist(), greedy_N.tolist()
        outputs: list[list[StepOutput]] = []
        start = 0
        for sequence, draft_tokens in sequences:
            sampled = [self._try_sample(sequence, logits_NV[start], None if is_nan[start] else greedy[start])]
            for index, token_id in enumerate(draft_tokens, start + 1):
                if is_final_output(sampled[-1]) or not is_token(sampled[-1], token_id):
                    break
                sequence.num_computed_tokens += 1
                sampled.append(self._try_sample(sequence, logits_NV[index], None if is_nan[index] else greedy[index]))
            outputs.append(sampled)
            start += 1 + len(draft_tokens)
        return outputs

    def _try_sample(self, sequence: RequestState, logits_V: torch.Tensor, greedy: int | None) -> StepOutput:
        """`greedy` is the argmax of the logits, or None if they are NaN."""
        try:
            if greedy is None:
                raise _nan_error(sequence.request)
            return self._sample(sequence, logits_V, greedy)
        except LmrayError as error:
            return error
        except Exception as error:
            problem = f"sampling the next token failed: {type(error).__name__}: {error}"
            return LmrayError(f"request {sequence.request.id}", problem)

    def _sample(self, sequence: RequestState, logits_V: torch.Tensor, greedy: int) -> TokenEvent:
        sampling, is_first = sequence.request.sampling, sequence.num_generated == 0
        if sampling.max_tokens == 0:
            event = TokenEvent(sequence.request.id, None, "length")
        else:
            if sampling.grammar is not None and is_first:
                assert self.grammars is not None  # ensured by `check_request`
                sequence.sampler.matcher = self.grammars.make_matcher(sampling.grammar)
            token_id, logprob = sequence.sampler.sample(logits_V, greedy)
            event = sequence.append_token(token_id, self.stop_token_ids, logprob)
        if not is_first:
            return event
        return replace(event, prompt_logprobs=sequence.sampler.prompt_logprobs(), prefill_s=sequence.prefill_s())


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
