"""`report.html` and `federate.png` of a federation: loss by round and site, each site's work, and rejected updates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from lmray.common.units import human_bytes, human_seconds
from lmray.context import Result
from lmray.evaluate.headline import choose_headline_metric, render_headline
from lmray.federate.plan import get_plans
from lmray.federate.privacy import compute_epsilon
from lmray.federate.record import ADAPTER_FOLDER, RoundRecord, SiteOutcome
from lmray.job import FederateJob
from lmray.store.metrics import page
from lmray.store.metrics.page import Cell, number_cell
from lmray.store.metrics.plots import render_png, set_fonts
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_atomic
from lmray.train.reporting.call import render_call_section

STATUS_LABELS = {"counted": "", "refused": "rejected", "failed": "failed", "late": "late"}


def write_report(folder: Path, job: FederateJob, rounds: Sequence[RoundRecord], result: Result | None = None) -> None:
    """Writes both files into the run folder."""
    png = plot_rounds(job, rounds)
    write_atomic(folder / "federate.png", png)
    write_atomic(folder / RunFolder.REPORT, page.render_page(job.name, _render_body(folder, job, rounds, result, png)))


def plot_rounds(job: FederateJob, rounds: Sequence[RoundRecord]) -> bytes:
    """A PNG of the losses by round, and of each site's work per round."""
    set_fonts()
    figure = Figure(figsize=(10.4, 4.2), layout="constrained")
    left, right = figure.subplots(1, 2, width_ratios=(1.7, 1))
    for axis in (left, right):
        axis.spines[["top", "right"]].set_visible(False)
        axis.grid(alpha=0.25, axis="y" if axis is left else "x")
    for index, site in enumerate(job.sites):
        trained = [record for record in rounds if _has_loss(record, site.name)]
        if points := [(record.number, record.sites[site.name].numbers["train.loss"]) for record in trained]:
            label = f"{site.name}, train"
            left.plot(*zip(*points, strict=True), color=f"C{index}", linewidth=1.2, alpha=0.7, label=label)
    if best := [(record.number, record.best_loss) for record in rounds if record.best_loss is not None]:
        left.plot(*zip(*best, strict=True), "o-", color="#1c2530", linewidth=2.2, label="held-out, best")
    if rejected := [(record.number, record.loss) for record in rounds if record.loss is not None and not record.counts]:
        left.plot(*zip(*rejected, strict=True), "x", color="#b03a2e", label="held-out, rejected")
    left.set(xlabel="round", ylabel="loss, nats/token", title=job.name)
    left.xaxis.set_major_locator(MaxNLocator(integer=True))
    if left.get_legend_handles_labels()[0]:
        left.legend(frameon=False, fontsize=8)
    plans = [*get_plans(rounds[-1].standing).values()] if rounds else []
    right.barh([plan.site for plan in plans], [plan.steps * plan.rows for plan in plans], color="#9bb8d9")
    for position, plan in enumerate(plans):
        right.text(0, position, f"  {plan.steps} steps x batch {plan.rows}, rank {plan.rank}", va="center", fontsize=8)
    right.invert_yaxis()
    right.xaxis.set_major_locator(MaxNLocator(integer=True))
    right.set(xlabel="examples per round", title="work per site")
    return render_png(figure)


def _has_loss(record: RoundRecord, site: str) -> bool:
    return site in record.sites and "train.loss" in record.sites[site].numbers


