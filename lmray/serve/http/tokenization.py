"""The routes `/tokenize` and `/detokenize`. They count as requests of a key, use none of its tokens, and call no
replica. A text may be longer than the model's context, as clients ask to learn that."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import TypeVar

from fastapi import Request
from fastapi.responses import Response

from lmray.inference.protocol.fields import ignored_header
from lmray.inference.protocol.formats import ChatFormat, check_token_ids
from lmray.inference.protocol.images import ImageReader
from lmray.inference.protocol.openai import parse_request
from lmray.inference.protocol.tokenization import DetokenizeRequest, TokenizeChatRequest, TokenizeTextRequest
from lmray.inference.protocol.trained import TrainedVersion
from lmray.models.vision.processor import get_image_processor
from lmray.serve.http.body import check_text_length, parse_body, read_body
from lmray.serve.http.disconnect import await_unless_disconnected
from lmray.serve.http.intake import Intake, check_can_chat, resolve_model
from lmray.serve.http.prompt_filters import PromptFilters
from lmray.serve.http.routing import ModelRouter, Route
from lmray.serve.http.settings import GatewaySettings

R = TypeVar("R", bound=TokenizeChatRequest | TokenizeTextRequest | DetokenizeRequest)


class TokenizationRoutes:
    def __init__(self, intake: Intake, router: ModelRouter, settings: GatewaySettings):
        self._intake = intake
        self._router = router
        self._settings = settings
        self._images = ImageReader(settings.limits, settings.allowed_image_hosts)

    async def tokenize(self, http: Request) -> Response:
        def parse(body: object) -> TokenizeChatRequest | TokenizeTextRequest:
            if isinstance(body, dict) and body.get("messages") is not None:
                return parse_request(TokenizeChatRequest, body, self._settings.limits)
            return parse_request(TokenizeTextRequest, body)

        request, route, version = await self._accept(http, parse)
        tokenizer = version.tokenizer
        filters = PromptFilters(self._settings.filters, tokenizer)
        chat = None
        if isinstance(request, TokenizeChatRequest):
            chat = await self._read_chat(http, request, route, version)

        def encode() -> Sequence[int]:
            """After the prompt filters, so that the count is that of a completion's `usage`."""
            if isinstance(request, TokenizeTextRequest):
                text = filters.filter_text(request.prompt, http.state.stats, "prompt")
                return tokenizer.encode(text, add_special_tokens=request.add_special_tokens)

            assert chat is not None
            filters.redact(chat, http.state.stats)
            [prompt] = chat.tokenize_prompts(as_prompt=request.add_generation_prompt)
            return prompt.ids

        def render() -> str:
            ids = list(encode())
            max_length = route.model.settings.max_length
            reply = {"count": len(ids), "max_model_len": max_length, "tokens": None, "token_strs": None}

            # The tokens would spell out a system message that the gateway supplied. A decision's question is public.
            if chat is not None and chat.supplied_text and version.decision is None:
                return json.dumps(reply)

            reply["tokens"] = ids
            if request.return_token_strs:
                reply["token_strs"] = tokenizer.convert_ids_to_tokens(ids)
            return json.dumps(reply)

        body = await self._intake.run_in_thread(http, render)
        ignored = chat.ignored if chat else request.ignored_fields()
        return Response(body, media_type="application/json", headers=ignored_header(ignored))

    async def detokenize(self, http: Request) -> Response:
        request, _, version = await self._accept(http, lambda body: parse_request(DetokenizeRequest, body))
        tokenizer = version.tokenizer

        def render() -> str:
            check_token_ids(request.tokens, tokenizer, "tokens")
            text = tokenizer.decode(request.tokens, skip_special_tokens=False, clean_up_tokenization_spaces=False)
            return json.dumps({"prompt": text})

        body = await self._intake.run_in_thread(http, render)
        return Response(body, media_type="application/json", headers=ignored_header(request.ignored_fields()))

    async def _accept(self, http: Request, parse: Callable[[object], R]) -> tuple[R, Route, TrainedVersion]:
        """Admits and parses a request, and finds its model's route and version, which may have its own template."""
        key, _ = await self._intake.admit(http)
        limits = self._settings.limits
        content = await read_body(http, limits, with_images=any(model.takes_images for model in self._router.models))
        self._intake.check_threads()

        def parse_checked() -> R:
            check_text_length(content, limits)
            request = parse(parse_body(content))
            images = request.image_sources if isinstance(request, TokenizeChatRequest) else []
            check_text_length(content, limits, images)
            return request

        request = await self._intake.run_by_size(http, len(content), parse_checked)
        route = await resolve_model(http, request.model or self._router.models[0].name, key)
        http.state.stats.model = route.label
        return request, route, await self._intake.open_version(http, route, route.adapter_ref)

    async def _read_chat(
        self, http: Request, request: TokenizeChatRequest, route: Route, version: TrainedVersion
    ) -> ChatFormat:
        """The conversation with its images, whose size decides their number of tokens."""
        await check_can_chat(route)

        def make_format() -> ChatFormat:
            prompting = route.model.settings.call_defaults.choose_prompting(version)
            return ChatFormat(request, version.tokenizer, prompting=prompting)

        chat = await self._intake.run_in_thread(http, make_format)
        if request.image_sources:
            processor = get_image_processor(version.tokenizer) if route.model.image_processor else None
            chat.set_images(await await_unless_disconnected(http, self._images.read(request.image_sources, processor)))
        return chat
