"""A result shows the terminal's summary in a notebook, with steps that work there."""

import html
import re
from types import SimpleNamespace

import pytest

import lmray
from lmray.api.location import Location
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store

JOB = {"kind": "train", "name": "router", "model": "owner/model", "data": "/rows.csv"}
LOSS = {"eval.accuracy": {"delta": -0.5, "low": -0.7, "high": -0.3, "num_examples": 20}}
LINEAR = {
    "metrics": {"eval.accuracy": 0.9},
    "deltas": {"tuned": LOSS},
    "metric": "eval.accuracy",
    "verdicts": {"tuned": "worse"},
}
NEXT_RUN = {"purpose": "train twice as long", "overrides": {"name": "router-longer", "train.max_steps": "40"}}
DETAILS = {
    "intervals": {"tuned": {"eval.accuracy": {"low": 0.2, "high": 0.6, "num_examples": 20}}},
    "baselines": {"scores": {"linear classifier": LINEAR}, "failed": {}, "next": NEXT_RUN},
}


def make_result(location: Location, run: str = "/runs/router", artifact: str = "router@1", **details):
    metrics = {"eval.accuracy": 0.4, "train.mfu": 0.1}
    result = lmray.JobResult("succeeded", run, artifact, metrics, details=DETAILS | details, location=location)
    result._history = []
    return result


def find_call(result: lmray.JobResult, start: str) -> str:
    codes = map(html.unescape, re.findall(r"<code>(.*?)</code>", result._repr_html_()))
    (call,) = [code for code in codes if code.startswith(start)]
    return call


def test_a_notebook_and_the_repl_get_the_summary():
    warnings = [f"https://ann:hunter2@host/{number}.csv is odd" for number in range(5)]
    result = make_result(Location.here(), warnings=warnings)
    for shown in (result._repr_html_(), repr(result)):
        assert "0.4 [0.2, 0.6]" in shown
        assert "worse than the linear classifier" in shown
        assert "/runs/router/report.html" in shown
        assert "mfu" not in shown and "hunter2" not in shown
    assert result._repr_html_().count("is odd") == 5


def test_the_suggested_promotion_works_in_the_results_own_store(tmp_path):
    registry = Artifacts(open_store(str(tmp_path / "it's <own>")))
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter/adapter_config.json").write_text("{}")
    version = registry.register("router", tmp_path / "adapter", base={})

    result = make_result(Location.here(registry.store.location), artifact=version.ref)
    eval(find_call(result, "lmray.open_model"), {"lmray": lmray})
    assert registry.stages("router") == {"production": version.id}


@pytest.mark.parametrize("address", [None, "http://127.0.0.1:8265"])
def test_the_suggested_run_starts_the_changed_job_where_the_first_ran(tmp_path, address):
    (tmp_path / "job.yaml").write_text(str(JOB))
    started = []

    def start(job, address=None):
        started.append((job.name, job.train.max_steps, address))
        return SimpleNamespace(result=lambda: None)

    call = find_call(make_result(Location(address, None), str(tmp_path)), "lmray.submit" if address else "lmray.run")
    names = {"lmray": SimpleNamespace(load=lmray.load, run=start, submit=start)}
    eval(call, names | {"job": lmray.load(tmp_path / "job.yaml")})
    assert started == [("router-longer", 40, address)]
