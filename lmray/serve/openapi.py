"""The OpenAPI document of an endpoint, built from the models of its requests and responses."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

from lmray.inference.protocol.decisions import DecisionReply, DecisionRequest
from lmray.inference.protocol.fields import IGNORED_HEADER, NO_EFFECT, VERSION_HEADER
from lmray.inference.protocol.messages import RequestModel
from lmray.inference.protocol.openai import ChatRequest, CompletionRequest
from lmray.inference.protocol.pooling import EmbeddingReply, EmbeddingRequest, RerankReply, RerankRequest
from lmray.inference.protocol.replies import (
    Alive,
    ChatReply,
    CompletionReply,
    ErrorReply,
    ModelCard,
    ModelList,
    Ready,
    ResponsesReply,
)
from lmray.inference.protocol.tokenization import (
    DetokenizeReply,
    DetokenizeRequest,
    TokenizeChatRequest,
    TokenizeReply,
    TokenizeTextRequest,
)
from lmray.serve.responses import request as responses

_REQUESTS: tuple[type[RequestModel], ...] = (ChatRequest, CompletionRequest, responses.ResponsesRequest)
_REPLIES: tuple[type[BaseModel], ...] = (ChatReply, CompletionReply, ErrorReply, ModelCard, ModelList, Alive, Ready)
_REQUESTS += (EmbeddingRequest, RerankRequest)
_REPLIES += (ResponsesReply, EmbeddingReply, RerankReply)
_REQUESTS += (TokenizeTextRequest, TokenizeChatRequest, DetokenizeRequest)
_REPLIES += (TokenizeReply, DetokenizeReply)
_REQUESTS += (DecisionRequest,)
_REPLIES += (DecisionReply,)
_ERRORS = {
    400: "A field is invalid; `param` names it.",
    401: "The API key is missing or invalid.",
    403: "The API key lacks permission.",
    404: "No such model.",
    408: "Reading the request body timed out.",
    413: "The request body is too large.",
    429: "The key's rate limit is exceeded, or the endpoint is overloaded.",
    500: "Internal server error.",
    503: "No replica is available.",
    504: "The completion timed out.",
}
SECURITY: dict[str, Any] = {"security": [{"key": []}]}
SECURITY_SCHEMES = {"key": {"type": "http", "scheme": "bearer"}}
_RETRY_HEADER = {"Retry-After": {"description": "Seconds.", "schema": {"type": "integer", "minimum": 1}}}
_IGNORED_HEADER = {IGNORED_HEADER: {"description": "Request fields that were ignored.", "schema": {"type": "string"}}}
_VERSION_HEADER = {VERSION_HEADER: {"description": "The version that answered.", "schema": {"type": "string"}}}
_POST_ERRORS = (400, 401, 403, 404, 408, 413, 429, 500, 503, 504)
_GET_ERRORS = (401, 429, 500, 503)


def openapi_document(*, version: str, has_keys: bool) -> dict[str, Any]:
    """The OpenAPI document of an endpoint with or without API keys."""
    security = SECURITY if has_keys else {}
    name = {"name": "name", "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
    metrics = {"description": "Metrics in the text format.", "content": {"text/plain": {"schema": {"type": "string"}}}}
    paths: dict[str, Any] = {
        "/v1/chat/completions": {"post": {**_post_operation(ChatRequest, ChatReply), **security}},
        "/v1/completions": {"post": {**_post_operation(CompletionRequest, CompletionReply), **security}},
        "/v1/responses": {"post": {**_post_operation(responses.ResponsesRequest, ResponsesReply), **security}},
        "/v1/decisions": {"post": {**_post_operation(DecisionRequest, DecisionReply), **security}},
        "/v1/embeddings": {"post": {**_post_operation(EmbeddingRequest, EmbeddingReply), **security}},
        "/v1/rerank": {"post": {**_post_operation(RerankRequest, RerankReply), **security}},
        "/tokenize": {"post": {**_tokenize_operation(), **security}},
        "/detokenize": {"post": {**_post_operation(DetokenizeRequest, DetokenizeReply), **security}},
        "/v1/models": {"get": {**_operation("List the available models.", ModelList, _GET_ERRORS), **security}},
        "/v1/models/{name}": {
            "get": {**_operation("One model.", ModelCard, (*_GET_ERRORS, 403, 404)), "parameters": [name]} | security
        },
        "/health": {"get": _operation("Liveness of the gateway.", Alive, ())},
        "/ready": {"get": _operation("Readiness to serve requests.", Ready, (429, 500, 503))},
        "/metrics": {
            "get": {
                "summary": "Prometheus metrics.",
                "responses": {"200": metrics} | {str(code): _error(code) for code in (401, 403)},
                **security,
            }
        },
    }
    components: dict[str, Any] = {"schemas": _schemas()}
    if has_keys:
        components["securitySchemes"] = SECURITY_SCHEMES
    info = {"title": "lmray endpoint", "version": version}
    return {"openapi": "3.1.0", "info": info, "paths": paths, "components": components}


def _post_operation(request: type[BaseModel], reply: type[BaseModel]) -> dict[str, Any]:
    operation = _operation((request.__doc__ or "").splitlines()[0], reply, _POST_ERRORS)
    events = {"type": "string", "description": "Server-sent events if `stream` is true."}
    if "stream" in request.model_fields:
        operation["responses"]["200"]["content"]["text/event-stream"] = {"schema": events}
    operation["responses"]["200"]["headers"] = _IGNORED_HEADER | _VERSION_HEADER
    return {**operation, "requestBody": {"required": True, "content": {"application/json": {"schema": _ref(request)}}}}


def _tokenize_operation() -> dict[str, Any]:
    operation = _post_operation(TokenizeTextRequest, TokenizeReply)
    operation["summary"] = "Tokenize a text or a conversation."
    either = {"anyOf": [_ref(TokenizeTextRequest), _ref(TokenizeChatRequest)]}
    operation["requestBody"]["content"]["application/json"]["schema"] = either
    return operation


def _operation(summary: str, reply: type[BaseModel], errors: tuple[int, ...]) -> dict[str, Any]:
    success = {"description": "Success.", "content": {"application/json": {"schema": _ref(reply)}}}
    return {"summary": summary, "responses": {"200": success} | {str(code): _error(code) for code in sorted(errors)}}


def _error(code: int) -> dict[str, Any]:
    response = {"description": _ERRORS[code], "content": {"application/json": {"schema": _ref(ErrorReply)}}}
    return response | ({"headers": _RETRY_HEADER} if code in (429, 503) else {})


def _ref(model: type[BaseModel]) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{model.__name__}"}


def _schemas() -> dict[str, Any]:
    models: Any = [(model, "validation") for model in (*_REQUESTS, *_REPLIES)]
    _, spec = models_json_schema(models, ref_template="#/components/schemas/{model}")
    schemas = spec["$defs"]
    for model in _subclasses(RequestModel):
        if model.__name__ in schemas:
            _relax_schema(schemas[model.__name__])
    for request in _REQUESTS:
        unsupported = request.unsupported_fields
        if request is responses.ResponsesRequest:
            unsupported = {**ChatRequest.unsupported_fields, **responses.UNSUPPORTED_FIELDS}
        extra: dict[str, Any] = {field: {"enum": [*spec.neutral, None]} for field, spec in unsupported.items()}
        extra |= {field: {} for field in sorted(NO_EFFECT)}
        known = schemas[request.__name__]["properties"]
        schemas[request.__name__]["properties"] = extra | known
    return schemas


def _subclasses(kind: type[BaseModel]) -> set[type[BaseModel]]:
    return {kind}.union(*(_subclasses(subclass) for subclass in kind.__subclasses__()))


def _relax_schema(schema: dict[str, Any]) -> None:
    """Allow null for optional fields, and allow unknown fields."""
    for field, spec in schema["properties"].items():
        if field not in schema.get("required", ()) and {"type": "null"} not in spec.get("anyOf", ()):
            schema["properties"][field] = {"anyOf": [spec, {"type": "null"}]}
    schema["additionalProperties"] = {}
