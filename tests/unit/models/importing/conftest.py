from __future__ import annotations

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store


@pytest.fixture
def artifacts():
    """The test's model registry."""
    return Artifacts(open_store())


@pytest.fixture
def trained(tiny_model, tmp_path):
    """Saves a nonzero adapter as a stock PEFT script does, and returns its folder."""

    def save(config=None, folder="made", *, tokens=None, **how):
        base = AutoModelForCausalLM.from_pretrained(tiny_model)
        if tokens:
            base.resize_token_embeddings(tokens)
        model = get_peft_model(base, config or LoraConfig(r=4, target_modules=["q_proj", "v_proj"]))
        for parameter in model.parameters():
            if parameter.requires_grad:
                torch.nn.init.normal_(parameter, std=0.3)
        model.save_pretrained(str(tmp_path / folder), **how)
        return tmp_path / folder

    return save


@pytest.fixture
def adding(artifacts):
    """Adds a folder as `lmray artifacts add` does."""

    def run(source, name="outside", **more):
        return import_artifact(artifacts, ImportRequest(str(source), name, **more), check_served=read_adapter_folder)

    return run
