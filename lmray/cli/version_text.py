"""What `lmray artifacts show` says of a version: where it stands and what made it, whether it is fit, then details."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lmray.api.versions import format_minute
from lmray.cli.output import format_table
from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.common.units import human_bytes
from lmray.config.tree import get_value
from lmray.config.writer import to_inline_yaml
from lmray.errors import ArtifactError
from lmray.evaluate.baseline_report import describe_outcome
from lmray.evaluate.metric_table import format_metric, format_name, select_table_metrics
from lmray.models.chat import DECISION_FILE
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores
from lmray.store.artifacts.overview import choose_main_score, find_endpoints, list_validation_scores
from lmray.store.artifacts.stages import StageEntries
from lmray.store.artifacts.verdicts import Verdict, read_verdicts
from lmray.store.artifacts.version_recipe import VersionRecipe, read_recipe
from lmray.store.audit.owners import format_owner
from lmray.store.upgrade.jobs import WRITTEN_KEY

MAX_ENTRIES = 10
"""How many of the latest evaluations and stage changes are shown. An endpoint may add an evaluation every hour."""
MAX_WIDTH = 120
SHOWN_COMPONENTS = ("method", "adapter", "job.method", "job.adapter", "aggregator")
SHOWN_SETTINGS = ("method.", "adapter.", "train.", "data.max_length", "model.quantization", "rounds", "local_steps")
"""Of the keys that the user or the plan has set, those that are shown. `--json` has the whole job."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class VersionFacts:
    """What a store knows of one version."""

    version: Artifact
    registered: float
    """When the version was registered last, in seconds since the epoch."""
    endpoints: Sequence[str] | None
    """None if the leases of endpoints cannot be read."""
    stages: Mapping[str, str]
    """The id of the version that each stage of the artifact holds."""
    history: StageEntries
    evaluations: Sequence[Evaluation]
    verdicts: Sequence[Verdict]
    recipe: VersionRecipe | None

    def to_json(self) -> dict[str, Any]:
        value = asdict(self.version)
        if not self.version.origin:
            del value["origin"]
        value["decides"] = DECISION_FILE in self.version.files
        value["registered"] = self.registered
        value["endpoints"] = self.endpoints
        value["stages"] = self.stages
        value["log"] = self.history
        if self.evaluations:
            value["evaluations"] = [asdict(evaluation) for evaluation in self.evaluations]
        if self.verdicts:
            value["verdicts"] = [asdict(verdict) for verdict in self.verdicts]
        if self.recipe is not None:
            value["recipe"] = self.recipe.to_json()
        return value


def read_version_facts(registry: Artifacts, version: Artifact) -> VersionFacts:
    endpoints = find_endpoints(registry.store)
    newest_first = list(Evaluations(registry.store).of_version(version.ref))
    return VersionFacts(
        version=version,
        registered=registry.read_registration_time(version),
        endpoints=None if endpoints is None else endpoints.get(version.ref, []),
        stages=registry.stages(version.name),
        history=registry.stage_history(version.name),
        evaluations=newest_first[::-1],
        verdicts=read_verdicts(registry.store, version),
        recipe=_read_recipe_or_warn(registry, version),
    )


def _read_recipe_or_warn(registry: Artifacts, version: Artifact) -> VersionRecipe | None:
    try:
        return read_recipe(registry.store, version)
    except (ArtifactError, PermissionError) as error:
        logger.warning("the recipe is left out: %s", error)
        return None


def format_version(registry: Artifacts, facts: VersionFacts) -> str:
    blocks = [
        "\n".join([_describe_stages(facts), *_list_recipe(facts), *_list_verdicts(registry, facts)]),
        _tabulate_scores(facts.version),
        "\n".join(_list_origin(facts.version)),
        _tabulate_evaluations(facts.evaluations),
        _tabulate_history(facts.version.name, facts.history),
        "`--json` has every metric, file and digest, and the whole history.",
    ]
    return redact_urls("\n\n".join(filter(None, blocks)))


def _describe_stages(facts: VersionFacts) -> str:
    version = facts.version
    own = [stage for stage, held in facts.stages.items() if held == version.id]
    text = f"{version.ref} is in {' and '.join(own) or 'no stage'}"
    if facts.endpoints is None:
        text += ", and may be served"
    elif facts.endpoints:
        text += f", and is served by {', '.join(facts.endpoints)}"

    production = facts.stages.get("production")
    if production is not None and production != version.id:
        text += f"; production is {version.name}@{production[:12]}"
    return text


