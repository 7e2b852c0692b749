"""Each kind of bad version against each way to production."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

import lmray
from lmray.cli import demo, main
from lmray.context import LocalContext, Result
from lmray.errors import ArtifactError
from lmray.inference.protocol.failures import HttpError
from lmray.job import PipelineJob, ServeJob
from lmray.models.importing.add import ImportResult
from lmray.pipeline.program import StepExecutor, pipeline
from lmray.pipeline.record import GateResult
from lmray.serve.first_promotion import initialize_stages
from lmray.serve.promotion import promote_version
from lmray.store.artifacts.artifact import Artifact, Artifacts, record_key
from lmray.store.artifacts.evaluations import Evaluation, Evaluations, Scores
from lmray.store.artifacts.failed_checks import record_failed_check
from lmray.store.artifacts.verdicts import Verdict, record_verdict
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store, run_folder
from lmray.teams.console.cluster_routes import ClusterRoutes
from lmray.teams.console.versions import change_production
from lmray.teams.fine_tuned import FineTunedModel
from tests.unit.cli.test_remote import URL, cluster  # noqa: F401  a fixture

pytestmark = pytest.mark.integration  # each case is cheap, and there are over a hundred

MODEL = FineTunedModel("tiny", "local", "faq")
NAME = MODEL.artifact


@dataclass
class Registry:
    artifacts: Artifacts
    folder: Path

    def add(self, accuracy: float | None = None, *, metrics=(), **origin) -> Artifact:
        """A new version. All accuracies are of the same rows."""
        self.folder.mkdir(exist_ok=True)
        (self.folder / "adapter_config.json").write_text("{}")
        (self.folder / "adapter_model.safetensors").write_text(str(len(self.artifacts.versions(NAME))))
        metrics = dict(metrics)
        if accuracy is not None:
            metrics["eval.accuracy"] = accuracy
            origin["score_digests"] = {"eval.accuracy": "rows"}
            origin["score_intervals"] = {"eval.accuracy": {"low": accuracy - 0.05, "high": accuracy + 0.05}}
        base = {"source": "tiny", "digest": "d"}
        return self.artifacts.register(NAME, self.folder, base=base, metrics=metrics, origin=origin)

    def replace(self, production: float, accuracy: float, **origin) -> Artifact:
        self.artifacts.promote(self.add(production).ref, "production")
        return self.add(accuracy, **origin)

    @property
    def production(self) -> str | None:
        return self.artifacts.stages(NAME).get("production")

    def list_overruled(self) -> list[tuple[str, str]]:
        entries = [entry for entry in AuditLog(self.artifacts.store).read() if entry.action == "artifact.overrule"]
        return [(entry.target, " ".join(entry.details["reasons"])) for entry in entries]


def add_gated(registry: Registry) -> Artifact:
    version = registry.add(0.9)
    record_verdict(registry.artifacts.store, version.ref, Verdict("nightly", "train", passed=False))
    return version


def add_damaged(registry: Registry) -> Artifact:
    version = registry.add(0.9)
    record_failed_check(registry.artifacts.store, version.files, "answers differently")
    return version


def add_former(registry: Registry) -> Artifact:
    """A version with every fault, which has been in production before a better version."""
    version = registry.add(0.0)
    registry.artifacts.promote(version.ref, "production")
    record_verdict(registry.artifacts.store, version.ref, Verdict("nightly", "train", passed=False))
    registry.artifacts.promote(registry.add(0.9).ref, "production")
    return version


def add_outlasting(registry: Registry) -> Artifact:
    """A version that is worse than production, which then moves to a version without scores."""
    version = registry.replace(0.9, 0.5)
    registry.artifacts.promote(registry.add().ref, "production")
    return version


def add_limited(registry: Registry) -> Artifact:
    version = registry.replace(0.9, 0.3, pruned_share=0.1, **BELOW_BASE)
    outcome = GateResult("eval.accuracy >= 0.25", True, 0.3, 0.25).describe()
    record_verdict(registry.artifacts.store, version.ref, Verdict("nightly", "train", True, (outcome,)))
    return version


def add_overtaken(registry: Registry) -> Artifact:
    """A quantized version that has passed the default gate against a production far weaker than today's."""
    version = registry.replace(0.5, 0.5, quantization_limit=0.01)
    outcome = GateResult("eval.accuracy >= production.eval.accuracy - 0.02", True, 0.5, 0.48).describe()
    record_verdict(registry.artifacts.store, version.ref, Verdict("nightly", "train", True, (outcome,)))
    registry.artifacts.promote(registry.add(0.9).ref, "production")
    return version


