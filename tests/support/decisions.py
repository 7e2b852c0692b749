"""The naive twin of a decision, in plain transformers."""

from __future__ import annotations

from typing import Any

import torch

from lmray.data.question import PosedQuestion


@torch.no_grad()
def compute_probabilities(
    model: Any, tokenizer: Any, question: PosedQuestion, text: str, *, temperature: float = 1.0
) -> list[float]:
    messages = [{"role": "user", "content": question.preamble + text}, {"role": "assistant", "content": "Answer:"}]
    # Some templates put text before an answer that their generation prompt lacks, as Mistral's puts a space.
    prompt = tokenizer.apply_chat_template(messages, continue_final_message=True, tokenize=False)
    token_ids = [tokenizer.encode(prompt + code, add_special_tokens=False)[-1] for code in question.codes]
    logits = model(torch.tensor([tokenizer.encode(prompt, add_special_tokens=False)])).logits[0, -1]
    return (logits[token_ids].double() / temperature).softmax(-1).tolist()
