"""Token sampling for one request. V is the vocabulary, T the prompt's tokens.

Logits are first processed (repetition penalty, frequency and presence penalties, logit bias, grammar mask), then
sampled with temperature, `top_k`, `top_p` and `min_p`, in the order of `transformers`.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence

import torch

from lmray.engines._native.grammar import GrammarMatcher
from lmray.engines.base import Request, SamplingParams, TokenLogprob

NUM_CANDIDATES = 256
"""Nucleus sampling considers this many top tokens, and sorts the whole vocabulary only if the cutoff lies beyond."""
_LOGPROB_ROWS = 128
"""Prompt positions per log-softmax call."""


class TokenSampler:
    """Samples the tokens of one request; holds its random generator, token counts and grammar state."""

    def __init__(self, request: Request):
        sampling = self._sampling = request.sampling
        # Python's generator ignores the sign of a seed
        self.random = random.Random(None if sampling.seed is None else sampling.seed % 2**64)
        self.matcher: GrammarMatcher | None = None
        """Grammar state, if the request uses structured output."""
        self._prompt_ids = request.prompt_ids
        self._prompt_logprobs: list[TokenLogprob | None] = [None]
        self._prompt = frozenset(request.prompt_ids) if sampling.repetition_penalty != 1.0 else frozenset()
        self._counts: Counter[int] = Counter()
        self._skips_processing = has_no_logit_processors(sampling)

    def record_prompt_logprobs(self, logits_TV: torch.Tensor, start: int = 0) -> None:
        """Record prompt log-probabilities from the logits at positions `start` onward, replacing earlier ones."""
        assert self._sampling.prompt_logprobs is not None
        following = self._prompt_ids[start + 1 : start + 1 + len(logits_TV)]
        del self._prompt_logprobs[start + 1 :]
        self._prompt_logprobs += compute_logprobs(logits_TV, following, self._sampling.prompt_logprobs)

    def prompt_logprobs(self) -> tuple[TokenLogprob | None, ...] | None:
        """Log-probability of each prompt token (None for the first), if requested."""
        return None if self._sampling.prompt_logprobs is None else tuple(self._prompt_logprobs)

    def sample(self, logits_V: torch.Tensor, greedy: int) -> tuple[int, TokenLogprob | None]:
        """Return the next token and, if requested, its log-probability. `greedy` is the argmax of `logits_V`. Raises
        DataError if the grammar cannot be enforced."""
        sampling, token = self._sampling, greedy
        if sampling.temperature > 0 or not self._skips_processing:
            scores_V = logits_V.float().cpu()
            if not self._skips_processing:
                allowed_V = torch.from_numpy(self.matcher.compute_mask()) if self.matcher is not None else None
                scores_V = process_logits(scores_V, sampling, self._counts, prompt=self._prompt, allowed_V=allowed_V)
            is_random = sampling.temperature > 0
            token = sample_token(scores_V, sampling, self.random.random()) if is_random else int(scores_V.argmax())
        self._counts[token] += 1
        if self.matcher is not None:
            self.matcher.accept_token(token)
        return token, None if sampling.logprobs is None else compute_logprob(logits_V, token, sampling.logprobs)


def has_no_logit_processors(sampling: SamplingParams) -> bool:
    """Whether `process_logits` would leave the logits unchanged."""
    penalties = (sampling.repetition_penalty, sampling.frequency_penalty, sampling.presence_penalty)
    return penalties == (1.0, 0.0, 0.0) and not sampling.logit_bias and sampling.grammar is None


def process_logits(
    logits_V: torch.Tensor,
    sampling: SamplingParams,
    counts: Counter[int],
    *,
    prompt: frozenset[int] = frozenset(),
    allowed_V: torch.Tensor | None = None,
) -> torch.Tensor:
    """Apply penalties, logit bias and the grammar mask. `counts` holds each token's count in the completion.

    The repetition penalty (Keskar et al. 2019, equation 2) covers prompt and completion; frequency and presence
    penalties cover the completion, as OpenAI defines them.
    """
    logits_V = logits_V.clone()
    if sampling.repetition_penalty != 1.0 and (seen := sorted(prompt | counts.keys())):
        values = logits_V[seen]
        penalty = sampling.repetition_penalty
        logits_V[seen] = torch.where(values > 0, values / penalty, values * penalty)
    if (sampling.frequency_penalty or sampling.presence_penalty) and counts:
        times = torch.tensor(list(counts.values()), dtype=logits_V.dtype)
        logits_V[list(counts)] -= sampling.frequency_penalty * times + sampling.presence_penalty
    if sampling.logit_bias:
        tokens, biases = zip(*sampling.logit_bias, strict=True)
        logits_V.index_add_(0, torch.tensor(tokens), torch.tensor(biases, dtype=logits_V.dtype))
    finite = torch.finfo(logits_V.dtype)
    logits_V.clamp_(finite.min, finite.max)  # a penalty can overflow the dtype
    return logits_V if allowed_V is None else logits_V.masked_fill(~allowed_V, -torch.inf)


def sample_token(logits_V: torch.Tensor, sampling: SamplingParams, uniform: float) -> int:
    """Sample a token by inverse CDF at `uniform` (0 to 1). `temperature` must be above 0."""
    logits_V = logits_V.double().clamp(max=torch.finfo(torch.float32).max)  # inf - inf is NaN
    probabilities, ids = _candidates((logits_V - logits_V.max()) / sampling.temperature, sampling)
    cumulative = probabilities.cumsum(0)
    if sampling.top_p < 1.0:  # the smallest set of top tokens whose mass reaches top_p
        cumulative = cumulative[: int((cumulative < sampling.top_p).sum()) + 1]
    if sampling.min_p > 0.0:
        cumulative = cumulative[: max(1, int((probabilities >= sampling.min_p * probabilities[0]).sum()))]
    index = int(torch.searchsorted(cumulative, uniform * float(cumulative[-1]), right=True))
    index = min(index, len(cumulative) - 1)
    return index if ids is None else int(ids[index])


def _candidates(scaled_V: torch.Tensor, sampling: SamplingParams) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Candidate probabilities and their token ids, most likely first; or all probabilities in id order, and None."""
    top_k = min(sampling.top_k or len(scaled_V), len(scaled_V))
    if top_k < len(scaled_V):
        top_logits, ids = scaled_V.topk(top_k)
        return top_logits.softmax(0), ids
    probabilities_V = scaled_V.softmax(0)
    if sampling.top_p == 1.0 and sampling.min_p == 0.0:
        return probabilities_V, None
    probabilities, ids = probabilities_V.topk(min(NUM_CANDIDATES, len(scaled_V)))
    beyond_p = probabilities.sum() < sampling.top_p
    beyond_min_p = sampling.min_p == 0.0 or probabilities[-1] >= sampling.min_p * probabilities[0]
    return probabilities_V.sort(descending=True) if beyond_p and beyond_min_p else (probabilities, ids)


