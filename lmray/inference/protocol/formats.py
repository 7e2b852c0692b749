"""OpenAI's two API formats, chat and text completions: requests to prompts, and deltas to response bodies."""

from __future__ import annotations

import hashlib
import inspect
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Protocol

from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from lmray.data.chat.contents import IMAGE_MARK, list_images
from lmray.data.chat.control_tokens import find_prompt_block
from lmray.data.chat.template import Messages, render
from lmray.data.chat.tool_calls import order_results, read_tools
from lmray.data.question import format_choice
from lmray.data.reasoning import FINAL_HEADER, ChannelStream, has_channels
from lmray.data.tokenization.decisions import DecisionPrompt
from lmray.errors import LmrayError
from lmray.inference.engines.base import Request
from lmray.inference.output.filters.base import TextFilter
from lmray.inference.output.reasoning import ReasoningStream
from lmray.inference.output.response_template import ResponseStream
from lmray.inference.output.responses import encode_answer_opening, find_response_problem, get_response_format
from lmray.inference.protocol.completion import CompletionBuilder, DelayedStops, Delta, TokenizedPrompt
from lmray.inference.protocol.decider import Decider
from lmray.inference.protocol.failures import RequestError, make_too_long_error
from lmray.inference.protocol.json_text import map_json_values
from lmray.inference.protocol.messages import remove_marks
from lmray.inference.protocol.openai import ChatRequest, CompletionRequest, GenerationRequest
from lmray.inference.protocol.tokens import TokenInfo, chat_logprobs, encode_prompt, prompt_logprobs, text_logprobs
from lmray.inference.protocol.tool_formats import TAGGED, get_tool_format, make_fallback_format
from lmray.inference.protocol.trained import AS_SENT, Prompting
from lmray.models.call import supply_system_message
from lmray.models.vision.image import Image

Choice = dict[str, Any]
"""One entry of `choices`."""
MIN_OPEN_TOKENS = 2048
"""A request whose log-probabilities leave room for fewer is refused, rather than cut short."""
MAX_LOGPROBS_PER_RESPONSE = 2**20
"""Maximum log-probabilities per response (tokens times entries per token), to bound the gateway's memory."""
_RESERVED = {"messages", "conversations", *inspect.signature(PreTrainedTokenizerBase.apply_chat_template).parameters}
"""Chat template arguments that clients may not set."""

_KEPT_FIELDS = ("model", "n", "stream", "stream_options", "prompt_cache_key", "session_id", "cache_salt")
_HARMLESS_FIELDS = ("messages", "max_tokens", "max_completion_tokens", "response_format")
"""The reply satisfies these fields, or the request is refused. A label counts as one token."""


@dataclass(frozen=True)
class _TemplateKwargs:
    """The extra chat template arguments of one request."""

    known: dict[str, Any]
    ignored: tuple[str, ...]
    """Request fields that the template does not use."""
    developer_role: str


class ApiFormat(Protocol):
    """One HTTP request in its API format."""

    id: str
    param: str
    """The field that holds the prompt."""
    response_object: str
    chunk_object: str

    @property
    def request(self) -> GenerationRequest: ...

    @property
    def ignored(self) -> Iterable[str]:
        """Names of the fields that were sent and have no effect."""
        ...

    def tokenize_prompts(self) -> list[TokenizedPrompt]:
        """The tokenized prompts. Raises RequestError for a prompt that the model cannot take."""
        ...

    def describe_opening(self) -> str:
        """A text that is the same in all turns of one conversation; empty if the format has no turns."""
        ...

    def rewrite(self, change: Callable[[str], str]) -> bool:
        """Apply `change` to every text in the prompts; return whether any changed."""
        ...

    def make_builder(self, prompt: TokenizedPrompt, filters: Sequence[TextFilter]) -> CompletionBuilder:
        """A builder for one completion, whose output passes through `filters`."""
        ...

    def make_opening_chunks(self, index: int) -> list[Choice]:
        """The chunks to stream before a completion's first delta."""
        ...

    def make_chunks(self, index: int, delta: Delta) -> Iterator[Choice]:
        """The chunks for one delta of completion `index`."""
        ...

    def make_choice(self, index: int, deltas: Sequence[Delta]) -> Choice:
        """The non-streaming choice for all deltas of completion `index`."""
        ...


