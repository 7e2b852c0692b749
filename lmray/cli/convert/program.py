"""Converts another tool's config into a job file, and fails if the job would silently learn something else."""

from __future__ import annotations

import re
import unicodedata

from lmray.cli.convert import axolotl, distributed, llama_factory, llama_factory_v1, lmflow, training_args, trl
from lmray.cli.convert.conversion import Conversion
from lmray.cli.convert.render import format_setting, make_tree, render_job, to_one_line
from lmray.cli.convert.tool_config import ToolConfig, read_tool_config
from lmray.config import Document, decode
from lmray.config.other_tools import AXOLOTL, LLAMA_FACTORY, LMFLOW, TRL
from lmray.config.tree import Path_
from lmray.config.writer import Scaffold
from lmray.errors import ConfigError, Problem
from lmray.job import TrainJob

TRANSLATORS = {LLAMA_FACTORY: llama_factory, AXOLOTL: axolotl, TRL: trl, LMFLOW: lmflow}
"""Modules with a tool's `TABLES` and its `translate`."""


def convert_file(
    file: str, *, name: str | None = None, workers: int | None = None, method: str | None = None, force: bool = False
) -> Scaffold:
    """The job for the config, script or command line `file`. Raises ConfigError if it cannot be read, if a value is
    invalid, or, without `force`, for all its unsupported keys."""
    config = read_tool_config(file)
    if method is not None:
        if config.tool != TRL:
            raise ConfigError("--method", f"is for TRL's configs, and this one is {config.tool}'s", hint="remove it")
        config.command = method
    c = convert(config, name=name, workers=workers)
    if c.unsupported and not force:
        problems = [
            Problem(
                c.where(key), f"`{to_one_line(format_setting(c, key))}` is unsupported", None, f"nearest: {instead}"
            )
            for key, instead in c.unsupported.items()
        ]
        found = "is not converted: the job would learn something else"
        hint = "`--force` writes it, with these keys as comments"
        raise ConfigError.of([*problems, Problem(config.source, found, None, hint)])
    return Scaffold(render_job(c), tuple(map(to_one_line, _list_findings(c))))


def convert(config: ToolConfig, *, name: str | None = None, workers: int | None = None) -> Conversion:
    """Accounts for every key of `config`. Raises ConfigError for values that make no valid job."""
    is_v1 = config.tool == LLAMA_FACTORY and "train_dataset" in config.values
    translator = llama_factory_v1 if is_v1 else TRANSLATORS[config.tool]
    c = Conversion(config, training_args.TABLES | distributed.TABLES | translator.TABLES)
    name = name or _derive_name(config)
    for field, value in (("kind", "train"), ("name", name), ("output.artifact", name)):
        c.put(field, value)
    distributed.read_launcher(c)
    translator.translate(c)
    distributed.translate_workers(c, workers)
    distributed.translate_sharding(c)
    if config.tool == TRL:
        trl.translate_rollouts(c)
    elif is_v1:
        llama_factory_v1.translate_global_batch(c)
    c.account_for_rest()
    lines: dict[Path_, str] = {tuple(field.split(".")): c.where(keys[0]) for field, keys in c.origins.items() if keys}
    try:
        distributed.reconcile_sharding(c, decode(TrainJob, Document(config.source, make_tree(c), lines)))
    except ConfigError as error:
        if not c.unsupported:
            raise
        for problem in error.problems:
            c.note(f"the job is incomplete: {problem.where}: {problem.found}")
    return c


def _derive_name(config: ToolConfig) -> str:
    stem = unicodedata.normalize("NFC", config.path.stem) if config.path else ""
    return re.sub(r"[^\w.\-]+", "-", stem).strip("-._")[:64] or "converted"


def _list_findings(c: Conversion) -> list[str]:
    num_translated = len(c.config.values.keys() - c.no_effect.keys() - c.unsupported.keys())
    counts = f"{num_translated} keys translated, {len(c.no_effect)} of no effect here, {len(c.unsupported)} unsupported"
    size = c.fields["train.per_device_train_batch_size"]
    steps = c.fields["train.gradient_accumulation_steps"]
    workers = c.fields["resources.workers"]
    return [
        f"read       {c.config.source}: {c.config.tool}, {c.fields['method.name']}; {counts}",
        f"batch      {size * steps * workers} = {size} per device x {steps} accumulation step(s) x {workers} worker(s)",
        *(f"differs    {difference}" for difference in c.differences),
        *(f"left out   {format_setting(c, key)}; nearest: {instead}" for key, instead in c.unsupported.items()),
    ]
