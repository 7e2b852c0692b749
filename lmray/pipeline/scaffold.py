"""Generates the pipeline of `lmray new train --documents` and `--unlabeled`: synthesize, train, evaluate, promote."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from lmray.components.recipes.base import RecipeInput
from lmray.components.recipes.document_qa import DocumentQa
from lmray.config import Document, decode
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, apply_overrides, fill_template
from lmray.data.base import Example, Prompt
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.guess import guess_prompt_source, has_images
from lmray.data.prompts import read_prompts
from lmray.data.retrieval import keep_positives, map_source
from lmray.data.spec import DataSource, DataSpec, DocumentSource, PromptSource, PromptSpec
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.generate.teacher import describe_skipped
from lmray.job import TrainJob, decode_job
from lmray.job.hyperparameters import Workload
from lmray.job.synthesize import RealData
from lmray.models.loading.load import has_template, load_config
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.models.pooling.spec import require_pooling_task
from lmray.models.rope import get_max_positions
from lmray.models.shape import read_shape
from lmray.train.planning.schedule import count_epoch_samples
from lmray.train.planning.shape import make_config_options
from lmray.train.planning.untrained_tokens import choose_chat
from lmray.train.scaffold import (
    SAMPLE_SIZE,
    DataDraft,
    choose_for_draft,
    draft_data,
    find_method,
    format_source,
    measure_max_length,
    render_eval,
    render_train_job,
)
from lmray.train.scaffold_embed import render_embed_job

T = TypeVar("T")
HEAD = """\
# A teacher writes training rows, and a model is trained on them. `lmray check` shows what this file will do,
# `lmray run` does it and resumes it. Read some new rows in the report: a small teacher makes mistakes.
kind: pipeline
name: $name
preemptible: true  # on a cluster, it saves and waits while an endpoint needs its GPUs
max_concurrent_steps: 1
steps:
"""
QUESTIONS = """\
model: {source: $teacher}  # the teacher
recipe:
  name: document_qa
  documents: $documents
  max_passage_chars: $passage_chars
  max_prompts: null  # a number limits a trial to the first passages
engine: {name: native, max_length: $engine_length}
sampling: {n: $num_samples, temperature: 0.7, max_tokens: $max_tokens}  # `n` questions about each passage
resources: {gpus_per_worker: auto}
"""
LABELS = """\
model: {source: $teacher}  # the teacher
recipe:
  name: label
  unlabeled: $unlabeled
  prompt: "{prompt}"  # what the teacher sees; add instructions here
filters: {max_similarity: 1.0}  # these prompts are real, so only those equal to a validation prompt are dropped
engine: {name: native, max_length: $engine_length}
sampling: {temperature: 0.0, max_tokens: $max_tokens}  # a completion that is cut off is dropped
resources: {gpus_per_worker: auto}
"""
ADAPTER = """\
adapter: "${steps.teacher.artifact}"  # to skip training the teacher, remove this line and the step `teacher`
"""
REAL_DATA = """\
data:  # as in the step `train`, so that the same real rows are held out
  train: $sources
"""
EVALUATE = """\
  max_length: $max_length
model: $model
targets: [{label: base}, $tuned]
evaluate: {tasks: [loss]}  # `lmray show tasks` lists others, which score completions
resources: {gpus_per_worker: auto}
"""
YIELD_GATE = """\
    gate: [synthesize.yield >= 0.1]  # fails if nearly all new rows are dropped
"""
QUALITY_GATE = """\
    gate:  # on the real validation rows, which early stopping also sees; add the score that you need
      - eval.loss < base.loss
      - eval.loss <= production.eval.loss + 0.02  # passes while nothing is in production
"""
PROMOTE = """\
  promote:
    promote: {artifact: "${steps.train.artifact}", stage: production}
"""
STAGE = """\
  promote:  # not to production: without real rows to evaluate on, nothing has checked the result
    promote: {artifact: "${steps.train.artifact}", stage: staging}
"""
RECALL_GATE = """\
    gate: [eval.ndcg_at_10 >= base.ndcg_at_10]  # on the real queries
"""
STAGE_EMBEDDER = """\
  promote:  # not to production: its vectors do not compare with those in your index
    promote: {artifact: "${steps.train.artifact}", stage: staging}
