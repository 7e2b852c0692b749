"""The last phase of a synthesis job: turns the stored completions into rows, filters them, and reports."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.components.recipes.base import TeacherRequest, TeacherSample, find_user_text
from lmray.context import Result
from lmray.data.base import Example
from lmray.data.provenance import COLUMN, make_provenance
from lmray.data.reasoning import split_reasoning
from lmray.errors import DataError
from lmray.evaluate.hosted.usage import ServerUsage, describe_usage
from lmray.generate.filters import NewRow, apply_filters
from lmray.generate.plan import (
    GeneratePlan,
    check_worker_plan,
    make_plan,
    make_server_plan,
    output_folder,
    prepare_generation,
    read_server_prompts,
)
from lmray.generate.shards import OutputRow
from lmray.generate.teacher import TeacherPrompts
from lmray.generate.tool_calls import INVALID_CALL, Tools, read_valid_calls, split_calls
from lmray.job import SynthesizeJob
from lmray.result_details import BatchDetails
from lmray.store.metrics.page import (
    number_cell,
    render_cards,
    render_heading,
    render_page,
    render_paragraph,
    render_preformatted,
    render_table,
)
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import keep_if_edited, read_json, sha256_file, write_atomic
from lmray.store.storage.store import run_folder

ROWS = "train.jsonl"
DROPPED = "dropped.jsonl"
NUM_KEPT_SHOWN = 20
NUM_DROPPED_SHOWN = 5
MAX_SKIPPED_SHOWN = 100
MAX_CELL_CHARS = 600
STYLE = "td { white-space: pre-wrap }"
logger = get_logger(__name__)


def write_rows(
    job: SynthesizeJob, plan: GeneratePlan, outputs: Iterable[OutputRow], spent: Mapping[str, float]
) -> tuple[dict[str, float], BatchDetails]:
    """Writes the kept and the dropped rows and the report; returns the result's further metrics and details. `outputs`
    are the teacher's completions, `spent` their metrics. Raises DataError if no row is kept, and rewards' errors."""
    prompts, tokenizer = _read_prompts(job, plan)
    folder = output_folder(job)
    rows = list[NewRow]()
    num_samples = 0
    counts = Counter[str]()
    for request, output in zip(prompts.requests, outputs, strict=True):
        tools = request.prompt.tools or ()
        samples = _read_samples(output, job.sampling.n, tools)
        if tools and tokenizer is not None:
            samples = [item if item.failure else split_calls(item, tokenizer, tools) for item in samples]
        rows += _make_rows(job, plan, request, samples)
        num_samples += len(output["choices"])
        counts.update(output.get("server_counts", {}))
    servers = {}
    if job.server is not None:
        servers["teacher"] = ServerUsage(model=job.model.source, host=job.server.host, counts=dict(counts))

    apply_filters(rows, job, train=prompts.train, held_out=prompts.held_out, tokenizer=tokenizer)
    kept = [row for row in rows if row.reason is None]
    dropped = [row for row in rows if row.reason is not None]
    reasons = dict(Counter(str(row.reason) for row in dropped).most_common())
    metrics: dict[str, float] = {"synthesize.samples": num_samples, "synthesize.rows": len(kept)}
    metrics |= {"synthesize.dropped": len(dropped), "synthesize.yield": len(kept) / len(rows)}
    write_atomic(folder / DROPPED, _to_jsonl(dropped))
    page = render_report(plan, rows, {**spent, **metrics}, prompts.skipped, describe_usage(servers))
    write_atomic(run_folder(job) / RunFolder.REPORT, page.encode("utf-8", "replace"))
    if not kept:
        (folder / ROWS).unlink(missing_ok=True)
        found = "no row was kept: " + ", ".join(f"{count} {reason}" for reason, count in reasons.items())
        hint = f"see {folder / DROPPED}; other `filters` reuse the completions, other prompts need `--restart`"
        raise DataError(f"run `{job.name}`", found, hint=hint)
    write_atomic(folder / ROWS, _to_jsonl(kept))
    details = BatchDetails(
        data=str(folder / ROWS),
        data_sha256=sha256_file(folder / ROWS),
        selection=_get_selection(plan),
        dropped=reasons,
        servers=servers,
    )
    return metrics, details


def _get_selection(plan: GeneratePlan) -> str:
    synthesis = plan.data.synthesis
    assert synthesis is not None
    return synthesis.selection


def _read_prompts(job: SynthesizeJob, plan: GeneratePlan) -> tuple[TeacherPrompts, PreTrainedTokenizerBase | None]:
    """The prompts of `plan`, and the teacher's tokenizer unless it is a chat server."""
    if job.server is not None:
        prompts = read_server_prompts(job)
        check_worker_plan(plan, make_server_plan(job, prompts))
        return prompts, None
    prepared = prepare_generation(job, plan)
    check_worker_plan(plan, make_plan(job, prepared))
    assert isinstance(prepared.prompts, TeacherPrompts)
    return prepared.prompts, prepared.tokenizer


def has_current_rows(job: SynthesizeJob, plan: GeneratePlan, result: Result) -> bool:
    """Whether the rows of `result` are intact, and were selected as `plan` says."""
    details = BatchDetails.from_json(result.details)
    path = output_folder(job) / ROWS
    is_current = details.selection == _get_selection(plan)
    return is_current and path.is_file() and sha256_file(path) == details.data_sha256


def keep_edited_rows(job: SynthesizeJob, result_path: Path) -> None:
    """Keeps a copy of the rows if somebody has edited them since the result at `result_path`. The run restores them."""
    if not result_path.is_file():
        return
    result = read_json(result_path, hint="remove it, and the same command rebuilds it from the shards")
    path = output_folder(job) / ROWS
    if copy := keep_if_edited(path, BatchDetails.from_json(result.get("details")).data_sha256):
        logger.warning(f"{path} was edited, and is written again; the edited rows are kept as {copy.name}")


