"""Uncached tokenization of many conversations, against a baseline: the chat template in a loop, a batched tokenizer.

    LMRAY_BENCH_DATA=FOLDER lmray bench reading [--rows 200000] [--rounds 3] [--model smollm2-135m]

Conversations are built from the sentences of PubMedQA. Both are interleaved in one process, and `lmray` starts with an
empty cache each time.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any

from lmray.data.examples import read_examples
from lmray.data.spec import DataSource, DataSpec
from lmray.data.tokenization.cache import tokenize_cached
from lmray.data.tokenization.options import TokenizeOptions
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import find_model

BATCH = 1000


def write_conversations(path: Path, rows: int) -> None:
    """Two to four turns each, of one to four sentences."""
    source = Path(os.environ.get("LMRAY_BENCH_DATA", "")) / "pubmedqa" / "train.jsonl"
    if not source.is_file():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds pubmedqa/")
    with open(source, encoding="utf-8") as file:
        texts = [json.loads(line)["context"] for line in file]
    sentences = [one for text in texts for one in re.split(r"(?<=[.?!])\s+", text) if one]
    chance = random.Random(0)
    with open(path, "w", encoding="utf-8") as file:
        for _ in range(rows):
            turns = [
                {"role": role, "content": " ".join(chance.choices(sentences, k=chance.randint(1, most)))}
                for role, most in (("user", 2), ("assistant", 4)) * chance.choice((1, 1, 1, 2))
            ]
            file.write(json.dumps({"messages": turns}) + "\n")


def plainly(path: Path, tokenizer: Any) -> None:
    """Each conversation rendered once, and nothing kept."""

    def batches() -> Iterator[list[str]]:
        with open(path, encoding="utf-8") as file:
            while lines := list(islice(file, BATCH)):
                yield [tokenizer.apply_chat_template(json.loads(one)["messages"], tokenize=False) for one in lines]

    for texts in batches():
        tokenizer(texts, add_special_tokens=False)


def first_read(path: Path, tokenizer: Any) -> None:
    """As a training job reads its data: checked, split, masked and kept."""
    with tempfile.TemporaryDirectory() as cache:
        os.environ["LMRAY_CACHE"] = cache
        spec = DataSpec(train=(DataSource(source=str(path)),))
        tokenize_cached(tokenizer, read_examples(spec).train, TokenizeOptions(spec.max_length))


def seconds(run: Callable[[Path, Any], None], *given: Any) -> float:
    start = time.perf_counter()
    run(*given)
    return time.perf_counter() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--model", default="smollm2-135m")
    args = parser.parse_args()
    tokenizer = load_tokenizer(find_model(args.model).folder)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "conversations.jsonl"
        write_conversations(path, args.rows)
        pairs = [[seconds(run, path, tokenizer) for run in (plainly, first_read)] for _ in range(args.rounds)]
    peer, ours = map(median, zip(*pairs, strict=True))
    ratios = ", ".join(f"{own / other:.2f}" for other, own in pairs)
    print(f"{args.rows} conversations: baseline {peer:.1f} s, first read {ours:.1f} s; {ratios} times baseline")


if __name__ == "__main__":
    main()
