"""Quality gates: compare a step's metrics with fixed thresholds, the base model or the production version.

A score is compared only with one of the same digest. If production has none, it is scored again on the step's rows.
Rows that either version was trained on are left out for both.
Both versions are compared on the unquantized base model, which endpoints serve, unless that model does not fit.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.component_types import TASKS
from lmray.errors import CapacityError, ConfigError, LmrayError, OutOfMemoryError
from lmray.evaluate.production_report import ComparedScore, get_production_comparison
from lmray.evaluate.recheck import list_evaluations
from lmray.evaluate.versions import get_artifact_ref, make_version_job
from lmray.job import EvaluateJob, FederateJob, Job, PipelineJob, SweepJob, SynthesizeJob, TrainJob
from lmray.job.evaluate import SEEN_ROWS_FIELD, UNSEEN_ROWS
from lmray.job.gate import Gate
from lmray.job.graph import artifact_of
from lmray.job.step_defaults import CHOSEN_TASKS, has_open_scores
from lmray.pipeline.group_gates import GroupGates, check_group_gate
from lmray.pipeline.record import GateResult
from lmray.pipeline.rescoring import (
    can_score_again,
    get_trained_quantization,
    is_of_validation_rows,
    make_evaluation,
    quantize_as_trained,
    score_version,
)
from lmray.programs import JobRunner
from lmray.result_details import parse_details
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Scores, is_score
from lmray.store.artifacts.fingerprints import has_fingerprints
from lmray.store.metrics.names import QUANTIZED_PREFIX, SEEN_ROWS, get_metric
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import pull_run_folder
from lmray.store.storage.store import open_store
from lmray.train.validation.method_scores import read_registered_scores

PRODUCTION_STAGE = "production"
BASE_MODEL = "the base model"
NO_SCORE = "has no such score of these rows, and no evaluation job can measure it"
NO_SCORE_HINT = "gate on a task of an `evaluate` step, or remove the gate for one run"
OTHER_TOKENS = (
    "has this score over other tokens or rows, as a loss is with another tokenizer or chat template; "
    "hint: gate on a score of the answers, such as `eval.f1` of the task `f1`, or remove the gate for one run"
)
ZERO_BASELINE = (
    "scored 0, which any model reaches; hint: read its replies in the step's `comparison.html`, then explain the task "
    "in the target's `system`, or gate on a number"
)
logger = get_logger(__name__)


@dataclass(frozen=True)
class _Comparison:
    """The step's scores, and the metrics of production that are comparable with them."""

    candidate: Scores
    production: Mapping[str, float]
    problem: str = "has no such score of these rows"
    """Why a score that an evaluation job can measure is not among those of production."""
    lacks_memory: bool = False
    """Whether the problem is that a model did not fit."""
    lacks_rows: bool = False
    """Whether the problem is that too few rows are unseen."""
    by_group: frozenset[str] = frozenset()
    """The metrics that are compared row by row. The registry has only totals, so no stored score counts for them."""


def evaluate_gates(
    gates: Sequence[str],
    metrics: Mapping[str, float],
    job: Job,
    artifact: str | None,
    *,
    digests: Mapping[str, str] | None = None,
    version: str | None = None,
    run: JobRunner | None = None,
    seen_hint: str = "validate on a file of new rows",
) -> tuple[GateResult, ...]:
    """Checks `gates` against the `metrics`, with `digests`, that `job` produced for the `version` of `artifact`. A
    comparison with production passes if no version is in production. `run` runs the jobs that score production again;
    without it, only stored scores count. `seen_hint` says what to do if too few rows are unseen. Raises
    ScoringStoppedError."""
    parsed = [Gate.parse(gate) for gate in gates]
    refused = _refuse_seen_rows(parsed, metrics, job, version)
    fair = [gate for gate in parsed if gate.text not in refused]
    verdicts = iter(_compare_scores(fair, metrics, job, artifact, digests, version, run, seen_hint))
    return tuple(refused.get(gate.text) or next(verdicts) for gate in parsed)


