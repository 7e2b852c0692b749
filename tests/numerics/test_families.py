"""Every family against plain `transformers` and `peft`, from training to the engine; with images if it takes them."""

from __future__ import annotations

import json
import warnings
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import PIL.Image
import pytest
import torch
import transformers
from peft import PeftModel, get_peft_model_state_dict
from safetensors.torch import load_file

from lmray.errors import ConfigError
from lmray.inference.engines.native import generate
from lmray.job import TrainJob
from lmray.models.loading.load import load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.vision.image import read_image
from lmray.models.vision.processor import load_processor
from lmray.store.storage.store import run_folder
from lmray.testing.families import NEEDS_TORCHVISION, PROCESSORS, WINDOW, make_image_bytes, tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan
from tests.families import COLUMNS, FAMILIES, REFUSED
from tests.twins import MARGIN, measure_rounding

FAST = ("qwen3_5_moe", "gemma3", "idefics3")
WITH_EXPERTS = ("qwen3_moe", "qwen3_5_moe", "qwen4_moe", "nemotron_h", "glm4_moe_lite", "mistral4", "gpt_oss")
SIZES = {"a.png": (32, 32), "b.png": (32, 32), "c.png": (64, 32)}
ROWS = [
    ("what is in it?", "a red square", ["a.png"]),
    ("what is in it?", "two green lines", ["b.png"]),
    ("compare them", "the first is wider than the other", ["c.png", "a.png"]),
    ("say something longer than the window", "something", []),
]
NUM_NEW = WINDOW + 4


@dataclass
class Trained:
    """A family's LoRA run on `ROWS`."""

    family: str
    folder: Path
    has_images: bool

    def make_job(self, name: str, **changes) -> TrainJob:
        changes |= {"data__eval": None, "train__max_steps": 2, "train__warmup_ratio": 0.0}
        return tiny_job(self.folder / "model", self.folder / "rows.jsonl", self.folder / name, **changes)

    @property
    def adapter(self) -> Path:
        return run_folder(self.make_job("lora")) / "adapter"

    def make_row(self, prompt: str, completion: str, images: list[str]) -> dict:
        images = images * self.has_images
        turns = {"user": [{"type": "text", "text": prompt}, *({"type": "image"} for _ in images)]}
        turns["assistant"] = [{"type": "text", "text": completion}]
        if self.family not in PROCESSORS:
            return {"messages": [{"role": role, "content": parts[0]["text"]} for role, parts in turns.items()]}
        return {"messages": [{"role": role, "content": parts} for role, parts in turns.items()], "images": images}

    def load_published(self, name: str = "model", **options):
        (architecture,) = transformers.AutoConfig.from_pretrained(self.folder / "model").architectures
        published = getattr(transformers, architecture)
        model, info = published.from_pretrained(self.folder / name, output_loading_info=True, **options)
        assert not any(info.values())
        return model

    def encode(self, row: tuple, *, as_prompt: bool, folder: str = "model") -> dict:
        """The row's model inputs, made by `transformers` alone. A conversation ends with its end-of-turn token."""
        tokenizer, data = transformers.AutoTokenizer.from_pretrained(self.folder / folder), self.make_row(*row)
        messages = data["messages"][: 1 if as_prompt else 2]
        text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=as_prompt)
        options = {"text": [text if as_prompt else text.rstrip()], "add_special_tokens": False, "return_tensors": "pt"}
        if not data.get("images"):
            return {"input_ids": tokenizer(**options)["input_ids"]}
        images = [PIL.Image.open(self.folder / name) for name in data["images"]]
        return dict(load_processor(self.folder / folder)(images=[images], **options))


@pytest.fixture(
    scope="module", params=[pytest.param(name, marks=() if name in FAST else pytest.mark.slow) for name in FAMILIES]
)
def trained(request, tmp_path_factory):
    family, folder = request.param, tmp_path_factory.mktemp(request.param)
    has_processor = family not in NEEDS_TORCHVISION or find_spec("torchvision") is not None
    run = Trained(family, folder, family in PROCESSORS and has_processor)
    tiny_family_folder(folder / "model", family)
    for seed, (name, size) in enumerate(SIZES.items()):
        (folder / name).write_bytes(make_image_bytes(seed, size))
    PIL.Image.new("RGB", SIZES["b.png"], "red").save(folder / "b.png")  # noise looks alike to a random tower
    write_jsonl(folder / "rows.jsonl", [run.make_row(*row) for row in ROWS])
    run_here(run.make_job("lora"), folder / "scratch")
    return run


def test_every_column_has_a_test():
    assert all(any(name.startswith(f"test_{column}_") for name in globals()) for column in COLUMNS)


