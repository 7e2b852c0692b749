"""Each version is prompted and decoded as it records, whichever version a request ends up with."""

from __future__ import annotations

import asyncio
import json
import shutil
from dataclasses import replace

import httpx
import pytest

from lmray.config.endpoint import RequestDefaults
from lmray.data.base import DataRow
from lmray.data.mappings.messages import Messages
from lmray.data.question import PosedQuestion
from lmray.data.tokenization.decisions import DecisionPrompt
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError
from lmray.inference.engines.base import TokenEvent
from lmray.inference.output.filters.regex import Regex
from lmray.inference.protocol.replies import ModelCard
from lmray.models.call import DECISION_ROUTE, ModelCall
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http.gateway import GatewaySettings, make_app, make_routed_app
from lmray.serve.http.routed_model import ModelTokenizers, RoutedModel
from lmray.serve.http.routing import ModelRouter
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.questions import TrainedQuestions
from lmray.serve.models.tokenizers import TEMPLATE, AdapterTokenizers
from lmray.serve.promotion_warnings import list_promotion_warnings
from lmray.store.artifacts.served import Canary, ServedAdapter
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.http.test_middleware import api_key
from tests.unit.serve.stores import FIT, SmallStore

USER = {"role": "user", "content": "hi"}
EXACT = ModelCall(decoding="greedy", system_message="Secret rules", max_answer_tokens=3)
BASE_SAMPLING = {"temperature": 0.7, "repetition_penalty": 1.1}
QUESTION = PosedQuestion("Team?", ("hr", "it", True), ("A", "B", "C"), "Team?\n\n")
FUNCTION = {"strict": False, "parameters": {"type": "object", "properties": {}}, "name": "route", "description": None}
TOOLS = [{"type": "function", "function": FUNCTION}]
SHOWS_ALL = "{{ tools | tojson }}{{ messages | tojson }}"


class Endpoint:
    """A gateway whose canary has all traffic, and its one replica."""

    def __init__(self, root, tokenizer, runner):
        self.runner = runner
        self.small = SmallStore(root)
        self.tokenizer = tokenizer
        self.requests = []
        self.broken = ""

    def register(self, *records, stage="production", template=None):
        folder = self.small.root / "folder"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for record in records:
            record.save(folder)
        if template is not None:
            (folder / TEMPLATE).write_text(template)
        return self.small.keep("app", stage, stage=stage)

    async def stream(self, request):
        if request.adapter == self.broken:
            raise ArtifactError("adapter", "is broken")
        self.requests.append(request)
        yield TokenEvent(request.id, (request.sampling.allowed_token_ids or (67,))[-1], "length")

    def start(self, **settings):
        store = self.small.store
        served = [ServedAdapter(artifact="*", stage="production", canary=Canary(share=1.0, stage="staging"))]
        catalog = AdapterCatalog(store, served, FIT)
        catalog.refresh()
        by_adapter = AdapterTokenizers(self.tokenizer, {}, catalog, store)
        tokenizers = ModelTokenizers(self.tokenizer, by_adapter, TrainedQuestions(store))
        settings.setdefault("sampling_defaults", BASE_SAMPLING)
        settings = GatewaySettings("tiny", 2048, aliases=lambda: catalog.aliases, page=False, **settings)
        self.canaries = Canaries(store, "e")
        model = RoutedModel(Fleet(self, catalog, self.canaries), settings, lambda: tokenizers)
        self.app = make_routed_app(ModelRouter([model]))

    def send(self, path, key="", **body):
        async def send():
            headers = {"Authorization": f"Bearer {key}"} if key else {}
            async with httpx.AsyncClient(
                transport=httpx.ASGITransport(self.app), base_url="http://127.0.0.1"
            ) as client:
                if not body:
                    return await client.get(path, headers=headers)
                return await client.post(path, json={"model": "app"} | body, headers=headers)

        return self.runner.run(send())

    def chat(self, **body):
        return self.send("/v1/chat/completions", **{"messages": [USER]} | body)

    def ask(self, **body):
        """Whether the prompt has the recorded message, the temperature, and the repetition penalty."""
        self.chat(**body).raise_for_status()
        sampling = self.requests[-1].sampling
        return "Secret rules" in self.prompt, sampling.temperature, sampling.repetition_penalty

    @property
    def prompt(self):
        return self.tokenizer.decode(self.requests[-1].prompt_ids)


@pytest.fixture
def endpoint(tmp_path, tokenizer):
    with asyncio.Runner() as runner:
        yield Endpoint(tmp_path, tokenizer, runner)


