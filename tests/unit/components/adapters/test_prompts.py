"""Virtual tokens: unsupported combinations, and evaluation consistent with training."""

from __future__ import annotations

import re

import pytest
import torch
import yaml
from peft import PeftModel
from pydantic import ValidationError
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from lmray.components.adapters.ia3 import Ia3
from lmray.data.batching.batch import collate
from lmray.errors import ConfigError
from lmray.models.kernels.lm_loss import supervised_loss
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.steps import check_virtual_tokens


@pytest.fixture(params=["prompt_tuning", "prefix_tuning"])
def job(request, tiny_model, tiny_data, tmp_path):
    settings = {"name": request.param, "num_virtual_tokens": 4}
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", adapter=settings, **changes)


def test_plan_rejects_packing_and_generation(job):
    with pytest.raises(ConfigError, match="only the first example") as caught:
        make_plan(job(data__packing=True))
    assert caught.value.where == "data.packing"
    with pytest.raises(ConfigError, match="only the first example") as caught:
        make_plan(job(method={"name": "pretrain", "cross_document_attention": False}))
    assert caught.value.where == "method.cross_document_attention"
    with pytest.raises(ConfigError, match="`json_match` needs completions") as caught:
        make_plan(job(evaluate={"tasks": ["loss", "json_match"]}))
    assert caught.value.where == "evaluate.tasks"


@pytest.mark.parametrize("method", ["orpo", "simpo"])
def test_pairs_are_refused(job, method):
    with pytest.raises(ConfigError, match="packs two completions") as caught:
        check_virtual_tokens(job(method=method))
    assert caught.value.where == "adapter.name"


def test_plan_rejects_gradient_checkpointing_with_a_prefix_only(job):
    checkpointed = job(train__gradient_checkpointing=True)
    if checkpointed.adapter.name == "prompt_tuning":
        assert make_plan(checkpointed).steps
        return
    with pytest.raises(ConfigError, match="prefix_tuning") as caught:
        make_plan(checkpointed)
    assert caught.value.where == "train.gradient_checkpointing"


def test_plan_counts_the_virtual_tokens(job):
    plan = make_plan(job())
    wider = make_plan(job(adapter__num_virtual_tokens=40))
    assert wider.memory_bytes["activations"] > plan.memory_bytes["activations"]
    assert plan.reasons["kernels"] == "an adapter other than LoRA"
    assert plan.model.trainable_parameters in (4 * 32, 4 * 2 * 2 * 16)


def test_loss_decreases_and_matches_peft(job, tmp_path, tiny_model):
    one = job(evaluate={"tasks": ["loss"]}, train__learning_rate=0.1)
    result = run_here(one, tmp_path / "scratch")
    assert curve(one)[-1] < curve(one)[0] - 0.1
    base = AutoModelForCausalLM.from_pretrained(tiny_model)
    batches = [collate([row], pad_token_id=0) for row in prepare_training(one).eval_sequences]
    count = sum(batch.num_supervised for batch in batches)
    with torch.no_grad():
        untouched = sum(supervised_loss(base, batch.inputs, batch.labels_BT).item() for batch in batches)
        kept = PeftModel.from_pretrained(base, result.details["adapter"])
        tuned = sum(supervised_loss(kept, batch.inputs, batch.labels_BT).item() for batch in batches)
    assert result.metrics["base.loss"] == pytest.approx(untouched / count, abs=1e-5)
    assert result.metrics["eval.loss"] == pytest.approx(tuned / count, abs=1e-5)


@pytest.mark.parametrize("model_type", ["phi3", "qwen3_moe"])
def test_ia3_without_default_targets_hints_at_targets_that_work(model_type):
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, num_hidden_layers=1))
    with pytest.raises(ConfigError, match=model_type) as refusal:
        Ia3().attach(model, seed=0)

    settings = yaml.safe_load("\n".join(re.findall("`(.+?)`", refusal.value.hint)))
    adapter = Ia3(**settings)
    assert len(adapter.trainable_parameters(adapter.attach(model, seed=0))) == 2


def test_ia3_hints_at_no_layer_that_only_the_frozen_vision_tower_has():
    text = {"model_type": "mistral4", "num_hidden_layers": 1}  # its latent attention has no `k_proj`
    tower = {"model_type": "pixtral", "num_hidden_layers": 1}
    config = AutoConfig.for_model("mistral3", text_config=text, vision_config=tower)
    with torch.device("meta"):
        model = AutoModelForImageTextToText.from_config(config)
    with pytest.raises(ConfigError, match="mistral4") as refusal:
        Ia3().attach(model, seed=0)

    settings = yaml.safe_load("\n".join(re.findall("`(.+?)`", refusal.value.hint)))
    adapter = Ia3(**settings)
    assert adapter.trainable_parameters(adapter.attach(model, seed=0))


def test_ia3_feedforward_modules_must_be_targets():
    with pytest.raises(ValidationError, match="add it to `target_modules`"):
        Ia3(target_modules=("k_proj",), feedforward_modules=("down_proj",))