def _refuse_seen_rows(
    gates: Sequence[Gate], metrics: Mapping[str, float], job: Job, version: str | None
) -> dict[str, GateResult]:
    """By its text, the refusal of each gate whose score counts rows that the model was trained on."""
    num_seen = metrics.get(SEEN_ROWS)
    if isinstance(job, SweepJob) and version is not None:  # a sweep's own metrics are only its objectives
        num_seen = Artifacts(open_store(job.storage)).find(version).metrics.get(SEEN_ROWS)
    if not num_seen:
        return {}

    hint = f"validate on other rows than the training's, and set `{SEEN_ROWS_FIELD}: false` in the step's job"
    problem = f"was trained on {num_seen:,.0f} of its scored rows, and such a score gates nothing; hint: {hint}"
    return {
        gate.text: GateResult(gate.text, False, metrics.get(gate.metric), None, version or "the model", problem=problem)
        for gate in gates
        if is_of_validation_rows(job, gate.metric)
    }


def _compare_scores(
    parsed: Sequence[Gate],
    metrics: Mapping[str, float],
    job: Job,
    artifact: str | None,
    digests: Mapping[str, str] | None,
    version: str | None,
    run: JobRunner | None,
    seen_hint: str,
) -> tuple[GateResult, ...]:
    """`evaluate_gates` for scores of unseen rows."""
    wanted = {gate.production for gate in parsed if gate.production}
    production = find_production_version(job.storage, artifact) if artifact and wanted else None
    groups = GroupGates(job, metrics, run)

    def check_own(gate: Gate) -> GateResult:
        verdict = _check_gate(gate, metrics, None, _name_base(job))
        return groups.check(gate, verdict) if gate.in_every_group else verdict

    if production is None:
        return tuple(map(check_own, parsed))

    candidate = Scores(metrics, digests or {})
    measurable = {name for name in wanted if can_score_again(job, name)}
    stored = _find_stored(job, production, candidate.digests)
    if version and any(map(is_score, wanted - measurable - stored.keys())):
        # Either version may have no digests. Its run then tells what its scores were measured on.
        store = open_store(job.storage)
        registered = read_registered_scores(store, Artifacts(store).find(version))
        same = {
            name: one for name, one in registered.digests.items() if registered.metrics.get(name) == metrics.get(name)
        }
        candidate = Scores(metrics, {**same, **candidate.digests})
        stored |= _select_fair(job, read_registered_scores(store, production), candidate.digests)

    of_rows = {name for name in wanted if is_score(name) and is_of_validation_rows(job, name)}
    unfair: set[str] = set()
    if _must_leave_out_seen(job, production, of_rows):
        if SEEN_ROWS in production.metrics:
            unfair = (of_rows - measurable) & stored.keys()
    elif of_rows:
        found = f"{production.ref} in production has no fingerprints of its training rows"
        logger.warning(f"{found}, so the gate may score it on rows that it has seen, which would favor it")
    by_group = frozenset(gate.production for gate in parsed if gate.production and gate.in_every_group)
    stored = {name: value for name, value in stored.items() if name not in unfair | by_group}

    if by_group and run is not None:
        run = groups.run
        # Without its digest, a score of the step is measured again, and then has its rows.
        lacking = {name for name in by_group if not groups.has_rows(name)}
        candidate = Scores(metrics, {name: one for name, one in candidate.digests.items() if name not in lacking})

    comparison = _Comparison(candidate, stored, by_group=by_group)
    if isinstance(job, EvaluateJob):
        comparison = _complete(job, None, production, comparison, measurable, run)
    elif version:
        made = Artifacts(open_store(job.storage)).find(version)
        comparison = _align_method_scores(made, production, comparison, wanted - measurable)
        comparison = _complete_on_one_base(job, made, production, comparison, measurable, run)

    verdicts = []
    for gate in parsed:
        if gate.production is None:
            verdicts.append(check_own(gate))
            continue
        verdict = _check_gate(gate, comparison.candidate.metrics, (production.ref, comparison.production))
        if verdict.bound is not None:
            verdict = replace(verdict, digest=comparison.candidate.digests.get(gate.production))
        elif gate.production in measurable and comparison.lacks_rows:
            verdict = replace(verdict, problem=f"{comparison.problem}; hint: {seen_hint}")
        elif gate.production in measurable:
            verdict = replace(verdict, problem=comparison.problem)
        elif gate.production in unfair:
            verdict = replace(verdict, problem=_describe_unfair(production))
        elif is_score(gate.production):
            verdict = replace(verdict, problem=f"{NO_SCORE}; hint: {NO_SCORE_HINT}")
        if gate.in_every_group:
            verdict = groups.check(gate, verdict)
        verdicts.append(verdict)
    return tuple(verdicts)