"""
PASSAGE_CHARS = 800
QUESTIONS_PER_PASSAGE = 4
MAX_PAIR_TOKENS = 128
"""Maximum tokens of a question with its answer."""
MAX_LABEL_TOKENS = 256
"""Maximum tokens of a label, unless labeled rows show how long they are."""
MARGIN_TOKENS = 64
"""Allowance for a chat template, or for another tokenizer."""
BATCH = {"rows": 2}
"""A small micro-batch, because memory cannot be planned before the rows exist."""


@dataclass(frozen=True)
class PipelineInputs:
    """The user's sources; `documents` or `unlabeled` has at least one."""

    labeled: Sequence[str]
    documents: Sequence[str]
    unlabeled: Sequence[str]
    options: dict[str, Any] = field(default_factory=dict)
    """The reader fields of the labeled sources."""
    eval: Sequence[str] = ()
    """Labeled rows to validate on."""
    overrides: Sequence[str] = ()
    """Changes to the step `train`. Those below `data` apply to every step that reads the labeled rows."""


@dataclass(frozen=True)
class _Synthesis:
    """A draft of a synthesis step."""

    job: str
    num_rows: int
    """Rows that it writes, at most."""
    max_length: int
    """Tokens that its rows need in training."""
    notes: Sequence[str]


def scaffold_pipeline(inputs: PipelineInputs, *, model: str, teacher: str, name: str) -> Scaffold:
    """A pipeline file that trains `model` on the labeled rows and on those that `teacher` writes. If there are real
    rows to validate on, it promotes the adapter to production behind a gate, else to staging. Raises DataError for
    unusable data and ArtifactError for an unusable model."""
    _check_method(inputs)
    real = _draft_labeled(inputs.labeled, model, inputs.options, inputs.eval, inputs.overrides)
    data_overrides = [override for override in inputs.overrides if override.startswith("data.")]
    row_overrides = [override for override in data_overrides if re.split(r"[.=]", override)[1] in RealData.model_fields]
    resolved = _find_teacher(teacher)
    values: dict[str, Any] = real.values if real else _make_default_values(model)
    values = {**values, **BATCH, "name": name, "packing": False, "overrides": inputs.overrides}
    num_train, num_eval = _count_rows(real, data_overrides)
    real_data = fill_template(REAL_DATA, **values) + render_eval(values) if real else ""
    shared = {"teacher": teacher}
    steps = []
    drafts = dict[str, _Synthesis]()
    if inputs.documents:
        drafts["questions"] = _draft_questions(inputs.documents, resolved, shared)
    if inputs.unlabeled:
        drafts["labels"] = _draft_labels(inputs, real, resolved, shared)
    if inputs.unlabeled and real:
        tuning = (
            draft_data(inputs.labeled, teacher, eval=inputs.eval, overrides=data_overrides, **inputs.options).values
            | BATCH
        )
        tuning |= {"name": f"{name[:56]}-teacher", "packing": False}
        job = _render_training(tuning, num_train, num_eval)
        steps.append(_render_step("teacher:  # learns the task from your labeled rows", "train", job))
    for step, draft in drafts.items():
        adapter = ADAPTER if step == "labels" and real else ""
        data = real_data and apply_overrides(real_data, row_overrides)
        steps.append(_render_step(f"{step}:", "synthesize", draft.job + adapter + data) + YIELD_GATE)
    longest = max(values["max_length"], *(draft.max_length for draft in drafts.values()))
    values["max_length"] = _limit_length(longest, find_model(model, weights=False))
    num_new = sum(draft.num_rows for draft in drafts.values())
    sources = [*values["sources"], *({"source": f"${{steps.{step}.data}}"} for step in drafts)]
    values["tuned"] = {"label": "tuned", "adapter": "${steps.train.artifact}"}
    if _decode_training(values | {"sources": sources}).result_folder != "adapter":
        values["tuned"] = {"label": "tuned", "model": "artifact:${steps.train.artifact}"}
    job = _render_training(values | {"sources": sources}, num_train + num_new, num_eval)
    steps.append(_render_step(f"train:  # settings for {num_train} real and up to {num_new} new rows", "train", job))
    if num_eval:
        model_overrides = [override for override in inputs.overrides if override.startswith("model.")]
        job = apply_overrides(real_data + fill_template(EVALUATE, **values), [*data_overrides, *model_overrides])
        steps.append(_render_step("evaluate:", "evaluate", job) + QUALITY_GATE)
    text = fill_template(HEAD, name=name) + "".join(steps) + (PROMOTE if num_eval else STAGE)
    decode_job(Document("the draft", parse_value(text, "the draft")))  # refuses an invalid name
    notes = [*(real.notes if real else ()), *(note for draft in drafts.values() for note in draft.notes)]
    notes.append(f"teacher    {teacher} writes up to {num_new} rows")
    return Scaffold(text, (*notes, _describe_gate(num_eval)))