BELOW_BASE = {"metrics": {"base.accuracy": 0.9}, "base_margins": {"eval.accuracy": 0.1}}
BAD: dict[str, Callable[[Registry], Artifact]] = {
    "the gate of step": add_gated,
    "failed its check": add_damaged,
    "accuracy is 0": lambda registry: registry.add(0.0),
    "worse than its base model": lambda registry: registry.add(0.5, **BELOW_BASE),
    "in production, beyond": lambda registry: registry.replace(0.9, 0.5),
    "which was in production": add_outlasting,
    "allows a loss of only": lambda registry: registry.replace(0.9, 0.5, quantization_limit=0.01),
    "a loss of only 0.02": add_overtaken,
    "most frequent label": lambda registry: registry.add(0.5, most_frequent_label={"eval.accuracy": 0.5}),
}
"""By the words of its refusal."""
GOOD: dict[str, Callable[[Registry], Artifact]] = {
    "no scores": lambda registry: registry.add(),
    "worse by chance": lambda registry: registry.replace(0.9, 0.87),
    "pruned": lambda registry: registry.replace(0.9, 0.5, pruned_share=0.4, **BELOW_BASE),
    "pruned within its gate": add_limited,
    "going back": add_former,
}


# Each way raises ArtifactError or HttpError with what its user is told.


@pytest.fixture
def run_command(capsys):
    def run(*words: str, force: bool) -> None:
        with pytest.raises(SystemExit) as exited:
            main([*words, "--force"] if force else list(words))
        if exited.value.code:
            raise ArtifactError("the command", capsys.readouterr().err)

    return run


def by_command(version, force, run_command):
    run_command("artifacts", "promote", version.ref, "production", "--yes", force=force)


def by_command_on_a_cluster(version, force, run_command):
    run_command("artifacts", "promote", version.ref, "production", "--address", URL, force=force)


def by_canary(version, force, run_command):
    run_command("artifacts", "promote", version.ref, "staging", force=False)
    run_command("artifacts", "promote", f"{NAME}@staging", "production", force=force)


def by_import(version, force, run_command):
    """The import of files that are registered already gives their version."""
    added = ImportResult(version, ())
    with mock.patch("lmray.models.importing.add.import_artifact", return_value=added):
        run_command("artifacts", "add", "folder", "--name", NAME, "--stage", "production", force=False)


def by_python(version, force, run_command):
    lmray.open_model(version.ref).promote("production", yes=True, force=force)


def by_python_on_a_cluster(version, force, run_command):
    lmray.open_model(version.ref, address=URL).promote("production", force=force)


def by_pipeline(version, force, run_command):
    steps = {"promote": {"promote": {"artifact": version.ref, "force": force}}}
    job = PipelineJob.model_validate({"name": "release", "steps": steps})
    context = LocalContext(run_folder(job), scratch=Path("scratch"))
    result = pipeline(job, context, StepExecutor(mock.Mock(), log=lambda message: None))
    if result.status == "failed":
        raise ArtifactError("the pipeline", result.details["failed"][0])


def by_endpoint(version, force, run_command):
    initialize_stages(ServeJob.model_validate({"name": "app", "model": f"artifact:{NAME}@production"}))


def by_team_console(version, force, run_command):
    jobs = mock.Mock(store=open_store(), endpoint="app", iterate=lambda team: [])
    MODEL.save(jobs.store)
    change_production(jobs, MODEL.format_name(version.id), key=None, actor="key:ann", is_rollback=False, force=force)