def compute_logprob(logits_V: torch.Tensor, token_id: int, num_top: int) -> TokenLogprob:
    """The log-probability of `token_id`, with the `num_top` most likely tokens."""
    return _logprobs(logits_V[None], [token_id], num_top)[0]


def compute_logprobs(logits_TV: torch.Tensor, token_ids: Sequence[int], num_top: int) -> list[TokenLogprob]:
    """Like `compute_logprob`, for each of `token_ids` and the matching row of the logits."""
    logprobs: list[TokenLogprob] = []
    for start in range(0, len(token_ids), _LOGPROB_ROWS):
        rows = token_ids[start : start + _LOGPROB_ROWS]
        logprobs += _logprobs(logits_TV[start : start + len(rows)], rows, num_top)
    return logprobs


def _logprobs(logits_TV: torch.Tensor, token_ids: Sequence[int], num_top: int) -> list[TokenLogprob]:
    logprobs_TV = logits_TV.float().log_softmax(-1)
    ids_T = torch.tensor(token_ids, device=logprobs_TV.device)
    chosen = logprobs_TV.gather(1, ids_T[:, None])[:, 0].tolist()
    values, ids = (part.tolist() for part in logprobs_TV.topk(min(num_top, logprobs_TV.shape[1])))
    tops = [tuple(zip(*parts, strict=True)) for parts in zip(ids, values, strict=True)]
    return [TokenLogprob(*parts) for parts in zip(token_ids, chosen, tops, strict=True)]
