"""What a federation knows before its first round."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from lmray.federate.messages import Added, Ask
from lmray.federate.plan import Means


def say_on_stderr(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


@dataclass
class Setting:
    """Sites and model, as they were found."""

    means: tuple[Means, ...]
    """Of every site."""
    base: Mapping[str, Any]
    """What an artifact says of the model it belongs to."""
    config: Mapping[str, Any]
    """PEFT's, of the job's adapter."""
    tokenizer: Any
    """That is kept beside the result."""
    layers: Mapping[str, tuple[int, int]]
    """Outputs and inputs of those that the job's adapter changes."""
    digest: str
    """Of the model and tokenizer that every site trains on."""
    say: Callable[[str], None] = say_on_stderr
    added_up: Callable[[Mapping[str, Ask], float], Added] | None = None
    """What sites learned when they were asked so, all in one; told the most rows that one has learned from. Empty: each
    sends its own."""
