"""Tiny models of every family with adapters, and what `transformers` generates with its own processor."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoConfig

from lmray.errors import LmrayError
from lmray.inference.engines._native.core import EngineCore
from lmray.inference.engines.base import Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.kinds import get_model_kind
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.load import load_model
from lmray.models.vision.image import Image, read_image
from lmray.models.vision.processor import load_processor
from lmray.testing.families import PROCESSORS, make_image_bytes

NUM_NEW = 10
Outcomes = dict[str, Any]
"""Each request's tokens, or its error."""


def load_plain(folder: Path, adapter: Path | None = None) -> Any:
    """The model as `transformers` and PEFT load it, without lmray."""
    model = get_model_kind(AutoConfig.from_pretrained(folder)).auto_class.from_pretrained(folder).eval()
    return model if adapter is None else PeftModel.from_pretrained(model, adapter).eval()


def save_adapter(folder: Path, target: Path, seed: int, **settings: Any) -> Path:
    """A random adapter made by plain PEFT."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model = get_peft_model(load_plain(folder), LoraConfig(**{"r": 2, "lora_alpha": 4, **settings}))
        for name, parameter in model.named_parameters():
            if "lora_B" in name:
                torch.nn.init.normal_(parameter, std=0.4)
    model.save_pretrained(target)
    return target


def make_image(seed: int, size: tuple[int, int] = (32, 32)) -> Image:
    return read_image(make_image_bytes(seed, size), "a test")


def make_text(length: int) -> dict[str, torch.Tensor]:
    source = random.Random(length)
    ids = torch.tensor([[source.randrange(3, 259) for _ in range(length)]])
    return {"input_ids": ids, "attention_mask": torch.ones_like(ids)}


def make_inputs(folder: Path, family: str, images: Sequence[Image], text: str = "What is it?") -> dict[str, Any]:
    """The processor's inputs for a prompt with `images`."""
    prompt = "Look at all of this: " + PROCESSORS[family].image * len(images) + text
    pixels = [[image.decode() for image in images]]
    return dict(load_processor(folder)(text=[prompt], images=pixels, add_special_tokens=False, return_tensors="pt"))


def make_request(
    name: str, inputs: dict[str, Any], adapter: str | None = None, images: Sequence[Image] = ()
) -> Request:
    ids = tuple(inputs["input_ids"][0].tolist())
    return Request(name, ids, SamplingParams(NUM_NEW), adapter, images=tuple(images))


def generate_plain(model: Any, inputs: dict[str, Any], **options: Any) -> list[int]:
    output = model.generate(**inputs, max_new_tokens=NUM_NEW, do_sample=False, eos_token_id=None, **options)
    return output[0, inputs["input_ids"].shape[1] :].tolist()


def score_plain(model: Any, inputs: dict[str, Any]) -> list[tuple[int, Any]]:
    """Like `generate_plain`, with each token's log-probability, which shows errors too small to change the token."""
    options = {"do_sample": False, "eos_token_id": None, "output_logits": True, "return_dict_in_generate": True}
    best = torch.cat(model.generate(**inputs, max_new_tokens=NUM_NEW, **options).logits).log_softmax(-1).max(-1)
    values = [pytest.approx(value, abs=1e-4) for value in best.values.tolist()]
    return list(zip(best.indices.tolist(), values, strict=True))


def score(core: EngineCore, requests: Sequence[Request]) -> Outcomes:
    """`run` with log-probabilities."""
    return run(core, [replace(request, sampling=replace(request.sampling, logprobs=0)) for request in requests])


def make_core(model: Any, adapters: dict[str, Path] | None = None, **changes: Any) -> EngineCore:
    """A core without stop tokens for a model or its folder."""
    model = load_model(model, "float32") if isinstance(model, Path) else model
    core = Native(**{"max_batch_size": 4, "max_length": 256, **changes}).make_core(model, stop_token_ids=())
    for name, folder in (adapters or {}).items():
        core.adapters.add(name, read_adapter_folder(folder, core.adapters.base))
    return core


def run(core: EngineCore, requests: Sequence[Request]) -> Outcomes:
    """Submit one request per step, so that they join and leave at different times."""
    outcomes: Outcomes = defaultdict(list)
    waiting = list(requests)
    while waiting or core.has_unfinished_requests:
        if waiting:
            core.add(waiting.pop(0))
        for name, output in core.step():
            if isinstance(output, LmrayError):
                outcomes[name] = output
            else:
                outcomes[name].append((output.token_id, output.logprob.logprob) if output.logprob else output.token_id)
    return dict(outcomes)
