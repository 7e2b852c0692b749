"""Packing is rejected for models that cannot prevent cross-example attention."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from transformers import GPTNeoConfig, GPTNeoForCausalLM, Lfm2Config, Lfm2ForCausalLM

from lmray.config import Document, decode
from lmray.errors import ConfigError
from lmray.evaluate import program as evaluating
from lmray.job import EvaluateJob
from lmray.models.kernels.packing_support import PackingSupport, probe_packing_support
from lmray.testing.jobs import tiny_job
from lmray.testing.tiny import tiny_config, tiny_tokenizer
from lmray.train.planning.kernels import check_packing_support
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training


@pytest.fixture(scope="module")
def convolving(tmp_path_factory) -> Path:
    """The folder of a model whose first layer is a convolution over the sequence."""
    torch.manual_seed(0)
    facts = {name: value for name, value in tiny_config().to_dict().items() if name in Lfm2Config().to_dict()}
    facts |= {"layer_types": ["conv", "full_attention"], "model_type": "lfm2", "architectures": None}
    folder = tmp_path_factory.mktemp("convolving") / "model"
    Lfm2ForCausalLM(Lfm2Config(**facts)).save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


@pytest.fixture
def job(convolving, tiny_data, tmp_path):
    return lambda **changes: tiny_job(convolving, tiny_data, tmp_path / "store", **changes)


@pytest.mark.parametrize(
    ("changes", "refused"),
    [
        ({"data__packing": True}, r"data\.packing: the model has recurrent.+\n.*allowed: false"),
        (
            {"method": {"name": "pretrain", "cross_document_attention": False}},
            r"method\.cross_document_attention: the model has recurrent.+\n.*allowed: true",
        ),
    ],
    ids=["packing", "texts apart"],
)
def test_packing_is_rejected_with_the_allowed_setting(job, changes, refused):
    with pytest.raises(ConfigError, match=refused):
        make_plan(job(**changes))
    (field,) = changes
    works = {"data__packing": False} if field == "data__packing" else {"method": {"name": "pretrain"}}
    assert make_plan(job(**works)).steps == 6


@pytest.mark.parametrize("method", ["dpo", "orpo", "simpo", "kto", "reward"])
@pytest.mark.parametrize("support", [PackingSupport(is_recurrent=True), PackingSupport(isolates_by_mask=False)])
def test_two_completions_share_a_sequence_only_if_they_are_isolated(job, method, support):
    with pytest.raises(ConfigError, match=f"method: `{method}` packs two completions"):
        check_packing_support(job(method=method), support)
    check_packing_support(job(method=method), PackingSupport())


def test_held_out_examples_are_not_packed(job, convolving, tiny_model, tiny_data, tmp_path):
    assert set(prepare_training(job()).eval_sequences.sizes) == {1}
    assert max(prepare_training(tiny_job(tiny_model, tiny_data, tmp_path / "store")).eval_sequences.sizes) > 1
    for model, min_examples in ((convolving, 1), (tiny_model, 2)):
        tree = {
            "kind": "evaluate",
            "name": "rows",
            "storage": str(tmp_path / "store"),
            "model": {"source": str(model), "dtype": "float32"},
            "data": {"train": [{"source": str(tiny_data)}], "eval": {"split": 0.25}, "max_length": 256},
            "targets": [{"label": "base"}],
            "evaluate": {"tasks": ["loss"]},
        }
        rows = evaluating.prepare_evaluation(decode(EvaluateJob, Document("test", tree))).held_out.rows
        assert max(rows.sizes) >= min_examples and (min_examples > 1 or set(rows.sizes) == {1})


def test_attention_without_example_boundaries_is_rejected(job):
    config = GPTNeoConfig(vocab_size=99, hidden_size=32, num_layers=2, num_heads=4, attention_types=[[["global"], 2]])
    found = probe_packing_support(config)
    assert GPTNeoForCausalLM(config)._supports_flash_attn
    with pytest.raises(ConfigError, match="boundaries"):
        check_packing_support(job(model__attn_implementation="flash_attention_2"), found)
    check_packing_support(job(model__attn_implementation="sdpa", data__packing=True), found)
