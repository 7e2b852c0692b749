"""Evaluation tasks are validated before training starts."""

from __future__ import annotations

import pytest

from lmray.errors import DataError
from lmray.testing.jobs import tiny_job
from lmray.train.planning.prepare import prepare_training


def test_task_that_does_not_fit_the_held_out_data_fails_before_training(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", evaluate={"tasks": ["multiple_choice"]})
    with pytest.raises(DataError, match="column `choices`: is missing"):
        prepare_training(job)
