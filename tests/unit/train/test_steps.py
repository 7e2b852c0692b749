"""Options of a training step: gradient checkpointing, compilation, NEFTune and the attention implementation."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial

import pytest
import torch
from transformers import modeling_utils

from lmray.components.adapters.lora import Lora
from lmray.data.batching.batch import collate
from lmray.data.tokenization.tokenize import TokenizedExample
from lmray.errors import ConfigError
from lmray.job import TrainArgs
from lmray.models import layers
from lmray.models.kernels.lm_loss import supervised_loss
from lmray.models.kernels.neftune import add_embedding_noise
from lmray.models.loading.load import load_model
from lmray.models.shape import read_shape
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_model_folder
from lmray.train.model import make_loss_contexts
from lmray.train.planning.memory import PlannedBatch, count_saved_bytes
from lmray.train.planning.plan import make_plan
from lmray.train.planning.steps import check_layers


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


@pytest.fixture
def losses(job, tmp_path):
    """Runs a job in this process, and returns its loss curve."""

    def of(name, **changes):
        one = job(name=name, **changes)
        run_here(one, tmp_path / "scratch")
        return curve(one)

    return of


def example(length: int) -> TokenizedExample:
    ids = tuple(range(3, 3 + length))
    return TokenizedExample(ids, (-100, *ids[1:]))


@pytest.mark.parametrize(
    "changes",
    [
        {"model__kernels": "plain", "adapter__lora_dropout": 0.1},
        {"model__kernels": "fused"},
        {"model__dtype": "bfloat16", "model__kernels": "plain"},
        {"model__dtype": "bfloat16", "model__kernels": "fused"},
    ],
    ids=["plain, dropout", "fused", "plain, bfloat16", "fused, bfloat16"],
)
def test_gradient_checkpointing_gives_the_same_losses(losses, changes):
    kept, again = (losses(str(on), train__gradient_checkpointing=on, **changes) for on in (False, True))
    assert again == kept and len(kept) == 6 and kept[-1] < kept[0]


def saved_activation_bytes(folder, *, again: bool) -> int:
    """Bytes that autograd saves in a forward pass, without those of recomputation."""
    model = Lora(r=4).attach(load_model(folder, "float32").requires_grad_(False), seed=0).train()
    make_loss_contexts(TrainArgs(gradient_checkpointing=again), model, None)
    kept: dict[int, torch.Tensor] = {}
    with torch.autograd.graph.saved_tensors_hooks(lambda one: kept.setdefault(id(one), one), lambda one: one):
        batch = collate([(example(40),)], pad_token_id=0)
        supervised_loss(model, batch.inputs, batch.labels_BT).backward()
    return sum(one.nbytes for one in kept.values())


def test_gradient_checkpointing_saves_only_layer_inputs(tmp_path):
    few, many = (tiny_model_folder(tmp_path / str(count), num_hidden_layers=count) for count in (2, 6))
    assert saved_activation_bytes(many, again=False) > saved_activation_bytes(few, again=False)
    inputs = 40 * 32 * 4
    assert saved_activation_bytes(many, again=True) - saved_activation_bytes(few, again=True) == 4 * inputs
    shape = read_shape(many, lambda model: Lora(r=4).attach(model, seed=0))
    rows = PlannedBatch(2, 40, 4, False)
    kept, again = (count_saved_bytes(shape, replace(rows, checkpointed=on), "float32") for on in (False, True))
    assert again == kept // 6 + 6 * 2 * inputs


def test_eager_attention_saves_its_attention_weights_and_repeated_keys(tiny_model):
    shape = read_shape(tiny_model)
    sdpa, eager = (count_saved_bytes(shape, PlannedBatch(1, 40, 4, False, eager=on), "float32") for on in (False, True))
    weights = 2 * 40 * 4 * 40 * 4
    repeated_keys_and_values = 2 * 40 * 2 * (shape.query_width - shape.key_value_width) * 4
    assert eager - sdpa == weights + repeated_keys_and_values


def test_neftune_noise_scales_with_each_examples_length(tiny_model):
    model = load_model(tiny_model, "float32").train()
    embedding, width = model.get_input_embeddings(), 32
    batch = collate([(example(9), example(25)), (example(4),)], pad_token_id=0, pad_length=lambda longest: 40)
    assert batch.example_lengths.tolist() == [[9] * 9 + [25] * 25 + [1] * 6, [4] * 4 + [1] * 36]
    plain = embedding(batch.input_ids_BT)
    with add_embedding_noise(model, 5.0, batch.example_lengths):
        noise = embedding(batch.input_ids_BT) - plain
        model.eval()
        assert torch.equal(embedding(batch.input_ids_BT), plain), "what is measured gets none"
    for length, part in ((9, noise[0, :9]), (25, noise[0, 9:34]), (4, noise[1, :4])):
        bound = 5.0 / math.sqrt(length * width)
        assert 0.9 * bound < part.abs().max() <= bound * (1 + 1e-5)
        assert part.std().item() == pytest.approx(bound / math.sqrt(3), rel=0.15)
    assert torch.equal(embedding(batch.input_ids_BT), plain), "outside there is none"


@pytest.mark.parametrize("kernels", ["plain", "fused"])
def test_neftune_applies_to_training_only_and_survives_a_resume(job, tmp_path, kernels):
    def made(name, alpha=5.0, rate=0.01):
        return job(
            name=name,
            model__kernels=kernels,
            train__neftune_noise_alpha=alpha,
            train__learning_rate=rate,
            train__eval_steps=6,
        )

    straight, broken = made("straight"), made("broken")
    still, quiet = made("still", rate=1e-12), made("quiet", alpha=None, rate=1e-12)
    for one in (straight, still, quiet):
        run_here(one, tmp_path / "scratch")
    run_here(broken, tmp_path / "scratch", stop_at=3)
    run_here(broken, tmp_path / "scratch")
    assert curve(broken) == curve(straight)
    assert curve(still)[0] != pytest.approx(curve(quiet)[0], abs=1e-3)
    assert curve(still, "eval.loss") == pytest.approx(curve(quiet, "eval.loss"), abs=1e-6)


@pytest.fixture
def _quickly_compiled(monkeypatch):
    """Traces as usual but runs PyTorch's own kernels, which saves a minute of compiling."""
    monkeypatch.setattr(layers, "BACKEND", "aot_eager")


