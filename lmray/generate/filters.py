"""Filters of model-generated rows: near-duplicates of held-out rows, rewards, and duplicates."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.common.redaction import redact_urls
from lmray.components.recipes.base import find_user_text
from lmray.components.rewards.base import RewardInput
from lmray.components.tasks._judge.plan import find_judges, name_judge
from lmray.components.tasks._words import split_words, tokenize_answer
from lmray.data.base import Example
from lmray.job import SynthesizeJob
from lmray.store.storage.store import run_folder

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

TOLERANCE = 1e-9
"""Keeps rounding from deciding about a similarity that equals the threshold."""


@dataclass
class NewRow:
    """A candidate on its way through the filters."""

    example: Example
    """The row as an example. It has no messages if the completion gave no row."""
    provenance: dict[str, Any]
    reason: str | None = None
    """Why it is dropped."""
    detail: str = ""
    columns: dict[str, Any] = field(default_factory=dict)
    """Further columns of the written row."""


def apply_filters(
    rows: Sequence[NewRow],
    job: SynthesizeJob,
    *,
    train: Sequence[Example],
    held_out: Sequence[Example],
    tokenizer: PreTrainedTokenizerBase | None,
) -> None:
    """Gives each row that fails a filter its reason. Duplicates come last, so that a failing row displaces none."""
    index = SimilarityIndex(held_out)
    for row in _list_kept(rows):
        if match := index.find(find_user_text(row.example.prompt), job.filters.max_similarity):
            row.reason = "near a held-out row"
            row.detail = f"ROUGE-L {match[1]:.2f} with {redact_urls(match[0])}"
    _apply_rewards(_list_kept(rows), job, tokenizer)
    seen = {
        _normalize_prompt(example): example.where for example in train if example.text is None and not example.images
    }
    for row in _list_kept(rows):
        if (key := _normalize_prompt(row.example)) in seen:
            row.reason = "duplicate"
            row.detail = f"the prompt of {redact_urls(seen[key])}"
        else:
            seen[key] = f"a new row from {row.example.where}"


def _list_kept(rows: Sequence[NewRow]) -> list[NewRow]:
    return [row for row in rows if row.reason is None]


def _normalize_prompt(example: Example) -> str:
    """Equal for prompts that differ only in case, spacing, articles and sentence punctuation."""
    turns = [(turn["role"], tokenize_answer(turn["content"]), turn.get("tool_calls")) for turn in example.prompt]
    return json.dumps([turns, example.tools], sort_keys=True)


def _apply_rewards(rows: Sequence[NewRow], job: SynthesizeJob, tokenizer: PreTrainedTokenizerBase | None) -> None:
    if job.filters.min_reward is None or not rows:
        return
    items = list[RewardInput]()
    totals = np.zeros(len(rows))
    for row in rows:
        text = row.example.completion.encode("utf-8", "replace").decode()  # lone surrogates break tokenizers
        ids = tuple(tokenizer(text, add_special_tokens=False)["input_ids"]) if tokenizer is not None else ()
        items.append(RewardInput(row.example, text, len(ids), ids))
    for reward in job.filters.rewards:
        for index, value in enumerate(reward.score_new_rows(items, storage=job.storage, folder=run_folder(job))):
            if isinstance(value, str):
                rows[index].reason = "no verdict"
                rows[index].detail = value
            else:
                totals[index] += reward.weight * value
    judges = [name_judge(judge) for judge in find_judges(job.filters.rewards)]
    note = f", model-judged by {', '.join(judges)}" if judges else ""
    for row, total in zip(rows, totals.tolist(), strict=True):
        if row.reason is not None:
            continue
        row.provenance |= {"reward": total} | ({"judges": judges} if judges else {})
        if not total >= job.filters.min_reward:
            row.reason = "low reward"
            row.detail = f"reward {total:.4g}{note}"


class SimilarityIndex:
    """Finds an example whose last user turn is similar to a text by ROUGE-L. The number of shared words bounds the
    longest common subsequence, so few pairs need to be aligned."""

    def __init__(self, examples: Sequence[Example]):
        self._examples = examples
        self._postings = dict[tuple[str, int], list[int]]()
        self._words = [split_words(item.text or find_user_text(item.messages)) for item in examples]
        self._lengths = np.array([len(words) for words in self._words])
        for index, words in enumerate(self._words):
            for key in _number_repeats(words):
                self._postings.setdefault(key, []).append(index)

    def find(self, text: str, threshold: float) -> tuple[str, float] | None:
        """The location and similarity of an example that reaches `threshold`, if there is one."""
        words = split_words(text)
        shared = np.zeros(len(self._words))
        for key in _number_repeats(words):
            shared[self._postings.get(key, [])] += 1
        totals = np.maximum(self._lengths + len(words), 1)
        for index in np.flatnonzero(2 * shared / totals >= threshold - TOLERANCE).tolist():
            similarity = 2 * _measure_lcs(words, self._words[index]) / float(totals[index])
            if similarity >= threshold - TOLERANCE:
                return self._examples[index].where, similarity
        return None


def _number_repeats(words: Sequence[str]) -> Iterator[tuple[str, int]]:
    return ((word, repeat) for word, count in Counter(words).items() for repeat in range(count))


def _measure_lcs(first: Sequence[str], second: Sequence[str]) -> int:
    """Length of the longest common subsequence, bit-parallel: rouge-score fills a table in Python for every pair."""
    masks = dict[str, int]()
    row = (1 << len(first)) - 1
    for position, word in enumerate(first):
        masks[word] = masks.get(word, 0) | 1 << position
    for word in second:
        matches = row & masks.get(word, 0)
        row = (row + matches) | (row - matches)
    return len(first) - (row & (1 << len(first)) - 1).bit_count()
