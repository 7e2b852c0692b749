"""OpenAI's chat and text completion requests, and their validation.

Unknown fields are ignored, as OpenAI's clients expect; unsupported fields that would change the completion are rejected
(`lmray.inference.protocol.fields`).
"""

from __future__ import annotations

import json
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Literal, TypeVar

from pydantic import AfterValidator, Field, PrivateAttr, ValidationError, WithJsonSchema, field_validator

from lmray.config.endpoint import HttpLimits
from lmray.errors import did_you_mean
from lmray.inference.engines.base import REPETITION_PENALTIES, SamplingParams
from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.fields import FIELD_ALIASES, UNSUPPORTED_GENERATION_FIELDS, check_unsupported_field
from lmray.inference.protocol.guided import (
    ResponseFormat,
    check_format,
    check_grammar,
    check_schema,
    get_schema,
    get_schema_field,
    make_grammar,
)
from lmray.inference.protocol.images import ImageSource
from lmray.inference.protocol.messages import (
    AllowedToolsChoice,
    ChatMessage,
    Function,
    Items,
    NamedTool,
    NestedRequestModel,
    RequestModel,
    Tool,
)
from lmray.inference.protocol.sampling_defaults import MAX_NEW_TOKENS, SamplingDefaults
from lmray.inference.protocol.tool_formats import TAGGED
from lmray.inference.protocol.tools import ToolCallFormat

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

MAX_CHOICES = 128
"""Completions per request, over all its prompts."""
MAX_LOGPROBS = 20
MAX_BIASES = 300
"""Entries of `logit_bias`, as at OpenAI."""
MAX_NAME = 512
MAX_STOP_LENGTH = 1000
"""The maximum length of a stop string, in characters."""
MAX_TOOLS = 128
MAX_PROBLEMS = 1000
"""Validation errors per request above which only their number is reported."""
MAX_SEED = 2**63 - 1 - MAX_CHOICES
"""The seed of every choice must fit into 64 bits."""
MAX_STOPS = 16
MAX_STOP_TOKENS = 128
MAX_ALLOWED_TOKENS = 1024
"""Entries of `allowed_token_ids`, as in vLLM's sampler. Every step of the request's batch pays for them."""
_PART_FIELDS = ("content", "tool_calls", "annotations", "output", "summary")


def _reject_zero(num: int) -> int:
    if num == 0:
        raise ValueError("is 0, but must be greater than or equal to 1, or -1 for the rest of the context")
    return num


Temperature = Annotated[float, Field(ge=0.0, le=2.0)]
Penalty = Annotated[float, Field(ge=-2.0, le=2.0)]
NumLogprobs = Annotated[int, Field(ge=0, le=MAX_LOGPROBS)]
_COUNT = {"anyOf": [{"type": "integer", "minimum": 1}, {"type": "integer", "const": -1}]}
NumTokens = Annotated[int, Field(ge=-1), AfterValidator(_reject_zero), WithJsonSchema(_COUNT)]
"""A token limit; -1 means the rest of the context, as on other servers."""
StopString = Annotated[str, Field(max_length=MAX_STOP_LENGTH)]
TokenIds = Items[Annotated[int, Field(ge=0)]]
Prompt = str | tuple[int, ...]
"""Text or token ids."""
_Text = Annotated[str, Field(min_length=1)]
_Tokens = Annotated[list[Annotated[int, Field(ge=0)]], Field(min_length=1)]
_Prompts = Annotated[list[_Text | _Tokens], Field(min_length=1)]
R = TypeVar("R", bound=RequestModel)
DEFAULT_LIMITS = HttpLimits()


class StreamOptions(NestedRequestModel):
    include_usage: bool = False
    include_obfuscation: bool = False
    """Ignored: chunks are never padded to hide their length."""
    no_effect_fields = ("include_obfuscation",)


