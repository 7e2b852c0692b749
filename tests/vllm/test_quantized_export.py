"""A quantized export keeps the call of its version."""

from __future__ import annotations

import pytest

from lmray.models.loading.load import load_tokenizer
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.progress_state import ignore_progress
from lmray.store.storage.store import open_store
from lmray.train.ending.quantization import export_quantized
from tests.contracts.test_export_calls import ASKED, SYSTEM, adapter, base, register, run_readme  # noqa: F401

pytestmark = pytest.mark.slow


def test_the_readme_of_a_quantized_model_has_its_system_message_and_is_greedy(adapter, base, tmp_path):  # noqa: F811
    artifact = register(adapter, base)
    artifacts = Artifacts(open_store())
    export_quantized(artifacts, artifact, tmp_path / "fp8", "fp8", job=None, compare=False, progress=ignore_progress)
    names = run_readme(tmp_path / "fp8")

    messages = [{"role": "system", "content": SYSTEM}, *ASKED]
    inputs = load_tokenizer(base).apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    output = names["model"].generate(**inputs, max_new_tokens=8, do_sample=False, repetition_penalty=1.0)
    assert names["answer"](ASKED)[:8] == names["tokenizer"].decode(output[0, -8:])
