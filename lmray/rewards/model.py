"""A reward model that `method: reward` trained, or any sequence classifier with one output."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import torch
from pydantic import Field

from lmray.config import HoldsPath
from lmray.data.tokenization.tokenize import tokenise
from lmray.models.loading.classifier import load_classifier, padding_of
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import find_model
from lmray.rewards.base import Answered, Reward, Score


class Model(Reward):
    """The score of a model; every worker holds a copy of it."""

    source: Annotated[str, HoldsPath(or_name=True)]
    """`artifact:NAME[@STAGE|@VERSION]`, or a folder; with the tokenizer and the chat template that it learned with."""
    batch_size: Annotated[int, Field(ge=1)] = 16
    """Answers that are scored side by side."""

    def check(self, *, storage: str | None) -> None:
        find_model(self.source, storage=storage)

    def start(self, *, storage: str | None, device: str) -> Score:
        folder = find_model(self.source, storage=storage).folder
        tokenizer, model = load_tokenizer(folder), load_classifier(folder, device=device)
        padding = padding_of(model.config)

        def scored(answers: Sequence[Answered]) -> list[float]:
            texts = [_conversation(one) for one in answers]
            rows = [tokenise(tokenizer, text).input_ids.tolist() for text in texts]
            longest = max(map(len, rows))
            ids_BT = torch.tensor([row + [padding] * (longest - len(row)) for row in rows], device=device)
            mask_BT = torch.tensor([[1] * len(row) + [0] * (longest - len(row)) for row in rows], device=device)
            with torch.no_grad():
                return model(input_ids=ids_BT, attention_mask=mask_BT, use_cache=False).logits[:, 0].float().tolist()

        def score(answers: Sequence[Answered]) -> list[float]:
            parts = (answers[at : at + self.batch_size] for at in range(0, len(answers), self.batch_size))
            return [found for part in parts for found in scored(part)]

        return score


def _conversation(answer: Answered):
    turn = {"role": "assistant", "content": answer.final_answer}
    return replace(answer.example, messages=(*answer.example.prompt, turn), assistant_only_loss=True)
