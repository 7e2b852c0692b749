"""Generates the training job of `lmray new`, with settings derived from the user's data. It runs on any hardware."""

from __future__ import annotations

import json
import math
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from transformers import PreTrainedTokenizerBase

from lmray.common.units import human_seconds
from lmray.component_types import METHODS
from lmray.components.methods.base import Method
from lmray.config import Component, Config, Document, decode, with_overrides
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, apply_overrides, fill_template, to_inline_yaml
from lmray.data.base import Example
from lmray.data.batching.preference_pairs import ChosenRejected
from lmray.data.chat.template import add_template_shims
from lmray.data.choose import choose_eval_split
from lmray.data.column_kinds import Column, list_columns
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.fields import get_field
from lmray.data.guess import (
    GuessedSource,
    describe_columns,
    find_example,
    find_roles,
    has_images,
    inspect_source,
    to_fields,
)
from lmray.data.guess_decisions import apply_split_labels
from lmray.data.images.reader import has_image_processor
from lmray.data.mappings.decision import Decision
from lmray.data.mappings.preference import Preference
from lmray.data.own_split import (
    describe_date_notations,
    describe_part,
    describe_ratings,
    find_group,
    find_own_split,
    inspect_held_out,
)
from lmray.data.prompt_completion import apply_plain_template
from lmray.data.readers.files import SUFFIXES
from lmray.data.roles.marks import may_be_split
from lmray.data.source_rows import has_split_files
from lmray.data.spec import READER_FIELDS, DataSource, DataSpec, PromptSource
from lmray.data.tokenization.table import TokenTable
from lmray.data.tokenization.tokenize import tokenize_all
from lmray.errors import CapacityError, ConfigError
from lmray.evaluate.lengths import count_longest_completion
from lmray.evaluate.task_choice import choose_tasks
from lmray.inference.engines._native.slot_core import check_layer_types
from lmray.job import TrainJob, decode_job
from lmray.job.hyperparameters import (
    BATCH_SIZE,
    RANK,
    Hyperparameters,
    Workload,
    choose_hyperparameters,
    choose_settings,
    keep_saving_by_steps,
    select_by_decisions,
)
from lmray.models.chat import ChatSettings
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.models.loading.load import has_template, load_config, load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.models.rope import RopeScaling, get_max_positions
from lmray.models.spec import ModelSpec
from lmray.models.vision.processor import IMAGE_PROCESSOR_FILE
from lmray.scheduling.resources.hardware import Machine, get_local_machine, measure_flops
from lmray.store.storage.files import read_json
from lmray.store.storage.store import run_folder
from lmray.train.planning.data_facts import describe_images, describe_unread, make_visible
from lmray.train.planning.identity import load_stored_plan
from lmray.train.planning.label_facts import describe_labels
from lmray.train.planning.plan import TrainPlan, make_plan
from lmray.train.planning.preflight import Preflight, preflight
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.planning.schedule import count_base_parameters, describe_workload
from lmray.train.planning.untrained_tokens import choose_chat, describe_remedy

HEAD = """\
# Trains a model on your own data. `lmray check` shows what this file will do, `lmray run` does it.
kind: train
name: $name  # of the run; to start over: `lmray run job.yaml --restart`
preemptible: true  # on a cluster, it saves and waits while an endpoint needs its GPUs
"""
MODEL = """\
model: $model  # a Hugging Face Hub id, or a folder
data:
  train:
"""
EVAL_SPLIT = """\
  eval: $section  # the validation set: a fraction of the real rows
"""
EVAL_SPLIT_BY_LABEL = """\
  eval: $section  # the validation set: a fraction of each label's rows
"""
EVAL_SOURCES = """\
  eval: {sources: $held_out}  # your own validation rows, else your test rows
"""
GROUPED = """\
  # with `by_content`, a row keeps its side when the data grows, and rows with one input stay together
"""
TRAIN = """\
  max_length: $max_length  # tokens; longer examples are dropped
  packing: $packing  # several short examples per sequence: faster, and fewer steps
method: $method
adapter: {name: lora, r: $rank, lora_alpha: 32, target_modules: all-linear}
train:
  global_batch_size: $batch_size  # sequences in a step, with any number of workers
  per_device_train_batch_size: $rows  # at most; on out-of-memory (OOM), halve this
"""
EVALUATE = """\
evaluate: $evaluate  # base against tuned; see `lmray show tasks`
"""
TAIL = """\
resources: {gpus_per_worker: auto, on_oom: halve}  # a GPU if the machine or cluster that runs this has one
output: {artifact: $name}  # the name under which the result is registered and served
"""
GENERATE_NOTE = "           with `--generate`, it writes the label as text instead, in a chat"
SAMPLE_SIZE = 1000
"""Number of examples tokenized to choose `max_length`."""
MIN_PACKED_EXAMPLES = 1000
"""Minimum examples for packing; a smaller dataset would give too few steps."""
MAX_SCORED = 100
"""The number of validation examples whose completions are generated; five times as many if those are short."""
SHORT_TOKENS = 32
"""The length up to which a completion counts as short."""
MAX_SHOWN_COLUMNS = 40
MAX_SHOWN_TURNS = 4
MAX_SHOWN_CHARS = 300
FILE_SUFFIXES = (*SUFFIXES, ".gz")
TEMPLATE = "chatml"
"""The chat template of decisions, for a model that has none."""
ENTRY = "dataset_info.json:"
"""Precedes the dataset name in a LLaMA-Factory source."""


