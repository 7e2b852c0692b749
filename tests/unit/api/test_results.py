"""A result shows the terminal's summary in a notebook, with steps that work there, and names rows by their index."""

import html
import pickle
import re
import sys
from types import SimpleNamespace

import pandas as pd
import pytest

import lmray
from lmray.api.location import Location
from lmray.context import Result
from lmray.errors import ArtifactError
from lmray.evaluate.error_table import ErrorRow, ErrorTable, save_error_table
from lmray.evaluate.row_places import RowPlace, make_place_cell, shorten_files
from lmray.evaluate.suspect_labels import SuspectLabel, save_suspect_labels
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


@pytest.fixture
def run_on(monkeypatch):
    """Runs a job on `data` without training. Its errors and suspects are the rows 3 and 1 of their sources."""

    def run(data: object, *, is_uploaded: bool = False) -> lmray.JobResult:
        def launch(job, **options) -> Result:
            def list_places(sources):
                return [("rows.jsonl" if is_uploaded else one.source, row) for one in sources for row in (3, 1)]

            folder = open_store().root / "runs/router"
            folder.mkdir(parents=True, exist_ok=True)
            held_out = (job.data.eval and job.data.eval.sources) or job.data.train
            errors = [ErrorRow(file, row, "prompt", "a") for file, row in list_places(held_out)]
            sheet = save_error_table(ErrorTable("loss", "min", errors), folder, "tuned")
            suspects = [SuspectLabel(file, row, "a", "b", 1.0, "=1") for file, row in list_places(job.data.train)]
            save_suspect_labels(folder, suspects)
            details = {"error_sheets": {"tuned": sheet}, "baselines": {"suspects": {}}}
            return Result("succeeded", str(folder), details=details)

        monkeypatch.setitem(sys.modules, "lmray.api.runner.run", SimpleNamespace(run=launch))
        return lmray.run(JOB | {"data": data})

    return run


def make_frame(index, text: str = "text") -> pd.DataFrame:
    return pd.DataFrame({"text": [f"{text} {number}" for number in range(3)], "label": "a"}, index=index)


def test_an_index_with_a_repeated_label_selects_no_other_rows(run_on):
    frame = make_frame([0, 1, 0])
    errors = run_on(frame).read_errors()
    assert list(frame.iloc[errors.row - 1]["text"]) == ["text 2", "text 0"]
    with pytest.raises(KeyError):
        frame.loc[errors.index]


def test_the_summary_of_an_archived_run_names_the_archive():
    runs = open_store().root / "runs"
    for name, key in (("router.1", "first"), ("router", "second")):
        (runs / name).mkdir(parents=True)
        (runs / name / "result.json").write_text(f'{{"details": {{"run_key": "{key}"}}}}', encoding="utf-8")
    result = lmray.JobResult("succeeded", str(runs / "router"), details={"run_key": "first"})
    assert f"{runs}/router.1/report.html" in repr(result)


def test_errors_and_suspects_have_the_index_that_their_frame_had_at_the_run(run_on):
    levels = pd.MultiIndex.from_tuples([("a", 1), ("a", 2), ("b", 1)], names=["site", "number"])
    indexes = [pd.Index([70, 2, 31]), pd.Index(["x", "y", "z"]), levels, pd.date_range("2026-01-01", periods=3)]
    results = [run_on(make_frame(index)) for index in indexes[:2]]  # the same rows, and so the same snapshot
    assert [list(result.read_errors().index) for result in results] == [[31, 70], ["z", "x"]]

    for index in indexes:
        result = pickle.loads(pickle.dumps(run_on(make_frame(index))))
        for rows in (result.read_errors(), result.read_suspects()):
            pd.testing.assert_index_equal(rows.index, index[[2, 0]])
            assert rows["row"].tolist() == [3, 1]
    assert result.read_suspects()["input"].tolist() == ["=1", "=1"]


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_errors_have_the_validation_frames_index_and_suspects_the_training_frames(run_on, is_uploaded):
    data = {"train": make_frame([7, 8, 9]), "eval": make_frame([*"xyz"], "other")}
    result = run_on(data, is_uploaded=is_uploaded)
    assert list(result.read_errors().index) == ["z", "x"]
    assert list(result.read_suspects().index) == [9, 7]


def test_a_row_that_is_in_no_frame_gets_no_label_of_one(run_on):
    frame = make_frame([7, 8, 9])
    assert list(run_on([frame, "/rows.csv"]).read_suspects().index) == [9, 7, None, None]
    assert list(run_on(lmray.dataset(frame.to_dict("records"))).read_errors().index) == [0, 1]

    with pytest.raises(ArtifactError, match="no suspect labels"):
        make_result(Location.here()).read_suspects()


def test_a_report_names_a_row_from_memory_by_its_position():
    rows = [RowPlace(lmray.dataset(make_frame([7, 8, 9])), 3), RowPlace("/data/own.jsonl", 3)]
    assert [make_place_cell(row, shorten_files(rows)).text for row in rows] == ["iloc[2]", "own.jsonl:3"]
