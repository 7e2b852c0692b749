"""Request fields that clients of other servers send and that lmray does not support.

Unknown fields are ignored and listed in the `x-lmray-ignored` response header. Fields that would change the completion
are rejected, because ignoring them would silently return something else than was requested.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from lmray.serve.protocol.failures import RequestError

IGNORED = "x-lmray-ignored"
MAX_NAMED, MAX_NAME = 20, 60
"""Maximum number of fields in that header, and of characters per field."""
NO_EFFECT = frozenset(("metadata", "prompt_cache_key", "safety_identifier", "service_tier", "store", "user"))
"""Request labels and provider-specific service options."""
OTHER_NAMES: Mapping[str, str] = {
    "max_new_tokens": "max_tokens",
    "n_predict": "max_tokens",
    "num_predict": "max_tokens",
    "repeat_penalty": "repetition_penalty",
}
"""Other servers' names for supported fields."""


@dataclass(frozen=True)
class Meant:
    """A field that would change the completion, and is therefore rejected."""

    instead: str
    """The hint that names an alternative."""
    neutral: tuple[Any, ...] = ()
    """Values that have no effect and are accepted, besides null."""


_FORMAT, _TEXT, _TOOLS = Meant("use `response_format`", ("",)), "this model only supports text", "use `tools`"
_ADAPTER = Meant("pass the adapter as `model`", ("", []))
MEANT: Mapping[str, Meant] = {
    "adapter_id": _ADAPTER,
    "add_generation_prompt": Meant("end `messages` with the user's turn", (True,)),
    "audio": Meant(_TEXT),
    "best_of": Meant("request `n` completions and pick one", (1,)),
    "chat_template": Meant("the model's template is used; `chat_template_kwargs` are passed to it"),
    "continue_final_message": Meant("use `/v1/completions`", (False,)),
    "documents": Meant("put them into a message", ([],)),
    "echo": Meant("use `/v1/completions` to echo the prompt", (False,)),
    "format": _FORMAT,
    "function_call": Meant(_TOOLS, ("none", "auto")),
    "functions": Meant(_TOOLS, ([],)),
    "grammar": _FORMAT,
    "guided_choice": _FORMAT,
    "guided_grammar": _FORMAT,
    "guided_json": _FORMAT,
    "guided_regex": _FORMAT,
    "images": Meant(_TEXT, ([],)),
    "input": Meant("put it into `messages`, or `prompt` of `/v1/completions`", ("", [])),
    "json_schema": _FORMAT,
    "lora": _ADAPTER,
    "messages": Meant("send them to `/v1/chat/completions`", ([],)),
    "modalities": Meant(_TEXT, (["text"], [])),
    "prompt": Meant("put it into `messages`, or use `/v1/completions`", ("", [])),
    "structured_outputs": _FORMAT,
    "suffix": Meant("put it into the prompt", ("",)),
    "system": Meant("make it the first of `messages`", ("",)),
    "use_beam_search": Meant("request `n` completions and pick one", (False,)),
    "web_search_options": Meant("search first and put the results into a message"),
}


def check_meant(name: str, value: Any) -> None:
    """Raise RequestError unless `value` is a neutral value of this field of `UNSUPPORTED_FIELDS`."""
    field = MEANT[name]
    if any(type(value) is type(neutral) and value == neutral for neutral in field.neutral):  # True must not equal 1
        return
    allowed = f"{field.neutral[0]!r}, or omit it" if field.neutral else "omit it"
    raise RequestError(name, f"{repr(value)[:MAX_NAME]} is not supported", allowed=allowed, hint=field.instead)


def ignored_header(names: Iterable[str]) -> dict[str, str]:
    """The response header that lists `names` without duplicates; empty if there are none."""
    unique = list(dict.fromkeys(re.sub(r"[^\w.-]", "?", name, flags=re.ASCII)[:MAX_NAME] for name in names))
    more = f" and {len(unique) - MAX_NAMED} more" if len(unique) > MAX_NAMED else ""
    return {IGNORED: ", ".join(unique[:MAX_NAMED]) + more} if unique else {}
