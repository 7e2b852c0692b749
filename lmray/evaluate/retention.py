"""The sequences of the task `retention`, and the check that the model is not trained on them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from lmray.common.redaction import shorten_url
from lmray.components.tasks.base import Task
from lmray.components.tasks.retention import Retention
from lmray.data.base import Example
from lmray.data.caching.examples import deduplicate
from lmray.data.tokenization.tokenize import TokenizedExample, tokenize_all
from lmray.errors import DataError
from lmray.evaluate.completions import sample_evenly

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


def tokenize_retention(
    task: Retention,
    tokenizer: PreTrainedTokenizerBase,
    *,
    max_positions: int | None = None,
    stop_token_ids: Sequence[int] = (),
) -> list[TokenizedExample]:
    """The task's sequences. Plain text has no EOS: chat tuning changes its probability without any forgetting."""
    examples = _select_examples(task)
    max_length = min(task.max_length, max_positions or task.max_length)
    tokenized = tokenize_all(
        tokenizer, examples, max_length=max_length, over_long="truncate", stop_token_ids=tuple(stop_token_ids)
    )
    table = tokenized.examples
    sequences = []
    for index in sample_evenly(range(len(table)), task.max_sequences):
        item = table[index]
        is_text = examples[int(table.sources[index])].text is not None
        if is_text and len(item) > 2 and item.input_ids[-1] == tokenizer.eos_token_id:
            item = replace(item, input_ids=item.input_ids[:-1], labels=item.labels[:-1])
        sequences.append(item)
    return sequences


def check_retention(
    tasks: Iterable[Task],
    tokenizer: PreTrainedTokenizerBase,
    train: Sequence[Example],
    *,
    stop_token_ids: Sequence[int] = (),
) -> None:
    """Raise DataError if the source of a `retention` task cannot be read or tokenized, or has rows of `train`, which
    includes replayed rows. A row counts if at least half of its text is in lines that `train` has too."""
    for task in tasks:
        if not isinstance(task, Retention) or task.source is None:
            continue
        tokenize_retention(task, tokenizer, stop_token_ids=stop_token_ids)
        rows = [(example.where, _list_lines(example)) for example in _select_examples(task)]
        wanted = {line for _, lines in rows for line in lines}
        seen = {line for example in deduplicate(train)[0] for line in _list_lines(example) if line in wanted}
        trained = [where for where, lines in rows if _count_chars(seen & lines) * 2 >= _count_chars(lines) > 0]
        if trained:
            found = f"{len(trained)} of its {len(rows)} rows are trained on or replayed, such as {trained[0]}"
            hint = "their loss would hide forgetting; name other text, or remove `source` for the built-in text"
            raise DataError(f"task `retention`: {shorten_url(task.source or '')}", found, hint=hint)


def _select_examples(task: Retention) -> list[Example]:
    return sample_evenly(task.read_examples(), task.max_sequences)


def _list_lines(example: Example) -> set[str]:
    """The lines of a text, with normalized spaces; a conversation is a single line, without its system prompt."""
    turns = " ".join(turn["content"] for turn in example.messages if turn["role"] != "system")
    return {" ".join(line.split()) for line in ([turns] if example.text is None else example.text.split("\n"))}


def _count_chars(lines: Iterable[str]) -> int:
    return sum(map(len, lines))
