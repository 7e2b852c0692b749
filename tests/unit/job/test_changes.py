"""The resume check compares content, not locations."""

from __future__ import annotations

import json

import pytest

from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.job.changes import check_same_plan, list_changes
from lmray.job.ending import flatten_fields

JOB = TrainJob.model_validate({"name": "one", "model": {"source": "m"}, "data": {"train": [{"source": "a.jsonl"}]}})


def plan(key: str, source: str = "a.jsonl", *, steps: int = 4, digest: str = "d") -> dict:
    data = [{"source": source, "weight": 1.0}]
    fields = {"model.source": source, "data.train": data, "train.max_steps": steps, "train.seed": 0}
    return {"run_key": key, "name": "one", "fields": fields, "model": {"digest": "m"}, "data": {"digest": digest}}


def test_same_data_at_another_path_resumes(tmp_path):
    check_same_plan(plan("x"), plan("y", "/elsewhere/a.jsonl"), JOB, tmp_path)


def test_changed_data_at_same_path_is_rejected(tmp_path):
    with pytest.raises(ConfigError, match="different data") as caught:
        check_same_plan(plan("x"), plan("y", digest="e"), JOB, tmp_path)
    assert "--restart" in str(caught.value)


def test_more_steps_on_finished_run_hints_at_training_from_artifact(tmp_path):
    (tmp_path / "result.json").write_text(json.dumps({"artifact": "mine@0123456789ab"}))
    with pytest.raises(ConfigError, match=r"train\.max_steps: 4 -> 8") as caught:
        check_same_plan(plan("x"), plan("y", steps=8), JOB, tmp_path)
    assert "`name=one-2 model.source=artifact:mine@0123456789ab`" in str(caught.value)
    with pytest.raises(ConfigError) as caught:
        check_same_plan(plan("x"), plan("y", digest="e"), JOB, tmp_path)
    assert "artifact:" not in str(caught.value)


def test_switching_a_section_on_with_its_defaults_is_a_change():
    job = JOB.changed({"train.weight_averaging": {}})
    now = flatten_fields(dump(job))
    assert "train.weight_averaging.last_fraction" in list_changes(flatten_fields(dump(JOB)), job, now=now)

    unknown = {key: value for key, value in now.items() if not key.startswith("train.weight_averaging")}
    assert list_changes(unknown, job, now=now) and not list_changes(unknown, JOB, now=flatten_fields(dump(JOB)))


def test_equal_keys_decide_nothing(tmp_path):
    with pytest.raises(ConfigError, match=r"train\.max_steps: 4 -> 8"):
        check_same_plan(plan("x"), plan("x", steps=8), JOB, tmp_path)


def test_an_ignored_field_within_a_list_may_differ(tmp_path):
    def embed(mapping: dict | None, digest: str = "d") -> dict:
        return plan("x", digest=digest) | {"fields": {"data.train": [{"source": "a.csv", "mapping": mapping}]}}

    check_same_plan(embed(None), embed({"name": "retrieval"}), JOB, tmp_path, ignore=["*.mapping"])
    with pytest.raises(ConfigError, match="mapping: None -> retrieval"):
        check_same_plan(embed(None), embed({"name": "retrieval"}, "e"), JOB, tmp_path, ignore=["*.mapping"])