@pytest.mark.usefixtures("_quickly_compiled")
@pytest.mark.parametrize("again", [pytest.param(False, marks=pytest.mark.slow), True], ids=["kept", "run again"])
def test_compiled_layers_give_the_same_losses(job, losses, tmp_path, again):
    settings = {"model__kernels": "plain", "train__gradient_checkpointing": again}
    plain = losses("plain", **settings)
    one = job(
        name="compiled", train__torch_compile=True, evaluate={"tasks": ["exact_match"], "max_new_tokens": 2}, **settings
    )
    run_here(one, tmp_path / "scratch", stop_at=3)
    result = run_here(one, tmp_path / "scratch")
    assert curve(one) == pytest.approx(plain, abs=1e-4)
    seconds = curve(one, "train.compile_seconds")
    assert len(seconds) == 2 and result.metrics["train.compile_seconds"] == pytest.approx(sum(seconds))


@pytest.mark.slow
def test_compiled_kernels_give_the_same_losses(losses):
    plain = losses("plain", model__kernels="plain")
    assert losses("compiled", train__torch_compile=True) == pytest.approx(plain, abs=1e-4)


@pytest.mark.usefixtures("_quickly_compiled")
def test_outside_of_steps_layers_are_not_compiled(tiny_model):
    model = load_model(tiny_model, "float32")
    compiled = layers.CompiledLayers(model)
    found = layers.find_decoder_layers(model)
    with compiled.activate():
        assert len(found) == 2 and all(layer._compiled_call_impl is not None for layer in found)
    assert all(layer._compiled_call_impl is None for layer in found)


def test_named_attention_gives_the_same_losses_and_is_in_the_plan(job, losses):
    expected = losses("auto", model__kernels="plain")
    assert losses("eager", model__attn_implementation="eager") == pytest.approx(expected, abs=1e-5)
    plan = make_plan(job(model__attn_implementation="eager"))
    assert (plan.attention, plan.kernels) == ("eager", "plain") and "`eager`" in plan.reasons["kernels"]
    text = "\n".join(make_plan(job()).lines())
    assert "attention  sdpa: the default of `transformers`" in text and "loss       chunked" in text


@pytest.mark.parametrize("name", ["flash_attention_2", "flex_attention"])
def test_attention_that_cannot_train_here_is_rejected(job, name):
    with pytest.raises(ConfigError, match=rf"`{name}` cannot train on a CPU.+\n.*eager, sdpa"):
        make_plan(job(model__attn_implementation=name))


@pytest.mark.parametrize("make", [read_shape, partial(load_model, dtype="float32")], ids=["empty", "with weights"])
def test_unavailable_attention_is_rejected(tiny_model, monkeypatch, make):
    def missing(*_, **__):
        raise ValueError("'flash-attn2' is not in the cache, and the Hub is out of reach")

    monkeypatch.setattr(modeling_utils, "lazy_import_flash_attention", missing)
    monkeypatch.setattr(modeling_utils, "is_kernels_available", lambda: True)
    with pytest.raises(ConfigError, match=r"`flash_attention_2` cannot be used: .+\n.*pip install"):
        make(tiny_model, attn_implementation="flash_attention_2")


def test_options_incompatible_with_fused_kernels_are_rejected(job):
    for change in ({"train__torch_compile": True}, {"model__attn_implementation": "sdpa"}):
        assert make_plan(job(**change)).kernels == "plain"
        with pytest.raises(ConfigError, match="`fused` is unsupported"):
            make_plan(job(model__kernels="fused", **change))


@pytest.mark.parametrize("name", ["gradient_checkpointing", "torch_compile"])
def test_model_without_transformers_layers_is_rejected(tiny_model, name):
    shape = replace(read_shape(tiny_model), num_checkpointable_layers=0)
    with pytest.raises(ConfigError, match=f"`{name}` needs decoder layers"):
        check_layers(TrainArgs(**{name: True}), shape)
