"""Decode throughput for a single request: the speed that a user sees, and that pruning improves."""

from __future__ import annotations

import time
from statistics import median
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from lmray.components.tasks._adapter import active_adapter
from lmray.components.tasks.base import Task
from lmray.inference.engines.native import generate

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.models.types import HFModel

PROMPT_TOKENS = 32
REPEATS = 3


class DecodeSpeed(Task):
    """`eval.decode_tokens_per_s`: the native engine's single-request decode throughput on the evaluation's threads."""

    tokens: Annotated[int, Field(ge=8)] = 64
    """Completion length in tokens; at least 8."""

    needs = "model"
    metrics = ("decode_tokens_per_s",)
    needs_idle_machine = True

    def run(self, model: HFModel, tokenizer: PreTrainedTokenizerBase, *, batch_size: int) -> dict[str, float]:
        """The median of three completions, excluding prefill."""
        import torch

        from lmray.models.precision import mixed_precision

        prompt = tuple(token % len(tokenizer) for token in range(1, PROMPT_TOKENS + 1))

        def seconds(count: int) -> float:
            start = time.perf_counter()
            with mixed_precision(model):
                generate(
                    model,
                    [prompt],
                    max_new_tokens=count,
                    adapter=active_adapter(model),
                    stop_token_ids=(),
                    batch_size=1,
                    threads=torch.get_num_threads(),
                )
            return time.perf_counter() - start

        seconds(2)  # warm-up: the first matmuls select their kernels
        decode_s = median(seconds(self.tokens + 1) - seconds(1) for _ in range(REPEATS))
        return {"decode_tokens_per_s": self.tokens / max(decode_s, 1e-9)}