def make_response_id(prefix: str) -> str:
    return f"{prefix}{uuid.uuid4().hex}"


class ChatFormat:
    """The request and response format of `POST /v1/chat/completions`."""

    id_prefix = "chatcmpl-"
    param = "messages"
    response_object = "chat.completion"
    chunk_object = "chat.completion.chunk"

    def __init__(
        self,
        body: ChatRequest,
        tokenizer: PreTrainedTokenizerBase,
        *,
        separate_reasoning: bool = False,
        prompting: Prompting = AS_SENT,
    ):
        self.id = make_response_id(self.id_prefix)
        self._prompting = prompting
        self._sent = body
        if prompting.decision is not None:
            body = make_decision_request(body, prompting.decision)
        self._separate_reasoning = separate_reasoning
        self.request = body
        self._tokenizer = tokenizer
        self._kwargs = _resolve_template_kwargs(tokenizer, body)
        self._has_channels = has_channels(str(tokenizer.chat_template))
        self._response_format = get_response_format(tokenizer)
        self.set_images(())
        self._own_format = get_tool_format(tokenizer, constrained=body.constrains_calls) if body.offered_tools else None
        self._tool_format = self._own_format or (make_fallback_format(tokenizer) if body.offered_tools else TAGGED)
        body.set_tool_format(self._tool_format)
        self._num_calls: dict[int, int] = {}

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        return self._tokenizer

    def set_images(self, images: Iterable[Image]) -> None:
        """Attach the images of `request.image_sources`. Must be called before `rewrite` and `tokenize_prompts`."""
        messages = []
        remaining = iter(images)
        for item in self.request.messages:
            if self._prompting.as_row:
                message = item.to_row_turn()
            else:
                message = item.to_template_dict(developer=self._kwargs.developer_role)
            if attached := tuple(islice(remaining, len(item.image_urls))):
                message["images"] = attached
            messages.append(_add_thinking(message) if self._has_channels else message)
        self._messages = order_results(messages)

    @property
    def ignored(self) -> Iterable[str]:
        if self._prompting.decision is not None:
            return list_unused_fields(self._sent)
        return (*self.request.ignored_fields(), *self._kwargs.ignored)

    @property
    def supplied_text(self) -> str:
        """The text in the prompt that comes from the version, and not from the client."""
        if self._prompting.decision is not None:
            return self._prompting.decision.question.preamble
        messages = supply_system_message(self._messages, self._prompting.system_message)
        return messages[0]["content"] if len(messages) > len(self._messages) else ""

    @property
    def embedded_text(self) -> str | None:
        """The input of an embedder that decides; None for a language model."""
        return self._messages[-1]["content"] if isinstance(self._prompting.decision, Decider) else None

    def rewrite(self, change: Callable[[str], str]) -> bool:
        """Covers messages and tool call arguments, but not tool definitions, which the application wrote."""
        before = self._messages
        self._messages = [_rewrite_message(message, change) for message in self._messages]
        return self._messages != before

    def tokenize_prompts(self, *, as_prompt: bool = True) -> list[TokenizedPrompt]:
        """`as_prompt`: whether the opening of the model's turn follows the messages."""
        if self._prompting.decision is not None:
            return [TokenizedPrompt(self._prompting.decision.encode(self._messages[-1]["content"]), "")]
        if problem := find_response_problem(self._tokenizer):
            hint = "use `/v1/completions`, or train it again with `model.chat_template=chatml`"
            raise RequestError("model", f"lmray cannot serve this model for chat: {problem}", hint=hint)

        kwargs = self._kwargs.known
        try:
            text = self._render_checked(partial(render, self._tokenizer, as_prompt=as_prompt, **kwargs))
            ids = encode_prompt(self._tokenizer, text)
            if as_prompt:
                ids += self._skip_reasoning(ids)
            return [TokenizedPrompt(ids, "", list_images(self._messages))]
        except TemplateError as error:
            raise RequestError("messages", f"the model's chat template rejects them: {error}") from None
        except Exception as error:
            if not kwargs or isinstance(error, LmrayError):
                raise
            problem = f"the model's chat template fails with {', '.join(kwargs)}: {type(error).__name__}"
            raise RequestError("chat_template_kwargs", problem) from None

    def _render_checked(self, render_chat: Callable[..., str]) -> str:
        """The prompt's text. Raises RequestError if the template silently drops the tools or earlier tool calls.

        That may depend on the conversation, as where tools go into a user's turn. So this one is rendered again without
        them, which takes a small part of the time that tokenizing does.
        """
        messages: Messages = supply_system_message(self._messages, self._prompting.system_message)
        tools = self.request.offered_tools
        if tools and self._prompting.as_row:
            tools = read_tools([{"function": tool.function.as_sent} for tool in self.request.tools], "tools")
        text = render_chat(messages, tools=tools)
        if tools and render_chat(messages) == text:
            hint = "remove them, or serve a model that was trained to call functions"
            raise RequestError("tools", "the model's chat template has no place for tool definitions", hint=hint)
        if tools and self._own_format is None and self.request.call_mode == "auto":
            hint = 'send `tool_choice: "required"` or name a function, which constrains the output to a known format'
            if get_tool_format(self._tokenizer):
                hint += "; or remove `strict`, `allowed_tools` and `response_format`"
            problem = "the model's chat template uses a tool call format that lmray cannot parse"
            raise RequestError("tools", problem, hint=hint)

        first_calls = [
            turn | {"tool_calls": turn["tool_calls"][:1]} if "tool_calls" in turn else turn for turn in messages
        ]
        has_parallel_calls = first_calls != messages
        if has_parallel_calls and render_chat(first_calls, tools=tools) != text:
            return text  # it renders later calls, so it has a place for calls

        without_calls: Messages = [{key: turn[key] for key in turn if key != "tool_calls"} for turn in messages]
        if without_calls != messages and render_chat(without_calls, tools=tools) == text:
            raise RequestError("messages", "the model's chat template has no place for `tool_calls`")
        if has_parallel_calls:
            hint = "give each call an assistant message of its own, followed by its result"
            raise RequestError("messages", "the model's chat template renders only one call per message", hint=hint)
        return text

    def describe_opening(self) -> str:
        """The messages through the first of the user. A system prompt alone is the same in all conversations."""
        parts = []
        for message in self._messages:
            parts += [message["role"], message["content"], *(image.digest for image in message.get("images", ()))]
            if message["role"] == "user":
                break
        return "\0".join(parts)

    @property
    def _may_reason(self) -> bool:
        """Whether the grammar, which applies from the first token, leaves room for reasoning."""
        request = self.request
        if request.grammar is None:
            return True
        if self._response_format is not None:  # no grammar knows its delimiters
            return False
        allows_text = request.call_mode == "auto" and request.response_format.type == "text"
        return self._tool_format.allows_reasoning(required=not allows_text)

    def _skip_reasoning(self, ids: tuple[int, ...]) -> tuple[int, ...]:
        """The tokens that lead from the prompt `ids` to the final answer, if the model may not reason."""
        if self._may_reason:
            return ()
        if self._has_channels and self._response_format is None:
            return tuple(self._tokenizer.encode(FINAL_HEADER, add_special_tokens=False))
        return encode_answer_opening(self._tokenizer, ids)

    def make_builder(self, prompt: TokenizedPrompt, filters: Sequence[TextFilter]) -> CompletionBuilder:
        """Tool calls are parsed in the template's format, or in the one that a grammar enforces instead."""
        if self._prompting.decision is not None:
            return LabelBuilder(self._tokenizer, self._prompting.decision, filters)

        request = self.request
        calls = None
        reasoning = None
        if request.offered_tools:
            calls = self._tool_format.make_parser(request.callable_functions, request.max_calls)
        stops, delayed = _split_stops(request)
        if self._response_format is not None and self._may_reason:
            response = ResponseStream(
                self._response_format,
                self._tokenizer,
                prompt.ids,
                stops=stops,
                tools=request.offered_tools,
                keep=calls.markers if calls else (),
            )
            return CompletionBuilder(
                self._tokenizer, calls=calls, filters=filters, response=response, delayed_stops=delayed
            )

        if self._has_channels:
            reasoning = ChannelStream()
        elif self._separate_reasoning and self._may_reason:
            reasoning = ReasoningStream(find_prompt_block(self._tokenizer, prompt.ids))
        return CompletionBuilder(
            self._tokenizer, stops, calls=calls, filters=filters, reasoning=reasoning, delayed_stops=delayed
        )

    def make_opening_chunks(self, index: int) -> list[Choice]:
        return [_chat_chunk(index, {"role": "assistant", "content": ""})]

    def make_chunks(self, index: int, delta: Delta) -> Iterator[Choice]:
        if delta.reasoning:
            yield _chat_chunk(index, {"reasoning_content": delta.reasoning})
        if delta.text or delta.logprobs:
            logprobs = chat_logprobs(self._tokenizer, delta.logprobs) if delta.logprobs else None
            yield _chat_chunk(index, {"content": delta.text}, logprobs=logprobs)
        start = self._num_calls.get(index, 0)
        for position, call in enumerate(delta.calls, start=start):
            yield _chat_chunk(index, {"tool_calls": [{"index": position, **call}]})
        self._num_calls[index] = start + len(delta.calls)
        if delta.finish_reason is not None:
            yield _chat_chunk(index, {}, finish_reason=delta.finish_reason)

    def make_choice(self, index: int, deltas: Sequence[Delta]) -> Choice:
        text = "".join(delta.text for delta in deltas)
        calls = [call for delta in deltas for call in delta.calls]
        message: dict[str, Any] = {"role": "assistant", "content": text, "refusal": None}
        if reasoning := "".join(delta.reasoning for delta in deltas):
            message["reasoning_content"] = reasoning
        if calls:
            message |= {"content": text.strip() or None, "tool_calls": calls}
        tokens = [token for delta in deltas for token in delta.logprobs]
        logprobs = None if self.request.num_logprobs is None else chat_logprobs(self._tokenizer, tokens)
        return {"index": index, "message": message, "logprobs": logprobs, "finish_reason": deltas[-1].finish_reason}


