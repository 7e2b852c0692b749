"""One check in its own process: `python one.py NAME PLACE.json OUTCOME.json`; see `turns.py`."""

from __future__ import annotations

import faulthandler
import json
import sys
import traceback
from importlib import import_module
from pathlib import Path
from typing import Any

from place import NotHereError, Place

SPARE_S = 5.0
"""A hanging check dumps its stacks this long before its time limit."""


def main() -> None:
    name, settings, told = sys.argv[1:]
    place = Place.read(Path(settings), name)
    faulthandler.dump_traceback_later(max(1.0, place.limit_s - SPARE_S))
    try:
        figure, numbers = import_module(f"checks.{name}").check(place)
        found: dict[str, Any] = {"outcome": "pass", "figure": figure, "numbers": numbers}
    except NotHereError as why:
        found = {"outcome": "skip", "figure": str(why)}
    except Exception as error:
        traceback.print_exc()
        found = {"outcome": "fail", "figure": _line(error)}
    Path(told).write_text(json.dumps(found), encoding="utf-8")
    faulthandler.cancel_dump_traceback_later()


def _line(error: Exception) -> str:
    first = next((line.strip() for line in str(error).splitlines() if line.strip()), "")
    return f"{type(error).__name__}: {first}"[:300]


if __name__ == "__main__":
    main()