@dataclass(frozen=True)
class DataDraft:
    """The user's data, as a job for one model will read it."""

    sources: tuple[DataSource, ...]
    examples: DatasetSplits
    values: dict[str, Any]
    """The values of `render_train_job` that follow from the data. A `train_template` among them replaces TRAIN."""
    notes: tuple[str, ...]

    @property
    def decides(self) -> bool:
        return DataSpec(train=self.sources).question is not None


def scaffold_train_job(
    sources: Sequence[str],
    *,
    model: str,
    name: str,
    vision_model: str | None = None,
    generate: bool = True,
    machines: Sequence[Machine] = (),
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
    **options: Any,
) -> Scaffold:
    """A job file that trains `model` on `sources`, or `vision_model` if they have images. Its artifact is `name`, and
    so is its run, with a number if that is taken. With `generate=False`, a label table becomes decisions. `options`
    are the sources' `mapping` and reader fields. `machines` are a cluster's nodes with their speed, to plan for instead
    of this machine. `eval` names rows to validate on, and `overrides` change the job. Raises DataError for unusable
    data and ArtifactError for an unusable model."""
    if vision_model is not None and any(has_images(source, **options) for source in sources):
        model = vision_model
    on_gpu = any(machine.gpus for machine in machines or (get_local_machine(),))
    draft = draft_data(sources, model, decides=not generate, on_gpu=on_gpu, eval=eval, overrides=overrides, **options)
    return scaffold_draft(draft, name=name, machines=machines)


def scaffold_draft(draft: DataDraft, *, name: str, machines: Sequence[Machine]) -> Scaffold:
    """Plans the job of `draft`, chooses its hyperparameters, and writes its file. See `scaffold_train_job`."""
    place = "on the cluster" if machines else "here"
    machines = machines or (get_local_machine(),)
    on_gpu = any(machine.gpus for machine in machines)
    values = draft.values | {"name": name, "rows": BATCH_SIZE}
    first = _decode(values, None).changed({"resources.gpus_per_worker": int(on_gpu)})
    prepared = prepare_training(first)
    plan = make_plan(first, prepared, machines=machines)
    workload = describe_workload(first, plan.data, count_base_parameters(first, plan.model))
    chosen = choose_for_draft(first, workload, values["overrides"])
    # Decisions take one forward pass on any hardware. Generation is slow, and impossible on sharded weights.
    if first.data.question is not None:
        chosen = select_by_decisions(chosen, plan.data.eval_examples)

    speeds = [machine.flops_per_s[plan.dtype] for machine in machines if plan.dtype in machine.flops_per_s]
    flops_per_s = min(speeds) if speeds else measure_flops(plan.dtype, plan.device)
    estimate = partial(preflight, machines=machines, flops_per_s=flops_per_s, disk=False)
    if (chosen.rank, chosen.global_batch_size) != (RANK, first.global_batch_size):  # both change what fits
        first = _decode(values, chosen).changed({"resources.gpus_per_worker": int(on_gpu)})
        plan = make_plan(first, prepared, machines=machines)
    with suppress(CapacityError):  # reported below
        max_micro_batch = estimate(first, plan).max_micro_batch
        values["rows"] = _choose_micro_batch(
            max_micro_batch, chosen.global_batch_size, on_gpu=on_gpu, couples_rows=first.method.pooling == "embed"
        )

    job, plan = _plan_with_free_name(values, chosen, prepared, machines)
    summary = _summarize(job, plan, chosen)
    try:
        estimates = estimate(job.model_copy(update={"resources": first.resources}), plan)
        summary += _describe_estimates(estimates, chosen, place)
    except CapacityError as error:  # the file may be meant for larger machines, or for more workers
        summary.append(f"warning    one worker cannot train this {place}: {error.found}; {error.hint}")
        summary.append("           `lmray check FILE resources.workers=8 --address URL` plans it for a cluster")
    summary += [f"warning    {line}" for line in plan.warnings]
    if plan.name != name:
        summary.append(f"name       run `{name}` has other data or settings, so this run is `{plan.name}`")
        summary.append(f"           its result is a new version of artifact `{name}`; `--name` starts another artifact")
    return Scaffold(_render_file(values | {"run_name": plan.name}, chosen), (*draft.notes, *summary))


