"""Trains and serves drawn versions, and prints a JSON line for each draw. Exits with 1 if an answer is wrong."""

from __future__ import annotations

import argparse
import faulthandler
import gc
import json
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from tests.drawn.__main__ import TIMEOUT_S, set_up
from tests.drawn_endpoints.checks import Outcome
from tests.drawn_endpoints.draw import Draw, make_draw, parse_options
from tests.drawn_endpoints.history import walk


def parse_arguments(words: Sequence[str]) -> list[Draw]:
    parser = argparse.ArgumentParser(prog="python -m tests.drawn_endpoints", description=__doc__)
    parser.add_argument("options", nargs="*", metavar="AXIS=OPTION", help="take this option in every draw")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--draws", type=int, default=20, metavar="N", help="walk the first N draws of the seed")
    parser.add_argument("--skip", type=int, default=0, metavar="N", help="but not the first N of those")
    parser.add_argument(
        "--override",
        action="append",
        default=[],
        metavar="FIELD=VALUE",
        help="change the serving job without telling the oracle",
    )
    arguments = parser.parse_args(words)
    if not 0 <= arguments.skip < arguments.draws:
        parser.error("--draws must be greater than --skip, which is at least 0")

    try:
        fixed = parse_options(arguments.options)
        numbers = range(arguments.skip, arguments.draws)
        return [make_draw(arguments.seed, number, fixed, arguments.override) for number in numbers]
    except ValueError as error:
        parser.error(str(error))


def walk_all(draws: Sequence[Draw], lines: TextIO) -> int:
    """Returns the exit code."""
    total = Outcome()
    failed = []
    for draw in draws:
        started = time.monotonic()
        outcome = _walk_in_new_folder(draw)
        line = {
            "number": draw.number,
            "options": draw.names,
            "problems": outcome.problems,
            "num_checks": outcome.checked.total(),
            "duration_s": round(time.monotonic() - started, 1),
        }
        print(json.dumps(line), file=lines, flush=True)

        total.checked += outcome.checked
        total.failed += outcome.failed
        total.seen += outcome.seen
        if outcome.problems:
            failed.append(draw)

    for name, count in sorted(total.checked.items()):
        print(f"{name}: {total.failed[name]} of {count} failed", file=sys.stderr)
    print(f"seen: {json.dumps(total.seen, sort_keys=True)}", file=sys.stderr)
    print(f"{len(draws) - len(failed)} of {len(draws)} draws passed", file=sys.stderr)
    for draw in failed:
        print(f"failed; repeat it with: {draw.command}", file=sys.stderr)
    return 1 if failed else 0


def _walk_in_new_folder(draw: Draw) -> Outcome:
    # A crash or a hang leaves no other line.
    print(f"walking: {draw.command}", file=sys.stderr, flush=True)
    faulthandler.dump_traceback_later(TIMEOUT_S, exit=True, file=2)

    # Every run collects garbage, and would traverse all that was imported.
    gc.collect()
    gc.freeze()

    # A thread of the gateway may still write into the store.
    with tempfile.TemporaryDirectory(prefix="lmray-drawn-", ignore_cleanup_errors=True) as folder:
        outcome = walk(draw, Path(folder))
    faulthandler.cancel_dump_traceback_later()
    return outcome


def main() -> int:
    draws = parse_arguments(sys.argv[1:])
    with open(os.dup(1), "w", encoding="utf-8") as lines:
        os.dup2(2, 1)  # Libraries print too.
        set_up()
        return walk_all(draws, lines)


if __name__ == "__main__":
    sys.exit(main())
