"""Splits examples into supervised and masked text spans, before encoding.

The chat template is rendered up to each assistant turn and through it. The difference is the completion, so the
template needs no `{% generation %}` markers. If a template rewrites earlier turns (reasoning models strip earlier
reasoning), a new document starts at that turn, with the prompt that the model will see at inference.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, takewhile
from typing import TYPE_CHECKING, Any

from lmray.data.base import Example
from lmray.data.chat.content_format import make_format_options
from lmray.data.chat.control_tokens import encode_escaped, get_control_tokens, is_escaped
from lmray.data.chat.reasoning_turns import restore_reasoning
from lmray.data.chat.template import Messages, Tools, fix_date, render
from lmray.data.chat.template_check import check_nothing_dropped
from lmray.data.chat.turn_weights import is_masked, strip_weights
from lmray.data.reasoning import MARKER_TOKENS
from lmray.errors import ArtifactError, DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

__all__ = [
    "Document",
    "Messages",
    "RenderedTurn",
    "TextSpan",
    "TokenConventions",
    "Tools",
    "encode",
    "make_documents",
    "render",
]


@dataclass(frozen=True, slots=True)
class TextSpan:
    """Text that is encoded separately."""

    text: str
    supervised: bool
    context: str = ""
    """Prepended for encoding and then removed, because a tokenizer may treat the start of a text differently."""


Document = tuple[TextSpan, ...]
"""The spans of one token sequence."""


@dataclass(frozen=True)
class TokenConventions:
    """A tokenizer's conventions for the start and end of a text."""

    stops: Mapping[str, int]
    """EOS and end-of-turn tokens, with their ids."""
    bos: str | None
    """The BOS token, if the tokenizer adds one itself."""
    anchor: str
    """Context for a span in the middle of a text, which keeps a prefix-space tokenizer from inserting a space there.
    Empty for other tokenizers."""
    mask_after_eos: bool = True
    """False: the whitespace after an end-of-turn token belongs to the completion."""

    @classmethod
    def probe(cls, tokenizer: PreTrainedTokenizerBase, stop_token_ids: Sequence[int] = ()) -> TokenConventions:
        """Probes `tokenizer`. `stop_token_ids` end a completion in addition to its EOS."""
        ids = dict.fromkeys((tokenizer.eos_token_id, *stop_token_ids))
        ids_of = {tokenizer.convert_ids_to_tokens(id): id for id in ids if isinstance(id, int)}
        stops = {text: id for text, id in ids_of.items() if isinstance(text, str) and encode(tokenizer, text) == [id]}
        starts = tokenizer("")["input_ids"][:1] == [tokenizer.bos_token_id]  # type: ignore[index]
        bare = encode(tokenizer, "x")
        after = encode(tokenizer, "\nx")
        has_no_prefix_space = after[len(encode(tokenizer, "\n")) :] == bare
        return cls(stops, str(tokenizer.bos_token) if starts else None, "" if has_no_prefix_space else "\n")


def encode(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    """Encodes rendered `text` without adding special tokens."""
    if is_escaped(text):
        return encode_escaped(tokenizer, text)
    return tokenizer(text, add_special_tokens=False)["input_ids"]  # type: ignore[return-value]


def make_documents(example: Example, turns: Sequence[RenderedTurn], conventions: TokenConventions) -> list[Document]:
    """The documents of `example`: one, or several if the template rewrites earlier turns. Unsupervised ones are
    dropped. Raises DataError if a turn cannot be located exactly."""
    if example.text is not None:
        return [_split_text(example, conventions)]
    candidates = list(_split_conversation(example, turns, conventions))
    return [document for document in candidates if any(span.supervised for span in document)] or candidates[:1]


def _split_conversation(
    example: Example, turns: Sequence[RenderedTurn], conventions: TokenConventions
) -> Iterator[Document]:
    spans: list[TextSpan] = []
    consumed = ""
    last = ""
    first = 0
    supervise_all = not example.assistant_only_loss
    for turn in turns:
        if not turn.completed.startswith(turn.prompt):
            hint = "the rendered turn does not start with the generation prompt; set `model.chat_template=chatml`"
            raise DataError(turn.where, "cannot be located exactly in the chat template's output", hint=hint)
        if not turn.prompt.startswith(consumed):
            yield tuple(spans)
            spans = []
            consumed = ""
            last = ""
            first = 0
        completion, eos = _cut_after_eos(conventions.stops, turn)
        if not conventions.mask_after_eos:
            completion += "".join(takewhile(str.isspace, turn.completed[len(turn.prompt + completion) :]))
        before = example.messages[first : turn.index]
        message = example.messages[turn.index]
        is_prompt_supervised = supervise_all and not any(map(is_masked, before))
        spans.append(TextSpan(turn.prompt[len(consumed) :], is_prompt_supervised, context=last))
        supervised = (supervise_all or turn.supervised) and not is_masked(message)
        spans.append(TextSpan(completion, supervised, context=conventions.anchor))
        consumed = turn.prompt + completion
        last = eos
        first = turn.index + 1
    yield tuple(spans)


@dataclass(frozen=True, slots=True)
class RenderedTurn:
    """An assistant turn as rendered by the chat template."""

    prompt: str
    """The conversation before the turn, with the generation prompt."""
    completed: str
    """The conversation through the turn."""
    index: int
    """Index in the conversation."""
    where: str
    supervised: bool


def render_turns(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], *, mask_history: bool
) -> list[list[RenderedTurn]]:
    """Renders the assistant turns of every example. One that opens a conversation has no prompt and is masked. With
    `mask_history`, only the last one is supervised."""
    positions = [
        (number, index)
        for number, example in enumerate(examples)
        for index, message in enumerate(example.messages)
        if message["role"] == "assistant" and index > 0
    ]
    before_turns = [(examples[number], index) for number, index in positions]
    prompts = _render_all(tokenizer, before_turns, as_prompt=True)
    completed = _render_all(tokenizer, [(example, index + 1) for example, index in before_turns], as_prompt=False)
    turns: list[list[RenderedTurn]] = [[] for _ in examples]
    final = dict(positions)
    template = str(tokenizer.chat_template)
    control = get_control_tokens(tokenizer)
    has_reasoning = any(token in template for token in MARKER_TOKENS)
    for (number, index), before, through in zip(positions, prompts, completed, strict=True):
        where = f"{examples[number].where}, turn {index + 1}"
        if has_reasoning:
            (message,) = control.escape_messages(examples[number].messages[index : index + 1])
            through = restore_reasoning(template, before, through, message, where)
        turns[number].append(RenderedTurn(before, through, index, where, not mask_history or index == final[number]))
    for example, example_turns in zip(examples, turns, strict=True):
        if example_turns:
            check_nothing_dropped(tokenizer, example, [(turn.index, turn.completed) for turn in example_turns])
    return turns