def _must_leave_out_seen(job: Job, production: Artifact, metrics: set[str]) -> bool:
    """Whether any of `metrics` is of the step's validation rows, and the training rows of `production` are known."""
    if not any(is_of_validation_rows(job, name) for name in metrics):
        return False
    return has_fingerprints(open_store(job.storage), production)


def _describe_unfair(production: Artifact) -> str:
    """Why a score that only training measures is not compared, although the validation rows are the same."""
    found = f"it was trained on {production.metrics[SEEN_ROWS]:,.0f} of its validation rows"
    return f"cannot be compared: {found}, and no evaluation job can measure this score; hint: {NO_SCORE_HINT}"


def suggest_unseen_rows(pipeline: PipelineJob, step: str, gates: Sequence[str]) -> str:
    """The hint for `step` and its `gates`, if production has seen most of its rows. A new split has as few unseen
    rows, so its first version can only be promoted without a comparison."""
    others = [gate for gate in gates if Gate.parse(gate).production is None]
    no_comparison = shlex.quote(f"steps.{step}.gate={json.dumps(others)}")
    once = f"promote once without the comparison by adding `{no_comparison}`, or validate on a file of new rows"

    # The steps that train and those that evaluate must change together, or the rows of one are the other's test.
    overrides = []
    for name, other in pipeline.steps.items():
        job = other.job
        path = f"steps.{name}.job"
        if isinstance(job, SweepJob | FederateJob):
            job = job.job
            path += ".job"
        if not isinstance(job, TrainJob | EvaluateJob | SynthesizeJob) or job.data is None:
            continue
        held_out = job.data.eval
        if held_out is not None and held_out.split is not None and not held_out.by_content:
            overrides.append(f"{path}.data.eval.by_content=true")
    if not overrides:
        return once

    split = f"with `{' '.join(overrides)}` in every run from now on, rows keep their side as the data changes"
    return f"{split}; production has seen rows of that split too, so {once}"


def _align_method_scores(made: Artifact, production: Artifact, stored: _Comparison, wanted: set[str]) -> _Comparison:
    """`stored`, with those scores of one base model that are `wanted` and that only training measures. A QLoRA adapter
    that was scored unquantized has also kept its scores on the quantized base."""
    of_made = made.scored_quantization
    of_production = production.scored_quantization
    if of_made == of_production:
        return stored

    is_trained_alike = get_trained_quantization(made) == get_trained_quantization(production)
    metrics = dict(stored.candidate.metrics)
    bounds = dict(stored.production)
    unquantized = metrics if of_made is None else bounds
    for name in sorted(wanted & bounds.keys()):
        if not name.startswith(("eval.", "base.")):
            continue
        kept = QUANTIZED_PREFIX + name.removeprefix("eval.")
        if is_trained_alike and kept in unquantized:
            unquantized[name] = unquantized[kept]
            logger.warning(f"only training measures {name}, so the gate compares it on {of_made or of_production}")
        else:
            _warn_of_bases(f"only training measures {name}", made, production, of_production)
    return replace(stored, candidate=Scores(metrics, stored.candidate.digests), production=bounds)


def _complete_on_one_base(
    job: Job, made: Artifact, production: Artifact, stored: _Comparison, wanted: set[str], run: JobRunner | None
) -> _Comparison:
    """`_complete` for a step that has trained the version `made`."""
    if wanted and (compared := _find_ending_score(job, production)):
        name = compared["metric"]
        if name in wanted - stored.by_group and name in stored.candidate.digests:
            candidate = Scores({**stored.candidate.metrics, name: compared["tuned"]}, stored.candidate.digests)
            bounds = {**stored.production, name: compared["production"]}
            stored = replace(stored, candidate=candidate, production=bounds)
            wanted = wanted - {name}
    if not wanted:
        return stored

    def complete(quantization: str | None, *, as_trained: bool) -> _Comparison:
        known = stored
        if production.scored_quantization != quantization:
            others = {name: value for name, value in stored.production.items() if name not in wanted}
            known = replace(stored, production=others)
        return _complete(job, made.ref, production, known, wanted, run, as_trained=as_trained)

    trained_for = get_trained_quantization(production)
    reason = f"{made.ref} has no scores on the unquantized base model"
    if made.scored_quantization is None:
        as_served = complete(None, as_trained=False)
        if not as_served.lacks_memory or trained_for is None:
            return as_served
        reason = f"the unquantized base model of {production.ref} does not fit"

    # A quantization that production was not trained for would lower its scores, and let a worse version pass.
    _warn_of_bases(reason, made, production, trained_for)
    return complete(trained_for, as_trained=True)


