"""A version of a model as requests meet it: its chat template, and the values of whatever a request omits."""

from __future__ import annotations

from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TypeVar

from transformers import PreTrainedTokenizerBase

from lmray.config.endpoint import NO_OVERRIDES, GenerationConfigUse, RequestDefaults
from lmray.data.chat.template import SYSTEM, add_template_shims
from lmray.data.question import PosedQuestion
from lmray.data.tokenization.decisions import DecisionPrompt
from lmray.inference.engines.base import MIN_TEMPERATURE
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.openai import ChatRequest, GenerationRequest
from lmray.inference.protocol.sampling_defaults import MAX_NEW_TOKENS, SamplingDefaults
from lmray.models.call import PENALTIES, TRUNCATIONS, ModelCall

R = TypeVar("R", bound=GenerationRequest)


@dataclass(frozen=True)
class TrainedVersion:
    """What the prompts of one version are built from. Versions that compare equal get the same engine requests."""

    tokenizer: PreTrainedTokenizerBase
    call: ModelCall | None = None
    question: PosedQuestion | None = None
    decider: Decider | None = None
    """The head of an embedder, which has no chat template."""

    @classmethod
    def from_folder(cls, tokenizer: PreTrainedTokenizerBase, folder: Path) -> TrainedVersion:
        """The adapter or model in `folder`. Raises ArtifactError if its record is corrupt."""
        return cls(tokenizer, ModelCall.from_folder(folder), PosedQuestion.from_folder(folder))

    @classmethod
    def from_adapter_folder(cls, base_tokenizer: PreTrainedTokenizerBase, folder: Path) -> TrainedVersion:
        """The adapter in `folder`, with its own chat template if it has one. Raises as `from_folder`."""
        tokenizer = copy(base_tokenizer)
        template = folder / "chat_template.jinja"
        if template.is_file():
            tokenizer.chat_template = template.read_text(encoding="utf-8")
        return cls.from_folder(tokenizer, folder)

    def with_system_role(self) -> TrainedVersion:
        """The version with a chat template that renders a system message, extended as in training if need be."""
        tokenizer = copy(self.tokenizer)
        add_template_shims(tokenizer, {SYSTEM})
        return self if tokenizer.chat_template == self.tokenizer.chat_template else replace(self, tokenizer=tokenizer)

    @cached_property
    def decision(self) -> DecisionPrompt | Decider | None:
        if self.decider is not None:
            return self.decider
        return None if self.question is None else DecisionPrompt(self.tokenizer, self.question)


@dataclass(frozen=True)
class Prompting:
    """How a conversation becomes a prompt, apart from the chat template."""

    system_message: str | None = None
    """It is put before a conversation that has none."""
    as_row: bool = False
    """Whether the messages and tools are read by the code that reads a training row."""
    decision: DecisionPrompt | Decider | None = None
    """The prompt of a decision model, which takes the conversation's place."""


AS_SENT = Prompting()


@dataclass(frozen=True)
class CallDefaults:
    """The sources of what a request omits. The job's overrides come first, then the version, then its base model."""

    base_sampling: SamplingDefaults = field(default_factory=dict)
    generation_config: GenerationConfigUse = "auto"
    overrides: RequestDefaults = NO_OVERRIDES

    def choose_prompting(self, version: TrainedVersion) -> Prompting:
        call = version.call
        as_row = call is not None and not call.has_episodes
        return Prompting(self.choose_system_message(call), as_row, version.decision)

    def choose_system_message(self, call: ModelCall | None) -> str | None:
        if self.overrides.system_message is not None:
            return self.overrides.system_message or None
        if call is None or not self.overrides.from_version:
            return None
        return call.system_message

    def fill_sampling(self, request: R, version: TrainedVersion) -> R:
        """A copy of `request` with the sampling parameters that it omits. Raises RequestError."""
        if version.question is not None and isinstance(request, ChatRequest):  # a decision takes none of them
            return request.model_copy()

        filled = request.model_copy()  # another version may get the request after this one
        filled.apply_defaults(self._choose_sampling(version.call, request) | self.overrides.sampling)
        return filled

    def _choose_sampling(self, call: ModelCall | None, request: GenerationRequest) -> dict[str, float]:
        sampling = dict(self.base_sampling)
        if call is None or not self.overrides.from_version or self.generation_config == "ignore":
            return sampling

        # Scores have none of the base model's parameters, most of which OpenAI's client has no argument to turn off.
        temperature = request.temperature if "temperature" in request.model_fields_set else self.overrides.temperature
        if call.temperature is not None:
            sampling = _without(sampling, (*PENALTIES, *TRUNCATIONS))
            sampling["temperature"] = call.temperature
        elif call.decoding == "greedy" or temperature == 0:
            sampling = _without(sampling, PENALTIES)
            if not request.asks_for_sampling:
                sampling["temperature"] = 0.0
            elif sampling.get("temperature", 1.0) < MIN_TEMPERATURE:  # as in the export of a greedy version
                del sampling["temperature"]

        # The base model's limit must not cut off answers as long as the trained ones.
        if MAX_NEW_TOKENS in sampling and sampling[MAX_NEW_TOKENS] < (call.max_answer_tokens or 0):
            del sampling[MAX_NEW_TOKENS]
        return sampling


def _without(sampling: SamplingDefaults, names: tuple[str, ...]) -> dict[str, float]:
    return {name: value for name, value in sampling.items() if name not in names}
