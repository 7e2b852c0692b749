"""What a chat template shows of a conversation, and room in it for what it would leave out.

Many templates know users' and assistants' turns alone. Where data holds more, the tokenizer's template gets a preamble
that writes the rest into those: tools and calls as Hermes' function calling has them (`<tool_call>{"name",
"arguments"}</tool_call>`), which endpoints read back; thoughts between `<think>` tags; a system message before the
first question. The template is kept with what is trained, so that the model is asked as it learned.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime
from itertools import combinations
from typing import TYPE_CHECKING, Any

from lmray.data.chat.control_tokens import get_control_tokens
from lmray.data.chat.template_shims import PREAMBLES
from lmray.data.chat.turn_weights import Turn, unmarked
from lmray.data.chat.turns import THOUGHTS
from lmray.data.reasoning import MARKERS

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Messages = Sequence[Turn]
Tools = Sequence[dict[str, Any]] | None

SYSTEM, OFFERED, CALLED, SEVERAL, RESULT, THOUGHT = "system", "tools", "tool_calls", "several", "tool", THOUGHTS[0]
"""What a conversation may hold besides questions and answers; `SEVERAL`: calls in one turn."""
NAME = "name"
"""Of who asks, where several do. There is no room to make for it: how a template would write it is its own."""
_WORDS = {one: f"word{one.replace('_', '')}" for one in (SYSTEM, OFFERED, CALLED, SEVERAL, RESULT, THOUGHT, NAME)}
FIXED_DATE = datetime(2025, 1, 1)
_CLOCK = re.compile(r"""strftime_now\(\s*(['"])([^'"]*)\1\s*\)""")
_PLAIN = {"role", "content"}
_ASKED, _GIVEN = "wordasked", "wordgiven"
_IDS = {CALLED: "a1b2c3d4e", SEVERAL: "f6g7h8i9j"}


def fix_date(tokenizer: PreTrainedTokenizerBase, tools: Any = None) -> dict[str, str]:
    """Options of `apply_chat_template` with which a template prints `FIXED_DATE` for today's, so that a training row
    has the same tokens on every worker and every day."""
    template = tokenizer.get_chat_template(None, tools)
    if "strftime_now" not in template:
        return {}
    fixed = _CLOCK.sub(lambda call: json.dumps(FIXED_DATE.strftime(call[2]), ensure_ascii=False), template)
    return {"chat_template": fixed}


def render(
    tokenizer: PreTrainedTokenizerBase,
    messages: Messages,
    *,
    ask: bool,
    tools: Tools = None,
    fixed_date: bool = False,
    **told: Any,
) -> str:
    """`messages` in the tokenizer's chat template, which is `told` more; `ask` adds the opening of the assistant's
    turn. Control tokens in what it is given are escaped: encode the result with `lmray.data.tokenization.spans.encode`."""
    control = get_control_tokens(tokenizer)
    said = control.escape_messages(unmarked(messages))
    options: Any = {
        **control.escape(told),
        **(fix_date(tokenizer, tools) if fixed_date else {}),
        "tools": control.escape(tools),
        "tokenize": False,
        "add_generation_prompt": ask,
    }
    try:
        return tokenizer.apply_chat_template(said, **options)  # type: ignore[return-value]
    except Exception:  # a template is a program of the model's own
        short = _with_short_ids(said)
        if short == said:
            raise
        return tokenizer.apply_chat_template(short, **options)  # type: ignore[return-value]


def _with_short_ids(messages: Messages) -> list[Turn]:
    """`messages` with an id of nine digits for each call, as Mistral's templates ask, and the same where it came back;
    results that name no call are taken in the order of the calls."""
    ids, waiting, changed = dict[str, str](), list[str](), list[Turn]()
    for one in messages:
        if calls := one.get("tool_calls"):
            waiting = [f"{len(ids) + place:09d}" for place in range(len(calls))]
            ids |= {call.get("id", short): short for call, short in zip(calls, waiting, strict=True)}
            one = {**one, "tool_calls": [{**call, "id": id} for call, id in zip(calls, waiting, strict=True)]}
        elif one["role"] == "tool":
            named = ids.get(one.get("tool_call_id", ""), waiting[0] if waiting else _IDS[CALLED])
            waiting = [id for id in waiting if id != named]
            one = {**one, "tool_call_id": named}
        changed.append(one)
    return changed


def beyond_text(messages: Messages, tools: Tools) -> set[str]:
    """What a conversation holds that a template may have no place for."""
    found = {OFFERED} if tools else set()
    for one in messages:
        if one["role"] in (SYSTEM, RESULT):
            found.add(one["role"])
        if one.keys() == _PLAIN:
            continue
        found |= one.keys() & {CALLED, THOUGHT}
        if len(one.get(CALLED, ())) > 1:
            found.add(SEVERAL)
        if one["role"] == "user" and NAME in one:
            found.add(NAME)
    return found


def make_room(tokenizer: PreTrainedTokenizerBase, held: Collection[str]) -> None:
    """Gives the tokenizer's chat template a place for what conversations hold, `held`, where it has none. One that
    shows all of it stays as it is, and so does one that cannot be helped: then the first row that it cuts is named."""
    template, held = tokenizer.chat_template, set(held) - {NAME}
    if not held or not isinstance(template, str):
        return
    if any(one.close in template for one in MARKERS[1:]):  # its own block, not `<think>`: see `restore_reasoning`
        held.discard(THOUGHT)
    for preamble in _fewest_first():
        if _shows(tokenizer, preamble + template, held):
            tokenizer.chat_template = preamble + template
            return


def leaves_out_names(tokenizer: PreTrainedTokenizerBase, held: Collection[str]) -> bool:
    """Whether conversations name who asks, and the tokenizer's chat template does not."""
    return NAME in held and not _shows(tokenizer, tokenizer.chat_template, {NAME})  # type: ignore[arg-type]


def without_room(template: Any) -> Any:
    """`template` as it was before it was given room. Both show the same of conversations that need none."""
    for preamble in PREAMBLES if isinstance(template, str) else ():
        template = template.removeprefix(preamble)
    return template


def _fewest_first() -> Iterator[str]:
    for count in range(len(PREAMBLES) + 1):
        yield from map("".join, combinations(PREAMBLES, count))


def _shows(tokenizer: PreTrainedTokenizerBase, template: str, held: Collection[str]) -> bool:
    """Whether `template` shows every word of a conversation that holds just that."""
    schema = {"name": _WORDS[OFFERED], "description": "", "parameters": {"type": "object", "properties": {}}}
    tools = [{"type": "function", "function": schema}] if OFFERED in held else None
    try:
        text = tokenizer.apply_chat_template(_sample(held), tools=tools, chat_template=template, tokenize=False)  # type: ignore[arg-type]
    except Exception:  # a template is a program of the model's own
        return False
    words = [_ASKED, *(_WORDS[one] for one in held), *([_GIVEN] if CALLED in held else [])]
    return all(word in str(text) for word in words)


def _sample(held: Collection[str]) -> list[Turn]:
    turns: list[Turn] = [{"role": "user", "content": _ASKED, **({NAME: _WORDS[NAME]} if NAME in held else {})}]
    if SYSTEM in held:
        turns.insert(0, {"role": "system", "content": _WORDS[SYSTEM]})
    called = [one for one in _IDS if one in held]
    if called or RESULT in held:
        calls = [
            {"id": _IDS[one], "type": "function", "function": {"name": _WORDS[one], "arguments": {"key": _GIVEN}}}
            for one in called
        ]
        turns.append({"role": "assistant", "content": "", "tool_calls": calls} if calls else _answer())
    if RESULT in held:
        came = {"role": "tool", "content": _WORDS[RESULT], "name": _WORDS[CALLED]}
        turns += [{**came, "tool_call_id": _IDS[one]} for one in called or [CALLED]]
    if turns[-1]["role"] != "assistant":
        turns.append(_answer())
    if THOUGHT in held:
        turns[-1][THOUGHT] = _WORDS[THOUGHT]
    return turns


def _answer() -> Turn:
    return {"role": "assistant", "content": "wordanswered"}