class GenerationRequest(RequestModel):
    """Fields common to chat and text completion requests. The model's own defaults replace those given here."""

    unsupported_fields = UNSUPPORTED_GENERATION_FIELDS

    model: Annotated[str, Field(max_length=MAX_NAME)]
    n: Annotated[int, Field(ge=1, le=MAX_CHOICES)] = 1
    temperature: Temperature = 1.0
    top_p: Annotated[float, Field(ge=0.0, le=1.0)] = 1.0
    top_k: Annotated[int, Field(ge=-1)] = 0
    """0, or -1 as on other servers: no limit."""
    min_p: Annotated[float, Field(ge=0.0, le=1.0)] = 0.0
    seed: Annotated[int, Field(ge=-(2**63), le=MAX_SEED)] | None = None
    """Seed of a prompt's first completion; incremented for each further one."""
    frequency_penalty: Penalty = 0.0
    presence_penalty: Penalty = 0.0
    repetition_penalty: Annotated[float, Field(ge=REPETITION_PENALTIES[0], le=REPETITION_PENALTIES[1])] = 1.0
    logit_bias: dict[Annotated[int, Field(ge=0)], Annotated[float, Field(ge=-100.0, le=100.0)]] = Field(
        default_factory=dict, max_length=MAX_BIASES
    )
    stop: StopString | Annotated[list[StopString], Field(max_length=MAX_STOPS)] = Field(default_factory=list)
    stop_token_ids: Annotated[TokenIds, Field(max_length=MAX_STOP_TOKENS)] | None = None
    """Tokens that end a completion, beside the model's own. They are not part of its text."""
    min_tokens: Annotated[int, Field(ge=0)] = 0
    """Number of tokens before which neither a stop token nor a stop string ends a completion."""
    ignore_eos: bool = False
    """Whether a completion goes on after the model's own stop tokens."""
    allowed_token_ids: Annotated[TokenIds, Field(min_length=1, max_length=MAX_ALLOWED_TOKENS)] | None = None
    """The only tokens that may be sampled."""
    response_format: ResponseFormat = ResponseFormat()
    stream: bool = False
    stream_options: StreamOptions | None = None
    prompt_cache_key: str = ""
    """Requests with the same value go to the same replica, which has their prefix cached."""
    session_id: str = ""
    """vLLM's name for `prompt_cache_key`."""
    cache_salt: str = ""
    """Only requests with the same value, and the same API key, share the prefix cache."""
    _has_default_limit: bool = PrivateAttr(False)

    def apply_defaults(self, defaults: SamplingDefaults) -> None:
        """Gives the sampling fields that the client omitted, or sent as null, the values of `defaults`."""
        for name, value in defaults.items():
            if name != MAX_NEW_TOKENS and name not in self.model_fields_set:
                setattr(self, name, value)

    @property
    def asks_for_sampling(self) -> bool:
        """Whether a field has a value that makes sense only with sampling. A `seed` only asks for repeatable answers,
        and many clients always send `n: 1` and `top_p: 1`."""
        return self.n > 1 or self.top_p < 1 or self.top_k > 0 or self.min_p > 0

    @property
    def stop_strings(self) -> tuple[str, ...]:
        return tuple(stop for stop in ([self.stop] if isinstance(self.stop, str) else self.stop) if stop)

    @property
    def may_end_early(self) -> bool:
        """Whether the gateway may end a completion for its text, before the engine does."""
        return bool(self.stop_strings)

    @property
    def image_sources(self) -> list[ImageSource]:
        return []

    @property
    def include_usage(self) -> bool:
        return self.stream_options is not None and self.stream_options.include_usage

    def make_sampling_params(self, remaining: int, index: int) -> SamplingParams:
        """Sampling parameters for completion `index` of a prompt that leaves `remaining` tokens of context."""
        return SamplingParams(
            max_tokens=self.get_max_tokens(remaining),
            temperature=self.temperature,
            top_p=self.top_p,
            top_k=max(self.top_k, 0),
            min_p=self.min_p,
            seed=None if self.seed is None else self.seed + index,
            repetition_penalty=self.repetition_penalty,
            frequency_penalty=self.frequency_penalty,
            presence_penalty=self.presence_penalty,
            logit_bias=tuple(sorted(self.logit_bias.items())),
            logprobs=self.num_logprobs,
            prompt_logprobs=self.num_prompt_logprobs,
            grammar=self.grammar,
            stop_token_ids=tuple(self.stop_token_ids or ()),
            min_tokens=self.min_tokens,
            ignore_eos=self.ignore_eos,
            allowed_token_ids=tuple(self.allowed_token_ids or ()),
        )

    @cached_property
    def grammar(self) -> str | None:
        """The `llguidance` grammar that completions must match; None for free text."""
        return make_grammar(self.response_format)

    @property
    def may_have_grammar(self) -> bool:
        """False only if `grammar` is None. Unlike that, it is known before the model is."""
        return self.response_format.type != "text"

    def check_grammars(self) -> None:
        """Raise RequestError, at the field that it comes from, if `grammar` cannot be enforced. May be slow."""
        if self.response_format.type != "text":
            check_grammar(make_grammar(self.response_format), where=get_schema_field(self.response_format))

    def get_max_tokens(self, remaining: int) -> int:
        """Maximum completion tokens, given `remaining` tokens of context."""
        raise NotImplementedError

    def has_own_limit(self, max_length: int) -> bool:
        """Whether the request, and not the model's default, limits a completion to `max_length` tokens or fewer."""
        return not self._has_default_limit and self.get_max_tokens(max_length + 1) <= max_length

    @property
    def num_logprobs(self) -> int | None:
        """Number of top log-probabilities per completion token; None if log-probabilities are off."""
        raise NotImplementedError

    @property
    def num_prompt_logprobs(self) -> int | None:
        return None

    def check(self) -> None:
        check_format(self.response_format)
        self._check_min_tokens()

    def _check_min_tokens(self) -> None:
        if not self.min_tokens:
            return
        if (limit := self.get_max_tokens(self.min_tokens)) < self.min_tokens:
            raise RequestError(
                "min_tokens", f"is {self.min_tokens}", allowed=f"up to {limit}", hint="raise `max_tokens`"
            )


