"""The one function that promotes: for the command, Python, pipelines, the console and starting endpoints.

It pins the version, asks the verdict if the stage is production, and reports the scores.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import islice
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.evaluate.verdict import PRODUCTION as PRODUCTION
from lmray.evaluate.verdict import Evidence, PromotionRefusedError, find_objections, is_compressed
from lmray.job.gate import Gate
from lmray.serve import promotion_warnings
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts, describe_newest
from lmray.store.artifacts.evaluations import Evaluations, Scores
from lmray.store.artifacts.failed_checks import find_failed_check
from lmray.store.artifacts.overview import (
    MAX_EVALUATIONS,
    ScoreChange,
    check_name,
    compare_main_scores,
    get_plugin_score,
    overturns,
)
from lmray.store.artifacts.stages import check_stage, has_held
from lmray.store.artifacts.verdicts import read_verdicts
from lmray.store.audit.log import record
from lmray.store.audit.owners import is_colleague
from lmray.store.storage.target import format_local_option

FORCE_HINT = "to promote it all the same, add `--force`, which the audit log records"
MIN_SIZE_GAIN = 0.05
"""A version that saves a smaller share of production's bytes counts as equally large."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class ProposedPromotion:
    """A promotion before it is made."""

    version: Artifact
    stage: str
    held: str | None
    """The id of the version that the stage holds."""
    scores: ScoreChange | None
    """The main scores of the two versions; None if neither has a score."""
    objections: Sequence[str]
    """What keeps the version out of production. For another stage, it is not compared with production."""

    @property
    def is_refused(self) -> bool:
        return self.stage == PRODUCTION and bool(self.objections)

    def describe_refusal(self) -> str:
        return f"{self.version.ref} is refused for {PRODUCTION}: {'; '.join(self.objections)}"

    def make_error(self, hint: str | None) -> PromotionRefusedError:
        """`hint` says how the caller's user overrules the verdict."""
        found = f"is refused for {PRODUCTION}: {'; '.join(self.objections)}"
        return PromotionRefusedError(f"artifact `{self.version.ref}`", found, hint=hint)


@dataclass(frozen=True)
class PromotionResult:
    """A promotion or a rollback that was made, and what its caller must tell the user."""

    version: Artifact
    scores: ScoreChange | None
    warnings: Sequence[str]

    def to_json(self) -> dict[str, object]:
        """The entries that the promotion adds to a JSON answer."""
        entries: dict[str, object] = {}
        if self.scores is not None:
            entries["scores"] = asdict(self.scores) | {"text": str(self.scores)}
        if self.warnings:
            entries["warnings"] = list(self.warnings)
        return entries


def suggest_force(ref: str, storage: str | None) -> str:
    """The hint of a refusal, with the command that overrules it in the store at `storage`."""
    place = f" --store {shlex.quote(storage)}" if storage else format_local_option()
    return f"to promote it all the same: lmray artifacts promote {ref} {PRODUCTION} --force{place}"


def propose_promotion(registry: Artifacts, ref: ArtifactRef | str, stage: str) -> ProposedPromotion:
    """Reads what `promote_version` would do, with the verdict, and moves no stage.

    Raises:
        ArtifactError: The stage or the version is unknown, or a record of the version's gates or check is corrupt.
    """
    check_stage(stage)
    store = registry.store
    version = registry.find(ref)
    held = registry.stages(version.name).get(stage)

    previous = None
    scores = None
    try:
        if held is not None:
            previous = registry.find(ArtifactRef(version.name, held))
        scores = compare_main_scores(store, previous, version)
    except (ArtifactError, OSError) as error:  # a promotion is also the way to replace a damaged version
        logger.warning("cannot compare the scores of %s and %s@%s: %s", version.ref, version.name, stage, error)

    # Going back is the way out of a bad promotion, so nothing may stand in its way.
    history = registry.stage_history(version.name)
    if has_held(history, PRODUCTION, version.id):
        return ProposedPromotion(version, stage, held, scores, ())

    verdicts = read_verdicts(store, version)
    passed_gates = [text for verdict in verdicts for text in verdict.list_compared(passed=True)]
    evidence = Evidence(
        version.metrics,
        version.origin,
        evaluations=_read_evaluations(registry, version),
        gate_refusals=[verdict.describe_refusal() for verdict in verdicts if not verdict.passed],
        limits=[Gate.parse(text) for text in (*passed_gates, *version.origin.get("constraints", ()))],
        failed_check=find_failed_check(store, version),
        change=scores if stage == PRODUCTION else None,
        replaces_compressed=previous is not None and _is_as_compressed(previous, version),
    )
    objections = find_objections(evidence)
    if stage == PRODUCTION and not objections:
        objections = _find_earlier_loss(registry, version, history, evidence)
    return ProposedPromotion(version, stage, held, scores, objections)


