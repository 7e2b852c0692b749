"""Ordering, concurrency, references, gates and resume, with fake jobs."""

from __future__ import annotations

import json
import threading
from typing import Any

import pytest

from lmray.errors import ArtifactError, ConfigError, DataError, RunConflictError
from lmray.job import ServeJob
from lmray.serve.first_promotion import initialize_stages
from lmray.store.artifacts.leases import LeaseHolder
from lmray.store.audit.log import AuditLog
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.listing import find_run
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.waiting import wait_until
from tests.unit.pipeline.conftest import EVALUATE, PROMOTE, TRAIN

GATE = ["eval.exact_match >= production.eval.exact_match"]
STEPS: dict[str, Any] = {"promote": PROMOTE, "evaluate": {"job": EVALUATE, "gate": GATE}, "train": {"job": TRAIN}}


def with_rate(rate: float) -> dict[str, Any]:
    """STEPS with another learning rate."""
    return {**STEPS, "train": {"job": {**TRAIN, "train": {"learning_rate": rate}}}}


def test_references_define_order_and_promotion_waits_for_gates(fake, make, stages):
    result = fake(make(STEPS))
    assert (result.status, fake.ran) == ("succeeded", ["train", "evaluate"])
    steps = result.details["steps"]
    assert list(steps) == ["train", "evaluate", "promote"]
    assert result.artifact == steps["train"]["artifact"] == f"colours@{stages()['production'][:12]}"
    assert result.metrics["eval.exact_match"] == 0.5
    assert any("nothing is in production yet" in line for line in fake.messages)
    json.dumps(result.to_json())


def test_job_receives_outputs_of_its_dependency(fake, make):
    seen = []
    run = fake.run
    fake.run = lambda job, **options: (seen.append(job), run(job, **options))[1]
    result = fake(make(STEPS))
    assert seen[1].targets[0].adapter == result.artifact
    assert seen[1].name == "release.evaluate" and seen[1].storage is not None


def test_independent_steps_run_concurrently_within_limits(fake, make):
    both = {name: {"job": TRAIN} for name in ("a", "b")}
    fake.meets = dict.fromkeys(both, threading.Barrier(2))
    assert fake(make(both)).status == "succeeded"
    running, num_running = set[str](), []

    def counted(name):
        running.add(name)
        num_running.append(len(running))
        running.discard(name)

    fake.meets, fake.before = {}, {name: lambda name=name: counted(name) for name in both}
    for fields, more in (({"max_concurrent_steps": 1}, {}), ({}, {"has_capacity": lambda job, others: False})):
        fake(make(both, name=f"one-{len(more)}", **fields), **more)
        assert fake.ran == ["a", "b"] and set(num_running) == {1}


def test_regression_fails_gate_and_leaves_production(fake, make, stages):
    fake(make(STEPS))
    before, fake.score = stages(), 0.4
    result = fake(make(with_rate(0.1)))
    assert result.status == "failed" and stages() == before
    assert result.details["steps"]["promote"]["state"] == "waiting"
    (why,) = result.details["failed"]
    assert why.startswith("evaluate: does not pass `eval.exact_match >= production.eval.exact_match`: 0.4 against 0.5")
    (verdict,) = result.details["steps"]["evaluate"]["gate"]
    assert (verdict["value"], verdict["bound"], verdict["version"]) == (
        0.4,
        0.5,
        f"colours@{before['production'][:12]}",
    )
    assert any(
        "does not pass `eval.exact_match >= production.eval.exact_match`: 0.4 against 0.5" in one
        for one in fake.messages
    )
    assert fake(make(with_rate(0.1))).status == "failed" and fake.ran == []
    other = {**with_rate(0.1), "evaluate": {"job": EVALUATE, "gate": ["eval.exact_match >= 0.4", "eval.loss < 1"]}}
    assert fake(make(other)).status == "failed" and stages() == before

    gate = "eval.exact_match >= production.eval.exact_match - 0.2"
    lower = {**with_rate(0.1), "evaluate": {"job": EVALUATE, "gate": [gate, "eval.loss < 1"]}}
    assert fake(make(lower)).status == "succeeded" and fake.ran == []
    assert stages() != before