def choose_for_draft(draft: TrainJob, workload: Workload, overrides: Sequence[str]) -> Hyperparameters:
    """The rule's settings for the job `draft`, which has the user's `overrides`. A batch size or a length among those
    stays, and the other settings follow it."""
    own = [override for override in overrides if re.match(r"train[.=]", override)]
    given = with_overrides(Document("the draft", {"train": {}}), own).tree["train"]
    args = draft.train
    rollouts = draft.method.rollout_config

    batch_size = None
    if "global_batch_size" in given or args.gradient_accumulation_steps > 1:
        batch_size = draft.global_batch_size
    elif rollouts is not None and rollouts.num_updates:  # more steps on one round would be off-policy
        batch_size = math.ceil(rollouts.rows_per_round / rollouts.num_updates)

    epochs = args.num_train_epochs if "num_train_epochs" in given else None
    chosen = choose_settings(workload, batch_size=batch_size, epochs=epochs, max_steps=args.max_steps)
    if chosen.early_stopping_patience and draft.validation_task is not None:
        reason = "stops after this many evaluations without a better score"
        chosen = replace(chosen, reasons={**chosen.reasons, "early_stopping_patience": reason})
    return keep_saving_by_steps(chosen) if args.save_interval_s is None or "save_steps" in given else chosen