def _list_recipe(facts: VersionFacts) -> list[str]:
    """What made the version, and the command that makes it again."""
    recipe = facts.recipe
    if recipe is None:
        return []

    made = f"job `{recipe.job.get('name')}` of kind {recipe.job.get('kind')}"
    made += f", at git commit {recipe.commit}" if recipe.commit else ", without a git commit"
    lines = [_label("made by", made)]
    for key, recorded in recipe.inputs.items():
        lines.append(_label("input", f"{recorded.source} ({key}), digest {recorded.digest[:12] or 'unknown'}"))

    settings = []
    for key in recipe.job.get(WRITTEN_KEY, ()):
        value = get_value(recipe.job, key.split("."))
        is_shown = key.removeprefix("job.").startswith(SHOWN_SETTINGS) and key not in recipe.inputs
        if is_shown and value not in (None, [], {}):
            settings.append(f"{key}={to_inline_yaml(value)}")
    components = []
    for key in SHOWN_COMPONENTS:
        if name := get_value(recipe.job, [*key.split("."), "name"]):
            components.append(f"{key}={name}")
    lines += _wrap("settings", [*components, *sorted(settings)], separator=" ")
    lines += _wrap("libraries", [f"{name} {version}" for name, version in recipe.libraries.items()], separator=", ")
    return [*lines, _label("again", f"lmray run artifact:{facts.version.ref}")]


def _wrap(label: str, parts: Sequence[str], *, separator: str) -> list[str]:
    """Labeled lines with `parts`, none of which is split."""
    lines: list[str] = []
    for part in parts:
        if lines and len(lines[-1]) + len(separator) + len(part) <= MAX_WIDTH:
            lines[-1] += separator + part
        else:
            lines.append(_label("" if lines else label, part))
    return lines


def _list_verdicts(registry: Artifacts, facts: VersionFacts) -> list[str]:
    """What speaks for and against the version: gates, the last regression check, baselines, and production's score."""
    from lmray.serve.promotion import propose_promotion  # slow to import, and `--json` does without it

    lines = []
    for verdict in sorted(facts.verdicts, key=lambda verdict: verdict.passed):
        text = f"by the gate of step `{verdict.step}` in pipeline `{verdict.pipeline}`"
        if verdict.gates:
            text += f": {'; '.join(verdict.gates)}"
        lines.append(_label("passed" if verdict.passed else "refused", text))

    if facts.evaluations:
        last = facts.evaluations[-1]
        for name, earlier in last.worse.items():
            found = f"{name} is {format_metric(name, last.metrics)} in the last evaluation"
            lines.append(_label("regressed", f"{found}, and was {earlier:.4g}"))

    version = facts.version
    lines += [_label("baseline", describe_outcome(outcome)) for outcome in version.origin.get("baselines", ())]
    proposed = propose_promotion(registry, f"{version.name}@{version.id}", "production")
    of_gates = [verdict.describe_refusal() for verdict in facts.verdicts]
    lines += [_label("refused", f"for production: {one}") for one in proposed.objections if one not in of_gates]
    change = proposed.scores
    text = "none" if change is None else str(change).removeprefix("score: ")
    if change is not None and change.is_comparable and change.interval is None:
        text += "; a difference may be chance, since these scores have no intervals"
    return [*lines, _label("score", text)]


def _tabulate_scores(version: Artifact) -> str:
    """The scores that the version was registered with, beside those of its base model."""
    metrics = version.metrics
    digests = Scores.from_version(version).digests
    rows = []
    for name in select_table_metrics({name: metrics[name] for name in list_validation_scores(metrics)}):
        base = format_metric(name.replace("eval.", "base.", 1), metrics)
        label = format_name(name.removeprefix("eval."))
        rows.append((label, base, format_metric(name, metrics), digests.get(name, "-")[:6]))
    return format_table(("validation", "base", "this version", "digest of the rows"), rows) if rows else ""


def _list_origin(version: Artifact) -> list[str]:
    kind = "an adapter" if version.kind == "adapter" else "a full model"
    if DECISION_FILE in version.files:
        kind += " that decides"
    lines = [_label("kind", f"{kind}, {human_bytes(version.num_bytes)}")]

    if source := version.base.get("source"):
        revision = version.base.get("revision")
        lines.append(_label("base", f"{source}, revision {revision}" if revision else source))
    if version.parents:
        lines.append(_label("parents", ", ".join(version.parents)))
    if source := version.origin.get("source"):
        lines.append(_label("imported", f"from {source}"))

    created = format_minute(version.created)
    if version.owner:
        created += f" by {format_owner(version.owner)}"
    return [*lines, _label("created", created)]


def _tabulate_evaluations(evaluations: Sequence[Evaluation]) -> str:
    rows = []
    for evaluation in evaluations:
        score = choose_main_score(evaluation.scores)
        digest = score.digest[:6] if score and score.digest else "-"
        rows.append((format_minute(evaluation.time), score or "-", digest, Path(evaluation.run).name or "-"))
    return _tabulate_latest(("evaluated", "score", "digest of the rows", "run"), rows)


def _tabulate_history(name: str, history: StageEntries) -> str:
    rows = []
    for entry in history:
        when = format_minute(entry["time"]) if entry.get("time") else "-"
        held = f"{name}@{entry['version'][:12]}" if entry["version"] else "-"
        rows.append((when, entry["action"], entry["stage"], held, format_owner(entry.get("by"))))
    return _tabulate_latest(("stage history", "action", "stage", "version", "by"), rows)


def _tabulate_latest(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    if not rows:
        return ""
    table = format_table(head, rows[-MAX_ENTRIES:])
    if len(rows) > MAX_ENTRIES:
        table += f"\n(the last {MAX_ENTRIES} of {len(rows):,})"
    return table


def _label(label: str, text: str) -> str:
    return f"{label:<9} {text}"