def _read_samples(output: OutputRow, count: int, tools: Tools) -> list[TeacherSample]:
    if output["error"] is not None:
        return [TeacherSample(output["error"], "teacher error")] * count
    samples = []
    for choice in output["choices"]:
        text = split_reasoning(choice["text"])[1].strip()
        failure = None
        calls = ()
        if choice["finish_reason"] == "length":
            failure = "truncated"
        elif choice["finish_reason"] == "content_filter":
            failure = "refused"
        elif choice.get("functions"):  # a chat server has parsed its calls itself
            calls = read_valid_calls(choice["functions"], tools)
            failure = None if calls else INVALID_CALL
        elif not text:
            failure = "empty"
        samples.append(TeacherSample(choice["text"] if failure else text, failure, choice.get("logprob"), calls))
    return samples


def _make_rows(
    job: SynthesizeJob, plan: GeneratePlan, request: TeacherRequest, samples: Sequence[TeacherSample]
) -> Iterator[NewRow]:
    where = redact_urls(request.prompt.where)
    inherited = request.seed.columns if request.seed is not None else {}
    facts = {"source": where, "recipe": job.recipe.name, "teacher": _name_teacher(job, plan), "run": job.name}
    passage = {} if request.passage is None else {"passage": request.passage}
    by = job.data.eval.by if job.data.eval is not None else None
    group = {by: inherited[by]} if by is not None and by in inherited else {}
    for candidate in job.recipe.make_candidates(request, samples):
        example = Example(candidate.messages, where, {**inherited, **passage}, tools=candidate.tools)
        provenance = make_provenance(request.parents, **facts, **passage, **candidate.facts)
        yield NewRow(example, provenance, candidate.reason, candidate.detail, group)


def _name_teacher(job: SynthesizeJob, plan: GeneratePlan) -> str:
    """The model, by its name on the server if it is remote, and its adapter."""
    model = plan.model.source if job.engine.loads_job_model else getattr(job.engine, "model", plan.model.source)
    return " + ".join([model, *(adapter.name for adapter in plan.adapters.values())])


def _to_jsonl(rows: Sequence[NewRow]) -> bytes:
    lines = []
    for row in rows:
        record: dict[str, Any] = {} if row.reason is None else {"reason": row.reason, "detail": row.detail}
        record |= row.columns | ({"messages": row.example.messages} if row.example.messages else {})
        record |= ({"tools": row.example.tools} if row.example.tools else {}) | {COLUMN: row.provenance}
        lines.append(json.dumps(record, ensure_ascii=False, default=str) + "\n")
    return "".join(lines).encode("utf-8", "replace")


def render_report(
    plan: GeneratePlan,
    rows: Sequence[NewRow],
    metrics: Mapping[str, float],
    skipped: Mapping[str, Sequence[str]],
    notes: Sequence[str] = (),
) -> str:
    """The page. `skipped` has the locations of the input that the teacher did not see, by reason."""
    by_reason = dict[str | None, list[NewRow]]()
    for row in rows:
        by_reason.setdefault(row.reason, []).append(row)
    kept = by_reason.pop(None, [])
    dropped = sorted(by_reason.items(), key=lambda item: -len(item[1]))
    counts = [
        (str(name), number_cell(f"{len(group):,}"), number_cell(f"{len(group) / len(rows):.1%}"))
        for name, group in [("kept", kept), *dropped]
    ]
    body = [
        render_heading(plan.name, 1),
        render_paragraph("These rows are model-generated and may be wrong. Read some before training.", "quiet"),
        render_cards(_list_figures(metrics)),
        *map(render_paragraph, notes),
        render_table(counts, ("outcome", "rows", "share")),
        render_heading("Kept"),
        _render_rows(kept, NUM_KEPT_SHOWN, "passage" if kept and "passage" in kept[0].provenance else "source"),
    ]
    for reason, group in dropped:
        body += [render_heading(f"Dropped: {reason}"), _render_rows(group, NUM_DROPPED_SHOWN, "detail")]
    for reason, places in skipped.items():
        listed = redact_urls("\n".join(places[:MAX_SKIPPED_SHOWN]))
        if len(places) > MAX_SKIPPED_SHOWN:
            listed += "\n..."
        body += [render_heading(f"Not sent to the teacher: {len(places)}, {reason}"), render_preformatted(listed)]
    body += [render_heading("Plan"), render_preformatted(redact_urls("\n".join(plan.lines())))]
    return render_page(plan.name, body, style=STYLE)


def _list_figures(metrics: Mapping[str, float]) -> Iterator[tuple[str, str]]:
    yield "rows kept", f"{metrics['synthesize.rows']:,.0f}"
    yield "yield", f"{metrics['synthesize.yield']:.0%}"
    yield "samples", f"{metrics['synthesize.samples']:,.0f}"
    yield "prompt tokens, each prompt once", f"{metrics['generate.prompt_tokens']:,.0f}"
    yield "completion tokens", f"{metrics['generate.completion_tokens']:,.0f}"


def _render_rows(rows: Sequence[NewRow], count: int, last_column: str) -> str:
    """A table of up to `count` evenly spaced rows."""
    lines = []
    count = min(count, len(rows))
    for row in (rows[index * len(rows) // count] for index in range(count)):
        example = row.example
        texts = (find_user_text(example.prompt), example.completion) if example.messages else ("", "")
        cells = (*texts, row.provenance.get(last_column, row.detail))
        lines.append([text if len(text) <= MAX_CELL_CHARS else text[:MAX_CELL_CHARS] + "..." for text in cells])
    return render_table(lines, ("prompt", "completion", last_column))