class ChatRequest(GenerationRequest):
    """The body of `POST /v1/chat/completions`."""

    messages: Annotated[Items[ChatMessage], Field(min_length=1)]
    max_tokens: NumTokens | None = None
    max_completion_tokens: NumTokens | None = None
    logprobs: bool = False
    top_logprobs: NumLogprobs = 0
    tools: Items[Tool] = Field(default_factory=list, max_length=MAX_TOOLS)
    tool_choice: Literal["none", "auto", "required"] | NamedTool | AllowedToolsChoice = "auto"
    """`none` hides `tools` from the model, `required` forces a call, a named tool forces a call of that tool, and
    `allowed_tools` limits calls to some of them."""
    parallel_tool_calls: bool = True
    """Whether a completion may call several tools."""
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)
    """Extra variables for the chat template, such as `enable_thinking`."""
    reasoning_effort: str | None = None
    """Passed to the chat template under this name."""
    _tool_format: ToolCallFormat | None = PrivateAttr(None)
    """None stands for `TAGGED`, which as a default pydantic would copy for every request."""

    def apply_defaults(self, defaults: SamplingDefaults) -> None:
        """Also the token limit, which for a text completion has its own default. Raises RequestError."""
        super().apply_defaults(defaults)
        if MAX_NEW_TOKENS in defaults and self.max_tokens is None and self.max_completion_tokens is None:
            self.max_tokens = defaults[MAX_NEW_TOKENS]
            self._has_default_limit = True
            self._check_min_tokens()

    def set_tool_format(self, form: ToolCallFormat) -> None:
        """Set the format that the tool call grammar enforces. Must be called before `grammar` is read."""
        self._tool_format = form

    @property
    def image_sources(self) -> list[ImageSource]:
        """The images of all messages, in order."""
        return [
            ImageSource(f"messages.{number}.content.{index}.image_url", url)
            for number, message in enumerate(self.messages)
            for index, url in message.image_urls.items()
        ]

    @property
    def offered_tools(self) -> list[dict[str, Any]] | None:
        """The tools to pass to the chat template; None if the model is not to call any."""
        return [tool.to_template_dict() for tool in self.tools] if self.tools and self.tool_choice != "none" else None

    @property
    def max_calls(self) -> int | None:
        """Number of tool calls after which the completion ends; None for no limit."""
        return None if self.parallel_tool_calls and not isinstance(self.tool_choice, NamedTool) else 1

    @property
    def may_end_early(self) -> bool:
        return super().may_end_early or (bool(self.tools) and self.max_calls is not None)

    @property
    def call_mode(self) -> Literal["none", "auto", "required"]:
        """Whether the model must not, may or must call a function."""
        if isinstance(self.tool_choice, AllowedToolsChoice):
            return self.tool_choice.allowed_tools.mode
        return "required" if isinstance(self.tool_choice, NamedTool) else self.tool_choice

    @property
    def constrains_calls(self) -> bool:
        """Whether a grammar enforces the tool calls."""
        if self.tool_choice != "auto" or self.response_format.type != "text":
            return True
        return any(tool.function.strict for tool in self.tools)

    @property
    def callable_functions(self) -> list[Function]:
        """The functions of `tools` that `tool_choice` leaves."""
        chosen = self._list_chosen_names()
        return [tool.function for tool in self.tools if not chosen or tool.function.name in chosen]

    def _list_chosen_names(self) -> list[str]:
        if isinstance(self.tool_choice, AllowedToolsChoice):
            return [tool.function.name for tool in self.tool_choice.allowed_tools.tools]
        return [self.tool_choice.function.name] if isinstance(self.tool_choice, NamedTool) else []

    @property
    def may_have_grammar(self) -> bool:
        return super().may_have_grammar or (bool(self.tools) and self.constrains_calls)

    def check_grammars(self) -> None:
        super().check_grammars()
        if self.offered_tools:
            check_grammar(self.grammar, where="tools")

    @cached_property
    def grammar(self) -> str | None:
        """With tools and a `response_format`: calls, or else content in that format."""
        if not self.offered_tools:
            return super().grammar
        if not self.constrains_calls:
            return None

        functions = self.callable_functions
        required = self.call_mode == "required"
        several = self.max_calls is None
        schema = get_schema(self.response_format)
        tool_format = self._tool_format or TAGGED
        if schema is not None and not required:
            return tool_format.make_grammar_with_content(functions, schema, several=several)
        return tool_format.make_grammar(functions, required=required, several=several)

    @property
    def num_logprobs(self) -> int | None:
        return self.top_logprobs if self.logprobs else None

    def get_max_tokens(self, remaining: int) -> int:
        return min([remaining, *(num for num in (self.max_tokens, self.max_completion_tokens) if num and num > 0)])

    def check(self) -> None:
        super().check()
        if self.top_logprobs and not self.logprobs:
            raise RequestError("top_logprobs", "is given without `logprobs`", hint='add `"logprobs": true`')
        self._check_tools()

    def _check_tools(self) -> None:
        names = [tool.function.name for tool in self.tools]
        if len(set(names)) < len(names):
            raise RequestError("tools", "two functions have the same name")
        for index, tool in enumerate(self.tools):
            check_schema(tool.function.parameters, where=f"tools.{index}.function.parameters")
        if self.tool_choice == "required" and not names:
            raise RequestError("tool_choice", "is `required` without `tools`")
        if unknown := [name for name in self._list_chosen_names() if name not in names]:
            hint = did_you_mean(unknown[0], names)
            allowed = ", ".join(names) or "none without `tools`"
            raise RequestError("tool_choice", "names a function that is not in `tools`", allowed=allowed, hint=hint)


