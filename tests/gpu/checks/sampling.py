"""A decode step of the native engine: its host synchronizations, its throughput, and that a seed decides the tokens."""

from __future__ import annotations

import time
import warnings
from typing import Any

import torch
from checks.step import SYNC_WARNING
from place import Place

from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.loading.load import load_model

NUM_SEQUENCES, NUM_TOKENS = 128, 8


def check(place: Place) -> tuple[str, dict[str, Any]]:
    model = load_model(place.large(), "float32", device="cuda:0" if place.on_gpu else "cpu").requires_grad_(False)
    tokens, syncs, seconds = decode(place, model, NUM_SEQUENCES)
    assert set(syncs) == {int(place.on_gpu)}, f"host synchronizations by step: {syncs}"
    assert decode(place, model, 2)[0]["1"] == tokens["1"], "a seed gives other tokens in another batch"
    speed = NUM_SEQUENCES * len(syncs) / seconds
    return f"{syncs[0]} host synchronization(s) a step, {speed:,.0f} tokens/s", {"syncs": syncs, "tokens_per_s": speed}


def decode(place: Place, model: Any, count: int) -> tuple[dict[str, list[int]], list[int], float]:
    """The tokens by request, and the synchronizations and seconds of the steps after the first two."""
    core = Native(max_batch_size=count, max_length=64).make_core(model, stop_token_ids=())
    for number in range(count):
        settings: dict[str, Any] = {"top_k": 5, "repetition_penalty": 1.1} if number % 2 else {"logprobs": 0}
        sampling = SamplingParams(NUM_TOKENS, temperature=1.0, seed=number, **settings)
        core.add(Request(str(number), (5, 6 + number), sampling))
    outputs, syncs = [*core.step(), *core.step()], []
    started = time.perf_counter()
    while core.has_unfinished_requests:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            if place.on_gpu:
                torch.cuda.set_sync_debug_mode("warn")
            outputs += core.step()
        syncs.append(sum(SYNC_WARNING in str(warning.message) for warning in caught))
    seconds = time.perf_counter() - started
    if place.on_gpu:
        torch.cuda.set_sync_debug_mode("default")
    tokens: dict[str, list[int]] = {str(number): [] for number in range(count)}
    for request, event in outputs:
        tokens[request].append(event.token_id)
    return tokens, syncs, seconds
