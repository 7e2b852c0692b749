"""A judge on one of lmray's engines, with its own tokenizer and chat template."""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import dataclass
from itertools import count
from typing import Any

import torch

from lmray.components.tasks._judge.chat import ChatReply
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.errors import ArtifactError, ConfigError, ContextLengthError
from lmray.inference.engines._native.loading import load_opened_model
from lmray.inference.engines.base import EngineConfig, Placement, Request, SamplingParams
from lmray.inference.engines.native import Native
from lmray.inference.output.responses import find_response_problem, read_response
from lmray.models.chat import ChatSettings
from lmray.models.loading.load import get_stop_token_ids, load_config, load_tokenizer
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.models.loading.tokenizer import has_thinking_switch
from lmray.models.merge_rounding import keep_merged_update
from lmray.models.precision import resolve_dtype
from lmray.models.rope import get_max_positions

DEFAULT_BATCH_SIZE = 8
DEFAULT_MAX_LENGTH = 4096


@dataclass(frozen=True)
class JudgeModel:
    """A judge's model and engine, without weights."""

    resolved: ResolvedModel
    config: Any
    tokenizer: Any
    engine: EngineConfig


def find_judge_model(config: JudgeConfig, storage: str | None) -> JudgeModel:
    """Raises ArtifactError for an unusable model, and ConfigError for its chat template or too few positions."""
    try:
        resolved = find_model(config.model, storage=storage, weights=False)
        if has_thinking_switch(resolved.folder):  # it would spend `max_tokens` on thinking, and give no verdict
            resolved = resolved.with_chat(ChatSettings(kwargs={"enable_thinking": False}))
        model_config = load_config(resolved.folder)
        tokenizer = load_tokenizer(resolved.folder, chat=False)
    except ArtifactError as error:
        hint = "; ".join(filter(None, [error.hint, "a hosted judge needs `server: {url: ...}`"]))
        raise ArtifactError(f"judge: {error.where}", error.found, allowed=error.allowed, hint=hint) from None
    if not tokenizer.chat_template:
        raise ConfigError(f"judge `{config.model}`", "has no chat template", hint="use an instruction-tuned model")
    if problem := find_response_problem(tokenizer):
        hint = "use another judge, or add a `response_template` to this one's tokenizer_config.json"
        raise ConfigError(f"judge `{config.model}`", f"lmray cannot read its verdicts: {problem}", hint=hint)
    max_length = min(DEFAULT_MAX_LENGTH, get_max_positions(model_config) or DEFAULT_MAX_LENGTH)
    engine = config.engine or Native(max_batch_size=DEFAULT_BATCH_SIZE, max_length=max_length)
    if config.max_tokens >= engine.max_length:
        found = f"`max_tokens` {config.max_tokens} leaves none of {engine.max_length} tokens for a prompt"
        raise ConfigError(f"judge `{config.model}`", found, hint="lower it, or raise the judge's `engine.max_length`")
    if engine.draft is not None:
        engine = engine.with_draft(find_model(engine.draft, storage=storage).folder)
    return JudgeModel(resolved, model_config, tokenizer, engine.model_copy(update={"max_adapters": 0}))


class EngineJudge:
    """Loads the model and decodes greedily."""

    def __init__(self, config: JudgeConfig, *, storage: str | None, device: str):
        judge = find_judge_model(config, storage)
        dtype, _ = resolve_dtype(keep_merged_update("auto", judge.resolved.folder), device)
        with torch.random.fork_rng(devices=[]):  # training must not depend on whether a judge was loaded
            model = load_opened_model(
                judge.engine, judge.resolved.open(), dtype=dtype, device=device, quantization=config.quantization
            )
        is_rank = torch.distributed.is_initialized() and device.startswith("cuda")  # which sees its peers' GPUs too
        self._engine = judge.engine.start_on(
            Placement(device=device if is_rank else None),
            model,
            stop_token_ids=get_stop_token_ids(model, judge.tokenizer),
            threads=torch.get_num_threads(),
            tokenizer=None if judge.engine.needs_weights else judge.tokenizer,
        )
        self._tokenizer = judge.tokenizer
        self._sampling = SamplingParams(config.max_tokens)
        self._ids = count()
        self.max_concurrency = judge.engine.max_batch_size

    async def ask(self, prompt: str) -> ChatReply:
        """Raises ContextLengthError for too long a prompt, and the engine's errors."""
        prompt_ids = encode_prompt(self._tokenizer, [{"role": "user", "content": prompt}], fixed_date=True)
        if len(prompt_ids) >= (limit := self._engine.capabilities.max_length):
            found = f"the prompt has {len(prompt_ids)} tokens, and its `engine.max_length` is {limit}"
            raise ContextLengthError("judge", found)
        ids = list[int]()
        is_truncated = False
        async with aclosing(self._engine.submit(Request(str(next(self._ids)), prompt_ids, self._sampling))) as events:
            async for event in events:
                ids += [] if event.token_id is None else [event.token_id]
                is_truncated = event.finish_reason == "length"
        response = read_response(self._tokenizer, prompt_ids, ids, is_complete=not is_truncated)
        return ChatReply(response.full_text, is_truncated=is_truncated)

    async def close(self) -> None:
        await self._engine.close()