class CompletionFormat:
    """The request and response format of `POST /v1/completions`."""

    id_prefix = "cmpl-"
    param = "prompt"
    response_object = "text_completion"
    chunk_object = "text_completion"

    def __init__(self, body: CompletionRequest, tokenizer: PreTrainedTokenizerBase):
        self.id = make_response_id(self.id_prefix)
        self.request = body
        self._tokenizer = tokenizer
        self._prompts = body.prompt

    @property
    def ignored(self) -> Iterable[str]:
        return self.request.ignored_fields()

    def describe_opening(self) -> str:
        return ""

    def rewrite(self, change: Callable[[str], str]) -> bool:
        """A token-id prompt keeps its ids unless its text changes."""
        before = self._prompts
        texts = [(prompt, prompt if isinstance(prompt, str) else self._decode(prompt)) for prompt in before]
        changed = [(prompt, text, change(text)) for prompt, text in texts]
        self._prompts = tuple(prompt if new == text else self._match_type(prompt, new) for prompt, text, new in changed)
        return self._prompts != before

    def _match_type(self, prompt: str | tuple[int, ...], text: str) -> str | tuple[int, ...]:
        """`text` in the type of `prompt`. No special tokens are added, as a token-id prompt includes its own."""
        if isinstance(prompt, str):
            return text
        return tuple(self._tokenizer(text, add_special_tokens=False)["input_ids"])  # type: ignore[arg-type]

    def tokenize_prompts(self) -> list[TokenizedPrompt]:
        return [self._encode(prompt) for prompt in self._prompts]

    def _encode(self, prompt: str | tuple[int, ...]) -> TokenizedPrompt:
        if isinstance(prompt, str):
            ids = self._tokenizer(prompt, add_special_tokens=self.request.add_special_tokens)["input_ids"]
            return TokenizedPrompt(tuple(ids), prompt)  # type: ignore[arg-type]
        check_token_ids(prompt, self._tokenizer, "prompt")
        return TokenizedPrompt(prompt, self._decode(prompt) if self.request.echo else "")

    def _decode(self, prompt: tuple[int, ...]) -> str:
        options = {"skip_special_tokens": False, "clean_up_tokenization_spaces": False}
        return str(self._tokenizer.decode(list(prompt), **options))

    def make_builder(self, prompt: TokenizedPrompt, filters: Sequence[TextFilter]) -> CompletionBuilder:
        echo = prompt if self.request.echo else None
        stops, delayed = _split_stops(self.request)
        return CompletionBuilder(self._tokenizer, stops, echo=echo, filters=filters, delayed_stops=delayed)

    def make_opening_chunks(self, index: int) -> list[Choice]:
        return []

    def make_chunks(self, index: int, delta: Delta) -> Iterator[Choice]:
        if delta.text or delta.logprobs or delta.finish_reason is not None:
            yield self._make_choice(index, delta.text, delta.logprobs, delta.finish_reason)

    def make_choice(self, index: int, deltas: Sequence[Delta]) -> Choice:
        text = "".join(delta.text for delta in deltas)
        tokens = [token for delta in deltas for token in delta.logprobs]
        choice = self._make_choice(index, text, tokens, deltas[-1].finish_reason)
        if self.request.prompt_logprobs is not None:
            choice["prompt_logprobs"] = prompt_logprobs(self._tokenizer, deltas[0].prompt_logprobs)
        return choice

    def _make_choice(self, index: int, text: str, tokens: Sequence[TokenInfo], finish_reason: str | None) -> Choice:
        logprobs = text_logprobs(self._tokenizer, tokens) if self.request.logprobs is not None else None
        return {"index": index, "text": text, "logprobs": logprobs, "finish_reason": finish_reason}


