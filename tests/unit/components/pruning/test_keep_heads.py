"""A family that vLLM may not serve without all its heads: the plan warns, and generated sweeps keep them."""

from __future__ import annotations

import json

import pytest
import yaml
from transformers import Qwen2Config, Qwen2ForCausalLM, set_seed

from lmray.config import dump_written
from lmray.errors import ConfigError
from lmray.job import load
from lmray.new.sweep import scaffold_compression, scaffold_sweep
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan

PRUNE = {"name": "prune", "remaining": 0.7, "multiple_of": 8}
SIZES = {"hidden_size": 32, "intermediate_size": 256, "num_attention_heads": 4, "num_key_value_heads": 2}


@pytest.fixture(scope="module")
def qwen2(tmp_path_factory):
    """Its first group of heads has no effect, so pruning would remove it."""
    folder = tmp_path_factory.mktemp("qwen2")
    set_seed(0)
    model = Qwen2ForCausalLM(Qwen2Config.from_dict({**SIZES, "num_hidden_layers": 2, "vocab_size": 264}))
    for name, weight in model.named_parameters():
        if "o_proj" in name:
            weight.data[:, :16] = 0
    model.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


@pytest.mark.parametrize(("name", "keep_heads"), [("prune", False), ("prune", True), ("atp", True)])
def test_the_plan_warns_of_the_run_that_loses_heads(qwen2, tiny_data, tmp_path, name, keep_heads):
    job = tiny_job(qwen2, tiny_data, tmp_path / "store", method=PRUNE | {"name": name, "keep_heads": keep_heads})
    warnings = [warning for warning in make_plan(job).warnings if "vLLM" in warning and "keep_heads" in warning]
    assert len(warnings) == (0 if keep_heads else 1)

    run_here(job, tmp_path / "scratch")
    config = json.loads((tmp_path / "store" / "runs" / job.name / "model" / "config.json").read_text())
    assert config["num_attention_heads"] == (4 if keep_heads else 2)
    assert config["intermediate_size"] < 0.75 * SIZES["intermediate_size"]


def test_no_warning_where_vllm_serves_the_result(qwen2, tiny_model, tiny_data, tmp_path):
    for model, changes in [(tiny_model, {}), (qwen2, {"criterion": "depth"}), (qwen2, {"tensor_parallel": 2})]:
        plan = make_plan(tiny_job(model, tiny_data, tmp_path, method=PRUNE | changes))
        assert "vLLM" not in str(plan.warnings), changes


@pytest.mark.parametrize("changes", [{"shape": "padded"}, {"remaining": 0.1}])
def test_what_cannot_keep_the_heads_is_refused(qwen2, tiny_data, tmp_path, changes):
    with pytest.raises(ConfigError, match="keep_heads"):
        make_plan(tiny_job(qwen2, tiny_data, tmp_path, method=PRUNE | changes | {"keep_heads": True}))


def test_generated_sweeps_keep_the_heads_of_such_a_family_only(qwen2, tiny_model, tiny_data, tmp_path):
    def generate(model, method, bases=()):
        job = tiny_job(model, tiny_data, tmp_path / "store", method=method, evaluate__tasks=["loss", "f1"])
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump_written(job)))
        if bases:
            scaffold = scaffold_compression(job, "job.yaml", name=None, bases=bases)
        else:
            scaffold = scaffold_sweep(job, "job.yaml", name=None, prune=True, budget=None, time=lambda _: 1)
        (tmp_path / "sweep.yaml").write_text(scaffold.text)
        return choose_values(load(tmp_path / "sweep.yaml")).job.method

    assert generate(qwen2, "sft").keep_heads
    assert not generate(tiny_model, "sft").keep_heads
    assert generate(qwen2, PRUNE | {"shape": "padded"}).shape == "padded", "which cannot keep the heads"
    own = generate(tiny_model, PRUNE, [str(qwen2)])
    assert own.keep_heads and own.multiple_of == PRUNE["multiple_of"]
