"""One input for every form of a model, and a plug-in that records what the trainer's model computes for it.

Nothing here uses the comparison that a run makes before it registers, so a fault in that one cannot hide itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

import PIL.Image
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoTokenizer

from lmray.context import RunContext
from lmray.models.loading.tokenizer import remove_call_line
from lmray.models.precision import mixed_precision
from lmray.models.vision.processor import load_processor
from lmray.testing.families import make_image_bytes
from lmray.train.callbacks.base import Callback, TrainerState
from tests.drawn.options import ADDED_TOKEN

Inputs = dict[str, torch.Tensor]
PROMPT = f"{ADDED_TOKEN} which card has a cat on it?"
IMAGE = make_image_bytes(99)
INPUTS_FILE = "inputs.safetensors"


def encode_prompt(folder: Path, *, has_image: bool) -> Inputs:
    """The model's arguments for `PROMPT`, by the tokenizer or processor in `folder`."""
    if has_image:
        processor = load_processor(folder)
        turn = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": PROMPT}]}
        text = processor.tokenizer.apply_chat_template([turn], add_generation_prompt=True, tokenize=False)
        encoded = processor(text=[text], images=[[PIL.Image.open(BytesIO(IMAGE))]], return_tensors="pt")
        return {name: value.contiguous() for name, value in encoded.items()}

    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    if tokenizer.chat_template is None:
        ids = tokenizer.encode(PROMPT)
    else:
        tokenizer.chat_template = remove_call_line(tokenizer.chat_template)  # a decision model's would refuse `PROMPT`
        turn = {"role": "user", "content": PROMPT}
        if PROMPT not in tokenizer.apply_chat_template([turn], tokenize=False):  # LLaVA's template renders only parts
            turn = {"role": "user", "content": [{"type": "text", "text": PROMPT}]}
        ids = tokenizer.apply_chat_template([turn], add_generation_prompt=True)["input_ids"]
    return {"input_ids": torch.tensor([ids]), "attention_mask": torch.ones(1, len(ids), dtype=torch.long)}


@torch.no_grad()
def compute_outputs(model: Any, inputs: Inputs) -> torch.Tensor:
    """A row of logits or hidden states for each token of `inputs`; or a single row of scores."""
    with mixed_precision(model):
        if hasattr(model, "score"):  # a saved reward model would report only its last token's score
            values = model.score(model.base_model(**inputs)[0])
        else:
            values = model(**inputs)[0]

    if values.shape[-1] == 1:
        return values.float().reshape(1, -1)
    num_tokens = inputs["input_ids"].shape[1]
    return values[0, -num_tokens:].float()  # virtual tokens come first


def read_recorded(folder: Path, step: int | None = None) -> torch.Tensor:
    """The outputs that `RecordOutputs` has written for `step`, by default for the last one."""
    if step is None:
        step = max(int(path.stem) for path in folder.glob("[0-9]*.safetensors"))
    return load_file(folder / f"{step}.safetensors")["outputs"]


class RecordOutputs(Callback):
    """Writes the model's outputs at every evaluation, when it has the weights that would be the run's result."""

    folder: str
    """Holds `INPUTS_FILE`, and gets a file for each evaluated step."""
    _model: Any = None
    _rank: int = 0

    def setup(self, model: torch.nn.Module, ctx: RunContext) -> None:
        self._model = model
        self._rank = ctx.rank

    @contextmanager
    def use_result_weights(self, state: TrainerState) -> Iterator[None]:
        was_training = self._model.training
        self._model.eval()
        outputs = compute_outputs(self._model, load_file(Path(self.folder, INPUTS_FILE)))
        self._model.train(was_training)
        if self._rank == 0:
            save_file({"outputs": outputs.contiguous()}, Path(self.folder, f"{state.step}.safetensors"))
        yield

    def on_train_end(self, state: TrainerState) -> None:
        self._model = None
