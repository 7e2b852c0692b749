"""Generates the pipeline of `lmray new train --documents` and `--unlabeled`: synthesize, train, promote.

The file has the user's models and sources. The plans of its steps choose the rest, and the pipeline its gates.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from lmray.components.recipes.base import RecipeInput
from lmray.components.recipes.document_qa import DocumentQa
from lmray.config import Document, with_overrides
from lmray.config.reader import parse_value
from lmray.config.writer import Scaffold, to_inline_yaml
from lmray.data.choose import choose_eval_split
from lmray.data.guessing.guess import has_images
from lmray.data.prompts import read_prompts
from lmray.data.retrieval import keep_positives, map_source
from lmray.data.spec import DataSource, DocumentSource, PromptSource, PromptSpec
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.generate.choices import guess_prompt_mapping
from lmray.generate.teacher import describe_skipped
from lmray.job import TrainJob, decode_job
from lmray.job.synthesize import QUESTIONS_PER_PASSAGE, RealData
from lmray.models.loading.load import has_template
from lmray.models.loading.source import find_model
from lmray.models.pooling.spec import require_pooling_task
from lmray.new.train import DataDraft, find_method, format_source, read_draft, render_train_job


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

    recipe: dict[str, Any]
    num_rows: int
    """Rows that it writes, at most."""
    notes: Sequence[str]


def scaffold_pipeline(inputs: PipelineInputs, *, model: str, teacher: str, name: str) -> Scaffold:
    """A pipeline file that trains `model` on the labeled rows and on those that `teacher` writes. If there are real
    rows to validate on, it promotes the result to production, else to staging. Raises DataError for unusable data and
    ArtifactError for an unusable model."""
    _check_method(inputs)
    find_model(model, weights=False)  # raises if there is no such model
    real = _read_real_rows(inputs)
    _check_teacher(teacher)
    data = real.format_data() if real else {"train": [], "eval": None}

    # Every step that reads the labeled rows must hold out the same ones.
    data_overrides = [override for override in inputs.overrides if override.startswith("data.")]
    row_overrides = [override for override in data_overrides if re.split(r"[.=]", override)[1] in RealData.model_fields]
    rows = with_overrides(Document("the draft", {"data": data}), row_overrides, TrainJob).tree if real else {}

    steps = dict[str, str]()
    drafts = dict[str, _Synthesis]()
    if inputs.unlabeled and real:
        tree = {"model": teacher, "data": data, "output": f"{name[:56]}-teacher"}
        steps["teacher"] = render_train_job(tree, data_overrides)
    if inputs.documents:
        drafts["questions"] = _draft_questions(inputs.documents)
        steps["questions"] = _render_synthesis(teacher, drafts["questions"], rows)
    if inputs.unlabeled:
        drafts["labels"] = _draft_labels(inputs, real)
        trained = {"adapter": "${steps.teacher.artifact}"} if real else {}  # the step inherits the teacher's data
        steps["labels"] = _render_synthesis(teacher, drafts["labels"], trained)

    sources = [*data["train"], *({"source": f"${{steps.{step}.data}}"} for step in drafts)]
    tree = {"model": model, "data": data | {"train": sources}, "output": name}
    steps["train"] = render_train_job(tree, inputs.overrides)

    notes = [*(real.notes if real else ()), *(note for draft in drafts.values() for note in draft.notes)]
    notes.append(f"teacher    {teacher} writes up to {sum(draft.num_rows for draft in drafts.values())} rows")
    if real and _has_validation_rows(real, rows["data"]):
        notes.append("gate       promotes to production if the task's score on real rows beats the base model's")
        return Scaffold(_render_pipeline(name, steps, "production"), tuple(notes))

    found = "no real rows to evaluate on, so the result goes to staging only"
    notes.append(f"warning    {found}; name a file of them as DATA")
    return Scaffold(_render_pipeline(name, steps, "staging"), tuple(notes))


def scaffold_embed_pipeline(inputs: PipelineInputs, *, model: str, teacher: str, name: str) -> Scaffold:
    """A pipeline file that trains the embedder `model` to find the passage about which `teacher` wrote a question. The
    labeled rows are the validation set. The result goes to staging: replacing an embedder takes a new index."""
    require_pooling_task(find_model(model, weights=False).folder, model, "embed")
    _check_teacher(teacher)
    draft = _draft_questions(inputs.documents)
    notes = [*draft.notes, f"teacher    {teacher} writes up to {draft.num_rows} questions"]

    data: dict[str, Any] = {"train": [{"source": "${steps.questions.data}"}], "eval": None}
    labeled = [map_source(DataSource(source=source, **inputs.options)) for source in (*inputs.labeled, *inputs.eval)]
    if labeled:
        data["eval"] = {"sources": [format_source(keep_positives(source)) for source in labeled]}
    else:
        notes.append("warning    nothing is evaluated; name a file of real queries with passages as DATA")

    training = render_train_job({"model": model, "data": data, "method": "embed", "output": name}, inputs.overrides)
    steps = {"questions": _render_synthesis(teacher, draft, {}), "train": training}
    return Scaffold(_render_pipeline(name, steps, "staging"), tuple(notes))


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


def _check_teacher(teacher: str) -> None:
    if not has_template(find_model(teacher, weights=False).folder):
        hint = "name an instruction-tuned model with `--teacher`"
        raise ArtifactError(f"teacher `{teacher}`", "has no chat template", hint=hint)


def _read_real_rows(inputs: PipelineInputs) -> DataDraft | None:
    sources = inputs.labeled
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
    return draft


def _has_validation_rows(real: DataDraft, data: Mapping[str, Any]) -> bool:
    """Whether a training on `real`, with the section `data`, will hold any rows out."""
    if "eval" in data:
        return data["eval"] is not None
    return choose_eval_split(len(real.examples.train) - real.examples.findings.get("generated", 0)) is not None


def _draft_questions(sources: Sequence[str]) -> _Synthesis:
    data = RecipeInput(())
    requests = DocumentQa(documents=tuple(DocumentSource(source=source) for source in sources)).make_requests(data)
    notes = [f"read       {line}" for line in data.lines]
    notes += [f"skipped    {line}" for line in describe_skipped(data.skipped)]
    return _Synthesis({"name": "document_qa", "documents": list(sources)}, len(requests) * QUESTIONS_PER_PASSAGE, notes)


def _draft_labels(inputs: PipelineInputs, real: DataDraft | None) -> _Synthesis:
    known = [source.mapping for source in real.sources if source.mapping] if real else []
    specs = []
    for source in inputs.unlabeled:
        mapping = None if real else inputs.options.get("mapping")
        mapping = mapping or guess_prompt_mapping(PromptSource(source=source), known, option="--mapping ")
        specs.append(PromptSource(source=source, mapping=mapping))

    rows = read_prompts(PromptSpec(sources=tuple(specs)))
    if len(rows) == 1:
        hint = "write one prompt per row of a `.csv` or `.jsonl` file; for running text, use `--documents`"
        raise DataError(f"data source `{inputs.unlabeled[0]}`", "holds a single prompt", hint=hint)
    recipe = {"name": "label", "unlabeled": list(map(format_source, specs))}
    return _Synthesis(recipe, len(rows), [f"read       {line}" for line in rows.formats])


def _render_synthesis(teacher: str, draft: _Synthesis, fields: Mapping[str, Any]) -> str:
    tree = {"kind": "synthesize", "model": teacher, **fields, "recipe": draft.recipe}
    return "".join(f"{key}: {to_inline_yaml(value)}\n" for key, value in tree.items())


def _render_pipeline(name: str, jobs: Mapping[str, str], stage: str) -> str:
    """The file with a step for each of the job files `jobs`, and a promotion. Raises ConfigError if it is invalid."""
    lines = ["kind: pipeline", f"name: {to_inline_yaml(name)}", "steps:"]
    for step, job in jobs.items():
        lines += [f"  {step}:", "    job:"]
        lines += [f"      {line}" for line in job.split("\n") if line]  # a file name may hold other line separators
    lines += ["  promote:", f"    promote: {to_inline_yaml({'artifact': '${steps.train.artifact}', 'stage': stage})}"]

    text = "".join(f"{line}\n" for line in lines)
    decode_job(Document("the draft", parse_value(text, "the draft")))
    return text
