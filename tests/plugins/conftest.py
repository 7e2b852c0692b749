"""Fixtures of the plug-ins' tests."""

from __future__ import annotations

import pytest
import yaml

import lmray
from lmray.config import dump
from lmray.testing.jobs import tiny_job
from tests.plugins.fixtures import site, workdir  # noqa: F401  fixtures


@pytest.fixture
def load(workdir, tiny_model, tiny_data, tmp_path):  # noqa: F811
    """Loads `job.yaml`, a tiny job in the working directory, with overrides."""
    tree = dump(tiny_job(tiny_model, tiny_data, tmp_path / "store", train__max_steps=4))
    (workdir / "job.yaml").write_text(yaml.safe_dump(tree), encoding="utf-8")
    return lambda *overrides: lmray.load("job.yaml", *overrides)
