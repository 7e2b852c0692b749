"""`/v1/decisions` over replicas with known log-probabilities: its fields, and whose prompt and temperature apply."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from copy import copy
from dataclasses import replace
from unittest.mock import Mock, patch

import httpx
import pytest

from lmray.data.question import Calibration, PosedQuestion
from lmray.errors import ArtifactError
from lmray.inference.engines.base import Request, TokenEvent, TokenLogprob
from lmray.inference.output.filters.regex import Regex
from lmray.inference.protocol.decisions import DecisionReply
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.http import decisions
from lmray.serve.http.gateway import GatewaySettings, make_routed_app
from lmray.serve.http.intake import MAX_INLINE_SIZE, Intake
from lmray.serve.http.routed_model import ModelTokenizers, RoutedModel
from lmray.serve.http.routing import ModelRouter
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.questions import TrainedQuestions
from lmray.store.artifacts.served import Canary, ServedAdapter
from tests.unit.serve.http.test_middleware import api_key
from tests.unit.serve.stores import FIT, SmallStore

PROBABILITIES = {"A": 0.1, "B": 0.3, "C": 0.4}
"""Of each code, whatever the prompt."""
TRAINED = PosedQuestion("Team?", ("hr", "it", "law"), ("A", "B", "C"), "Team?\n\n")
PREDICATE = {"type": "predicate", "instructions": "Urgent?"}


def choose(*values, instructions="Team?"):
    return {"type": "choice", "instructions": instructions, "choices": [{"value": value} for value in values]}


def with_temperature(temperature: float, **changes) -> PosedQuestion:
    return replace(TRAINED, calibration=Calibration(temperature, [1.0] * 5, 100), **changes)


class Endpoint:
    """A gateway, and its one replica."""

    def __init__(self, root, tokenizer):
        self.small = SmallStore(root)
        self.tokenizer = tokenizer
        self.requests: list[Request] = []
        self.version = None
        self.rejected = ""
        self.has_logprobs = True
        self.keeps_app = False
        """Whether later requests meet the gateway of the first, with its settings."""
        self.app = None
        self.runner = asyncio.Runner()

    def register(self, question: PosedQuestion, stage: str = "production") -> str:
        (self.small.root / "folder").mkdir(exist_ok=True)
        question.save(self.small.root / "folder")
        return self.small.keep("router", stage=stage).ref

    async def stream(self, request: Request):
        if request.adapter == self.rejected:
            raise ArtifactError("adapter", "is broken")
        self.requests.append(request)
        ids = request.sampling.logprob_token_ids
        top = tuple((token, math.log(PROBABILITIES[self.tokenizer.decode([token])])) for token in ids)
        logprob = TokenLogprob(ids[0], 0.0, top) if self.has_logprobs else None
        yield TokenEvent(request.id, ids[0], "length", logprob, version=self.version, num_cached_tokens=4)

    def start(self, **settings) -> None:
        store = self.small.store
        served = [ServedAdapter(artifact="*", stage="production", canary=Canary(share=1.0))]
        catalog = self.catalog = AdapterCatalog(store, served, FIT)
        catalog.refresh()
        tokenizers = ModelTokenizers(self.tokenizer, {}, TrainedQuestions(store))
        settings = GatewaySettings("tiny", 256, aliases=lambda: catalog.aliases, page=False, **settings)
        self.canaries = Canaries(store, "e")
        self.app = make_routed_app(
            ModelRouter([RoutedModel(Fleet(self, catalog, self.canaries), settings, lambda: tokenizers)])
        )

    def ask(self, *questions, model="router", input="hi", path=None, key="", fields=None, **settings) -> httpx.Response:
        if self.app is None or not self.keeps_app:
            self.start(**settings)

        async def send() -> httpx.Response:
            headers = {"Authorization": f"Bearer {key}"} if key else {}
            async with httpx.AsyncClient(
                transport=httpx.ASGITransport(self.app), base_url="http://127.0.0.1"
            ) as client:
                if path:
                    return await client.get(path)
                body = {"model": model, "input": input, "questions": questions, **(fields or {})}
                return await client.post("/v1/decisions", json=body, headers=headers)

        return self.runner.run(send())

    def count_requests(self) -> tuple[int, int]:
        """Those of the current version and of the canary, in their comparison."""
        [comparison] = self.canaries.report()
        return comparison["current"]["requests"], comparison["canary"]["requests"]

    def list_prompts(self) -> list[str]:
        return [self.tokenizer.decode(request.prompt_ids) for request in self.requests]


@pytest.fixture
def endpoint(tmp_path, tokenizer) -> Iterator[Endpoint]:
    endpoint = Endpoint(tmp_path, tokenizer)
    with endpoint.runner:
        yield endpoint


def read_probabilities(response: httpx.Response) -> dict:
    assert response.status_code == 200, response.text
    return {item["value"]: item["probability"] for item in response.json()["answers"][0]["probabilities"]}


def test_an_untuned_model_answers_each_type_of_question(endpoint):
    levels = [{"label": "low", "description": "can wait"}, {"label": "mid"}, {"label": "top"}]
    score = {"type": "score", "name": "level", "instructions": "How bad?", "levels": levels}
    fields = {"safety_identifier": "u", "prompt_cache_key": "k", "prompt_cache_options": {"ttl": "30m"}}
    response = endpoint.ask(PREDICATE, choose(True, "true"), score, model="tiny", fields=fields)
    reply = DecisionReply.model_validate(response.json())
    predicate, choice, level = reply.answers

    assert predicate.probability == pytest.approx(0.75) and "- B: true\n- A: false" in endpoint.list_prompts()[0]
    assert choice.choice is True and [item.value for item in choice.probabilities] == [True, "true"]
    assert (level.name, level.score, level.confidence) == ("level", pytest.approx(1.1 / 0.8), pytest.approx(0.4))
    assert "(can wait)" in endpoint.list_prompts()[2] and not reply.calibrated
    assert reply.usage.input_tokens == sum(len(request.prompt_ids) for request in endpoint.requests)
    assert (reply.usage.output_tokens, reply.usage.input_tokens_details["cached_tokens"]) == (3, 12)
    assert response.headers["x-lmray-ignored"] == "prompt_cache_options"


def test_every_item_of_a_conversation_reaches_the_model(endpoint):
    parts = [{"type": "input_text", "text": "one"}, {"type": "input_json", "data": {"two": 2}}]
    items = [
        {"role": "user", "content": parts},
        {"type": "function_call", "call_id": "c", "name": "three", "arguments": "four"},
        {"type": "function_call_output", "call_id": "c", "output": "five"},
    ]
    assert endpoint.ask(PREDICATE, model="tiny", input=items).status_code == 200
    assert all(word in endpoint.list_prompts()[0] for word in ("user: one", '"two": 2', "three(four)", "five"))


def test_a_tuned_model_keeps_its_prompt_for_any_order_and_subset(endpoint):
    endpoint.register(with_temperature(0.5))
    question = endpoint.ask(path="/v1/models/router").json()["question"]
    expected = pytest.approx({"hr": 1 / 26, "it": 9 / 26, "law": 16 / 26})
    assert read_probabilities(endpoint.ask(question)) == expected
    assert read_probabilities(endpoint.ask(choose("law", "hr", "it"), question)) == expected

    subset = endpoint.ask(choose("it", "hr"))
    assert read_probabilities(subset) == pytest.approx({"it": 0.9, "hr": 0.1}) and subset.json()["calibrated"]
    assert subset.json()["answers"][0]["confidence"] == pytest.approx(9 / 26), "the likeliest choice was left out"
    assert endpoint.list_prompts() == ["<|im_start|>user\nTeam?\n\nhi<|im_end|>\n<|im_start|>assistant\nAnswer:"] * 3


IMAGE = [{"role": "user", "content": [{"type": "input_image", "image_url": "data:,"}]}]
DESCRIBED = choose() | {"choices": [{"value": "hr", "description": "people"}, {"value": "it"}]}


@pytest.mark.parametrize(
    ("question", "input", "facts"),
    [
        (choose("hr", "it", instructions="Which team must not?"), "hi", "Team?"),
        (choose("hr", "laws"), "hi", "laws"),
        (DESCRIBED, "hi", "descriptions"),
        (choose("hr", "hr"), "hi", "2 times"),
        (choose("hr", "it"), IMAGE, "input_text"),
        (choose("hr", "it"), "x" * 256, "context_length_exceeded"),
    ],
)
def test_what_the_prompt_would_leave_out_is_refused(endpoint, question, input, facts):
    endpoint.register(TRAINED)
    response = endpoint.ask(question, input=input)
    assert response.status_code == 400 and facts in response.text and not endpoint.requests


@pytest.mark.parametrize(
    ("canary", "probability"),
    [
        (with_temperature(0.5), 0.9),
        (with_temperature(0.5, choices=("it", "new", "hr")), 1 / 17),
    ],
)
def test_a_canary_answers_with_its_own_temperature_and_codes(endpoint, canary, probability):
    endpoint.register(with_temperature(1.0))
    version = endpoint.register(canary, "staging")
    response = endpoint.ask(choose("it", "hr"))
    assert read_probabilities(response)["it"] == pytest.approx(probability)
    assert [request.adapter for request in endpoint.requests] == [version]
    assert endpoint.count_requests() == (0, 1)
    assert version.endswith(response.headers["x-lmray-version"])


@pytest.mark.parametrize("is_broken", [True, False])
def test_the_current_version_takes_over_from_a_canary_that_is_broken_or_lacks_a_choice(endpoint, is_broken):
    current = endpoint.register(with_temperature(1.0))
    canary = endpoint.register(with_temperature(0.5, choices=("it", "new", "hr" if is_broken else "law")), "staging")
    endpoint.rejected = canary if is_broken else ""
    response = endpoint.ask(choose("it", "hr"))
    assert read_probabilities(response)["it"] == pytest.approx(0.75)
    assert current.endswith(response.headers["x-lmray-version"])
    assert endpoint.count_requests() == (1, int(is_broken))
    assert endpoint.ask(choose("it", "new"), model="router@staging").status_code == (404 if is_broken else 200)


def test_a_decision_with_several_prompts_counts_once(endpoint):
    endpoint.small.keep("router", "1", stage="production")
    endpoint.small.keep("router", "2", stage="staging")
    assert endpoint.ask(PREDICATE, choose("it", "hr")).status_code == 200
    assert (len(endpoint.requests), endpoint.count_requests()) == (2, (0, 1))


def test_a_replica_in_a_rolling_update_gets_the_prompt_of_its_own_model(endpoint):
    endpoint.version = endpoint.register(with_temperature(0.5))
    assert read_probabilities(endpoint.ask(choose("it", "hr"), model="tiny"))["it"] == pytest.approx(0.9)
    assert "option" in endpoint.list_prompts()[0] and "option" not in endpoint.list_prompts()[1]


def test_keys_and_filters_apply(endpoint):
    keys = (api_key("app", models=("tiny",)),)
    endpoint.register(TRAINED)
    assert endpoint.ask(PREDICATE, model="tiny", keys=keys).status_code == 401
    assert endpoint.ask(PREDICATE, keys=keys, key="app").status_code == 403

    filters = (Regex(pattern="secret", replacement="*"), Regex(pattern="banned", label="ban"))
    question = choose("a secret", "b", instructions="A secret?")
    response = endpoint.ask(question, model="tiny", input="my secret", keys=keys, key="app", filters=filters)
    assert "a secret" in read_probabilities(response) and "secret" not in endpoint.list_prompts()[0]
    assert endpoint.requests[0].cache_salt == "app"
    assert "content_filter" in endpoint.ask(choose("banned", "b"), model="tiny", filters=filters).text


def test_an_engine_without_log_probabilities_is_named(endpoint):
    endpoint.has_logprobs = False
    response = endpoint.ask(PREDICATE, model="tiny")
    assert response.status_code == 400 and "log-probabilities" in response.text


@pytest.fixture
def posing(endpoint, monkeypatch) -> Mock:
    """Counts the prompts that are posed, while `endpoint` keeps its gateway."""
    endpoint.keeps_app = True
    monkeypatch.setattr(decisions, "DecisionPrompt", counted := Mock(wraps=decisions.DecisionPrompt))
    return counted


def test_a_repeated_question_is_posed_once_and_only_a_long_input_takes_a_thread(endpoint, posing):
    first = endpoint.ask(choose("it", "hr"), model="tiny", input="one")
    with patch.object(Intake, "run_in_thread", autospec=True, side_effect=Intake.run_in_thread) as threads:
        second = endpoint.ask(choose("it", "hr"), model="tiny", input="two")
        assert threads.call_count == 0
        assert "context_length" in endpoint.ask(choose("it", "hr"), model="tiny", input="x" * 256).text
        assert threads.call_count == 0
        endpoint.ask(choose("it", "hr"), model="tiny", input="x" * (MAX_INLINE_SIZE - 1))
        assert threads.call_count == 2, "one parses, and one encodes"

    assert posing.call_count == 1 and first.json()["answers"] == second.json()["answers"]
    one, two = endpoint.list_prompts()
    assert two == one.replace("\n\none", "\n\ntwo") != one


def test_a_posed_question_is_reused_for_no_other_question_key_or_version(endpoint, posing):
    endpoint.register(with_temperature(1.0))
    keys = (api_key("app"), api_key("other"))
    assert read_probabilities(endpoint.ask(choose("it", "hr"), keys=keys, key="app"))["it"] == pytest.approx(0.75)
    assert read_probabilities(endpoint.ask(choose("hr", "it"), key="app"))["it"] == pytest.approx(0.75)
    assert not endpoint.ask(choose("it", "hr"), model="tiny", key="app").json()["calibrated"]
    assert endpoint.ask(choose("it", "hr"), key="other").status_code == 200
    assert posing.call_count == 4

    endpoint.register(with_temperature(0.5, preamble="New?\n\n"))
    endpoint.catalog.refresh()
    assert read_probabilities(endpoint.ask(choose("it", "hr"), key="app"))["it"] == pytest.approx(0.9)
    assert len(endpoint.requests) == 5 and "New?" in endpoint.list_prompts()[-1]


def test_an_adapter_on_two_base_models_is_asked_in_the_template_of_each(endpoint, posing):
    endpoint.register(TRAINED)
    other = copy(endpoint.tokenizer)
    other.chat_template = "Other: " + other.chat_template

    store = endpoint.small.store
    models = []
    for name, tokenizer in (("tiny", endpoint.tokenizer), ("other", other)):
        catalog = AdapterCatalog(store, [ServedAdapter(artifact="*", stage="production")], FIT)
        catalog.refresh()
        tokenizers = ModelTokenizers(tokenizer, {}, TrainedQuestions(store))
        fleet = Fleet(endpoint, catalog, Canaries(store, "e"))
        models.append(RoutedModel(fleet, GatewaySettings(name, 256, page=False), lambda found=tokenizers: found))
    endpoint.app = make_routed_app(ModelRouter(models))

    for model in ("tiny:router", "other:router"):
        assert endpoint.ask(choose("it", "hr"), model=model).status_code == 200
    first, second = endpoint.list_prompts()
    assert second == "Other: " + first


def test_filters_see_the_input_of_a_repeated_question(endpoint, posing):
    for _ in range(2):
        endpoint.ask(PREDICATE, model="tiny", input="my secret", filters=(Regex(pattern="secret", replacement="*"),))
    assert ["my *" in prompt for prompt in endpoint.list_prompts()] == [True, True]


@pytest.mark.parametrize("limit", ["MAX_CACHED_QUESTIONS", "MAX_CACHED_BYTES"])
def test_posed_questions_are_limited_in_number_and_size(endpoint, posing, monkeypatch, limit):
    monkeypatch.setattr(decisions, limit, 1)
    for question in (PREDICATE, choose("it", "hr"), PREDICATE):
        assert endpoint.ask(question, model="tiny").status_code == 200
    assert posing.call_count == 3
