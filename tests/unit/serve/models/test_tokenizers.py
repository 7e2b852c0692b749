"""Each adapter is prompted with the chat template that was saved with it."""

from __future__ import annotations

import pytest

from lmray.data.chat.template import TOOLS, add_template_shims
from lmray.models.vision.processor import ImageProcessor, get_image_processor, set_image_processor
from lmray.serve.models.catalog import AdapterCatalog
from lmray.serve.models.tokenizers import TEMPLATE, AdapterTokenizers
from lmray.store.artifacts.served import ServedAdapter
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.stores import FIT, SmallStore

TOOL = {"type": "function", "function": {"name": "weather", "parameters": {"type": "object", "properties": {}}}}


@pytest.fixture
def asked(tmp_path):
    """Tokenizers of `calls`, trained on tool calls, and `talks`, trained with the base model's template."""
    small, base, roomy = SmallStore(tmp_path), tiny_tokenizer(), tiny_tokenizer()
    add_template_shims(roomy, {TOOLS})
    set_image_processor(base, ImageProcessor(tmp_path, "digest"))
    for name, tokenizer in {"calls": roomy, "talks": base}.items():
        (tmp_path / "folder").mkdir(exist_ok=True)
        (tmp_path / "folder" / TEMPLATE).write_text(tokenizer.chat_template, encoding="utf-8")
        small.keep(name, stage="production")
    served = [ServedAdapter(artifact="*", stage="production")]
    catalogue = AdapterCatalog(small.store, served, FIT)
    catalogue.refresh()
    return AdapterTokenizers(base, {"merged": roomy}, catalogue, small.store)


def test_tool_adapter_gets_tools_although_the_base_template_has_none(asked, call):
    answers, settings = {}, {"tokenizers": asked, "max_length": 4096}
    for name in ("tiny", "talks", "calls"):
        body = {"model": name, "messages": [{"role": "user", "content": "hi"}], "tools": [TOOL]}
        backend = FakeBackend([67], adapters=("calls", "talks"))
        answer = call(backend, "POST", "/v1/chat/completions", json=body, settings=settings)
        answers[name] = (
            answer.status_code,
            "weather" in "".join(tiny_tokenizer().decode(one.prompt_ids) for one in backend.requests),
        )
    assert answers == {"tiny": (400, False), "talks": (400, False), "calls": (200, True)}


def test_adapters_without_an_image_processor_use_the_base_models(asked, tmp_path):
    assert {get_image_processor(asked[name]) for name in asked} == {ImageProcessor(tmp_path, "digest")}


def test_a_tokenizer_is_made_once_for_each_template(asked):
    assert asked["calls"] is asked["calls"] and asked["merged"] is not asked["calls"]
    assert asked["talks"] is asked._base and "nobody" not in asked
    assert list(asked) == ["merged", "calls", "talks"] and len(asked) == 3
