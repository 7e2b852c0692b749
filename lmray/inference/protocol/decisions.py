"""The bodies of `/v1/decisions`, as OpenAI has them, and the answers from the log-probabilities of the choices."""

from __future__ import annotations

import json
import math
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from lmray.data.question import MAX_CHOICES, Choice, PosedQuestion, Question
from lmray.errors import did_you_mean
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.messages import Items, NestedRequestModel, RequestModel
from lmray.inference.protocol.openai import MAX_NAME
from lmray.inference.protocol.replies import Count, ResponseModel

MAX_QUESTIONS = 64
"""As in vLLM. Each question to an untuned model is a prompt of its own, with the whole input."""
MAX_QUOTED = 200
Rewrite = Callable[[str], str]


class DecisionPart(NestedRequestModel):
    """A part of a message or of instructions. Images are refused."""

    type: Literal["input_text", "output_text", "refusal", "input_json"]
    text: str | None = None
    refusal: str | None = None
    data: dict[str, Any] | list[Any] | None = None

    @model_validator(mode="after")
    def _check_fields(self):
        field = {"refusal": "refusal", "input_json": "data"}.get(self.type, "text")
        if [name for name in ("text", "refusal", "data") if getattr(self, name) is not None] != [field]:
            raise ValueError(f"a part of type `{self.type}` must have exactly one content field, `{field}`")
        return self

    def to_text(self) -> str:
        if self.data is not None:
            return json.dumps(self.data, ensure_ascii=False)
        return self.text or self.refusal or ""


Content = str | Items[DecisionPart]
_ITEM_FIELDS = {
    "message": ("role", "content"),
    "function_call": ("name", "arguments"),
    "custom_tool_call": ("name", "input"),
    "function_call_output": ("output",),
    "custom_tool_call_output": ("output",),
}


class DecisionItem(NestedRequestModel):
    """A message, a tool call or a tool's output."""

    type: Literal["message", "function_call", "custom_tool_call", "function_call_output", "custom_tool_call_output"] = (
        "message"
    )
    role: Literal["user", "assistant", "system", "developer"] | None = None
    content: Content | None = None
    name: str | None = None
    arguments: str | None = None
    input: str | None = None
    output: Content | None = None
    call_id: str = ""

    @model_validator(mode="after")
    def _check_fields(self):
        expected = _ITEM_FIELDS[self.type]
        if self.model_fields_set & {name for names in _ITEM_FIELDS.values() for name in names} != set(expected):
            raise ValueError(f"an item of type `{self.type}` must have {' and '.join(expected)}, and no other content")
        return self

    def to_line(self) -> str:
        if self.content is not None:
            return f"{self.role}: {_join(self.content)}"
        if self.output is not None:
            return f"output of {self.call_id}: {_join(self.output)}"
        return f"call {self.call_id}: {self.name}({self.arguments or self.input or ''})"


class DecisionChoice(NestedRequestModel):
    value: str | bool
    description: str = ""


class DecisionLevel(NestedRequestModel):
    label: str
    description: str = ""


class DecisionQuestion(NestedRequestModel):
    """What the three types of questions have in common."""

    instructions: Content
    name: str | None = None

    @abstractmethod
    def to_question(self) -> Question:
        """The question with its choices, in the order in which `render` takes their probabilities."""

    @abstractmethod
    def render(self, probabilities: Sequence[float], confidence: float) -> dict[str, Any]:
        """The answer's own fields."""


class PredicateQuestion(DecisionQuestion):
    type: Literal["predicate"]

    def to_question(self) -> Question:
        return Question(_join(self.instructions), (True, False))

    def render(self, probabilities: Sequence[float], confidence: float) -> dict[str, Any]:
        return {"probability": probabilities[0]}


class ChoiceQuestion(DecisionQuestion):
    type: Literal["choice"]
    choices: Annotated[Items[DecisionChoice], Field(min_length=2, max_length=MAX_CHOICES)]

    def to_question(self) -> Question:
        values = tuple(choice.value for choice in self.choices)
        return Question(_join(self.instructions), values, tuple(choice.description for choice in self.choices))

    def render(self, probabilities: Sequence[float], confidence: float) -> dict[str, Any]:
        pairs = zip(self.choices, probabilities, strict=True)
        items = [{"value": choice.value, "probability": probability} for choice, probability in pairs]
        best = max(items, key=lambda item: item["probability"])
        return {"choice": best["value"], "confidence": confidence, "probabilities": items}


class ScoreQuestion(DecisionQuestion):
    type: Literal["score"]
    levels: Annotated[Items[DecisionLevel], Field(min_length=2, max_length=MAX_CHOICES)]

    def to_question(self) -> Question:
        labels = tuple(level.label for level in self.levels)
        return Question(_join(self.instructions), labels, tuple(level.description for level in self.levels))

    def render(self, probabilities: Sequence[float], confidence: float) -> dict[str, Any]:
        items = [
            {"value": index, "label": level.label, "probability": probabilities[index]}
            for index, level in enumerate(self.levels)
        ]
        score = sum(index * probability for index, probability in enumerate(probabilities))
        return {"score": score, "confidence": confidence, "probabilities": items}


AnyQuestion = Annotated[PredicateQuestion | ChoiceQuestion | ScoreQuestion, Field(discriminator="type")]


