"""Metrics of runs, sweeps and jobs, and the dashboards' queries against a real Prometheus."""

from __future__ import annotations

import gc
import json
import re
import runpy
import subprocess
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
import ray
from ray.dashboard.modules.job.pydantic_models import DriverInfo
from ray.job_submission import JobDetails, JobStatus, JobType
from ray.util import metrics as ray_metrics

from lmray.on_ray.metrics import JobGauges, RefreshedGauges, RunGauges, SweepGauges
from lmray.on_ray.train.driver import train
from lmray.store.metrics.names import CLUSTER_METRICS
from lmray.store.storage.files import STOP_FILE
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.cluster.programs import require_program

DASHBOARDS = Path(__file__).parents[2] / "dashboards"


@pytest.fixture
def recorded(monkeypatch) -> dict[str, dict[tuple[str, ...], float]]:
    """Metric -> label values -> a gauge's last value or a counter's sum."""
    found: dict[str, dict[tuple[str, ...], float]] = defaultdict(dict)

    class Fake:
        def __init__(self, name: str, help: str, labels: tuple[str, ...]):
            assert (help and name in CLUSTER_METRICS) or f"{name}_total" in CLUSTER_METRICS
            self.name, self.labels = name, labels

        def set(self, value: float, labels: dict[str, str]) -> None:
            assert set(labels) == set(self.labels)
            found[self.name][tuple(labels[one] for one in self.labels)] = value

        def inc(self, value: float, labels: dict[str, str]) -> None:
            self.set(found[self.name].get(tuple(labels.values()), 0) + value, labels)

    monkeypatch.setattr(ray_metrics, "Gauge", Fake)
    monkeypatch.setattr(ray_metrics, "Counter", Fake)
    return found


def test_run_exports_progress_and_metrics(tmp_path, recorded):
    folder = tmp_path / "日本語"  # Ray's labels must be ASCII
    folder.mkdir()
    (folder / "plan.json").write_text('{"steps": 40}')
    gauges, run = RunGauges(folder), ("\\u65e5\\u672c\\u8a9e",)
    gauges.report(10, {"train.loss": 2.0, "train.samples": 80})
    gauges.report(20, {"train.loss": 1.5, "eval.loss": 1.75})
    last = {name: values[run] for name, values in recorded.items()}
    assert last.pop("lmray_train_left_seconds") >= 0
    steps = {"lmray_train_step": 20, "lmray_train_steps": 40}
    assert last == {**steps, "lmray_train_loss": 1.5, "lmray_eval_loss": 1.75}


def test_gauges_refresh_while_their_owner_lives(recorded):
    gauges = RefreshedGauges(("lmray_sweep_best",), ("run",))
    gauges.set("lmray_sweep_best", 0.5, {"run": "sweep"})
    recorded.clear()
    RefreshedGauges.refresh_all()
    assert recorded == {"lmray_sweep_best": {("sweep",): 0.5}}
    recorded.clear()
    del gauges
    gc.collect()
    RefreshedGauges.refresh_all()
    assert recorded == {}


def test_sweep_reports_empty_states_as_zero(recorded):
    gauges = SweepGauges("sweep")
    gauges.report(["unfinished", "unfinished"], None)
    assert "lmray_sweep_best" not in recorded
    gauges.report(["finished", "failed"], 0.5)
    states = {"unfinished": 0, "finished": 1, "failed": 1}
    assert recorded["lmray_sweep_trials"] == {("sweep", state): count for state, count in states.items()}
    assert recorded["lmray_sweep_best"] == {("sweep",): 0.5}


@pytest.mark.parametrize(("raised", "state"), [(None, "done"), (KeyboardInterrupt, "done"), (ValueError, "failed")])
def test_job_exports_its_outcome(recorded, raised, state):
    job, gauges = SimpleNamespace(name="job", kind="train"), JobGauges(list)
    with pytest.raises(raised) if raised else nullcontext(), gauges.track(job):
        assert recorded["lmray_jobs"] == {("job", "train", "running"): 1}
        if raised:
            raise raised
    assert recorded["lmray_jobs_ended"] == {("train", state): 1}


