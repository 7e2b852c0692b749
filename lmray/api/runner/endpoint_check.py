"""Checks whether an app gets from a running endpoint the answers that the served version's report has scored."""

from __future__ import annotations

import math
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from lmray.api.runner.scored_run import ScoredRun, find_scored_run, open_scored_rows
from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.hosted.endpoint import LiveEndpoint, ServedModel
from lmray.evaluate.served_answers import AnswerComparison, compare_answers
from lmray.models.call import ModelCall
from lmray.models.chat import DECISION_FILE
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.storage.store import open_store

STORE_HINT = "if the endpoint has another store, name it with `--store`, or its cluster with `--address`"
DATE_NOTE = (
    "The chat template prints the date, which may change answers: the endpoint's prompts have today's, "
    "and the report's had that of the scoring."
)
logger = get_logger(__name__)


@dataclass(frozen=True)
class EndpointCheck:
    """The outcome for one model of an endpoint."""

    url: str
    model: str
    version: str
    """`NAME@VERSION`."""
    run: str
    """The folder in the store that has the report's answers."""
    comparison: AnswerComparison
    notes: list[str]


def check_endpoint(
    url: str, name: str | None, *, api_key: str | None, storage: str | None, tolerance: float
) -> EndpointCheck:
    """Sends the scored rows of the version that `url` serves as `name`, by default of its only trained model.

    Raises:
        ConfigError: The endpoint refuses the key or the name.
        ArtifactError: The version is of a kind that cannot be checked, or its run is gone.
        DataError: The rows are gone, or have changed.
        RemoteError: A request has failed, or the version was replaced meanwhile.
    """
    store = open_store(storage)
    registry = Artifacts(store)
    endpoint = LiveEndpoint(url, api_key, store.location)
    model, version = _choose_model(endpoint, name, registry)
    if model.task is not None:
        found = f"has the task `{model.task}`, and its report has scored rankings, not answers"
        raise ArtifactError(version.ref, found, allowed="a chat model or a decision model")

    call = ModelCall.from_artifact(registry, version)
    try:
        run = find_scored_run(store, version)
        with open_scored_rows(store, run, takes_images=model.supports_images) as rows:
            logger.info(f"sending {len(rows.examples)} validation rows of {version.ref} to {endpoint.url}")
            comparison = compare_answers(rows, call, partial(endpoint.ask, model), tolerance=tolerance)
    except ArtifactError as error:
        server = f"server:model={model.id}:url={endpoint.url}/v1"
        command = shlex.join(["lmray", "evaluate", version.ref, server, "--tasks", "f1", "--data", "FILE"])
        error.hint = error.hint or f"`{command}` compares the version with the endpoint on other rows"
        raise

    notes = [*_explain_differences(comparison, call), *_list_caveats(comparison, run, version)]
    if comparison.calls["app"].differences and _prints_date(registry, version):
        notes.append(DATE_NOTE)
    for other, count in endpoint.other_versions.items():
        notes.append(f"Version {other}, such as a canary, answered {count} requests, which were sent again.")
    if failures := endpoint.retried_failures:
        notes.append(f"{len(failures)} requests failed and were sent again, the first with: {failures[0]}")
    return EndpointCheck(endpoint.url, model.id, version.ref, run.place, comparison, notes)


def _choose_model(endpoint: LiveEndpoint, name: str | None, registry: Artifacts) -> tuple[ServedModel, Artifact]:
    """The model, and the version that the endpoint says it serves. The version's stage may have moved on."""
    models = endpoint.list_models() if name is None else [endpoint.read_model(name)]

    # An endpoint may call a model anything, so the version is looked up under all names.
    refs: dict[str | None, list[ArtifactRef]] = {}
    for key in registry.store.list("artifacts"):
        folder, is_version, file = key.partition("/versions/")
        if is_version:
            refs.setdefault(file[:12], []).append(ArtifactRef(folder.removeprefix("artifacts/"), file[:12]))

    choices: list[tuple[ServedModel, Artifact]] = []
    for model in models:
        # An adapter is listed a second time as `BASE:ADAPTER`.
        if candidates := refs.pop(model.version, None):
            ref = next((ref for ref in candidates if ref.name == model.id.partition("@")[0]), candidates[0])
            choices.append((model, registry.find(ref)))
    if not choices:
        served = ", ".join(f"`{model.id}` ({model.version or 'no version'})" for model in models) or "no model"
        found = f"serves {served}, and {registry.store.location} has no such version"
        raise ArtifactError(endpoint.url, found, allowed="a model that was trained with lmray", hint=STORE_HINT)

    trained = [(model, version) for model, version in choices if version.run_key]
    if len(trained) > 1:
        names = [model.id for model, _ in trained]
        hint = f"add `--model {shlex.quote(names[-1])}`"  # a base model is listed before its adapters
        raise ConfigError(endpoint.url, f"serves {len(names)} trained models", allowed=", ".join(names), hint=hint)
    return (trained or choices)[0]


def _explain_differences(comparison: AnswerComparison, call: ModelCall | None) -> Iterator[str]:
    app = comparison.calls["app"]
    if app.num_continued:
        yield f"{app.num_continued} answers go on where `evaluate.max_new_tokens` has cut off those of the report."
    if app.num_truncated:
        yield f"{app.num_truncated} of the app's answers did not end before the endpoint's limit."
    if not app.differences:
        return

    as_scored = comparison.calls.get("as_scored", app)
    if comparison.noise is not None:
        yield "The version samples, as its scoring did, so its answers differ. The verdict is on their score."
        if not comparison.has_passed:
            yield "If `as_scored` is better, see the job's `http.defaults`; if not, the engine, dtype and quantization."
        return

    if call is None and as_scored is not app:
        yield "The version records no call, so the app or `http.defaults` must set its system message and temperature."
    elif len(as_scored.differences) < len(app.differences):
        yield "Fewer answers differ when called as scored: see the job's `http.defaults` and `http.generation_config`."
    if as_scored.differences:
        causes = "see the engine, dtype, quantization, filters and `strict` tools"
        yield f"{len(as_scored.differences)} answers differ even when called as scored: {causes}."


def _prints_date(registry: Artifacts, version: Artifact) -> bool:
    """Whether the prompts of `version` change by the day. Those of a decision model have a fixed date."""
    if DECISION_FILE in version.files:
        return False
    templates = [registry.read_file(version, name) for name in version.files if name.endswith(".jinja")]
    return any(template is not None and b"strftime_now" in template for template in templates)


def _list_caveats(comparison: AnswerComparison, run: ScoredRun, version: Artifact) -> Iterator[str]:
    if not run.digests:
        yield "The run has no digest of its rows, so only their last turns and references are known to be unchanged."
    if version.scored_quantization:
        yield f"The report has scored this adapter on a base model in {version.scored_quantization}."
    for name, value in comparison.report.items():
        if name in run.metrics and not math.isclose(value, run.metrics[name], abs_tol=1e-6):
            yield f"The report says {run.metrics[name]:.4g} for {name}; scored again, its answers get {value:.4g}."
