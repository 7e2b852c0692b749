"""A warning about an earlier release's steps reaches every later attempt, and the result."""

from __future__ import annotations

import json
from unittest.mock import patch

from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.files import write_json, write_manifest
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.train.saving import checkpoint


def test_altered_steps_are_remembered_past_later_checkpoints(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path, train__max_steps=3, data__eval=None, evaluate={"tasks": []})
    folder = run_folder(job)
    run_here(job, tmp_path / "scratch", stop_at=1)
    (saved,) = list_committed(folder)
    progress = json.loads((saved / "progress.json").read_text())
    del progress["format"], progress["warnings"]
    write_json(saved / "progress.json", progress)
    write_manifest(saved, step=1, run_key=progress["run_key"])

    with patch.object(checkpoint, "_was_sharded_qlora_on_gpus", return_value=True):
        run_here(job, tmp_path / "scratch", stop_at=1)
    assert run_here(job, tmp_path / "scratch").status == "succeeded"

    (warning,) = json.loads((folder / "result.json").read_text())["details"]["warnings"]
    assert "the first 1 steps trained on 4-bit weights" in warning