def check_token_ids(ids: Iterable[int], tokenizer: PreTrainedTokenizerBase, param: str) -> None:
    """Raises RequestError, at `param`, for an id that `tokenizer` lacks."""
    size = len(tokenizer)
    if (token_id := next((token for token in ids if not 0 <= token < size), None)) is not None:
        raise RequestError(param, f"token id {token_id} is outside the vocabulary", allowed=f"0 to {size - 1}")


def _split_stops(request: GenerationRequest) -> tuple[tuple[str, ...], DelayedStops | None]:
    """The stop strings of one completion: those that apply from its start, and those that `min_tokens` delays."""
    stops = request.stop_strings
    if stops and request.min_tokens:
        return (), DelayedStops(stops, request.min_tokens)
    return stops, None


def _resolve_template_kwargs(tokenizer: PreTrainedTokenizerBase, request: ChatRequest) -> _TemplateKwargs:
    """Raises RequestError for a reserved argument."""
    template = str(tokenizer.chat_template)  # covers all templates if there are several
    if reserved := sorted(request.chat_template_kwargs.keys() & _RESERVED):
        hint = "send only variables that the template reads, such as `enable_thinking`"
        raise RequestError("chat_template_kwargs", f"`{reserved[0]}` is set by the endpoint", hint=hint)
    effort = {} if request.reasoning_effort is None else {"reasoning_effort": request.reasoning_effort}
    kwargs = effort | request.chat_template_kwargs
    known = {name: value for name, value in kwargs.items() if name and name in template}
    ignored = [f"chat_template_kwargs.{name}" for name in request.chat_template_kwargs if name not in template]
    if effort and "reasoning_effort" not in template:
        ignored.append("reasoning_effort")
    reads_reasoning = "reasoning_content" in template or has_channels(template)
    if not reads_reasoning and any(message.reasoning_content for message in request.messages):
        ignored.append("messages.reasoning_content")
    return _TemplateKwargs(known, tuple(ignored), "developer" if "developer" in template else "system")