def scaffold_embed_pipeline(inputs: PipelineInputs, *, model: str, teacher: str, name: str) -> Scaffold:
    """A pipeline file that trains the embedder `model` to find the passage about which `teacher` wrote a question. The
    labeled rows are the validation set. The result goes to staging: replacing an embedder takes a new index."""
    require_pooling_task(find_model(model, weights=False).folder, model, "embed")
    shared = {"teacher": teacher}
    draft = _draft_questions(inputs.documents, _find_teacher(teacher), shared)
    labeled = [map_source(DataSource(source=source, **inputs.options)) for source in (*inputs.labeled, *inputs.eval)]
    real = [format_source(keep_positives(source)) for source in labeled]
    sources = [{"source": "${steps.questions.data}"}]
    held_out = real and {"sources": real}
    job = render_embed_job(
        sources, held_out, model=model, name=name, num_rows=draft.num_rows, overrides=inputs.overrides
    )
    steps = _render_step("questions:", "synthesize", draft.job) + YIELD_GATE + _render_step("train:", "train", job)
    text = fill_template(HEAD, name=name) + steps + (RECALL_GATE if real else "") + STAGE_EMBEDDER
    decode_job(Document("the draft", parse_value(text, "the draft")))
    notes = [*draft.notes, f"teacher    {teacher} writes up to {draft.num_rows} questions"]
    notes += [] if real else ["warning    nothing is evaluated; name a file of real queries with passages as DATA"]
    return Scaffold(text, tuple(notes))


def _check_method(inputs: PipelineInputs) -> None:
    """Raises ConfigError for a method that cannot train on the rows that a teacher writes."""
    method = find_method(inputs.overrides)
    if method.data_kind not in ("pairs", "unpaired"):
        return
    flags = "`--unlabeled`" if inputs.unlabeled else "`--documents`"
    if inputs.unlabeled and inputs.documents:
        flags += " and `--documents`"

    hint = "leave out the override of `method`, to train on the teacher's answers with `sft`"
    if inputs.labeled:
        hint = f"leave out {flags}, to train on your preferences alone; or {hint}"
    found = f"`{method.name}` needs preferences, but the teacher of {flags} writes one answer for each prompt"
    raise ConfigError("method", found, allowed="a method that trains on answers", hint=hint)


def _decode_training(values: Mapping[str, Any]) -> TrainJob:
    """The job of a training step, before its hyperparameters are chosen."""
    text = render_train_job(values, None, evaluates=False)
    return decode(TrainJob, Document("the draft", {"name": values["name"], **parse_value(text, "the draft")}))


def _render_training(values: Mapping[str, Any], num_rows: int, num_eval: int) -> str:
    """The job of a training step for up to `num_rows` rows, whose tokens cannot be counted before they are written."""
    draft = _decode_training(values)
    folder = find_model(draft.model.source, weights=False).folder
    workload = Workload(
        num_examples=num_rows,
        num_sequences=round(count_epoch_samples(draft, num_rows, draft.global_batch_size)),
        num_eval=num_eval,
        num_parameters=read_shape(folder, **make_config_options(draft)).base,
    )
    chosen = choose_for_draft(draft, workload.with_method(draft), values["overrides"])
    return render_train_job(values, chosen, evaluates=False)


def _describe_gate(num_eval: int) -> str:
    if num_eval:
        return f"gate       promotes to production if the loss on {num_eval} real row(s) is below the base model's"
    return "warning    no real rows to evaluate on, so the result goes to staging only; name a file of them as DATA"


def _render_step(heading: str, kind: str, job: str) -> str:
    lines = f"kind: {kind}\n{job}".split("\n")  # a file name may hold other line separators
    return f"  {heading}\n    job:\n" + "".join(f"      {line}\n" for line in lines if line)


def _draft_labeled(
    sources: Sequence[str], model: str, options: dict[str, Any], eval: Sequence[str], overrides: Sequence[str]
) -> DataDraft | None:
    hint = "train on it without `--documents` and `--unlabeled`"
    for source in (source for source in sources if has_images(source, **options)):
        raise DataError(f"data source `{source}`", "has images, and a teacher writes text only", hint=hint)
    draft = draft_data(sources, model, eval=eval, overrides=overrides, **options) if sources else None
    if draft is not None and not draft.examples.has_chats:
        hint = "pass it as `--documents` or `--unlabeled`"
        raise DataError(f"data source `{sources[0]}`", "is plain text, not prompts with completions", hint=hint)
    return draft


