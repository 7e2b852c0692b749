"""Evaluation with and without Ray: an interrupt stops it and keeps the partial results."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from lmray.config import Document, decode
from lmray.errors import CapacityError
from lmray.evaluate.result_cache import result_cache_path
from lmray.job import EvaluateJob
from lmray.on_ray.programs.evaluate import evaluate
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_adapter_folder
from lmray.testing.waiting import wait_until


@pytest.mark.slow  # tests/unit/evaluate covers an interruption within one process
@pytest.mark.parametrize(("number", "address"), [(signal.SIGINT, ""), (signal.SIGTERM, "local")])
def test_signal_stops_an_evaluation_and_keeps_partial_results(tiny_model, tmp_path, monkeypatch, number, address):
    monkeypatch.setenv("RAY_ADDRESS", address)  # one worker uses Ray only if an address is set
    data = write_jsonl(tmp_path / "data.jsonl", tiny_rows(64))
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3)
    arguments = ("base", str(adapter), "--model", str(tiny_model), "--tasks", "loss,f1", "--data", str(data))
    command = (
        sys.executable,
        "-m",
        "lmray",
        "evaluate",
        *arguments,
        "--name",
        "e",
        "--max-new-tokens",
        "600",
        "--json",
    )
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        cache = result_cache_path(tmp_path / "store" / "runs" / "e", "base")
        wait_until(lambda: cache.is_file() or running.poll() is not None, "the base's losses")
        running.send_signal(number)
        stdout, stderr = running.communicate(timeout=300)
    assert running.returncode == 130, stderr
    assert json.loads(stdout)["status"] == "stopped" and "Traceback" not in stderr
    assert cache.is_file() and not (cache.parent / "result.json").exists()


def test_unwritable_store_fails_before_ray_starts(tiny_model, tiny_data, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("", encoding="utf-8")
    tree = {"name": "e", "storage": str(tmp_path / "file"), "model": {"source": str(tiny_model), "dtype": "float32"}}
    tree |= {"data": {"train": [{"source": str(tiny_data)}], "eval": {"split": 0.25}, "max_length": 256}}
    tree |= {"targets": [{"label": "base"}], "evaluate": {"tasks": ["loss"]}}
    monkeypatch.setattr("lmray.on_ray.programs.evaluate.connect_ray", lambda: pytest.fail("Ray started"))
    with pytest.raises(CapacityError, match="is a file"):
        evaluate(decode(EvaluateJob, Document("test", tree)))
