"""`lmray endpoints` against a fake dashboard: what it prints, and its errors."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lmray.cli import main
from lmray.errors import ArtifactError
from lmray.on_ray.cluster_state import JOBS_PATH
from lmray.on_ray.serve import remote
from lmray.on_ray.serve_state import SERVE_PATH
from tests.on_ray.test_serve_state import application, deployment, details, endpoint, submission

CONFIGS = Path(__file__).parents[3] / "configs"


@pytest.fixture
def dashboard(monkeypatch) -> dict[str, Any]:
    """Responses by path."""
    engines = application(None, engine=deployment("RUNNING", autoscaling_config={"min_replicas": 0, "max_replicas": 4}))
    running = details(old=endpoint("/old", "a"), kube=endpoint("/", source="declarative"), **{"old:a": engines})
    responses = {SERVE_PATH: running, JOBS_PATH: [submission("old-1", "old", "RUNNING")]}
    monkeypatch.setattr(remote, "connect", lambda address: SimpleNamespace(get_address=lambda: "http://head:8265"))
    monkeypatch.setattr(remote, "query_dashboard", lambda client, path: responses.get(path))
    return responses


def run(capsys, *words: Any, exits: int = 0) -> list[str]:
    with pytest.raises(SystemExit) as exit_info:
        main(["endpoints", *map(str, words)])
    out, err = capsys.readouterr()
    assert exit_info.value.code == exits, err
    return [" ".join(line.split()) for line in (err if exits else out).splitlines()]


def ended(status: str, logs: str = "", **methods: Any) -> Any:
    return SimpleNamespace(id="job-1", status=lambda: status, logs=lambda: logs, **methods)


def test_list_and_status_are_tables(dashboard, capsys):
    assert run(capsys, "list")[1:] == [
        "kube running http://127.0.0.1:8000 - -",
        "old running http://127.0.0.1:8000/old old-1 a",
    ]
    assert run(capsys, "status", "old")[-2:] == ["(gateways) healthy 1 2 2", "a healthy 1 0 4"]


@pytest.mark.parametrize(
    ("words", "found"),
    [
        (("status", "olt"), "allowed: kube, old hint: did you mean `old`?"),
        (("stop", "kube"), "is deployed by a Serve config"),
        (("update", CONFIGS / "serve" / "demo.yaml"), "`lmray submit CONFIG` starts an endpoint"),
        (("update", CONFIGS / "train" / "demo.yaml"), "is a job of kind `train`"),
    ],
)
def test_bad_input_submits_nothing(dashboard, capsys, words, found):
    assert found in " ".join(run(capsys, *words, exits=2))


def test_dashboard_without_ray_serve_is_reported(dashboard, capsys):
    del dashboard[SERVE_PATH]
    assert f"does not answer {SERVE_PATH}" in run(capsys, "list", exits=1)[0]


def test_control_job_that_crashes_is_reported_with_its_log(dashboard, capsys, monkeypatch):
    monkeypatch.setattr(remote, "_submit_control_job", lambda *_: ended("failed", "Traceback"))
    assert "`lmray jobs logs job-1`" in run(capsys, "stop", "old", exits=1)[-1]


def test_error_of_a_new_driver_is_the_error_of_the_update(dashboard, capsys, monkeypatch):
    def fail() -> None:
        raise ArtifactError("model", "is gone")

    dashboard[JOBS_PATH] = []
    monkeypatch.setattr(remote, "submit", lambda job, address: ended("failed", result=fail))
    monkeypatch.setattr(remote, "_submit_control_job", lambda *_: ended("stopped"))
    assert run(capsys, "update", CONFIGS / "serve" / "demo.yaml", "name=old", exits=2)[-1] == "error: model: is gone"
