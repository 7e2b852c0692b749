"""The rows that baselines are fitted on: a bounded sample of the training rows, without the scored rows' inputs."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from lmray.data.base import Example
from lmray.data.caching.examples import deduplicate
from lmray.data.splitting.fingerprints import normalize_text

MAX_ROWS = 20_000
MAX_INPUT_CHARS = 2000
NUM_TEMPLATE_ROWS = 200
"""The number of rows in which the text that all inputs share is looked for."""
MIN_SHARED = 0.9
"""A line that this share of the inputs has is an instruction, which tells no rows apart."""
MIN_INSTRUCTION_CHARS = 200
"""Shorter lines that some inputs lack may be a field of the row, whose absence tells its label."""
MIN_AFFIX_CHARS = 20


@dataclass(frozen=True)
class TrainingRow:
    """An input with its good answer."""

    where: str
    """`file:row`."""
    text: str
    """The turns before the answer, without what all rows share, in at most `MAX_INPUT_CHARS` characters."""
    answer: str
    has_images: bool = False


@dataclass(frozen=True)
class BaselineRows:
    """What the baselines learn from, and what they are asked."""

    train: Sequence[TrainingRow]
    """In a random order that is always the same, so that any first rows are a sample."""
    queries: Sequence[str]
    """The input of each scored row, in the form of `TrainingRow.text`."""
    num_rows: int
    """The number of distinct training rows."""
    num_read: int
    """Those that were read: at most `MAX_ROWS`."""
    num_scored_inputs: int
    """The training rows that were left out because a scored row has the same input."""
    is_clipped: bool
    """Whether an input was longer than `MAX_INPUT_CHARS`."""


@dataclass(frozen=True)
class _Template:
    """What nearly all inputs share, such as a system prompt. It would otherwise fill `MAX_INPUT_CHARS`."""

    lines: frozenset[str]
    prefix: str = ""
    suffix: str = ""

    def strip(self, text: str) -> str:
        own = "\n".join(line for line in text.split("\n") if line not in self.lines)
        return own.removeprefix(self.prefix).removesuffix(self.suffix)


def read_baseline_rows(train: Sequence[Example], scored: Sequence[Example]) -> BaselineRows:
    """Reads at most `MAX_ROWS` of the `train` rows. A row counts once, whatever the weight of its source."""
    distinct, _ = deduplicate(train)
    order = np.random.default_rng(0).permutation(len(distinct))[:MAX_ROWS].tolist()
    first = filter(has_usable_answer, (distinct[index] for index in order[:NUM_TEMPLATE_ROWS]))
    template = _find_template(list(map(_join_prompt, first)))

    queries = []
    scored_inputs = set()
    is_clipped = False
    for example in scored:
        text = template.strip(_join_prompt(example))
        scored_inputs.add(_identify_input(example, text))
        queries.append(clip_text(text, MAX_INPUT_CHARS))
        is_clipped |= len(text) > MAX_INPUT_CHARS

    rows = []
    num_scored_inputs = 0
    for example in filter(has_usable_answer, (distinct[index] for index in order)):
        text = template.strip(_join_prompt(example))
        if _identify_input(example, text) in scored_inputs:
            num_scored_inputs += 1
            continue
        answer = example.completion if example.question is not None else example.completion.strip()
        rows.append(TrainingRow(example.where, clip_text(text, MAX_INPUT_CHARS), answer, bool(example.images)))
        is_clipped |= len(text) > MAX_INPUT_CHARS
    return BaselineRows(rows, queries, len(distinct), len(order), num_scored_inputs, is_clipped)


def has_usable_answer(example: Example) -> bool:
    """Whether the row ends in an answer that a model should give. Of a preference pair, that is the chosen one."""
    if not example.messages or example.label is False or example.messages[-1].get("weight") == 0:
        return False
    return bool(example.completion.strip())


def clip_text(text: str, max_chars: int) -> str:
    """`text` without its middle, since a question may precede or follow a long context."""
    if len(text) <= max_chars:
        return text
    half = (max_chars - 1) // 2
    return f"{text[:half]}…{text[-half:]}"


def _join_prompt(example: Example) -> str:
    lines = []
    for turn in example.prompt:
        lines.append(turn["content"] or "")
        lines += [json.dumps(call["function"], ensure_ascii=False) for call in turn.get("tool_calls") or ()]
    return "\n".join(lines)


def _identify_input(example: Example, text: str) -> int:
    return hash((normalize_text(text), *(image.digest for image in example.images)))


def _find_template(texts: Sequence[str]) -> _Template:
    distinct = set(texts)
    if len(distinct) < 2:
        return _Template(frozenset())

    counts = Counter(line for text in distinct for line in set(text.split("\n")))
    lines = frozenset(line for line, count in counts.items() if count >= MIN_SHARED * len(distinct))
    optional = {line for line in lines if counts[line] < len(distinct)}
    if sum(map(len, optional)) < MIN_INSTRUCTION_CHARS:
        lines -= optional

    # An instruction may also stand on the same line as the row's own text.
    rests = list(map(_Template(lines).strip, distinct))
    prefix = _find_long_prefix(rests)
    reversed_suffix = _find_long_prefix([rest.removeprefix(prefix)[::-1] for rest in rests])
    return _Template(lines, prefix, reversed_suffix[::-1])


def _find_long_prefix(texts: Sequence[str]) -> str:
    """What all `texts` begin with, if it has at least `MIN_AFFIX_CHARS` characters."""
    first = min(texts)
    last = max(texts)
    length = next((index for index, char in enumerate(first) if char != last[index]), len(first))
    return first[:length] if length >= MIN_AFFIX_CHARS else ""
