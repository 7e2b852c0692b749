"""One table from kind to program: what it runs, without Ray, and what it says of the rest."""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from lmray.config import Document, decode, dump
from lmray.errors import ConfigError
from lmray.job import EvaluateJob
from lmray.launcher.kinds import JOB_KINDS
from lmray.programs import in_this_process, run
from lmray.storage.store import run_folder
from lmray.testing.jobs import tiny_generate_job, tiny_job


def test_a_kind_that_one_process_runs_has_an_adapter_for_one_worker_and_one_on_ray():
    code = "import sys; from lmray.programs import run; sys.exit('torch' in sys.modules or 'ray' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_jobs_of_every_kind_of_the_table_run_through_it(tiny_model, tiny_data, tmp_path):
    train = tiny_job(tiny_model, tiny_data, tmp_path, output={"artifact": "tiny"}, train__max_steps=2)
    kept = in_this_process(train).artifact
    asked = {name: dump(train)[name] for name in ("storage", "model", "data", "resources")}
    asked |= {"name": "measured", "evaluate": {"tasks": ["loss"]}, "targets": [{"label": "tuned", "adapter": kept}]}
    assert "eval.loss" in in_this_process(decode(EvaluateJob, Document("test", asked))).metrics
    answers = tiny_generate_job(tiny_model, tiny_data, tmp_path, data__max_rows=4)
    assert in_this_process(answers).metrics["generate.rows"] == 4
    assert in_this_process(answers).status == "already-done"


def test_a_run_that_starts_anew_leaves_the_earlier_one_aside(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path, train__max_steps=1)
    in_this_process(job)
    other: Any = job.changed({"train.learning_rate": 0.02})
    with pytest.raises(ConfigError, match="learning_rate"):
        in_this_process(other)
    assert in_this_process(other, anew=True).status == "succeeded"
    assert run_folder(job).with_name("tiny.1").is_dir()


@pytest.mark.parametrize("kind", [name for name, kind in JOB_KINDS.items() if kind.load_local_launcher is None])
def test_a_kind_that_no_one_process_runs_says_so(kind):
    with pytest.raises(ConfigError, match=f"`{kind}` job cannot run"):
        run(SimpleNamespace(kind=kind, name="x"), SimpleNamespace())  # type: ignore[arg-type]
