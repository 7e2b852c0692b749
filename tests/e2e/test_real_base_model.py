"""SmolLM2-135M has ChatML's tokens, and never learned them. Tuned and served by generated jobs, it stops in time."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import count, product

import pytest

from lmray.errors import ArtifactError
from lmray.job import load
from lmray.models.loading.source import find_model
from lmray.new.serve import scaffold_serve_job
from lmray.new.train import scaffold_train_job
from lmray.testing.jobs import run_here, write_jsonl
from tests.unit.teams.endpoints import serve_here
from tests.unit.teams.queues import FakeQueue

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

MODEL = "HuggingFaceTB/SmolLM2-135M"
THINGS = ("lamp", "desk", "phone", "chair", "kettle", "bike", "watch", "sofa", "radio", "tent", "clock", "oven")
THINGS += ("camera", "mirror", "printer", "guitar", "fan", "bed", "drill", "table", "piano", "heater", "bag", "ring")
ANSWERS = {
    "My {} is broken.": "We will repair your {}.",
    "Where is my {}?": "Your {} ships today.",
    "I paid twice for the {}.": "We will refund one {}.",
    "Can I return the {}?": "Yes, send the {} back.",
}


def make_chats(things) -> list[list[dict[str, str]]]:
    return [
        [{"role": "user", "content": question.format(thing)}, {"role": "assistant", "content": answer.format(thing)}]
        for thing, (question, answer) in product(things, ANSWERS.items())
    ]


def tune_base_model(tmp_path):
    """Runs the generated training job, and returns the generated serving job."""
    try:
        find_model(MODEL, weights=False)
    except ArtifactError as error:
        pytest.skip(f"no Hub: {error}")
    data = write_jsonl(tmp_path / "rows.jsonl", [{"messages": chat} for chat in make_chats(THINGS[10:])])
    path = tmp_path / "job.yaml"
    path.write_text(scaffold_train_job([str(data)], model=MODEL, name="shop").text)
    result = run_here(load(path), tmp_path / "scratch")
    assert result.metrics["eval.eos_probability"] > 0.8

    path.write_text(scaffold_serve_job(["shop"], name="endpoint").text)
    return load(path)


def assert_answers_stop(client):
    create = client.chat.completions.create

    def ask(chat, seed):
        return create(model="shop", messages=chat[:1], temperature=0.7, seed=seed, max_tokens=24).choices[0]

    with ThreadPoolExecutor(8) as pool:
        choices = list(pool.map(ask, make_chats(THINGS[:10]), count()))

    stopped = [choice.message.content for choice in choices if choice.finish_reason == "stop"]
    sentences = [text for text in stopped if text.endswith(".") and text.count(".") == 1 and "\n" not in text]
    print(f"{len(sentences)} of {len(choices)} stop", [choice.message.content for choice in choices])
    assert len(choices) == 40 and len(sentences) >= 38


def test_sampled_answers_stop_after_one_sentence(tmp_path):
    job = tune_base_model(tmp_path).changed({"engine": {"name": "native"}})
    with serve_here(job, FakeQueue(), follows=True) as endpoint:
        assert_answers_stop(endpoint.client())