@torch.no_grad()
def test_loss_of_the_first_step_equals_transformers(trained):
    model, total, count = trained.load_published(), 0.0, 0
    for row in ROWS:
        inputs, num_supervised = trained.encode(row, as_prompt=False), len(row[1]) + 1  # one token per byte, and EOS
        labels = inputs["input_ids"].clone()
        labels[:, :-num_supervised] = -100
        total, count = total + float(model(**inputs, labels=labels).loss) * num_supervised, count + num_supervised
    assert curve(trained.make_job("lora"))[0] == pytest.approx(total / count, abs=1e-4)


def test_targets_are_the_language_model_and_its_experts(trained):
    saved = load_file(trained.adapter / "adapter_model.safetensors")
    plan = json.loads((trained.adapter.parent / "plan.json").read_text())
    assert sum(tensor.numel() for tensor in saved.values()) == plan["model"]["trainable_parameters"]
    untrained = [name for name, tensor in saved.items() if not tensor.any()]
    assert all(".indexer." in name for name in untrained), "Qwen4's only selects tokens, which has no gradient"
    assert not [name for name in saved if any(part in name for part in ("vis", "projector", "connector", "lm_head"))]
    assert not [name for name in saved if ".router." in name or ".mlp.gate." in name]
    assert any(".experts." in name for name in saved) == (trained.family in WITH_EXPERTS)


def test_peft_loads_the_adapter_on_the_published_class(trained):
    model = trained.load_published()
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*missing.*")
        loaded = get_peft_model_state_dict(PeftModel.from_pretrained(model, trained.adapter))
    saved = load_file(trained.adapter / "adapter_model.safetensors")
    assert loaded.keys() == saved.keys()
    assert all(torch.equal(loaded[name], saved[name]) for name in saved)


@torch.no_grad()
def test_merge_equals_the_attached_adapter(trained):
    write_merged(trained.folder / "model", trained.adapter, trained.folder / "merged")
    inputs = trained.encode(ROWS[2], as_prompt=False, folder="merged")
    exact = {"dtype": torch.float64, "experts_implementation": "eager"}  # leaves only the merged weights' rounding
    base = trained.load_published(**exact)(**inputs).logits
    twin = PeftModel.from_pretrained(trained.load_published(**exact), trained.adapter)
    attached = twin(**inputs).logits
    assert (attached - base).abs().max() > 0.05
    twin, merged = twin.merge_and_unload(), trained.load_published("merged", **exact)
    weights = dict(merged.named_parameters())
    assert weights.keys() == dict(twin.named_parameters()).keys()
    for name, expected in twin.named_parameters():
        weight = weights[name]
        assert (weight - expected).abs().max() <= 2 * torch.finfo(torch.float32).eps * expected.abs().max(), name
    # Qwen3.5's recurrent layers amplify that rounding a hundred times as much as other families' layers.
    rounding = measure_rounding(twin, lambda: twin(**inputs).logits, torch.float32)
    assert float((merged(**inputs).logits - attached).abs().max()) <= MARGIN * rounding < 0.005


def test_engine_equals_generate_past_the_window(trained):
    options = {"stop_token_ids": (), "max_new_tokens": NUM_NEW, "batch_size": 3, "threads": 1}
    if reason := REFUSED.get((trained.family, "engine")):
        with pytest.raises(ConfigError, match=reason):
            generate(load_model(trained.folder / "model", "float32"), [(5, 6)], **options)
        scored = trained.make_job("lora").changed({"evaluate.tasks": ["exact_match"], "data.eval": {"split": 0.25}})
        with pytest.raises(ConfigError, match=rf"evaluate\.engine.*{reason}"):  # before it trains
            make_plan(scored)
        return
    plain = PeftModel.from_pretrained(trained.load_published(), trained.adapter)
    inputs = [trained.encode(row, as_prompt=True) for row in ROWS]
    prompts = [tuple(entry["input_ids"][0].tolist()) for entry in inputs]
    outputs = [plain.generate(**entry, max_new_tokens=NUM_NEW, do_sample=False, eos_token_id=None) for entry in inputs]
    expected = [output[0, len(prompt) :].tolist() for output, prompt in zip(outputs, prompts, strict=True)]
    assert min(map(len, prompts)) > WINDOW
    assert (expected[0] != expected[1]) == trained.has_images, "equal questions about different images"
    images = [tuple(read_image(trained.folder / name, name) for name in row[2] * trained.has_images) for row in ROWS]
    model = PeftModel.from_pretrained(load_model(trained.folder / "model", "float32"), trained.adapter)
    assert generate(model, prompts, images=images, adapter="default", **options) == expected


def test_packing_gives_the_same_losses(trained):
    unshared = {"model__kernels": "plain", "train__prefix_sharing": "off"}  # a prefix tree has its own mask
    packed = trained.make_job("packed", data__packing=True, data__max_length=512, **unshared)
    run_here(packed, trained.folder / "scratch")
    assert json.loads((run_folder(packed) / "plan.json").read_text())["data"]["rows"] < len(ROWS)
    assert curve(packed) == pytest.approx(curve(trained.make_job("lora")), abs=1e-4)
