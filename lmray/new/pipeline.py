"""Generates the pipeline of `lmray new train --documents` and `--unlabeled`: synthesize, train, evaluate, promote."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from lmray.components.recipes.base import RecipeInput
from lmray.components.recipes.document_qa import DocumentQa
from lmray.config import Document, decode, dump_written
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, apply_overrides, fill_template
from lmray.data.base import Example, Prompt
from lmray.data.examples import DatasetSplits, read_examples
from lmray.data.guess import guess_prompt_source, has_images
from lmray.data.prompts import read_prompts
from lmray.data.retrieval import keep_positives, map_source
from lmray.data.spec import DataSource, DocumentSource, PromptSource, PromptSpec
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.generate.teacher import describe_skipped
from lmray.job import TrainJob, decode_job
from lmray.job.synthesize import RealData
from lmray.models.loading.load import has_template, load_config
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.models.pooling.spec import require_pooling_task
from lmray.models.rope import get_max_positions
from lmray.new.train import DataDraft, find_method, format_source, read_draft, render_train_job
from lmray.train.choices import choose_values
from lmray.train.sample_settings import SAMPLE_SIZE, measure_max_length

T = TypeVar("T")
HEAD = """\
# A teacher writes training rows, and a model is trained on them. `lmray check` shows what this file will do,
# `lmray run` does it and resumes it. Read some new rows in the report: a small teacher makes mistakes.
kind: pipeline
name: $name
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
"""
ADAPTER = """\
adapter: "${steps.teacher.artifact}"  # to skip training the teacher, remove this line and the step `teacher`
"""
REAL_DATA = """\
data:  # as in the step `train`, so that the same real rows are held out
  train: $train
  eval: $eval
"""
EVALUATE = """\
  max_length: $max_length
model: $model
targets: [{label: base}, $tuned]
evaluate: {tasks: [loss]}  # `lmray show tasks` lists others, which score completions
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
class _RealRows:
    """The user's labeled rows."""

    draft: DataDraft
    job: TrainJob
    """A training on them alone, with the plan's choices."""
    data: dict[str, Any]
    """Their section `data`. Its split is written out, since a gate needs validation rows before any step has run."""
    num_eval: int


@dataclass(frozen=True)
class _Synthesis:
    """A draft of a synthesis step."""

    job: str
    num_rows: int
    """Rows that it writes, at most."""
    notes: Sequence[str]


def scaffold_pipeline(inputs: PipelineInputs, *, model: str, teacher: str, name: str) -> Scaffold:
    """A pipeline file that trains `model` on the labeled rows and on those that `teacher` writes. If there are real
    rows to validate on, it promotes the adapter to production behind a gate, else to staging. Raises DataError for
    unusable data and ArtifactError for an unusable model."""
    _check_method(inputs)
    real = _read_real_rows(inputs, model)
    data_overrides = [override for override in inputs.overrides if override.startswith("data.")]
    row_overrides = [override for override in data_overrides if re.split(r"[.=]", override)[1] in RealData.model_fields]
    data = real.data if real else {"train": [], "eval": None}
    real_data = fill_template(REAL_DATA, **data) if real else ""

    resolved = _find_teacher(teacher)
    shared = {"teacher": teacher}
    drafts = dict[str, _Synthesis]()
    if inputs.documents:
        drafts["questions"] = _draft_questions(inputs.documents, resolved, shared)
    if inputs.unlabeled:
        drafts["labels"] = _draft_labels(inputs, real, resolved, shared)

    steps = []
    if inputs.unlabeled and real:
        job = render_train_job({"model": teacher, "data": data, "output": f"{name[:56]}-teacher"}, data_overrides)
        steps.append(_render_step("teacher:  # learns the task from your labeled rows", job))
    for step, draft in drafts.items():
        adapter = ADAPTER if step == "labels" and real else ""
        job = draft.job + adapter + (real_data and apply_overrides(real_data, row_overrides))
        steps.append(_render_step(f"{step}:", f"kind: synthesize\n{job}") + YIELD_GATE)

    sources = [*data["train"], *({"source": f"${{steps.{step}.data}}"} for step in drafts)]
    job = render_train_job({"model": model, "data": data | {"train": sources}, "output": name}, inputs.overrides)
    steps.append(_render_step("train:", job))

    num_eval = real.num_eval if real else 0
    if real and num_eval:
        tuned = {"label": "tuned", "adapter": "${steps.train.artifact}"}
        if real.job.result_folder != "adapter":
            tuned = {"label": "tuned", "model": "artifact:${steps.train.artifact}"}
        job = fill_template(EVALUATE, model={"source": model}, tuned=tuned, max_length=real.job.data.max_length)
        model_overrides = [override for override in inputs.overrides if override.startswith("model.")]
        job = apply_overrides(real_data + job, [*data_overrides, *model_overrides])
        steps.append(_render_step("evaluate:", f"kind: evaluate\n{job}") + QUALITY_GATE)

    text = fill_template(HEAD, name=name) + "".join(steps) + (PROMOTE if num_eval else STAGE)
    decode_job(Document("the draft", parse_value(text, "the draft")))  # refuses an invalid name
    notes = [*(real.draft.notes if real else ()), *(note for draft in drafts.values() for note in draft.notes)]
    notes.append(f"teacher    {teacher} writes up to {sum(draft.num_rows for draft in drafts.values())} rows")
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
    tree = {"model": model, "data": {"train": sources, "eval": None}, "method": "embed", "output": name}
    if real:
        tree |= {"data": {"train": sources, "eval": {"sources": real}}, "evaluate": {"tasks": ["retrieval"]}}
    steps = _render_step("questions:", f"kind: synthesize\n{draft.job}") + YIELD_GATE
    steps += _render_step("train:", render_train_job(tree, inputs.overrides))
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


