"""Serving quantized weights: the native engine matches `transformers` on the same quantized model."""

from __future__ import annotations

import asyncio

import pytest
from peft import PeftModel

from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_adapter_folder
from tests.unit.inference.engines.conftest import NUM_NEW, STOP, greedy

pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")


@pytest.fixture(scope="module")
def adapters(wide_model, tmp_path_factory):
    root = tmp_path_factory.mktemp("adapters")
    return {name: tiny_adapter_folder(wide_model, root / name, seed=seed) for seed, name in enumerate("ab", 1)}


def load_quantized(folder, quantization):
    return load_model(folder, "float32", quantization=quantization)


def complete_all(model, adapters, wanted, *, batch_size: int) -> tuple[list[list[int]], str]:
    """The engine's completions for concurrent `(prompt, adapter)` pairs, and its `forward` statistic."""

    async def ask(engine, index, prompt, adapter):
        request = Request(str(index), prompt, SamplingParams(NUM_NEW), adapter)
        return [event.token_id async for event in engine.submit(request) if event.token_id is not None]

    async def main():
        config = Native(max_batch_size=batch_size, max_length=128, max_adapters=2)
        engine = config.start(model, stop_token_ids=STOP, threads=1)
        try:
            for name, folder in adapters.items():
                await engine.add_adapter(name, folder)
            asked = (ask(engine, index, prompt, adapter) for index, (prompt, adapter) in enumerate(wanted))
            return await asyncio.gather(*asked), engine.stats()["forward"]
        finally:
            await engine.close()

    return asyncio.run(main())


@pytest.fixture(scope="module")
def expected(wide_model, adapters, prompts):
    """The completions of `transformers`, by quantization and adapter."""
    found = {}
    for quantization in ("nf4", "int8"):
        for name in (None, *adapters):
            model = load_quantized(wide_model, quantization)
            alone = model if name is None else PeftModel.from_pretrained(model, adapters[name])
            found[quantization, name] = [greedy(alone, prompt) for prompt in prompts]
    plain = load_model(wide_model, "float32")
    assert found["nf4", None] != [greedy(plain, prompt) for prompt in prompts], "weights that are not changed"
    assert len({str(one) for one in found.values()}) == len(found), "adapters that do not show prove nothing"
    return found


def test_four_bit_output_is_independent_of_batching(wide_model, adapters, prompts, expected):
    wanted = [(prompt, name) for prompt in prompts for name in (None, *adapters)]
    found, forward = complete_all(load_quantized(wide_model, "nf4"), adapters, wanted, batch_size=4)
    assert found == [expected["nf4", name][prompts.index(prompt)] for prompt, name in wanted]
    assert forward == "transformers: its linear layers are Linear4bit"


def test_eight_bit_output_matches_when_unbatched(wide_model, adapters, prompts, expected):
    """Unbatched, because LLM.int8() selects outliers over the whole batch (arXiv 2208.07339, section 3.2)."""
    wanted = [(prompt, name) for prompt in prompts for name in (None, *adapters)]
    found, forward = complete_all(load_quantized(wide_model, "int8"), adapters, wanted, batch_size=1)
    assert found == [expected["int8", name][prompts.index(prompt)] for prompt, name in wanted]
    assert forward == "transformers: its linear layers are Linear8bitLt"
