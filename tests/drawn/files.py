"""Writes the model, the rows and the job file of a draw into the working directory."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig

import lmray
from lmray.common.libraries import import_bitsandbytes
from lmray.job import TrainJob
from lmray.models.kinds import get_model_kind
from lmray.store.storage.files import write_json
from lmray.testing.families import CONFIGS, make_image_bytes, tiny_family_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from tests.drawn.draw import Draw
from tests.drawn.options import ADDED_TOKEN
from tests.pooling_models import make_rows, save_model

NUM_STEPS = 4
TRAIN_ROWS = range(12)
VALIDATION_ROWS = range(12, 16)
ANIMALS = ("cat", "dog", "eel")
POOLING_KINDS = {"embed": "encoder", "embed_decoder": "decoder", "rerank": "reranker"}
POOLING_KINDS |= {"embed_decide": "encoder", "embed_decide_decoder": "decoder"}
TEMPLATE = (
    "{% for message in messages %}{{ message.role }}> {{ message.content }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant> {% endif %}"
)


@dataclass(frozen=True)
class ModelRecipe:
    family: str
    changes: dict[str, Any] = field(default_factory=dict)
    """To the config of its language model."""
    dtype: torch.dtype = torch.float32


WIDE = {"hidden_size": 64, "intermediate_size": 128, "head_dim": 16}
"""NF4's blocks divide these widths."""
SMALL = {"num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 1024}
SMALL |= {"vocab_size": 288, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
MODELS = {
    # A vocabulary of 259 has no spare row, so an added token resizes the embeddings.
    "llama": ModelRecipe("llama", WIDE | {"vocab_size": 259}),
    "llama_tied": ModelRecipe("llama", WIDE | {"vocab_size": 259, "tie_word_embeddings": True}),
    "llama_bfloat16": ModelRecipe("llama", WIDE, torch.bfloat16),
    "qwen2": ModelRecipe("qwen2", WIDE | SMALL | {"tie_word_embeddings": True}),
    "gemma2": ModelRecipe("gemma2", WIDE | SMALL | {"sliding_window": 16}),
    **{family: ModelRecipe(family, WIDE) for family in ("qwen3", "phi3", "gemma3", "idefics3", "llava")},
}
"""Any other name is a family of `lmray.testing.families`, with the config that it has there."""


def write_model(folder: Path, draw: Draw, *, seed: int = 0) -> None:
    if draw.has("pooling"):
        save_model(folder, POOLING_KINDS[draw.names["method"]], seed=seed)
        return

    name = draw.names.get("model", "llama")
    recipe = MODELS.get(name, ModelRecipe(name))
    if recipe.family in CONFIGS:
        config = AutoConfig.from_pretrained(tiny_family_folder(folder, recipe.family))
        config.get_text_config().update(recipe.changes)
    else:
        config = AutoConfig.for_model(recipe.family, **recipe.changes)
        tiny_tokenizer().save_pretrained(folder)

    torch.manual_seed(seed)
    model = get_model_kind(config).auto_class.from_config(config)
    for parameter in model.parameters():
        if parameter.dim() > 1:  # the larger weights of other tests amplify 16-bit rounding beyond any tolerance
            torch.nn.init.normal_(parameter, std=0.08)
    if draw.has("on_grid"):
        _round_to_nf4(model)
    model.generation_config.update(eos_token_id=2, pad_token_id=0)
    model.to(recipe.dtype).save_pretrained(folder)


def _round_to_nf4(model: torch.nn.Module) -> None:
    """LoftQ and reward models are trained on NF4, but saved for the original weights. Their result can be compared with
    the trainer's model only if quantizing hardly changes those weights."""
    functional = import_bitsandbytes().functional
    for module in model.modules():
        if isinstance(module, torch.nn.Linear) and module.in_features % 64 == 0:
            packed, state = functional.quantize_4bit(module.weight.data, quant_type="nf4")
            module.weight.data.copy_(functional.dequantize_4bit(packed, state))


def write_job(name: str, draw: Draw, *overrides: str) -> TrainJob:
    """The job `name`, which registers an artifact of that name. Its model is the folder `base`."""
    Path("template.jinja").write_text(TEMPLATE, encoding="utf-8")
    train = _write_source(f"{name}-train.jsonl", draw, TRAIN_ROWS)
    validation = _write_source(f"{name}-validation.jsonl", draw, VALIDATION_ROWS)
    tree = {
        "kind": "train",
        "name": name,
        "model": {"source": str(Path("base").absolute()), "dtype": "float32"},
        "data": {"train": [train], "eval": {"sources": [validation]}, "max_length": 320},
        "sharding": "single",
        "train": {"max_steps": NUM_STEPS, "eval_steps": 2, "learning_rate": 0.005, "per_device_train_batch_size": 2},
        "evaluate": {"tasks": [], "max_new_tokens": 3},
        "resources": {"cpus_per_worker": 1, "gpus_per_worker": 0},
        "output": {"artifact": name},
    }
    path = Path(f"{name}.yaml")
    write_json(path, tree)
    return lmray.load(path, *draw.overrides, *overrides)


def write_preferred_answers(draw: Draw) -> Path:
    """The validation rows of a preference method as its tasks see them: the prompts with their good completions."""
    indices = VALIDATION_ROWS[::2] if draw.has("votes") else VALIDATION_ROWS
    supervised = Draw(draw.names | {"method": "sft"})
    return Path(_write_source("preferred.jsonl", supervised, indices)["source"])


def _write_source(file: str, draw: Draw, indices: range) -> dict[str, Any]:
    rows = [_make_row(draw, index) for index in indices]
    if draw.has("images"):
        for index, row in zip(indices, rows, strict=True):
            row["images"] = []
            if index % 3 != 2:  # a batch mixes rows with and without an image
                Path(f"{index}.png").write_bytes(make_image_bytes(index))
                row["images"] = [f"{index}.png"]
                row["prompt"] = "<image>" + row["prompt"]
    return {"source": str(write_jsonl(Path(file).absolute(), rows)), "mapping": _choose_mapping(draw)}


def _choose_mapping(draw: Draw) -> dict[str, Any]:
    if draw.has("labels"):
        return {"name": "decision", "instructions": "Which?", "choices": list(ANIMALS), "list_choices": False}
    if draw.has("pooling"):
        return {"name": "retrieval", "negatives": ["negative"]}
    if draw.has("texts"):
        return {"name": "text"}
    if draw.has("pairs", "votes"):
        return {"name": "preference"}
    if draw.has("layout"):
        return {"name": draw.names["layout"]}
    return {"name": "columns", "prompt": "prompt", "completion": "completion"}


def _make_row(draw: Draw, index: int) -> dict[str, Any]:
    animal = ANIMALS[index % len(ANIMALS)]
    prompt = f"{ADDED_TOKEN} {animal} {index}"
    good = f'{{"is": "{animal}"}}'
    bad = f"[{index % 2}987654]"
    if index in VALIDATION_ROWS:  # validation tends to get worse, so that the best step can be an early one
        good, bad = bad, good

    if draw.has("labels"):
        return {"text": prompt, "label": animal}
    if draw.has("pooling"):
        return make_rows()[index]
    if draw.has("texts"):
        return {"text": f"{prompt} {good}"}
    if draw.has("pairs"):
        return {"prompt": prompt, "chosen": good, "rejected": bad}
    if draw.has("votes"):
        is_good = index % 2 == 0
        return {"prompt": prompt, "completion": good if is_good else bad, "label": is_good}
    return _lay_out(draw.names.get("layout"), prompt, good) | {"choices": sorted([good, bad])}


def _lay_out(layout: str | None, prompt: str, answer: str) -> dict[str, Any]:
    match layout:
        case "alpaca":
            return {"instruction": prompt, "input": "", "output": answer}
        case "messages":
            return {"messages": [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]}
        case "sharegpt":
            return {"conversations": [{"from": "human", "value": prompt}, {"from": "gpt", "value": answer}]}
        case "gemini":
            turns = {"user": prompt, "model": answer}
            return {"contents": [{"role": role, "parts": [{"text": text}]} for role, text in turns.items()]}
        case _:
            return {"prompt": prompt, "completion": answer}