class DecisionRequest(RequestModel):
    """Get a probability for each choice of some questions about an input, from a language model or from an embedder
    that was trained to decide."""

    model: Annotated[str, Field(min_length=1, max_length=MAX_NAME)]
    input: str | Annotated[Items[DecisionItem], Field(min_length=1)]
    questions: Annotated[Items[AnyQuestion], Field(min_length=1, max_length=MAX_QUESTIONS)]
    prompt_cache_key: str = ""
    """Requests with the same one go to the same replica."""
    safety_identifier: str | None = None

    def check(self) -> None:
        for index, asked in enumerate(self.questions):
            ((choice, count),) = Counter(asked.to_question().choices).most_common(1)
            if count > 1:
                raise RequestError(f"questions.{index}", f"has the choice {_quote(choice)} {count} times")

    def get_input_text(self) -> str:
        """The input as one text. A conversation becomes a transcript, as the model judges it and takes no part."""
        if isinstance(self.input, str):
            return self.input
        if all(item.role == "user" for item in self.input):
            return "\n\n".join(_join(item.content or "") for item in self.input)
        return "\n\n".join(item.to_line() for item in self.input)


def rewrite_question(question: Question, rewrite: Rewrite) -> Question:
    """`question` after the endpoint's prompt filters. Raises ValueError if they leave two choices the same."""
    choices = tuple(rewrite(choice) if isinstance(choice, str) else choice for choice in question.choices)
    if len(set(choices)) < len(choices):
        raise ValueError("has choices that are the same once the endpoint's filters have redacted them")
    descriptions = tuple(map(rewrite, question.descriptions))
    return replace(question, instructions=rewrite(question.instructions), choices=choices, descriptions=descriptions)


def match_question(question: Question, trained: PosedQuestion, *, param: str, model: str) -> list[int]:
    """The index of each choice of `question` among those of `trained`. Raises RequestError for anything that the
    trained prompt would leave out: the model would answer another question than it was asked."""
    other = "a model that is not tuned for one" if trained.codes else "a language model, as this embedder has only one"
    hint = f"`GET /v1/models/{model}` has its `question`; ask other questions of {other}"
    if question.instructions.strip() != trained.instructions.strip():
        found = f"`{model}` was trained on other instructions"
        raise RequestError(f"{param}.instructions", found, allowed=_quote(trained.instructions), hint=hint)
    if any(question.descriptions):
        raise RequestError(param, f"`{model}` was trained without descriptions of its choices", hint="remove them")

    indices = {choice: index for index, choice in enumerate(trained.choices)}
    for choice in question.choices:
        if choice not in indices:
            suggestion = did_you_mean(_quote(choice), [_quote(known) for known in trained.choices])
            raise RequestError(
                param, f"`{model}` was not trained on the choice {_quote(choice)}", hint=suggestion or hint
            )
    return [indices[choice] for choice in question.choices]


def make_answer(
    asked: AnyQuestion, logprobs: Sequence[float], indices: Sequence[int], trained: PosedQuestion | None
) -> dict[str, Any]:
    """`logprobs` are those of the prompt's codes, of which the request's choices are at `indices`.

    The probabilities sum to 1 over those choices. The confidence is the best one's probability among all that the model
    could have answered: the trained choices, or else, as in vLLM, the whole vocabulary."""
    if trained is not None:
        temperature = trained.calibration.temperature if trained.calibration else 1.0
        logprobs = _log_softmax([logprob / temperature for logprob in logprobs])

    selected = [logprobs[index] for index in indices]
    probabilities = [math.exp(logprob) for logprob in _log_softmax(selected)]
    return {"type": asked.type, "name": asked.name, **asked.render(probabilities, math.exp(max(selected)))}


def _log_softmax(values: Sequence[float]) -> list[float]:
    highest = max(values)
    log_total = highest + math.log(sum(math.exp(value - highest) for value in values))
    return [value - log_total for value in values]


def _join(content: Content) -> str:
    return content if isinstance(content, str) else "\n".join(part.to_text() for part in content)


def _quote(choice: Choice) -> str:
    return json.dumps(choice, ensure_ascii=False)[:MAX_QUOTED]


class PredicateAnswer(ResponseModel):
    type: Literal["predicate"]
    name: str | None
    probability: float


class ChoiceProbability(ResponseModel):
    value: str | bool
    probability: float


class ChoiceAnswer(ResponseModel):
    type: Literal["choice"]
    name: str | None
    choice: str | bool
    confidence: float
    probabilities: list[ChoiceProbability]


class LevelProbability(ResponseModel):
    value: int
    label: str
    probability: float


class ScoreAnswer(ResponseModel):
    type: Literal["score"]
    name: str | None
    score: float
    """The expected index of the level."""
    confidence: float
    probabilities: list[LevelProbability]


class DecisionUsage(ResponseModel):
    input_tokens: Count
    input_tokens_details: dict[Literal["cached_tokens", "cache_write_tokens"], Count]
    output_tokens: Count
    output_tokens_details: dict[Literal["reasoning_tokens"], Count]
    total_tokens: Count


class DecisionReply(ResponseModel):
    id: str
    """Names the response in a score for a canary."""
    model: str
    answers: list[PredicateAnswer | ChoiceAnswer | ScoreAnswer]
    calibrated: bool
    """Whether the version that answered was trained on the question, and has a fitted temperature."""
    usage: DecisionUsage
