"""Question-answer pairs in a teacher's completion: as labeled lines, or as JSON."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import replace

from lmray.components.recipes.base import Candidate, Recipe, Turns
from lmray.data.base import Prompt

FORM = "Question: ...\nAnswer: ..."
JSON_FORM = '{"question": "...", "answer": "..."}'
SCHEMA = {
    "type": "object",
    "properties": {"question": {"type": "string"}, "answer": {"type": "string"}},
    "required": ["question", "answer"],
    "additionalProperties": False,
}
_LABEL = re.compile(
    r"^[ \t#*>-]*(?:\d+[.)] *)?\**(?P<word>question|q|answer|a)(?: ?\d+)?\**[:：](?:\*\*)?",
    re.IGNORECASE | re.MULTILINE,
)
_RULE = r"[ \t]*(?:[-*_=] ?){3,}"
_TITLE = r"#{1,6} .*|[* ]*(?:\d+[.)] *)?(?:q ?&? ?a |question-answer )?(?:pair|example|set|item|question) ?#?\d+[*: ]*"
_FAREWELL = r"(?:let me know|i hope|would you like)\b.*\b(?:pairs?|more questions|examples?|this helps)\b.*"
_LAYOUT = re.compile(rf"(?:{_RULE}|{_TITLE}|{_FAREWELL})?", re.IGNORECASE)
_JSON_START = re.compile(r'\[\s*\{|\{\s*"')
Pair = tuple[str, str]
_DROPPED: Pair = ("", "")


class PairRecipe(Recipe):
    """Base of the recipes whose teacher writes questions with their answers."""

    structured_output: bool | None = None
    """Whether a JSON schema constrains each completion to one pair. Default: with the default `prompt`, if the engine
    runs the teacher itself and supports it."""

    def ask_for_json(self, prompt: Prompt) -> Prompt:
        """`prompt` with the default form, and the replies of its demonstrations, as JSON."""
        turns = []
        for turn in prompt.messages:
            text = turn["content"]
            if turn["role"] == "assistant":
                text = json.dumps(dict(zip(SCHEMA["required"], _parse_labels(text)[0], strict=True)))
            elif text.endswith(FORM):
                text = text.removesuffix(FORM) + JSON_FORM
            turns.append(turn | {"content": text})
        return replace(prompt, messages=tuple(turns))


def format_pair(question: str, answer: str) -> str:
    return f"Question: {question}\nAnswer: {answer}"


def parse_pairs(text: str, *, prefix: Turns = ()) -> list[Candidate]:
    """A candidate for each pair in `text`, after the turns `prefix`; a dropped one for each that may not be whole."""
    has_labels = any(_is_question(label) for label in _LABEL.finditer(text))
    return [
        Candidate((*prefix, {"role": "user", "content": question}, {"role": "assistant", "content": answer}))
        if question.strip(". ") and answer.strip(". ")  # a teacher may repeat the dots of the form
        else Candidate(reason="unparsable", detail=text)
        for question, answer in (_parse_labels(text) if has_labels else _parse_json(text))
    ]


def _is_question(label: re.Match[str]) -> bool:
    return label["word"][0] in "qQ"


def _has_both(labels: list[re.Match[str]]) -> bool:
    return set(map(_is_question, labels)) == {True, False}


def _parse_labels(text: str) -> list[Pair]:
    labels = list(_LABEL.finditer(text))
    spelled_out = [label for label in labels if len(label["word"]) > 1]
    if _has_both(spelled_out) and not _has_both([label for label in labels if label not in spelled_out]):
        labels = spelled_out  # `Q1:` is then a quarter, and `A:` an option
    pairs = list[Pair]()
    for label, end in zip(labels, [*(label.start() for label in labels[1:]), len(text)], strict=True):
        content = _remove_layout(text[label.end() : end], next_number=len(pairs) + 1)
        if _is_question(label):
            pairs.append((content, ""))
        elif pairs and not pairs[-1][1]:
            pairs[-1] = (pairs[-1][0], content)
        elif content:  # a second answer: the first may be an option `A:` of the question
            pairs[-1:] = [("", content)]
    following = [*pairs[1:], _DROPPED]
    return [pair if _is_whole(pair[1], after) else _DROPPED for pair, after in zip(pairs, following, strict=True)]


def _remove_layout(content: str, *, next_number: int) -> str:
    """`content` without the rules, titles and closing marks that the teacher wrote between it and the next label."""
    lines = content.strip().split("\n")
    while len(lines) > 1:
        last = lines[-1].strip()
        is_unopened_fence = last.startswith("```") and "\n".join(lines).count("```") % 2
        if not (_LAYOUT.fullmatch(last) or last in (f"{next_number}.", f"{next_number})") or is_unopened_fence):
            break
        lines.pop()
    text = "\n".join(lines).strip()
    return text.removesuffix("**").strip() if text.count("**") % 2 else text


def _is_whole(answer: str, following: Pair) -> bool:
    """False if `answer` may go on in the `following` pair, or holds a rule before what may be a closing remark."""
    next_question, next_answer = following
    is_cut = (
        bool(next_question) and not next_answer and "?" not in next_question and bool(re.search(r"\d", next_question))
    )
    prose = re.sub(r"```.*?```", "code", answer, flags=re.DOTALL)
    return not (is_cut or answer.endswith((":", "：")) or re.search(rf"\n\n{_RULE}\n", prose))


def _parse_json(text: str) -> list[Pair]:
    """The pairs of all JSON values in `text`, up to a broken one. Numbers keep their digits."""
    decoder = json.JSONDecoder(parse_int=str, parse_float=str, strict=False)
    pairs = list[Pair]()
    position = 0
    while start := _JSON_START.search(text, position):
        try:
            value, position = decoder.raw_decode(text, start.start())
            pairs += _find_pairs(value)
        except (ValueError, RecursionError):
            return [*pairs, _DROPPED] if pairs else []
    return pairs


def _find_pairs(value: object) -> Iterator[Pair]:
    fields = {key.casefold(): item for key, item in value.items()} if isinstance(value, dict) else {}
    if "question" in fields or "answer" in fields:
        yield _read_text(fields.get("question")), _read_text(fields.get("answer"))
    else:
        children = value if isinstance(value, list) else fields.values()
        for item in children:
            yield from _find_pairs(item)


def _read_text(value: object) -> str:
    return value.strip().encode("utf-8", "replace").decode() if isinstance(value, str) else ""
