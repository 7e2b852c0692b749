"""Token sampling for a batch of requests, on the device of the logits and with one transfer to the host.

Logits are first processed (repetition penalty, frequency and presence penalties, logit bias, masks), then sampled
with temperature, `top_k`, `top_p` and `min_p`, in the order of `transformers`. Each request draws its own
random numbers on the host, and its token is found by inverse CDF in float64, so it does not depend on the other rows.

Shapes: N rows, V vocabulary, K candidates of a row, T prompt tokens.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch

from lmray.inference.engines._native.grammar import GrammarMatcher
from lmray.inference.engines.base import Request, SamplingParams, TokenLogprob
from lmray.models.ops.transfer import copy_to_device

NUM_CANDIDATES = 256
"""On a CPU, nucleus sampling considers this many top tokens, and sorts all only if the cutoff lies beyond."""
MAX_LOGITS = 2**24
"""Logits that are sampled from at once, which bounds the temporaries. A CPU takes rows together only if they have the
same `top_k`: otherwise one row, which fits its cache."""
_LOGPROB_ROWS = 128
"""Prompt positions per log-softmax call."""

Sampled = tuple[int, TokenLogprob | None]
"""A token and, if requested, its log-probability."""


class SamplingRow(NamedTuple):
    """What a request's next token depends on, besides the logits."""

    sampling: SamplingParams
    counts: Mapping[int, int]
    """Each token's count in the completion."""
    prompt: frozenset[int] = frozenset()
    allowed_V: np.ndarray | None = None
    uniform: float = 0.0
    """The random number, from 0 to 1."""
    banned: frozenset[int] = frozenset()
    """The stop tokens, until the completion has `min_tokens`."""


class TokenSampler:
    """The sampling state of one request: its random generator, token counts and grammar state."""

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

    def record_prompt_logprobs(self, logits_TV: torch.Tensor, start: int = 0) -> None:
        """Record prompt log-probabilities from the logits at positions `start` onward, replacing earlier ones."""
        assert self._sampling.prompt_logprobs is not None
        following = self._prompt_ids[start + 1 : start + 1 + len(logits_TV)]
        del self._prompt_logprobs[start + 1 :]
        self._prompt_logprobs += compute_logprobs(logits_TV, following, self._sampling.prompt_logprobs)

    def prompt_logprobs(self) -> tuple[TokenLogprob | None, ...] | None:
        """Log-probability of each prompt token (None for the first), if requested."""
        return None if self._sampling.prompt_logprobs is None else tuple(self._prompt_logprobs)

    def prepare(self, banned: frozenset[int] = frozenset()) -> SamplingRow:
        """The inputs of `sample_batch` for the next token. Raises DataError if the grammar cannot be enforced."""
        allowed_V = None if self.matcher is None else self.matcher.compute_mask()
        return SamplingRow(self._sampling, self._counts, self._prompt, allowed_V, self.random.random(), banned)

    def accept(self, token_id: int) -> None:
        self._counts[token_id] += 1
        if self.matcher is not None:
            self.matcher.accept_token(token_id)

    def sample(self, logits_V: torch.Tensor, greedy: int | None = None) -> Sampled:
        """Sample and accept one token, outside a batch. `greedy` is not needed."""
        (sampled,) = sample_batch(logits_V[None], [self.prepare()])
        if sampled is None:
            raise ValueError("the logits are NaN")
        self.accept(sampled[0])
        return sampled


def sample_batch(logits_NV: torch.Tensor, rows: Sequence[SamplingRow]) -> list[Sampled | None]:
    """The next token of each row; None where the logits are NaN."""
    max_N, tokens_N = logits_NV.max(dim=-1)
    for indices in _group_rows(rows, logits_NV):
        group = [rows[index] for index in indices]
        indices_N = copy_to_device(indices, logits_NV.device)
        scores_NV = logits_NV.index_select(0, indices_N).float()
        _process_in_place(scores_NV, group)
        drawn_N = _draw_tokens(scores_NV, group) if group[0].sampling.temperature > 0 else scores_NV.argmax(dim=-1)
        tokens_N.index_copy_(0, indices_N, drawn_N)
    table = torch.stack([max_N.double(), tokens_N.double()], dim=1)
    nums_top = [_count_top(row.sampling) for row in rows if row.sampling.logprobs is not None]
    num_top = min(max(nums_top, default=0), logits_NV.shape[1])
    if nums_top:
        named = [row.sampling.logprob_token_ids for row in rows]
        table = torch.cat([table, _tabulate_logprobs(logits_NV, tokens_N, num_top, named)], dim=1)
    sampled: list[Sampled | None] = []
    for row, (largest, token, *values) in zip(rows, table.tolist(), strict=True):
        logprob = None
        if row.sampling.logprob_token_ids:
            logprob = _read_named_logprobs(int(token), values, num_top, row.sampling.logprob_token_ids)
        elif row.sampling.logprobs is not None:
            logprob = _read_logprob(int(token), values[: 1 + 2 * num_top], row.sampling.logprobs)
        sampled.append(None if math.isnan(largest) else (int(token), logprob))
    return sampled


