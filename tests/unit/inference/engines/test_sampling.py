"""Sampling against the logits warpers of `transformers`."""

from __future__ import annotations

import random
from collections import Counter

import pytest
import torch
from transformers.generation.logits_process import (
    MinPLogitsWarper,
    RepetitionPenaltyLogitsProcessor,
    TemperatureLogitsWarper,
    TopKLogitsWarper,
    TopPLogitsWarper,
)

from lmray.errors import DataError
from lmray.inference.engines._native.sampling import (
    NUM_CANDIDATES,
    SamplingRow,
    TokenSampler,
    _draw_tokens,
    _process_in_place,
    compute_logprobs,
    sample_batch,
)
from lmray.inference.engines.base import Request, SamplingParams

pytestmark = pytest.mark.integration

VOCABULARY = 2 * NUM_CANDIDATES
GRID = [(place + 0.5) / 4000 for place in range(4000)]


def sample_token(logits_V: torch.Tensor, sampling: SamplingParams, uniform: float) -> int:
    """Sample from one row of processed logits at `uniform` (0 to 1). `temperature` must be above 0."""
    scores_1V = logits_V[None].clamp(max=torch.finfo(logits_V.dtype).max)
    return int(_draw_tokens(scores_1V, [SamplingRow(sampling, {}, uniform=uniform)]))


def logits(spread: float) -> torch.Tensor:
    return torch.randn(VOCABULARY, generator=torch.Generator().manual_seed(0)) * spread


def expected(logits_V: torch.Tensor, sampling: SamplingParams) -> torch.Tensor:
    scores = logits_V.double()[None]
    unused = torch.zeros(1, 1, dtype=torch.long)
    scores = TemperatureLogitsWarper(sampling.temperature)(unused, scores)
    if sampling.top_k:
        scores = TopKLogitsWarper(sampling.top_k)(unused, scores)
    if sampling.top_p < 1:
        scores = TopPLogitsWarper(sampling.top_p)(unused, scores)
    if sampling.min_p:
        scores = MinPLogitsWarper(sampling.min_p)(unused, scores)
    return scores.softmax(-1)[0]


@pytest.mark.parametrize("spread", [0.1, 3.0], ids=["flat", "peaked"])
@pytest.mark.parametrize(
    "sampling",
    [
        SamplingParams(1, temperature=1.0),
        SamplingParams(1, temperature=0.5),
        SamplingParams(1, temperature=1.0, top_k=5),
        SamplingParams(1, temperature=1.0, top_p=0.9),
        SamplingParams(1, temperature=1.5, top_k=40, top_p=0.5),
        SamplingParams(1, temperature=1.0, top_p=0.01),
        SamplingParams(1, temperature=1.0, top_k=10 * VOCABULARY),
        SamplingParams(1, temperature=1.0, min_p=0.1),
        SamplingParams(1, temperature=1.0, min_p=0.9, top_p=0.99),
        SamplingParams(1, temperature=2.0, min_p=0.3, top_k=30),
    ],
    ids=str,
)
def test_token_frequencies_match_transformers(sampling, spread):
    logits_V = logits(spread)
    sample_tokens = torch.bincount(
        torch.tensor([sample_token(logits_V, sampling, uniform) for uniform in GRID]), minlength=VOCABULARY
    )
    probability = expected(logits_V, sampling)
    torch.testing.assert_close(sample_tokens.double() / len(GRID), probability, atol=2 / len(GRID), rtol=0)
    assert not sample_tokens[probability == 0].any()


@pytest.mark.parametrize("uniform", [0.0, 1.0 - 2**-53])
def test_extreme_uniform_values_yield_tokens(uniform):
    for sampling in (SamplingParams(1, temperature=1.0), SamplingParams(1, temperature=1.0, top_k=3, top_p=0.7)):
        assert 0 <= sample_token(logits(1.0), sampling, uniform) < VOCABULARY


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("max_tokens", -1),
        ("temperature", -0.1),
        ("temperature", float("nan")),
        ("top_p", -0.1),
        ("top_p", 1.1),
        ("top_k", -1),
        ("min_p", 1.1),
        ("repetition_penalty", 0.0),
        ("repetition_penalty", 1e-300),
        ("repetition_penalty", 101.0),
        ("frequency_penalty", float("inf")),
        ("presence_penalty", float("nan")),
        ("logprobs", -1),
        ("prompt_logprobs", -1),
    ],
)
def test_out_of_range_values_are_rejected_by_name(field, value):
    with pytest.raises(DataError, match=rf"{field}: is {value}"):
        SamplingParams(**{"max_tokens": 1, field: value})


