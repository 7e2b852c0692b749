"""Jobs that run in another working directory than they were written in."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from lmray.config import Document, decode
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, PipelineJob, Promotion, ServeJob, Step
from lmray.on_ray.jobs.absolute_paths import make_paths_absolute
from lmray.testing.jobs import tiny_job


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_relative_paths_become_absolute(job, tiny_data, tmp_path):
    fetched = ["pypi:bfcl-eval", "hf:owner/name:train", "python:pydoc_data.topics"]
    (tmp_path / "dataset_info.json").write_text("{}", encoding="utf-8")
    mine = (tiny_data.name, "*.jsonl", "dataset_info.json:alpaca")
    sources = [{"source": text} for text in (*mine, *fetched)]
    moved = make_paths_absolute(job(data__train=sources).changed({"storage": "s"}), folder=tiny_data.parent)
    assert [one.source for one in moved.data.train] == [*(str(tmp_path / name) for name in mine), *fetched]
    assert Path(moved.storage).is_absolute()


def test_missing_relative_path_is_refused(job, tmp_path):
    with pytest.raises(ConfigError, match=r"data\.train\.0\.source: relative path `gone.jsonl`") as caught:
        make_paths_absolute(job(data__train=[{"source": "gone.jsonl"}]), folder=tmp_path)
    assert "every node sees" in str(caught.value)
    with pytest.raises(ConfigError, match=r"model\.source"):
        make_paths_absolute(job(model__source="./gone"), folder=tmp_path)


def test_pipeline_steps_become_absolute_and_references_stay(job, tiny_data, tmp_path):
    train = job(data__train=[{"source": tiny_data.name}], output={"artifact": "x"})
    steps = {"train": Step(job=train), "last": Step(promote=Promotion(artifact="${steps.train.artifact}"))}
    again = job(model__source="artifact:${steps.last.artifact}", data__train=[{"source": "${steps.train.run}/rows"}])
    pipeline = PipelineJob(name="p", storage=train.storage, steps={**steps, "again": Step(job=again)})
    moved = make_paths_absolute(pipeline, folder=tiny_data.parent)
    assert moved.steps["train"].job.data.train[0].source == str(tiny_data)
    assert (moved.steps["last"], moved.steps["again"]) == (pipeline.steps["last"], pipeline.steps["again"])


def test_names_stay_and_home_folders_are_not_made_relative(job, tmp_path):
    moved = make_paths_absolute(
        job(model__source="smollm2-135m", data__train=[{"source": "~/x.jsonl"}]), folder=tmp_path
    )
    assert moved.model.source == "smollm2-135m" and moved.data.train[0].source == str(Path.home() / "x.jsonl")


def test_paths_of_other_kinds_are_found_too(job, tmp_path):
    (tmp_path / "keys").write_text("k")
    sharding = {"name": "deepspeed", "config": "keys"}
    moved = make_paths_absolute(job(sharding=sharding, data__train=[{"source": "pypi:x"}]), folder=tmp_path)
    assert moved.sharding.config == str(tmp_path / "keys")
    (tmp_path / "adapter").mkdir()
    tree = {"name": "s", "model": {"source": "m"}, "engine": "native"}
    tree["http"] = {"api_keys_file": "keys", "admin_keys_file": "keys"}
    http = make_paths_absolute(decode(ServeJob, Document("s", tree)), folder=tmp_path).http
    assert http.api_keys_file == http.admin_keys_file == str(tmp_path / "keys")
    text = """
    name: e
    model: {source: m}
    data: {train: [{source: "pypi:x"}], eval: {sources: [{source: keys}]}}
    targets: [{label: base}, {label: a, adapter: adapter}, {label: b, adapter: kept@production},
      {label: c, model: adapter}, {label: d, model: "artifact:kept"}]
    evaluate: {tasks: [loss, {name: lm_eval, tasks: mine, include_path: adapter}]}
    """
    moved = make_paths_absolute(decode(EvaluateJob, Document("e", yaml.safe_load(text))), folder=tmp_path)
    assert moved.data.eval.sources[0].source == str(tmp_path / "keys")
    adapters, models = (
        [None, str(tmp_path / "adapter"), "kept@production"],
        [str(tmp_path / "adapter"), "artifact:kept"],
    )
    assert [target.adapter for target in moved.targets[:3]] == adapters
    assert [target.model for target in moved.targets[3:]] == models
    assert moved.evaluate.tasks[1].include_path == str(tmp_path / "adapter")
