"""Log-likelihood scoring of multiple-choice options, without generation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from lmray.data.base import Example
from lmray.data.chat.contents import list_images
from lmray.data.chat.control_tokens import find_prompt_block
from lmray.data.tokenization.tokenize import IGNORED, TokenizedExample, encode, encode_prompt
from lmray.evaluate.loss import example_losses
from lmray.models.loading.load import get_pad_token_id

if TYPE_CHECKING:
    import torch
    from transformers import PreTrainedTokenizerBase


def choice_log_likelihoods(
    model: torch.nn.Module,
    tokenizer: PreTrainedTokenizerBase,
    items: Sequence[tuple[Example, Sequence[str]]],
    *,
    shots: Sequence[Example] = (),
    batch_size: int = 16,
    device: str = "cpu",
    progress: Callable[[int], None] = lambda num_done: None,
) -> list[list[float]]:
    """For each example, the summed log-likelihood in nats of each choice as the start of the completion, excluding the
    stop token. `shots` are few-shot examples; `progress` receives the number of scored choices."""
    few_shot = [message for shot in shots for message in shot.messages]
    rows = []
    for example, choices in items:
        messages = [*few_shot, *example.prompt]
        prompt, images = encode_prompt(tokenizer, messages, example.tools), list_images(messages)
        if (block := find_prompt_block(tokenizer, prompt)) is not None:  # close the reasoning block first
            prompt = (*prompt, *encode(tokenizer, block.finish("")))
        for choice in choices:
            ids = encode(tokenizer, choice)
            labels = [IGNORED] * len(prompt) + ids
            rows.append(TokenizedExample(np.asarray([*prompt, *ids]), np.asarray(labels), images=images))
    order = sorted(range(len(rows)), key=lambda index: -len(rows[index]))  # batch similar lengths
    ordered, pad = [(rows[index],) for index in order], get_pad_token_id(tokenizer)
    losses = example_losses(model, ordered, batch_size=batch_size, pad_token_id=pad, device=device, progress=progress)
    likelihoods = {index: -loss for index, (loss, _) in zip(order, losses, strict=True)}
    values = iter(likelihoods[index] for index in range(len(rows)))
    return [[next(values) for _ in choices] for _, choices in items]
