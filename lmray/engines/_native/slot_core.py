"""The fallback engine core: continuous batching through the model's own `forward`, with one KV cache slot per request.

Runs on the calling thread. Requests join and leave between steps. Shapes: N running rows, P prompt tokens, L length of
the longest row, V vocabulary.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import torch
from peft import PeftModel
from torch import nn
from transformers import PreTrainedModel
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer

from lmray.engines._native.adapters import PeftAdapterBank
from lmray.engines._native.cache import SlotCache
from lmray.engines._native.core import BatchSampler, StepOutput, is_final_output, is_token
from lmray.engines._native.slots import RequestState, SlotScheduler
from lmray.engines.base import Capabilities, Request, check_length
from lmray.errors import ConfigError, LmrayError

SUPPORTED_ATTENTION = ("sdpa", "eager")
"""Attention implementations that accept an arbitrary mask."""


class SlotCore:
    """The `EngineCore` of any model that passes `check_model`."""

    def __init__(
        self,
        model: nn.Module,
        *,
        sampler: BatchSampler,
        capabilities: Capabilities,
        max_prefill_tokens: int,
        reason: str,
    ):
        """`reason` says why the paged core cannot run the model."""
        base = model.get_base_model() if isinstance(model, PeftModel) else model
        assert isinstance(base, PreTrainedModel)
        self.base = base
        self.adapters = PeftAdapterBank(model)
        self.slots = SlotScheduler(capabilities.max_batch_size, capabilities.max_length)
        self.capabilities = capabilities
        self.num_generated = 0
        self._sampler = sampler
        self._max_prefill_tokens = max_prefill_tokens
        self._reason = reason
        num_layers = base.config.get_text_config(decoder=True).num_hidden_layers
        num_rows, max_length = capabilities.max_batch_size, capabilities.max_length
        self._cache = SlotCache(num_layers=num_layers, num_rows=num_rows, max_length=max_length)
        self._cache_argument = get_cache_argument(base)
        self._has_logits_to_keep = "logits_to_keep" in inspect.signature(base.forward).parameters

    @property
    def has_unfinished_requests(self) -> bool:
        return self.slots.has_unfinished_requests

    def adapters_in_use(self) -> set[str | None]:
        return self.slots.adapters_in_use()

    def clear(self) -> None:
        self.slots.clear()

    def stats(self) -> dict[str, Any]:
        waiting, running = len(self.slots.waiting), len(self.slots.running)
        return {"waiting": waiting, "running": running, "forward": f"transformers: {self._reason}"}

    def add(self, request: Request) -> None:
        self.slots.add(request)

    def cancel(self, request_id: str) -> None:
        if not self.slots.drop_waiting(request_id) and (index := self.slots.find(request_id)) is not None:
            self._release(index)

    @torch.no_grad()
    def step(self) -> list[tuple[str, StepOutput]]:
        """Decode one token for each running request, then prefill waiting ones: whole and one at a time, until
        `max_prefill_tokens` is reached, and at least one per step."""
        outputs = self._decode()
        num_prefilled = 0
        while num_prefilled < self._max_prefill_tokens and (row := self.slots.admit()) is not None:
            outputs += self._prefill(row)
            num_prefilled += len(row.request.prompt_ids)
        return outputs

    def _prefill(self, row: RequestState) -> list[tuple[str, StepOutput]]:
        index, prompt_ids = len(self.slots.running) - 1, row.request.prompt_ids
        num_tokens = len(prompt_ids)
        self._cache.prepare_prefill(index, num_tokens)
        visible_PP = torch.ones(num_tokens, num_tokens, dtype=torch.bool, device=self.base.device).tril()
        logits_1TV = self._forward(
            [row],
            torch.tensor([prompt_ids], device=self.base.device),
            torch.arange(num_tokens, device=self.base.device)[None],
            visible_PP[None, None],
            all_logits=row.wants_prompt_logprobs,
        )
        row.num_computed_tokens = num_tokens
        if row.wants_prompt_logprobs:
            row.sampler.record_prompt_logprobs(logits_1TV[0])
        return self._sample([index], logits_1TV[:, -1])

    def _decode(self) -> list[tuple[str, StepOutput]]:
        rows = self.slots.running
        if not rows:
            return []
        positions_N = torch.tensor([row.num_computed_tokens for row in rows], device=self.base.device)
        self._cache.prepare_decode(positions_N)
        key_positions_L = torch.arange(max(row.num_computed_tokens for row in rows) + 1, device=self.base.device)
        visible_NL = key_positions_L[None] <= positions_N[:, None]
        tokens_N = torch.tensor([row.last_token for row in rows], device=self.base.device)
        logits_N1V = self._forward(rows, tokens_N[:, None], positions_N[:, None], visible_NL[:, None, None])
        for row in rows:
            row.num_computed_tokens += 1
        return self._sample(range(len(rows)), logits_N1V[:, -1])

    def _forward(
        self,
        rows: Sequence[RequestState],
        input_ids: torch.Tensor,
        position_ids: torch.Tensor,
        visible: torch.Tensor,
        *,
        all_logits: bool = False,
    ) -> torch.Tensor:
        """Logits of each row's last token (last in dimension 1), or of every token with `all_logits`. `visible` is the
        boolean attention mask [N, 1, T, L]."""
        mask = visible
        if self.base.config._attn_implementation == "eager":  # needs an additive mask
            mask = torch.zeros(visible.shape, dtype=self.base.dtype, device=visible.device)
            mask = mask.masked_fill(~visible, torch.finfo(self.base.dtype).min)
        return self.adapters.forward(
            [row.request.adapter for row in rows],
            input_ids=input_ids,
            position_ids=position_ids,
            attention_mask=mask,
            use_cache=True,
            **{self._cache_argument: self._cache},
            **({} if all_logits else self._last_logits_kwargs(input_ids)),
        )

    def _last_logits_kwargs(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        """Arguments that restrict the logits to the last token, if the model supports it.

        Uses an index, not a count. A count makes the model slice, and torch then copies the whole frozen output head to
        multiply it with the oddly strided slice, which took longer than the rest of the pass.
        """
        num_tokens = input_ids.shape[1]
        if not self._has_logits_to_keep or num_tokens == 1:
            return {}
        return {"logits_to_keep": torch.tensor([num_tokens - 1], device=input_ids.device)}

    def _sample(self, indices: Sequence[int], logits_NV: torch.Tensor) -> list[tuple[str, StepOutput]]:
        """Sample a token for the rows `indices`, whose logits are in that order, and release the finished rows."""
        rows = [self.slots.running[index] for index in indices]
        outputs = self._sampler.sample(rows, logits_NV)
        finished = []
        for index, output in zip(indices, outputs, strict=True):
            self.num_generated += is_token(output)
            if isinstance(output, LmrayError):
                self._cache.wipe(index)
            if is_final_output(output):
                finished.append(index)
        for index in reversed(finished):  # from the end, so that only unfinished rows are moved
            self._release(index)
        return [(row.request.id, output) for row, output in zip(rows, outputs, strict=True)]

    def _release(self, index: int) -> None:
        move = self.slots.release(index)
        if move is not None:
            self._cache.move(move.source, move.target, self.slots.running[move.target].num_computed_tokens)


def get_cache_argument(model: PreTrainedModel) -> str:
    """Name of the model's KV cache argument: `cache` since `transformers` 5.24."""
    return "cache" if "cache" in inspect.signature(model.forward).parameters else "past_key_values"


