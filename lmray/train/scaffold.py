"""Writes a training job for somebody's own data: what the data are and what this machine has decides what it says."""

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
name: $name  # of the run; to start over: `lmray run job.yaml --anew`
model: $model  # an id of the Hugging Face Hub, or a folder
data:
  train:
"""
HELD_OUT = """\
  eval: {split: $split, by_prompt: $by_prompt}  # share to measure on; the model does not learn it
"""
OWN_SPLITS = """\
  eval: {sources: $held_out}  # the validation files of the folder, else its test files
"""
TRAIN = """\
  max_length: $max_length  # tokens; longer examples are left out
  packing: $packing  # several short examples in a row: faster, and fewer steps
method: $method
adapter: {name: lora, r: 16, lora_alpha: 32, target_modules: all-linear}
sharding: auto
train:
  learning_rate: $learning_rate  # change this first: half of it, or twice as much
  num_train_epochs: $epochs  # how often the model sees all data; more if it learned too little
  per_device_train_batch_size: $rows  # if memory runs out, halve this and double the next
  gradient_accumulation_steps: $accumulation
"""
MEASURED = """\
evaluate: {tasks: [loss]}  # `lmray show tasks` lists others, which compare answers
"""
TAIL = """\
resources: {gpus_per_worker: $gpus}
output: {artifact: $name}  # the name under which the result is kept and served
"""
SAMPLE = 1000
"""Examples whose tokens are counted."""
MANY = 1000
"""Examples from which on they share rows: fewer would be seen in too few steps."""
ROWS = 8
"""Of an optimizer step."""
MIN_STEPS = 60
"""Of a run, unless that were more than ten epochs."""
ENDINGS = (*SUFFIXES, ".gz")
TEMPLATE = "chatml"
"""For conversations with a model that has none."""
ENTRY = "dataset_info.json:"
"""Stands before the name of one of several data sets of a folder."""


def draft_train(sources: Sequence[str], *, model: str, name: str) -> Draft:
    """A job that trains `model` on all `sources`, which are written as in a job; its name is `name` or, where that is
    taken by another run, a similar one. Raises DataError for data, ArtifactError for a model that cannot be used."""
    guesses = [guess_source(source) for source in sources]
    read, here = tuple(source for source, _ in guesses), this_machine()
    examples = read_examples(DataSpec(train=read))
    told = [
        f"read       {one.source}: {num_rows} rows, {how}"
        for (one, how), (_, num_rows) in zip(guesses, examples.mixture, strict=True)
    ]
    asked, found = _asked(examples, model)
    values = {"name": name, "model": asked, "gpus": int(here.gpus > 0), "split": held_out_share(len(examples.train))}
    values |= {"method": "sft" if examples.has_chats else "pretrain", "learning_rate": 5e-4}
    values |= {"max_length": _max_length(examples, found), "epochs": 1, "rows": ROWS, "accumulation": 1}
    values["packing"] = len(examples.train) >= MANY
    values["by_prompt"] = len({question_group(one, None) for one in examples.train[:SAMPLE]}) > 1
    values["held_out"] = [_written(one) for one in read if _has_splits(one)]
    first = _decoded(read, values)
    ready = prepare_training(first)
    plan = make_plan(first, ready)
    flight = preflight(first, plan, (here,), flops_per_s=measure_flops(plan.dtype, plan.device), disk=False)
    values |= steps_of(plan.data["rows"], flight.max_micro_batch, on_gpu=here.gpus > 0)
    settled = _settled(read, values, ready)
    return Draft(_text(read, values | {"name": settled.name}), (*told, *_summary(settled, flight, values["epochs"])))


def name_of(source: str) -> str:
    """A valid name made of the last part of `source` that has letters or digits, without the endings of files."""
    for part in reversed(unicodedata.normalize("NFC", source).replace(ENTRY, "").split("/")):
        while Path(part).suffix.lower() in ENDINGS:
            part = Path(part).stem
        if name := re.sub(r"[^\w.\-]+", "-", part).strip("-._")[:64]:
            return name
    return "own-data"


def held_out_share(num_examples: int) -> float | None:
    """A fifth of few, a tenth of many, some 500 of very many; nothing of a single one."""
    if num_examples < 2:
        return None
    return 0.2 if num_examples < 200 else 0.1 if num_examples <= 5000 else float(f"{500 / num_examples:.1g}")


def length_for(lengths: np.ndarray, positions: int | None) -> int:
    """Tokens that the longest example has, or, where a few are far longer than all others, the longest of these."""
    most, longest = int(np.quantile(lengths, 0.99, method="higher")), int(lengths.max())
    wanted = longest if longest <= 1.5 * most else most
    return min(math.ceil(wanted / 64) * 64, positions or wanted)


def steps_of(num_rows: int, fitting: int | None, *, on_gpu: bool) -> dict[str, Any]:
    """How often to see data of which an epoch has `num_rows`, and how to divide a step's rows into forward passes, of
    which one may have `fitting`. On a CPU two at a time are as fast as more."""
    most = min(ROWS if on_gpu else 2, fitting or 1)
    rows = 2 ** int(math.log2(most))
    epochs = min(10, max(3 if num_rows < 1000 * ROWS else 1, math.ceil(MIN_STEPS * ROWS / num_rows)))
    return {"epochs": epochs, "rows": rows, "accumulation": ROWS // rows}


def _asked(examples: Examples, source: str) -> tuple[dict[str, Any], FoundModel]:
    """What the job says of the model `source`, and the model: with a chat template where it has none and `examples`
    need one."""
    found = asked_plainly(find_model(source, weights=False), examples)
    if not examples.has_chats or has_template(found.folder):
        return {"source": source}, found
    return {"source": source, "chat_template": TEMPLATE}, found.asked(Chat(TEMPLATE))


def _max_length(examples: Examples, model: FoundModel) -> int:
    folder = model.folder
    positions = num_positions(load_config(folder))
    if not examples.has_chats:  # documents are joined, and cut where a row is full
        return min(512, positions or 512)
    sample = examples.train[:: math.ceil(len(examples.train) / SAMPLE)]
    tokenizer = load_tokenizer(folder)
    make_room(tokenizer, examples.held)
    tokenised = tokenise_all(tokenizer, sample, max_length=2**31, over_long="drop")
    return length_for(tokenised.examples.lengths, positions)


def _text(read: Sequence[DataSource], values: Mapping[str, Any]) -> str:
    """The job file."""
    sources = {f"source{number}": _written(one) for number, one in enumerate(read)}
    held_out = values["split"] is not None
    how = OWN_SPLITS if values["held_out"] else HELD_OUT * held_out
    parts = [HEAD, *(f"    - ${name}\n" for name in sources), how, TRAIN, MEASURED * bool(how), TAIL]
    return fill("".join(parts), **sources, **values)


def _has_splits(source: DataSource) -> bool:
    folder = Path(source.source).expanduser()
    files = find_files(source.source, source.mapping) if folder.is_dir() else ()
    return len(select_split(folder, files, "train")) < len(files)


def _written(source: DataSource) -> dict[str, Any]:
    """As a person would write it, without what goes without saying."""
    if source.mapping is None:
        return {"source": source.source}
    fields = source.mapping.model_dump(mode="json", exclude_defaults=True)
    if source.mapping.name == "columns" and len(fields) > 1:
        del fields["name"]
    return {"source": source.source, "mapping": fields}


def _decoded(read: Sequence[DataSource], values: Mapping[str, Any]) -> TrainJob:
    return decode_job(Document("the draft", parse_value(_text(read, values), "the draft")))


def _settled(read: Sequence[DataSource], values: Mapping[str, Any], ready: PreparedTraining) -> TrainPlan:
    """The plan of the draft, whose name has a number where another run has it."""
    for number in count(1):
        name = values["name"] if number == 1 else f"{values['name'][:60]}-{number}"
        job = _decoded(read, {**values, "name": name})
        try:
            before = begun(job, ready, run_folder(job))
        except ConfigError:
            continue
        return make_plan(job, ready, before=before)
    raise AssertionError("numbers do not end")


def _summary(plan: TrainPlan, flight: Preflight, epochs: int) -> list[str]:
    data, times = plan.data, [human_seconds(epochs * one) for one in flight.total_seconds]
    return [
        f"lengths    {data['tokens_median']} (median), {data['tokens_max']} (longest) tokens an example, "
        f"{data['dropped']} longer ones left out",
        *describe_unread(data["findings"]),
        f"steps      {plan.steps} in {epochs} epoch(s), {data['eval_examples']} examples held out",
        f"time       about {times[1]} here, likely between {times[0]} and {times[2]}",
        *(f"warning    {line}" for line in (*plan.warnings, *flight.warnings)),
    ]
