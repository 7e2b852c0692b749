"""An endpoint prompts each adapter with the chat template it was trained with, or explains how to serve it."""

from __future__ import annotations

import pytest

from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError
from lmray.job import ServeJob
from lmray.models.loading.load import load_tokenizer
from lmray.serve.plan import check_out
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.listening import free_port
from tests.support.base_model import base_model_folder
from tests.support.serving import prepare_endpoint
from tests.unit.serve.fakes import FakeBackend


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """A store with `pairs`, trained on plain text, and `turns`, trained on ChatML with added tokens."""
    with pytest.MonkeyPatch.context() as patch:
        root = tmp_path_factory.mktemp("chat")
        patch.setenv("LMRAY_CACHE", str(root / "cache"))
        base, data = base_model_folder(root / "base"), write_jsonl(root / "rows.jsonl", tiny_rows())
        for name, chat in {"pairs": {}, "turns": {"model__chat_template": "chatml"}}.items():
            told = {"name": name, "output": {"artifact": name}, "train__max_steps": 1, "evaluate__tasks": []}
            run_here(tiny_job(base, data, root / "store", **told, **chat), root / "scratch")
        yield root


def job(root, *adapters: dict, **model) -> ServeJob:
    return ServeJob.model_validate(
        {
            "name": "endpoint",
            "model": {"source": str(root / "base"), **model},
            "adapters": adapters,
            "engine": {"name": "native", "max_length": 512},
            "http": {"port": free_port()},
            "storage": str(root / "store"),
        }
    )


def test_base_without_a_template_uses_that_of_its_adapters(root):
    plan = prepare_endpoint(job(root, {"artifact": "pairs"}))
    assert plan.chat.template == "plain"
    assert plan.model_name == "base" and plan.source == str(root / "base")
    template = load_tokenizer(check_out(plan)).chat_template
    assert template == load_tokenizer(root / "store" / "runs" / "pairs" / "adapter").chat_template


def test_adapter_with_another_template_is_served_only_merged(root):
    with pytest.raises(ArtifactError, match=r"`turns@.* trained with chat_template: chatml") as caught:
        prepare_endpoint(job(root, {"artifact": "pairs"}, {"artifact": "turns"}, chat_template="plain"))
    assert "`merged: true`" in str(caught.value.hint)
    plan = prepare_endpoint(job(root, {"artifact": "pairs"}, {"artifact": "turns", "merged": True}))
    assert plan.chat.template == "plain"
    assert load_tokenizer(check_out(plan.merged["turns"])).eos_token == "<|im_end|>"


def test_adapter_with_added_tokens_is_served_merged(root):
    with pytest.raises(ArtifactError, match="its own tokens") as caught:
        prepare_endpoint(job(root, {"artifact": "turns"}))
    assert "`merged: true`" in str(caught.value.hint)
    prepare_endpoint(job(root, {"artifact": "turns", "merged": True}))


def test_gateway_prompts_a_merged_model_with_its_own_template(root, call):
    own = load_tokenizer(root / "store" / "runs" / "turns" / "adapter")
    backend = FakeBackend([67], adapters=("turns",))
    settings = {"tokenizers": {"turns": own}, "aliases": lambda: {"turns@production": ("turns", "production")}}
    messages = [{"role": "user", "content": "hi"}]
    for name in ("tiny", "turns", "tiny:turns", "turns@production"):
        body = {"model": name, "messages": messages}
        assert call(backend, "POST", "/v1/chat/completions", json=body, settings=settings).status_code == 200
    others, *asked = [request.prompt_ids for request in backend.requests]
    assert set(asked) == {encode_prompt(own, messages)} and others not in asked
