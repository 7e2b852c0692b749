"""The lines in an export's README, and the ordinary call of each tool, give the answers of the version's endpoint."""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import shutil
import string
from contextlib import chdir, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
import torch
from jinja2 import TemplateError
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    pipeline,
)

from lmray.data.base import Example
from lmray.data.question import NUM_FOLDS, Calibration, Question
from lmray.data.tokenization.decisions import pose_question
from lmray.data.tokenization.tokenize import tokenize_example
from lmray.errors import ArtifactError
from lmray.inference.engines._remote.process import ServerProcess
from lmray.job import ServeJob
from lmray.models.call import DECISION_ROUTE, DEFAULT_MAX_TOKENS, TEXT_ROUTE, ModelCall
from lmray.models.exporting.export import export
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import find_model
from lmray.models.rope import RopeScaling
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.listening import free_port
from lmray.testing.tiny import CHATML, tiny_adapter_folder, tiny_config, tiny_model_folder, tiny_tokenizer
from tests.pooling_models import save_model
from tests.unit.evaluate.plain_vision import save_adapter
from tests.unit.inference.engines.llama_server import find_llama_cpp
from tests.unit.teams.batches.conftest import queue  # noqa: F401
from tests.unit.teams.endpoints import serve_here

pytestmark = pytest.mark.integration
CHAT = "/v1/chat/completions"
SYSTEM = 'You\'re "Nightjar" {{ x }} %}\\.\n日本語で。'
CALL = ModelCall(decoding="greedy", system_message=SYSTEM)
ASKED = [{"role": "user", "content": "<INPUT>"}]
WITH_OWN_SYSTEM = [{"role": "system", "content": "Be brief."}, *ASKED]
NUM_TOKENS = 12


@pytest.fixture(scope="module")
def base(tmp_path_factory) -> Path:
    """A model that writes only letters, so that answers compare as text. Its own decoding is far from greedy."""
    folder = tiny_model_folder(tmp_path_factory.mktemp("letters"), tie_word_embeddings=False)
    model = AutoModelForCausalLM.from_pretrained(folder)
    is_letter_V = torch.zeros(model.config.vocab_size, 1)
    is_letter_V[tiny_tokenizer().encode(string.ascii_letters)] = 1.0
    model.lm_head.weight.data *= is_letter_V
    model.generation_config.update(do_sample=True, temperature=1.5, top_k=20, repetition_penalty=1.5)
    saved = tmp_path_factory.mktemp("base")
    model.save_pretrained(saved)
    tiny_tokenizer().save_pretrained(saved)

    # llama.cpp loads no vocabulary without merges.
    spec = json.loads((saved / "tokenizer.json").read_bytes())
    spec["model"]["vocab"]["~~"] = len(spec["model"]["vocab"])
    spec["model"]["merges"] = [["~", "~"]]
    spec["pre_tokenizer"]["use_regex"] = True
    write_json(saved / "tokenizer.json", spec)
    return saved


def register(folder: Path, base: Path | None = None, **record: Any) -> Artifact:
    """Registers an adapter of `base`, or else a full model, as `tuned`."""
    if base is None:
        return Artifacts(open_store()).register("tuned", folder, base={}, kind="model")
    record |= {"source": str(base), "digest": find_model(str(base)).digest}
    return Artifacts(open_store()).register("tuned", folder, base=record)


@pytest.fixture
def adapter(base, tmp_path) -> Path:
    folder = tiny_adapter_folder(base, tmp_path / "adapter", seed=1)
    shutil.copyfile(base / "tokenizer.json", folder / "tokenizer.json")
    CALL.save(folder)
    return folder


@pytest.fixture
def write(tmp_path):
    def write(format: str = "hf", name: str = "tuned", **options: Any) -> Path:
        artifacts = Artifacts(open_store())
        export(artifacts, artifacts.find(name), tmp_path / f"{name}-{format}", format, **options)
        return tmp_path / f"{name}-{format}"

    return write


@pytest.fixture
def ask(queue):  # noqa: F811
    def ask(route: str, *bodies: dict[str, Any], source: str = "artifact:tuned") -> list[Any]:
        """The replies of an endpoint that serves `source`."""
        models = [{"name": "served", "model": {"source": source, "dtype": "float32"}}]
        with serve_here(ServeJob.model_validate({"name": "desk", "models": models}), queue, follows=True) as endpoint:
            replies = [endpoint.http.post(route, json={"model": "served", **body}) for body in bodies]
        assert all(reply.is_success for reply in replies), [reply.text for reply in replies]
        return [reply.json() for reply in replies]

    return ask


def chat(ask, *conversations: list[Any], max_tokens: int = DEFAULT_MAX_TOKENS, **options: Any) -> list[str]:
    bodies = [{"messages": messages, "max_tokens": max_tokens} for messages in conversations]
    return [reply["choices"][0]["message"]["content"] for reply in ask(CHAT, *bodies, **options)]


def run_readme(folder: Path) -> dict[str, Any]:
    """The names that the README's Python code defines."""
    (code,) = re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    assert "lmray" not in code
    names: dict[str, Any] = {}
    with chdir(folder):
        exec(code, names)
    return names


