"""Generates the training job of `lmray new train --embed`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from lmray.config import Document
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, fill_template, to_inline_yaml
from lmray.data.retrieval import map_source, read_retrieval_examples
from lmray.data.spec import DataSource, DataSpec
from lmray.job import decode_job
from lmray.job.hyperparameters import MAX_EPOCHS, MIN_STEPS, choose_eval_split
from lmray.models.loading.source import find_model
from lmray.models.pooling.spec import require_pooling_task
from lmray.models.shape import read_shape
from lmray.resources.hardware import get_local_machine
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.scaffold import HEAD, MODEL, TAIL, format_source

VALIDATION = """\
  eval: $eval  # the validation set
"""
TRAIN = """\
  over_long: truncate  # texts beyond the model's length are cut
method: $method
adapter: $adapter
sharding: auto
train:
  per_device_train_batch_size: $rows  # on out-of-memory (OOM), halve this and double the next
  gradient_accumulation_steps: $accumulation
  learning_rate: $rate  # change this first: half of it, or twice as much
  num_train_epochs: $epochs
"""
EVALUATE = """\
evaluate: {tasks: [retrieval]}  # base against tuned
"""
BATCH_SIZE = 64
"""Rows of a step, which are each other's negatives."""
MAX_FULL_BYTES = 2 * 2**30
"""The weights of the largest model that is trained whole."""


def render_embed_job(sources: Sequence[Any], held_out: Any, *, model: str, name: str, num_rows: int) -> str:
    """The job for about `num_rows` rows of `sources`, without `kind` and `name`. Raises ArtifactError unless `model` is
    an embedder or a reranker."""
    found = find_model(model, weights=False)
    on_gpu = get_local_machine().gpus > 0
    task = require_pooling_task(found.folder, model)
    is_large = read_shape(found.folder, dtype="float32", pooling=task).weights_bytes > MAX_FULL_BYTES
    lora = {"name": "lora", "r": 16, "lora_alpha": 32, "target_modules": "all-linear"}
    if is_large:
        rows = 8
    elif on_gpu:
        rows = BATCH_SIZE
    else:
        rows = 32

    values = {
        "model": {"source": model},
        "name": name,
        "gpus": int(on_gpu),
        "eval": held_out,
        "method": task,
        "adapter": lora if is_large else "full",
        "rate": 2e-4 if is_large else 5e-5,
        "rows": rows,
        "accumulation": BATCH_SIZE // rows,
        "epochs": min(MAX_EPOCHS, math.ceil(MIN_STEPS * BATCH_SIZE / num_rows)),
    }
    listed = "".join(f"    - {to_inline_yaml(source)}\n" for source in sources)
    rest = VALIDATION + TRAIN + EVALUATE if held_out else TRAIN
    return fill_template(MODEL, **values) + listed + fill_template(rest + TAIL, **values)


def scaffold_embed_job(sources: Sequence[str], *, model: str, name: str, **options: Any) -> Scaffold:
    """A job file that trains the embedder or reranker `model` on `sources`, whose reader fields are `options`. Raises
    DataError for unusable data and ArtifactError for an unusable model."""
    specs = tuple(map_source(DataSource(source=source, **options)) for source in sources)
    examples = read_retrieval_examples(DataSpec(train=specs))
    num_rows = len(examples.train)
    held_out = (split := choose_eval_split(num_rows)) and {"split": split, "by_prompt": True}
    job = render_embed_job(list(map(format_source, specs)), held_out, model=model, name=name, num_rows=num_rows)
    text = fill_template(HEAD, name=name) + job
    decoded = decode_job(Document("the draft", parse_value(text, "the draft")))
    plan = make_plan(decoded, prepare_training(decoded))
    notes = [f"read       {source}: {count} rows" for source, (_, count) in zip(sources, examples.mixture, strict=True)]
    notes += [
        f"loss       {plan.reasons['loss']}",
        f"steps      {plan.steps}, {plan.data['eval_examples']} rows held out",
    ]
    return Scaffold(text, (*notes, *(f"warning    {line}" for line in plan.warnings)))
