"""Reads `engine.arguments` as vLLM's command line does, and lays a model out over a replica's GPUs."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING, NoReturn

from lmray.errors import ConfigError

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_SIZES = {
    "tensor": ("--tensor-parallel-size", "-tp"),
    "pipeline": ("--pipeline-parallel-size", "-pp"),
    "context": ("--prefill-context-parallel-size", "-pcp"),
    "data": ("--data-parallel-size", "-dp"),
}
"""The options whose product is the number of GPUs. Expert and decode context parallelism use the same GPUs again."""


@dataclass(frozen=True)
class Parallelism:
    tensor: int = 1
    pipeline: int = 1
    context: int = 1
    data: int = 1

    @property
    def num_devices(self) -> int:
        return self.tensor * self.pipeline * self.context * self.data

    @property
    def num_shards(self) -> int:
        """Devices that one copy of the weights is split across."""
        return self.tensor * self.pipeline


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


def get_option_name(argument: str) -> str:
    """`--some-option` for `--some_option=1` and `--some-option.key`."""
    return re.split("[=.]", argument)[0].replace("_", "-")


def has_option(arguments: Sequence[str], *names: str) -> bool:
    return any(get_option_name(argument) in names for argument in arguments)


def read_number(arguments: Sequence[str], name: str) -> float | None:
    """The last value of the option `name`; None if there is none, or it is not a plain number."""
    number = None
    for argument, following in zip_longest(arguments, arguments[1:], fillvalue=""):
        if get_option_name(argument) == name:
            text = argument.partition("=")[2] or following
            number = float(text) if re.fullmatch(r"\d*\.?\d+", text) else None
    return number


def read_sizes(arguments: Sequence[str]) -> dict[str, int]:
    """The fields of `Parallelism` that `arguments` set. As in vLLM the last one counts, names may be abbreviated, and
    `_` equals `-`. Raises ValueError for a size that is no positive integer."""
    parser = _Parser(add_help=False)
    for field, names in _SIZES.items():
        parser.add_argument(*names, dest=field, default=argparse.SUPPRESS)
    words = [re.sub(r"^--[^=]*", lambda name: name[0].replace("_", "-"), argument) for argument in arguments]
    found, _ = parser.parse_known_args(words)
    for field, text in vars(found).items():
        if not text.isdecimal() or not int(text):
            raise ValueError(f"`{_SIZES[field][0]}` is `{text}`; hint: use a positive integer")
    return {field: int(text) for field, text in vars(found).items()}


def choose_parallelism(arguments: Sequence[str], *, gpus_per_node: int, num_nodes: int = 1) -> Parallelism:
    """How vLLM splits the model. By default there is a pipeline stage per node, and tensor parallelism over the GPUs
    that the other sizes leave."""
    sizes = {"pipeline": num_nodes} | read_sizes(arguments)
    remaining = gpus_per_node * num_nodes // math.prod(sizes.values())
    return Parallelism(**({"tensor": max(1, remaining)} | sizes))


def check_num_gpus(parallelism: Parallelism, num_gpus: int) -> None:
    """Raises ConfigError unless `parallelism` uses exactly `num_gpus`."""
    if parallelism.num_devices == num_gpus:
        return
    sizes = [f"{names[1]} {size}" for field, names in _SIZES.items() if (size := getattr(parallelism, field)) > 1]
    found = f"use {parallelism.num_devices} GPU(s) ({' times '.join(sizes) or '-tp 1'}), and a worker has {num_gpus}"
    hint = "remove `-tp`, which defaults to the GPUs that the other sizes leave, or change `resources.gpus_per_worker`"
    raise ConfigError("engine.arguments", found, allowed=f"sizes whose product is {num_gpus}", hint=hint)


def check_heads(config: PreTrainedConfig, devices: int) -> None:
    """Raises ConfigError unless query heads split evenly across `devices`, and KV heads split or replicate evenly."""
    queries = getattr(config, "num_attention_heads", None)
    if devices == 1 or not isinstance(queries, int):
        return
    keys = getattr(config, "num_key_value_heads", None) or queries
    valid = [n for n in range(1, queries + 1) if queries % n == 0 and 0 in (keys % n, n % keys)]
    if devices not in valid:
        problem = f"{devices} devices cannot evenly split {queries} query and {keys} key-value heads"
        hint = "make `-tp` one of these; `-pp` splits the layers over the other GPUs"
        raise ConfigError("engine.arguments", problem, allowed=", ".join(map(str, valid)), hint=hint)
