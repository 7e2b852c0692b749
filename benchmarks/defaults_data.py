"""The rows of `lmray bench defaults`: for each task, a file to train on and a file of test rows with other inputs."""

from __future__ import annotations

import csv
import json
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.spec import DataSpec

Row = dict[str, object]


@dataclass(frozen=True)
class Splits:
    train: list[Row]
    """A generated job takes its validation set from these."""
    test: list[Row]


def split_labels(folder: Path, num_train: int, num_test: int) -> Splits:
    """BANKING77's own splits, with equally many questions of each intent."""

    def sample(name: str, count: int) -> list[Row]:
        with (folder / "banking77" / name).open(encoding="utf-8", newline="") as file:
            intents = _group(csv.DictReader(file), lambda row: row["category"])
        return [dict(row) for rows in intents for row in rows[: max(1, count // len(intents))]]

    return Splits(sample("train.csv", num_train), sample("test.csv", num_test))


def split_text(folder: Path, num_train: int, num_test: int) -> Splits:
    """One description for each meaning representation of E2E's development and test sets."""
    files = [folder / "e2e_nlg" / name for name in ("dev.jsonl", "test.jsonl")]
    lines = [line for path in files for line in path.read_bytes().splitlines()]
    groups = _group(map(json.loads, lines), lambda row: row["mr"])
    rows: list[Row] = [{"prompt": group[0]["mr"], "completion": group[0]["ref"]} for group in groups]
    return _divide(rows, num_train, num_test)


def split_json(examples: Sequence[Example], num_train: int, num_test: int) -> Splits:
    rows: list[Row] = [{"messages": list(one.messages)} for one in _select_calls(examples, num_train + num_test)]
    return _divide(rows, num_train, num_test)


def split_pairs(examples: Sequence[Example], num_train: int, num_test: int) -> Splits:
    """Pairs in the format of OpenAI's API. A test row is the preferred conversation, with both calls as `choices`."""
    pairs: list[Row] = []
    tests: list[Row] = []
    for example in _select_calls(examples, num_train + num_test):
        assert example.rejected is not None
        preferred = example.messages[-1]
        rejected = example.rejected[-1]
        prompt = {"messages": list(example.prompt)}
        pairs.append({"input": prompt, "preferred_output": [preferred], "non_preferred_output": [rejected]})
        tests.append({"messages": list(example.messages), "choices": [preferred["content"], rejected["content"]]})
    return Splits(_divide(pairs, num_train, num_test).train, _divide(tests, num_train, num_test).test)


def read_calls() -> Sequence[Example]:
    """BFCL's questions with a single function. The rejected call lacks the last argument, so a call without
    arguments is skipped."""
    mapping = {"name": "bfcl", "categories": ["simple_python", "live_simple"], "pairs": True}
    spec = DataSpec.model_validate({"train": [{"source": "pypi:bfcl-eval", "mapping": mapping}], "bad_rows": "skip"})
    return read_examples(spec, preferences=True).train


def _select_calls(examples: Sequence[Example], count: int) -> list[Example]:
    """The shortest calls, in random order. Each has a function of its own, so the test rows' functions are unseen."""
    distinct = [group[0] for group in _group(examples, lambda example: str(example.columns["function"]))]
    distinct.sort(key=lambda example: sum(len(turn["content"]) for turn in example.messages))
    shortest = distinct[:count]
    random.Random(0).shuffle(shortest)
    return shortest


def _divide(rows: list[Row], num_train: int, num_test: int) -> Splits:
    if len(rows) < num_train + num_test:
        raise SystemExit(f"the data has {len(rows)} different inputs, not {num_train} + {num_test}; lower `--scale`")
    return Splits(rows[num_test : num_test + num_train], rows[:num_test])


def _group[Item](items: Iterable[Item], key: Callable[[Item], str]) -> list[list[Item]]:
    """The items of each key. The groups and their items are in a random order that is always the same."""
    shuffled = list(items)
    random.Random(0).shuffle(shuffled)
    groups = dict[str, list[Item]]()
    for item in shuffled:
        groups.setdefault(key(item), []).append(item)
    return list(groups.values())
