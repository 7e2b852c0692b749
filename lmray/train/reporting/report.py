"""A run's `loss.png` and self-contained `report.html`, which can be regenerated from the run folder alone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

from lmray.common.units import human_bytes, human_count, human_seconds
from lmray.context import Result
from lmray.evaluate.baseline_report import render_training_baselines
from lmray.evaluate.completions import CompletionRecord
from lmray.evaluate.error_page import render_worst_rows
from lmray.evaluate.group_report import render_groups_section
from lmray.evaluate.headline import choose_headline_metric, label_metric, render_headline
from lmray.evaluate.judge_report import render_judge_section
from lmray.evaluate.metric_table import format_delta, format_metric, format_name, select_table_metrics
from lmray.evaluate.page import INTERVALS, get_change_style, render_completions, render_confusions
from lmray.evaluate.production_report import describe_production, get_production_comparison
from lmray.result_details import TrainingDetails
from lmray.store.artifacts.artifact import UNQUANTIZED
from lmray.store.metrics.events import read_events
from lmray.store.metrics.names import ANSWER_SHARES, get_metric, is_metric
from lmray.store.metrics.page import (
    Cell,
    number_cell,
    render_cards,
    render_heading,
    render_image,
    render_page,
    render_paragraph,
    render_preformatted,
    render_stacked_bar,
    render_table,
)
from lmray.store.metrics.plots import SECONDARY_METRICS, extract_series, plot_lengths, plot_losses, plot_metric
from lmray.store.metrics.pruning_plots import find_freeze_step, plot_retained, plot_search
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_atomic
from lmray.train.guards.out_of_memory import describe_oom
from lmray.train.planning.statistics import MAX_FILES
from lmray.train.record import DATA, RunRecord, read_record
from lmray.train.reporting.call import render_call_section

MAX_SHOWN_PROMPTS = 8
MAX_ROW_LIST_CHARS = 400
"""Maximum characters of a split's list of row numbers."""
SPLIT_LABELS = {"train": "training", "search": "mask search", "eval": "validation"}
LOSS_PLOT = "loss.png"
MASKS = "masks.jsonl"
"""The mask log of a pruning run: the retained units, one line per evaluation."""
HEADLINE_METRICS = {
    "eval.loss": "validation loss",
    "eval.greedy_reward": "greedy validation reward",
    "train.loss": "last training loss",
}
FROZEN_NOTE = (
    "Tuning has not helped: on the validation rows, the tuned embedder beat the base model in neither accuracy nor log "
    "loss. So the result is the base model with its head. Below, the scores named “tuned” are those of this result, "
    "and only the curves are of the training."
)
TIMES = {"run.prepare_seconds": "preparing", "run.train_seconds": "training", "run.evaluate_seconds": "evaluating"}


def write_report(folder: Path, result: Result | None = None, *, into: Path | None = None) -> Path:
    """Writes both files into the folder of a finished or unfinished run, and returns the page's path. `result` is for a
    run that has not saved its result yet. `into` is another folder for them.

    Raises ArtifactError if there is no run.
    """
    into = into or folder
    run = read_record(folder)
    run = replace(run, result=result) if result else run
    losses = into / LOSS_PLOT
    plot_losses(run.events, losses, title=run.name, base_loss=run.metrics.get("base.loss"))
    body = [
        render_heading(run.name, 1),
        render_paragraph(_format_status(run), "quiet"),
        *_divergence_section(run.diverged),
        *_headline_section(run),
        *_early_stop_section(run),
        *_seen_rows_section(run),
        *_scored_base_section(run),
        *_attempts_section(run),
        *_oom_section(run),
        *_production_section(run),
        *render_training_baselines(run.result, folder),
        *render_base_vs_tuned(run.metrics, run.deltas),
        *render_worst_rows(folder, "tuned", run.error_sheets, run.completions),
        *render_confusions(dict(reversed([*run.completions.items()]))),  # `tuned` first
        *render_groups_section(folder),
        *render_judge_section(folder),
        *render_call_section(folder, run.result and run.result.artifact, run.metrics),
        render_heading("Training curves"),
        render_cards(_list_training_figures(run)),
        *_score_curves_section(run),
        render_image(losses.read_bytes(), "Loss over steps"),
        '<div class="grid">',
        *(render_image(png, alt) for name, alt in SECONDARY_METRICS.items() if (png := plot_metric(run.events, name))),
        "</div>",
        *_pruning_section(run),
        *_resources_section(run),
        *_data_section(run.data),
        *_bad_rows_section(run.plan.data.bad_rows),
        *_rollouts_section(run.rollouts, folder),
        render_heading("Metrics"),
        render_metrics_table(run.metrics),
        render_heading("Plan"),
        render_preformatted("\n".join(run.plan.lines())),
        render_heading("Job"),
        render_preformatted(run.job),
    ]
    path = into / RunFolder.REPORT
    write_atomic(path, render_page(run.name, body))
    return path


