"""The job of a rehearsal names nothing of the user's that could be called, read or written."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lmray.job import TrainJob
from lmray.testing.jobs import tiny_job
from lmray.train.rehearsal.small_job import shrink_job


@pytest.mark.parametrize(
    "method",
    [
        {"name": "grpo", "tools": ["users.tools:pay"], "rewards": [{"name": "model", "source": "users/reward"}]},
        {"name": "raft", "environment": "users.tools:Shop", "tool_timeout_s": 5},
        {"name": "distill", "teacher": {"source": "users/teacher", "revision": "users"}, "on_policy": {}},
    ],
)
def test_nothing_of_the_users_is_left(method):
    changes = {
        "adapter__init_from": "users@0123456789ab",
        "report_to": ["tensorboard"],
        "resources__gpus_per_worker": 1,
    }
    output = {"artifact": "users", "quantize": "w4a16", "merge_base": "users/base"}
    job = tiny_job(
        Path("/users/model"), Path("/users/rows.jsonl"), "/users/store", method=method, output=output, **changes
    )

    tree = shrink_job(job)
    small = TrainJob.model_validate(tree)
    assert "users" not in json.dumps(tree)
    assert small.method.name == job.method.name
    assert (small.report_to, small.resources.num_gpus, small.quantize) == ((), 0, "merged")
