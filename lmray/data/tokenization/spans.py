"""Splits examples into supervised and masked text spans, before encoding.

The chat template is rendered up to each assistant turn and through it. The difference is the completion, so the
template needs no `{% generation %}` markers. If a template rewrites earlier turns (reasoning models strip earlier
reasoning), a new document starts at that turn, with the prompt that the model will see at inference.

`render_turns` renders, then `make_documents` cuts. With ChatML, "Hi", "Hello", "Bye", "See you" become four spans:

    masked      <|im_start|>user\\nHi<|im_end|>\\n<|im_start|>assistant\\n
    supervised  Hello<|im_end|>
    masked      \\n<|im_start|>user\\nBye<|im_end|>\\n<|im_start|>assistant\\n
    supervised  See you<|im_end|>

Where a template has no end-of-turn token, the completion ends with the next role's token; see the end of this file.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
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

_WORD = "wordanswered"
_QUESTION = {"role": "user", "content": "wordasked"}
_ANSWER = {"role": "assistant", "content": _WORD}
_CALL_ID = "a1b2c3d4e"
_CALL = {"id": _CALL_ID, "type": "function", "function": {"name": "look", "arguments": {"key": _WORD}}}
_CALLING = {"role": "assistant", "content": "", "tool_calls": [_CALL]}
_RESULT = {"role": "tool", "content": "wordfound", "name": "look", "tool_call_id": _CALL_ID}
_PARAMETERS = {"type": "object", "properties": {"key": {"type": "string", "description": "A key."}}}
_TOOL = {"type": "function", "function": {"name": "look", "description": "Looks.", "parameters": _PARAMETERS}}


@dataclass(frozen=True, slots=True)
class TextSpan:
    """A piece of text that is encoded by itself, and whose tokens are either all supervised or all masked."""

    text: str
    supervised: bool
    context: str = ""
    """Text that is prepended for encoding and then removed: a tokenizer may treat the start of a text differently."""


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
    """Context for a span in the middle of a text. SentencePiece tokenizers put a space before the start of a text,
    and must not do so there. Empty for other tokenizers."""
    mask_after_eos: bool = True
    """Whether the whitespace after an end-of-turn token is masked. If not, it belongs to the completion."""
    find_next_role_ending: Callable[[bool], str] = lambda calls_tools: ""
    """The stop token that follows a turn which has none of its own. It is probed only when such a turn occurs."""

    @classmethod
    def probe(cls, tokenizer: PreTrainedTokenizerBase, stop_token_ids: Sequence[int] = ()) -> TokenConventions:
        """Finds the conventions of `tokenizer` by encoding short texts. `stop_token_ids` end a completion in addition
        to its EOS."""
        # The EOS comes first, because `_split_text` ends plain text with the first stop token. It may be None.
        stop_ids = [id for id in (tokenizer.eos_token_id, *stop_token_ids) if isinstance(id, int)]
        candidates = {tokenizer.convert_ids_to_tokens(id): id for id in stop_ids}

        # Stop tokens are looked for in rendered text, so only those count whose text encodes back to their id.
        stops: dict[str, int] = {}
        for text, token_id in candidates.items():
            if isinstance(text, str) and encode(tokenizer, text) == [token_id]:
                stops[text] = token_id

        added_ids: list[int] = tokenizer("")["input_ids"]  # type: ignore[assignment]
        adds_bos = bool(added_ids) and added_ids[0] == tokenizer.bos_token_id
        bos = str(tokenizer.bos_token) if adds_bos else None

        # A tokenizer that adds a prefix space encodes a word differently at the start of a text and after a newline.
        at_start = encode(tokenizer, "x")
        with_newline = encode(tokenizer, "\nx")
        after_newline = with_newline[len(encode(tokenizer, "\n")) :]
        anchor = "" if after_newline == at_start else "\n"

        find_ending = cache(partial(find_next_role_ending, tokenizer, stops))
        return cls(stops, bos, anchor, find_next_role_ending=find_ending)


@dataclass(frozen=True, slots=True)
class RenderedTurn:
    """An assistant turn as rendered by the chat template."""

    prompt: str
    """The conversation before the turn, with the generation prompt."""
    completed: str
    """The conversation through the turn."""
    index: int
    """The turn's index among the messages of the conversation."""
    where: str
    """The turn's place in the data, for errors."""
    supervised: bool
    """False if `mask_history` leaves the turn out. An example without `assistant_only_loss` is supervised anyway."""


