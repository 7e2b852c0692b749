"""Reward model: one trained by `method: reward`, or any sequence classifier with one output."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, ClassVar

from pydantic import Field

from lmray.components.rewards.base import Reward, RewardFn, RewardInput, score_in_batches
from lmray.config import HoldsPath
from lmray.errors import ArtifactError

if TYPE_CHECKING:
    from lmray.models.loading.opened import OpenedModel


class Model(Reward):
    """The score of a reward model; every worker loads its own copy."""

    source: Annotated[str, HoldsPath(or_name=True)]
    """The reward model, with its tokenizer and chat template: `artifact:NAME[@STAGE|@VERSION]` or a folder."""
    batch_size: Annotated[int, Field(ge=1)] = 16
    """Completions per forward pass."""
    reads_prompt_as_text: ClassVar[bool] = True

    def check(self, *, storage: str | None) -> None:
        self._open(storage)

    def _open(self, storage: str | None) -> OpenedModel:
        from lmray.models.loading.source import find_model

        opened = find_model(self.source, storage=storage, weights=False).open()
        if opened.saved.task != "reward":
            allowed = "a sequence classifier with one output and a chat template"
            hint = "`method: reward` trains one"
            raise ArtifactError(f"model `{self.source}`", "does not contain a reward model", allowed=allowed, hint=hint)
        return opened

    def make_scorer(self, *, storage: str | None, device: str) -> RewardFn:
        import torch

        from lmray.data.tokenization.tokenize import tokenize_example
        from lmray.models.loading.classifier import get_classifier_pad_id

        opened = self._open(storage)
        tokenizer = opened.load_tokenizer()
        model = opened.load(device=device)
        padding = get_classifier_pad_id(model.config)
        # A classifier has no generation config, so the tokens that end a turn are in its config.
        eos = getattr(model.config.get_text_config(), "eos_token_id", None)
        stop_token_ids = eos if isinstance(eos, list) else ()

        def score_batch(completions: Sequence[RewardInput]) -> list[float]:
            texts = [_as_conversation(completion) for completion in completions]
            rows = [tokenize_example(tokenizer, text, stop_token_ids).input_ids.tolist() for text in texts]
            longest = max(map(len, rows))
            ids_BT = torch.tensor([row + [padding] * (longest - len(row)) for row in rows], device=device)
            mask_BT = torch.tensor([[1] * len(row) + [0] * (longest - len(row)) for row in rows], device=device)
            with torch.no_grad():
                return model(input_ids=ids_BT, attention_mask=mask_BT, use_cache=False).logits[:, 0].float().tolist()

        return score_in_batches(score_batch, self.batch_size)


def _as_conversation(completion: RewardInput):
    turn = {"role": "assistant", "content": completion.final_answer}
    example = completion.conversation
    return replace(example, messages=(*example.prompt, turn), assistant_only_loss=True)
