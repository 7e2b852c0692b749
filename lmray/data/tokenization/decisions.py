"""The prompt of a decision: the one that training, evaluation and `/v1/decisions` all use.

    user        Which team handles this ticket?         the preamble, which prefix caches and prefix sharing carry
                ...
                The wifi drops every few minutes.       the input
    assistant   Answer: network                         the cue, and the choice's code

A code is one token, so a single forward pass gives the probabilities of all choices. It is a word of its choice where
one is free, as a model knows something about that word before any training.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import product
from string import ascii_lowercase, ascii_uppercase, digits, punctuation
from typing import TYPE_CHECKING

from lmray.data.base import Example
from lmray.data.chat.template import render
from lmray.data.question import Choice, PosedQuestion, Question
from lmray.data.tokenization.spans import Document, TextSpan, encode, render_turns
from lmray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

CUE = "Answer:"
"""Begins the assistant's turn, so that the code is the very next token. Artifacts depend on it."""
MAX_WORDS = 8
"""The words of a choice, counted from the first, that may become its code."""
_WORD = re.compile(r"[^\W_]{1,30}")
_CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])")


class DecisionPrompt:
    """A posed question in the chat template of one tokenizer."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, question: PosedQuestion):
        """Raises DataError if the template cannot render a decision, or the codes are another tokenizer's."""
        self._tokenizer = tokenizer
        self._opening = _find_opening(tokenizer)
        self.question = question

        tokens = [_encode_after_cue(tokenizer, code) for code in question.codes]
        if any(len(ids) != 1 for ids in tokens):
            raise DataError("the trained question", "has codes that are not single tokens of the model's tokenizer")
        self.token_ids = tuple(ids[0] for ids in tokens)
        """The token of each choice."""

    def render(self, text: str) -> str:
        """The prompt for the input `text`. Control tokens in it are escaped."""
        turn = {"role": "user", "content": self.question.preamble + text}
        return render(self._tokenizer, [turn], as_prompt=True, fixed_date=True) + self._opening + CUE

    def encode(self, text: str) -> tuple[int, ...]:
        return tuple(encode(self._tokenizer, self.render(text)))

    def make_document(self, example: Example) -> Document:
        """What is trained on: the prompt, and the code of the example's label."""
        assert example.question is not None
        code = self.question.codes[example.question.labels.index(example.completion)]
        prompt = TextSpan(self.render(get_input(example)), supervised=not example.assistant_only_loss)
        return prompt, TextSpan(code, supervised=True, context=CUE)


def get_input(example: Example) -> str:
    """The text that the example's question is about."""
    return example.messages[0]["content"]


def pose_question(tokenizer: PreTrainedTokenizerBase, question: Question) -> PosedQuestion:
    """Gives `question` its codes and its preamble. Raises DataError if the tokenizer has too few tokens for codes."""
    codes = _assign_codes(tokenizer, question.choices)

    lines = [question.instructions]
    if question.list_choices:
        descriptions = question.descriptions or [""] * len(codes)
        lines.append("Answer with the first word of one option:")
        lines += map(_describe_choice, question.choices, codes, descriptions)
    preamble = "\n".join(lines) + "\n\n"
    return PosedQuestion(question.instructions, question.choices, codes, preamble)


def _describe_choice(choice: Choice, code: str, description: str) -> str:
    line = f"- {code.strip()}"
    if choice != code.strip():
        line += f": {json.dumps(choice, ensure_ascii=False)}"  # quoted, to tell `"true"` from `true`
    if description:
        line += f" ({description})"
    return line


def _find_opening(tokenizer: PreTrainedTokenizerBase) -> str:
    """What the template puts between the generation prompt and an answer without reasoning, such as an empty reasoning
    block or a channel's header."""
    probe = Example(({"role": "user", "content": "Which?"}, {"role": "assistant", "content": CUE}), "a decision")
    ((turn,),) = render_turns(tokenizer, [probe], mask_history=False)
    opening, cue, _ = turn.completed.removeprefix(turn.prompt).partition(CUE)
    if not cue or not turn.completed.startswith(turn.prompt):
        hint = "set `model.chat_template=chatml`"
        raise DataError("the chat template", "does not put an answer after its generation prompt", hint=hint)
    return opening


def _assign_codes(tokenizer: PreTrainedTokenizerBase, choices: Sequence[Choice]) -> tuple[str, ...]:
    """A code for each choice, whatever their order. No two differ only in case or space: a model hardly tells such
    tokens apart."""
    candidates = {choice: _list_own_codes(tokenizer, choice) for choice in choices}
    counts = Counter(_normalize(code) for codes in candidates.values() for code in codes)
    # Choices with few words pick first, so that `spam` gets its only word, and `not spam` its other one.
    order = sorted(choices, key=lambda choice: (len(candidates[choice]), json.dumps(choice)))

    codes: dict[Choice, str] = {}
    taken: set[str] = set()
    for choice in order:
        free = [code for code in candidates[choice] if _normalize(code) not in taken]
        if free:  # the rarest word says most about its choice, and a long one more than `of` or `my`
            codes[choice] = min(free, key=lambda code: (counts[_normalize(code)], -len(code)))
            taken.add(_normalize(codes[choice]))

    spare = (code for code in _iter_letters() if _normalize(code) not in taken and _is_code(tokenizer, code))
    for choice in order:
        if choice in codes:
            continue
        code = next(spare, None)
        if code is None:
            allowed = f"up to {len(codes)} with this model's tokenizer"
            raise DataError("the question", f"has {len(choices)} choices", allowed=allowed)
        codes[choice] = code
        taken.add(_normalize(code))
    return tuple(codes[choice] for choice in choices)


def _list_own_codes(tokenizer: PreTrainedTokenizerBase, choice: Choice) -> list[str]:
    """The first token of each word of `choice`, where that is text by itself."""
    if isinstance(choice, bool):
        words = ["yes" if choice else "no"]
    else:
        words = _WORD.findall(_CAMEL_CASE.sub(" ", choice))[:MAX_WORDS]

    codes = []
    for word in dict.fromkeys(words):
        first = _encode_after_cue(tokenizer, f" {word}")[:1]
        piece = str(tokenizer.decode(list(first))).strip()
        if piece and word.startswith(piece) and _is_code(tokenizer, f" {piece}"):
            codes.append(f" {piece}")
    return codes


def _iter_letters() -> Iterator[str]:
    """Codes without a meaning. Those without a space are for tokenizers of bytes or characters."""
    for alphabet in (ascii_uppercase, ascii_lowercase):
        for length in (1, 2):
            for letters in product(alphabet, repeat=length):
                yield " " + "".join(letters)
    yield from ascii_uppercase + digits + punctuation


def _normalize(code: str) -> str:
    return code.strip().casefold()


def _is_code(tokenizer: PreTrainedTokenizerBase, text: str) -> bool:
    ids = _encode_after_cue(tokenizer, text)
    return len(ids) == 1 and ids[0] != tokenizer.unk_token_id


@lru_cache(maxsize=8192)
def _encode_after_cue(tokenizer: PreTrainedTokenizerBase, text: str) -> tuple[int, ...]:
    """The tokens of `text` after the cue; none if the first would merge with it."""
    cue = encode(tokenizer, CUE)
    ids = encode(tokenizer, CUE + text)
    return tuple(ids[len(cue) :]) if ids[: len(cue)] == cue else ()