def test_completed_steps_and_passed_gates_are_not_repeated(fake, make, stages):
    stricter = {**STEPS, "evaluate": {"job": EVALUATE, "gate": ["eval.exact_match > production.eval.exact_match"]}}
    assert fake(make(stricter)).status == "succeeded"
    again = fake(make(stricter))
    assert (again.status, fake.ran) == ("already-done", [])


def test_a_pipeline_that_runs_again_has_not_succeeded_yet(fake, make):
    job = make(STEPS)
    fake(job)
    states = []
    fake.before["train"] = lambda: states.append(find_run(open_store(job.storage), job.name).state)
    fake(make(with_rate(0.1)))
    assert states in (["running"], ["unfinished"])


def test_changed_step_reruns_with_its_dependents(fake, make):
    steps = {
        **STEPS,
        "other": {"job": {**TRAIN, "output": {"artifact": "others"}}},
        "last": {"job": TRAIN, "after": ["evaluate"]},
    }
    fake(make(steps))
    assert fake(make({**steps, "train": with_rate(0.1)["train"]})).status == "succeeded"
    assert fake.ran == ["train", "evaluate", "last"]
    placed = {"job": {**TRAIN, "train": {"learning_rate": 0.1}, "resources": {"cpus_per_worker": 3}}}
    assert fake(make({**steps, "train": placed})).status == "already-done"


@pytest.mark.parametrize("killed", ["train", "evaluate"])
def test_resume_after_kill_starts_at_interrupted_step(fake, make, stages, killed):
    class KillError(BaseException):
        pass

    def dies():
        raise KillError

    whole = fake(make(STEPS, name="whole"))
    fake.before[killed] = dies
    with pytest.raises(KillError):
        fake(make(STEPS))
    fake.before.clear()
    result = fake(make(STEPS))
    assert fake.ran == ["train", "evaluate"][["train", "evaluate"].index(killed) :]
    assert (result.status, result.artifact) == ("succeeded", whole.artifact)


def test_failed_step_ends_pipeline_after_running_steps_finish(fake, make):
    steps = {"bad": {"job": TRAIN}, "good": {"job": TRAIN}, "next": {"job": TRAIN, "after": ["good"]}}

    def fails():
        raise DataError("rows.jsonl:3", "bad row")

    fake.before["bad"], fake.meets = fails, dict.fromkeys(("bad", "good"), threading.Barrier(2))
    fake.before["good"] = lambda: wait_until(
        lambda: any("bad: failed" in line for line in fake.messages), "the failure"
    )
    result = fake(make(steps))
    found = {name: one["state"] for name, one in result.details["steps"].items()}
    assert (result.status, found) == ("failed", {"bad": "failed", "good": "succeeded", "next": "waiting"})
    assert "rows.jsonl:3: bad row" in result.details["steps"]["bad"]["error"]
    fake.before, fake.meets = {}, {}
    assert fake(make(steps)).status == "succeeded" and fake.ran == ["bad", "next"]


def test_stop_request_starts_no_further_step(fake, make):
    asked = []
    fake.before["train"] = lambda: asked.append(True)
    result = fake(make(STEPS), stop=lambda: bool(asked))
    assert (result.status, fake.ran) == ("stopped", ["train"])

    def interrupted():
        raise KeyboardInterrupt

    fake.before = {"evaluate": interrupted}
    result = fake(make(STEPS))
    assert (result.status, fake.ran) == ("stopped", ["evaluate"])
    assert result.details["steps"]["evaluate"]["state"] == "stopped"


def test_conflicting_run_of_a_step_is_restarted(fake, make):
    run, restarts = fake.run, []

    def strict(job, *, restart=False):
        restarts.append(restart)
        if not restart:
            raise RunConflictError(f"run `{job.name}`", "already exists with different settings", hint=RESTART_HINT)
        return run(job)

    fake.run = strict
    assert fake(make({"train": {"job": TRAIN}})).status == "succeeded" and restarts == [False, True]