def test_the_version_fills_in_what_a_request_omits(endpoint):
    endpoint.register(EXACT)
    endpoint.start()

    assert endpoint.ask() == (True, 0, 1)
    request = endpoint.requests[-1]
    assert request.sampling.max_tokens == 2048 - len(request.prompt_ids)
    assert endpoint.send("/tokenize", messages=[USER]).json()["count"] == len(request.prompt_ids)
    assert endpoint.send("/v1/responses", input="hi").json()["temperature"] == 0
    assert endpoint.requests[-1].prompt_ids == request.prompt_ids

    assert endpoint.ask(temperature=None) == (True, 0, 1)
    assert endpoint.ask(temperature=1, repetition_penalty=1.2) == (True, 1, 1.2)
    assert endpoint.ask(messages=[{"role": "developer", "content": "Mine"}, USER]) == (False, 0, 1)
    assert endpoint.ask(model="tiny") == (False, 0.7, 1.1)


def test_a_request_that_makes_sense_only_with_sampling_is_sampled(endpoint):
    endpoint.register(EXACT)
    endpoint.start()
    assert endpoint.ask(seed=1, n=1, top_p=1, top_k=-1) == (True, 0, 1)
    for fields in ({"n": 2}, {"top_p": 0.9}, {"top_k": 5}, {"min_p": 0.1}):
        assert endpoint.ask(**fields) == (True, 0.7, 1)
        assert endpoint.ask(temperature=0, **fields) == (True, 0, 1)

    endpoint.start(sampling_defaults={"temperature": 1e-6})  # an export's
    assert endpoint.ask(n=2) == (True, 1, 1)


def test_a_version_that_was_scored_with_sampling_is_served_with_the_same(endpoint):
    endpoint.register(EXACT.with_temperature(0.4))
    endpoint.start(sampling_defaults=BASE_SAMPLING | {"top_p": 0.8, "top_k": 20})

    assert endpoint.ask() == (True, 0.4, 1)
    assert (endpoint.requests[-1].sampling.top_p, endpoint.requests[-1].sampling.top_k) == (1, 0)
    assert endpoint.send("/v1/responses", input="hi").json()["temperature"] == 0.4
    endpoint.send("/v1/completions", prompt="hi").raise_for_status()
    assert endpoint.requests[-1].sampling.temperature == 0.4
    assert endpoint.ask(temperature=0) == (True, 0, 1)
    assert endpoint.send("/v1/models/app").json()["call"]["request"]["temperature"] == 0.4


def test_a_version_that_leaves_it_open_and_one_without_a_record_sample_as_their_base_model(endpoint):
    endpoint.register()
    endpoint.register(ModelCall(max_answer_tokens=9), stage="staging")
    endpoint.start(sampling_defaults=BASE_SAMPLING | {"max_new_tokens": 8})

    assert endpoint.ask() == (False, 0.7, 1.1)
    assert endpoint.ask(temperature=0) == (False, 0, 1)
    assert endpoint.requests[-1].sampling.max_tokens > 9
    assert endpoint.ask(model="app@production", temperature=0) == (False, 0, 1.1)
    assert endpoint.requests[-1].sampling.max_tokens == 8


def test_a_job_overrides_the_defaults_or_turns_them_off(endpoint):
    endpoint.register(EXACT)
    endpoint.start(generation_config="ignore", sampling_defaults={})
    assert endpoint.ask() == (True, 1, 1)
    endpoint.start(request_defaults=RequestDefaults(from_version=False))
    assert endpoint.ask() == (False, 0.7, 1.1)
    endpoint.start(request_defaults=RequestDefaults(system_message=""))
    assert endpoint.ask() == (False, 0, 1) and "system" not in endpoint.prompt
    endpoint.start(request_defaults=RequestDefaults(system_message="Other", temperature=0.3))
    assert endpoint.ask() == (False, 0.3, 1) and "Other" in endpoint.prompt
    assert endpoint.ask(temperature=0.5) == (False, 0.5, 1)


def test_a_canary_has_its_own_template_and_leaves_to_production_what_it_cannot_render(endpoint):
    production = endpoint.register(EXACT, template=SHOWS_ALL)
    canary = endpoint.register(ModelCall(), stage="staging", template="canary {{ messages | tojson }}")
    endpoint.start()

    assert endpoint.ask() == (False, 0.7, 1.1) and endpoint.prompt.startswith("canary")
    assert endpoint.ask(tools=TOOLS, tool_choice="required") == (True, 0, 1)
    assert [request.adapter for request in endpoint.requests] == [canary.ref, production.ref]
    assert endpoint.chat(model="app@staging", tools=TOOLS, tool_choice="required").status_code == 400


