"""Reads a model's response to a conversation, and finds out how: by rendering a turn and parsing it back.

There are two parsers. That of `lmray.data.reasoning` drops control tokens and knows the common reasoning markers. That
of `response_template.py` follows the tokenizer's `response_template`. The second is used unless the first gives the
same fields, for a fraction of the time per token, or the `response_template` describes another chat template, as it
does after `model.chat_template`.

If neither reads the turn, and dropping control tokens runs its parts together, the model is refused wherever its
answers are needed. Other text that a template writes only causes a warning: a stop string or a reward may expect it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import TYPE_CHECKING

from lmray.data.base import Example
from lmray.data.chat.control_tokens import decode_visible, find_prompt_block, get_control_tokens
from lmray.data.chat.template import render
from lmray.data.reasoning import MARKERS, ReasoningMarkers, has_channels, split_reasoning
from lmray.data.tokenization.spans import encode, render_turns
from lmray.errors import ArtifactError, LmrayError
from lmray.inference.output.response_template import (
    CONTENT,
    PARSE_ERRORS,
    TOOL_CALLS,
    ResponseFormat,
    ResponseStream,
    unescape_patterns,
)

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

HINT = (
    "add a `response_template` that describes the turn to the model's tokenizer_config.json, "
    "or fine-tune and serve it with `model.chat_template=chatml`"
)
_PROMPT_HINT = (
    "add a generation prompt that opens the assistant's turn to the chat template: "
    "`{% if add_generation_prompt %}...{% endif %}`"
)
_SPACE_HINT = "its generation prompt also differs from the start of that turn in white space: make them the same"
_TEXT_HINT = (
    "if clients and tasks should not get that text, cut it off with a stop string, "
    "or add a `response_template` that describes the turn to the model's tokenizer_config.json"
)
_QUESTION = {"role": "user", "content": "Which city is it?"}
_ANSWER = "It is Oslo."
_REASONING = "Think of Norway."
_CACHE_ATTRIBUTE = "_lmray_response_probe"


@dataclass(frozen=True)
class Response:
    """A decoded response, in a form that `split_reasoning` can split whatever the model's own format is."""

    text: str
    open_markers: ReasoningMarkers | None = None
    """The reasoning block that the prompt left open."""

    @property
    def full_text(self) -> str:
        """`text` after the opening of that block, so that unterminated reasoning does not pass for the answer."""
        if self.open_markers is None:
            return self.text
        return self.open_markers.open + self.open_markers.lead + self.text

    @property
    def final_answer(self) -> str:
        return split_reasoning(self.text, opened=self.open_markers)[1]


def read_response(
    tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int], ids: Sequence[int], *, is_complete: bool
) -> Response:
    """The response `ids`, without its stop token, to a conversation. `is_complete`: the model ended it."""
    return _read(get_response_format(tokenizer), tokenizer, prompt_ids, ids, is_complete=is_complete)


def decode_output(tokenizer: PreTrainedTokenizerBase, ids: Sequence[int]) -> str:
    """The text of a response whose prompt is not at hand, and is taken to end with the usual generation prompt."""
    form = get_response_format(tokenizer)
    prompt_ids = _get_probe_result(tokenizer).prompt_ids if form else ()
    return _read(form, tokenizer, prompt_ids, ids, is_complete=False).text


def join_reasoning(reasoning: str, answer: str) -> str:
    """The answer after its reasoning between `<think>` tags, which stay open if there is no answer."""
    if not reasoning:
        return answer
    think = MARKERS[0]
    return think.open + think.lead + (think.finish(reasoning) + answer if answer else reasoning)


def get_response_format(tokenizer: PreTrainedTokenizerBase) -> ResponseFormat | None:
    """The format by which the tokenizer's responses are parsed; None if they are split at reasoning markers."""
    if not getattr(tokenizer, "response_template", None):
        return None
    return _get_probe_result(tokenizer).form


def encode_answer_opening(tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int]) -> tuple[int, ...]:
    """The tokens that lead from a conversation's prompt straight to the answer, past any reasoning."""
    if form := get_response_format(tokenizer):
        return tuple(encode(tokenizer, form.opening))
    if block := find_prompt_block(tokenizer, prompt_ids):
        return tuple(encode(tokenizer, block.finish("")))
    return ()