def _warn_of_bases(reason: str, made: Artifact, production: Artifact, quantization: str | None) -> None:
    first = f"{made.ref} on {made.scored_quantization or 'unquantized'} weights"
    second = f"{production.ref} on {quantization or 'unquantized'} weights"
    hint = "an `evaluate` step with `evaluate.engine: vllm` compares them as they are served"
    logger.warning(f"{reason}, so the gate compares {first} with {second}; {hint}")


def _complete(
    job: Job,
    registered: str | None,
    production: Artifact,
    stored: _Comparison,
    wanted: set[str],
    run: JobRunner | None,
    *,
    as_trained: bool = False,
) -> _Comparison:
    """`_score_again` if a score is missing. An error becomes the comparison's problem."""
    if run is None or wanted <= stored.production.keys():
        return stored
    try:
        return _score_again(job, registered, production, stored, wanted, run, as_trained=as_trained)
    except LmrayError as error:
        if error.where == UNSEEN_ROWS:
            return replace(stored, problem=f"cannot be compared on so few unseen rows: {error.found}", lacks_rows=True)
        hint = "once that is mended, rerun the command; or remove the gate for one run"
        problem = f"cannot be scored on these rows: {redact_urls(str(error))}; {hint}"
        return replace(stored, problem=problem, lacks_memory=isinstance(error, CapacityError | OutOfMemoryError))


def _score_again(
    job: Job,
    registered: str | None,
    production: Artifact,
    stored: _Comparison,
    wanted: set[str],
    run: JobRunner,
    *,
    as_trained: bool,
) -> _Comparison:
    """`stored`, completed by the scores `wanted` of `production`, on the rows of the step's `job`. `registered` is the
    version that the job made. `as_trained`: production gets the quantization of its own training."""
    evaluation = make_evaluation(job, registered)
    ref = get_artifact_ref(evaluation.targets[-1])
    version = None if ref is None else Artifacts(open_store(evaluation.storage)).find(ref)
    if _must_leave_out_seen(job, production, wanted):
        compared = (production.ref,) if version is None else (production.ref, version.ref)
        evaluation = evaluation.model_copy(
            update={"unseen_by": tuple(dict.fromkeys((*evaluation.unseen_by, *compared)))}
        )

    of_production = quantize_as_trained(evaluation, production) if as_trained else evaluation
    candidate = stored.candidate
    found = dict(stored.production)
    found |= _find_evaluated(of_production, production, candidate.digests, only=wanted - stored.by_group)
    if wanted <= found.keys():
        return _Comparison(candidate, found)

    scores = score_version(of_production, production, run, role="production")
    missing = wanted - found.keys()
    differing = missing - scores.select_comparable(candidate.digests).keys()
    if differing and version is not None:
        # The step's own scores may count rows that production has seen, have no digests, or be of changed rows.
        again = score_version(evaluation, version, run, role="candidate")
        renewed = differing & again.digests.keys()
        metrics = {**candidate.metrics, **{name: again.metrics[name] for name in renewed}}
        candidate = Scores(metrics, {**candidate.digests, **{name: again.digests[name] for name in renewed}})

    found |= {name: value for name, value in scores.select_comparable(candidate.digests).items() if name in missing}
    return _Comparison(candidate, found, OTHER_TOKENS if missing <= scores.metrics.keys() else "has no such metric")


def is_current(verdict: GateResult, production: str | None) -> bool:
    """Whether `verdict` still holds with the version `production`. A verdict without a digest may have compared
    scores of different rows."""
    metric = Gate.parse(verdict.gate).production
    if metric is None:
        return True
    if verdict.version != production:
        return False
    return production is None or verdict.digest is not None or not is_score(metric)


def _name_base(job: Job) -> str:
    """What the metrics `base.*` of `job` are of."""
    if isinstance(job, EvaluateJob):
        for target in job.targets:
            if target.label == "base" and target.server is not None:
                return f"{target.model} at {target.server.host}"
    return BASE_MODEL


