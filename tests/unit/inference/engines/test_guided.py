"""Log-probabilities and structured output in the native engine."""

from __future__ import annotations

import asyncio
import json

import jsonschema
import pytest
import torch

from lmray.errors import DataError, LmrayError
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.engines.native import Native
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.inference.engines.conftest import NUM_NEW, STOP, greedy

SCHEMA = {
    "type": "object",
    "properties": {"city": {"enum": ["大阪", "Rome"]}, "n": {"type": "integer", "minimum": 0, "maximum": 99}},
    "required": ["city", "n"],
    "additionalProperties": False,
}


pytestmark = pytest.mark.usefixtures("way")


def stepped(model, *requests: Request, tokenizer=None, **changes) -> dict[str, list[TokenEvent]]:
    """The events of all `requests`, batched together. Raises a request's error."""
    told = {"stop_token_ids": STOP, "tokenizer": tokenizer}
    core = Native(**{"max_batch_size": 4, "max_length": 128, **changes}).make_core(model, **told)
    events: dict[str, list[TokenEvent]] = {request.id: [] for request in requests}
    for request in requests:
        core.add(request)
    while core.has_unfinished_requests:
        for request_id, outcome in core.step():
            if isinstance(outcome, LmrayError):
                raise outcome
            events[request_id].append(outcome)
    return events


def model_logprobs(model, ids: list[int]) -> torch.Tensor:
    """[T, V]: row t holds the log-probabilities of the token after t."""
    with torch.no_grad():
        return model(torch.tensor([ids])).logits[0].log_softmax(-1)


@pytest.mark.parametrize("prefill", [512, 7, 1])
def test_prompt_and_completion_logprobs_match_the_model(model, prompts, prefill):
    prompt = prompts[1]
    asked = SamplingParams(6, logprobs=2, prompt_logprobs=1)
    told = stepped(
        model,
        Request("before", prompt, SamplingParams(9)),  # fills the prefix cache
        Request("b", prompts[0], SamplingParams(9)),
        Request("a", prompt, asked),
        max_prefill_tokens=prefill,
    )
    events = told["a"]
    assert [event.token_id for event in told["before"]] == greedy(model, prompt, 9)
    answer = [event.token_id for event in events if event.token_id is not None]
    assert answer == greedy(model, prompt, 6)
    expected = model_logprobs(model, [*prompt, *answer])
    read = events[0].prompt_logprobs
    assert read is not None and read[0] is None
    assert [one.token_id for one in read[1:] if one] == list(prompt[1:])
    for place, told in enumerate([*read[1:], *(event.logprob for event in events)]):
        assert told is not None
        torch.testing.assert_close(told.logprob, float(expected[place, told.token_id]), atol=1e-4, rtol=0)
        assert told.top[0][0] == int(expected[place].argmax())
    assert [len(event.logprob.top) for event in events if event.logprob] == [2] * len(events)
    assert all(event.prompt_logprobs is None and event.prefill_s is None for event in events[1:])
    assert events[0].prefill_s is not None and events[0].prefill_s > 0


def test_stop_token_has_a_logprob_but_no_token_id(model, prompts):
    chosen = SamplingParams(9, logit_bias=((STOP[0], 1000.0),), logprobs=0)
    [event] = stepped(model, Request("a", prompts[0], chosen))["a"]
    assert (event.token_id, event.finish_reason) == (None, "stop")
    assert event.logprob is not None
    assert event.logprob.token_id == STOP[0]


def test_zero_max_tokens_only_prefills(model, prompts):
    full = (5,) * 128
    events = stepped(
        model,
        Request("a", prompts[0], SamplingParams(0, prompt_logprobs=0)),
        Request("b", full, SamplingParams(0)),
        Request("c", prompts[1], SamplingParams(NUM_NEW)),
    )
    assert events["a"] == [TokenEvent("a", None, "length", prompt_logprobs=events["a"][0].prompt_logprobs)]
    assert len(events["a"][0].prompt_logprobs or ()) == len(prompts[0])
    assert events["b"] == [TokenEvent("b", None, "length")]
    assert [event.token_id for event in events["c"]] == greedy(model, prompts[1])


@pytest.fixture
def guided(model):
    """Runs requests on an engine with a tokenizer."""
    pytest.importorskip("llguidance")
    return lambda *requests: stepped(model, *requests, tokenizer=tiny_tokenizer())


def grammar(schema: dict) -> str:
    held = {**schema, "x-guidance": {"whitespace_flexible": False}}
    return json.dumps({"grammars": [{"name": "json_schema", "json_schema": held}]})


@pytest.mark.parametrize("temperature", [0.0, 1.5])
def test_completion_matches_its_grammar_without_affecting_the_batch(guided, model, prompts, temperature):
    held = [
        Request(str(seed), prompts[seed], SamplingParams(99, temperature, seed=seed, grammar=grammar(SCHEMA)))
        for seed in range(3)
    ]
    events = guided(*held, Request("free", prompts[3], SamplingParams(NUM_NEW)))
    assert [event.token_id for event in events["free"] if event.token_id is not None] == greedy(model, prompts[3])
    for request in held:
        assert events[request.id][-1].finish_reason == "stop"
        ids = [event.token_id for event in events[request.id] if event.token_id is not None]
        jsonschema.validate(json.loads(tiny_tokenizer().decode(ids)), SCHEMA)


def test_invalid_grammar_fails_its_request(guided, prompts):
    with pytest.raises(DataError, match="grammar: cannot be enforced"):
        guided(Request("a", prompts[0], SamplingParams(9, grammar="start: missing")))


def test_invalid_grammar_does_not_affect_the_batch(model, prompts):
    pytest.importorskip("llguidance")
    told = {"stop_token_ids": STOP, "tokenizer": tiny_tokenizer()}
    core = Native(max_batch_size=3, max_length=128).make_core(model, **told)
    asked = [(0, None), (1, "start: missing"), (3, None)]
    for place, held in asked:
        core.add(Request(str(place), prompts[place], SamplingParams(NUM_NEW, grammar=held)))
    outcomes: dict[str, list] = {str(place): [] for place, _ in asked}
    while core.has_unfinished_requests:
        for request_id, outcome in core.step():
            outcomes[request_id].append(outcome)
    [error] = outcomes["1"]
    assert isinstance(error, LmrayError)
    for place in (0, 3):
        ids = [event.token_id for event in outcomes[str(place)] if event.token_id is not None]
        assert ids == greedy(model, prompts[place])


def test_engine_without_tokenizer_rejects_grammars(model, prompts):
    async def main() -> None:
        engine = Native(max_batch_size=1, max_length=128).start(model, stop_token_ids=STOP, threads=1)
        try:
            async for _ in engine.submit(Request("a", prompts[0], SamplingParams(9, grammar="start: /a/"))):
                pass
        finally:
            await engine.close()

    with pytest.raises(DataError, match="structured output"):
        asyncio.run(main())