def _render_body(
    folder: Path, job: FederateJob, rounds: Sequence[RoundRecord], result: Result | None, png: bytes
) -> Iterator[str]:
    yield page.render_heading(job.name, 1)
    counted = sum(record.counts for record in rounds)
    last = rounds[-1] if rounds else None
    summary = f"{len(job.sites)} sites, {counted} of {len(rounds)} rounds accepted, {job.aggregator.name}"
    yield page.render_paragraph(summary, "quiet")
    if result is not None and (headline := choose_headline_metric(result.metrics)):
        yield from render_headline(headline, result.metrics)
    if last is not None and last.best_loss is not None:
        facts = [("held-out loss, nats/token", f"{last.best_loss:.4f}")]
        facts += [("with one machine per site", human_seconds(sum(record.virtual_seconds for record in rounds)))]
        facts += [("transferred", human_bytes(sum(record.num_bytes for record in rounds)))]
        yield page.render_cards(facts)
    yield page.render_image(png, "loss by round, and each site's work per round")
    if result is not None and (metrics := {name: value for name, value in result.metrics.items() if "." in name}):
        yield page.render_heading("Metrics")
        yield page.render_table([[name, number_cell(f"{value:,.4g}")] for name, value in sorted(metrics.items())])
    if result is not None:
        yield from render_call_section(folder / ADAPTER_FOLDER, result.artifact, result.metrics)
        yield page.render_paragraph("Nothing of the sites' rows is recorded, so apps send any system message.", "quiet")
    names = [site.name for site in job.sites]
    yield page.render_heading("Sites")
    head = ["site", number_cell("rows"), number_cell("weight"), "work"]
    yield page.render_table([_make_site_row(rounds, name) for name in names], head)
    yield page.render_paragraph("The weight is a site's mean share of a round, 0 in those that it missed.", "quiet")
    yield page.render_heading("Rounds")
    head = ["round", number_cell("held-out loss"), number_cell("time"), number_cell("transferred"), *names, ""]
    yield page.render_table([_make_row(record, names) for record in rounds], head)
    yield page.render_heading("Security and privacy")
    yield from (page.render_paragraph(line) for line in describe_protection(job, len(rounds)))


def _make_site_row(rounds: Sequence[RoundRecord], name: str) -> list[str | Cell]:
    by_round = [record.sites[name].numbers for record in rounds if name in record.sites]
    weighted = [numbers for numbers in by_round if "weight" in numbers]
    if not weighted:
        return [name, number_cell("-"), number_cell("-"), ""]
    # Only the rounds that have recorded their weights count.
    num_rounds = sum(any("weight" in site.numbers for site in record.sites.values()) for record in rounds)
    weight = sum(numbers["weight"] for numbers in weighted) / num_rounds
    plan = get_plans(rounds[-1].standing).get(name)
    work = plan.describe() if plan else ""
    return [name, number_cell(f"{weighted[-1]['rows']:,.0f}"), number_cell(f"{weight:.1%}"), work]


def _make_row(record: RoundRecord, names: Sequence[str]) -> list[str | Cell]:
    loss = "-" if record.loss is None else f"{record.loss:.4f}"
    cells = [_make_cell(record.sites.get(name)) for name in names]
    facts = [number_cell(loss, "" if record.counts else "bad"), number_cell(human_seconds(record.virtual_seconds))]
    return [str(record.number), *facts, number_cell(human_bytes(record.num_bytes)), *cells, record.words]


def _make_cell(outcome: SiteOutcome | None) -> Cell:
    if outcome is None:
        return Cell("-")
    loss = outcome.numbers.get("train.loss")
    text = "-" if loss is None else f"{loss:.3f}"
    return Cell(text, "" if outcome.state == "counted" else "bad", outcome.words, STATUS_LABELS[outcome.state])


def describe_protection(job: FederateJob, rounds: int) -> list[str]:
    """Sentences on what the job's settings protect against, and what they do not."""
    protect = job.protect
    large = "" if protect.max_norm_ratio is None else f", or of over {protect.max_norm_ratio:g} times the median norm"
    lines = [f"Rejected: updates with NaN or infinity, from a different plan or base model{large}."]
    seen = "each site's update, from which training text may be inferred"
    if protect.secure_aggregation:
        lines = ["Rejected: updates from a different base model."]
        seen = "only the sum of the sites' updates (secure aggregation)"
    if protect.tolerance is None:
        lines.append("Every round is accepted, regardless of the held-out loss.")
    else:
        lines.append("A round that worsens the held-out loss is rejected.")
    lines.append(f"Data stays at the sites. The coordinator sees {seen}.")
    if (privacy := job.protect.privacy) is None:
        return [*lines, "The result itself may reveal what a site trained on."]
    spent = f"epsilon {compute_epsilon(privacy, max(1, rounds)):.3g} at delta {privacy.delta:g}"
    return [*lines, f"The result has site-level differential privacy: {spent} after {rounds} round(s)."]
