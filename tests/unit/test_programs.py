"""The in-process runner."""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from lmray.config import Document, decode, dump
from lmray.errors import ConfigError
from lmray.job import EvaluateJob
from lmray.job_kinds import JOB_KINDS
from lmray.programs import run_program
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_generate_job, tiny_job
from tests.support.in_process import run_in_process


def test_import_loads_neither_torch_nor_ray():
    code = (
        "import sys; from lmray.programs import run_program; sys.exit('torch' in sys.modules or 'ray' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_train_evaluate_and_generate_run_in_process(tiny_model, tiny_data, tmp_path):
    train = tiny_job(tiny_model, tiny_data, tmp_path, output={"artifact": "tiny"}, train__max_steps=2)
    artifact = run_in_process(train).artifact
    tree = {name: dump(train)[name] for name in ("storage", "model", "data", "resources")}
    tree |= {"name": "measured", "evaluate": {"tasks": ["loss"]}, "targets": [{"label": "tuned", "adapter": artifact}]}
    assert "eval.loss" in run_in_process(decode(EvaluateJob, Document("test", tree))).metrics
    generate_job = tiny_generate_job(tiny_model, tiny_data, tmp_path, data__max_rows=4)
    assert run_in_process(generate_job).metrics["generate.rows"] == 4
    assert run_in_process(generate_job).status == "already-done"


def test_restart_archives_the_earlier_run(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path, train__max_steps=1)
    run_in_process(job)
    other: Any = job.changed({"train.learning_rate": 0.02})
    with pytest.raises(ConfigError, match="learning_rate"):
        run_in_process(other)
    assert run_in_process(other, restart=True).status == "succeeded"
    assert run_folder(job).with_name("tiny.1").is_dir()


@pytest.mark.parametrize("kind", [name for name, kind in JOB_KINDS.items() if kind.load_local_launcher is None])
def test_multi_process_kinds_are_refused(kind):
    with pytest.raises(ConfigError, match=f"`{kind}` job cannot run"):
        run_program(SimpleNamespace(kind=kind, name="x"), SimpleNamespace())  # type: ignore[arg-type]
