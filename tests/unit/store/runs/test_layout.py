"""Some names are lmray's only beside the step or the site that they belong to."""

from __future__ import annotations

from lmray.store.runs.layout import list_foreign_files
from lmray.train.guards.watchdog import archive_stack_dumps


def test_exports_and_partitions_need_their_step_or_site():
    paths = ["data/north.jsonl", "ship/config.json"]
    assert list_foreign_files(paths) == paths
    assert list_foreign_files([*paths, "steps/ship.json", "sites/north/held-out/job.yaml"]) == []


def test_leftovers_of_a_hang_and_of_a_killed_export_are_known(tmp_path):
    (tmp_path / "stacks-0.txt").touch()
    archive_stack_dumps(tmp_path)
    paths = [path.name for path in tmp_path.glob("*.txt")]
    paths += [".export-k3_x9a0q/hf/model.safetensors", ".export-notes"]
    assert list_foreign_files(paths) == [".export-notes"]


def test_an_exported_models_code_is_known_and_a_users_script_is_not():
    assert list_foreign_files(["steps/ship.json", "ship/modeling_own.py", "ship/try.py"]) == ["ship/try.py"]
