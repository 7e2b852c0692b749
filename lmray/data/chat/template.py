"""Chat template rendering, and shims for the features that a template would drop.

Many templates support only user and assistant turns. If the data has more, the template gets a preamble that rewrites
the rest into such turns: tools and tool calls in the Hermes format (`<tool_call>{"name", "arguments"}</tool_call>`),
which endpoints parse; reasoning between `<think>` tags; a system message prepended to the first user turn. The template
is saved with the trained model, so that inference uses the training format.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Sequence
from datetime import datetime
from itertools import combinations
from typing import TYPE_CHECKING, Any

from lmray.data.chat.content_format import IMAGE_VARIABLE, make_format_options, write_placeholders
from lmray.data.chat.contents import list_images
from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.chat.template_shims import PREAMBLES
from lmray.data.chat.turn_weights import Turn, strip_weights
from lmray.data.chat.turns import REASONING_KEYS
from lmray.data.reasoning import MARKERS
from lmray.models.vision.processor import require_image_processor

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Messages = Sequence[Turn]
Tools = Sequence[dict[str, Any]] | None

# Template features: what a conversation may contain besides user and assistant text.
SYSTEM = "system"
TOOLS = "tools"
TOOL_CALLS = "tool_calls"
PARALLEL_CALLS = "several"
TOOL_RESULT = "tool"
REASONING = REASONING_KEYS[0]
NAME = "name"
"""The speaker's name on a user turn. It has no shim, because there is no common format for it."""
_FEATURES = (SYSTEM, TOOLS, TOOL_CALLS, PARALLEL_CALLS, TOOL_RESULT, REASONING, NAME)
_WORDS = {feature: f"word{feature.replace('_', '')}" for feature in _FEATURES}
FIXED_DATE = datetime(2025, 1, 1)
_CLOCK = re.compile(r"""strftime_now\(\s*(['"])([^'"]*)\1\s*\)""")
_PLAIN_KEYS = {"role", "content"}
_USER_WORD = "wordasked"
_ARG_WORD = "wordgiven"
_CALL_IDS = {TOOL_CALLS: "a1b2c3d4e", PARALLEL_CALLS: "f6g7h8i9j"}


def fix_date(tokenizer: PreTrainedTokenizerBase, tools: Tools = None) -> dict[str, str]:
    """`apply_chat_template` options that print `FIXED_DATE` as today, so that tokens do not vary by day."""
    template = tokenizer.get_chat_template(None, tools)
    if "strftime_now" not in template:
        return {}
    fixed = _CLOCK.sub(lambda call: json.dumps(FIXED_DATE.strftime(call[2]), ensure_ascii=False), template)
    return {"chat_template": fixed}


def render(
    tokenizer: PreTrainedTokenizerBase,
    messages: Messages,
    *,
    as_prompt: bool,
    tools: Tools = None,
    fixed_date: bool = False,
    **template_kwargs: Any,
) -> str:
    """Applies the tokenizer's chat template; `as_prompt` adds the generation prompt. Each image becomes the text of
    its tokens. Control tokens in the input are escaped, so encode the result with
    `lmray.data.tokenization.spans.encode`."""
    control = get_control_tokens(tokenizer)
    escaped = control.escape_messages(strip_weights(messages))
    images = list_images(messages)
    processor = require_image_processor(tokenizer, "the conversation") if images else None
    options: Any = {
        **control.escape(template_kwargs),
        **(fix_date(tokenizer, tools) if fixed_date else {}),
        "tools": control.escape(tools),
        "tokenize": False,
        "add_generation_prompt": as_prompt,
    }
    format_options = make_format_options(tokenizer, options.get("chat_template"), processor and processor.placeholder)
    options |= format_options
    if processor is None:
        return _apply_template(tokenizer, escaped, options)
    escaped = write_placeholders(
        tokenizer, escaped, processor.placeholder, delimit=not format_options.get(IMAGE_VARIABLE)
    )
    return processor.expand(_apply_template(tokenizer, escaped, options), images)


def _apply_template(tokenizer: PreTrainedTokenizerBase, escaped: list[Turn], options: dict[str, Any]) -> str:
    try:
        return tokenizer.apply_chat_template(escaped, **options)  # type: ignore[return-value]
    except Exception:  # a template can raise anything
        short = _with_short_ids(escaped)
        if short == escaped:
            raise
        return tokenizer.apply_chat_template(short, **options)  # type: ignore[return-value]