def _find_teacher(teacher: str) -> ResolvedModel:
    resolved = find_model(teacher, weights=False)
    if not has_template(resolved.folder):
        hint = "name an instruction-tuned model with `--teacher`"
        raise ArtifactError(f"teacher `{teacher}`", "has no chat template", hint=hint)
    return resolved


def _make_default_values(model: str) -> dict[str, Any]:
    """The values of a `DataDraft` if there are no labeled rows."""
    chat = choose_chat(find_model(model, weights=False), DatasetSplits(train=(), eval=(), formats=()))
    values = {"model": {"source": model, **chat.to_record()}, "method": "sft"}
    return values | {"sources": [], "held_out": [], "split": None, "max_length": 0}


def _count_rows(real: DataDraft | None, overrides: Sequence[str]) -> tuple[int, int]:
    """The numbers of labeled training and validation rows."""
    if real is None:
        return 0, 0
    text = apply_overrides(fill_template(REAL_DATA, **real.values) + render_eval(real.values), overrides)
    splits = read_examples(decode(DataSpec, Document("the draft", parse_value(text, "the draft")["data"])))
    return len(splits.train), len(splits.eval)


def _limit_length(length: int, model: ResolvedModel) -> int:
    return min(length, get_max_positions(load_config(model.folder)) or length)


def _draft_questions(sources: Sequence[str], teacher: ResolvedModel, shared: Mapping[str, Any]) -> _Synthesis:
    documents = tuple(DocumentSource(source=source) for source in sources)
    data = RecipeInput(())
    requests = DocumentQa(documents=documents, max_passage_chars=PASSAGE_CHARS).make_requests(data)
    length = _measure_prompts([request.prompt for request in _sample(requests)], teacher)
    job = fill_template(
        QUESTIONS,
        **shared,
        documents=[{"source": source} for source in sources],
        passage_chars=PASSAGE_CHARS,
        num_samples=QUESTIONS_PER_PASSAGE,
        max_tokens=MAX_PAIR_TOKENS,
        engine_length=_limit_length(length + MAX_PAIR_TOKENS, teacher),
    )
    notes = [f"read       {line}" for line in data.lines]
    notes += [f"skipped    {line}" for line in describe_skipped(data.skipped)]
    return _Synthesis(job, len(requests) * QUESTIONS_PER_PASSAGE, MAX_PAIR_TOKENS + 2 * MARGIN_TOKENS, notes)


def _draft_labels(
    inputs: PipelineInputs, real: DataDraft | None, teacher: ResolvedModel, shared: Mapping[str, Any]
) -> _Synthesis:
    sources = inputs.unlabeled
    if real is None and "mapping" in inputs.options:
        specs = tuple(PromptSource(source=source, mapping=inputs.options["mapping"]) for source in sources)
    else:
        known = [source.mapping for source in real.sources] if real else []
        specs = tuple(guess_prompt_source(source, known) for source in sources)
    rows = read_prompts(PromptSpec(sources=specs))
    if len(rows) == 1:
        hint = "write one prompt per row of a `.csv` or `.jsonl` file; for running text, use `--documents`"
        raise DataError(f"data source `{sources[0]}`", "holds a single prompt", hint=hint)
    max_tokens = real.values["max_length"] if real else MAX_LABEL_TOKENS
    length = _measure_prompts([row.prompt for row in _sample(rows)], teacher) + max_tokens
    unlabeled = [format_source(spec) for spec in specs]
    engine_length = _limit_length(length, teacher)
    job = fill_template(LABELS, **shared, unlabeled=unlabeled, max_tokens=max_tokens, engine_length=engine_length)
    return _Synthesis(job, len(rows), length, [f"read       {line}" for line in rows.formats])


def _sample(items: Sequence[T]) -> Sequence[T]:
    return items[:: math.ceil(len(items) / SAMPLE_SIZE)]


def _measure_prompts(prompts: Sequence[Prompt], teacher: ResolvedModel) -> int:
    """A length in tokens that covers `prompts`."""
    completion = {"role": "assistant", "content": "."}
    examples = [Example((*prompt.messages, completion), "a prompt", tools=prompt.tools) for prompt in prompts]
    return measure_max_length(DatasetSplits(examples, (), ()), teacher) + MARGIN_TOKENS
