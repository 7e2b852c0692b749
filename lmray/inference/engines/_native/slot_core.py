"""The fallback engine core: continuous batching through the model's own `forward`, with one KV cache slot per request.

Runs on the calling thread. Requests join and leave between steps. Shapes: N rows, P prompt tokens, V vocabulary.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from peft import PeftModel
from torch import nn
from transformers import Cache, PreTrainedConfig, PreTrainedModel

from lmray.errors import ConfigError, LmrayError
from lmray.inference.engines._images import ImageTokens, encoding_images
from lmray.inference.engines._native.adapters import PeftAdapterBank
from lmray.inference.engines._native.cache import SUPPORTED_LAYERS, SlotCache
from lmray.inference.engines._native.core import (
    BatchSampler,
    StepOutput,
    disable_cudnn_attention,
    is_final_output,
    is_token,
)
from lmray.inference.engines._native.slots import RequestState, SlotScheduler
from lmray.inference.engines.base import Capabilities, Request, check_length
from lmray.models.kinds import get_image_inputs
from lmray.models.ops.transfer import copy_to_device
from lmray.models.transformers_internals import DYNAMIC_LAYER_TYPE_MAPPING, get_layer_types_and_kwargs

if TYPE_CHECKING:
    from lmray.models.types import HFModel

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
        self._image_tokens = ImageTokens(base)
        self._cache = SlotCache(base.config, num_rows=capabilities.max_batch_size, max_length=capabilities.max_length)
        self._cache_argument = get_cache_argument(base)
        self._has_logits_to_keep = "logits_to_keep" in inspect.signature(base.forward).parameters
        text_config = base.config.get_text_config(decoder=True)
        self._length_stride = _find_length_stride(text_config) or capabilities.max_length + 1
        self._options = {"use_cache": True}
        if getattr(text_config, "output_router_logits", False):  # the load-balancing loss cannot read these masks
            self._options["output_router_logits"] = False

    @property
    def has_unfinished_requests(self) -> bool:
        return self.slots.has_unfinished_requests

    def adapters_in_use(self) -> set[str | None]:
        return self.slots.adapters_in_use()

    def clear(self) -> None:
        self.slots.clear()

    def stats(self) -> dict[str, Any]:
        waiting = len(self.slots.waiting)
        running = len(self.slots.running)
        return {"waiting": waiting, "running": running, "forward": f"transformers: {self._reason}"}

    def add(self, request: Request) -> None:
        self.slots.add(request)

    def cancel(self, request_id: str) -> None:
        if not self.slots.drop_waiting(request_id) and (index := self.slots.find(request_id)) is not None:
            self._release(index)

    @torch.no_grad()
    @disable_cudnn_attention()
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
        index = len(self.slots.running) - 1
        request = row.request
        prefilled = self._cache.prepare_prefill()
        try:
            self._image_tokens.locate(request)
            logits_1PV = self._run_with_images(row, prefilled) if request.images else self._run_prompt(row, prefilled)
        except LmrayError as error:
            self._release(index)
            return [(request.id, error)]
        self._cache.store(index, prefilled)
        row.num_computed_tokens = len(request.prompt_ids)
        if row.wants_prompt_logprobs:
            row.sampler.record_prompt_logprobs(logits_1PV[0])
        return self._sample([index], logits_1PV[:, -1])

    def _run_with_images(self, row: RequestState, cache: Cache) -> torch.Tensor:
        request = row.request
        inputs = get_image_inputs(self.base)
        assert inputs is not None
        with encoding_images(request):
            next_position = inputs.count_positions(self.base.base_model, request.prompt_ids, request.images)
            row.position_offset = next_position - len(request.prompt_ids)
            return self._run_prompt(row, cache, images=request.images)

    def _run_prompt(self, row: RequestState, cache: Cache, **inputs: object) -> torch.Tensor:
        """Logits of the prompt's last token (last in dimension 1), or of all for prompt log-probabilities."""
        ids_1P = copy_to_device([row.request.prompt_ids], self.base.device)
        return self.adapters.forward(
            [row.request.adapter],
            input_ids=ids_1P,
            position_ids=torch.arange(ids_1P.shape[1], device=ids_1P.device)[None],
            attention_mask=torch.ones_like(ids_1P),
            **{self._cache_argument: cache, **self._options, **inputs},
            **({} if row.wants_prompt_logprobs else self._last_logits_kwargs(ids_1P)),
        )

    def _decode(self) -> list[tuple[str, StepOutput]]:
        """Decode all running rows, in one pass for each group of rows that can share one."""
        groups: dict[object, list[int]] = defaultdict(list)
        for index, row in enumerate(self.slots.running):
            stride = (row.num_computed_tokens + 1) // self._length_stride
            groups[self.adapters.get_batch_group(row.request.adapter), stride].append(index)
        if not groups:
            return []
        logits = [self._decode_rows(indices) for indices in groups.values()]
        order = [index for indices in groups.values() for index in indices]
        return self._sample(order, logits[0] if len(logits) == 1 else torch.cat(logits))

    def _decode_rows(self, indices: Sequence[int]) -> torch.Tensor:
        """Logits [N, V] of the rows `indices`."""
        rows = [self.slots.running[index] for index in indices]
        device = self.base.device
        self._cache.prepare_decode(indices, [row.num_computed_tokens for row in rows], device)
        is_additive = self.base.config.get_text_config(decoder=True)._attn_implementation == "eager"
        logits_N1V = self.adapters.forward(
            [row.request.adapter for row in rows],
            input_ids=copy_to_device([[row.last_token] for row in rows], device),
            position_ids=copy_to_device([[row.num_computed_tokens + row.position_offset] for row in rows], device),
            attention_mask=self._cache.make_mask(self.base.dtype if is_additive else None),
            **{self._cache_argument: self._cache, **self._options},
        )
        self._cache.finish_decode()
        for row in rows:
            row.num_computed_tokens += 1
        return logits_N1V[:, -1]

    def _last_logits_kwargs(self, input_ids: torch.Tensor) -> dict[str, torch.Tensor]:
        """Arguments that restrict the logits to the last token, if the model supports it.

        Uses an index, not a count. A count makes the model slice, and torch then copies the whole frozen output head to
        multiply it with the oddly strided slice, which took longer than the rest of the pass.
        """
        num_tokens = input_ids.shape[1]
        if not self._has_logits_to_keep or num_tokens == 1:
            return {}
        return {"logits_to_keep": copy_to_device([num_tokens - 1], input_ids.device)}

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
        for index in sorted(finished, reverse=True):  # from the end, so that only unfinished rows are moved
            self._release(index)
        return [(row.request.id, output) for row, output in zip(rows, outputs, strict=True)]

    def _release(self, index: int) -> None:
        move = self.slots.release(index)
        if move is not None:
            self._cache.move(move.source, move.target, self.slots.running[move.target].num_computed_tokens)