def _check_gate(
    gate: Gate,
    metrics: Mapping[str, float],
    production: tuple[str, Mapping[str, float]] | None,
    base_name: str = BASE_MODEL,
) -> GateResult:
    value = metrics.get(gate.metric)
    if gate.base is not None:
        if (base := metrics.get(gate.base)) is None:
            return GateResult(gate.text, False, value, None, base_name)
        is_hosted = base_name != BASE_MODEL
        if is_hosted and base == 0 and get_metric(gate.base).better == "max":
            return GateResult(gate.text, False, value, None, base_name, problem=ZERO_BASELINE)
        passed = value is not None and gate.passes(value, base)
        return GateResult(gate.text, passed, value, base + gate.number, base_name)
    if gate.production is None:
        return GateResult(gate.text, value is not None and gate.passes(value), value, gate.number)
    if production is None:
        return GateResult(gate.text, value is not None, value, None)
    version, production_metrics = production
    if gate.production not in production_metrics:
        return GateResult(gate.text, False, value, None, version)
    bound = production_metrics[gate.production]
    return GateResult(gate.text, value is not None and gate.passes(value, bound), value, bound + gate.number, version)


def find_production_version(storage: str | None, name: str) -> Artifact | None:
    artifacts = Artifacts(open_store(storage))
    version = artifacts.stages(name).get(PRODUCTION_STAGE)
    return None if version is None else artifacts.find(f"{name}@{version}")


def _find_stored(job: Job, production: Artifact, digests: Mapping[str, str]) -> dict[str, float]:
    """The stored metrics of `production` that compare with the scores of `job`, which have `digests`."""
    registered = Scores.from_version(production)
    if not isinstance(job, EvaluateJob):
        return _select_fair(job, registered, digests)

    # No score of its training run counts here: that may have had another precision, quantization or engine.
    metrics = registered.select_comparable({})
    for evaluation in list_evaluations(job, production):
        metrics |= _select_fair(job, evaluation.scores, digests)
    return metrics


def _select_fair(job: Job, scores: Scores, digests: Mapping[str, str]) -> dict[str, float]:
    """The comparable `scores`, without those that include rows which the version has seen and can be measured again."""
    metrics = scores.select_comparable(digests)
    if SEEN_ROWS not in scores.metrics:
        return metrics
    unfair = {name for name in metrics if can_score_again(job, name) and is_of_validation_rows(job, name)}
    return {name: value for name, value in metrics.items() if name not in unfair}


def _find_evaluated(
    evaluation: EvaluateJob, production: Artifact, digests: Mapping[str, str], *, only: set[str]
) -> dict[str, float]:
    """The comparable scores that `score_version` has stored before."""
    job = make_version_job(evaluation, evaluation.targets[-1], production)
    return {name: value for name, value in _find_stored(job, production, digests).items() if name in only}


def _find_ending_score(job: Job, production: Artifact) -> ComparedScore | None:
    """The score by which the ending of the step's `job` has compared its result with `production`. It is of unquantized
    weights, and of the rows that neither version has seen."""
    folder = RunFolder(pull_run_folder(job))
    if not folder.is_finished:
        return None
    result = folder.read_result(hint="remove it; the same command writes it again")
    comparison = get_production_comparison(parse_details(result.get("details", {})))
    if comparison is None or comparison["version"] != production.ref:
        return None
    return comparison.get("score")


def _is_of_chosen_task(metric: str) -> bool:
    """Whether a task that a plan may choose reports `metric`. The loss may also be a method's own."""
    return any(TASKS.load(name)().reports(metric) for name in CHOSEN_TASKS if name != "loss")


def check_gates(job: PipelineJob, tree: Mapping[str, Any], names: Sequence[str]) -> None:
    """Raises ConfigError if a gate of the steps `names` compares with a metric that the production version lacks, and
    that cannot be measured again, or if a gate on groups cannot be evaluated."""
    for name in names:
        step = job.steps[name]
        for gate in step.named_gates:
            if gate.in_every_group and step.job is not None:
                check_group_gate(step.job, gate, name)

        artifact = artifact_of(tree, name)
        if step.job is None or artifact is None or isinstance(step.job, EvaluateJob):
            continue
        for gate in step.named_gates:
            if gate.production is None or can_score_again(step.job, gate.production):
                continue
            if has_open_scores(step.job) and _is_of_chosen_task(gate.production):
                continue
            production = find_production_version(job.storage, artifact)
            if production is None:
                continue
            registered = read_registered_scores(open_store(job.storage), production)
            if gate.production not in registered.select_comparable(registered.digests):
                lack = NO_SCORE if gate.production in production.metrics else "has no such metric"
                problem = f"`{gate.text}`: {production.ref} in production {lack}"
                raise ConfigError(f"steps.{name}.gate", problem, hint=NO_SCORE_HINT)
