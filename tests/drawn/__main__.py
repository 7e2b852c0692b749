"""Walks drawn jobs through a model's life, and prints a JSON line for each. Exits with 1 if an accepted job fails."""

from __future__ import annotations

import argparse
import faulthandler
import gc
import json
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TextIO

import torch

from lmray.models import precision
from lmray.train.guards import interrupts
from tests.drawn.draw import Draw, draw_jobs
from tests.drawn.stages import walk
from tests.support.interrupts import NEVER_S
from tests.support.pictures import disable_plots

TIMEOUT_S = 900


def parse_arguments() -> list[Draw]:
    parser = argparse.ArgumentParser(prog="python -m tests.drawn", description=__doc__)
    parser.add_argument("options", nargs="*", metavar="AXIS=OPTION", help="walk this one job")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=20, metavar="N", help="walk the first N jobs of the seed")
    parser.add_argument("--skip", type=int, default=0, metavar="N", help="but not the first N of those")
    arguments = parser.parse_args()
    if not 0 <= arguments.skip < arguments.jobs:
        parser.error("--jobs must be greater than --skip, which is at least 0")

    if not arguments.options:
        return list(islice(draw_jobs(arguments.seed), arguments.skip, arguments.jobs))
    try:
        return [Draw.parse(" ".join(arguments.options))]
    except ValueError as error:
        parser.error(str(error))


def walk_all(draws: Sequence[Draw], lines: TextIO) -> int:
    """Returns the exit code."""
    verdicts: Counter[str] = Counter()
    failed = []
    for draw in draws:
        print(f"walking: {draw.command}", file=sys.stderr, flush=True)  # a crash or a hang leaves no other line
        faulthandler.dump_traceback_later(TIMEOUT_S, exit=True, file=2)
        gc.collect()
        gc.freeze()  # every run collects garbage, and would traverse all that was imported
        # A thread of the gateway may still write into the store.
        with tempfile.TemporaryDirectory(prefix="lmray-drawn-", ignore_cleanup_errors=True) as folder:
            outcome = walk(draw, Path(folder))
        faulthandler.cancel_dump_traceback_later()

        print(json.dumps({"draw": str(draw), **asdict(outcome)}), file=lines, flush=True)
        verdicts[outcome.verdict] += 1
        if outcome.verdict == "failed":
            failed.append(draw)

    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()), file=sys.stderr)
    for draw in failed:
        print(f"failed; repeat it with: {draw.command}", file=sys.stderr)
    return 1 if failed else 0


def set_up() -> None:
    """Leaves out what takes longer than a tiny run, as `tests/fixtures.py` does."""
    torch.set_num_threads(1)
    gc.set_threshold(50_000)
    disable_plots()
    os.fsync = lambda descriptor: None
    precision.measure_flops = partial(precision.measure_flops, seconds=0.01, size=256)
    interrupts.FIRST_POLL_S = NEVER_S


def main() -> int:
    draws = parse_arguments()
    with open(os.dup(1), "w", encoding="utf-8") as lines:
        os.dup2(2, 1)  # libraries and ranks print too
        set_up()
        return walk_all(draws, lines)


if __name__ == "__main__":
    sys.exit(main())
