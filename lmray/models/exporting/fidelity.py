"""How far a quantized GGUF file is from its original: KL divergence and top-1 agreement of next-token distributions.

Both are measured on completions that the original samples for a few general prompts. The file's weights are dequantized
into the same `transformers` model, so the figures leave out llama.cpp's rounding of activations and of the KV cache.

Shapes: B prompts, T sampled tokens, V the vocabulary.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import psutil
import torch
from gguf import GGUFReader, dequantize
from transformers import GenerationConfig

from lmray.heartbeat import HEARTBEAT
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.exporting.gguf_writer import make_name_map, read_weights_dtype, reorder_rows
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
_STAGE = "comparing with the original"


@dataclass(frozen=True)
class Fidelity:
    kl: float
    """Mean KL(original || quantized) per token, in nats."""
    top1_agreement: float
    """Fraction of the positions at which both have the same most likely token."""
    num_tokens: int
    dtype: str
    """In which both were computed: float32, unless the model does not fit into memory that way."""

    def __str__(self) -> str:
        return f"KL {self.kl:.2g}, top-1 agreement {self.top1_agreement:.1%}, on {self.num_tokens} sampled tokens"


@torch.no_grad()
def measure_fidelity(folder: Path, file: Path, *, progress: ProgressCallback = ignore_progress) -> Fidelity:
    """Compares the GGUF `file` with the model in `folder`, from which it was written."""
    fits = 4 * load_empty_model(folder).num_parameters() < 0.8 * psutil.virtual_memory().available
    dtype = "float32" if fits else read_weights_dtype(folder)
    with quiet():
        model: Any = load_model(folder, dtype)
        samples = _sample(model, load_tokenizer(folder, chat=False), progress)
    load_dequantized(model, file)
    quantized = []
    for done, (ids, original_TV) in enumerate(samples):
        HEARTBEAT.beat(_STAGE)
        progress(_STAGE, done, len(samples))
        quantized.append(model(torch.tensor([ids[:-1]]), logits_to_keep=len(original_TV)).logits[0])
    progress(_STAGE, len(samples), len(samples))
    original_TV = torch.cat([logits_TV for _, logits_TV in samples])
    return Fidelity(*compare_logits(original_TV, torch.cat(quantized)), len(original_TV), dtype)


def compare_logits(original_TV: torch.Tensor, other_TV: torch.Tensor) -> tuple[float, float]:
    """Mean KL(original || other), and top-1 agreement."""
    first_TV, second_TV = original_TV.float().log_softmax(-1), other_TV.float().log_softmax(-1)
    kl = torch.nn.functional.kl_div(second_TV, first_TV, reduction="batchmean", log_target=True)
    return max(float(kl), 0.0), float((first_TV.argmax(-1) == second_TV.argmax(-1)).double().mean())


@torch.no_grad()
def load_dequantized(model: Any, file: Path) -> None:
    """Replaces the weights of `model` by those of its GGUF `file`."""
    stored, names = {tensor.name: tensor for tensor in GGUFReader(file).tensors}, make_name_map(model.config)
    for name, parameter in model.named_parameters():
        HEARTBEAT.beat(f"reading {name}")
        tensor = stored[names.get_name(name, try_suffixes=(".weight", ".bias")) or name]
        rows = reorder_rows(torch.arange(len(parameter)), name.rpartition(".")[0], model.config)
        values = torch.tensor(dequantize(tensor.data, tensor.tensor_type), dtype=parameter.dtype)
        parameter.data = values.reshape(parameter.shape)[rows.argsort()]


def _sample(model: Any, tokenizer: Any, progress: ProgressCallback) -> list[tuple[list[int], torch.Tensor]]:
    """For each prompt, its tokens with those of a completion, and the logits [T, V] of the completion's tokens."""
    limit = model.config.max_position_embeddings // 2
    prompts = [_encode(tokenizer, prompt)[-limit:] for prompt in PROMPTS]
    width, stops = max(map(len, prompts)), get_stop_token_ids(model, tokenizer)
    ids = torch.tensor([[0] * (width - len(prompt)) + prompt for prompt in prompts])
    mask = torch.tensor([[0] * (width - len(prompt)) + [1] * len(prompt) for prompt in prompts])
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
    logits_BTV, samples = torch.stack(output.logits, dim=1), []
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
