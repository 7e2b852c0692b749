"""The speed of pruned models in the native engine: prefill, and decoding for one request and for batches.

    lmray bench prune-speed [--model SOURCE] [--remaining 0.8,0.6] [--batch-sizes 1,8,16] [--rounds 5] [--threads 1]

Speed depends on a model's shape alone, so nothing is calibrated or trained. `width` narrows the MLPs and keeps all
heads, as `method: prune` chooses for SmolLM2-135M. `depth` drops layers. The models take turns at every engine step,
and each ratio compares the steps of one round. The machine should be idle.

A batch size at which the engine may multiply in tiles is also measured without them. The last table is a profile of a
decoding step at the smallest batch size.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from statistics import median
from unittest.mock import patch

import torch
from transformers import PreTrainedModel

from lmray.components.methods.prune import Prune
from lmray.components.pruning.depth import count_retained_layers, drop_layers
from lmray.components.pruning.gates import kept_units
from lmray.components.pruning.masks import make_full_masks
from lmray.components.pruning.shrink import build_pruned_model
from lmray.components.pruning.structure import find_structure
from lmray.errors import LmrayError
from lmray.inference.engines._native.decoder import FusedLinear
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.models.ops import frozen_linear
from lmray.models.ops.low_rank import LoraSegment

sys.path.insert(0, str(Path(__file__).resolve().parent))
from machine import describe

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DENSE = "dense"
PROMPT_TOKENS = 64
NUM_PREFILL_PROMPTS = 4
STEPS_PER_ROUND = 3
PARTS = {"mlp": "MLP matmuls", "self_attn": "attention projections", "lm_head": "LM head"}
"""The parts of the profile, by the module that holds their weights."""
Rates = dict[str, list[float]]
"""Each model's tokens per second, by round."""
Table = dict[str, dict[str, str]]
"""Cells by row and column."""


class Contender:
    """A model in an engine core, which is timed one step at a time."""

    def __init__(self, model: PreTrainedModel, max_batch_size: int, max_steps: int):
        engine = Native(
            max_batch_size=max_batch_size,
            max_length=PROMPT_TOKENS + max_steps,
            max_prefill_tokens=PROMPT_TOKENS * max_batch_size,
        )
        self._core = engine.make_core(model.requires_grad_(False), stop_token_ids=())
        if self._core.stats()["forward"] != "paged":
            raise SystemExit(f"--model: {type(model).__name__} has no paged attention here; hint: --model {MODEL}")
        self._max_steps = max_steps
        self._random = random.Random(0)
        self._num_requests = 0
        self._batch_size = 0

    def time_prefill(self) -> float:
        """Returns the seconds for new prompts, whose requests end with their first token."""
        self._add_requests(NUM_PREFILL_PROMPTS, max_tokens=1)
        return self._time_step(NUM_PREFILL_PROMPTS)

    def grow_batch(self, batch_size: int) -> None:
        """Prefills further requests, so that `batch_size` requests decode in the next step."""
        self._add_requests(batch_size - self._batch_size, max_tokens=self._max_steps)
        self._batch_size = batch_size
        self._time_step(batch_size)

    def time_decode(self) -> float:
        return self._time_step(self._batch_size)

    def time_untiled_decode(self) -> float:
        with patch.object(frozen_linear, "TILED_ROWS", ()):
            return self.time_decode()

    def profile_decode(self) -> dict[str, float]:
        """Returns the seconds of each part of one decoding step."""
        seconds = dict.fromkeys(PARTS.values(), 0.0)
        multiply = FusedLinear.__call__

        def time_linear(
            linear: FusedLinear, inputs: torch.Tensor, segments: Sequence[LoraSegment], adapters: frozenset[str]
        ) -> torch.Tensor:
            part = next(title for module, title in PARTS.items() if module in linear.names[0])
            started = time.perf_counter()
            outputs = multiply(linear, inputs, segments, adapters)
            seconds[part] += time.perf_counter() - started
            return outputs

        with patch.object(FusedLinear, "__call__", time_linear):
            total = self.time_decode()
        return seconds | {"the rest": total - sum(seconds.values()), "whole step": total}

    def _add_requests(self, count: int, *, max_tokens: int) -> None:
        for _ in range(count):
            # Random prompts never hit the prefix cache.
            prompt = self._random.choices(range(self._core.capabilities.vocab_size), k=PROMPT_TOKENS)
            self._num_requests += 1
            self._core.add(Request(str(self._num_requests), tuple(prompt), SamplingParams(max_tokens=max_tokens)))

    def _time_step(self, num_requests: int) -> float:
        started = time.perf_counter()
        outputs = self._core.step()
        seconds = time.perf_counter() - started

        for _, output in outputs:
            if isinstance(output, LmrayError):
                raise output
        if len(outputs) != num_requests:
            raise RuntimeError(f"a step gave {len(outputs)} tokens for {num_requests} requests")
        return seconds


def build_models(dense: PreTrainedModel, fractions: Sequence[float]) -> dict[str, PreTrainedModel]:
    """Prunes copies of `dense`, so that no model finds another's weights in the CPU cache."""
    structure = find_structure(dense, block=1)
    models = {DENSE: dense}
    for remaining in fractions:
        budget = Prune(remaining=remaining, keep_heads=True).make_budget(dense, structure)
        kept = kept_units(budget.project(make_full_masks(structure.sizes)))
        models[f"width {remaining:g}"] = build_pruned_model(deepcopy(dense), structure, kept, budget.shape)

        num_layers = count_retained_layers(structure.sizes.layers, remaining)
        models[f"depth {remaining:g}"] = drop_layers(deepcopy(dense), range(num_layers))
    return models