def make_engine_requests(
    form: ApiFormat,
    adapter: str | None,
    max_length: int,
    *,
    cache_salt: str = "",
    session: str = "",
    stream_interval_s: float = 0.0,
    first_token_hold_s: float = 0.0,
) -> list[tuple[Request, TokenizedPrompt]]:
    """The engine requests in the order of `choices`: all completions of the first prompt, then of the next. Raises
    RequestError for a prompt that is invalid or too long."""
    requests: list[tuple[Request, TokenizedPrompt]] = []
    prompts = form.tokenize_prompts()
    body = form.request
    is_single = len(prompts) * body.n == 1
    if isinstance(form, ChatFormat) and form.embedded_text is not None:
        max_length += 1  # the input may fill the context, in which a head's label takes no place
    for prompt in prompts:
        remaining = max_length - len(prompt.ids)
        if remaining < max(body.min_tokens, min(1, body.get_max_tokens(1))):
            raise _too_long_error(form.param, len(prompt.ids), max_length, body.min_tokens)
        remaining = min(remaining, max(body.min_tokens, _count_open_tokens(body, len(prompts), max_length)))
        for index in range(body.n):
            request_id = form.id if is_single else f"{form.id}-{len(requests)}"
            sampling = body.make_sampling_params(remaining, index)
            request = Request(
                request_id,
                prompt.ids,
                sampling,
                adapter,
                cache_salt,
                prompt.images,
                stream_interval_s=stream_interval_s,
                first_token_hold_s=first_token_hold_s,
                session=session,
            )
            requests.append((request, prompt))
    _check_logprob_count([request for request, _ in requests])
    return requests


