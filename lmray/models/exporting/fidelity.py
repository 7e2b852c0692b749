"""How far a quantized GGUF file is from its original: KL divergence and top-1 agreement of next-token distributions.

Both are measured on completions that the original samples for a few general prompts. The file's weights are dequantized
into the same `transformers` model, so the figures leave out llama.cpp's rounding of activations and of the KV cache.

Shapes: B prompts, T sampled tokens, V the vocabulary.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import torch
from gguf import GGUFReader, ReaderTensor, dequantize
from transformers import GenerationConfig

from lmray.heartbeat import HEARTBEAT
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.exporting.gguf_writer import make_name_map, reorder_rows
from lmray.models.loading.lazy_model import LazyModel, load_lazy_model
from lmray.models.loading.load import get_stop_token_ids, load_empty_model, load_model, load_tokenizer
from lmray.models.quiet import quiet

PROMPTS = (
    "Explain why the sky is blue.",
    "Write a Python function that merges two sorted lists.",
    "A train covers 180 km in 2.5 hours. What is its average speed? Show your steps.",
    "Write a short story about a lighthouse keeper.",
    "Describe a book as a JSON object with title, author, year and summary.",
    "Translate into French: We will meet at the station tomorrow morning.",
    "What were the main causes of the French Revolution?",
    "Write an email that asks a colleague to move a meeting.",
)
NUM_NEW_TOKENS = 64
MAX_LOADED_BYTES = 2**30
"""A model that is larger in float32 is not loaded: its weights are read again for every sampled token."""
_STAGE = "comparing with the original"


@dataclass(frozen=True)
class Fidelity:
    kl: float
    """Mean KL(original || quantized) per token, in nats."""
    top1_agreement: float
    """Fraction of the positions at which both have the same most likely token."""
    num_tokens: int
    dtype: str
    """The dtype in which both models were run."""

    def __str__(self) -> str:
        return f"KL {self.kl:.2g}, top-1 agreement {self.top1_agreement:.1%}, on {self.num_tokens} sampled tokens"


@torch.no_grad()
def measure_fidelity(folder: Path, file: Path, *, progress: ProgressCallback = ignore_progress) -> Fidelity:
    """Compares the GGUF `file` with the model in `folder`, from which it was written."""
    is_small = 4 * load_empty_model(folder).num_parameters() <= MAX_LOADED_BYTES
    with quiet():
        lazy = LazyModel(load_model(folder, "float32")) if is_small else load_lazy_model(folder, "float32")
        with lazy.activate() if lazy.has_lazy_weights else nullcontext():  # it slows every operator down
            samples = _sample(lazy.model, load_tokenizer(folder, chat=False), progress)
    load_dequantized(lazy.model, file, lazy=None if is_small else lazy)
    with lazy.activate(), lazy.report_reads(_STAGE, progress):
        quantized_TV = _compute_completion_logits(lazy.model, samples)
    original_TV = torch.cat([logits_TV for _, logits_TV in samples])
    return Fidelity(*compare_logits(original_TV, quantized_TV), len(original_TV), "float32")


def _compute_completion_logits(model: Any, samples: list[tuple[list[int], torch.Tensor]]) -> torch.Tensor:
    """The logits of `model` for the completions in `samples`. One batch, so that each weight is read once."""
    ids, mask = _pad_left([tokens[:-1] for tokens, _ in samples])
    lengths = [len(logits_TV) for _, logits_TV in samples]
    positions = (mask.cumsum(dim=1) - 1).clamp(min=0)
    output = model(ids, attention_mask=mask, position_ids=positions, logits_to_keep=max(lengths), use_cache=False)
    return torch.cat([logits_TV[-length:] for logits_TV, length in zip(output.logits, lengths, strict=True)])


def _pad_left(sequences: list[list[int]]) -> tuple[torch.Tensor, torch.Tensor]:
    """Token ids and attention mask."""
    width = max(map(len, sequences))
    ids = torch.tensor([[0] * (width - len(tokens)) + tokens for tokens in sequences])
    return ids, torch.tensor([[0] * (width - len(tokens)) + [1] * len(tokens) for tokens in sequences])


def compare_logits(original_TV: torch.Tensor, other_TV: torch.Tensor) -> tuple[float, float]:
    """Mean KL(original || other), and top-1 agreement."""
    first_TV = original_TV.float().log_softmax(-1)
    second_TV = other_TV.float().log_softmax(-1)
    kl = torch.nn.functional.kl_div(second_TV, first_TV, reduction="batchmean", log_target=True)
    return max(float(kl), 0.0), float((first_TV.argmax(-1) == second_TV.argmax(-1)).double().mean())


@torch.no_grad()
def load_dequantized(model: Any, file: Path, *, lazy: LazyModel | None = None) -> None:
    """Replaces the weights of `model` by those of its GGUF `file`; with `lazy`, they are read when they are used."""
    stored = {tensor.name: tensor for tensor in GGUFReader(file).tensors}
    names = make_name_map(model.config)
    for name, parameter in model.named_parameters():
        tensor = stored[names.get_name(name, try_suffixes=(".weight", ".bias")) or name]
        rows = reorder_rows(torch.arange(len(parameter)), name.rpartition(".")[0], model.config)
        read = partial(_read_dequantized, file, tensor, rows.argsort())
        if lazy is None:
            parameter.data = read().to(parameter.dtype)
        else:
            lazy.set_reader(parameter, read)


def _read_dequantized(file: Path, tensor: ReaderTensor, rows: torch.Tensor) -> torch.Tensor:
    """The `rows` of `tensor`. Not from the reader's memory map, whose pages would stay in this process's memory."""
    HEARTBEAT.beat(f"reading {tensor.name}")
    data = np.fromfile(file, tensor.data.dtype, tensor.data.size, offset=tensor.data_offset).reshape(tensor.data.shape)
    return torch.from_numpy(dequantize(data[rows.numpy()], tensor.tensor_type))


def _sample(model: Any, tokenizer: Any, progress: ProgressCallback) -> list[tuple[list[int], torch.Tensor]]:
    """For each prompt, its tokens with those of a completion, and the logits [T, V] of the completion's tokens."""
    limit = model.config.max_position_embeddings // 2
    prompts = [_encode(tokenizer, prompt)[-limit:] for prompt in PROMPTS]
    ids, mask = _pad_left(prompts)
    width = ids.shape[1]
    stops = get_stop_token_ids(model, tokenizer)
    model.generation_config = GenerationConfig(
        do_sample=True, top_k=0, eos_token_id=list(stops) or None, pad_token_id=0
    )
    options = {"max_new_tokens": min(NUM_NEW_TOKENS, limit), "output_logits": True, "return_dict_in_generate": True}
    steps = count(1)

    def report(*_: Any) -> None:
        HEARTBEAT.beat(_STAGE)
        progress("sampling from the original", next(steps), options["max_new_tokens"])

    with torch.random.fork_rng(devices=[]), model.register_forward_hook(report):
        torch.manual_seed(0)
        output = model.generate(ids, attention_mask=mask, **options)
    logits_BTV = torch.stack(output.logits, dim=1)
    samples = []
    for prompt, completion, logits_TV in zip(prompts, output.sequences[:, width:].tolist(), logits_BTV, strict=True):
        length = next((index + 1 for index, token in enumerate(completion) if token in stops), len(completion))
        samples.append((prompt + completion[:length], logits_TV[:length]))
    return samples


def _encode(tokenizer: Any, prompt: str) -> list[int]:
    if not tokenizer.chat_template:
        return tokenizer(prompt)["input_ids"]
    messages = [{"role": "user", "content": prompt}]
    text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
    return tokenizer(text, add_special_tokens=False)["input_ids"]
