"""Helpers that build a paged core over the tiny model and step it with varying batch compositions."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from lmray.errors import LmrayError
from lmray.inference.engines._native.paged_core import PagedCore
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.adapter_folder import read_adapter_folder
from tests.unit.inference.engines.conftest import NUM_NEW, STOP

Answers = dict[str, list[int]]
Asked = tuple[str | None, tuple[int, ...]]
"""An adapter and a prompt."""


def make(model, folders: dict[str, Path] | None = None, *, tokenizer=None, **changes) -> PagedCore:
    """A core with the adapters in `folders`; `changes` override the engine config."""
    config = Native(**{"max_batch_size": 4, "max_length": 80, **changes})
    core = config.make_core(model, stop_token_ids=STOP, tokenizer=tokenizer)
    assert isinstance(core, PagedCore)
    for name, folder in (folders or {}).items():
        core.adapters.add(name, read_adapter_folder(folder, core.adapters.base))
    return core


def step(core: PagedCore, completions: Answers) -> None:
    for request_id, outcome in core.step():
        if isinstance(outcome, LmrayError):
            raise outcome
        if outcome.token_id is not None:
            completions[request_id].append(outcome.token_id)


def run(core: PagedCore, completions: Answers | None = None) -> Answers:
    """Step until idle; return each request's tokens, added to `completions`."""
    completions = defaultdict(list) if completions is None else completions
    while core.has_unfinished_requests:
        step(core, completions)
    return completions


def in_company(
    core: PagedCore, prompts: Sequence[tuple[int, ...]], source: random.Random, *, max_steps: int
) -> list[tuple[Asked, list[int]]]:
    """Greedy completions of every prompt with every adapter and with none, submitted in random order over several
    steps. Some requests are cancelled and omitted."""
    wanted = [(place, adapter) for place in range(len(prompts)) for adapter in (None, "a", "b")]
    source.shuffle(wanted)
    completions: Answers = defaultdict(list)
    stayed: dict[str, Asked] = {}
    for place, adapter in wanted:
        name = f"{place} {adapter}"
        core.add(Request(name, prompts[place], SamplingParams(NUM_NEW), adapter))
        for _ in range(source.randrange(max_steps)):
            step(core, completions)
        if source.random() < 0.15:
            core.cancel(name)
        else:
            stayed[name] = (adapter, prompts[place])
    run(core, completions)
    return [(asked, completions[name]) for name, asked in stayed.items()]
