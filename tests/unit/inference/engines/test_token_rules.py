"""Named log-probabilities, stop rules, cached tokens, traces and context errors, beyond the engines' contract."""

from __future__ import annotations

import json
import pickle
from dataclasses import replace

import pytest
import torch

from lmray.errors import ContextLengthError, DataError, RemoteError
from lmray.inference.engines._native.sampling import SamplingRow, sample_batch
from lmray.inference.engines._remote import engine as remote_engine
from lmray.inference.engines._remote.completions import TextCodec, TokenIdCodec
from lmray.inference.engines._remote.server import translate_status
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.inference.engines.conftest import STOP
from tests.unit.inference.engines.remote import Scripted, chunk, events, request, run
from tests.unit.inference.engines.vllm_server import NAME

RULES = {"stop_token_ids": (7,), "min_tokens": 1, "ignore_eos": True, "allowed_token_ids": (7,)}


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("min_tokens", {"min_tokens": -1}),
        ("min_tokens", {"min_tokens": 5}),
        ("logprob_token_ids", {"logprob_token_ids": tuple(range(257))}),
        *((name, {name: RULES[name], "grammar": "{}"}) for name in ("min_tokens", "ignore_eos", "allowed_token_ids")),
    ],
)
def test_contradictions_are_refused_by_name(name, fields):
    with pytest.raises(DataError) as caught:
        SamplingParams(4, **fields)
    assert caught.value.where == name


def test_named_logprobs_need_no_sort(monkeypatch):
    logits_NV = torch.randn(2, 50, generator=torch.Generator().manual_seed(0))
    rows = [SamplingRow(SamplingParams(1, logprob_token_ids=ids), {}) for ids in ((3, 4, 5), (9,))]
    for name in ("topk", "sort", "argsort"):
        monkeypatch.setattr(torch.Tensor, name, None)
    _, (_, logprob) = sample_batch(logits_NV, rows)
    assert logprob.top == ((9, pytest.approx(logits_NV[1].log_softmax(-1)[9].item())),)


def test_both_cores_answer_a_decision_in_one_step_and_follow_the_rules(way, model, prompts):
    core = Native(max_length=64).make_core(model, stop_token_ids=STOP)
    core.add(Request("decision", prompts[1], SamplingParams(1, logprob_token_ids=(5, 6))))
    ((_, event),) = core.step()
    assert not core.has_unfinished_requests
    with torch.no_grad():
        wanted = model(torch.tensor([prompts[1]])).logits[0, -1].log_softmax(-1)
    assert dict(event.logprob.top) == pytest.approx({one: wanted[one].item() for one in (5, 6)}, abs=1e-4)

    rules = {"allowed_token_ids": (7, 8), "stop_token_ids": (8,), "logit_bias": ((8, 50.0),), "min_tokens": 2}
    core.add(Request("ruled", prompts[1], SamplingParams(9, **rules)))
    found = []
    while core.has_unfinished_requests:
        found += [(event.token_id, event.finish_reason) for _, event in core.step()]
    assert found == [(7, None), (7, None), (None, "stop")]


def test_traceparent_is_sent_only_if_it_is_set(vllm, empty):
    server, url = vllm
    traceparent = f"00-{'a' * 32}-{'b' * 16}-01"

    async def ask(engine):
        await events(engine, replace(request(max_tokens=1), traceparent=traceparent))
        await events(engine, request(max_tokens=1))

    run(url, empty, ask)
    assert server.traceparents[-2:] == [traceparent, None]


def test_logprobs_that_the_server_did_not_compute_are_errors():
    def parse(top: dict[str, float], **sampling):
        choice = {"token_ids": [70], "logprobs": {"token_logprobs": [-1.0], "top_logprobs": [top]}}
        return list(TokenIdCodec(request(**sampling), STOP).parse(choice))

    with pytest.raises(DataError, match="logprob_token_ids"):  # a vLLM that ignores the field
        parse({"token_id:70": -1.0}, logprob_token_ids=(70, 71))
    with pytest.raises(RemoteError, match="most likely tokens"):  # beside a request that has it
        parse({"token_id:70": -1.0, "token_id:0": -9999.0}, logprobs=3)


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        ("allowed_token_ids", {"allowed_token_ids": tuple(range(1025))}),
        ("logit_bias", {"logit_bias": tuple((token_id, 1.0) for token_id in range(1025))}),
        ("stop_token_ids", {"stop_token_ids": tuple(range(10, 138)), "min_tokens": 1}),
    ],
)
def test_requests_that_would_overflow_vllms_tables_are_not_sent(name, fields):
    with pytest.raises(DataError, match=name):
        TokenIdCodec(request(**fields), STOP)


def test_text_only_server_gets_no_rules_for_tokens():
    tokenizer = tiny_tokenizer()
    for name, value in RULES.items():
        with pytest.raises(DataError, match=name):
            TextCodec(request(**{name: value}), tokenizer)


@pytest.mark.parametrize(
    ("card", "sent"),
    [
        ({"owned_by": "vllm"}, [0, 0.0, 1.0]),
        ({"owned_by": "support", "parent": "base"}, [0, 0.0, 1.0]),  # a team's fine-tuned model at lmray
        ({"owned_by": "openai"}, [None] * 3),
    ],
)
def test_neutral_values_reach_the_text_servers_that_know_them(empty, card, sent):
    class Owned(Scripted):
        async def models(self):
            return {"data": [{"id": "base", "owned_by": "lmray"}, {"id": NAME, **card}]}

    server = Owned(chunk(text="a", finish_reason="stop"))
    with listening(server.app()) as url:
        run(url, empty, lambda engine: events(engine, request()), tiny_tokenizer(), tokens="text")
    assert [server.bodies[0].get(name) for name in ("top_k", "min_p", "repetition_penalty")] == sent


def test_completion_ends_at_its_stop_token_although_the_server_goes_on_and_sends_no_usage(empty, monkeypatch):
    monkeypatch.setattr(remote_engine, "DRAIN_TIMEOUT_S", 0.01)
    monkeypatch.setattr("lmray.inference.engines._remote.streaming.DRAIN_TIMEOUT_S", 0.01)
    with listening(Scripted(chunk(token_ids=[70, 71]), chunk(token_ids=[72]), hangs=True).app()) as url:
        found = run(url, empty, lambda engine: events(engine, request(stop_token_ids=(71,))))
    assert [(event.token_id, event.finish_reason) for event in found] == [(70, None), (None, "stop")]


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ({"message": "too long", "code": "context_length_exceeded"}, ContextLengthError),
        ({"message": "too long", "type": "exceed_context_size_error"}, ContextLengthError),
        ({"message": "This model's maximum context length is 64 tokens."}, ContextLengthError),
        ({"message": "The decoder prompt is longer than the maximum model length of 64."}, ContextLengthError),
        ({"message": "temperature is too high"}, DataError),
    ],
)
def test_servers_word_for_a_long_prompt_is_recognized_and_survives_pickling(error, kind):
    found = translate_status(400, json.dumps({"error": error}).encode(), "url")
    copy = pickle.loads(pickle.dumps(found))
    assert type(copy) is kind and error["message"] in str(copy)