def test_the_fallback_of_a_failed_canary_is_called_in_its_own_way(endpoint):
    production = endpoint.register(EXACT)
    endpoint.broken = endpoint.register(QUESTION, stage="staging").ref
    endpoint.start()

    response = endpoint.chat()
    usage = response.json()["usage"]
    assert "Secret rules" in endpoint.prompt and response.headers["x-lmray-version"] == production.id[:12]
    assert (usage["prompt_tokens"], usage["completion_tokens"]) == (len(endpoint.requests[-1].prompt_ids), 1)
    [comparison] = endpoint.canaries.report()
    assert (comparison["current"]["requests"], comparison["canary"]["requests"]) == (1, 1)

    streamed = endpoint.chat(stream=True, n=2).text
    assert streamed.count('"finish_reason":"length"') == 2 and '"true"' not in streamed


def test_a_fallback_with_the_same_prompt_is_asked_once(endpoint):
    endpoint.register(EXACT)
    endpoint.broken = endpoint.register(EXACT, stage="staging").ref
    endpoint.start()
    assert endpoint.ask() == (True, 0, 1) and len(endpoint.requests) == 1


def test_a_request_gets_the_prompt_of_the_same_training_row(endpoint):
    call = {"type": "function", "function": {"name": "route", "arguments": '{"b": 1, "a": null}'}}
    messages = [
        {"role": "developer", "content": "Rules", "name": "boss"},
        {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}], "name": "ann"},
        {"role": "assistant", "content": None, "tool_calls": [call], "reasoning": "hm", "name": "bot"},
        {"role": "tool", "content": "done", "name": "route", "tool_call_id": "1"},
    ]
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = "developer" + SHOWS_ALL
    endpoint.register(ModelCall(has_episodes=True), template=tokenizer.chat_template)
    endpoint.register(ModelCall(), template=tokenizer.chat_template, stage="staging")
    endpoint.start()

    endpoint.ask(messages=messages, tools=TOOLS, tool_choice="required")
    row = Messages().to_prompt(DataRow("row", {"messages": messages, "tools": TOOLS}))
    assert endpoint.prompt == tokenizer.decode(encode_prompt(tokenizer, row.messages, row.tools))

    for function in ({"name": "route", "extra": 1}, {"name": "route", "arguments": " ", "extra": 1}):
        endpoint.ask(messages=[USER, {"role": "assistant", "tool_calls": [{"function": function}]}, USER])
        assert '"arguments": {}' in endpoint.prompt

    flat = [{"type": "function"} | FUNCTION]
    endpoint.send("/v1/responses", input="hi", tools=flat, tool_choice="required").raise_for_status()
    assert json.dumps(TOOLS) in endpoint.prompt

    endpoint.ask(model="app@production", tools=TOOLS, tool_choice="required")
    assert "route" in endpoint.prompt and "strict" not in endpoint.prompt