@pytest.mark.parametrize("told", [{"temperature": 1e-310}, {"temperature": 1e-6}, {"temperature": 1.0, "top_p": 0.0}])
def test_effectively_greedy_parameters_become_greedy(told):
    assert SamplingParams(1, **told) == SamplingParams(1, temperature=0.0)


def process_logits(logits_V, sampling, counts, *, prompt=frozenset(), allowed_V=None):
    """Returns one row of logits with the penalties, the logit bias and the grammar's mask applied."""
    scores_1V = logits_V[None].clone()
    row = SamplingRow(sampling, counts, prompt, None if allowed_V is None else allowed_V.numpy())
    _process_in_place(scores_1V, [row])
    return scores_1V[0]


def test_repetition_penalty_matches_transformers():
    logits_V, seen = logits(3.0), [3, 3, 8, 11]
    sampling = SamplingParams(1, repetition_penalty=1.3)
    found = process_logits(logits_V, sampling, Counter(seen[2:]), prompt=frozenset(seen[:2]))
    expected_V = RepetitionPenaltyLogitsProcessor(1.3)(torch.tensor([seen]), logits_V.clone()[None])[0]
    torch.testing.assert_close(found, expected_V)


def test_frequency_and_presence_penalties_ignore_the_prompt():
    sampling = SamplingParams(1, frequency_penalty=0.5, presence_penalty=0.25)
    found = process_logits(torch.zeros(6), sampling, Counter([2, 2, 2, 5]), prompt=frozenset([1]))
    assert found.tolist() == [0.0, 0.0, -1.75, 0.0, 0.0, -0.75]


def test_logit_bias_and_grammar_mask_are_applied():
    allowed_V = torch.tensor([True, False, True])
    found = process_logits(
        torch.zeros(3), SamplingParams(1, logit_bias=((0, 1.5), (1, 100.0))), Counter(), allowed_V=allowed_V
    )
    assert found.tolist() == [1.5, -torch.inf, 0.0]


def test_penalties_do_not_overflow_logits():
    logits_V = torch.tensor([3e38, -3e38, 0.0])
    for penalty in (0.01, 100.0):
        found = process_logits(logits_V, SamplingParams(1, repetition_penalty=penalty), Counter([0, 1]))
        assert found.isfinite().all()
        assert sample_token(found, SamplingParams(1, temperature=1e-4, min_p=0.5), 0.5) == 0


@pytest.mark.parametrize("cut", [{}, {"min_p": 0.5}, {"top_p": 0.5}, {"top_k": 1, "min_p": 1.0}], ids=str)
def test_infinite_logit_is_always_sampled(cut):
    logits_V = torch.tensor([0.0, torch.inf, -torch.inf])
    assert sample_token(logits_V, SamplingParams(1, temperature=0.7, **cut), 0.9) == 1


def sample_tokens(sampling: SamplingParams, num: int) -> torch.Tensor:
    """Counts of four tokens over `num` one-token completions, each with its own seed."""
    logits_V = torch.tensor([1.0, 0.0, -1.0, 0.5])
    choosers = (
        TokenSampler(Request("r", (0,), SamplingParams(**{**vars(sampling), "seed": seed}))) for seed in range(num)
    )
    chosen = [sampler.sample(logits_V, 0)[0] for sampler in choosers]
    return torch.bincount(torch.tensor(chosen), minlength=4).double()


@pytest.mark.parametrize(
    "sampling",
    [
        SamplingParams(1, temperature=0.7),
        SamplingParams(1, temperature=1.0, logit_bias=((2, 2.0), (0, -1.0))),
        SamplingParams(1, temperature=1.0, repetition_penalty=2.0),
        SamplingParams(1, temperature=1.3, min_p=0.3),
    ],
    ids=str,
)
def test_seeded_samples_pass_a_chi_squared_test(sampling):
    """With 3 degrees of freedom, the statistic exceeds 16.3 for one in 1000 seed sets; these seeds are fixed."""
    logits_V = process_logits(torch.tensor([1.0, 0.0, -1.0, 0.5]), sampling, Counter(), prompt=frozenset([0]))
    expected_V = 4000 * expected(logits_V, sampling)
    counts_V, possible_V = sample_tokens(sampling, 4000), expected_V > 0
    assert not counts_V[~possible_V].any()
    statistic = ((counts_V - expected_V).square() / expected_V)[possible_V].sum()
    assert statistic < 16.3


def test_penalties_track_generated_tokens():
    sampler = TokenSampler(Request("r", (1,), SamplingParams(9, frequency_penalty=1.0)))
    logits_V = torch.tensor([2.7, 1.1, 0.0])
    assert [sampler.sample(logits_V, 0)[0] for _ in range(6)] == [0, 0, 1, 0, 1, 2]