class CompletionRequest(GenerationRequest):
    """The body of `POST /v1/completions`."""

    prompt: tuple[Prompt, ...]
    max_tokens: Annotated[int, Field(ge=-1)] = 16
    """0: prefill only. -1: the rest of the context."""
    logprobs: NumLogprobs | None = None
    prompt_logprobs: NumLogprobs | None = None
    echo: bool = False
    """Whether the prompt and its log-probabilities precede those of the completion."""
    add_special_tokens: bool = True
    """Whether the tokenizer adds its special tokens, such as BOS, to a prompt that is text."""

    @field_validator("prompt", mode="plain", json_schema_input_type=_Text | _Tokens | _Prompts)
    @classmethod
    def _parse_prompts(cls, raw: Any) -> tuple[Prompt, ...]:
        prompts = [raw] if isinstance(raw, str) or _is_tokens(raw) else raw
        if not isinstance(prompts, list) or not all(isinstance(item, str) or _is_tokens(item) for item in prompts):
            raise ValueError("must be a string, a list of token ids, or a list of these")
        if not prompts or not all(prompts):
            raise ValueError("is empty")
        return tuple(prompt if isinstance(prompt, str) else tuple(prompt) for prompt in prompts)

    @property
    def num_logprobs(self) -> int | None:
        return self.logprobs

    @property
    def num_prompt_logprobs(self) -> int | None:
        echoed = self.logprobs if self.echo else None
        counts = [num for num in (echoed, self.prompt_logprobs) if num is not None]
        return max(counts, default=None)

    def get_max_tokens(self, remaining: int) -> int:
        return remaining if self.max_tokens == -1 else min(remaining, self.max_tokens)

    def check(self) -> None:
        super().check()
        if self.stream and self.prompt_logprobs is not None:
            raise RequestError("prompt_logprobs", "cannot be streamed", hint="remove `stream`, or use `echo`")
        if self.n * len(self.prompt) > MAX_CHOICES:
            problem = f"{len(self.prompt)} prompts with {self.n} completions each"
            raise RequestError("prompt", problem, allowed=f"{MAX_CHOICES} completions")