def check_model(model: PreTrainedModel, max_length: int) -> None:
    """Raise ConfigError if the slot cache would change the model's output: missing inputs, state other than keys and
    values, a sliding window shorter than `max_length`, or too few positions."""
    name = type(model).__name__
    inputs = inspect.signature(model.forward).parameters
    missing = [key for key in ("position_ids", "attention_mask", get_cache_argument(model)) if key not in inputs]
    if missing or getattr(model.config, "alibi", False):
        problem = f"it takes no {', '.join(missing)}" if missing else "its positions are in the attention mask (ALiBi)"
        raise ConfigError("engine.name", f"`native` cannot run {name}: {problem}")
    attention = model.config._attn_implementation
    if attention not in SUPPORTED_ATTENTION:
        allowed = ", ".join(SUPPORTED_ATTENTION)
        raise ConfigError("engine.name", f"`native` cannot run attention `{attention}`", allowed=allowed)
    for layer in DynamicCache(config=model.config).layers:
        if type(layer) is DynamicSlidingWindowLayer:
            if layer.sliding_window < max_length:
                problem = f"{max_length} tokens exceed the sliding attention window of {name}"
                hint = f"set it to {layer.sliding_window} or less"
                raise ConfigError("engine.max_length", problem, allowed=f"up to {layer.sliding_window}", hint=hint)
        elif type(layer) is not DynamicLayer:
            raise ConfigError("engine.name", f"`native` cannot run {name}: a layer has {type(layer).__name__} states")
    check_length(model, max_length)