def measure_rates(
    contenders: Mapping[str, Contender],
    timers: Sequence[Callable[[Contender], float]],
    *,
    num_tokens: int,
    num_steps: int,
    num_rounds: int,
) -> list[Rates]:
    """Measures steps of `num_tokens` tokens with each of `timers`. A round counts its median step."""
    rates: list[Rates] = [defaultdict(list) for _ in timers]
    turns = [(index, name) for name in contenders for index in range(len(timers))]
    order = random.Random(0)
    for _ in range(num_rounds):
        seconds = defaultdict[tuple[int, str], list[float]](list)
        order.shuffle(turns)
        for index, name in turns * num_steps:
            seconds[index, name].append(timers[index](contenders[name]))
        for index, name in turns:
            rates[index][name].append(num_tokens / median(seconds[index, name]))
    return rates


def describe_ratio(rates: Sequence[float], baseline: Sequence[float]) -> str:
    ratios = [rate / other for rate, other in zip(rates, baseline, strict=True)]
    return f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


def describe_rates(rates: Rates) -> dict[str, str]:
    cells = {name: describe_ratio(values, rates[DENSE]) for name, values in rates.items()}
    dense = rates[DENSE]
    return cells | {DENSE: f"{median(dense):.1f} ({min(dense):.1f}-{max(dense):.1f}) tokens/s"}


def profile_steps(contenders: Mapping[str, Contender], num_steps: int) -> Table:
    """Returns the median milliseconds of each part of a decoding step."""
    steps = [{name: contender.profile_decode() for name, contender in contenders.items()} for _ in range(num_steps)]
    table: Table = {}
    for part in steps[0][DENSE]:
        table[part] = {name: f"{1000 * median(step[name][part] for step in steps):.1f}" for name in contenders}
    return table


def compare_models(
    models: Mapping[str, PreTrainedModel], batch_sizes: Sequence[int], num_rounds: int
) -> tuple[Table, Table]:
    """Returns the table of speeds and the profile. `batch_sizes` must ascend."""
    num_steps = num_rounds * STEPS_PER_ROUND
    max_steps = num_steps + len(batch_sizes) * (1 + 2 * num_steps)
    max_batch_size = max(NUM_PREFILL_PROMPTS, *batch_sizes)
    contenders = {name: Contender(model, max_batch_size, max_steps) for name, model in models.items()}

    speeds: Table = defaultdict(dict)
    for name, model in models.items():
        speeds["layers, MLP width"][name] = f"{model.config.num_hidden_layers}, {model.config.intermediate_size}"
        speeds["parameters"][name] = f"{model.num_parameters() / 1e6:.0f}M"
        contenders[name].time_prefill()  # the first matmuls select their kernels

    num_tokens = NUM_PREFILL_PROMPTS * PROMPT_TOKENS
    timers: list[Callable[[Contender], float]] = [Contender.time_prefill]
    [rates] = measure_rates(contenders, timers, num_tokens=num_tokens, num_steps=1, num_rounds=num_rounds)
    speeds["prefill"] = describe_rates(rates)

    profile: Table = {}
    for size in batch_sizes:
        for contender in contenders.values():
            contender.grow_batch(size)
        timers = [Contender.time_decode]
        if size in frozen_linear.TILED_ROWS:
            timers.append(Contender.time_untiled_decode)
        rates, *others = measure_rates(
            contenders, timers, num_tokens=size, num_steps=STEPS_PER_ROUND, num_rounds=num_rounds
        )

        title = f"decoding, batch of {size}"
        speeds[title] = describe_rates(rates)
        for untiled in others:
            speeds[f"{title}, without tiles"] = describe_rates(untiled)
            speeds[f"{title}, gain from tiles"] = {name: describe_ratio(rates[name], untiled[name]) for name in models}
        if not profile:
            profile = profile_steps(contenders, num_steps)
    return speeds, profile


def format_table(title: str, table: Table, names: Sequence[str]) -> str:
    rows = [[title, *names], ["---", *["--:"] * len(names)]]
    rows += [[label, *(cells[name] for name in names)] for label, cells in table.items()]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def main() -> None:
    arguments = _parse_arguments()
    torch.set_num_threads(arguments.threads)
    try:
        models = build_models(load_model(find_model(arguments.model).folder, "float32"), arguments.remaining)
    except LmrayError as error:
        raise SystemExit(str(error)) from None

    speeds, profile = compare_models(models, arguments.batch_sizes, arguments.rounds)
    print(format_table("ratio to dense, median (range)", speeds, list(models)))
    print(format_table(f"ms of a step, batch of {arguments.batch_sizes[0]}", profile, list(models)))
    print(describe(arguments.threads))


def _parse_arguments() -> argparse.Namespace:
    kind = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="lmray bench prune-speed", description=__doc__, formatter_class=kind)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--remaining", type=_parse_fractions, default="0.8,0.6", help="of the prunable weights")
    parser.add_argument("--batch-sizes", type=_parse_counts, default="1,8,16", help="requests that decode together")
    parser.add_argument("--rounds", type=_parse_count, default=5)
    parser.add_argument("--threads", type=_parse_count, default=1)
    return parser.parse_args()


def _parse_fractions(text: str) -> list[float]:
    fractions = [float(part) for part in text.split(",")]
    if not all(0 < fraction <= 1 for fraction in fractions):
        raise argparse.ArgumentTypeError(f"is `{text}`; allowed: fractions above 0 and up to 1, such as 0.8,0.6")
    return fractions


def _parse_counts(text: str) -> list[int]:
    return sorted({_parse_count(part) for part in text.split(",")})


def _parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"is `{text}`; allowed: a whole number from 1")
    return int(text)


if __name__ == "__main__":
    main()