def submission(name: str, status: JobStatus, **more: Any) -> JobDetails:
    told = {"lmray.name": name, "lmray.kind": "sweep"}
    return JobDetails(type=JobType.SUBMISSION, status=status, entrypoint="", metadata=told, **more)


def test_running_job_reports_the_waiting_ones(recorded):
    driver = DriverInfo(id="1", node_ip_address="", pid="1")
    there = [
        submission("waits", JobStatus.RUNNING),
        submission("runs", JobStatus.RUNNING, driver_info=driver),
        submission("ended", JobStatus.STOPPED),
    ]
    gauges = JobGauges(lambda: there)
    gauges.report_waiting()
    assert recorded["lmray_jobs"] == {("waits", "sweep", "waiting"): 1}
    there.clear()
    gauges.report_waiting()
    assert recorded["lmray_jobs"] == {("waits", "sweep", "waiting"): 0}


def queries() -> dict[str, str]:
    """The query of each cluster panel, for all runs, except the GPU panels."""
    boards = [json.loads((DASHBOARDS / f"{name}.json").read_text(encoding="utf-8")) for name in ("train", "jobs")]
    asked = (
        (panel["title"], target["expr"]) for board in boards for panel in board["panels"] for target in panel["targets"]
    )
    return {
        title: re.sub(r"\$run\b", ".*", expression) for title, expression in asked if "gpu" not in expression.lower()
    }


@pytest.fixture
def ask(tmp_path):
    """Queries a Prometheus that scrapes the tests' Ray every second."""
    (node,) = ray.nodes()
    exporter = f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}"
    (tmp_path / "ray.json").write_text(json.dumps([{"targets": [exporter]}]))
    start, port = runpy.run_path(str(DASHBOARDS / "start.py")), free_port()
    settings = json.loads(start["prometheus_settings"](discovery=str(tmp_path / "ray.json"), interval="1s"))
    settings["scrape_configs"] = [one for one in settings["scrape_configs"] if one["job_name"] == "ray"]
    (tmp_path / "prometheus.yml").write_text(json.dumps(settings))
    command = start["prometheus_command"](require_program("prometheus"), tmp_path, port)

    def is_ready() -> bool:
        """While Prometheus starts, it first refuses connections, and then answers 503."""
        with suppress(httpx.TransportError):
            return httpx.get(f"http://127.0.0.1:{port}/-/ready").is_success
        return False

    def asked(query: str) -> list[Any]:
        response = httpx.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": query}, timeout=60)
        return response.raise_for_status().json()["data"]["result"]

    with open(tmp_path / "log", "wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            wait_until(is_ready, "the start of Prometheus")
            yield asked
        finally:
            process.terminate()


@pytest.mark.slow
def test_every_panel_finds_data(ray_cluster, ask, tmp_path):
    model, rows = tiny_model_folder(tmp_path / "model"), write_jsonl(tmp_path / "rows.jsonl", tiny_rows())
    changes = {"max_steps": 20_000, "eval_steps": 20, "save_steps": 1000}
    job = tiny_job(model, rows, tmp_path / "store", **{f"train__{key}": value for key, value in changes.items()})
    jobs = JobGauges(list)
    with pytest.raises(ValueError), jobs.track(job):
        raise ValueError
    with ThreadPoolExecutor(1) as pool, jobs.track(job):
        sweep = SweepGauges("sweep")  # its values are exported for as long as it lives
        sweep.report(["finished", "unfinished"], 0.5)
        running = pool.submit(train, job, progress=False)
        try:
            missing = queries()
            while missing:  # each as soon as Ray has exported it
                title, query = next(iter(missing.items()))
                wait_until(lambda query=query: ask(query) or running.done(), f"data for the panel {title}")
                assert not running.done(), running.result()
                del missing[title]
        finally:
            (run_folder(job) / STOP_FILE).touch()
        assert running.result().status == "stopped"
