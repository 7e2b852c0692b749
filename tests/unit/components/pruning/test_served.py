"""A pruned model in the native engine generates the same greedy text as plain transformers."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from lmray.components.pruning.masks import Shape
from lmray.components.pruning.record import KeptUnits
from lmray.components.pruning.structure import find_structure
from lmray.inference.engines._native.decoder import find_unsupported_reason
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer
from tests.unit.components.pruning.models import save
from tests.unit.inference.engines.conftest import NUM_NEW, STOP, greedy

CASES: dict[str, tuple[Shape, str, KeptUnits]] = {
    "a llama": ("uniform", "Llama", {"groups": [[0, 3], [1, 2]], "channels": [[0, 2], [1, 3]]}),
    "a llama that became a mistral": (
        "uniform",
        "Mistral",
        {"groups": [[0, 1, 3], [1, 2, 3]], "channels": [[0, 2], [1, 3]]},
    ),
    "layers of different widths": ("hetero", "DeciLM", {"groups": [[0, 1, 3], [1]], "channels": [[0], [1, 2, 3]]}),
}
PROMPTS = [(5, 9, 200, 31), (17,), tuple(range(40, 73))]


@pytest.fixture(scope="module")
def parent(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("parent")
    return tiny_model_folder(folder, hidden_size=64, num_attention_heads=8, num_key_value_heads=4)


@pytest.mark.parametrize("name", CASES)
def test_greedy_output_matches_transformers(name, parent, tmp_path: Path):
    shape, class_prefix, kept = CASES[name]
    model = load_model(parent, "float32")
    structure = find_structure(model, block=16)
    save(model, structure, kept, tmp_path, shape=shape)
    tiny_tokenizer().save_pretrained(tmp_path)
    pruned = load_model(tmp_path, "float32")
    assert type(pruned).__name__ == f"{class_prefix}ForCausalLM"

    async def generate() -> list[list[int]]:
        assert find_unsupported_reason(pruned) is None, "not through transformers' own forward"
        engine = Native(max_batch_size=4, max_length=128).start(pruned, stop_token_ids=STOP, threads=1)
        try:
            requests = (Request(str(index), prompt, SamplingParams(NUM_NEW)) for index, prompt in enumerate(PROMPTS))
            return await asyncio.gather(*(tokens(engine, one) for one in requests))
        finally:
            await engine.close()

    async def tokens(engine, request) -> list[int]:
        return [event.token_id async for event in engine.submit(request) if event.token_id is not None]

    completions = asyncio.run(generate())
    assert completions == [greedy(load_model(tmp_path, "float32"), prompt) for prompt in PROMPTS]
    assert completions != [greedy(model, prompt) for prompt in PROMPTS], "pruning must change the output"
