"""What a version should answer, by plain transformers and PEFT.

It reads a version's weights and tokenizer. The system message, the decoding and a decision's question come from the
draw, never from what lmray has recorded, and no code of lmray builds its prompts.

Shapes: V vocabulary, L labels.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.drawn_endpoints.answers import Answer, parse_chat_answer
from tests.drawn_endpoints.draw import Draw
from tests.drawn_endpoints.options import (
    EMBEDDED_TOKENS,
    GENERATION_CONFIGS,
    JOB_SYSTEM_MESSAGE,
    JOB_TEMPERATURE,
    MAX_TOKENS,
)
from tests.drawn_endpoints.tickets import LABELS, Json, Task
from tests.pooling_models import load_theirs, read_head

TOLERANCE = 1e-3
"""Of a log-probability in float32. Two tokens that are closer than this are a tie."""
OPENAI_SAMPLING = {"temperature": 1.0, "top_p": 1.0, "top_k": -1, "repetition_penalty": 1.0}


@dataclass(frozen=True)
class Prediction:
    answer: Answer
    num_tokens: int
    has_tie: bool
    text: str = ""
    """The answer before it was parsed."""


@dataclass
class _Continuation:
    ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    margins: list[float] = field(default_factory=list)
    """How far each token was ahead of the second best."""


class Oracle:
    """Its methods take the body of a chat, a text completion or a decision."""

    def __init__(self, draw: Draw, base: Path, folder: Path, task: Task | None):
        """`task` is None for a model that lmray has not trained."""
        self._draw = draw
        self._task = task
        self._instructions = None if task is None else task.instructions
        self._continuations: dict[tuple[tuple[int, ...], float], _Continuation] = {}

        if (folder / "adapter_config.json").is_file():
            model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
            self._model = PeftModel.from_pretrained(model, folder).merge_and_unload()
        else:
            self._model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        self._tokenizer = AutoTokenizer.from_pretrained(base if task is None else folder)

    def decides(self, body: Json) -> bool:
        return "questions" in body or ("messages" in body and self._instructions is not None)

    def refuses(self, body: Json) -> bool:
        if "questions" in body:
            return self._instructions not in (None, body["questions"][0]["instructions"])
        if self.decides(body):
            return "response_format" in body or "logprobs" in body
        # No base template has a place for tools, so only training with them adds one.
        return "tools" in body and (self._task is None or self._task.function is None)

    def choose_sampling(self, body: Json) -> Json:
        """All sampling parameters that apply. Each source replaces the values of those before it."""
        defaults = self._draw["defaults"]
        sampling = dict(OPENAI_SAMPLING)
        if defaults != "ignore":
            sampling |= GENERATION_CONFIGS[self._draw["generation_config"]]
        if self._task is not None and defaults in ("version", "job"):
            sampling["repetition_penalty"] = 1.0
            if body.get("n", 1) == 1:
                sampling["temperature"] = 0
        if defaults == "job":
            sampling["temperature"] = JOB_TEMPERATURE
        return {name: body.get(name, value) for name, value in sampling.items()}

    def samples(self, body: Json) -> bool:
        return not self.decides(body) and self.choose_sampling(body)["temperature"] > 0

    def render(self, body: Json) -> str:
        if "prompt" in body:
            return body["prompt"]
        if "questions" in body:
            return self._render_decision(body["questions"][0]["instructions"], body["input"])
        if self._instructions is not None:
            return self._render_decision(self._instructions, body["messages"][-1]["content"])

        messages = body["messages"]
        system_message = self._choose_system_message()
        if system_message is not None and messages[0]["role"] != "system":
            messages = [{"role": "system", "content": system_message}, *messages]
        tools = body.get("tools")

        # A job's system message must reach the model even if the template drops that role. It then begins the user's
        # turn. A template that was extended for tools does this by itself.
        if self._draw["defaults"] == "job" and self._draw["template"] == "no_system" and tools is None:
            system, user, *later = messages
            messages = [{"role": "user", "content": f"{system['content']}\n\n{user['content']}"}, *later]
        return self._tokenizer.apply_chat_template(messages, tools=tools, add_generation_prompt=True, tokenize=False)

    def encode(self, body: Json) -> tuple[int, ...]:
        return tuple(self._tokenizer.encode(self.render(body)))

    def predict(self, body: Json) -> Prediction:
        """The greedy answer, without any grammar."""
        if self.decides(body):
            return self._decide(self.encode(body))

        key = (self.encode(body), float(self.choose_sampling(body)["repetition_penalty"]))
        if key not in self._continuations:
            self._continuations[key] = self._generate(*key)
        continuation = self._continuations[key]

        ids = continuation.ids[: body.get("max_tokens")]
        text, num_tokens, has_ended = self._decode_until_stop(ids, body.get("stop", []))
        answer = Answer(text)
        if "messages" in body:
            answer = parse_chat_answer(text, has_tools="tools" in body)
        answer.is_cut = not has_ended
        answer.logprobs = continuation.logprobs[:num_tokens]
        has_tie = min(continuation.margins[:num_tokens]) < TOLERANCE
        return Prediction(answer, num_tokens, has_tie, text)

    def _choose_system_message(self) -> str | None:
        if self._draw["defaults"] == "job":
            return JOB_SYSTEM_MESSAGE
        if self._draw["defaults"] == "off" or self._task is None:
            return None
        return self._task.system_message

    def _render_decision(self, instructions: str, text: str) -> str:
        options = "".join(f"- {label}\n" for label in LABELS)
        question = f"{instructions}\nAnswer with the first word of one option:\n{options}\n{text}"
        messages = [{"role": "user", "content": question}, {"role": "assistant", "content": "Answer:"}]
        return self._tokenizer.apply_chat_template(messages, continue_final_message=True, tokenize=False)

    @torch.inference_mode()
    def _decide(self, prompt: tuple[int, ...]) -> Prediction:
        codes = []
        for label in LABELS:
            (code,) = self._tokenizer.encode(f" {label}")
            codes.append(code)
        logits_V = self._model(torch.tensor([prompt])).logits[0, -1]
        logprobs_L = logits_V[codes].log_softmax(-1)
        answer = Answer(LABELS[int(logprobs_L.argmax())], logprobs=logprobs_L.tolist())
        return Prediction(answer, num_tokens=1, has_tie=_measure_margin(logprobs_L) < TOLERANCE)

    @torch.inference_mode()
    def _generate(self, prompt: tuple[int, ...], repetition_penalty: float) -> _Continuation:
        output = self._model.generate(
            torch.tensor([prompt]),
            attention_mask=torch.ones(1, len(prompt), dtype=torch.long),
            do_sample=False,
            repetition_penalty=repetition_penalty,
            max_new_tokens=MAX_TOKENS,
            eos_token_id=self._tokenizer.eos_token_id,
            return_dict_in_generate=True,
            output_logits=True,
            output_scores=True,
        )
        continuation = _Continuation(output.sequences[0, len(prompt) :].tolist())
        for token, (logits_V,), (scores_V,) in zip(continuation.ids, output.logits, output.scores, strict=True):
            continuation.logprobs.append(float(logits_V.log_softmax(-1)[token]))
            continuation.margins.append(_measure_margin(scores_V))
        return continuation

    def _decode_until_stop(self, ids: list[int], stops: list[str]) -> tuple[str, int, bool]:
        """Returns the text, the number of tokens that it took, and whether the answer has ended by itself."""
        text = ""
        for num_tokens in range(1, len(ids) + 1):
            text = self._tokenizer.decode(ids[:num_tokens], skip_special_tokens=True)
            starts = [text.find(stop) for stop in stops if stop in text]
            if starts:
                return text[: min(starts)], num_tokens, True
        return text, len(ids), ids[-1] == self._tokenizer.eos_token_id


class EmbedderOracle(Oracle):
    """An embedder with a head, by sentence-transformers. It completes no text."""

    def __init__(self, draw: Draw, folder: Path, task: Task):
        self._draw = draw
        self._task = task
        self._instructions = task.instructions
        self._head = {name: torch.from_numpy(value) for name, value in read_head(folder).items()}
        self._model = load_theirs(folder)
        self._model.max_seq_length = EMBEDDED_TOKENS

    def refuses(self, body: Json) -> bool:
        return "prompt" in body or super().refuses(body)

    def render(self, body: Json) -> str:
        return body["input"] if "questions" in body else body["messages"][-1]["content"]

    def encode(self, body: Json) -> tuple[int, ...]:
        return tuple(self._model.tokenizer.encode(self.render(body), truncation=True, max_length=EMBEDDED_TOKENS))

    def predict(self, body: Json) -> Prediction:
        embedding = self._model.encode_query(self.render(body), convert_to_tensor=True, normalize_embeddings=True)
        logprobs_L = (self._head["weight"] @ embedding + self._head["bias"]).log_softmax(-1)
        answer = Answer(LABELS[int(logprobs_L.argmax())], logprobs=logprobs_L.tolist())
        return Prediction(answer, num_tokens=1, has_tie=_measure_margin(logprobs_L) < TOLERANCE)


def _measure_margin(scores: torch.Tensor) -> float:
    best, second = scores.topk(2).values.tolist()
    return best - second
