"""A real embedder and a real reranker on Ray Serve and vLLM."""

from __future__ import annotations

import shutil

import numpy as np
import openai
import pytest

from lmray.job import ServeJob
from lmray.models.pooling.head import DecisionHead
from lmray.on_ray.serve.endpoint import serve
from lmray.testing.listening import free_port
from tests.on_ray.local import local_ray
from tests.pooling_models import TEXTS, add_head, assert_serves_as_theirs, decide_as_theirs, find_hub_folders
from tests.vllm.program import GPUS, make_engine

pytestmark = pytest.mark.slow


def test_outputs_equal_those_of_sentence_transformers(tmp_path):
    folders = {name: folder for name, folder in find_hub_folders().items() if name != "e5"}
    models = [{"name": name, "model": {"source": str(one), "dtype": "float32"}} for name, one in folders.items()]
    fields = {"name": "search", "storage": str(tmp_path), "http": {"port": free_port()}, "engine": make_engine()}
    fields |= {"resources": {"cpus_per_worker": 1, "gpus_per_worker": GPUS}, "autoscaling": {"max_replicas": 1}}
    with local_ray(tmp_path), serve(ServeJob.model_validate(fields | {"models": models})) as service:
        assert_serves_as_theirs(service.url, folders)


def test_embedder_with_a_head_decides_as_with_sentence_transformers(tmp_path):
    folder = add_head(shutil.copytree(find_hub_folders()["minilm"], tmp_path / "router"))
    DecisionHead(4 * np.random.default_rng(0).normal(size=(3, 384)), np.zeros(3), max_length=64).save(folder)
    texts = [*TEXTS, "card " * 600]
    expected = decide_as_theirs(folder, texts)

    fields = {"name": "desk", "storage": str(tmp_path), "http": {"port": free_port()}, "engine": make_engine()}
    fields |= {"resources": {"cpus_per_worker": 1, "gpus_per_worker": GPUS}, "autoscaling": {"max_replicas": 1}}
    job = ServeJob.model_validate(fields | {"model": {"source": str(folder), "dtype": "float32"}})
    with local_ray(tmp_path), serve(job) as service:
        client = openai.OpenAI(base_url=f"{service.url}/v1", api_key="none", max_retries=0)
        question = client.models.retrieve("router").question
        for text, probabilities in zip(texts, expected, strict=True):
            body = {"model": "router", "input": text, "questions": [question]}
            [answer] = client.post("/decisions", body=body, cast_to=object)["answers"]
            found = [one["probability"] for one in answer["probabilities"]]
            np.testing.assert_allclose(found, probabilities, atol=1e-4, rtol=0)

            chat = client.chat.completions.create(model="router", messages=[{"role": "user", "content": text}])
            assert chat.choices[0].message.content == answer["choice"]
