"""The allowlist of the settings that sentence-transformers saves, and the lengths and prompts that follow from them."""

from __future__ import annotations

import json

import pytest
import torch
from tokenizers.processors import TemplateProcessing
from transformers import AutoConfig, AutoModel

from lmray.errors import ArtifactError, ConfigError
from lmray.inference.engines._vllm import launch
from lmray.inference.engines.base import Placement
from lmray.inference.engines.vllm import Vllm
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.layout import MODULES, SETTINGS
from lmray.models.pooling.spec import OFFSET_MODEL_TYPES, find_pooling_task, read_pooling_spec, save_layout
from lmray.models.spec import ModelSpec
from lmray.store.storage.files import write_json
from tests.pooling_models import MAX_LENGTH, SIZES, copy_with, save_model

TRANSFORMER = "sentence_bert_config.json"
POOLING = "1_Pooling/config.json"
TOKENIZER = "tokenizer_config.json"


def list_modules(*types: str) -> list[dict[str, str]]:
    """A type without a dot is the library's own. The last part of each is also the name of its folder."""
    modules = []
    for index, name in enumerate(types):
        path = f"{index}_{name.rpartition('.')[2]}" if index else ""
        modules.append({"path": path, "type": name if "." in name else f"sentence_transformers.models.{name}"})
    return modules


CROSS_ENCODER = {MODULES: list_modules("Transformer"), SETTINGS: {"model_type": "CrossEncoder"}}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return {kind: save_model(tmp_path_factory.mktemp(kind), kind) for kind in ("encoder", "reranker")}


def read(folder, model=None):
    return read_pooling_spec(folder, find_pooling_task(folder), model)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({SETTINGS: {"query_prefix": "[Q] "}}, "query_prefix"),
        ({SETTINGS: {"model_type": "SparseEncoder"}}, "SparseEncoder"),
        ({SETTINGS: {"similarity_fn_name": "maxsim"}}, "maxsim"),
        ({SETTINGS: {"truncate_dim": 0}}, "truncate_dim"),
        ({SETTINGS: {"default_prompt_name": "sts"}}, "sts"),
        ({TRANSFORMER: {"query_expansion": {"strategy": "fixed", "length": 8}}}, "query_expansion"),
        ({TRANSFORMER: {"processing_kwargs": {"text": {"add_special_tokens": False}}}}, "text.add_special_tokens"),
        ({TRANSFORMER: {"processing_kwargs": {"common": {"truncation": "only_second"}}}}, "common.truncation"),
        ({TRANSFORMER: {"tokenizer_args": {"add_eos_token": True}}}, "tokenizer_args.add_eos_token"),
        ({TRANSFORMER: {"config_kwargs": {"num_hidden_layers": 1}}}, "config_kwargs.num_hidden_layers"),
        ({TRANSFORMER: {"tokenizer_name_or_path": "other"}}, "tokenizer_name_or_path"),
        ({TRANSFORMER: {"transformer_task": "fill-mask"}}, "fill-mask"),
        ({TRANSFORMER: {"modality_config": {"text": {"method_output_name": ["hidden_states", 1]}}}}, "hidden_states"),
        ({TRANSFORMER: {"modality_config": {"text": {}, "message": {"format": "flat"}}}}, "chat template"),
        ({POOLING: {"pooling_mode": "attention"}}, "attention"),
        ({POOLING: {"include_prompt": False}, SETTINGS: {"prompts": {"passage": "p "}}}, "include_prompt"),
        ({"2_Normalize/config.json": {"module_input_name": "token_embeddings"}}, "module_input_name"),
        ({MODULES: list_modules("Transformer", "Pooling", "Dense")}, "Dense"),
        ({MODULES: list_modules("Transformer", "Normalize", "Pooling")}, "Normalize, Pooling"),
        ({MODULES: list_modules("custom_st.Transformer", "Pooling")}, "custom_st.Transformer"),
        ({MODULES: list_modules("Transformer", "custom_st.Pooling")}, "custom_st.Pooling"),
        ({MODULES: [one | {"kwargs": ["task"]} for one in list_modules("Transformer", "Pooling")]}, "kwargs"),
        ({MODULES: [one | {"path": "inner"} for one in list_modules("Transformer", "Pooling")]}, "inner"),
        ({"adapter_config.json": {"r": 4}}, "merge_and_unload"),
        ({"config.json": {"model_type": "t5"}}, "t5"),
    ],
)
def test_setting_of_an_embedder_that_is_not_applied_is_refused(models, tmp_path, changes, named):
    with pytest.raises(ArtifactError) as caught:
        read(copy_with(models["encoder"], tmp_path / "copy", changes))
    assert named in str(caught.value).replace(str(tmp_path), "")


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({SETTINGS: {"model_type": "CrossEncoder", "activation_fn": "torch.nn.Tanh"}}, "Tanh"),
        ({SETTINGS: {"model_type": "CrossEncoder", "activation_fn": "acme.Sigmoid"}}, "acme.Sigmoid"),
        ({SETTINGS: {"model_type": "CrossEncoder", "temperature": 2}}, "temperature"),
        ({MODULES: list_modules("Transformer", "Normalize")}, "Normalize"),
        ({TRANSFORMER: {"processing_kwargs": {"text": {"truncation": "only_second"}}}}, "only_second"),
        ({"config.json": {"id2label": {"0": "no", "1": "yes"}}}, "several outputs"),
    ],
)
def test_setting_of_a_reranker_that_is_not_applied_is_refused(models, tmp_path, changes, named):
    with pytest.raises(ArtifactError) as caught:
        read(copy_with(models["reranker"], tmp_path / "copy", CROSS_ENCODER | changes))
    assert named in str(caught.value).replace(str(tmp_path), "")


