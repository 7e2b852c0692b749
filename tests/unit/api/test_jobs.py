"""`lmray.new_job`, `check` and `run` do what the commands do, and their results display safely."""

import asyncio
import json
import pickle
from dataclasses import asdict, replace
from urllib.parse import unquote

import pandas as pd
import pytest

import lmray
from lmray.api.jobs import list_sources, read_job
from lmray.api.location import Location
from lmray.api.results import MAX_POINTS, draw_losses
from lmray.cli import main
from lmray.common.logs import get_logger
from lmray.config import dump
from lmray.context import Result
from lmray.errors import ConfigError, DataError
from lmray.job import KINDS
from lmray.testing.jobs import tiny_rows
from lmray.train.choices import choose_values

DEMO = "configs/train/demo.yaml"
MARKUP = "<script>alert(1)</script>"


def test_every_job_class_is_public():
    for cls in KINDS.values():
        assert cls.__name__ in dir(lmray)
        assert getattr(lmray, cls.__name__) is cls


def test_run_takes_a_path_or_a_dict_also_in_a_running_loop(monkeypatch):
    jobs = []

    async def launch(job):
        jobs.append(job)
        return Result("succeeded", "")

    async def cell():
        loop = asyncio.get_running_loop()
        results = [lmray.run(DEMO), lmray.run(dump(lmray.load(DEMO)))]
        assert asyncio.get_running_loop() is loop
        return results

    monkeypatch.setattr("lmray.api.runner.run.run", lambda job, **options: asyncio.run(launch(job)))
    results = asyncio.run(cell())
    assert [Result("succeeded", "")] * 2 == pickle.loads(pickle.dumps(results))
    assert list(map(dump, jobs)) == [dump(lmray.load(DEMO))] * 2
    with pytest.raises(ConfigError, match="new_job"):
        lmray.run(tiny_rows())


def test_a_result_has_the_warnings_that_its_run_has_logged(monkeypatch):
    def launch(job, **options):
        get_logger("lmray.example").warning("the disk is nearly full")
        return Result("succeeded", "runs/demo")

    monkeypatch.setattr("lmray.api.runner.run.run", launch)
    assert lmray.run(DEMO).details["warnings"] == ["the disk is nearly full"]


def test_new_job_refuses_an_override_without_a_value():
    with pytest.raises(ConfigError, match=r"`train\.max_steps` is not `SECTION\.FIELD=VALUE`"):
        lmray.new_job("rows.csv", overrides="train.max_steps")


def test_a_result_converts_like_a_plain_one():
    plain = Result("succeeded", "", "router@1", {"eval.loss": 0.5})
    result = lmray.JobResult.from_result(plain, Location("http://cluster.invalid:8265", None))
    assert result.history == []
    assert json.dumps(vars(result)) == json.dumps(vars(plain))
    assert Result(**asdict(result)) == plain
    assert type(result)(**result.to_json()) == plain
    assert replace(result, seconds=1) == replace(plain, seconds=1)
    for protocol in (0, pickle.HIGHEST_PROTOCOL):
        assert pickle.loads(pickle.dumps(result, protocol)).location == result.location


def test_a_dict_extends_a_file_whose_data_lies_beside_it(tmp_path):
    parent = tmp_path / "parent.yaml"
    tree = {"kind": "train", "name": "a", "model": {"source": "owner/model"}, "method": "sft", "adapter": "lora"}
    parent.write_text(json.dumps(tree | {"data": {"train": [{"source": "rows.jsonl"}]}}))
    (tmp_path / "rows.jsonl").touch()
    assert read_job({"extends": parent, "name": "b"}) == lmray.load(parent, "name=b")

    with pytest.raises(ConfigError, match=r"data\.max_length: .*DataFrame"):
        read_job({"extends": parent, "data": {"max_length": pd.DataFrame(tiny_rows())}})


def test_new_job_is_what_the_command_writes(tiny_model, tmp_path, capsys):
    rows = [{"prompt": f"{MARKUP} {number}", "completion": f"It is {number}."} for number in range(12)]
    job = lmray.new_job(rows, model=tiny_model)
    with pytest.raises(SystemExit):
        main(["new", "train", lmray.dataset(rows), f"--model={tiny_model}", f"--name={job.name}"])
    (tmp_path / "job.yaml").write_text(capsys.readouterr().out)
    assert job == choose_values(lmray.load(tmp_path / "job.yaml")).changed({"data.over_long": "drop"})

    plan = lmray.check(job)
    assert json.loads(json.dumps(plan.details))["steps"] > 0
    assert "alert(1)" in plan._repr_html_()
    assert MARKUP not in plan._repr_html_()


def test_a_list_of_texts_is_not_taken_for_paths(tmp_path, monkeypatch):
    with pytest.raises(DataError, match="list of texts"):
        lmray.new_job(["A long text. " * 30, "Another?"])

    monkeypatch.chdir(tmp_path)
    (tmp_path / "my rows.csv").touch()
    sources = ["my rows.csv", "my *.csv", "/cluster/my rows.csv", "s3://bucket/my rows.csv"]
    assert list_sources(sources) == sources


def test_a_users_text_stays_text():
    details = {"trials": 1, "best": MARKUP, "conclusion": MARKUP, "values": {MARKUP: MARKUP}, "warnings": [MARKUP]}
    result = lmray.JobResult("succeeded", MARKUP, MARKUP, {MARKUP: 1.0}, details=details, location=Location.here())
    plan = lmray.Plan((MARKUP, f"data       {MARKUP}"), {"examples": [[{"text": MARKUP, "supervised": True}]]})
    assert "<script" not in result._repr_html_() + plan._repr_html_()


def test_a_long_curve_is_thinned_and_skips_what_is_no_number():
    events = [{"step": step, "train.loss": 1 / step} for step in range(1, 5000)]
    image = unquote(draw_losses([*events, {"step": 5000, "train.loss": float("nan")}]))
    assert MAX_POINTS / 2 < image.count(",") <= MAX_POINTS + 1
    assert "nan" not in image