def test_gate_on_metric_missing_in_production_fails_before_any_step(fake, make):
    fake(make({"train": {"job": TRAIN}, "promote": PROMOTE}, name="earlier"))
    with pytest.raises(ConfigError, match="in production has no such metric"):
        fake(make({"train": {"job": TRAIN, "gate": ["train.loss < production.train.loss"]}}))
    assert fake.ran == []


def test_report_shows_every_step_and_escapes_user_text(fake, make):
    steps = {"train": {"job": TRAIN}, "evaluate": {"job": EVALUATE}}
    job = make(steps)

    def fails():
        raise DataError("<b>rows</b>", "bad row")

    fake.before["evaluate"] = fails
    (run_folder(job).with_name("release.train")).mkdir(parents=True)
    (run_folder(job).with_name("release.train") / "report.html").touch()
    fake(job)
    text = (run_folder(job) / "report.html").read_text(encoding="utf-8")
    assert "&lt;b&gt;rows&lt;/b&gt;" in text and "<b>rows" not in text
    assert 'href="../release.train/report.html"' in text and text.count("<rect") == 2


def test_corrupt_step_record_is_reported(fake, make):
    job = make({"train": {"job": TRAIN}})
    fake(job)
    path = run_folder(job) / "steps" / "train.json"
    path.write_text("[]", encoding="utf-8")
    with pytest.raises(ArtifactError, match="not a step record"):
        fake(job)


@pytest.mark.parametrize("target", ["${steps.train.artifact}", "colours"])
def test_endpoint_makes_no_first_promotion_until_the_gate_passes(fake, make, stages, target):
    def make_gated(minimum: float):
        evaluation = EVALUATE | {"targets": [{"label": "tuned", "adapter": target}]}
        step = {"job": evaluation, "gate": [f"eval.exact_match >= {minimum}"], "after": ["train"]}
        return make({"train": {"job": TRAIN}, "evaluate": step})

    strict = make_gated(0.9)
    tree = {"name": "chat", "model": {"source": "artifact:colours@production"}, "initialize_stages": True}
    endpoint = ServeJob.model_validate(tree | {"storage": strict.storage})
    assert fake(strict).status == "failed"
    with pytest.raises(ArtifactError, match="`evaluate` in pipeline `release`"):
        initialize_stages(endpoint)
    assert stages() == {}

    assert fake(make_gated(0.1)).status == "already-done"
    initialize_stages(endpoint)
    assert "production" in stages()


def test_promotion_names_an_endpoint_that_cannot_follow(fake, make, caplog):
    job = make(STEPS)
    LeaseHolder(open_store(job.storage), "helpdesk", "gateway").hold(["colours@0123456789ab"], ["colours@production"])
    assert fake(job).status == "succeeded"
    assert "`helpdesk`" in caplog.text


def test_gates_and_promotions_are_in_the_audit_log_once(fake, make):
    fake(make(STEPS))
    fake(make(STEPS))
    fake.score = 0.1
    job = make(with_rate(0.1))
    fake(job)
    entries = list(AuditLog(open_store(job.storage)).read())
    actions = ["artifact.register", "gate.pass", "artifact.promote", "artifact.register", "gate.fail"]
    assert [entry.action for entry in entries] == actions
    assert entries[-1].target == entries[-2].target and "0.1 against" in entries[-1].details["gates"][0]


@pytest.mark.parametrize("folder", ["adapter", "trials/one/adapter"])
def test_weights_that_a_step_names_in_a_run_are_downloaded(fake, make, bucket, folder):
    for name in (folder, "other"):  # as by a worker on another machine
        open_store(bucket).put(f"runs/release.train/{name}/weights.safetensors", b"weights")
    targets = [{"label": "tuned", "adapter": "${steps.train.run}/" + folder}]
    job = make({"train": {"job": TRAIN}, "evaluate": {"job": {**EVALUATE, "targets": targets}}}, storage=bucket)
    run = run_folder(job).with_name("release.train")
    found = []
    fake.before["evaluate"] = lambda: found.extend(run.rglob("*.safetensors"))

    assert fake(job).status == "succeeded"
    assert found == [run / folder / "weights.safetensors"]
    assert fake(job).status == "already-done"
