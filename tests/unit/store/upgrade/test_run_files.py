"""The old forms of the records that every run has, and of a checkpoint's position."""

from __future__ import annotations

import json

import pytest

from lmray.errors import ArtifactError
from lmray.store.metrics.events import Attempt, EventLog, read_attempts
from lmray.store.metrics.save_cost import estimate_save_cost_s, record_commit
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import write_json
from lmray.store.upgrade.formats import FORMAT
from lmray.store.upgrade.run_files import upgrade_progress

POSITION = {"run_key": "key", "step": 7, "samples": 28, "seconds": 1.5}
RESULT = {"status": "succeeded", "run": "runs/a", "artifact": None, "metrics": {"eval.loss": 1.0}, "seconds": 2.0}


def test_a_bare_list_of_attempts_is_continued(tmp_path):
    write_json(tmp_path / "attempts.json", [{"attempt": 1, "after_step": 0, "world_size": 2, "reported": 0}])
    EventLog(tmp_path / "events.jsonl").begin_attempt(4, world_size=1)

    assert read_attempts(tmp_path) == [Attempt(1, 0, 2, 0), Attempt(2, 4, 1, 0)]
    assert json.loads((tmp_path / "attempts.json").read_bytes())["format"] == FORMAT


def test_a_bare_list_of_commits_is_continued(tmp_path):
    write_json(tmp_path / "commits.json", [{"seconds": 30.0, "world_size": 1}])
    record_commit(tmp_path, 1.0, world_size=1)
    assert estimate_save_cost_s(tmp_path) == 30


def test_the_first_checkpoints_held_only_a_position():
    upgraded = upgrade_progress(POSITION, "progress.json", was_sharded_qlora_on_gpus=lambda: False)
    assert upgraded == POSITION | {"watch": {}, "owed": None, "warnings": []}


def test_steps_on_altered_weights_get_a_warning():
    upgraded = upgrade_progress(POSITION, "progress.json", was_sharded_qlora_on_gpus=lambda: True)
    (warning,) = upgraded["warnings"]
    assert "7 steps" in warning and "--restart" in warning


@pytest.mark.parametrize(
    ("fields", "warnings"),
    [
        ({"packed_dtype": "uint8"}, []),
        ({"packed_dtype": "uint8", "warnings": ["passed on"]}, ["passed on"]),
        ({"format": FORMAT, "watch": {}, "owed": None, "warnings": []}, []),
    ],
)
def test_steps_since_the_fix_get_no_new_warning(fields, warnings):
    upgraded = upgrade_progress(POSITION | fields, "progress.json", was_sharded_qlora_on_gpus=lambda: True)
    assert upgraded == POSITION | {"watch": {}, "owed": None, "warnings": warnings}


def test_a_result_is_read_alike_with_and_without_its_number(tmp_path):
    write_json(tmp_path / "result.json", RESULT)
    assert RunFolder(tmp_path).read_result(hint="") == RESULT

    RunFolder(tmp_path).write_result(RESULT)
    assert json.loads((tmp_path / "result.json").read_bytes()) == {"format": FORMAT, **RESULT}
    assert RunFolder(tmp_path).read_result(hint="") == RESULT


def test_a_result_of_an_unknown_format_is_refused(tmp_path):
    write_json(tmp_path / "result.json", {"format": FORMAT + 1, **RESULT})
    with pytest.raises(ArtifactError, match=r"result\.json"):
        RunFolder(tmp_path).read_result(hint="")