def _choose_micro_batch(
    max_micro_batch: int | None, batch_size: int, *, on_gpu: bool, couples_rows: bool = False
) -> int:
    """As many sequences as fit, since the file may run on a GPU; but no more than each of eight GPUs gets of a large
    step, since it may run on a laptop too. `max_micro_batch` is None if the memory is unknown. A loss that
    `couples_rows` gets whole steps if they fit, since it runs all other micro-batches twice."""
    if max_micro_batch is None:
        return BATCH_SIZE
    if not on_gpu and max_micro_batch > 2:  # other programs need host memory too, and a CPU gains nothing from it
        max_micro_batch = max(2, max_micro_batch // 4)
    share = batch_size if couples_rows else max(BATCH_SIZE, math.ceil(batch_size / BATCH_SIZE))
    if share <= max_micro_batch:
        return share
    return 2 ** int(math.log2(max(1, max_micro_batch)))


def draft_data(
    sources: Sequence[str],
    model: str,
    *,
    decides: bool = False,
    on_gpu: bool = False,
    eval: Sequence[str] = (),
    overrides: Sequence[str] = (),
    **options: Any,
) -> DataDraft:
    """Reads `sources`, and chooses how `model` is trained on them; if it `decides`, a table of labels becomes
    decisions. Raises like `scaffold_train_job`."""
    found = _find_model(model, overrides)
    takes_images = has_image_processor(found.folder)
    draft = read_draft(sources, decides=decides, takes_images=takes_images, eval=eval, overrides=overrides, **options)
    examples = draft.examples
    notes = list(draft.notes)
    method = find_method(overrides)

    section, resolved = choose_model_section(examples, model, found, on_gpu=on_gpu)
    notes += [f"template   {reason}" for reason in describe_remedy(section)]
    values: dict[str, Any] = draft.values | {"model": section}
    values["method"] = "sft" if examples.has_chats else "pretrain"
    sides = ChosenRejected(examples.train) if method.data_kind == "pairs" else None
    values |= choose_data_settings(examples, resolved, measured=sides)
    if method.data_kind in (
        "pairs",
        "unpaired",
    ):  # a sequence is one pair, and the method reports its own validation metrics
        values |= {"evaluate": {"tasks": ["loss"] if method.is_generative else []}, "packing": False}
    elif draft.decides:
        # Every validation row counts toward the temperature. Unpacked, a step has few rows, and one token of each.
        values |= {"evaluate": {"tasks": ["loss", "decision"]}, "packing": False}
    elif examples.has_chats and not _can_generate(resolved):
        notes.append("evaluate   only the loss: for this model, tasks that generate need `evaluate.engine: vllm`")
    if method.rollout_config is not None:  # `max_length` limits the sampled completions too, which no row shows
        length = values["max_length"] + method.rollout_config.max_tokens
        values["max_length"] = min(length, get_max_positions(load_config(resolved.folder)) or length)
    if "max_new_tokens" in values["evaluate"] and render_eval(values):  # only now are the validation rows known
        job = _decode(values | {"name": "draft", "rows": BATCH_SIZE}, None)
        splits = read_examples(job.data, takes_images=takes_images)
        values["evaluate"] |= choose_limits(splits, resolved, job.data.max_length, job.model.rope_scaling)
        if method.rollout_config is not None:  # the tuned model may write as much as it did in training
            max_new_tokens = max(values["evaluate"]["max_new_tokens"], method.rollout_config.max_tokens)
            values["evaluate"] |= {"max_examples": MAX_SCORED, "max_new_tokens": max_new_tokens}
    if examples.findings.get("generated") and not render_eval(values):
        notes.append("warning    no validation set: the rows are model-generated; name a file of real rows too")
    return replace(draft, values=values, notes=tuple(notes))


def read_draft(
    sources: Sequence[str],
    *,
    decides: bool,
    takes_images: bool,
    eval: Sequence[str],
    overrides: Sequence[str],
    **options: Any,
) -> DataDraft:
    """Reads `sources` with their labels and their validation rows, which are the same for every model. The arguments
    are those of `draft_data`."""
    own = find_own_split([DataSource(source=source, **options) for source in sources], eval)
    filters = [override for override in overrides if re.match(r"data\.train\.\d+\.filter[.=]", override)]
    guesses = [
        inspect_source(one.source, takes_images=takes_images, filter=one.filter, **options)
        for one in make_data_spec(own.train, filters).train  # a column that selects the rows gets no other role
    ]
    candidates = [inspect_held_out(source, guesses, is_named=bool(eval)) for source in own.held_out]
    has_preferences = find_method(overrides).data_kind in ("pairs", "unpaired")
    if has_preferences:
        guesses = list(map(_use_both_sides, guesses))
        candidates = list(map(_use_both_sides, candidates))
    labeled, held_out, labels = apply_split_labels(guesses, candidates, decides=decides)
    data = make_data_spec([one.source for one in labeled], overrides)
    examples = read_examples(data, preferences=has_preferences, takes_images=takes_images)
    if data.question is not None and examples.findings.get("generated"):  # a teacher's labels are trained as text
        labeled, held_out, labels = apply_split_labels(guesses, candidates, decides=False)
        data = make_data_spec([one.source for one in labeled], overrides)
        examples = read_examples(data, takes_images=takes_images)
    specs = data.train

    folders = [] if eval else [one for one in specs if has_split_files(one) and one.source not in labels.unlabelled]
    validation = [*(folder.model_copy(update={"filter": None}) for folder in folders), *held_out]
    by = None
    if not validation:
        read = [column for one in labeled for column in find_roles(one.mapping, one.rows)]
        by, group_notes = find_group(specs, read)
        own.notes += group_notes

    # An override has answered the notes that suggest it, and may have replaced a mapping.
    answered = [f"data.train.{index}.filter={{{name}:" for index, one in enumerate(specs) for name in one.filter or ()]
    own.notes = [note for note in own.notes if not any(key in note for key in answered)]
    shown = [one.with_mapping(spec.mapping or one.mapping) for one, spec in zip(labeled, specs, strict=True)]
    notes = [*_describe_sources(shown, examples, by), *_describe_example(examples.train[0]), *own.notes]
    notes += describe_date_notations([*shown, *candidates])
    notes += [*_describe_held_out(candidates, held_out), *_describe_decision(labeled[0]), *labels.notes]
    if not labels.choices and data.question is None:
        notes += [note for index, one in enumerate(labeled) for note in describe_ratings(one, index, validation)]

    values = {
        "sources": list(map(format_source, specs)),
        "split": choose_eval_split(len(examples.train) - examples.findings.get("generated", 0)),
        "stratify": bool(labels.choices) or data.question is not None,
        "held_out": list(map(format_source, validation)),
        "by": by,
        "overrides": overrides,
    }
    return DataDraft(specs, examples, values, tuple(notes))


def _find_model(source: str, overrides: Sequence[str]) -> ResolvedModel:
    """The model with the chat settings among `overrides`, which decide whether the examples can be measured."""
    own = [override for override in overrides if override.startswith("model.")]
    if not own:
        return find_model(source, weights=False)
    spec = decode(_ModelSection, with_overrides(Document("the draft", {"model": {"source": source}}), own)).model
    return find_model(spec.source, weights=False).with_chat(spec.chat)


def find_method(overrides: Sequence[str]) -> Method:
    """The method that `overrides` name, which decides how preference rows are read; else SFT."""
    own = [override for override in overrides if re.match(r"method[.=]", override)]
    document = with_overrides(Document("the draft", {"method": {}}), own)

    # Without a name, the fields are for the method that the data will choose, which may be `pretrain`.
    section = document.tree["method"]
    if isinstance(section, dict) and "name" not in section:
        document = Document("the draft", {"method": "sft"})
    return decode(_MethodSection, document).method


def _use_both_sides(source: GuessedSource) -> GuessedSource:
    """`source` with its rejected completions, which a guess leaves out for SFT."""
    if not isinstance(source.mapping, Preference):
        return source
    return source.with_mapping(source.mapping.model_copy(update={"use": "both"}))


def make_data_spec(sources: Sequence[DataSource], overrides: Sequence[str]) -> DataSpec:
    """The training `sources` with those `overrides` that decide how they are read. Raises ConfigError."""
    reading = [override for override in overrides if override.startswith(("data.train.", "data.bad_rows="))]
    if not reading:
        return DataSpec(train=tuple(sources))
    document = Document("the draft", {"data": {"train": list(map(format_source, sources))}})
    return decode(_DataSection, with_overrides(document, reading)).data


class _DataSection(Config):
    """A job without its other sections, so that an error names an override by its whole key."""

    data: DataSpec


class _ModelSection(Config):
    model: ModelSpec


class _MethodSection(Config):
    method: Annotated[Method, Component(METHODS, default="sft")]


def _describe_held_out(candidates: Sequence[GuessedSource], kept: Sequence[DataSource]) -> Iterator[str]:
    used = set(map(describe_part, kept))
    for name in (describe_part(one.source) for one in candidates):
        if name in used:
            yield f"split      {name}: validated on, and not trained"
        else:
            yield f"warning    {name}: has no answers in the columns of the training rows, and is not used"


def _describe_sources(sources: Sequence[GuessedSource], examples: DatasetSplits, by: str | None) -> Iterator[str]:
    for source, (name, num_rows) in zip(sources, examples.mixture, strict=True):
        yield f"read       {name}: {num_rows} rows, {describe_columns(source.mapping, source.rows[0])}"
        roles = find_roles(source.mapping, source.rows)
        for column in source.source.filter or ():
            roles[column] = "split" if may_be_split(Column(column, ())) else "filter"
        if by is not None:
            roles[by] = "group"
        unused = examples.findings.get("unused_columns", {}).get(name, ())
        columns = list_columns(source.rows)
        for column in columns[:MAX_SHOWN_COLUMNS]:
            own = [role for field, role in roles.items() if f"{field}.".startswith(f"{column.name}.")]
            role = ", ".join(source.mapping.name if role == "column" else role for role in dict.fromkeys(own))
            if not role:  # a known format may read columns that it does not name
                role = "not used" if column.name in unused or not column.cells else "read"
            yield f"column     {role:<12} `{_shorten(column.name)}` ({column.kind})"
        if len(columns) > MAX_SHOWN_COLUMNS:
            yield f"           and {len(columns) - MAX_SHOWN_COLUMNS} more columns"
        if source.warning:
            yield f"warning    {source.warning}"
        yield from _describe_whole_floats(source)
    for note in examples.findings.get("left_out", ()):
        yield f"unused     {note}"


def _describe_whole_floats(source: GuessedSource) -> Iterator[str]:
    """Warns of answers that pandas has made floats because of a gap. They are not corrected, since a part of the same
    table, such as its validation rows, would lack the gap and keep its decimal points."""
    for name, role in find_roles(source.mapping, source.rows).items():
        if role not in ("completion", "output", "label"):
            continue
        cells = [get_field(row.value, name) for row in source.rows]
        numbers = [cell for cell in cells if isinstance(cell, float) and cell.is_integer()]
        if numbers and None in cells and len(numbers) + cells.count(None) == len(cells):
            example = find_example(source.mapping, source.rows)
            if example is not None and example.completion.endswith(".0"):
                found = f"`{name}` has whole numbers as floats, so the model learns `{example.completion}`"
                hint = "pandas does that to a column with a gap, and `frame.convert_dtypes()` restores them"
                yield f"warning    {source.source.source}: {found}; {hint}"


def _describe_example(example: Example) -> Iterator[str]:
    is_cut = len(example.messages) > MAX_SHOWN_TURNS
    yield f"example    {example.where}{', its last turns' if is_cut else ''}"
    if example.text is not None:
        yield f"           {'plain text':<12} {_shorten(example.text)}"
    if example.question is not None:
        yield f"           {'question':<12} {_shorten(example.question.instructions)}"
    for turn in example.messages[-MAX_SHOWN_TURNS:]:
        calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.get("tool_calls", ())]
        yield f"           {turn['role']:<12} {_shorten(' '.join([turn['content'], *calls]).strip())}"


