"""Real embedders and a real reranker on Ray Serve."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmray.job import ServeJob
from lmray.on_ray.serve.endpoint import serve
from lmray.scheduling.autoscaling import PRESETS
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import replica_actors
from tests.pooling_models import HUB_MODELS, assert_serves_as_theirs, find_hub_folders

pytestmark = pytest.mark.slow


@pytest.fixture(scope="session")
def folders():
    return find_hub_folders()


def test_outputs_equal_those_of_sentence_transformers_also_from_zero(folders, ray_cluster, tmp_path, monkeypatch):
    monkeypatch.setitem(PRESETS, "fast", replace(PRESETS["fast"], downscale_delay_s=10.0, look_back_period_s=1.0))
    models = [{"name": name, "model": {"source": str(folders[name]), "dtype": "float32"}} for name in HUB_MODELS]
    models[-1]["autoscaling"] = {"min_replicas": 0, "max_replicas": 1, "preset": "fast"}
    fields = {"name": "search", "storage": str(tmp_path), "http": {"port": free_port()}}
    fields |= {"resources": {"cpus_per_worker": 1}, "autoscaling": {"max_replicas": 1}}
    job = ServeJob.model_validate(fields | {"models": models})
    with serve(job) as service:
        wait_until(lambda: not replica_actors(job, "reranker"), "the reranker to scale to zero")
        assert_serves_as_theirs(service.url, folders)