def _render_all(
    tokenizer: PreTrainedTokenizerBase, parts: Sequence[tuple[Example, int]], *, as_prompt: bool
) -> list[str]:
    """Renders a prefix of each example's messages. Those without tools or images are rendered in one batch."""
    escape = get_control_tokens(tokenizer).escape_messages
    is_plain = [example.tools is None and not example.images for example, _ in parts]
    plain = [escape(strip_weights(example.messages[:end])) for example, end in compress(parts, is_plain)]
    try:
        options: Any = {"add_generation_prompt": as_prompt, **fix_date(tokenizer)}
        options |= make_format_options(tokenizer, options.get("chat_template"))
        batched: Any = tokenizer.apply_chat_template(plain, tokenize=False, **options) if plain else ()
    except Exception:
        batched = (None for _ in plain)  # retry one by one, to report the example
    rendered = iter(batched)
    texts = (next(rendered) if is_batched else None for is_batched in is_plain)
    return [
        _render_one(tokenizer, *part, as_prompt=as_prompt) if text is None else text
        for part, text in zip(parts, texts, strict=True)
    ]


def _render_one(tokenizer: PreTrainedTokenizerBase, example: Example, end: int, *, as_prompt: bool) -> str:
    try:
        return render(tokenizer, example.messages[:end], as_prompt=as_prompt, tools=example.tools, fixed_date=True)
    except ArtifactError:
        raise
    except DataError as error:  # about an image
        raise DataError(example.where, f"{error.where} {error.found}", allowed=error.allowed, hint=error.hint) from None
    except Exception as error:  # a template can raise anything
        hint = "change the conversation (order of roles, system message, content), or set `model.chat_template=chatml`"
        found = f"the chat template rejects the conversation: {error}"
        raise DataError(f"{example.where}, turn {end}", found, hint=hint) from None


def _cut_after_eos(stops: Mapping[str, int], turn: RenderedTurn) -> tuple[str, str]:
    """The completion through its EOS or end-of-turn token, and that token."""
    text = turn.completed[len(turn.prompt) :]
    end, stop = max(((text.rfind(stop), stop) for stop in stops), default=(-1, ""))
    if not text.strip():
        hint = "the model would learn nothing; set `model.chat_template=chatml`, which renders assistant turns"
        raise DataError(turn.where, "the chat template drops the assistant's turn", hint=hint)
    if end < 0:
        names = ", ".join(map(repr, stops)) or "(the tokenizer defines none)"
        hint = "the model would never stop; fix the tokenizer's `eos_token`, or set `model.chat_template=chatml`"
        raise DataError(turn.where, f"the template ends the assistant's turn without the EOS token {names}", hint=hint)
    return text[: end + len(stop)], stop


def _split_text(example: Example, conventions: TokenConventions) -> Document:
    """Plain text, with BOS if the tokenizer adds it, and exactly one EOS."""
    text = example.text or ""
    start = conventions.bos
    stop = next(iter(conventions.stops), None)
    if stop is None:
        hint = "set `eos_token` in tokenizer_config.json"
        raise DataError(example.where, "the tokenizer has no EOS token to end a document", hint=hint)
    spans = (TextSpan(text.removesuffix(stop), True), TextSpan(stop, True))
    return (TextSpan(start, True), *spans) if start and not text.startswith(start) else spans