def encode(tokenizer: PreTrainedTokenizerBase, text: str) -> list[int]:
    """Encodes rendered `text` without adding special tokens."""
    if is_escaped(text):  # a message spells out a control token, which must stay text
        return encode_escaped(tokenizer, text)
    return tokenizer(text, add_special_tokens=False)["input_ids"]  # type: ignore[return-value]


def render_turns(
    tokenizer: PreTrainedTokenizerBase, examples: Sequence[Example], *, mask_history: bool
) -> list[list[RenderedTurn]]:
    """Renders the assistant turns of every example. One that opens a conversation has no prompt, so it becomes a part
    of the next turn's. With `mask_history`, only the last one is supervised."""
    positions = _find_assistant_turns(examples)
    before_turns = [(examples[example_index], index) for example_index, index in positions]
    through_turns = [(example, index + 1) for example, index in before_turns]
    prompts = _render_all(tokenizer, before_turns, as_prompt=True)
    completed_texts = _render_all(tokenizer, through_turns, as_prompt=False)

    template = str(tokenizer.chat_template)
    control_tokens = get_control_tokens(tokenizer)
    has_reasoning = any(token in template for token in MARKER_TOKENS)
    last_turns = dict(positions)  # an example's later turns overwrite its earlier ones

    turns: list[list[RenderedTurn]] = [[] for _ in examples]
    for (example_index, index), prompt, completed in zip(positions, prompts, completed_texts, strict=True):
        example = examples[example_index]
        where = f"{example.where}, turn {index + 1}"
        # A reasoning model's template may render a finished turn otherwise than the model would generate it.
        if has_reasoning:
            # Escaped as it was for rendering, or it would not match the rendered text.
            (message,) = control_tokens.escape_messages(example.messages[index : index + 1])
            completed = restore_reasoning(template, prompt, completed, message, where)
        is_supervised = not mask_history or index == last_turns[example_index]
        turns[example_index].append(RenderedTurn(prompt, completed, index, where, is_supervised))

    # A template may ignore part of a conversation, such as its system message or tools, without an error.
    for example, example_turns in zip(examples, turns, strict=True):
        if example_turns:
            check_nothing_dropped(tokenizer, example, [(turn.index, turn.completed) for turn in example_turns])
    return turns


def make_documents(example: Example, turns: Sequence[RenderedTurn], conventions: TokenConventions) -> list[Document]:
    """The documents of `example`: one, or several if the template rewrites earlier turns. Unsupervised ones are
    dropped. Raises DataError if a turn cannot be located exactly."""
    if example.text is not None:
        return [_split_text(example, conventions)]

    documents = list(_split_conversation(example, turns, conventions))
    supervised = [document for document in documents if any(span.supervised for span in document)]
    # An example with nothing supervised keeps one document, so that `apply_max_length` counts it as empty.
    return supervised or documents[:1]