def _shorten(text: str) -> str:
    """`text` on one line. Its middle is left out, since a question may follow a long context."""
    if len(text) > MAX_SHOWN_CHARS:
        text = f"{text[: MAX_SHOWN_CHARS // 2]} … {text[-MAX_SHOWN_CHARS // 2 :]}"
    return make_visible(text).replace("\n", "")


def _describe_decision(source: GuessedSource) -> list[str]:
    mapping = source.mapping
    if not isinstance(mapping, Decision):
        return []
    return [
        f"labels     column `{mapping.label}` has {len(mapping.choices)}: the model will give a probability for each, "
        "at /v1/decisions",
        GENERATE_NOTE,
    ]


def choose_data_settings(
    examples: DatasetSplits, model: ResolvedModel, *, measured: Sequence[Example] | None = None
) -> dict[str, Any]:
    """Chooses the settings of a generated job that follow from its data.

    Args:
        measured: The conversations whose lengths decide the token limits, such as both sides of preference pairs. The
            default is the training examples.

    Returns:
        The values of `data.max_length`, `data.packing` and `data.eval.split` under the keys `max_length`, `packing` and
        `split`, and the job's section `evaluate` under the key `evaluate`.
    """
    counted = examples if measured is None else replace(examples, train=measured)
    max_length = measure_max_length(counted, model)
    tasks = choose_tasks(examples.train) if examples.has_chats and _can_generate(model) else []
    limits = choose_limits(counted, model, max_length) if tasks else {}
    return {
        "max_length": max_length,
        "evaluate": {"tasks": ["loss", *tasks], **limits},
        "packing": len(examples.train) >= MIN_PACKED_EXAMPLES and _can_pack(model),
        "split": choose_eval_split(len(examples.train) - examples.findings.get("generated", 0)),
    }


