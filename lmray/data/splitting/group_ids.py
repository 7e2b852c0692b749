"""64-bit ids of the groups that a split keeps together."""

from __future__ import annotations

import hashlib
import json
from dataclasses import replace

from lmray.data.base import Example
from lmray.data.chat.contents import get_digest
from lmray.data.chat.turn_weights import strip_weights
from lmray.data.provenance import read_parents
from lmray.data.spec import EvalData


def read_group_id(example: Example, by: str) -> str:
    """The cell of the column `by`, as text that survives saving the file in another format. Empty if it has none."""
    value = example.columns.get(by)
    if value is None or value != value:  # NaN differs from itself
        return ""

    # A table with an empty cell in a column of integers writes the others as `7.0`.
    text = str(value).strip()
    whole = text.removesuffix(".0")
    return whole if whole.isdigit() else text


def hash_group(example: Example, spec: EvalData | None) -> int:
    """The id of the group that a subset of the training rows keeps together: by the split's column, else by prompt."""
    if spec is None or spec.split is None or spec.by is None:
        return hash_prompt(example, None)
    if spec.by_content and not read_group_id(example, spec.by):
        return hash_prompt(example, None)
    return hash_prompt(example, spec.by)


def hash_prompt(example: Example, by: str | None) -> int:
    """A 64-bit group id from the column `by`; without it, from the prompt or the plain text. A model-generated row
    without that column is in the group of its first parent's prompt."""
    parents = read_parents(example.columns)
    if by is not None and (parents is None or by in example.columns):
        return hash64(str(example.columns[by]))
    if parents:
        return parents[0]
    prompt = [example.text] if example.text is not None else [*strip_weights(example.prompt), example.tools]
    return hash64(json.dumps(prompt, ensure_ascii=False, sort_keys=True, default=get_digest))


def list_prompt_ids(example: Example) -> tuple[int, ...]:
    """The ids by which a model-generated row names the real `example` as its parent: that of its prompt, and that of
    its turns alone, which outlasts a change of the system message or the tools."""
    ids = [hash_prompt(example, None)]
    if example.text is None:
        turns = tuple(turn for turn in example.messages if turn["role"] != "system")
        if len(turns) > 1:
            ids.append(hash_prompt(replace(example, messages=turns, tools=None), None))
    return tuple(dict.fromkeys(ids))


def hash64(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()[:8])