def name_session(form: ApiFormat, header: str = "") -> str:
    """`Request.session`: a digest of `prompt_cache_key`, else of the session `header`, else of the conversation's
    opening. Empty if there is none of them."""
    name = form.request.prompt_cache_key or form.request.session_id or header or form.describe_opening()
    if not name:
        return ""
    return hashlib.blake2b(name.encode(), digest_size=16).hexdigest()


def make_cache_salt(request: GenerationRequest, key_name: str) -> str:
    """`Request.cache_salt`. It depends on the key, since with a shared prefix cache, timing and `cached_tokens` would
    leak other keys' prompts. The client's own salt divides the key's cache further."""
    if not request.cache_salt:
        return key_name
    return hashlib.sha256(repr((key_name, request.cache_salt)).encode()).hexdigest()


def _count_open_tokens(body: GenerationRequest, num_prompts: int, max_length: int) -> int:
    """The most tokens for a completion whose client set no limit. With log-probabilities, a long context would
    otherwise exceed what a response may hold before a token is written."""
    if body.num_logprobs is None or body.has_own_limit(max_length):
        return max_length
    per_token = num_prompts * body.n * (1 + body.num_logprobs)
    return max(MIN_OPEN_TOKENS, MAX_LOGPROBS_PER_RESPONSE // per_token)


def _check_logprob_count(requests: Sequence[Request]) -> None:
    """Raise RequestError if the response would hold too many log-probabilities."""
    total = 0
    for request in requests:
        sampling = request.sampling
        total += 0 if sampling.logprobs is None else sampling.max_tokens * (1 + sampling.logprobs)
        total += 0 if sampling.prompt_logprobs is None else len(request.prompt_ids) * (1 + sampling.prompt_logprobs)
    if total > MAX_LOGPROBS_PER_RESPONSE:
        hint = "lower `n`, `max_tokens` or the number of top log-probabilities, or send fewer prompts"
        allowed = f"up to {MAX_LOGPROBS_PER_RESPONSE} per response"
        raise RequestError("logprobs", f"would total {total}", allowed=allowed, hint=hint)


def _too_long_error(param: str, num_tokens: int, max_length: int, min_tokens: int) -> RequestError:
    subject, hint = {
        "messages": ("the messages are", "remove earlier turns"),
        "prompt": ("the prompt is", "shorten it"),
    }[param]
    problem = f"{subject} {num_tokens} tokens long"
    if min_tokens:
        problem += f", and `min_tokens` is {min_tokens}"
        hint += ", or lower `min_tokens`"
    allowed = f"at most {max(0, max_length - max(1, min_tokens))} tokens"
    return make_too_long_error(param, problem, max_length, allowed=allowed, hint=hint)


def _add_thinking(message: dict[str, Any]) -> dict[str, Any]:
    """gpt-oss's template reads reasoning as `thinking`, and rejects it beside the text of a tool call."""
    if "reasoning_content" not in message or (message["content"] and "tool_calls" in message):
        return message
    return message | {"thinking": message["reasoning_content"]}


def _rewrite_message(message: dict[str, Any], change: Callable[[str], str]) -> dict[str, Any]:
    calls = [
        {**call, "function": {**call["function"], "arguments": map_json_values(call["function"]["arguments"], change)}}
        for call in message.get("tool_calls", ())
    ]
    texts = {field: change(message[field]) for field in ("name", "reasoning_content", "thinking") if field in message}
    texts["content"] = IMAGE_MARK.join(remove_marks(change(text)) for text in message["content"].split(IMAGE_MARK))
    return {**message, **texts} | ({"tool_calls": calls} if calls else {})


def _chat_chunk(
    index: int,
    delta: Mapping[str, object],
    *,
    logprobs: Mapping[str, object] | None = None,
    finish_reason: str | None = None,
) -> Choice:
    return {"index": index, "delta": delta, "logprobs": logprobs, "finish_reason": finish_reason}


# A chat with a decision model: the last message is the input of its trained question, and the reply is the label.


def make_decision_request(request: ChatRequest, prompt: DecisionPrompt | Decider) -> ChatRequest:
    """The request for the likeliest code after the last message. Raises RequestError if no label answers `request`."""
    found = f"`{request.model}` is a decision model, which answers a user's text with a label"
    if request.messages[-1].role != "user" or request.image_sources:
        raise RequestError("messages", found, allowed="text only, with a last message of the role `user`")
    if request.response_format.type != "text":
        raise RequestError("response_format", found, hint="remove it")
    if request.call_mode == "required":
        raise RequestError("tool_choice", found, hint="remove it")
    if request.logprobs:
        raise RequestError("logprobs", found, hint="`/v1/decisions` returns the probability of each label")

    kept = {name: getattr(request, name) for name in _KEPT_FIELDS}
    return ChatRequest.model_construct(
        **kept,
        messages=request.messages[-1:],
        temperature=0.0,
        max_completion_tokens=1,
        allowed_token_ids=list(prompt.token_ids),
    )


def list_unused_fields(request: ChatRequest) -> list[str]:
    """The fields of `request` that have no effect on a decision."""
    sent = request.model_fields_set.intersection(ChatRequest.model_fields)
    unused = sorted(name for name in sent.difference(_KEPT_FIELDS, _HARMLESS_FIELDS) if getattr(request, name))
    earlier = [f"messages.{index}" for index in range(len(request.messages) - 1)]
    return [*request.ignored_fields(), *unused, *earlier]


class LabelBuilder(CompletionBuilder):
    """Turns the one token of a decision into the label that the token stands for."""

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, prompt: DecisionPrompt | Decider, filters: Sequence[TextFilter]
    ):
        super().__init__(tokenizer, filters=filters)
        self._prompt = prompt
        self._label: str | None = None

    def _decode(self, token_ids: Sequence[int], finish_reason: str | None) -> tuple[str, str, str | None]:
        codes = self._prompt.token_ids
        if token_ids and token_ids[0] in codes:
            self._label = format_choice(self._prompt.question.choices[codes.index(token_ids[0])])
        if finish_reason is None:  # an engine may end the completion with an event of its own
            return "", "", None

        if self._label is None:
            hint = "serve it with the engine `native` or `vllm`"
            raise LmrayError("the decision model", "its engine has ignored `allowed_token_ids`", hint=hint)
        return "", self._label, "stop"