def _is_tokens(raw: object) -> bool:
    return isinstance(raw, list) and bool(raw) and all(type(token) is int for token in raw)


def parse_request(kind: type[R], body: object, limits: HttpLimits = DEFAULT_LIMITS, *, items: str = "messages") -> R:
    """Validate `body` (decoded JSON) as a request, whose field `items` holds the conversation. Raises RequestError
    naming the field."""
    if not isinstance(body, dict):
        raise RequestError(None, "the body is not a JSON object")
    _check_num_parts(body.get(items), limits, items)
    fields = {}
    for key, value in body.items():
        name = FIELD_ALIASES.get(key, key)
        if value is None or (name != key and body.get(name) is not None):
            continue
        if name == "logit_bias" and isinstance(value, dict) and len(value) > MAX_BIASES:  # before validating each
            raise RequestError(name, f"has {len(value)} items", allowed=f"at most {MAX_BIASES} items")
        if name in kind.unsupported_fields and name not in kind.model_fields:
            if (name, value) != ("best_of", body.get("n")):  # same as plain `n`
                check_unsupported_field(name, value, kind.unsupported_fields)
        else:  # in JSON, 8.0 equals 8
            fields[name] = int(value) if isinstance(value, float) and value.is_integer() else value
    try:  # in JSON mode, strict validation accepts objects as models and lists as tuples
        request = kind.model_validate_json(json.dumps(fields))
    except ValidationError as error:
        raise _request_error(error) from None
    request.check()
    return request


def _check_num_parts(messages: object, limits: HttpLimits, name: str) -> None:
    """Raise RequestError for too many messages or parts, whose validation would block the gateway."""
    if not isinstance(messages, list):
        return
    if len(messages) > limits.max_messages:
        raise RequestError(name, f"has {len(messages)} items", allowed=f"up to {limits.max_messages}")
    num_parts = 0
    for index, message in enumerate(messages):
        if not isinstance(message, dict):
            continue
        for field in _PART_FIELDS:
            num_parts += len(message[field]) if isinstance(message.get(field), list) else 0
            if num_parts > limits.max_parts:
                where = f"{name}.{index}.{field}"
                allowed = f"up to {limits.max_parts} in all messages"
                raise RequestError(where, f"brings the total to {num_parts} parts and tool calls", allowed=allowed)


def _request_error(error: ValidationError) -> RequestError:
    """The most informative validation error; for a union, that of the branch that matches the input's type."""
    if error.error_count() > MAX_PROBLEMS:
        return RequestError(None, f"the body has {error.error_count()} validation errors")

    problems = error.errors(include_url=False)
    # The branches of `tool_choice` that are for another `type`.
    mismatched = {one["loc"][:2] for one in problems if one["loc"][::2] == ("tool_choice", "type")}

    def depth(problem: ErrorDetails) -> tuple[bool, int, bool]:
        location = problem["loc"]
        return problem["type"] not in ("string_type", "list_type"), len(location), location[:2] not in mismatched

    deepest = max(problems, key=depth)
    branches = (
        "str",
        "constrained-str",
        "[key]",
        NamedTool.__name__,
        AllowedToolsChoice.__name__,
        "AllowedFunctionsChoice",
        "FunctionChoice",
        "Document",
    )  # union branch labels, not field names
    parts = map(str, deepest["loc"])
    path = [part for part in parts if part not in branches and not part.startswith(("list[", "literal["))]
    return RequestError(".".join(path) or None, deepest["msg"])
