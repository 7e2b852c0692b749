"""SmolVLM on a real vLLM, behind an endpoint."""

from __future__ import annotations

import base64
from io import BytesIO

import openai
import PIL.Image
import pytest

from lmray.models.loading.source import find_model
from lmray.models.vision.processor import load_processor
from lmray.on_ray.serve.endpoint import serve
from tests.unit.inference.engines.families import load_plain
from tests.vllm.program import make_engine
from tests.vllm.test_endpoint import make_job, ray_cluster  # noqa: F401  a fixture

MODEL, QUESTION, NUM_NEW = "HuggingFaceTB/SmolVLM-256M-Instruct", "What color is this?", 6


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster")
def test_greedy_text_about_an_image_equals_that_of_transformers(tmp_path):
    model = tmp_path / "smol-vlm"
    model.mkdir()
    for file in find_model(MODEL).folder.iterdir():
        if file.is_file():  # one tile of 512 pixels in place of 17
            content = file.read_bytes()
            is_config = file.name == "preprocessor_config.json"
            (model / file.name).write_bytes(content.replace(b'": 2048', b'": 512') if is_config else content)
    processor, plain = load_processor(model), load_plain(model).float()
    turn = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}
    prompt = processor.apply_chat_template([turn], add_generation_prompt=True)
    job = make_job(tmp_path, model, engine=make_engine(max_batch_size=2, max_length=256, max_adapters=0))
    answers = set()
    with serve(job) as service, openai.OpenAI(base_url=f"{service.url}/v1", api_key="none", max_retries=0) as client:
        for color in ("red", "blue"):
            image, file = PIL.Image.new("RGB", (96, 96), color), BytesIO()
            image.save(file, "PNG")
            url = f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
            parts = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": QUESTION}]
            fields = {"messages": [{"role": "user", "content": parts}], "temperature": 0, "max_tokens": NUM_NEW}
            answer = client.chat.completions.create(model=model.name, **fields).choices[0].message.content
            inputs = processor(text=[prompt], images=[[image]], add_special_tokens=False, return_tensors="pt")
            ids = plain.generate(**inputs, max_new_tokens=NUM_NEW, do_sample=False)[0, inputs["input_ids"].shape[1] :]
            assert answer == processor.decode(ids, skip_special_tokens=True)
            answers.add(answer)
    assert len(answers) == 2