def test_a_chat_model_answers_with_its_system_message_and_decoding(adapter, base, write, ask):
    register(adapter, base)
    expected = chat(ask, ASKED, WITH_OWN_SYSTEM)
    assert expected[0] != expected[1]

    for format in ("peft", "hf"):
        folder = write(format)
        answer = run_readme(folder)["answer"]
        assert [answer(ASKED), answer(WITH_OWN_SYSTEM)] == expected, format
        readme = (folder / "README.md").read_text(encoding="utf-8")
        assert "Nightjar" not in readme and str(base) not in readme

    [reply] = pipeline("text-generation", str(folder), device="cpu")(ASKED, max_new_tokens=DEFAULT_MAX_TOKENS)
    assert reply["generated_text"][-1]["content"] == expected[0]
    assert chat(ask, ASKED, source=str(folder)) == expected[:1]
    assert chat(ask, ASKED, source=str(write("gguf") / "tuned.gguf")) == expected[:1]


def test_the_readme_is_greedy_where_logits_tie_and_a_trainer_can_save_the_model(base, write, tmp_path):
    model = AutoModelForCausalLM.from_pretrained(base, dtype="bfloat16")
    model.lm_head.weight.data[132:] = model.lm_head.weight.data[:132]
    model.generation_config.update(num_beams=2, length_penalty=2.0, early_stopping=True)
    model.save_pretrained(tmp_path / "tied")
    tiny_tokenizer().save_pretrained(tmp_path / "tied")
    ModelCall(decoding="greedy").save(tmp_path / "tied")
    register(tmp_path / "tied")

    inputs = tiny_tokenizer().apply_chat_template(ASKED, add_generation_prompt=True, return_tensors="pt")
    greedy = {"do_sample": False, "num_beams": 1, "repetition_penalty": 1.0}
    expected = model.generate(**inputs, max_new_tokens=NUM_TOKENS, **greedy)[0, -NUM_TOKENS:]
    names = run_readme(write())
    assert names["answer"](ASKED)[:NUM_TOKENS] == tiny_tokenizer().decode(expected)

    names["model"].generation_config.pad_token_id = 1  # a `Trainer` sets the special tokens
    names["model"].save_pretrained(tmp_path / "again")


def test_an_adapter_is_loaded_with_its_rope_scaling(adapter, base, write, ask):
    scaling = RopeScaling(rope_type="linear", factor=2.0)
    scaling.save(adapter)
    register(adapter, base, rope_scaling=scaling.model_dump(exclude_none=True))
    assert [run_readme(write("peft"))["answer"](ASKED)] == chat(ask, ASKED)


def test_a_model_of_plain_text_completes_a_text(adapter, base, write, ask):
    ModelCall(TEXT_ROUTE, "greedy").save(adapter)
    register(adapter, base)
    [reply] = ask(TEXT_ROUTE, {"prompt": "Once", "max_tokens": DEFAULT_MAX_TOKENS})
    assert run_readme(write())["complete"]("Once") == reply["choices"][0]["text"]


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"adapter": "full", "model__chat_template": "alpaca"},
        {"method": {"name": "prune", "remaining": 0.75, "multiple_of": 8}},
    ],
)
def test_a_model_that_is_trained_on_an_export_has_only_its_own_call(changes, adapter, base, write, tiny_data):
    register(adapter, base)
    parent = write()
    assert "Nightjar" in AutoTokenizer.from_pretrained(parent).apply_chat_template(ASKED, tokenize=False)
    assert load_tokenizer(parent).chat_template == CHATML

    job = tiny_job(
        parent, tiny_data, open_store().location, train__max_steps=1, output={"artifact": "child"}, **changes
    )
    run_here(job, parent.with_name("scratch"))
    child = write(name="child")
    holders = {path.name for path in child.iterdir() if b"Nightjar" in path.read_bytes()}
    assert holders == ({"call.json", "chat_template.jinja"} if "method" in changes else set())  # pruning keeps a call


def pose(folder: Path) -> dict[str, Any]:
    """Makes the adapter in `folder` a decision model, and returns its question as a request has it."""
    question = pose_question(load_tokenizer(folder), Question('Which "team"?', ("card lost", "card fee", True)))
    replace(question, calibration=Calibration(2.0, [2.0] * NUM_FOLDS, 20)).save(folder)
    ModelCall(DECISION_ROUTE, "greedy").save(folder)
    return question.to_request()