def by_sweep_console(version, force, run_command):
    routes = ClusterRoutes(SimpleNamespace(store=open_store(), check_run=mock.AsyncMock()), mock.Mock(), None)
    with (
        mock.patch("lmray.sweep.overview.register_finished_trial", return_value=version),
        mock.patch("lmray.teams.console.cluster_routes.get_actor", return_value="key:admin"),
        mock.patch.object(routes, "_pull_trial"),
    ):
        asyncio.run(routes.promote_trial(mock.Mock(), "search", "002", force))


def by_demo(version, force, run_command):
    Path("merged").mkdir()
    demo._promote_and_export(Result("succeeded", ".", version.ref))


CLUSTER_WAYS = (by_command_on_a_cluster, by_python_on_a_cluster)
FORCING_WAYS = (by_command, by_canary, by_python, by_pipeline, by_team_console, by_sweep_console, *CLUSTER_WAYS)
WAYS = (*FORCING_WAYS, by_import, by_endpoint, by_demo)


@pytest.fixture
def registry(request, way, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if way not in CLUSTER_WAYS:
        return Registry(Artifacts(open_store()), tmp_path / "adapter")

    remote = request.getfixturevalue("cluster")

    def execute(*arguments, variables=None, **options):
        return remote.execute(*arguments, variables=variables or {}, **options)

    monkeypatch.setattr("lmray.on_ray.jobs.command.execute_command", execute)
    return Registry(Artifacts(remote.store), tmp_path / "adapter")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("reason", BAD)
def test_a_bad_version_reaches_production_only_by_force(registry, way, reason, run_command):
    version = BAD[reason](registry)
    before = registry.production

    if way is by_endpoint and before is not None:  # it leaves a stage alone that has a version
        way(version, False, run_command)
    else:
        with pytest.raises((ArtifactError, HttpError)) as refused:
            way(version, False, run_command)
        assert reason in str(getattr(refused.value, "body", refused.value))
    assert registry.production == before and not registry.list_overruled()

    if way in FORCING_WAYS:
        way(version, True, run_command)
        [(target, reasons)] = registry.list_overruled()
        assert registry.production == version.id and target == version.ref and reason in reasons


@pytest.mark.parametrize("way", [way for way in WAYS if way is not by_endpoint])
@pytest.mark.parametrize("kind", GOOD)
def test_any_other_version_needs_no_force(registry, way, kind, run_command):
    version = GOOD[kind](registry)
    way(version, False, run_command)
    assert registry.production == version.id and not registry.list_overruled()


@pytest.mark.parametrize("way", [by_endpoint])
def test_an_endpoint_fills_another_stage_unasked_and_serves_what_was_forced(registry, way):
    version = registry.add(0.0)
    initialize_stages(ServeJob.model_validate({"name": "app", "model": f"artifact:{NAME}@staging"}))
    assert registry.artifacts.stages(NAME) == {"staging": version.id}

    promote_version(registry.artifacts, version.ref, "production", force=True)
    way(version, False, None)


@pytest.mark.parametrize("way", [by_command])
def test_a_loss_outlasts_its_rival_until_a_later_production_is_matched(registry, way):
    best = registry.artifacts.promote(registry.add(0.9).ref, "production")
    version = registry.add(0.5)
    equal = registry.add(0.5)
    scores = Scores.from_version(version)
    lost = {best.ref: {"eval.accuracy": {"delta": -0.4, "low": -0.5, "high": -0.3}}}
    Evaluations(registry.artifacts.store).add(
        Evaluation.from_scores(version.ref, "", replace(scores, differences=lost), "", is_unquantized=True)
    )
    registry.artifacts.promote(registry.add().ref, "production")
    registry.artifacts.store.remove(record_key(NAME, best.id))
    with pytest.raises(ArtifactError, match=best.ref):
        promote_version(registry.artifacts, version.ref, "production")

    registry.artifacts.promote(equal.ref, "production")
    promote_version(registry.artifacts, version.ref, "production")


@pytest.mark.parametrize("way", [by_command])
def test_a_version_is_compared_with_one_that_is_promoted_meanwhile(registry, way):
    better = registry.add(0.9)
    version = registry.add(0.5)

    def interfere() -> None:
        registry.artifacts.promote(better.ref, "production")

    with pytest.raises(ArtifactError, match=better.ref):
        promote_version(registry.artifacts, version.ref, "production", check=interfere)
    assert registry.production == better.id