def _format_status(run: RunRecord) -> str:
    if run.result is None:
        return run.status
    artifact = f"; registered as {run.result.artifact}" if run.result.artifact else ""
    return f"{run.status} in {human_seconds(run.result.seconds)}{artifact}"


def _production_section(run: RunRecord) -> Iterator[str]:
    comparison = run.result and get_production_comparison(TrainingDetails.from_json(run.result.details))
    if comparison:
        yield render_paragraph(f"Against production: {describe_production(comparison)}.")


def _seen_rows_section(run: RunRecord) -> Iterator[str]:
    facts = run.plan.data.seen
    if facts is None:
        return
    if facts["seen"]:
        found = f"The model was trained on the input of {facts['seen']:,} of the {facts['rows']:,} validation rows"
        yield render_paragraph(f"{found}, so its scores are too good.", "bad")
    elif not facts["unknown"]:
        yield render_paragraph(f"The model has seen none of the {facts['rows']:,} validation rows.", "quiet")


def _attempts_section(run: RunRecord) -> Iterator[str]:
    """The run's restarts and the number of steps they repeated."""
    if len(run.attempts) < 2:
        return
    entries = []
    for attempt in run.attempts:
        start = f"after step {attempt.after_step}" if attempt.after_step else "from the start"
        entries.append(f"{start} (workers: {attempt.world_size})")
    num_replayed = sum(event.get("replayed", False) for event in run.events)
    text = f"{len(run.attempts)} attempts: {', '.join(entries)}. Repeated steps: {num_replayed}"
    yield render_paragraph(text, "quiet")


def _divergence_section(diverged: Mapping[str, Any] | None) -> Iterator[str]:
    if diverged is not None:
        yield '<div class="alarm">'
        yield render_paragraph(f"Diverged at step {diverged['step']}: {diverged['found']}", "bad")
        yield render_paragraph("Rows in the step's batch:")
        yield render_preformatted("\n".join(diverged["rows"]))
        yield "</div>"


def _oom_section(run: RunRecord) -> Iterator[str]:
    """Out-of-memory errors, and the micro-batch size that the run finished with."""
    if not run.memory:
        return
    for entry in run.memory["history"]:
        yield render_paragraph(f"Out of memory {describe_oom(entry)}: {entry['found']}", "bad")
    if run.result:
        size = run.details.micro_batch
        batch_size = run.plan.rows_per_step
        yield render_paragraph(f"Finished with micro-batch size {size}; the batch size stayed {batch_size}.")


def _headline_section(run: RunRecord) -> Iterator[str]:
    name = choose_headline_metric(run.metrics, run.plan.fields.get("train.metric_for_best_model"))
    if name is None:
        yield render_paragraph("The result has no validation score." if run.result else "No validation has run yet.")
    elif run.result is None:
        steps, _ = extract_series(run.events, name)
        yield from render_headline(name, run.metrics, tuned=f"at step {steps[-1]}")
    elif run.details.is_frozen:
        yield render_cards([(f"{label_metric(name)}, frozen embedder", f"{run.metrics[name]:.4g}")], "lead")
        yield render_paragraph(FROZEN_NOTE)
    else:
        yield from render_headline(name, run.metrics, run.deltas.get(name))
        if run.plan.fields.get("train.load_best_model_at_end") and "train.best_step" in run.metrics:
            chosen = f"The result is step {run.metrics['train.best_step']:.0f}, which the validation rows chose"
            yield render_paragraph(f"{chosen}, so new rows may score a little worse.", "quiet")


def _early_stop_section(run: RunRecord) -> Iterator[str]:
    if early_stop := run.details.early_stop:
        yield render_paragraph(f"The training stopped {early_stop.replace('`', '')}.")


def _scored_base_section(run: RunRecord) -> Iterator[str]:
    """For a QLoRA adapter, the base model on which its scores were measured."""
    if not run.details.is_adapter:
        return
    origin = run.details.origin
    quantization = origin.get("quantization")
    if quantization is None or not any(name.startswith("eval.") for name in run.metrics):
        return

    if origin.get("scored_on") == UNQUANTIZED:
        text = "The scores are of the unquantized base model, which endpoints serve by default."
        yield render_paragraph(f"{text} The curves are of the training, in {quantization}.", "quiet")
    else:
        text = f"The scores are of the base model in {quantization}."
        yield render_paragraph(f"{text} Endpoints serve it unquantized by default, so answers may differ.", "bad")