def test_a_decision_model_gives_its_labels_or_refuses(adapter, base, write, ask):
    (adapter / "chat_template.jinja").write_text("{{ strftime_now('%d %b %Y') }}" + CHATML)
    question = pose(adapter)
    register(adapter, base)
    texts = ["My card is gone.", "大阪"]
    replies = ask(DECISION_ROUTE, *({"input": text, "questions": [question]} for text in texts))
    expected = [{one["value"]: one["probability"] for one in reply["answers"][0]["probabilities"]} for reply in replies]

    for format in ("peft", "hf"):
        folder = write(format)
        assert run_readme(folder)["decide"](texts) == [pytest.approx(row, abs=1e-5) for row in expected], format

    tokenizer = AutoTokenizer.from_pretrained(folder)
    with pytest.raises(TemplateError, match=r"README\.md"):
        tokenizer.apply_chat_template(ASKED, add_generation_prompt=True)
    preamble = json.loads((folder / "decision.json").read_bytes())["preamble"]
    assert tokenizer.apply_chat_template([{"role": "user", "content": preamble + "x"}], add_generation_prompt=True)

    for format in ("gguf", "gguf-lora"):
        with pytest.raises(ArtifactError, match=r"(?s)lmray artifacts export tuned@.*--generate"):
            write(format)


@pytest.mark.parametrize("family", ["llava", "gemma3"])
def test_a_vision_model_reads_an_image(family, write, ask, tmp_path):
    model = tiny_family_folder(tmp_path / "model", family)
    adapter = save_adapter(model, tmp_path / "adapter")
    (adapter / "README.md").unlink()
    CALL.save(adapter)
    register(adapter, model)
    image = make_image_bytes(0, (48, 40))
    (tmp_path / "0.png").write_bytes(image)

    def make_messages(part: dict[str, Any]) -> list[dict[str, Any]]:
        return [{"role": "user", "content": [part, {"type": "text", "text": "What is it?"}]}]

    url = f"data:image/png;base64,{base64.b64encode(image).decode()}"
    [expected] = chat(ask, make_messages({"type": "image_url", "image_url": {"url": url}}))
    assert expected
    for format in ("peft", "hf"):
        answer = run_readme(write(format))["answer"]
        assert answer(make_messages({"type": "image", "path": str(tmp_path / "0.png")})) == expected, format


def test_an_embedder_embeds_queries_and_documents(write, ask, tmp_path):
    register(save_model(tmp_path / "model", "decoder"))
    names = run_readme(write())
    texts = ["card fee", "app " * 3]
    replies = ask("/v1/embeddings", *({"input": texts, "input_type": role} for role in ("query", "document")))
    for function, reply in zip(("embed_queries", "embed_documents"), replies, strict=True):
        np.testing.assert_allclose(names[function](texts), [row["embedding"] for row in reply["data"]], atol=1e-5)


def test_a_reranker_scores_documents(write, ask, tmp_path):
    register(save_model(tmp_path / "model", "reranker"))
    documents = ["card fee", "app " * 9]
    [reply] = ask("/v1/rerank", {"query": "bank", "documents": documents})
    expected = [row["relevance_score"] for row in sorted(reply["results"], key=lambda row: row["index"])]
    np.testing.assert_allclose(run_readme(write())["rerank"]("bank", documents), expected, atol=1e-5)


def test_a_reward_model_scores_the_tokens_of_its_training(write, tmp_path):
    model = AutoModelForSequenceClassification.from_config(tiny_config(num_labels=1))
    model.save_pretrained(tmp_path / "model")
    tiny_tokenizer().save_pretrained(tmp_path / "model")
    register(tmp_path / "model")
    messages = [*ASKED, {"role": "assistant", "content": "Yes."}]
    ids = tokenize_example(tiny_tokenizer(), Example(tuple(messages), "row")).input_ids.tolist()
    expected = model(input_ids=torch.tensor([ids])).logits.item()
    assert run_readme(write())["score"](messages) == pytest.approx(expected, abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("format", ["gguf", "gguf-lora"])
def test_llama_cpp_answers_as_the_endpoint(format, adapter, base, write, ask):
    programs = find_llama_cpp()
    Artifacts(open_store()).register("base", base, base={}, kind="model")
    register(adapter, base)
    folder = write(format)
    if format == "gguf-lora":
        shutil.copyfile(write("gguf", "base") / "base.gguf", folder / "BASE_MODEL.gguf")
    block = re.findall(r"```sh\n(.*?)```", (folder / "README.md").read_text(encoding="utf-8"), re.DOTALL)[0]
    serve, (_, address, _, body) = (shlex.split(line, comments=True) for line in block.splitlines())

    port = free_port()
    serve += ["--host", "127.0.0.1", "--port", str(port), "--offline", "--threads", "1", "--predict", str(NUM_TOKENS)]
    serve += ["--cache-type-k", "f32", "--cache-type-v", "f32", "--flash-attn", "off", "--device", "none"]
    with chdir(folder), closing(ServerProcess(serve, {"PATH": f"{programs}:{os.defpath}"}, name="llama.cpp")) as server:
        server.wait_until_healthy(f"http://127.0.0.1:{port}/health", 120)
        bodies = (body, json.dumps({"messages": WITH_OWN_SYSTEM}))
        url = address.replace("8080", str(port))
        replies = [httpx.post(url, content=one, trust_env=False, timeout=120).json() for one in bodies]
    answers = [reply["choices"][0]["message"]["content"] for reply in replies]
    assert answers == chat(ask, ASKED, WITH_OWN_SYSTEM, max_tokens=NUM_TOKENS)
