"""The one function that promotes: for the command, Python, pipelines, the console and starting endpoints.

It pins the version, finds what speaks against the promotion, and reports the scores. Its callers differ only in what
they do about a gate's refusal: they refuse too, ask a person, or pass the warning on.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.serve import promotion_warnings
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts, describe_newest
from lmray.store.artifacts.overview import ScoreChange, check_name, compare_main_scores
from lmray.store.artifacts.stages import check_stage
from lmray.store.artifacts.verdicts import Verdict, list_refusals
from lmray.store.audit.owners import is_colleague

logger = get_logger(__name__)


@dataclass(frozen=True)
class ProposedPromotion:
    """A promotion before it is made."""

    version: Artifact
    stage: str
    previous: Artifact | None
    """The version that the stage holds; None if the stage is empty, or if that version cannot be read."""
    scores: ScoreChange | None
    """The main scores of the two versions; None if neither has a score."""
    refusals: Sequence[Verdict]
    """The verdicts of the gates that have refused the version."""

    def describe_refusals(self) -> list[str]:
        return [verdict.describe_refusal(self.version) for verdict in self.refusals]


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


def propose_promotion(registry: Artifacts, ref: ArtifactRef | str, stage: str) -> ProposedPromotion:
    """Reads what `promote_version` would do, and changes nothing. Raises the same errors."""
    check_stage(stage)
    version = registry.find(ref)
    held = registry.stages(version.name).get(stage)

    previous = None
    scores = None
    try:
        if held is not None:
            previous = registry.find(ArtifactRef(version.name, held))
        scores = compare_main_scores(registry.store, previous, version)
    except (ArtifactError, OSError) as error:  # a promotion is also the way to replace a damaged version
        logger.warning("cannot compare the scores of %s and %s@%s: %s", version.ref, version.name, stage, error)
    return ProposedPromotion(version, stage, previous, scores, list_refusals(registry.store, version))


def promote_version(
    registry: Artifacts,
    ref: ArtifactRef | str,
    stage: str,
    *,
    approve: Callable[[ProposedPromotion], None] | None = None,
    check: Callable[[], None] | None = None,
    names_endpoints: bool = True,
) -> PromotionResult:
    """Points a stage at a version.

    Args:
        registry: The registry that holds the version.
        ref: The version. A name alone means the version that was registered last. The reference is resolved once, so
            the version that `approve` saw is promoted, whatever is registered meanwhile.
        stage: The stage to move.
        approve: May raise to prevent the promotion. Without it, a gate's refusal is a warning.
        check: May raise to prevent the promotion; see `Artifacts.promote`.
        names_endpoints: Whether the warnings name the endpoints that cannot follow the stage.

    Raises:
        ArtifactError: The stage or the version is unknown, or the version's verdicts are corrupt.
    """
    proposed = propose_promotion(registry, ref, stage)
    version = proposed.version
    if approve is not None:
        approve(proposed)
    registry.promote(ArtifactRef(version.name, version.id), stage, check=check)

    warnings = proposed.describe_refusals()
    if "@" not in str(ref) and is_colleague(version.owner, registry.actor):
        warnings.append(f"the {describe_newest(version)}")
    if names_endpoints:
        warnings += promotion_warnings.list_promotion_warnings(registry, version, stage)
    else:
        warnings += promotion_warnings.list_call_warnings(registry, version, stage)
    return PromotionResult(version, proposed.scores, warnings)


def roll_back_stage(registry: Artifacts, name: str, stage: str) -> PromotionResult:
    """Points a stage at its previous version. No gate is asked, and no scores are read.

    Raises:
        ArtifactError: The name or the stage is unknown, or the stage has no previous version.
    """
    check_name(registry, name)
    check_stage(stage)
    version = registry.rollback(name, stage)
    return PromotionResult(version, None, promotion_warnings.list_promotion_warnings(registry, version, stage))