def _with_short_ids(messages: Messages) -> list[Turn]:
    """Gives every tool call and its result a nine-digit id, as Mistral's templates require. Results without an id are
    matched to the calls in order."""
    ids = dict[str, str]()
    pending = list[str]()
    changed = list[Turn]()
    for message in messages:
        if calls := message.get("tool_calls"):
            pending = [f"{len(ids) + offset:09d}" for offset in range(len(calls))]
            ids |= {call.get("id", short): short for call, short in zip(calls, pending, strict=True)}
            message = {**message, "tool_calls": [{**call, "id": id} for call, id in zip(calls, pending, strict=True)]}
        elif message["role"] == "tool":
            call_id = ids.get(message.get("tool_call_id", ""), pending[0] if pending else _CALL_IDS[TOOL_CALLS])
            pending = [id for id in pending if id != call_id]
            message = {**message, "tool_call_id": call_id}
        changed.append(message)
    return changed


def find_features(messages: Messages, tools: Tools) -> set[str]:
    """The features of a conversation that a chat template may not support."""
    features = {TOOLS} if tools else set()
    for message in messages:
        if message["role"] in (SYSTEM, TOOL_RESULT):
            features.add(message["role"])
        if message.keys() == _PLAIN_KEYS:
            continue
        features |= message.keys() & {TOOL_CALLS, REASONING}
        if len(message.get(TOOL_CALLS, ())) > 1:
            features.add(PARALLEL_CALLS)
        if message["role"] == "user" and NAME in message:
            features.add(NAME)
    return features


def add_template_shims(tokenizer: PreTrainedTokenizerBase, features: Collection[str]) -> None:
    """Prepends the fewest shims with which the tokenizer's chat template renders all `features`. If none are needed or
    none help, the template is unchanged; tokenization then reports the first row that loses content."""
    template = tokenizer.chat_template
    features = set(features) - {NAME}
    if not features or not isinstance(template, str):
        return
    if any(markers.close in template for markers in MARKERS[1:]):  # not `<think>`: see `restore_reasoning`
        features.discard(REASONING)
    for count in range(len(PREAMBLES) + 1):
        for preamble in map("".join, combinations(PREAMBLES, count)):
            if _renders_all(tokenizer, preamble + template, features):
                tokenizer.chat_template = preamble + template
                return


def drops_speaker_names(tokenizer: PreTrainedTokenizerBase, features: Collection[str]) -> bool:
    """True if the data has speaker names and the chat template ignores them."""
    return NAME in features and not _renders_all(tokenizer, tokenizer.chat_template, {NAME})  # type: ignore[arg-type]


def remove_template_shims(template: object) -> Any:
    """The original `template`. Both render a conversation that needs no shim identically."""
    if not isinstance(template, str):
        return template
    for preamble in PREAMBLES:
        template = template.removeprefix(preamble)
    return template


def _renders_all(tokenizer: PreTrainedTokenizerBase, template: str, features: Collection[str]) -> bool:
    """True if `template` renders every marker word of a probe conversation with exactly these `features`."""
    schema = {"name": _WORDS[TOOLS], "description": "", "parameters": {"type": "object", "properties": {}}}
    tools = [{"type": "function", "function": schema}] if TOOLS in features else None
    options: Any = {"tools": tools, "chat_template": template, **make_format_options(tokenizer, template)}
    try:
        text = tokenizer.apply_chat_template(_make_probe(features), tokenize=False, **options)
    except Exception:  # a template can raise anything
        return False
    words = [_USER_WORD, *(_WORDS[key] for key in features), *([_ARG_WORD] if TOOL_CALLS in features else [])]
    return all(word in str(text) for word in words)


def _make_probe(features: Collection[str]) -> list[Turn]:
    turns: list[Turn] = [{"role": "user", "content": _USER_WORD, **({NAME: _WORDS[NAME]} if NAME in features else {})}]
    if SYSTEM in features:
        turns.insert(0, {"role": "system", "content": _WORDS[SYSTEM]})
    called = [feature for feature in _CALL_IDS if feature in features]
    if called or TOOL_RESULT in features:
        functions = {_CALL_IDS[key]: {"name": _WORDS[key], "arguments": {"key": _ARG_WORD}} for key in called}
        calls = [{"id": id, "type": "function", "function": function} for id, function in functions.items()]
        turns.append({"role": "assistant", "content": "", "tool_calls": calls} if calls else _make_assistant_turn())
    if TOOL_RESULT in features:
        result = {"role": "tool", "content": _WORDS[TOOL_RESULT], "name": _WORDS[TOOL_CALLS]}
        turns += [{**result, "tool_call_id": _CALL_IDS[feature]} for feature in called or [TOOL_CALLS]]
    if turns[-1]["role"] != "assistant":
        turns.append(_make_assistant_turn())
    if REASONING in features:
        turns[-1][REASONING] = _WORDS[REASONING]
    return turns


def _make_assistant_turn() -> Turn:
    return {"role": "assistant", "content": "wordanswered"}
