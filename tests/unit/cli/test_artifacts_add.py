"""`lmray artifacts add`: an imported adapter works like one that lmray trained."""

from __future__ import annotations

import json

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM

from lmray.cli.chat_backends import open_local_backend
from lmray.context import LocalContext
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.program import evaluate
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job


@pytest.fixture
def peft_folder(tiny_model, tmp_path):
    """An adapter folder saved by plain PEFT."""
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(tiny_model), LoraConfig(target_modules=["q_proj"]))
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.5)
    model.save_pretrained(str(tmp_path / "made"))
    return tmp_path / "made"


def test_add_promotes_and_records_origin(cli, peft_folder, tiny_model):
    result = cli("artifacts", "add", peft_folder, "--name", "outside", "--stage", "production")
    ref = result.out.partition(",")[0]
    assert result.code == 0 and result.out == f"{ref}, an adapter of {tiny_model}, now outside@production\n"
    shown = json.loads(cli("artifacts", "show", "outside@production", "--json").out)
    assert shown["origin"] == {"source": str(peft_folder)} and shown["base"]["source"] == str(tiny_model)
    again = json.loads(cli("artifacts", "add", peft_folder, "--name", "outside", "--json").out)
    assert (again["artifact"], again["stages"], again["notes"]) == (ref, "production", [])


def test_invalid_stage_fails_before_registering(cli, peft_folder):
    result = cli("artifacts", "add", peft_folder, "--name", "outside", "--stage", "live")
    assert result.code == 2 and "candidate, staging, production" in result.err
    assert cli("artifacts", "list").out == "no artifacts yet\n"


@pytest.fixture
def added(cli, peft_folder):
    assert cli("artifacts", "add", peft_folder, "--name", "outside", "--stage", "production").code == 0
    return peft_folder


def test_imported_adapter_is_evaluated(added, tiny_data, tmp_path):
    job = make_job(EvaluateCommand(["base", "outside@production"], "loss", [str(tiny_data)]))
    targets = evaluate(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch")).details["targets"]
    assert targets["base"]["eval.loss"] != targets["outside-production"]["eval.loss"]


def test_imported_adapter_changes_chat_output(added, tiny_model):
    question = [{"role": "user", "content": "say red"}]

    def answer(backend, name):
        return "".join(chunk.text for chunk in backend.stream(name, question))

    with open_local_backend(f"{tiny_model}:outside", max_tokens=12, temperature=0.0) as backend:
        assert answer(backend, "outside") != answer(backend, str(tiny_model))


def test_imported_adapter_is_exported_merged_and_as_peft(cli, added, tiny_model, tmp_path):
    assert cli("artifacts", "export", "outside", tmp_path / "peft", "--format", "peft").code == 0
    assert cli("artifacts", "export", "outside", tmp_path / "hf").code == 0
    tokens = torch.tensor([[5, 9, 70, 41]])
    attached = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tiny_model), str(tmp_path / "peft"))
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "hf")
    torch.testing.assert_close(merged(tokens).logits, attached(tokens).logits, rtol=1e-4, atol=1e-4)


def test_training_continues_from_imported_adapter(added, tiny_data, tmp_path):
    job = tiny_job(tmp_path, tiny_data, tmp_path / "store", model__source="artifact:outside", train__max_steps=1)
    result = run_here(job, tmp_path / "scratch")
    assert result.status == "succeeded" and result.details["parents"][0].startswith("outside@")
