"""An embedder with a head as a decision model. Engines only embed: whoever has encoded the input applies the head.

Imports no torch. Shapes: E inputs, D the embedding, C choices.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from lmray.data.question import PosedQuestion
from lmray.errors import ArtifactError, ConfigError, LmrayError
from lmray.inference.engines.base import PoolingInputs, Request, SamplingParams, TokenEvent
from lmray.models.chat import DECISION_FILE, HEAD_FILE
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.head import DecisionHead
from lmray.models.pooling.spec import read_pooling_spec

Stream = Callable[[Request], AsyncGenerator[TokenEvent, None]]


@dataclass(frozen=True, eq=False)
class Decider:
    """Takes the place of a language model's `DecisionPrompt`."""

    question: PosedQuestion
    head: DecisionHead
    encoder: TextEncoder

    @classmethod
    def from_folder(cls, folder: Path, encoder: TextEncoder) -> Decider | None:
        """None unless the model in `folder` has a head. Raises ArtifactError if head and question do not match, and
        ConfigError if `encoder` has another prompt than the head was fitted with."""
        where = f"model folder {folder}"
        hint = "copy the whole folder again"
        head = DecisionHead.from_folder(folder)
        question = PosedQuestion.from_folder(folder)
        if head is None:
            if question is not None and not question.codes:
                raise ArtifactError(where, f"has the {DECISION_FILE} of a head, but no {HEAD_FILE}", hint=hint)
            return None

        num_choices = 0 if question is None else len(question.choices)
        if question is None or num_choices != len(head.bias_C):
            found = f"has a head with {len(head.bias_C)} outputs, and {num_choices} choices in {DECISION_FILE}"
            raise ArtifactError(where, found, allowed="an output for each choice", hint=hint)

        trained = read_pooling_spec(folder, "embed").prompts["query"]
        if encoder.spec.prompts["query"] != trained:
            found = "is not the prompt with which the model's head was fitted"
            raise ConfigError("model.prompts.query", found, allowed=repr(trained), hint="remove it")
        return cls(question, head, encoder)

    @property
    def max_length(self) -> int:
        """The tokens of the longest input, once it is cut."""
        return min(self.head.max_length, self.encoder.spec.lengths["query"])

    @property
    def token_ids(self) -> tuple[int, ...]:
        """What stands for each choice in the event of `stream_label`: its index."""
        return tuple(range(len(self.question.choices)))

    def check_engine_length(self, max_length: int) -> None:
        """Raises ConfigError if an engine with `max_length` cannot take every input as training has cut it."""
        if max_length < self.max_length:
            found = f"is {max_length}, and the model decides on inputs of up to {self.max_length} tokens"
            hint = f"set `engine.max_length={self.max_length}`"
            raise ConfigError("engine.max_length", found, allowed=f"at least {self.max_length}", hint=hint)

    def encode(self, text: str) -> tuple[int, ...]:
        """Cuts a long text as in training, and never refuses it."""
        [encoded] = self.head.encode(self.encoder, [text])
        return tuple(encoded.ids)

    async def stream_label(self, request: Request, stream: Stream) -> AsyncGenerator[TokenEvent, None]:
        """Answers the `request` of a chat with one token, the likeliest choice. `stream` runs the embedder."""
        async with aclosing(stream(make_embedding_request(request.id, request.prompt_ids))) as events:
            outputs = b"".join([event.outputs async for event in events])
        [logprobs_C] = self.compute_logprobs(np.frombuffer(outputs, np.float32)[None])
        yield TokenEvent(request.id, int(logprobs_C.argmax()), "length")

    def compute_logprobs(self, embeddings_ED: np.ndarray) -> np.ndarray:
        """(E, C) before the temperature. Raises LmrayError if an embedding is not finite."""
        if not np.isfinite(embeddings_ED).all():
            raise LmrayError("the model", "its embeddings are not finite", hint="set `model.dtype: float32`")
        return self.head.compute_logprobs(embeddings_ED)


def make_embedding_request(request_id: str, ids: tuple[int, ...]) -> Request:
    """The request for the embedding of one text."""
    return Request(request_id, ids, SamplingParams(max_tokens=0), pooling=PoolingInputs(((len(ids), len(ids)),)))
