"""The details of a stored result get the type of their kind of job."""

import pytest

from lmray.result_details import (
    BatchDetails,
    EvaluationDetails,
    FederationDetails,
    ModelDetails,
    PipelineDetails,
    SweepDetails,
    TrainingDetails,
    parse_details,
)


@pytest.mark.parametrize(
    ("details", "expected"),
    [
        ({"run_key": "k", "of_a_later_release": 1}, TrainingDetails(run_key="k")),
        ({"run_key": "k", "rounds": 3, "round": 2}, FederationDetails(run_key="k", rounds=3, round=2)),
        ({"trials": 0}, SweepDetails()),
        ({"steps": {}, "failed": ["gate"]}, PipelineDetails(failed=["gate"])),
        ({"targets": {"a": {}}, "worse": None}, EvaluationDetails(targets={"a": {}})),
        ({"data": "rows.jsonl"}, BatchDetails(data="rows.jsonl")),
    ],
)
def test_details_tell_their_kind_and_lack_nothing(details, expected):
    assert parse_details(details) == expected


def test_the_kind_says_which_folder_is_the_result():
    folders = {"adapter": "run/adapter", "model": "run/quantized"}
    assert ModelDetails.from_json(folders | {"kind": "model"}).folder == "run/quantized"
    assert ModelDetails.from_json(folders | {"kind": "adapter"}).folder == "run/adapter"
    assert not ModelDetails.from_json(None).folder


@pytest.mark.parametrize(
    "written",
    [
        {"trials": 0},
        {"trials": 2, "failures": [{"cause": "oom"}], "unknown": []},
        {"data": "rows.jsonl", "dropped": {}},
        {"kind": "adapter", "adapter": "/a", "parents": [], "origin": {}, "micro_batch": 2, "deltas": {}},
        {"targets": {"a": {}}, "rows": 0, "seen_rows": {}, "intervals": {}, "deltas": {}, "versions": {"a": "a@1"}}
        | {"worse": []},
    ],
)
def test_details_are_written_with_the_empty_fields_that_scripts_read(written):
    assert parse_details(written).to_json() == written
