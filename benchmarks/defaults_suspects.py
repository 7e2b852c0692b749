"""How many wrong labels the suspect labels of a run find.

    LMRAY_BENCH_DATA=FOLDER lmray bench defaults-suspects [--draws 3]

Takes 15 questions of each of BANKING77's 77 intents, and gives a tenth of them another intent at random. The figure is
the share of the changed rows that are among the first tenth of the suspects; chance is 10 %. It needs no model, and
takes a few seconds for each draw.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from lmray.data.base import Example
from lmray.evaluate.baseline_rows import read_baseline_rows
from lmray.evaluate.ngram_models import fit_classifier
from lmray.evaluate.suspect_labels import rank_suspects

sys.path.insert(0, str(Path(__file__).resolve().parent))
from defaults_data import split_labels

NUM_ROWS = 1155
CHANGED_SHARE = 0.1


@dataclass(frozen=True)
class Draw:
    num_changed: int
    num_found: int
    """The changed rows among the first `num_changed` suspects."""
    num_corrected: int
    """The found rows whose likelier label is the original one."""


def measure_draw(texts: Sequence[str], labels: Sequence[str], seed: int) -> Draw:
    generator = random.Random(seed)
    changed = generator.sample(range(len(texts)), math.ceil(CHANGED_SHARE * len(texts)))
    given = list(labels)
    for index in changed:
        given[index] = generator.choice(sorted(set(labels) - {labels[index]}))

    examples = []
    for index, (text, label) in enumerate(zip(texts, given, strict=True)):
        turns = ({"role": "user", "content": text}, {"role": "assistant", "content": label})
        examples.append(Example(turns, f"rows:{index}"))
    rows = read_baseline_rows(examples, scored=()).train
    classifier = fit_classifier([row.text for row in rows], [row.answer for row in rows])
    suspects = rank_suspects(rows, classifier.labels, classifier.held_out_scores_NL)

    likelier = {suspect.row: suspect.likelier_label for suspect in suspects[: len(changed)]}
    found = [index for index in changed if index in likelier]
    return Draw(len(changed), len(found), sum(likelier[index] == labels[index] for index in found))


def main() -> None:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench defaults-suspects", description=__doc__, formatter_class=kind)
    parser.add_argument("--draws", type=int, default=3, help="how often the labels are changed")
    arguments = parser.parse_args()
    data = Path(os.environ.get("LMRAY_BENCH_DATA", ""))
    if not (data / "banking77").is_dir():
        raise SystemExit("set LMRAY_BENCH_DATA to the folder that holds banking77/")

    rows = split_labels(data, NUM_ROWS, 1).train
    texts = [str(row["text"]) for row in rows]
    labels = [str(row["category"]) for row in rows]
    print(f"| {len(rows):,} rows | changed | in the first tenth of the suspects | of those, with the original label |")
    print("| --- | --- | --- | --- |")
    for seed in range(arguments.draws):
        draw = measure_draw(texts, labels, seed)
        found = f"{draw.num_found} ({draw.num_found / draw.num_changed:.1%})"
        print(f"| draw {seed} | {draw.num_changed} | {found} | {draw.num_corrected} |", flush=True)


if __name__ == "__main__":
    main()