def test_a_chat_with_a_decision_model_returns_its_label(endpoint):
    endpoint.register(QUESTION)
    endpoint.start()

    response = endpoint.chat(messages=[{"role": "system", "content": "Old"}, USER], temperature=1, max_tokens=9)
    [choice] = response.json()["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("true", "stop")
    assert set(response.headers["x-lmray-ignored"].split(", ")) == {"temperature", "messages.0"}
    assert endpoint.requests[-1].prompt_ids == DecisionPrompt(endpoint.tokenizer, QUESTION).encode("hi")

    assert endpoint.ask() == (False, 0, 1)
    assert '"content":"true"' in endpoint.chat(stream=True).text
    assert endpoint.send("/v1/responses", input="hi").json()["output"][0]["content"][0]["text"] == "true"
    assert endpoint.chat(response_format={"type": "json_object"}).json()["error"]["param"] == "response_format"
    assert endpoint.chat(logprobs=True).json()["error"]["param"] == "logprobs"


def test_filters_see_the_clients_text_and_not_the_supplied_message(endpoint):
    endpoint.register(EXACT)
    endpoint.start(filters=(Regex(pattern="Secret"), Regex(pattern="rules", replacement="x")))
    assert endpoint.ask() == (True, 0, 1)
    assert endpoint.chat(messages=[{"role": "user", "content": "Secret rules"}]).status_code == 400


def test_the_call_is_published_to_the_keys_that_may_use_the_model(endpoint):
    endpoint.register(replace(EXACT, input_columns=("title", "body")))
    endpoint.start(keys=(api_key("own"), api_key("other", models=("tiny",))))

    call = ModelCard.model_validate(endpoint.send("/v1/models/app", key="own").json()).call
    endpoint.send(call.route, key="own", **call.request).raise_for_status()
    assert endpoint.prompt.count("Secret rules") == 1 and "title: <TITLE>\nbody: <BODY>" in endpoint.prompt
    for path in ("/v1/models", "/v1/models/app", "/v1/models/tiny", "/v1/models/tiny:app"):
        for key in ("own", "other", ""):
            assert "Secret" not in endpoint.send(path, key=key).text


@pytest.mark.parametrize("keys", [(), (api_key("own"),)])
def test_only_an_admin_key_reads_the_system_message(endpoint, keys):
    endpoint.register(EXACT)
    endpoint.start(keys=keys)
    endpoint.app.state.auth.add_admin_keys((api_key("root"),))
    assert "Secret rules" in endpoint.send("/v1/models/app", key="root").text
    assert "Secret" not in endpoint.send("/v1/models/app", key="own").text

    supplied = endpoint.send("/tokenize", key="own", messages=[USER], return_token_strs=True).json()
    assert supplied["tokens"] is None and supplied["token_strs"] is None
    own = endpoint.send("/tokenize", key="own", messages=[{"role": "system", "content": "Mine"}, USER]).json()
    assert "Mine" in endpoint.tokenizer.decode(own["tokens"])


def test_the_card_asks_for_a_system_message_that_the_gateway_does_not_supply(endpoint):
    endpoint.register(EXACT)
    endpoint.start(request_defaults=RequestDefaults(from_version=False))
    assert endpoint.send("/v1/models/app").json()["call"]["request"]["messages"][0]["content"] == "<SYSTEM MESSAGE>"


def test_a_corrupt_record_is_an_error_and_not_a_missing_record(endpoint, caplog):
    endpoint.register(replace(EXACT, decoding="beam"))
    endpoint.start()
    assert endpoint.chat().status_code == 503 and not endpoint.requests
    assert "decoding" in caplog.text and "Secret" not in caplog.text


def test_a_promotion_says_how_the_call_changes(endpoint):
    def promote(*records):
        return " ".join(list_promotion_warnings(endpoint.small.artifacts, endpoint.register(*records), "production"))

    assert promote() == ""
    assert promote(ModelCall(input_columns=("a", "b"))) == ""
    assert "joined by" in promote(ModelCall(input_columns=("a", "b"), input_separator="\n"))
    warning = promote(replace(EXACT, labels=("hr", "law")))
    assert all(fact in warning for fact in ("greedy", "system message", "'a' and 'b'")) and "Secret" not in warning
    assert promote(replace(EXACT, labels=("law", "hr"), max_row_tokens=99, input_columns=("text",))) == ""
    warning = promote(QUESTION)
    assert all(fact in warning for fact in (DECISION_ROUTE, "'it'", "'law'"))
    assert "instructions" in promote(replace(QUESTION, instructions="Who?"))
    promote(EXACT.with_temperature(0.4))
    assert "temperature 0.7, not sampling at temperature 0.4" in promote(EXACT.with_temperature(0.7))
    assert "5,000" in promote(ModelCall(max_row_tokens=5000))


def test_a_canarys_call_is_compared_with_productions(endpoint):
    production = endpoint.register(EXACT)
    canary = endpoint.register(QUESTION, stage="staging")
    [warning] = list_promotion_warnings(endpoint.small.artifacts, canary, "staging")
    assert production.ref in warning and DECISION_ROUTE in warning


def test_a_canary_decides_with_its_own_template(endpoint):
    endpoint.register(QUESTION)
    endpoint.register(QUESTION, stage="staging", template="canary " + endpoint.tokenizer.chat_template)
    endpoint.start()
    endpoint.send("/v1/decisions", input="hi", questions=[QUESTION.to_request()])
    assert endpoint.prompt.startswith("canary")


def test_the_jobs_system_message_reaches_a_template_that_would_drop_it(endpoint):
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = "{% for turn in messages if turn.role != 'system' %}{{ turn.content }}{% endfor %}"
    settings = GatewaySettings("app", 256, request_defaults=RequestDefaults(system_message="Secret rules"))
    endpoint.app = make_app(endpoint, tokenizer, settings)
    assert endpoint.ask() == (True, 1, 1)
