"""Adapters on multimodal checkpoints train the language model, and the other parts only on request."""

from __future__ import annotations

import pytest
import torch

from lmray.components.adapters.adalora import Adalora
from lmray.components.adapters.full import Full
from lmray.components.adapters.ia3 import Ia3
from lmray.components.adapters.lisa import Lisa
from lmray.components.adapters.lora import Lora
from lmray.components.adapters.partial import Partial
from lmray.components.adapters.prefix_tuning import PrefixTuning
from lmray.components.adapters.prompt_tuning import PromptTuning
from lmray.errors import ConfigError
from lmray.models.kinds import find_parts
from lmray.models.layers import find_decoder_layers
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.resize_embeddings import write_resized_embeddings
from tests.unit.components.adapters.parts import attach, list_trained, load_with_peft, randomize

QV = ("q_proj", "v_proj")
ADAPTERS = [
    Lora(),
    Lora(target_modules=QV, layers_to_transform=(1,)),
    Adalora(target_modules=QV),
    Ia3(),
    Full(),
    Lisa(lisa_activated_layers=1),
    Partial(last_n=1),
    Partial(train_layers=("*.mlp",)),
]


def attach_empty(adapter, folder):
    with torch.device("meta"):
        return adapter.attach(load_empty_model(folder).requires_grad_(False), seed=0)


@pytest.mark.parametrize("adapter", ADAPTERS, ids=lambda adapter: adapter.name)
def test_only_the_language_model_and_the_requested_parts_are_trained(family, adapter):
    for parts in ((), ("projector",), ("tower", "projector")):
        model = attach_empty(adapter.with_parts(parts), family("idefics3"))
        assert set(map(find_parts(model).find_part, list_trained(adapter, model))) == {"language", *parts}


def test_the_towers_layers_are_not_decoder_layers(family):
    model = load_empty_model(family("gemma3"))
    assert find_decoder_layers(model) == list(model.model.language_model.layers)


def test_names_of_the_text_only_model_select_in_the_language_model(family):
    adapter = Partial(train_layers=("model.layers.1.mlp.up_proj",))
    trained = list_trained(adapter, attach_empty(adapter, family("gemma3")))
    assert trained == ["model.language_model.layers.1.mlp.up_proj.weight"]


def test_modules_to_save_stay_in_the_language_model(family):
    adapter = Lora(modules_to_save=("norm",))  # the projector has one too
    saved = [name for name in list_trained(adapter, attach_empty(adapter, family("qwen3_vl"))) if "lora_" not in name]
    assert saved == ["model.language_model.norm.modules_to_save.default.weight"]


@pytest.mark.parametrize("name", ["gemma3", "gemma4"])
def test_lora_on_all_parts_loads_in_plain_peft(family, name, tmp_path):
    adapter = Lora(target_modules=QV).with_parts(("tower", "projector"))
    model = randomize(attach(adapter, family(name)))
    assert set(map(find_parts(model).find_part, list_trained(adapter, model))) == {"language", "tower", "projector"}
    adapter.save(model, tmp_path)
    loaded = load_with_peft(family(name), tmp_path).state_dict()
    torch.testing.assert_close(loaded, model.state_dict())
    read_adapter_folder(tmp_path, load_empty_model(family(name)))


@pytest.mark.parametrize(
    ("adapter", "parts", "name", "facts"),
    [
        (Lora(target_modules=("q_proj", "fc1")), (), "gemma3", "fc1.*tower.*freeze_tower=false"),
        (Lora(modules_to_save=("multi_modal_projector",)), (), "gemma3", "freeze_projector=false"),
        (Lora(target_modules=("nothing",)), ("tower",), "gemma3", "nothing"),
        (Partial(train_layers=("model.vision_tower",)), (), "gemma3", "freeze_tower=false"),
        (Lora(bias="all"), (), "gemma3", "lora_only"),
        (Lora(lora_dropout=0.1), ("projector",), "gemma3", "lora_dropout.*modules_to_save"),
        (Lora(init_lora_weights="pissa"), ("projector",), "gemma3", "pissa.*modules_to_save"),
        (Adalora(), ("projector",), "gemma3", "freeze_projector.*no linear layer"),
        (Ia3(), (), "gemma4", "gemma4_text.*feedforward_modules"),
        (PromptTuning(), ("tower",), "gemma3", "freeze_tower"),
        (PromptTuning(), (), "gemma4", "per-layer"),
        (PrefixTuning(), (), "qwen3_5", "recurrent"),
    ],
)
def test_what_cannot_be_trained_is_refused(family, adapter, parts, name, facts):
    with pytest.raises(ConfigError, match=f"(?s){facts}"):
        attach_empty(adapter.with_parts(parts), family(name))


def test_a_projector_without_linear_layers_can_be_saved_whole(family):
    adapter = Lora(lora_dropout=0.1, modules_to_save=("model.multi_modal_projector",)).with_parts(("projector",))
    trained = list_trained(adapter, attach_empty(adapter, family("gemma3")))
    assert "model.multi_modal_projector.modules_to_save.default.mm_input_projection_weight" in trained


def test_quantization_skips_the_tower_and_the_projector(family):
    pytest.importorskip("bitsandbytes")
    model = load_model(family("idefics3"), "float32", quantization="int8")
    quantized = [name for name, weight in model.named_parameters() if not weight.is_floating_point()]
    assert len(quantized) == 14
    assert all(name.startswith("model.text_model.layers.") for name in quantized)


@pytest.mark.parametrize("name", ["llava", "gemma4"])
def test_embeddings_grow_under_the_names_in_the_files(family, name, tmp_path):
    write_resized_embeddings(family(name), tmp_path, [320, 321], known=range(320))
    before, after = load_model(family(name), "float32"), load_model(tmp_path, "float32")
    old = before.get_input_embeddings().weight
    torch.testing.assert_close(after.get_input_embeddings().weight, torch.cat([old, old.mean(0).expand(2, -1)]))
    assert after(input_ids=torch.tensor([[5, 321]])).logits.shape == (1, 2, 322)