def _score_curves_section(run: RunRecord) -> Iterator[str]:
    """The scores of the task and of the method at each validation, if there were several."""
    counts = Counter(name for event in run.events for name in event if name.startswith("eval."))
    best_step = run.metrics.get("train.best_step")
    images = []
    for name, count in counts.items():
        if name in ANSWER_SHARES and not any(event.get(name) for event in run.events):
            continue
        is_score = bool(get_metric(name).better) or not is_metric(name)
        if is_score and count > 1 and name not in ("eval.loss", *SECONDARY_METRICS):
            title = f"validation {name.removeprefix('eval.')}"
            if png := plot_metric(run.events, name, title=title, best_step=best_step):
                images.append(render_image(png, title))

    if images:
        yield f'<div class="grid">{"".join(images)}</div>'
    if best_step is not None and (reason := run.plan.reasons.get("best_metric")):
        yield render_paragraph(f"The best step, {best_step:.0f}, has {reason.replace('`', '')}.", "quiet")


def _list_training_figures(run: RunRecord) -> list[tuple[str, str]]:
    metrics = run.metrics
    figures = [("steps", f"{run.step} of {run.plan.steps}")]
    for name, label in HEADLINE_METRICS.items():
        if name in metrics:
            figures.append((label, f"{metrics[name]:.4g}"))
    if "train.tokens_per_s" in metrics:
        figures.append(("tokens/s, median" if run.result else "tokens/s", f"{metrics['train.tokens_per_s']:,.0f}"))
    if "train.mfu" in metrics:
        figures.append(("MFU, median" if run.result else "MFU", f"{metrics['train.mfu']:.1%}"))
    if "train.peak_memory_bytes" in metrics:
        figures.append(("peak memory of a worker", human_bytes(metrics["train.peak_memory_bytes"])))
    return figures