def _describe_gate(num_eval: int) -> str:
    if num_eval:
        return f"gate       promotes to production if the loss on {num_eval} real row(s) is below the base model's"
    return "warning    no real rows to evaluate on, so the result goes to staging only; name a file of them as DATA"


def _render_step(heading: str, job: str) -> str:
    lines = job.split("\n")  # a file name may hold other line separators
    return f"  {heading}\n    job:\n" + "".join(f"      {line}\n" for line in lines if line)


def _read_real_rows(inputs: PipelineInputs, model: str) -> _RealRows | None:
    sources = inputs.labeled
    find_model(model, weights=False)  # raises if there is no such model
    if not sources:
        return None
    for source in (source for source in sources if has_images(source, **inputs.options)):
        hint = "train on it without `--documents` and `--unlabeled`"
        raise DataError(f"data source `{source}`", "has images, and a teacher writes text only", hint=hint)

    overrides = inputs.overrides
    draft = read_draft(
        sources, decides=False, takes_images=False, eval=inputs.eval, overrides=overrides, **inputs.options
    )
    if not draft.examples.has_chats:
        hint = "pass it as `--documents` or `--unlabeled`"
        raise DataError(f"data source `{sources[0]}`", "is plain text, not prompts with completions", hint=hint)

    data = draft.format_data()
    text = render_train_job({"name": "real", "model": model, "data": data, "output": None}, overrides)
    job = choose_values(decode(TrainJob, Document("the draft", parse_value(text, "the draft"))))
    if "eval" not in data:
        data["eval"] = job.data.eval and dump_written(job.data.eval)
    return _RealRows(draft, job, data, len(read_examples(job.data).eval))


def _find_teacher(teacher: str) -> ResolvedModel:
    resolved = find_model(teacher, weights=False)
    if not has_template(resolved.folder):
        hint = "name an instruction-tuned model with `--teacher`"
        raise ArtifactError(f"teacher `{teacher}`", "has no chat template", hint=hint)
    return resolved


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
    return _Synthesis(job, len(requests) * QUESTIONS_PER_PASSAGE, notes)


def _draft_labels(
    inputs: PipelineInputs, real: _RealRows | None, teacher: ResolvedModel, shared: Mapping[str, Any]
) -> _Synthesis:
    sources = inputs.unlabeled
    if real is None and "mapping" in inputs.options:
        specs = tuple(PromptSource(source=source, mapping=inputs.options["mapping"]) for source in sources)
    else:
        known = [source.mapping for source in real.draft.sources] if real else []
        specs = tuple(guess_prompt_source(source, known) for source in sources)
    rows = read_prompts(PromptSpec(sources=specs))
    if len(rows) == 1:
        hint = "write one prompt per row of a `.csv` or `.jsonl` file; for running text, use `--documents`"
        raise DataError(f"data source `{sources[0]}`", "holds a single prompt", hint=hint)
    max_tokens = real.job.data.max_length if real else MAX_LABEL_TOKENS
    length = _measure_prompts([row.prompt for row in _sample(rows)], teacher) + max_tokens
    unlabeled = [format_source(spec) for spec in specs]
    engine_length = _limit_length(length, teacher)
    job = fill_template(LABELS, **shared, unlabeled=unlabeled, max_tokens=max_tokens, engine_length=engine_length)
    return _Synthesis(job, len(rows), [f"read       {line}" for line in rows.formats])


def _sample(items: Sequence[T]) -> Sequence[T]:
    return items[:: math.ceil(len(items) / SAMPLE_SIZE)]


def _measure_prompts(prompts: Sequence[Prompt], teacher: ResolvedModel) -> int:
    """A length in tokens that covers `prompts`."""
    completion = {"role": "assistant", "content": "."}
    examples = [Example((*prompt.messages, completion), "a prompt", tools=prompt.tools) for prompt in prompts]
    return measure_max_length(DatasetSplits(examples, (), ()), teacher) + MARGIN_TOKENS
