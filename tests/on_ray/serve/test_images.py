"""Images from OpenAI's client to the replicas of a base model, an adapter and a merged model on Ray Serve."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import product
from typing import Any

import openai
import pytest

from lmray.config import Document
from lmray.config.reader import parse_value
from lmray.job import decode_job
from lmray.new.serve import scaffold_serve_job
from lmray.on_ray.serve.endpoint import serve
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.listening import free_port
from tests.unit.serve.http.test_images import make_messages

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_cluster")]
TILED = {"do_image_splitting": True}
IMAGES = [make_image_bytes(seed, (700, 700)) for seed in range(2)]
"""Each is larger than `max_body_bytes`."""


def test_each_model_answers_each_image_with_the_trained_processor_settings(tmp_path, monkeypatch):
    base, store = tiny_family_folder(tmp_path / "base", "idefics3"), tmp_path / "store"
    data = write_jsonl(tmp_path / "rows.jsonl", tiny_rows())
    for name in ("attached", "merged"):
        changes: Any = {"name": name, "output": {"artifact": name}, "train__max_steps": 2, "evaluate__tasks": []}
        run_here(tiny_job(base, data, store, model__vision={"processor_kwargs": TILED}, **changes), tmp_path / name)
    monkeypatch.setenv("LMRAY_STORE", str(store))
    job: Any = decode_job(Document("job", parse_value(scaffold_serve_job([], name="images").text, "job")))
    assert job.model.vision.processor_kwargs == TILED and not any(adapter.merged for adapter in job.adapters)
    adapters = [{"artifact": "attached"}, {"artifact": "merged", "merged": True}]
    changes = {"adapters": adapters, "http.port": free_port(), "storage": str(store), "resources.cpus_per_worker": 1}
    with serve(job.changed(changes)) as service, openai.OpenAI(base_url=f"{service.url}/v1", api_key="-") as client:

        def generate(model: str, image: bytes) -> tuple[int, str]:
            fields: Any = {"temperature": 0, "max_tokens": 12, "n": 2}
            response: Any = client.chat.completions.create(model=model, messages=make_messages(image), **fields)
            [text] = {choice.message.content for choice in response.choices}
            return response.usage.prompt_tokens, text

        cases = list(product(("base", "attached", "merged"), IMAGES))
        in_turn = [generate(*case) for case in cases]
        with ThreadPoolExecutor(len(cases)) as pool:
            assert list(pool.map(generate, *zip(*cases, strict=True))) == in_turn
    assert in_turn[0] != in_turn[1] and in_turn[2] != in_turn[3] and in_turn[2:4] == in_turn[4:] != in_turn[:2]
    [num_tokens] = {num_tokens for num_tokens, _ in in_turn}
    assert num_tokens > 60, "four tiles and the whole image"
