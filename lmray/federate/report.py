"""`report.html` and `federate.png` of a federation: loss by round and site, what each site did, what was refused."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from lmray.context import Result
from lmray.federate.plan import plans_in
from lmray.federate.privacy import epsilon
from lmray.federate.record import Part, Round
from lmray.job import FederateJob
from lmray.metrics.page import Cell, cards, heading, number, page, paragraph, picture, table
from lmray.metrics.plots import png_of, set_fonts
from lmray.storage.files import write_atomic
from lmray.units import human_bytes, human_seconds

STATES = {"counted": "", "refused": "refused", "failed": "failed", "late": "late"}


def write_report(folder: Path, job: FederateJob, rounds: Sequence[Round], result: Result | None = None) -> None:
    """Writes both into the run folder."""
    drawn = plot_rounds(job, rounds)
    write_atomic(folder / "federate.png", drawn)
    write_atomic(folder / "report.html", page(job.name, _body(job, rounds, result, drawn)))


def plot_rounds(job: FederateJob, rounds: Sequence[Round]) -> bytes:
    """A PNG: losses by round, and beside them what each site does in one."""
    set_fonts()
    figure = Figure(figsize=(10.4, 4.2), layout="constrained")
    left, right = figure.subplots(1, 2, width_ratios=(1.7, 1))
    for axis in (left, right):
        axis.spines[["top", "right"]].set_visible(False)
        axis.grid(alpha=0.25, axis="y" if axis is left else "x")
    for index, site in enumerate(job.sites):
        found = [
            (one.number, one.sites[site.name].numbers["train.loss"]) for one in rounds if _has_loss(one, site.name)
        ]
        if found:
            left.plot(
                *zip(*found, strict=True), color=f"C{index}", linewidth=1.2, alpha=0.7, label=f"{site.name}, train"
            )
    judged = [(one.number, one.loss) for one in rounds if one.loss is not None]
    kept = [(one.number, one.best) for one in rounds if one.best is not None]
    if kept:
        left.plot(*zip(*kept, strict=True), "o-", color="#1c2530", linewidth=2.2, label="held out, kept")
    if lost := [
        point
        for point, one in zip(judged, [one for one in rounds if one.loss is not None], strict=True)
        if not one.counts
    ]:
        left.plot(*zip(*lost, strict=True), "x", color="#b03a2e", label="held out, not kept")
    left.set(xlabel="round", ylabel="loss, nats/token", title=job.name)
    left.xaxis.set_major_locator(MaxNLocator(integer=True))
    if left.get_legend_handles_labels()[0]:
        left.legend(frameon=False, fontsize=8)
    plans = [*plans_in(rounds[-1].standing).values()] if rounds else []
    right.barh([one.site for one in plans], [one.steps * one.rows for one in plans], color="#9bb8d9")
    for place, one in enumerate(plans):
        right.text(0, place, f"  {one.steps} x {one.rows} rows, rank {one.rank}", va="center", fontsize=8)
    right.invert_yaxis()
    right.xaxis.set_major_locator(MaxNLocator(integer=True))
    right.set(xlabel="rows a round", title="what each site does in a round")
    return png_of(figure)


def _has_loss(one: Round, site: str) -> bool:
    return site in one.sites and "train.loss" in one.sites[site].numbers


def _body(job: FederateJob, rounds: Sequence[Round], result: Result | None, drawn: bytes) -> Iterator[str]:
    yield heading(job.name, 1)
    counted, last = sum(one.counts for one in rounds), rounds[-1] if rounds else None
    yield paragraph(f"{len(job.sites)} sites, {counted} of {len(rounds)} rounds count, {job.aggregator.name}", "quiet")
    if last is not None and last.best is not None:
        facts = [(f"{last.best:.4f}", "held-out loss, nats/token")]
        facts += [(human_seconds(sum(one.virtual_seconds for one in rounds)), "with a machine for each site")]
        facts += [(human_bytes(sum(one.num_bytes for one in rounds)), "sent")]
        yield cards(facts)
    yield picture(drawn, "loss by round, and what each site does in a round")
    if result is not None and (measured := {name: value for name, value in result.metrics.items() if "." in name}):
        yield heading("Measured")
        yield table([[name, number(f"{value:,.4g}")] for name, value in sorted(measured.items())])
    yield heading("Rounds")
    names = [site.name for site in job.sites]
    head = ["round", number("held-out loss"), number("time"), number("sent"), *names, ""]
    yield table([_line(one, names) for one in rounds], head)
    yield heading("What is protected")
    yield from (paragraph(line) for line in protection(job, len(rounds)))


def _line(one: Round, names: Sequence[str]) -> list[str | Cell]:
    loss = "-" if one.loss is None else f"{one.loss:.4f}"
    cells = [_cell(one.sites.get(name)) for name in names]
    facts = [number(loss, "" if one.counts else "bad"), number(human_seconds(one.virtual_seconds))]
    return [str(one.number), *facts, number(human_bytes(one.num_bytes)), *cells, one.words]


def _cell(part: Part | None) -> Cell:
    if part is None:
        return Cell("-")
    loss = part.numbers.get("train.loss")
    text = "-" if loss is None else f"{loss:.3f}"
    return Cell(text, "" if part.state == "counted" else "bad", part.words, STATES[part.state])


def protection(job: FederateJob, rounds: int) -> list[str]:
    """What the settings keep out, and what they do not."""
    protect = job.protect
    large = "" if protect.max_norm_ratio is None else f", or more than {protect.max_norm_ratio:g} times the usual size"
    lines = [f"Refused: updates with numbers that are none, of another plan or another base model{large}."]
    seen = "each site's update, from which training text may be told"
    if protect.secure_aggregation:
        lines, seen = ["Refused: updates of another base model."], "the sum of the sites' updates, and none of a site"
    if protect.tolerance is None:
        lines.append("Every round counts, whatever it does to the held-out loss.")
    else:
        lines.append("A round after which the held-out loss is worse does not count.")
    lines.append(f"Data stays at the sites. Who averages sees {seen}.")
    if (privacy := job.protect.privacy) is None:
        return [*lines, "The result itself may tell what a site trained on."]
    spent = f"epsilon {epsilon(privacy, max(1, rounds)):.3g} at delta {privacy.delta:g}"
    return [
        *lines,
        f"Who has the result alone can hardly tell whether a site took part: {spent} after {rounds} round(s).",
    ]