def render_base_vs_tuned(metrics: Mapping[str, float], deltas: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    """Base model against tuned model; `deltas` holds the differences with confidence intervals, where known."""
    names = select_table_metrics(metrics)
    pairs = [name for name in names if name.startswith("eval.") and f"base.{name[5:]}" in metrics]
    if not pairs:
        return
    yield render_heading("Before and after")
    head = ("validation", *map(number_cell, ("base", "tuned", "change")))
    yield render_table((_change_row(name, metrics, deltas.get(name)) for name in pairs), head)
    if deltas:
        yield render_paragraph(f"In brackets: {INTERVALS}. Colored if the interval excludes zero.", "quiet")


def _change_row(name: str, metrics: Mapping[str, float], delta: Mapping[str, float] | None) -> tuple[Cell, ...]:
    base_name = f"base.{name[5:]}"
    gain = metrics[name] - metrics[base_name]
    low, high = (delta["low"], delta["high"]) if delta else (gain, gain)
    change = number_cell(format_delta(delta) if delta else f"{gain:+.4g}", get_change_style(name, low=low, high=high))
    texts = (number_cell(format_metric(key, metrics)) for key in (base_name, name))
    return Cell(format_name(name[5:]), title=get_metric(name).help), *texts, change


def render_metrics_table(metrics: Mapping[str, float]) -> str:
    """A table of all metrics with their help texts."""
    return render_table(
        (name, number_cell(format_with_unit(name, metrics[name])), Cell(get_metric(name).help, "quiet"))
        for name in metrics
    )


def format_with_unit(name: str, value: float) -> str:
    unit = get_metric(name).unit
    if unit == "bytes":
        return human_bytes(value)
    if unit == "s":
        return human_seconds(value)
    if unit == "parameters":
        return human_count(value)
    digits = f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
    return digits if unit == "fraction" else f"{digits} {unit}".rstrip()


def _pruning_section(run: RunRecord) -> Iterator[str]:
    """Retained units per layer, and the distance to the budget."""
    by_step = {entry["step"]: entry for entry in read_events(run.folder / MASKS)}  # a replayed step is logged again
    masks = [by_step[step] for step in sorted(by_step)]
    frozen = find_freeze_step(masks)
    curves = plot_search(run.events, frozen)
    if not masks and curves is None:
        return
    yield render_heading("Pruning")
    if masks:
        last = masks[-1]
        units = zip(last["groups"], last["channels"], strict=True)
        retained = [layer for layer, pair in enumerate(units) if any(pair)]
        figures = [
            ("layers retained", f"{len(retained)} of {len(last['groups'])}"),
            ("of prunable weights retained", f"{last['remaining']:.1%}"),
            ("key-value groups per layer", _format_range([last["groups"][layer] for layer in retained])),
            ("MLP channels per layer", _format_range([last["channels"][layer] for layer in retained])),
            ("masks", "searching" if frozen is None else f"frozen from step {frozen}"),
        ]
        yield render_cards(figures)
        yield render_image(plot_retained(masks, title=run.name), "Retained units per layer over steps")
    if curves is not None:
        yield render_image(curves, "Weights retained, distance to the budget and norms of pruned units over steps")


def _format_range(counts: Sequence[int]) -> str:
    low = min(counts)
    high = max(counts)
    return f"{low}" if low == high else f"{low} to {high}"


def _resources_section(run: RunRecord) -> Iterator[str]:
    metrics = run.metrics
    times = [(label, metrics[name], human_seconds(metrics[name])) for name, label in TIMES.items() if name in metrics]
    rows = [
        (f"worker {rank}, peak memory", number_cell(human_bytes(peak)))
        for rank, peak in enumerate(run.details.peak_memory_bytes_by_worker)
    ]
    if "train.peak_gpu_memory_bytes" in metrics:
        rows.append(("worker 0, peak GPU memory", number_cell(human_bytes(metrics["train.peak_gpu_memory_bytes"]))))
    if rows:
        planned = human_bytes(run.plan.memory_bytes["total"])
        rows.append(("planned per worker, excluding process overhead", number_cell(planned)))
    if times or rows:
        yield render_heading("Time and memory")
    if times:
        yield render_stacked_bar(times)
    if rows:
        yield render_table(rows)


def _data_section(data: Mapping[str, Any]) -> Iterator[str]:
    """Counts by source, and the length distribution."""
    if not data:
        return
    yield render_heading("Data")
    rows = []
    for part, stats in data.items():
        label = SPLIT_LABELS[part]
        several = len(stats["sources"]) > 1
        rows.append(_counts_row(label if several else f"{label}: {next(iter(stats['sources']))}", stats))
        rows += [_counts_row(f"\u2003{name}", counts) for name, counts in stats["sources"].items() if several]
    yield render_table(rows, ("", *map(number_cell, ("examples", "tokens", "mean length", "supervised"))))
    yield from (render_paragraph(line, "quiet") for part, stats in data.items() for line in _describe_rows(part, stats))
    lengths = data["train"]["lengths"]
    image = render_image(plot_lengths(lengths["edges"], lengths["counts"]), "Lengths in tokens")
    yield f'<div class="grid">{image}</div>'


def _bad_rows_section(bad_rows: Mapping[str, Any] | None) -> Iterator[str]:
    """Unreadable rows that the run skipped, if any."""
    if bad_rows:
        more = bad_rows["count"] - len(bad_rows["named"])
        yield render_paragraph(f"Unreadable rows skipped: {bad_rows['count']}", "bad")
        yield render_preformatted("\n".join([*bad_rows["named"], *([f"and {more} more"] if more else [])]))


def _describe_rows(part: str, stats: Mapping[str, Any]) -> Iterator[str]:
    """The rows that a split took from each of the first files, if the files were divided among splits."""
    rows_in = stats.get("rows_in", {})
    for name, rows in islice(rows_in.items(), MAX_FILES):
        if len(rows) > MAX_ROW_LIST_CHARS:
            rows = f"{rows[:MAX_ROW_LIST_CHARS].rpartition(', ')[0]}, … (all: `{DATA}`)"
        yield f"{SPLIT_LABELS[part]}: " + (f"rows {rows} of {name}" if rows else name)
    if len(rows_in) > MAX_FILES:
        yield f"{SPLIT_LABELS[part]}: {len(rows_in) - MAX_FILES} more files (`{DATA}`)"


def _counts_row(label: str, stats: Mapping[str, int]) -> tuple[str | Cell, ...]:
    examples = stats["examples"]
    tokens = stats["tokens"]
    share = stats["supervised_tokens"] / tokens
    return label, *map(number_cell, (f"{examples:,}", human_count(tokens), f"{tokens / examples:.0f}", f"{share:.0%}"))


def _rollouts_section(rollouts: Sequence[Mapping[str, Any]], run: Path) -> Iterator[str]:
    """The first prompts of the last round, each with its best and worst completion, or its only one."""
    if not rollouts:
        return
    yield render_heading("Rollouts")
    has_rewards = "reward" in rollouts[0]["answers"][0]
    shown = "best and worst" if has_rewards else "sampled"
    yield render_paragraph(f"From the {len(rollouts)} prompts of the last round: {shown} completions.", "quiet")
    for group in rollouts[:MAX_SHOWN_PROMPTS]:
        prompt = CompletionRecord(group["question"], group["expected"], "", images=group.get("images", ()))
        if not has_rewards:
            yield render_completions(prompt, [(shown, replace(prompt, answer=group["answers"][0]["answer"]))], run=run)
            continue
        scored = [sample for sample in group["answers"] if sample["reward"] is not None]
        if not scored:
            yield render_completions(prompt, [("no reward", replace(prompt, answer=group["answers"][0]["answer"]))])
            continue
        by_reward = sorted(scored, key=lambda sample: -sample["reward"])
        ranked = [replace(prompt, answer=sample["answer"], scores={"reward": sample["reward"]}) for sample in by_reward]
        yield render_completions(prompt, [("best", ranked[0]), ("worst", ranked[-1])], run=run)