def get_cache_argument(model: HFModel) -> str:
    """Name of the model's KV cache argument: `cache` since `transformers` 5.24."""
    return "cache" if "cache" in inspect.signature(model.forward).parameters else "past_key_values"


def _find_length_stride(config: PreTrainedConfig) -> int | None:
    """The stride of attention that depends on the length of the cache, not on masks and positions: rows can share a
    pass only if their lengths, divided by it, are equal. None for any other attention."""
    if "local" in getattr(config, "attention_layers", ()):  # GPT-Neo's window
        return 1
    return config.floor_scale if getattr(config, "attn_temperature_tuning", False) else None  # Llama 4


def check_layer_types(config: PreTrainedConfig, name: str, where: str) -> None:
    """Raise ConfigError if the model `name` of `config` has a kind of layer that the slot cache cannot hold."""
    for layer_type in get_layer_types_and_kwargs(config.get_text_config(decoder=True))[0]:
        if DYNAMIC_LAYER_TYPE_MAPPING.get(layer_type) not in SUPPORTED_LAYERS:
            problem = f"`native` cannot run {name}: it cannot cache `{layer_type}` layers"
            raise ConfigError(where, problem, hint="use `engine: {name: vllm}`")


def check_model(model: HFModel, max_length: int) -> None:
    """Raise ConfigError if the slot cache would change the model's output: missing inputs, state other than keys,
    values and recurrent states, or too few positions."""
    name = type(model).__name__
    inputs = inspect.signature(model.forward).parameters
    missing = [key for key in ("position_ids", "attention_mask", get_cache_argument(model)) if key not in inputs]
    if missing or getattr(model.config, "alibi", False):
        problem = f"it takes no {', '.join(missing)}" if missing else "its positions are in the attention mask (ALiBi)"
        raise ConfigError("engine.name", f"`native` cannot run {name}: {problem}")
    attention = model.config.get_text_config()._attn_implementation
    if attention not in SUPPORTED_ATTENTION:
        allowed = ", ".join(SUPPORTED_ATTENTION)
        raise ConfigError("engine.name", f"`native` cannot run attention `{attention}`", allowed=allowed)
    check_layer_types(model.config, name, "engine.name")
    if not model._supports_default_dynamic_cache():  # type: ignore[attr-defined]
        problem = f"`native` cannot run {name}: it has its own kind of cache"
        raise ConfigError("engine.name", problem, hint="use `engine: {name: vllm}`")
    check_length(model, max_length)
