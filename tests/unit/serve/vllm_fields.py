"""What the gateway does with each request field of vLLM, and a value that asks for something.

`protocol/test_vllm_fields.py` holds the gateway to these tables, and `tests/vllm/test_fields.py` the tables to vLLM.
"""

from __future__ import annotations

from typing import Any

CHAT = "/v1/chat/completions"
TEXT = "/v1/completions"
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]
BODIES: dict[str, dict[str, Any]] = {
    CHAT: {"model": "tiny", "messages": [{"role": "user", "content": "hi"}]},
    TEXT: {"model": "tiny", "prompt": "hi"},
}
NEEDS: dict[str, dict[str, Any]] = {
    "top_logprobs": {"logprobs": True},
    "stream_options": {"stream": True},
    "tool_choice": {"tools": TOOLS},
    "parallel_tool_calls": {"tools": TOOLS},
}
"""The fields without which another has no effect."""

_APPLIED = {
    "allowed_token_ids": [5],
    "cache_salt": "pepper",
    "frequency_penalty": 0.5,
    "ignore_eos": True,
    "logit_bias": {"5": 3},
    "max_tokens": 7,
    "min_p": 0.1,
    "min_tokens": 3,
    "model": "helper",
    "n": 2,
    "presence_penalty": 0.5,
    "repetition_penalty": 1.2,
    "response_format": {"type": "json_object"},
    "seed": 1,
    "session_id": "mine",
    "stop": "b",
    "stop_token_ids": [5],
    "stream": True,
    "stream_options": {"include_usage": True},
    "temperature": 0.5,
    "top_k": 3,
    "top_p": 0.5,
}
APPLIED: dict[str, dict[str, Any]] = {
    CHAT: _APPLIED
    | {
        "chat_template_kwargs": {"enable_thinking": True},
        "logprobs": True,
        "max_completion_tokens": 7,
        "messages": [{"role": "user", "content": "other"}],
        "parallel_tool_calls": False,
        "reasoning_effort": "low",
        "tool_choice": "required",
        "tools": TOOLS,
        "top_logprobs": 2,
    },
    TEXT: _APPLIED
    | {"add_special_tokens": False, "echo": True, "logprobs": 1, "prompt": "other", "prompt_logprobs": 1},
}

_REFUSED = {
    "bad_words": ["b"],
    "ec_transfer_params": {"a": 1},
    "include_stop_str_in_output": True,
    "kv_transfer_params": {"do_remote_decode": True},
    "logprob_token_ids": [5],
    "repetition_detection": {"max_pattern_size": 3, "min_count": 2},
    "return_token_ids": True,
    "return_tokens_as_token_ids": True,
    "skip_special_tokens": False,
    "structured_outputs": {"regex": "a"},
    "thinking_token_budget": 5,
    "truncate_prompt_tokens": 1,
    "use_beam_search": True,
    "vllm_xargs": {"a": 1},
    "watermarking": True,
}
REFUSED: dict[str, dict[str, Any]] = {
    CHAT: _REFUSED
    | {
        "add_generation_prompt": False,
        "add_special_tokens": True,
        "chat_template": "{{ 1 }}",
        "continue_final_message": True,
        "documents": [{"text": "a"}],
        "echo": True,
        "include_reasoning": False,
        "media_io_kwargs": {"image": {"a": 1}},
        "mm_processor_kwargs": {"a": 1},
        "prompt_logprobs": 1,
        "return_prompt_text": True,
    },
    TEXT: _REFUSED | {"prompt_embeds": "AAAA", "suffix": "end"},
}

HARMLESS: dict[str, Any] = {
    "length_penalty": 2.0,  # for beam search, which is refused
    "mm_payload": "none",  # for vLLM's render routes
    "priority": 1,  # changes when a request runs
    "request_id": "mine",
    "return_mm_kwargs": True,  # for the render routes
    "return_token_offsets": True,  # likewise
    "routed_experts_prompt_start": 1,  # for data that a vLLM returns only if it is started so
    "spaces_between_special_tokens": False,  # the gateway never adds any
    "stream_interval": 4,  # changes the chunks, not their text
    "truncation_side": "left",  # for `truncate_prompt_tokens`, which is refused
    "user": "ana",
}