def _split_conversation(
    example: Example, turns: Sequence[RenderedTurn], conventions: TokenConventions
) -> Iterator[Document]:
    """Yields the documents of a conversation. Each assistant turn adds two spans: the part of its prompt that the
    document does not have yet, and its completion."""
    supervise_all = not example.assistant_only_loss
    spans: list[TextSpan] = []
    consumed = ""  # the text of `spans`
    previous_eos = ""
    next_message = 0  # the first message that is not in `spans`

    for turn in turns:
        if not turn.completed.startswith(turn.prompt):
            hint = "the rendered turn does not start with the generation prompt; set `model.chat_template=chatml`"
            raise DataError(turn.where, "cannot be located exactly in the chat template's output", hint=hint)

        # The template has rewritten an earlier turn, or another role follows it than the one whose token ended it.
        # So this prompt does not continue the document.
        if not turn.prompt.startswith(consumed):
            yield tuple(spans)
            spans = []
            consumed = ""
            previous_eos = ""
            next_message = 0

        # Generation stops at the EOS, so what the template puts after it falls to the next prompt.
        calls_tools = bool(example.messages[turn.index].get("tool_calls"))
        completion, eos = _cut_after_eos(conventions, turn, calls_tools=calls_tools)
        if not conventions.mask_after_eos:
            after_eos = turn.completed[len(turn.prompt + completion) :]
            completion += "".join(takewhile(str.isspace, after_eos))

        # The prompt is one span, so one masked message in it masks all of it.
        prompt_messages = example.messages[next_message : turn.index]
        is_prompt_supervised = supervise_all and not any(map(is_masked, prompt_messages))
        # A tokenizer may treat text after a special token in its own way, so the prompt gets the one that precedes it.
        spans.append(TextSpan(turn.prompt[len(consumed) :], is_prompt_supervised, context=previous_eos))

        is_supervised = (supervise_all or turn.supervised) and not is_masked(example.messages[turn.index])
        spans.append(TextSpan(completion, is_supervised, context=conventions.anchor))

        consumed = turn.prompt + completion
        previous_eos = eos
        next_message = turn.index + 1

    yield tuple(spans)


def _find_assistant_turns(examples: Sequence[Example]) -> list[tuple[int, int]]:
    """The index of the example and of the message, for every assistant turn that does not open its conversation."""
    positions = []
    for example_index, example in enumerate(examples):
        for index, message in enumerate(example.messages):
            if message["role"] == "assistant" and index > 0:
                positions.append((example_index, index))
    return positions


def _render_all(
    tokenizer: PreTrainedTokenizerBase, parts: Sequence[tuple[Example, int]], *, as_prompt: bool
) -> list[str]:
    """Renders `example.messages[:end]` for each `(example, end)` of `parts`."""
    # Conversations without tools or images take the same template options, so one call renders them all.
    escape = get_control_tokens(tokenizer).escape_messages
    is_plain = [example.tools is None and not example.images for example, _ in parts]
    plain = [escape(strip_weights(example.messages[:end])) for example, end in compress(parts, is_plain)]
    try:
        # For a template that prints today's date, `fix_date` gives a `chat_template` that prints a fixed one.
        options: Any = fix_date(tokenizer)
        options |= make_format_options(tokenizer, options.get("chat_template"))
        batched: Any = ()
        if plain:
            batched = tokenizer.apply_chat_template(plain, tokenize=False, add_generation_prompt=as_prompt, **options)
    except Exception:
        batched = [None] * len(plain)  # retry one by one, to report the example

    batched_texts = iter(batched)
    texts = []
    for (example, end), is_batched in zip(parts, is_plain, strict=True):
        text = next(batched_texts) if is_batched else None
        if text is None:
            text = _render_one(tokenizer, example, end, as_prompt=as_prompt)
        texts.append(text)
    return texts


def _render_one(tokenizer: PreTrainedTokenizerBase, example: Example, end: int, *, as_prompt: bool) -> str:
    """Renders `example.messages[:end]`. Raises DataError with the example's location if the template rejects it."""
    try:
        return render(tokenizer, example.messages[:end], as_prompt=as_prompt, tools=example.tools, fixed_date=True)
    except ArtifactError:  # the model's fault, not the example's
        raise
    except DataError as error:  # about an image
        raise DataError(example.where, f"{error.where} {error.found}", allowed=error.allowed, hint=error.hint) from None
    except Exception as error:  # a template can raise anything
        hint = "change the conversation (order of roles, system message, content), or set `model.chat_template=chatml`"
        found = f"the chat template rejects the conversation: {error}"
        raise DataError(f"{example.where}, turn {end}", found, hint=hint) from None


