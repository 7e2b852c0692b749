"""Request fields that clients of other servers send and that lmray does not support.

Unknown fields are ignored and listed in the `x-lmray-ignored` response header. Fields that would change the completion
are rejected, because ignoring them would silently return something else than was requested.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from lmray.inference.protocol.failures import RequestError

IGNORED_HEADER = "x-lmray-ignored"
VERSION_HEADER = "x-lmray-version"
SESSION_HEADER = "x-session-id"
MAX_LISTED_FIELDS = 20
"""Maximum number of fields in that header."""
MAX_NAME = 60
"""Maximum number of characters of each."""
NO_EFFECT = frozenset(("metadata", "prompt_cache_key", "safety_identifier", "service_tier", "store", "user"))
"""Request labels and provider-specific service options, which do not change a response."""
FIELD_ALIASES: Mapping[str, str] = {
    "max_new_tokens": "max_tokens",
    "n_predict": "max_tokens",
    "num_predict": "max_tokens",
    "repeat_penalty": "repetition_penalty",
}
"""Other servers' names for supported fields."""


@dataclass(frozen=True)
class UnsupportedField:
    """A field that would change the completion, and is therefore rejected."""

    hint: str
    neutral: tuple[object, ...] = ()
    """Values that have no effect and are accepted, besides null."""


_FORMAT = UnsupportedField("use `response_format`", ("",))
_TEXT = "this model only supports text"
_TOOLS = "use `tools`"
_ADAPTER = UnsupportedField("pass the adapter as `model`", ("", []))
UNSUPPORTED_FIELDS: Mapping[str, UnsupportedField] = {
    "adapter_id": _ADAPTER,
    "add_generation_prompt": UnsupportedField("end `messages` with the user's turn", (True,)),
    "audio": UnsupportedField(_TEXT),
    "best_of": UnsupportedField("request `n` completions and pick one", (1,)),
    "chat_template": UnsupportedField("the model's template is used; `chat_template_kwargs` are passed to it"),
    "continue_final_message": UnsupportedField("use `/v1/completions`", (False,)),
    "documents": UnsupportedField("put them into a message", ([],)),
    "echo": UnsupportedField("use `/v1/completions` to echo the prompt", (False,)),
    "format": _FORMAT,
    "function_call": UnsupportedField(_TOOLS, ("none", "auto")),
    "functions": UnsupportedField(_TOOLS, ([],)),
    "grammar": _FORMAT,
    "guided_choice": _FORMAT,
    "guided_grammar": _FORMAT,
    "guided_json": _FORMAT,
    "guided_regex": _FORMAT,
    "images": UnsupportedField("send each as a part of type `image_url` in a message", ([],)),
    "input": UnsupportedField("put it into `messages`, or use `/v1/responses`", ("", [])),
    "json_schema": _FORMAT,
    "lora": _ADAPTER,
    "messages": UnsupportedField("send them to `/v1/chat/completions`", ([],)),
    "modalities": UnsupportedField(_TEXT, (["text"], [])),
    "prompt": UnsupportedField("put it into `messages`, or use `/v1/completions`", ("", [])),
    "structured_outputs": _FORMAT,
    "suffix": UnsupportedField("put it into the prompt", ("",)),
    "system": UnsupportedField("make it the first of `messages`", ("",)),
    "use_beam_search": UnsupportedField("request `n` completions and pick one", (False,)),
    "web_search_options": UnsupportedField("search first and put the results into a message"),
}
_IMAGES = UnsupportedField("the endpoint's `model.vision` sets how images are processed", ({},))
_TRANSFER = UnsupportedField("one replica computes both prompt and completion", ({},))
_TOKEN_IDS = UnsupportedField("ask for `logprobs`; lmray's engine `openai` needs `engine.tokens: text` here", (False,))
UNSUPPORTED_GENERATION_FIELDS: Mapping[str, UnsupportedField] = {
    **UNSUPPORTED_FIELDS,
    "add_special_tokens": UnsupportedField("the chat template adds them", (False,)),
    "bad_words": UnsupportedField("give their tokens a `logit_bias` of -100", ([],)),
    "ec_transfer_params": _TRANSFER,
    "include_reasoning": UnsupportedField("leave out `reasoning_content` yourself", (True,)),
    "include_stop_str_in_output": UnsupportedField("append the stop string yourself", (False,)),
    "kv_transfer_params": _TRANSFER,
    "logprob_token_ids": UnsupportedField("ask for the top log-probabilities", ([],)),
    "media_io_kwargs": _IMAGES,
    "mm_processor_kwargs": _IMAGES,
    "prompt_embeds": UnsupportedField("send text or token ids as `prompt`", ([],)),
    "prompt_logprobs": UnsupportedField("use `/v1/completions`, with the token ids from `/tokenize`"),
    "repetition_detection": UnsupportedField("set `max_tokens` or `repetition_penalty`", ({},)),
    "return_prompt_text": UnsupportedField("use `/tokenize` and `/detokenize`", (False,)),
    "return_token_ids": _TOKEN_IDS,
    "return_tokens_as_token_ids": _TOKEN_IDS,
    "skip_special_tokens": UnsupportedField("`logprobs` lists every token, also special ones", (True,)),
    "thinking_token_budget": UnsupportedField("set `max_tokens` or `reasoning_effort`", (-1,)),
    "truncate_prompt_tokens": UnsupportedField("shorten the prompt yourself; `/tokenize` counts its tokens"),
    "vllm_xargs": UnsupportedField("vLLM's extensions cannot be reached through this endpoint", ({},)),
    "watermarking": UnsupportedField("this endpoint adds no watermark", (False,)),
}
"""Those, and vLLM's fields for chat and text completions. A request class that supports one declares it."""


def check_unsupported_field(
    name: str, value: object, fields: Mapping[str, UnsupportedField] = UNSUPPORTED_FIELDS
) -> None:
    """Raise RequestError unless `value` is a neutral value of this one of `fields`."""
    field = fields[name]
    if any(type(value) is type(neutral) and value == neutral for neutral in field.neutral):  # True must not equal 1
        return
    allowed = f"{field.neutral[0]!r}, or omit it" if field.neutral else "omit it"
    raise RequestError(name, f"{repr(value)[:MAX_NAME]} is not supported", allowed=allowed, hint=field.hint)


def ignored_header(names: Iterable[str]) -> dict[str, str]:
    """The response header that lists `names` without duplicates; empty if there are none."""
    unique = list(dict.fromkeys(re.sub(r"[^\w.-]", "?", name, flags=re.ASCII)[:MAX_NAME] for name in names))
    more = f" and {len(unique) - MAX_LISTED_FIELDS} more" if len(unique) > MAX_LISTED_FIELDS else ""
    return {IGNORED_HEADER: ", ".join(unique[:MAX_LISTED_FIELDS]) + more} if unique else {}
