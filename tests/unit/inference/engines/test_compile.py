"""The compiled forward pass matches the eager one."""

from __future__ import annotations

import shutil
from functools import partial

import pytest
import torch
from torch._dynamo.utils import counters

from lmray.errors import ConfigError
from lmray.inference.engines import native
from lmray.inference.engines._native.paged_core import PagedCore
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent
from lmray.inference.engines.native import Native
from lmray.models.loading.adapter_folder import read_adapter_folder
from tests.unit.inference.engines.conftest import NUM_NEW, STOP

COMPILED = Native(max_batch_size=4, max_length=80, max_prefill_tokens=16, torch_compile=True)


@pytest.fixture(params=["aot_eager", pytest.param("inductor", marks=pytest.mark.slow)])
def _compiler(request, monkeypatch) -> None:
    """Always traces and decomposes; then runs either PyTorch's stock kernels, which is fast, or generated ones."""
    if request.param == "inductor" and shutil.which("g++") is None:
        pytest.skip("there is no C++ compiler")
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=request.param))


@pytest.mark.usefixtures("_compiler")
def test_compiled_greedy_output_matches_transformers(model, adapter_folders, prompts, expected):
    torch.compiler.reset()
    counters.clear()
    stepper = COMPILED.make_core(model, stop_token_ids=STOP)
    assert isinstance(stepper, PagedCore)
    asked: dict[str, tuple[str | None, int]] = {}
    for name, folder in adapter_folders.items():
        stepper.adapters.add(name, read_adapter_folder(folder, stepper.adapters.base))
    for place, prompt in enumerate(prompts):
        adapter = (None, "a", "b")[place % 3]
        asked[str(place)] = adapter, place
        stepper.add(Request(str(place), prompt, SamplingParams(NUM_NEW), adapter))
    answers: dict[str, list[int]] = {name: [] for name in asked}
    while stepper.has_unfinished_requests:
        for name, outcome in stepper.step():
            assert isinstance(outcome, TokenEvent)
            answers[name] += [] if outcome.token_id is None else [outcome.token_id]
    assert answers == {name: expected[adapter][place] for name, (adapter, place) in asked.items()}
    assert counters["stats"]["unique_graphs"] >= 4, "something was compiled"
    assert not counters["graph_break"], "without graph breaks"


def test_missing_compiler_is_rejected(model, monkeypatch):
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(ConfigError, match="there is no `no-such-compiler` to compile with") as caught:
        COMPILED.make_core(model, stop_token_ids=STOP)
    assert "engine.torch_compile" in str(caught.value)
    with pytest.raises(ConfigError, match="no-such-compiler"):
        COMPILED.check(model, {})
    monkeypatch.setattr(native, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match="there is no `triton` to compile with"):
        COMPILED._check_compiler("cuda")


def test_slot_core_cannot_be_compiled(model):
    model.model.layers[1].mlp.register_forward_hook(lambda *_: None)
    with pytest.raises(ConfigError, match="`native` cannot compile this model: LlamaMLP has hooks") as caught:
        COMPILED.make_core(model, stop_token_ids=STOP)
    assert "engine.torch_compile" in str(caught.value)