def find_response_problem(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Why the model's answers cannot be told from the rest of its responses; None if they can."""
    return _get_probe_result(tokenizer).problem


def find_response_warning(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """What text of the chat template stays in the answers of a model that is not refused, with a hint; None if none."""
    return _get_probe_result(tokenizer).warning


def check_responses(tokenizer: PreTrainedTokenizerBase, where: str, *, action: str) -> None:
    """Raises ArtifactError if the model's answers cannot be told from the rest of its responses. `action` is what
    they are needed for, such as `score`."""
    if problem := find_response_problem(tokenizer):
        raise ArtifactError(where, f"lmray cannot {action} this model: {problem}", hint=HINT)


def _read(
    form: ResponseFormat | None,
    tokenizer: PreTrainedTokenizerBase,
    prompt_ids: Sequence[int],
    ids: Sequence[int],
    *,
    is_complete: bool,
) -> Response:
    if form is None:
        return Response(decode_visible(tokenizer, ids), find_prompt_block(tokenizer, prompt_ids))
    stream = ResponseStream(form, tokenizer, prompt_ids)
    reasoning, answer, _ = stream.push_all(ids, "stop" if is_complete else "length")
    return Response(join_reasoning(reasoning, answer))


@dataclass(frozen=True)
class _ProbeResult:
    form: ResponseFormat | None = None
    prompt_ids: Sequence[int] = ()
    problem: str | None = None
    warning: str | None = None


@dataclass(frozen=True)
class _ProbeTurn:
    """An assistant turn with `_ANSWER`, as training writes it."""

    reasoning: str
    prompt_ids: list[int]
    head: str
    """The turn's text before the answer."""
    tail: str
    """The turn's text after the answer."""
    is_exact: bool
    """False if the turn does not start with the generation prompt. The model may then write it in another way."""
    differs_in_space: bool
    """Whether only white space keeps the turn from being exact."""


def _get_probe_result(tokenizer: PreTrainedTokenizerBase) -> _ProbeResult:
    templates = (tokenizer.chat_template, getattr(tokenizer, "response_template", None))
    probed, result = tokenizer.__dict__.get(_CACHE_ATTRIBUTE, (None, None))
    if result is None or probed != templates:
        result = _probe(tokenizer)
        tokenizer.__dict__[_CACHE_ATTRIBUTE] = (templates, result)
    return result


def _probe(tokenizer: PreTrainedTokenizerBase) -> _ProbeResult:
    if not tokenizer.chat_template:
        return _ProbeResult()
    turns = [turn for reasoning in ("", _REASONING) if (turn := _write_turn(tokenizer, reasoning))]
    if not turns:  # it takes only conversations of some special form, so there is nothing to judge it by
        return _ProbeResult()

    added = tokenizer.get_added_vocab()
    failures = [(turn, found) for turn in turns if (found := _misread_by_markers(tokenizer, turn, added))]
    has_template = bool(getattr(tokenizer, "response_template", None))
    if has_template and (failures or not _has_only_known_fields(tokenizer)):
        form = _fit_response_template(tokenizer, turns, added)
        if form is not None:
            return _ProbeResult(form, turns[0].prompt_ids)

    return _judge_failures(tokenizer, failures, added)


def _judge_failures(
    tokenizer: PreTrainedTokenizerBase, failures: Sequence[tuple[_ProbeTurn, str]], added: dict[str, int]
) -> _ProbeResult:
    """The problem or the warning for turns that no parser reads. `failures`: each with what it is read as."""
    warning = None
    for turn, found in failures:
        if not turn.is_exact and not turn.differs_in_space:
            continue
        written = turn.head + _ANSWER + turn.tail
        problem = f"its chat template writes the answer {_ANSWER!r} as {written!r}, which is read as {found}"
        if _lacks_generation_prompt(tokenizer, turn):
            return _ProbeResult(warning=f"{problem}; {_PROMPT_HINT}")

        if getattr(tokenizer, "response_template", None):
            problem += "; its `response_template` does not parse that turn either"
        if turn.differs_in_space:
            warning = warning or f"{problem}; {_SPACE_HINT}"
        elif _has_inner_control_token(tokenizer, turn.head + _ANSWER + _cut_tail(turn, added)):
            return _ProbeResult(problem=problem)
        else:
            warning = warning or f"{problem}; {_TEXT_HINT}"
    return _ProbeResult(warning=warning)


def _lacks_generation_prompt(tokenizer: PreTrainedTokenizerBase, turn: _ProbeTurn) -> bool:
    """Whether the model has to open `turn` itself. A template whose user's turn does that needs no such prompt."""
    if turn.reasoning or not _decode_again(tokenizer, turn.head):
        return False
    try:
        return render(tokenizer, [_QUESTION], as_prompt=True) == render(tokenizer, [_QUESTION], as_prompt=False)
    except Exception:  # a template can raise anything
        return False


def _has_inner_control_token(tokenizer: PreTrainedTokenizerBase, text: str) -> bool:
    """Whether a token that decoding drops has visible text on both sides."""
    hidden_ids = get_control_tokens(tokenizer).hidden_ids
    ids = encode(tokenizer, text)
    for index, token_id in enumerate(ids):
        sides = (ids[:index], ids[index:])
        if token_id in hidden_ids and all(decode_visible(tokenizer, side).strip() for side in sides):
            return True
    return False


def _write_turn(tokenizer: PreTrainedTokenizerBase, reasoning: str) -> _ProbeTurn | None:
    """None if the chat template rejects the conversation, or has no place for the `reasoning`."""
    message = {"role": "assistant", "content": _ANSWER}
    if reasoning:
        message["reasoning_content"] = reasoning
    example = Example((_QUESTION, message), "a sample conversation")
    try:
        ((turn,),) = render_turns(tokenizer, [example], mask_history=False)
    except LmrayError:
        return None

    end = _find_prompt_end(turn.prompt, turn.completed)
    if end is not None:
        prompt_ids = encode(tokenizer, turn.completed[:end])
        text = turn.completed[end:]
    else:
        prompt_ids = encode(tokenizer, turn.prompt)
        ids = encode(tokenizer, turn.completed)
        shared = takewhile(lambda pair: pair[0] == pair[1], zip(prompt_ids, ids, strict=False))
        prompt_ids = [token_id for token_id, _ in shared]
        text = str(tokenizer.decode(ids[len(prompt_ids) :], clean_up_tokenization_spaces=False))

    head, answer, tail = text.rpartition(_ANSWER)
    if not answer:
        return None
    is_exact = turn.completed.startswith(turn.prompt)
    return _ProbeTurn(reasoning, prompt_ids, head, tail, is_exact, differs_in_space=end is not None and not is_exact)


def _find_prompt_end(prompt: str, completed: str) -> int | None:
    """Where `prompt` ends in `completed`; None if that does not start with it, white space aside."""
    characters = "".join(prompt.split())
    match = re.match(rf"(?:\s*\S){{{len(characters)}}}", completed)
    if match is None or "".join(match[0].split()) != characters:
        return None
    shared = takewhile(lambda pair: pair[0] == pair[1], zip(prompt, completed, strict=False))
    return max(match.end(), len(list(shared)))


def _misread_by_markers(tokenizer: PreTrainedTokenizerBase, turn: _ProbeTurn, added: dict[str, int]) -> str | None:
    return _misread(None, tokenizer, turn, _cut_tail(turn, added))


def _cut_tail(turn: _ProbeTurn, added: dict[str, int]) -> str:
    """The text between the answer and the token that stops generation."""
    # Which tokens stop generation is in the model's generation config, so any added token is taken to. Without one,
    # the end is left to the next role's token or to stop strings.
    end = min((turn.tail.find(token) for token in added if token.strip() and token in turn.tail), default=0)
    return turn.tail[:end]


def _fit_response_template(
    tokenizer: PreTrainedTokenizerBase, turns: Sequence[_ProbeTurn], added: dict[str, int]
) -> ResponseFormat | None:
    """The format of the tokenizer's `response_template`, if that parses all `turns`."""
    tail = turns[0].tail.rstrip()
    ending = max((token for token in added if tail.endswith(token)), key=len, default="")
    opening = "" if turns[0].reasoning else turns[0].head
    try:
        form = ResponseFormat.from_tokenizer(tokenizer, opening=opening, ending=ending)
        strict = replace(form, needs_field=True)
        for turn in turns:
            if not form.opens_turn(tokenizer, turn.prompt_ids):
                return None
            if _misread(strict, tokenizer, turn, turn.tail.rstrip().removesuffix(ending)):
                return None
    except PARSE_ERRORS:
        return None
    return form


def _misread(
    form: ResponseFormat | None, tokenizer: PreTrainedTokenizerBase, turn: _ProbeTurn, tail: str
) -> str | None:
    """What `turn`, ending with `tail`, is read as, if that is not the message that it was written from."""
    ids = encode(tokenizer, turn.head + _ANSWER + tail)
    response = _read(form, tokenizer, turn.prompt_ids, ids, is_complete=True)
    reasoning, answer = split_reasoning(response.full_text)

    # A tokenizer may change text by itself, for example to lower case.
    if answer.strip() != _decode_again(tokenizer, _ANSWER):
        return repr(answer)
    if reasoning.strip() != _decode_again(tokenizer, turn.reasoning):
        return f"having the reasoning {reasoning!r}"
    return None


def _decode_again(tokenizer: PreTrainedTokenizerBase, text: str) -> str:
    return decode_visible(tokenizer, encode(tokenizer, text)).strip()


def _has_only_known_fields(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Whether reasoning markers delimit all that the `response_template` has besides content and calls. The probe
    cannot tell: a model may write a field that its chat template leaves out."""
    if has_channels(str(tokenizer.chat_template)):
        return True
    try:
        fields = tokenizer.response_template["fields"]
        others = [unescape_patterns(field) for name, field in fields.items() if name not in (CONTENT, TOOL_CALLS)]
    except PARSE_ERRORS:
        return False
    return all(any(markers.close in field for markers in MARKERS) for field in others)
