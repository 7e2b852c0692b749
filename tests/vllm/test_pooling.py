"""A real embedder and a real reranker on Ray Serve and vLLM."""

from __future__ import annotations

import pytest

from lmray.job import ServeJob
from lmray.on_ray.serve.endpoint import serve
from lmray.testing.listening import free_port
from tests.on_ray.local import local_ray
from tests.pooling_models import assert_serves_as_theirs, find_hub_folders
from tests.vllm.program import GPUS, make_engine

pytestmark = pytest.mark.slow


def test_outputs_equal_those_of_sentence_transformers(tmp_path):
    folders = {name: folder for name, folder in find_hub_folders().items() if name != "e5"}
    models = [{"name": name, "model": {"source": str(one), "dtype": "float32"}} for name, one in folders.items()]
    fields = {"name": "search", "storage": str(tmp_path), "http": {"port": free_port()}, "engine": make_engine()}
    fields |= {"resources": {"cpus_per_worker": 1, "gpus_per_worker": GPUS}, "autoscaling": {"max_replicas": 1}}
    with local_ray(tmp_path), serve(ServeJob.model_validate(fields | {"models": models})) as service:
        assert_serves_as_theirs(service.url, folders)