def _can_generate(model: ResolvedModel) -> bool:
    """Whether the built-in engine runs the model. A draft cannot count on vLLM where it will run."""
    try:
        check_layer_types(load_config(model.folder), "the model", "evaluate.engine")
    except ConfigError:
        return False
    return True


def _can_pack(model: ResolvedModel) -> bool:
    return probe_packing_support(load_config(model.folder)).is_isolated_with("auto")


def derive_name(source: str) -> str:
    """A valid run name from the last alphanumeric component of `source`, without file suffixes."""
    for part in reversed(unicodedata.normalize("NFC", source).replace(ENTRY, "").split("/")):
        while Path(part).suffix.lower() in FILE_SUFFIXES:
            part = Path(part).stem
        if name := re.sub(r"[^\w.\-]+", "-", part).strip("-._")[:64]:
            return name
    return "own-data"


def choose_max_length(lengths: np.ndarray, positions: int | None) -> int:
    """A `max_length` that covers the longest example, or the 99th percentile if there are outliers."""
    p99 = int(np.quantile(lengths, 0.99, method="higher"))
    longest = int(lengths.max())
    length = longest if longest <= 1.5 * p99 else p99
    return min(math.ceil(length / 64) * 64, positions or length)


def choose_schedule(num_sequences: int, max_micro_batch: int | None, *, on_gpu: bool) -> dict[str, Any]:
    """Epochs without early stopping, micro-batch size and gradient accumulation for `num_sequences` per epoch. On a
    CPU, a micro-batch of two is as fast as a larger one."""
    limit = min(BATCH_SIZE if on_gpu else 2, max_micro_batch or 1)
    micro_batch = 2 ** int(math.log2(limit))
    epochs = choose_hyperparameters(num_sequences, 0).num_train_epochs
    return {"epochs": epochs, "rows": micro_batch, "accumulation": BATCH_SIZE // micro_batch}


def choose_model_section(
    examples: DatasetSplits, source: str, model: ResolvedModel, *, on_gpu: bool
) -> tuple[dict[str, Any], ResolvedModel]:
    """The job's `model` section and the resolved model, with a chat template added if one is needed. On a CPU, images
    are not split into tiles, each of which costs as much as a whole image."""
    section: dict[str, Any] = {"source": source}
    if examples.has_images and not on_gpu and _splits_images(model):
        section["vision"] = {"processor_kwargs": {"do_image_splitting": False}}
        model = model.with_chat(ChatSettings(processor_kwargs=section["vision"]["processor_kwargs"]))
    model = apply_plain_template(model, examples)
    if examples.has_chats and examples.train[0].question is None:  # a decision is one token, and ends no turn
        chat = choose_chat(model, examples)
        if chat == model.chat:
            return section, model
        return section | chat.to_record(), model.without_chat().with_chat(chat)
    if not examples.has_chats or has_template(model.folder):
        return section, model
    return section | {"chat_template": TEMPLATE}, model.with_chat(ChatSettings(TEMPLATE))


def _splits_images(model: ResolvedModel) -> bool:
    path = model.folder / IMAGE_PROCESSOR_FILE
    return path.is_file() and bool(read_json(path, hint="download the model again").get("do_image_splitting"))


def measure_max_length(examples: DatasetSplits, model: ResolvedModel) -> int:
    """`choose_max_length` for a sample of the training examples."""
    positions = get_max_positions(load_config(model.folder))
    if not examples.has_chats:  # documents are concatenated and chunked
        return min(512, positions or 512)
    return choose_max_length(_tokenize_sample(examples, model)[1].lengths, positions)


def choose_limits(
    examples: DatasetSplits, model: ResolvedModel, max_length: int, rope_scaling: RopeScaling | None = None
) -> dict[str, int]:
    """`max_examples`, and a `max_new_tokens` that covers nearly all trained completions, and every validation reference
    that fits the context."""
    tokenizer, sample = _tokenize_sample(examples, model)

    # The supervised tokens include what the chat template adds to a reference, such as the tags of a tool call.
    trained = sample.supervised[sample.lengths <= max_length]
    usual = int(np.quantile(trained, 0.99, method="higher")) if len(trained) else 1
    context = get_max_positions(load_config(model.folder, rope_scaling=rope_scaling))
    longest = count_longest_completion(tokenizer, [one for one in examples.eval if len(one.messages) > 1], context)

    limit = math.ceil(max(usual, longest) / SHORT_TOKENS) * SHORT_TOKENS
    return {"max_examples": MAX_SCORED if limit > SHORT_TOKENS else 5 * MAX_SCORED, "max_new_tokens": limit}


def _tokenize_sample(examples: DatasetSplits, model: ResolvedModel) -> tuple[PreTrainedTokenizerBase, TokenTable]:
    """The model's tokenizer, and the tokens of a sample of the training examples."""
    sample = examples.train[:: math.ceil(len(examples.train) / SAMPLE_SIZE)]
    tokenizer = load_tokenizer(model.folder)
    add_template_shims(tokenizer, examples.features)
    stop_token_ids = read_stop_token_ids(model.folder)
    tokenized = tokenize_all(tokenizer, sample, max_length=2**31, over_long="drop", stop_token_ids=stop_token_ids)
    return tokenizer, tokenized.examples


def render_eval(values: Mapping[str, Any]) -> str:
    """The `eval` entry of a `data` section; empty if there is no validation set."""
    if values["held_out"]:
        return fill_template(EVAL_SOURCES, **values)
    if values["split"] is None:
        return ""

    section = {"split": values["split"], "by_content": True}
    if values.get("by"):
        section["by"] = values["by"]
    if values.get("stratify"):
        return fill_template(EVAL_SPLIT_BY_LABEL, section=section | {"stratify": True})
    return fill_template(EVAL_SPLIT, section=section)


def render_train_job(values: Mapping[str, Any], chosen: Hyperparameters | None, *, evaluates: bool = True) -> str:
    """A training job without `kind` and `name`, with the reason for each of the `chosen` settings as a comment."""
    eval_section = render_eval(values)
    is_grouped = bool(eval_section) and not values["held_out"]
    batch_size = chosen.global_batch_size if chosen else BATCH_SIZE
    rank = chosen.rank if chosen else RANK
    parts = [
        fill_template(MODEL, **values),
        *(f"    - {to_inline_yaml(source)}\n" for source in values["sources"]),
        eval_section + GROUPED * is_grouped,
        fill_template(values.get("train_template", TRAIN), batch_size=batch_size, rank=rank, **values),
        render_reasons(chosen) if chosen else "",
        fill_template(EVALUATE, **values) if evaluates and eval_section else "",
        fill_template(TAIL, **values),
    ]
    return apply_overrides("".join(parts), values.get("overrides", ()))


def render_reasons(chosen: Hyperparameters) -> str:
    """The lines of a `train` section for the `chosen` settings that have a reason."""
    lines = [f"  {name}: {to_inline_yaml(getattr(chosen, name))}  # {why}\n" for name, why in chosen.reasons.items()]
    return "".join(lines)


def _render_file(values: Mapping[str, Any], chosen: Hyperparameters | None) -> str:
    return fill_template(HEAD, name=values.get("run_name", values["name"])) + render_train_job(values, chosen)


def format_source(source: DataSource | PromptSource) -> dict[str, Any]:
    """The source as a person would write it, without defaults."""
    options = source.model_dump(mode="json", include={*READER_FIELDS, "filter"}, exclude_none=True)
    if source.mapping is None:
        return {"source": source.source, **options}
    return {"source": source.source, "mapping": to_fields(source.mapping), **options}


def _decode(values: Mapping[str, Any], chosen: Hyperparameters | None) -> TrainJob:
    return decode_job(Document("the draft", parse_value(_render_file(values, chosen), "the draft")))


def _plan_with_free_name(
    values: Mapping[str, Any], chosen: Hyperparameters, prepared: PreparedTraining, machines: Sequence[Machine]
) -> tuple[TrainJob, TrainPlan]:
    """The job and its plan, with a number appended to its name if another run has it."""
    for number in count(1):
        name = values["name"] if number == 1 else f"{values['name'][:60]}-{number}"
        job = _decode({**values, "run_name": name}, chosen)
        try:
            previous = load_stored_plan(job, prepared, run_folder(job))
        except ConfigError:
            continue
        return job, make_plan(job, prepared, machines=machines, previous=previous)
    raise AssertionError("unreachable")


def _summarize(job: TrainJob, plan: TrainPlan, chosen: Hyperparameters) -> list[str]:
    data = plan.data
    workload = describe_workload(job, data, count_base_parameters(job, plan.model))  # it counts a pair once
    epochs = chosen.num_train_epochs
    if job.train.max_steps is not None:  # the steps override the epochs
        epochs = float(f"{plan.samples / workload.num_sequences:.3g}")

    steps = f"steps      {plan.steps} in {epochs:g} epoch(s), {workload.num_eval} examples held out"
    if chosen.early_stopping_patience:
        steps += ", with early stopping"
    over_long = f"{data.truncated} longer ones cut" if job.method.pooling else f"{data.dropped} longer ones dropped"
    return [
        f"lengths    {data.tokens_median} (median), {data.tokens_max} (longest) tokens per example, {over_long}",
        *describe_images(data),
        *describe_labels(data),
        *describe_unread(data.findings),
        steps,
        *([f"workers    {plan.reasons['scaling']}"] if "scaling" in plan.reasons else []),
    ]


def _describe_estimates(estimates: Preflight, chosen: Hyperparameters, place: str) -> list[str]:
    times = [human_seconds(seconds) for seconds in estimates.total_seconds]
    duration = f"time       about {times[1]} {place}, likely between {times[0]} and {times[2]}"
    if chosen.early_stopping_patience:
        duration += "; less if it stops early"
    return [duration, *(f"warning    {line}" for line in estimates.warnings)]
