"""Generates the training job of `lmray new`, with settings derived from the user's data and this machine."""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from lmray.config import Document
from lmray.config.reader import parse_value
from lmray.config.writer import Draft, fill
from lmray.data.chat.template import make_room
from lmray.data.examples import Examples, read_examples
from lmray.data.guess import guess_source
from lmray.data.prompt_completion import asked_plainly
from lmray.data.readers.files import SUFFIXES
from lmray.data.readers.folder_splits import select_split
from lmray.data.readers.sources import find_files
from lmray.data.spec import DataSource, DataSpec
from lmray.data.split import question_group
from lmray.data.tokenization.tokenize import tokenise_all
from lmray.errors import ConfigError
from lmray.job import TrainJob, decode_job
from lmray.models.chat import Chat
from lmray.models.loading.load import has_template, load_config, load_tokenizer
from lmray.models.loading.source import FoundModel, find_model
from lmray.models.rope import num_positions
from lmray.resources.hardware import measure_flops, this_machine
from lmray.storage.store import run_folder
from lmray.train.planning.data_facts import describe_unread
from lmray.train.planning.identity import begun
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.preflight import Preflight, preflight
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.units import human_seconds

HEAD = """\
# Trains a model on your own data. `lmray check` shows what this file will do, `lmray run` does it.
kind: train
name: $name  # of the run; to start over: `lmray run job.yaml --restart`
model: $model  # a Hugging Face Hub id, or a folder
data:
  train:
"""
HELD_OUT = """\
  eval: {split: $split, by_prompt: $by_prompt}  # fraction held out as the validation set
"""
OWN_SPLITS = """\
  eval: {sources: $held_out}  # the validation files of the folder, else its test files
"""
TRAIN = """\
  max_length: $max_length  # tokens; longer examples are dropped
  packing: $packing  # several short examples per sequence: faster, and fewer steps
method: $method
adapter: {name: lora, r: 16, lora_alpha: 32, target_modules: all-linear}
sharding: auto
train:
  learning_rate: $learning_rate  # change this first: half of it, or twice as much
  num_train_epochs: $epochs  # passes over the data; raise it if the model underfits
  per_device_train_batch_size: $rows  # on out-of-memory (OOM), halve this and double the next
  gradient_accumulation_steps: $accumulation
"""
MEASURED = """\
evaluate: {tasks: [loss]}  # `lmray show tasks` lists others, which score completions
"""
TAIL = """\
resources: {gpus_per_worker: $gpus}
output: {artifact: $name}  # the name under which the result is registered and served
"""
SAMPLE = 1000
"""Number of examples tokenized to choose `max_length`."""
MANY = 1000
"""Minimum examples for packing; a smaller dataset would give too few steps."""
ROWS = 8
"""Sequences per optimizer step."""
MIN_STEPS = 60
"""Minimum steps of a run, within ten epochs."""
ENDINGS = (*SUFFIXES, ".gz")
TEMPLATE = "chatml"
"""The chat template for a model that has none."""
ENTRY = "dataset_info.json:"
"""Precedes the dataset name in a LLaMA-Factory source."""


def draft_train(sources: Sequence[str], *, model: str, name: str) -> Draft:
    """A job file that trains `model` on `sources`. It is named `name`, with a number appended if another run has that
    name. Raises DataError for unusable data and ArtifactError for an unusable model."""
    guesses = [guess_source(source) for source in sources]
    specs, machine = tuple(source for source, _ in guesses), this_machine()
    examples = read_examples(DataSpec(train=specs))
    notes = [
        f"read       {source.source}: {num_rows} rows, {description}"
        for (source, description), (_, num_rows) in zip(guesses, examples.mixture, strict=True)
    ]
    model_section, resolved = _resolve_model(examples, model)
    values: dict[str, Any] = {"name": name, "model": model_section, "gpus": int(machine.gpus > 0)}
    values["split"] = held_out_share(len(examples.train))
    values |= {"method": "sft" if examples.has_chats else "pretrain", "learning_rate": 5e-4}
    values |= {"max_length": _choose_max_length(examples, resolved), "epochs": 1, "rows": ROWS, "accumulation": 1}
    values["packing"] = len(examples.train) >= MANY
    values["by_prompt"] = len({question_group(example, None) for example in examples.train[:SAMPLE]}) > 1
    values["held_out"] = [_format_source(source) for source in specs if _has_splits(source)]
    first = _decode(specs, values)
    prepared = prepare_training(first)
    plan = make_plan(first, prepared)
    estimates = preflight(first, plan, (machine,), flops_per_s=measure_flops(plan.dtype, plan.device), disk=False)
    values |= steps_of(plan.data["rows"], estimates.max_micro_batch, on_gpu=machine.gpus > 0)
    final_plan = _plan_with_free_name(specs, values, prepared)
    summary = _summarize(final_plan, estimates, values["epochs"])
    return Draft(_render_job(specs, values | {"name": final_plan.name}), (*notes, *summary))


