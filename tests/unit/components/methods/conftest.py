"""Fixtures: pruning jobs and preference pairs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from lmray.job import TrainJob
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from tests.support.pruned import TINY_ATP


@pytest.fixture
def job(tiny_model: Path, tmp_path: Path):
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows(40))

    def make(storage: str = "store", **changes: Any) -> TrainJob:
        fields = {key.removeprefix("method__"): changes.pop(key) for key in [*changes] if "method__" in key}
        settings: dict[str, Any] = {
            "method": {**TINY_ATP, **fields},
            "train__max_steps": 10,
            "train__eval_steps": 5,
            "resources__step_timeout_s": None,
            **changes,
        }
        return tiny_job(tiny_model, rows, tmp_path / storage, **settings)

    return make


@pytest.fixture
def pairs(tmp_path: Path) -> Path:
    rows = [
        {
            "prompt": f"say {word} {index}",
            "chosen": f"{word} {index}",
            "rejected": f"no {word}",
            "topic": f"t{index % 4}",
        }
        for index in range(12)
        for word in ("red", "blue")
    ]
    return write_jsonl(tmp_path / "pairs.jsonl", rows)