def test_job_setting_that_changes_the_tokenizer_is_refused(models):
    with pytest.raises(ConfigError, match=r"model\.split_special_tokens"):
        read(models["encoder"], ModelSpec(source="any", split_special_tokens=False))


def test_tokenizer_with_other_token_types_or_without_room_is_refused(models, tmp_path):
    tokenizer = load_tokenizer(models["encoder"], chat=False)
    brief = copy_with(models["encoder"], tmp_path / "copy", {TRANSFORMER: {"query_length": 2}})
    with pytest.raises(ArtifactError, match="to 2 tokens"):
        TextEncoder(read(brief), tokenizer)

    like_xlnet = TemplateProcessing(single="$A:0 [CLS]:2", special_tokens=[("[CLS]", 2)])
    tokenizer.backend_tokenizer.post_processor = like_xlnet
    with pytest.raises(ArtifactError, match=r"token_type_ids.*\[0, 2\]"):
        TextEncoder(read(models["encoder"]), tokenizer)


@pytest.mark.parametrize(
    ("config", "saved", "expected"),
    [
        ({"model_type": "bert"}, None, 20),
        ({"model_type": "bert"}, 30, 20),
        ({"model_type": "roberta", "pad_token_id": 1}, None, 18),
        ({"model_type": "roberta", "pad_token_id": 0}, 20, 19),
        ({"model_type": "qwen3", "rope_parameters": {"rope_theta": 1e4}}, None, 20),
        ({"model_type": "qwen3", "rope_parameters": {"rope_theta": 1e4}}, 30, 30),
        ({"model_type": "xlnet", "max_position_embeddings": -1}, None, MAX_LENGTH),
    ],
)
def test_length_is_at_most_what_the_positions_allow(models, tmp_path, config, saved, expected):
    changes = {"config.json": {"max_position_embeddings": 20} | config, TRANSFORMER: {"max_seq_length": saved}}
    assert read(copy_with(models["encoder"], tmp_path / "copy", changes)).max_length == expected


@pytest.mark.slow
@pytest.mark.parametrize("model_type", [*sorted(set(OFFSET_MODEL_TYPES) - {"layoutlmv3", "lilt"}), "bert", "electra"])
def test_length_is_the_longest_that_the_model_runs(tmp_path, model_type):
    options = {"vocab_size": 16, "max_position_embeddings": 22, "pad_token_id": 1}
    options |= {"longformer": {"attention_window": 4}, "xmod": {"default_language": "en_XX"}}.get(model_type, {})
    options |= {"entity_vocab_size": 4} if model_type == "luke" else {}
    config = AutoConfig.for_model(model_type, **SIZES, **options)
    config.save_pretrained(tmp_path)
    model = AutoModel.from_config(config).eval()
    length = read_pooling_spec(tmp_path, "embed").max_length
    model(input_ids=torch.full((1, length), 5))
    with pytest.raises((IndexError, RuntimeError)):
        model(input_ids=torch.full((1, length + 1), 5))


@pytest.mark.parametrize("changes", [{}, {"document": ""}, {"document": "d "}, {"query": "q "}])
def test_saved_model_has_the_prompts_of_its_job(models, tmp_path, changes):
    prompts = {"query": "query: ", "document": "", "passage": "passage: ", "sts": "same: "}
    settings = {"prompts": prompts, "default_prompt_name": "query"}
    source = copy_with(models["encoder"], tmp_path / "source", {SETTINGS: settings})
    trained = read(source, ModelSpec(source="any", prompts=changes)).prompts
    assert trained["document"] == changes.get("document", "passage: ")

    target = tmp_path / "target"
    write_json(target / "config.json", {})
    save_layout(source, target, changes)
    saved = json.loads((target / SETTINGS).read_text())["prompts"]
    assert read(target).prompts == trained
    assert (saved["query"], saved["document"], saved["sts"]) == (trained["query"], trained["document"], "same: ")


@pytest.mark.parametrize(
    ("kind", "changes", "named"),
    [
        ("encoder", {POOLING: {"pooling_mode": "max"}}, "max"),
        ("encoder", {POOLING: {"pooling_mode": "mean_sqrt_len_tokens"}}, "mean_sqrt_len_tokens"),
        ("encoder", {POOLING: {"pooling_mode_cls_token": True}}, "cls and mean"),
        ("reranker", {TOKENIZER: {"truncation_side": "left"}}, "truncation_side"),
        ("reranker", {MODULES: list_modules("Transformer", "Pooling")}, "Pooling"),
    ],
)
def test_vllm_refuses_what_it_would_compute_differently(models, tmp_path, kind, changes, named):
    folder = copy_with(models[kind], tmp_path / "copy", changes)
    model = load_empty_model(folder, pooling=find_pooling_task(folder))
    with pytest.raises(ConfigError, match=named) as caught:
        Vllm().fit_to(model).check(model, {})
    assert "engine: pooling" in caught.value.hint


def test_vllm_is_told_the_pooling(models, tmp_path):
    changes = {POOLING: {"pooling_mode": ["cls"]}, MODULES: list_modules("Transformer", "Pooling")}
    model = load_empty_model(copy_with(models["encoder"], tmp_path / "copy", changes), pooling="embed")
    arguments = launch.list_arguments(Vllm().fit_to(model), model, Placement())
    pooler = json.loads(arguments[arguments.index("--pooler-config") + 1])
    assert pooler == {"pooling_type": "CLS", "use_activation": False}