def name_of(source: str) -> str:
    """A valid run name from the last alphanumeric component of `source`, without file suffixes."""
    for part in reversed(unicodedata.normalize("NFC", source).replace(ENTRY, "").split("/")):
        while Path(part).suffix.lower() in ENDINGS:
            part = Path(part).stem
        if name := re.sub(r"[^\w.\-]+", "-", part).strip("-._")[:64]:
            return name
    return "own-data"


def held_out_share(num_examples: int) -> float | None:
    """The validation fraction: 20% of a small dataset, 10% of a medium one, about 500 examples of a large one."""
    if num_examples < 2:
        return None
    return 0.2 if num_examples < 200 else 0.1 if num_examples <= 5000 else float(f"{500 / num_examples:.1g}")


def length_for(lengths: np.ndarray, positions: int | None) -> int:
    """A `max_length` that covers the longest example, or the 99th percentile if there are outliers."""
    p99, longest = int(np.quantile(lengths, 0.99, method="higher")), int(lengths.max())
    length = longest if longest <= 1.5 * p99 else p99
    return min(math.ceil(length / 64) * 64, positions or length)


def steps_of(num_sequences: int, max_micro_batch: int | None, *, on_gpu: bool) -> dict[str, Any]:
    """Epochs, micro-batch size and gradient accumulation for `num_sequences` per epoch. On a CPU, a micro-batch of two
    is as fast as a larger one."""
    limit = min(ROWS if on_gpu else 2, max_micro_batch or 1)
    micro_batch = 2 ** int(math.log2(limit))
    epochs = min(10, max(3 if num_sequences < 1000 * ROWS else 1, math.ceil(MIN_STEPS * ROWS / num_sequences)))
    return {"epochs": epochs, "rows": micro_batch, "accumulation": ROWS // micro_batch}


def _resolve_model(examples: Examples, source: str) -> tuple[dict[str, Any], FoundModel]:
    """The job's `model` section and the resolved model, with a chat template added if one is needed."""
    resolved = asked_plainly(find_model(source, weights=False), examples)
    if not examples.has_chats or has_template(resolved.folder):
        return {"source": source}, resolved
    return {"source": source, "chat_template": TEMPLATE}, resolved.asked(Chat(TEMPLATE))


def _choose_max_length(examples: Examples, model: FoundModel) -> int:
    folder = model.folder
    positions = num_positions(load_config(folder))
    if not examples.has_chats:  # documents are concatenated and chunked
        return min(512, positions or 512)
    sample = examples.train[:: math.ceil(len(examples.train) / SAMPLE)]
    tokenizer = load_tokenizer(folder)
    make_room(tokenizer, examples.held)
    tokenized = tokenise_all(tokenizer, sample, max_length=2**31, over_long="drop")
    return length_for(tokenized.examples.lengths, positions)


def _render_job(specs: Sequence[DataSource], values: Mapping[str, Any]) -> str:
    sources = {f"source{number}": _format_source(source) for number, source in enumerate(specs)}
    held_out = values["split"] is not None
    eval_section = OWN_SPLITS if values["held_out"] else HELD_OUT * held_out
    parts = [HEAD, *(f"    - ${name}\n" for name in sources), eval_section, TRAIN, MEASURED * bool(eval_section), TAIL]
    return fill("".join(parts), **sources, **values)


def _has_splits(source: DataSource) -> bool:
    folder = Path(source.source).expanduser()
    files = find_files(source.source, source.mapping) if folder.is_dir() else ()
    return len(select_split(folder, files, "train")) < len(files)


def _format_source(source: DataSource) -> dict[str, Any]:
    """The source as a person would write it, without defaults."""
    if source.mapping is None:
        return {"source": source.source}
    fields = source.mapping.model_dump(mode="json", exclude_defaults=True)
    if source.mapping.name == "columns" and len(fields) > 1:
        del fields["name"]
    return {"source": source.source, "mapping": fields}


def _decode(specs: Sequence[DataSource], values: Mapping[str, Any]) -> TrainJob:
    return decode_job(Document("the draft", parse_value(_render_job(specs, values), "the draft")))


def _plan_with_free_name(
    specs: Sequence[DataSource], values: Mapping[str, Any], prepared: PreparedTraining
) -> TrainPlan:
    """The plan of the job, with a number appended to its name if another run has it."""
    for number in count(1):
        name = values["name"] if number == 1 else f"{values['name'][:60]}-{number}"
        job = _decode(specs, {**values, "name": name})
        try:
            previous = begun(job, prepared, run_folder(job))
        except ConfigError:
            continue
        return make_plan(job, prepared, before=previous)
    raise AssertionError("unreachable")


def _summarize(plan: TrainPlan, estimates: Preflight, epochs: int) -> list[str]:
    data, times = plan.data, [human_seconds(epochs * seconds) for seconds in estimates.total_seconds]
    return [
        f"lengths    {data['tokens_median']} (median), {data['tokens_max']} (longest) tokens per example, "
        f"{data['dropped']} longer ones dropped",
        *describe_unread(data["findings"]),
        f"steps      {plan.steps} in {epochs} epoch(s), {data['eval_examples']} examples held out",
        f"time       about {times[1]} here, likely between {times[0]} and {times[2]}",
        *(f"warning    {line}" for line in (*plan.warnings, *estimates.warnings)),
    ]
