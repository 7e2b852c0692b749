"""Rows with images, and what plain `transformers` computes for them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import PIL.Image
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForImageTextToText

from lmray.models.vision.processor import load_processor
from lmray.store.storage.files import sha256_file
from lmray.testing.families import make_image_bytes
from lmray.testing.jobs import write_jsonl

QUESTION = "what <b>is</b> it?"
IMAGES = (("0.png",), ("1.png",), (), ("2.png", "0.png"))
"""Per row. All rows ask the same, and all images have one size."""
CHOICES = ["cat", "a dog"]


def write_image_rows(folder: Path, images: Any = IMAGES, **columns: Any) -> Path:
    """Writes `rows.jsonl` and its images; `columns` have a value per row."""
    rows = []
    for index, names in enumerate(images):
        for name in names:
            (folder / name).write_bytes(make_image_bytes(int(Path(name).stem)))
        turns = [{"role": "user", "content": "<image>" * len(names) + QUESTION}]
        turns += [{"role": "assistant", "content": CHOICES[0]}]
        own = {column: values[index] for column, values in columns.items()}
        rows.append({"messages": turns, "images": list(names), "choices": CHOICES, **own})
    return write_jsonl(folder / "rows.jsonl", rows)


def list_digests(folder: Path, images: Any = IMAGES) -> list[list[str]]:
    return [[sha256_file(folder / name) for name in names] for names in images]


def save_adapter(model: Path, folder: Path) -> Path:
    """A random LoRA adapter for the language model."""
    config = LoraConfig(r=2, target_modules=r".*(language|text)_model.*\.(up|down)_proj", init_lora_weights=False)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        get_peft_model(AutoModelForImageTextToText.from_pretrained(model), config).save_pretrained(str(folder))
    return folder


class PlainModel:
    """The published class with its processor. `names` are files in `images`; `shots` those of few-shot examples."""

    def __init__(self, folder: Path, images: Path, adapter: Path | None = None):
        model = AutoModelForImageTextToText.from_pretrained(folder)
        self.model: Any = PeftModel.from_pretrained(model, adapter) if adapter else model
        self.processor, self.images = load_processor(folder), images

    def _encode(self, names: Any, shots: Any, completion: str = "") -> Any:
        turns = []
        for own in (*shots, names):
            turns += [
                {"role": "user", "content": [{"type": "image"}] * len(own) + [{"type": "text", "text": QUESTION}]}
            ]
            turns += [{"role": "assistant", "content": [{"type": "text", "text": CHOICES[0]}]}]
        text = self.processor.tokenizer.apply_chat_template(turns[:-1], tokenize=False, add_generation_prompt=True)
        pixels = [PIL.Image.open(self.images / name).convert("RGB") for own in (*shots, names) for name in own]
        images = [pixels] if pixels else None
        return self.processor(text=[text + completion], images=images, add_special_tokens=False, return_tensors="pt")

    def generate(self, names: Any, count: int, shots: Any = ()) -> str:
        inputs = self._encode(names, shots)
        ids = self.model.generate(**inputs, max_new_tokens=count, do_sample=False)[0, inputs["input_ids"].shape[1] :]
        return self.processor.tokenizer.decode(ids, skip_special_tokens=True)

    @torch.no_grad()
    def score(self, names: Any, completion: str, shots: Any = ()) -> list[float]:
        """The log-probability of each token of `completion`."""
        start, inputs = self._encode(names, shots)["input_ids"].shape[1], self._encode(names, shots, completion)
        logprobs = self.model(**inputs).logits[0, start - 1 : -1].log_softmax(-1)
        return logprobs.gather(1, inputs["input_ids"][0, start:, None])[:, 0].tolist()