def _find_earlier_loss(
    registry: Artifacts, version: Artifact, history: Sequence[Mapping[str, Any]], evidence: Evidence
) -> list[str]:
    """The objection that `version` had from a version which has left production since `version` was registered.
    That production has moved on says nothing for `version`, so only a comparison with a later one lifts it."""
    later = [evidence.change]
    for entry in reversed(history):
        if entry["stage"] != PRODUCTION or entry["previous"] is None or entry["time"] < version.created:
            continue
        try:
            former = registry.find(ArtifactRef(version.name, entry["previous"]))
        except ArtifactError:  # it was removed, and `version` has its own record of their comparison
            former = replace(version, id=entry["previous"], metrics={}, origin={})
        try:
            change = compare_main_scores(registry.store, former, version)
        except (ArtifactError, OSError) as error:
            logger.warning("cannot compare the scores of %s and %s: %s", version.ref, former.ref, error)
            continue

        if change is not None and change.is_worse:
            plugin = get_plugin_score(version.origin)
            if not any(overturns(one, change, plugin) for one in later if one and one.is_comparable):
                is_as_small = _is_as_compressed(former, version)
                earlier = replace(evidence, change=change, is_former=True, replaces_compressed=is_as_small)
                return find_objections(earlier)
        later.append(change)
    return []


def _read_evaluations(registry: Artifacts, version: Artifact) -> list[Scores]:
    """The scores of the version's latest evaluations, newest first, but for those of rows that it has seen."""
    found = []
    try:
        for evaluation in islice(Evaluations(registry.store).of_version(version.ref), MAX_EVALUATIONS):
            if not evaluation.scores.has_seen_rows:
                found.append(evaluation.scores)
    except (ArtifactError, PermissionError) as error:
        logger.warning("the verdict on %s may lack an evaluation: %s", version.ref, error)
    return found


def _is_as_compressed(previous: Artifact, version: Artifact) -> bool:
    is_as_small = version.num_bytes > (1 - MIN_SIZE_GAIN) * previous.num_bytes
    return is_compressed(previous.origin) and is_as_small


def promote_version(
    registry: Artifacts,
    ref: ArtifactRef | str,
    stage: str,
    *,
    force: bool = False,
    hint: str | None = None,
    check: Callable[[], None] | None = None,
    names_endpoints: bool = True,
) -> PromotionResult:
    """Points a stage at a version.

    Args:
        registry: The registry that holds the version.
        ref: The version. A name alone means the version that was registered last. The reference is resolved once, so
            the version that was judged is promoted, whatever is registered meanwhile.
        stage: The stage to move.
        force: Overrules a refusal, which the audit log records.
        hint: Tells the user of a refused version how to set `force`.
        check: May raise to prevent the promotion; see `Artifacts.promote`.
        names_endpoints: Whether the warnings name the endpoints that cannot follow the stage.

    Raises:
        PromotionRefusedError: The stage is production, the verdict is against the version, and `force` is not set.
        ArtifactError: See `propose_promotion`.
    """
    proposed = propose_promotion(registry, ref, stage)
    version = proposed.version
    pinned = ArtifactRef(version.name, version.id)

    def check_verdict() -> None:
        nonlocal proposed
        if check is not None:
            check()
        if stage == PRODUCTION and registry.stages(version.name).get(stage) != proposed.held:
            proposed = propose_promotion(registry, pinned, stage)  # somebody has promoted another version meanwhile
        if proposed.is_refused and not force:
            raise proposed.make_error(hint)

    registry.promote(pinned, stage, check=check_verdict)

    warnings = []
    if proposed.is_refused:
        reasons = list(proposed.objections)
        record(registry.store, "artifact.overrule", version.ref, actor=registry.actor, stage=stage, reasons=reasons)
        warnings.append(f"the verdict against {version.ref} is overruled: {'; '.join(reasons)}")
    elif proposed.objections:
        warnings.append(proposed.describe_refusal())
    if "@" not in str(ref) and is_colleague(version.owner, registry.actor):
        warnings.append(f"the {describe_newest(version)}")
    if names_endpoints:
        warnings += promotion_warnings.list_promotion_warnings(registry, version, stage)
    else:
        warnings += promotion_warnings.list_call_warnings(registry, version, stage)
    return PromotionResult(version, proposed.scores, warnings)


def roll_back_stage(registry: Artifacts, name: str, stage: str) -> PromotionResult:
    """Points a stage at its previous version. The verdict is not asked, and no scores are read.

    Raises:
        ArtifactError: The name or the stage is unknown, or the stage has no previous version.
    """
    check_name(registry, name)
    check_stage(stage)
    version = registry.rollback(name, stage)
    return PromotionResult(version, None, promotion_warnings.list_promotion_warnings(registry, version, stage))