def _cut_after_eos(conventions: TokenConventions, turn: RenderedTurn, *, calls_tools: bool) -> tuple[str, str]:
    """The completion through the token at which generation stops, and that token."""
    text = turn.completed[len(turn.prompt) :]

    # Cut at the stop token that occurs last, so that one within the turn does not end it early.
    occurrences = [(text.rfind(stop), stop) for stop in conventions.stops]
    position, stop = max(occurrences, default=(-1, ""))
    if position >= 0:
        return text[: position + len(stop)], stop
    if ending := conventions.find_next_role_ending(calls_tools):
        return text + ending, ending.lstrip()

    if not text.strip():
        hint = "the model would learn nothing; set `model.chat_template=chatml`, which renders assistant turns"
        raise DataError(turn.where, "the chat template drops the assistant's turn", hint=hint)
    names = ", ".join(map(repr, conventions.stops)) or "(the tokenizer defines none)"
    hint = (
        "the model would never stop; add the token that ends the turn, or opens the next, to `eos_token_id` in the "
        "model's generation_config.json, or set `model.chat_template=chatml`"
    )
    raise DataError(turn.where, f"the template ends the assistant's turn without the EOS token {names}", hint=hint)


def _split_text(example: Example, conventions: TokenConventions) -> Document:
    """The document of a plain-text example, all supervised: BOS if the tokenizer adds it, the text, and one EOS."""
    eos = next(iter(conventions.stops), None)
    if eos is None:
        hint = "set `eos_token` in tokenizer_config.json"
        raise DataError(example.where, "the tokenizer has no EOS token to end a document", hint=hint)

    # The data may already have either token, and must not get it twice.
    text = example.text or ""
    spans = (TextSpan(text.removesuffix(eos), supervised=True), TextSpan(eos, supervised=True))
    bos = conventions.bos
    if bos and not text.startswith(bos):
        return (TextSpan(bos, supervised=True), *spans)
    return spans


# The end of an assistant turn in a chat template that has no end-of-turn token.
#
# GLM's templates write nothing after a turn. The model ends it with the token that opens the next one: `<|user|>`, or
# `<|observation|>` after a tool call. Its generation config lists both as EOS.


def find_next_role_ending(tokenizer: PreTrainedTokenizerBase, stops: Collection[str], calls_tools: bool) -> str:
    """The one of `stops` that opens the turn after an assistant's, with any white space before it; empty if none does.
    That turn is a tool's result if the assistant `calls_tools`, and otherwise the user's."""
    if calls_tools:
        following = _render_last_turn(tokenizer, [_QUESTION, _CALLING, _RESULT], [_TOOL])
    else:
        following = _render_last_turn(tokenizer, [_QUESTION, _ANSWER, _QUESTION], None)

    space = following[: len(following) - len(following.lstrip())]
    return max((space + stop for stop in stops if following.startswith(space + stop)), key=len, default="")


def _render_last_turn(tokenizer: PreTrainedTokenizerBase, messages: Messages, tools: Tools) -> str:
    """The text that the last of `messages` adds after the assistant's turn; empty if that cannot be told."""
    try:
        without = render(tokenizer, messages[:-1], as_prompt=False, tools=tools)
        whole = render(tokenizer, messages, as_prompt=False, tools=tools)
    except Exception:  # a template can raise anything
        return ""

    # Only the ends are compared, since a template may rewrite the start of a turn once another one follows it.
    _, word, end = without.rpartition(_WORD)
    rest = whole.rpartition(_WORD)[2]
    return rest[len(end) :] if word and rest.startswith(end) else ""