def _count_top(sampling: SamplingParams) -> int:
    """The number of most likely tokens that have to be found for the log-probabilities."""
    return 0 if sampling.logprob_token_ids else sampling.logprobs or 0


def _group_rows(rows: Sequence[SamplingRow], logits_NV: torch.Tensor) -> Iterator[list[int]]:
    """The indices of the rows whose token is not the argmax of their logits, in groups that are sampled alike."""
    vocab_size = logits_NV.shape[1]
    groups: dict[tuple[bool, bool, int], list[int]] = defaultdict(list)
    for index, row in enumerate(rows):
        is_random = row.sampling.temperature > 0
        host_top_k = _get_top_k(row.sampling, vocab_size) if logits_NV.is_cpu else vocab_size
        if is_random or row.banned or not has_no_logit_processors(row.sampling):
            groups[is_random, _truncates(row.sampling, vocab_size), host_top_k].append(index)
    for (*_, host_top_k), indices in groups.items():
        size = 1 if logits_NV.is_cpu and host_top_k == vocab_size else max(1, MAX_LOGITS // vocab_size)
        yield from (indices[start : start + size] for start in range(0, len(indices), size))


def _truncates(sampling: SamplingParams, vocab_size: int) -> bool:
    return _get_top_k(sampling, vocab_size) < vocab_size or sampling.top_p < 1.0 or sampling.min_p > 0.0


def _get_top_k(sampling: SamplingParams, vocab_size: int) -> int:
    return min(sampling.top_k or vocab_size, vocab_size)


def has_no_logit_processors(sampling: SamplingParams) -> bool:
    """Whether `_process_in_place` would leave the logits unchanged."""
    penalties = (sampling.repetition_penalty, sampling.frequency_penalty, sampling.presence_penalty)
    is_masked = sampling.grammar is not None or sampling.allowed_token_ids
    return penalties == (1.0, 0.0, 0.0) and not sampling.logit_bias and not is_masked


def _process_in_place(scores_NV: torch.Tensor, rows: Sequence[SamplingRow]) -> None:
    """The repetition penalty (Keskar et al. 2019, equation 2) covers prompt and completion; frequency and presence
    penalties cover the completion, as OpenAI defines them."""
    factors: list[dict[int, float]] = []
    shifts: list[dict[int, float]] = []
    for sampling, counts, prompt, *_ in rows:
        seen = prompt | counts.keys() if sampling.repetition_penalty != 1.0 else ()
        factors.append(dict.fromkeys(seen, sampling.repetition_penalty))
        shifts.append(_sum_shifts(sampling, counts))
    flat = scores_NV.view(-1)
    if any(factors):
        indices, penalties = _flatten_entries(factors, scores_NV)
        values = flat.index_select(0, indices)
        flat.index_copy_(0, indices, torch.where(values > 0, values / penalties, values * penalties))
    if any(shifts):
        flat.index_add_(0, *_flatten_entries(shifts, scores_NV))
    finite = torch.finfo(scores_NV.dtype)
    scores_NV.clamp_(finite.min, finite.max)  # a penalty can overflow the dtype, and inf - inf is NaN
    _mask_in_place(scores_NV, rows)


def _mask_in_place(scores_NV: torch.Tensor, rows: Sequence[SamplingRow]) -> None:
    """Rule out the tokens that `allowed_token_ids`, `min_tokens` or a grammar forbid."""
    flat = scores_NV.view(-1)
    if limited := [number for number, row in enumerate(rows) if row.sampling.allowed_token_ids]:
        indices = _flatten_ids([row.sampling.allowed_token_ids for row in rows], scores_NV)
        allowed = flat.index_select(0, indices)
        scores_NV.index_fill_(0, copy_to_device(limited, scores_NV.device), -torch.inf)
        flat.index_copy_(0, indices, allowed)
    if any(row.banned for row in rows):
        flat.index_fill_(0, _flatten_ids([row.banned for row in rows], scores_NV), -torch.inf)
    if any(row.allowed_V is not None for row in rows):
        everything_V = np.ones(scores_NV.shape[1], dtype=np.bool_)
        allowed_NV = np.stack([everything_V if row.allowed_V is None else row.allowed_V for row in rows])
        scores_NV.masked_fill_(copy_to_device(~allowed_NV, scores_NV.device), -torch.inf)


def _sum_shifts(sampling: SamplingParams, counts: Mapping[int, int]) -> dict[int, float]:
    """What frequency penalty, presence penalty and logit bias add, by token."""
    shifts: dict[int, float] = defaultdict(float)
    if sampling.frequency_penalty or sampling.presence_penalty:
        for token, count in counts.items():
            shifts[token] -= sampling.frequency_penalty * count + sampling.presence_penalty
    for token, bias in sampling.logit_bias:
        shifts[token] += bias
    return shifts


def _flatten_entries(
    entries: Sequence[Mapping[int, float]], like_NV: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Each row's values by token, as indices into the flattened `like_NV` and values, on its device."""
    values = [np.fromiter(row.values(), np.float64) for row in entries]
    return _flatten_ids(entries, like_NV), copy_to_device(np.concatenate(values), like_NV.device, like_NV.dtype)


def _flatten_ids(token_ids: Sequence[Collection[int]], like_NV: torch.Tensor) -> torch.Tensor:
    """Each row's tokens as indices into the flattened `like_NV`, on its device."""
    indices = [np.fromiter(row, np.int64) + number * like_NV.shape[1] for number, row in enumerate(token_ids)]
    return copy_to_device(np.concatenate(indices), like_NV.device)


def _draw_tokens(scores_NV: torch.Tensor, rows: Sequence[SamplingRow]) -> torch.Tensor:
    """(N,) tokens by inverse CDF: over the candidates from the most likely one, or if no row truncates, by id."""
    vocab_size = scores_NV.shape[1]
    settings = [
        (sampling.temperature, uniform, _get_top_k(sampling, vocab_size), sampling.top_p, sampling.min_p)
        for sampling, *_, uniform, _ in rows
    ]
    temperature_N1, uniform_N1, *cutoffs = copy_to_device(settings, scores_NV.device, torch.float64).split(1, dim=1)
    if not _truncates(rows[0].sampling, vocab_size):
        cumulative_NV = _softmax(scores_NV, temperature_N1).cumsum(dim=-1)
        return _invert_cdf(cumulative_NV, cumulative_NV[:, -1:], uniform_N1)[:, 0]
    sorted_NK, ids_NK = _sort_candidates(scores_NV, temperature_N1, rows[0].sampling)
    cumulative_NK = sorted_NK.cumsum(dim=-1)
    last_N1 = _find_last_kept(sorted_NK, cumulative_NK, *cutoffs, vocab_size=vocab_size)
    return ids_NK.gather(1, _invert_cdf(cumulative_NK, cumulative_NK.gather(1, last_N1), uniform_N1))[:, 0]


def _softmax(scores_NK: torch.Tensor, temperature_N1: torch.Tensor) -> torch.Tensor:
    shifted_NK = scores_NK.double() - scores_NK.amax(dim=-1, keepdim=True)
    return shifted_NK.div_(temperature_N1).softmax(dim=-1)


def _sort_candidates(
    scores_NV: torch.Tensor, temperature_N1: torch.Tensor, first: SamplingParams
) -> tuple[torch.Tensor, torch.Tensor]:
    """(N, K) probabilities and token ids, most likely first. A GPU sorts all tokens, because it would have to wait to
    see if fewer do; stably, so that ties do not depend on the batch."""
    vocab_size = scores_NV.shape[1]
    if scores_NV.is_cpu and (top_k := _get_top_k(first, vocab_size)) < vocab_size:
        top_NK, ids_NK = scores_NV.topk(top_k)
        return _softmax(top_NK, temperature_N1), ids_NK
    probabilities_NV = _softmax(scores_NV, temperature_N1)
    if scores_NV.is_cpu:
        top_1K, ids_1K = probabilities_NV.topk(min(NUM_CANDIDATES, vocab_size))
        if top_1K.sum() >= first.top_p or top_1K[0, -1] < first.min_p * top_1K[0, 0]:
            return top_1K, ids_1K
    ids_NV = scores_NV.argsort(dim=-1, descending=True, stable=True)
    return probabilities_NV.gather(1, ids_NV), ids_NV


def _find_last_kept(
    sorted_NK: torch.Tensor,
    cumulative_NK: torch.Tensor,
    top_k_N1: torch.Tensor,
    top_p_N1: torch.Tensor,
    min_p_N1: torch.Tensor,
    *,
    vocab_size: int,
) -> torch.Tensor:
    """(N, 1) the index of the last candidate within all cutoffs. `top_p` keeps the fewest tokens that reach that
    fraction of what `top_k` has left."""
    by_top_k_N1 = top_k_N1.long().clamp_(max=sorted_NK.shape[1]) - 1
    mass_N1 = top_p_N1 * torch.where(top_k_N1 < vocab_size, cumulative_NK.gather(1, by_top_k_N1), 1.0)
    by_top_p_N1 = torch.searchsorted(cumulative_NK, mass_N1)
    by_min_p_N1 = (sorted_NK >= min_p_N1 * sorted_NK[:, :1]).sum(dim=-1, keepdim=True) - 1
    return by_top_k_N1.minimum(by_top_p_N1).minimum(by_min_p_N1).clamp_(min=0)


def _invert_cdf(cumulative_NK: torch.Tensor, total_N1: torch.Tensor, uniform_N1: torch.Tensor) -> torch.Tensor:
    """(N, 1) the index at which the running sum passes the fraction `uniform_N1` of `total_N1`."""
    below_total_N1 = uniform_N1.clamp(max=1 - 2**-52) * total_N1
    return torch.searchsorted(cumulative_NK, below_total_N1, right=True).clamp_(max=cumulative_NK.shape[1] - 1)


def compute_logprobs(logits_TV: torch.Tensor, token_ids: Sequence[int], num_top: int) -> list[TokenLogprob]:
    """The log-probability of each of `token_ids` in its row of the logits, with the `num_top` most likely tokens."""
    logprobs: list[TokenLogprob] = []
    for start in range(0, len(token_ids), _LOGPROB_ROWS):
        rows = token_ids[start : start + _LOGPROB_ROWS]
        ids_N = copy_to_device(rows, logits_TV.device)
        table = _tabulate_logprobs(logits_TV[start : start + len(rows)], ids_N, num_top).tolist()
        logprobs += [_read_logprob(token, values, num_top) for token, values in zip(rows, table, strict=True)]
    return logprobs


def _tabulate_logprobs(
    logits_NV: torch.Tensor, ids_N: torch.Tensor, num_top: int, named: Sequence[Sequence[int]] = ()
) -> torch.Tensor:
    """A float64 table with a row for each of `ids_N`: that token's log-probability, then id and log-probability of each
    top token, then the log-probabilities of the row's `named` tokens, padded to the same number."""
    logprobs_NV = logits_NV.float().log_softmax(-1)
    columns = [logprobs_NV.gather(1, ids_N[:, None]).double()]
    if num_top:
        values_NK, ids_NK = logprobs_NV.topk(min(num_top, logprobs_NV.shape[1]))
        columns.append(torch.stack([ids_NK.double(), values_NK.double()], dim=2).flatten(1))
    if width := max(map(len, named), default=0):
        padded = [[*token_ids, *[0] * (width - len(token_ids))] for token_ids in named]
        columns.append(logprobs_NV.gather(1, copy_to_device(padded, logprobs_NV.device)).double())
    return torch.cat(columns, dim=1)


def _read_logprob(token_id: int, values: Sequence[float], num_top: int) -> TokenLogprob:
    """A token's log-probabilities from its row of `_tabulate_logprobs`, which may have more top tokens."""
    top = tuple(zip(map(int, values[1::2]), values[2::2], strict=True))
    return TokenLogprob(token_id, values[0], top[:num_top])


def _read_named_logprobs(token_id: int, values: Sequence[float], num_top: int, named: Sequence[int]) -> TokenLogprob:
    """Like `_read_logprob`, with the `named` tokens in place of the table's `num_top` top tokens."""
    entries = zip(named, values[1 + 2 * num_top :], strict=False)  # without the padding
    return TokenLogprob(token_id, values[0], tuple(sorted(entries, key=lambda entry: -entry[1])))