def test_logprobs_come_from_the_raw_distribution():
    logits_V = logits(2.0)
    sampling = SamplingParams(1, temperature=0.1, logit_bias=((7, 100.0),), logprobs=3)
    token, told = TokenSampler(Request("r", (1,), sampling)).sample(logits_V, int(logits_V.argmax()))
    own = logits_V.log_softmax(0)
    assert token == 7
    assert told == compute_logprobs(logits_V[None], [7], 3)[0]
    assert told is not None and told.logprob == pytest.approx(float(own[7]))
    assert [one for one, _ in told.top] == own.topk(3).indices.tolist()
    assert [value for _, value in told.top] == pytest.approx(own.topk(3).values.tolist())
    assert TokenSampler(Request("r", (1,), SamplingParams(1))).sample(logits_V, 0)[1] is None


def test_prompt_logprobs_are_conditioned_on_earlier_tokens():
    generator = torch.Generator().manual_seed(1)
    logits_TV, prompt_ids = torch.randn(300, 9, generator=generator), tuple(place % 9 for place in range(300))
    sampler = TokenSampler(Request("r", prompt_ids, SamplingParams(1, prompt_logprobs=2)))
    sampler.record_prompt_logprobs(torch.randn(40, 9, generator=generator))  # recomputed from the start below
    for start, end in ((0, 30), (30, 31), (31, 300)):
        sampler.record_prompt_logprobs(logits_TV[start:end], start)
    told = sampler.prompt_logprobs()
    assert told is not None
    assert told[0] is None
    assert len(told) == 300
    for place in (1, 29, 30, 31, 32, 127, 128, 129, 299):
        assert told[place] == compute_logprobs(logits_TV[place - 1][None], [prompt_ids[place]], 2)[0]
    assert TokenSampler(Request("r", prompt_ids, SamplingParams(1))).prompt_logprobs() is None


def test_seeds_of_opposite_sign_give_different_samples():
    """The choices of one request have consecutive seeds, which may straddle zero."""
    logits = torch.zeros(VOCABULARY)

    def sample_tokens(seed: int) -> list[int]:
        sampler = TokenSampler(Request("r", (0,), SamplingParams(8, temperature=1.0, seed=seed)))
        return [sampler.sample(logits, 0)[0] for _ in range(8)]

    assert len({tuple(sample_tokens(seed)) for seed in range(-3, 4)}) == 7 and sample_tokens(-2) == sample_tokens(-2)


def make_mixed_rows() -> list[SamplingRow]:
    allowed_V = (torch.arange(VOCABULARY) % 3 == 0).numpy()
    settings = [
        {},
        {"repetition_penalty": 1.5, "logprobs": 2},
        {"temperature": 0.7, "logprobs": 0},
        {"temperature": 1.3, "top_k": 7, "frequency_penalty": 0.5, "logprobs": 5},
        {"temperature": 1.0, "top_p": 0.9, "logit_bias": ((3, 4.0), (5, -100.0))},
        {"temperature": 2.0, "min_p": 0.2, "presence_penalty": 1.0},
        {"temperature": 1.0, "top_k": 40, "top_p": 0.5},
    ]
    draw = random.Random(0)
    return [
        SamplingRow(
            SamplingParams(1, **one), Counter(draw.choices(range(20), k=9)), frozenset({1, 30}), mask, draw.random()
        )
        for one in settings * 5
        for mask in (None, allowed_V)
    ]


def test_a_row_gets_the_same_token_in_any_batch(monkeypatch):
    """As on a GPU, which takes many rows at once. The naive twin is the one-row path that the tests above check."""
    rows = make_mixed_rows()
    logits_NV = 3 * torch.randn(len(rows), VOCABULARY, generator=torch.Generator().manual_seed(0))
    logits_NV[4, 9] = torch.nan
    alone = [sample_batch(logits_NV[index, None], [row])[0] for index, row in enumerate(rows)]
    assert alone[4] is None and len({sampled[0] for sampled in alone if sampled}) > 30
    assert sample_batch(logits_NV, rows) == alone
    monkeypatch.setattr(torch.Tensor, "is_cpu", False)
    assert sample_batch(logits_NV, rows) == alone
    assert sample_batch(logits_NV.flip(0), rows[::-1]) == alone[::-1]
    tied_NV = logits_NV.round()
    assert [one and one[0] for one in sample_batch(tied_NV, rows)] == [
        one and one[0] for index, row in enumerate(rows) for one in sample_batch(tied_NV[index, None], [row])
    ]
