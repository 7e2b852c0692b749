"""What an engine would fail on later is found in the preflight: `best_available` falls back, and others are told."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.errors import CapacityError, ConfigError
from lmray.inference.engines import vllm
from lmray.inference.engines._vllm.installation import Installation
from lmray.job import ServeJob, TrainJob, load
from lmray.models.loading.load import load_model
from lmray.models.loading.source import find_model
from lmray.scheduling.queue import NodeSpec
from lmray.serve import prepare
from lmray.serve.engine_choice import Availability, find_availability
from lmray.serve.later_adapters import sample_later_adapters
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import write_atomic
from lmray.store.storage.store import open_store
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.evaluation import check_evaluation_engine
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from tests.architecture.source import ROOT

pytestmark = pytest.mark.integration
SIZES = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
TOKENS = {"vocab_size": 320, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
APPLIED = {"job": {"adapter": {"target_modules": ["o_proj"]}}}


def save_model(folder, model_type, **fields):
    config = AutoConfig.for_model(model_type, num_key_value_heads=2, **(SIZES | TOKENS | fields))
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def phi3(tmp_path_factory):
    """vLLM 0.36 ignores LoRA on its `qkv_proj`, and 0.32 applies it."""
    return save_model(tmp_path_factory.mktemp("phi3"), "phi3")


@pytest.fixture
def warned(monkeypatch):
    lines = []
    monkeypatch.setattr(prepare.logger, "warning", lambda text, *values: lines.append(text % values))
    return lines


def register(model, folder, name, target, **options):
    config = LoraConfig(target_modules=[target], task_type="CAUSAL_LM", **options)
    get_peft_model(load_model(model, "float32"), config).save_pretrained(folder, save_embedding_layers=False)
    (folder / "README.md").unlink()
    base = {"source": str(model), "digest": find_model(str(model)).digest}
    return Artifacts(open_store()).register(name, folder, base=base)


def make_job(source, **sections):
    tree = {"name": "e", "model": {"source": str(source)}, "engine": "best_available"}
    return ServeJob.model_validate(tree | {"resources": {"gpus_per_worker": 1}} | sections)


def plan(job, version="0.36.0", **options):
    installed = dict.fromkeys(job.split(), Availability(None, (Installation(("vllm",), Path(), version),)))
    nodes = (NodeSpec(0), NodeSpec(8, 1, accelerator_type="L4"))
    [one] = prepare.prepare_models(job, is_running=True, nodes=nodes, installed=installed, **options).values()
    return one


@pytest.mark.parametrize(
    ("version", "section", "choice"),
    [
        ("0.36.0", {}, "native.*supervised.*qkv_proj"),
        ("0.32.0", {}, "vllm"),
        ("0.36.0", APPLIED | {"by_method": {"dpo": {"adapter": {"target_modules": ["qkv_proj"]}}}}, "native.*dpo"),
        (None, {}, "native.*qkv_proj.*not known"),
        (None, APPLIED, "vllm.*not known"),
    ],
)
def test_choice_follows_the_fine_tuning_templates(phi3, version, section, choice):
    assert re.match(choice, str(plan(make_job(phi3, fine_tuning=section), version).engine_choice))


def test_named_vllm_refuses_such_a_template_at_an_update_too(phi3):
    sections = {"engine": "vllm", "model": None, "models": [{"name": "m", "model": {"source": str(phi3)}}]}
    job = make_job(phi3, fine_tuning=APPLIED, **sections)
    previous = (job, {"m": plan(job)})
    with pytest.raises(ConfigError, match=r"fine_tuning.job.*qkv_proj"):
        plan(make_job(phi3, fine_tuning={}, **sections), previous=previous)


@pytest.mark.parametrize("served", [{"artifact": "f*"}, {"artifact": "faq", "stage": "production", "canary": {}}])
def test_match_or_canary_changes_the_choice_and_only_warns_a_named_vllm(phi3, tmp_path, warned, served):
    registry = Artifacts(open_store())
    registry.promote(register(phi3, tmp_path / "old", "faq", "o_proj").ref, "production")
    job = make_job(phi3, adapters=[served])
    assert plan(job).engine_choice.engine.name == "vllm"

    new = registry.promote(register(phi3, tmp_path / "new", "faq", "qkv_proj").ref, "staging")
    assert re.match(f"native.*{new.ref}", str(plan(job).engine_choice))
    plan(job.changed({"engine": "vllm"}))
    assert len(warned) == 1 and new.ref in warned[0]


def test_one_match_stands_for_its_like_and_one_that_no_engine_loads_is_skipped(phi3, tmp_path):
    first = register(phi3, tmp_path / "a", "a", "o_proj")
    register(phi3, tmp_path / "b", "b", "o_proj")
    register(phi3, tmp_path / "c", "c", "qkv_proj", use_dora=True)
    planned = plan(make_job(phi3, adapters=[{"artifact": "*"}]))
    assert list(sample_later_adapters(planned, load_model(phi3, "float32"), open_store())) == [first.ref]


@pytest.mark.parametrize("context", [32768, 16384])
def test_promotion_that_falls_back_keeps_the_length_and_warns(tmp_path, warned, context):
    def publish(label, **fields):
        folder = save_model(tmp_path / label, "qwen2", **fields)
        return f"artifact:{Artifacts(open_store()).register('m', folder, base={}, kind='model').ref}"

    job = make_job(publish("whole", max_position_embeddings=32768))
    running = {"": plan(job, "0.32.0")}
    pruned = publish("pruned", max_position_embeddings=context, head_dim=8, num_attention_heads=2)

    engine = prepare.plan_promotion(job, running, "m", pruned)[""].engine_choice.engine

    assert (engine.name, engine.max_length) == ("native", context)
    assert len(warned) == 1 and "from vllm to native" in warned[0]


@pytest.mark.parametrize(("gguf_type", "engine"), [("q8_0", "llama_cpp"), ("q4_k_m", "native")])
def test_llama_cpp_need_only_be_on_the_nodes(tiny_model, monkeypatch, gguf_type, engine):
    monkeypatch.setenv("PATH", "")
    job = make_job(tiny_model, engine={"name": "best_available", "gguf_type": gguf_type}, resources={})
    plans = prepare.prepare_models(job, is_running=True, installed={"": Availability(can_quantize=False)})
    assert plans[""].engine_choice.engine.name == engine


def test_override_in_the_docs_works_on_a_file_with_a_gguf_type(tmp_path):
    path = tmp_path / "serve.yaml"
    path.write_text("{kind: serve, name: e, model: {source: a/b}, engine: {name: best_available, gguf_type: q8_0}}")
    overrides = re.findall(r"`(engine[.\w]*=vllm)`", (ROOT / "docs/engines.md").read_text())
    assert {load(path, override).engine.name for override in overrides} == {"vllm"}


@pytest.mark.parametrize(
    ("table", "engine"), [(["Starcoder2ForCausalLM"], "vllm"), (["LlamaForCausalLM"], "native"), ([], "native")]
)
def test_unlisted_architecture_goes_to_a_vllm_that_has_it(tmp_path, monkeypatch, table, engine):
    package = tmp_path / "site/vllm"
    entries = "".join(f'    "{name}": (\n"module", "{name}"),\n' for name in table)
    retired = '_PREVIOUSLY_SUPPORTED_MODELS = {"Starcoder2ForCausalLM": "0.10.2"}'
    write_atomic(package / "model_executor/models/registry.py", f"_MODELS = {{\n{entries}}}\n{retired}")
    write_atomic(package / "__init__.py", "raise RuntimeError('too slow to import')")
    write_atomic(tmp_path / "site/vllm-0.32.0.dist-info/METADATA", "Name: vllm\nVersion: 0.32.0\n")
    monkeypatch.setattr(Installation, "make_environment", lambda _: {"PYTHONPATH": str(package.parent)})

    installed = {"": find_availability("vllm", python=sys.executable)}
    job = make_job(save_model(tmp_path / "model", "starcoder2"))
    assert prepare.prepare_models(job, is_running=True, installed=installed)[""].engine_choice.engine.name == engine


@pytest.mark.parametrize("family", ["glm4_moe_lite", "qwen3_5_moe"])
def test_architecture_that_differs_on_vllm_is_not_sent_there(tmp_path, family):
    choice = plan(make_job(tiny_family_folder(tmp_path, family))).engine_choice
    assert choice.engine.name == "native" and "differ" in choice.reason


def test_refusal_does_not_contradict_itself(tmp_path):
    folder = save_model(tmp_path / "large", "qwen2")
    AutoConfig.for_model("qwen2", head_dim=64, num_hidden_layers=1, vocab_size=4_000_000).save_pretrained(folder)
    with pytest.raises(CapacityError) as on_vllm:
        plan(make_job(folder))
    assert on_vllm.value.found.endswith("the engine is vllm")

    with pytest.raises(CapacityError, match="vLLM cannot run") as on_native:
        plan(make_job(folder), "0.32.0")
    assert "vllm" not in on_native.value.hint.lower()


@pytest.mark.parametrize(
    ("config", "override"),
    [
        ("train/demo", "evaluate.engine=best_available"),
        ("train/demo", "evaluate.tasks=[{name: judge, model: a/b, engine: best_available}]"),
        ("train/grpo-8b", "method.engine=best_available"),
        ("evaluate/demo", "evaluate.engine=best_available"),
        ("generate/demo", "engine=best_available"),
    ],
)
def test_other_jobs_refuse_best_available_as_they_are_read(config, override):
    with pytest.raises(ConfigError, match="only for endpoints"):
        load(ROOT / f"configs/{config}.yaml", override)


def test_evaluation_on_vllm_is_checked_before_training(phi3, tmp_path, monkeypatch):
    monkeypatch.setattr(vllm, "find_installation", lambda python: Installation(("vllm",), tmp_path, "0.36.0"))
    rows = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": f"q{index}", "completion": "a"} for index in range(40)])
    tree = {"name": "t", "model": {"source": str(phi3)}, "method": "sft", "train": {"learning_rate": 1e-3}}
    tree["adapter"] = {"name": "lora", "target_modules": ["o_proj"]}
    tree["data"] = {"train": [{"source": str(rows)}], "eval": {"split": 0.2}, "max_length": 64}
    job = TrainJob.model_validate(tree | {"evaluate": {"tasks": ["f1"], "engine": "vllm"}})

    make_plan(job)
    with pytest.raises(ConfigError, match=r"evaluate.engine.*qkv_proj"):
        make_plan(job.changed({"adapter.target_modules": "all-linear"}))
    with pytest.raises(ConfigError, match="max_lora_rank"):
        make_plan(job.changed({"evaluate.engine.max_lora_rank": 1}))
    with pytest.raises(ConfigError, match="max_lora_rank"):  # a caller may leave out the model's shape
        check_evaluation_engine(job.changed({"evaluate.engine.max_lora_rank": 1}), prepare_training(job))
