"""Adapters with random weights on models with several parts, and their logits."""

from __future__ import annotations

import warnings
from pathlib import Path

import torch
from peft import PeftModel

from lmray.models.loading.load import load_model

IDS = torch.randint(3, 250, (2, 12), generator=torch.Generator().manual_seed(0))


def attach(adapter, folder: Path):
    return adapter.attach(load_model(folder, "float32").requires_grad_(False), seed=0)


@torch.no_grad()
def randomize(model):
    for weight in model.parameters():
        if weight.requires_grad:
            weight.add_(0.1 * torch.randn_like(weight))
    return model.eval()


@torch.no_grad()
def compute_logits(model) -> torch.Tensor:
    return model(input_ids=IDS, use_cache=False).logits


def list_trained(adapter, model) -> list[str]:
    return [name.removeprefix("base_model.model.") for name in adapter.trainable_parameters(model)]


def load_with_peft(base: Path, adapter: Path):
    """Fails on PEFT's warning about missing keys."""
    with warnings.catch_warnings():
        warnings.filterwarnings("error", message=".*missing adapter keys")
        return PeftModel.from_pretrained(load_model(base, "float32"), str(adapter))
