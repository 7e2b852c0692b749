"""The files and fine-tuning routes in the endpoint's OpenAPI document."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import BaseModel
from pydantic.json_schema import models_json_schema

from lmray.serve.openapi import SECURITY, SECURITY_SCHEMES
from lmray.teams.fine_tuning.record import JobError, JobStatus, Level
from lmray.teams.fine_tuning.request import FineTuningRequest
from lmray.teams.http import files, fine_tuning, upload_form
from lmray.teams.paging import CURSOR_PATTERN
from lmray.teams.uploads import CompleteRequest, UploadRequest

ERRORS = {
    400: "A field is invalid, or the job has already ended.",
    401: "The API key is missing or invalid.",
    403: "The API key may not train.",
    404: "The team has no such object.",
    408: "Reading the request body timed out.",
    409: "The file or the model is in use.",
    413: "The request body is too large.",
    429: "The team's quota is exhausted.",
    503: "The store is unavailable.",
}


class _ApiObject(BaseModel):
    id: str
    created_at: int


class FileObject(_ApiObject):
    object: Literal["file"]
    bytes: int
    filename: str
    purpose: str
    status: Literal["processed"]
    expires_at: int | None


class DeletedFile(BaseModel):
    id: str
    object: Literal["file"]
    deleted: bool


class UploadObject(_ApiObject):
    object: Literal["upload"]
    bytes: int
    filename: str
    purpose: str
    status: Literal["pending", "completed", "cancelled"]
    expires_at: int
    file: FileObject | None


class UploadPartObject(_ApiObject):
    object: Literal["upload.part"]
    upload_id: str


class DeletedModel(BaseModel):
    id: str
    object: Literal["model"]
    deleted: bool


class JobObject(_ApiObject):
    object: Literal["fine_tuning.job"]
    model: str
    organization_id: str
    status: JobStatus
    training_file: str
    validation_file: str | None
    method: dict[str, Any]
    hyperparameters: dict[str, float | Literal["auto"]]
    seed: int
    metadata: dict[str, str] | None
    error: JobError | None
    estimated_finish: int | None
    finished_at: int | None
    fine_tuned_model: str | None
    trained_tokens: int | None
    result_files: list[str]
    lmray: dict[str, Any]


class EventObject(_ApiObject):
    object: Literal["fine_tuning.job.event"]
    level: Level
    message: str
    type: Literal["message", "metrics"]
    data: dict[str, float]


class CheckpointObject(_ApiObject):
    object: Literal["fine_tuning.job.checkpoint"]
    fine_tuned_model_checkpoint: str
    fine_tuning_job_id: str
    step_number: int
    metrics: dict[str, float]


def add_to_document(document: dict[str, Any], *, max_file_bytes: int) -> None:
    add_schemas(document, FineTuningRequest, FileObject, DeletedFile, JobObject, EventObject, CheckpointObject)
    upload = describe(f"Upload a file of up to {max_file_bytes} bytes.", FileObject, 400, 408, 413, 429)
    upload["requestBody"] = {"required": True, "content": {"multipart/form-data": {"schema": _describe_form()}}}
    listing = describe_list("List the team's files.", FileObject, files.MAX_LISTED)
    listing["parameters"].append({"name": "purpose", "in": "query", "schema": {"type": "string"}})
    content = describe("The content of a file.", FileObject, 404)
    content["responses"]["200"]["content"] = {"application/octet-stream": {}}
    create = describe("Create a fine-tuning job.", JobObject, 400, 404, 408, 413, 429)
    create["requestBody"] = {"required": True, "content": {"application/json": {"schema": refer(FineTuningRequest)}}}
    delete = describe("Delete a file.", DeletedFile, 404, 409)
    job = fine_tuning.PATH
    limit = fine_tuning.MAX_LISTED
    paths = {
        "/v1/files": {"post": upload, "get": listing},
        "/v1/files/{id}": {"get": describe("One file.", FileObject, 404), "delete": delete},
        "/v1/files/{id}/content": {"get": content},
        job: {"post": create, "get": describe_list("List the team's fine-tuning jobs.", JobObject, limit)},
        job + "/{id}": {"get": describe("One fine-tuning job.", JobObject, 404)},
        job + "/{id}/events": {"get": describe_list("List a job's events.", EventObject, limit, 404)},
        job + "/{id}/checkpoints": {"get": describe_list("List a job's checkpoints.", CheckpointObject, limit, 404)},
    }
    for action in ("cancel", "pause", "resume"):
        paths[f"{job}/{{id}}/{action}"] = {"post": describe(f"{action.capitalize()} a job.", JobObject, 400, 404)}
    add_paths(document, paths)
    _add_uploads(document)
    add_schemas(document, DeletedModel)
    model = document["paths"][next(path for path in document["paths"] if path.startswith("/v1/models/"))]
    shared = {"parameters": model["get"]["parameters"], **SECURITY}
    model["delete"] = describe("Delete a version of a fine-tuned model.", DeletedModel, 400, 404, 409) | shared


def _add_uploads(document: dict[str, Any]) -> None:
    add_schemas(document, UploadRequest, CompleteRequest, UploadObject, UploadPartObject)
    form = {"type": "object", "properties": {"data": {"type": "string", "format": "binary"}}, "required": ["data"]}
    routes = {
        "": ("Start an upload in parts.", UploadObject, "application/json", refer(UploadRequest)),
        "/{id}/parts": ("Add a part.", UploadPartObject, "multipart/form-data", form),
        "/{id}/complete": ("Join the parts to a file.", UploadObject, "application/json", refer(CompleteRequest)),
    }
    paths = {"/v1/uploads/{id}/cancel": {"post": describe("Cancel an upload.", UploadObject, 400, 404)}}
    for path, (summary, reply, media_type, schema) in routes.items():
        body = {"required": True, "content": {media_type: {"schema": schema}}}
        paths[f"/v1/uploads{path}"] = {
            "post": describe(summary, reply, 400, 404, 408, 413, 429) | {"requestBody": body}
        }
    add_paths(document, paths)


def add_schemas(document: dict[str, Any], *models: type[BaseModel]) -> None:
    modes: Any = [(model, "validation") for model in models]
    document["components"]["schemas"] |= models_json_schema(modes, ref_template="#/components/schemas/{model}")[1][
        "$defs"
    ]


def add_paths(document: dict[str, Any], paths: dict[str, dict[str, Any]]) -> None:
    """Adds `paths`, with their parameter `id` and the key that they need even where inference needs none."""
    id = {"name": "id", "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
    document["components"]["securitySchemes"] = SECURITY_SCHEMES
    for path, operations in paths.items():
        for operation in operations.values():
            parameters = list(operation.get("parameters", []))
            if "{id}" in path:
                parameters.insert(0, id)
            operation |= SECURITY
            operation["parameters"] = parameters
    document["paths"] |= paths


def refer(model: type[BaseModel]) -> dict[str, str]:
    return {"$ref": f"#/components/schemas/{model.__name__}"}


def describe(summary: str, reply: type[BaseModel], *errors: int) -> dict[str, Any]:
    """An operation that returns `reply`, with `errors` beside those of every route."""
    error = {"application/json": {"schema": {"$ref": "#/components/schemas/ErrorReply"}}}
    responses = {
        str(code): {"description": ERRORS[code], "content": error} for code in sorted({401, 403, 503, *errors})
    }
    success = {"description": "Success.", "content": {"application/json": {"schema": refer(reply)}}}
    return {"summary": summary, "responses": {"200": success} | responses}


def describe_list(summary: str, item: type[BaseModel], max_limit: int, *errors: int) -> dict[str, Any]:
    operation = describe(summary, item, 400, *errors)
    page = {
        "object": {"const": "list"},
        "data": {"type": "array", "items": refer(item)},
        "has_more": {"type": "boolean"},
    }
    schema = {"type": "object", "properties": page, "required": [*page]}
    operation["responses"]["200"]["content"]["application/json"]["schema"] = schema
    query = {
        "after": {"type": "string", "pattern": CURSOR_PATTERN},
        "limit": {"type": "integer", "minimum": 1, "maximum": max_limit},
        "order": {"enum": ["desc", "asc"]},
    }
    return operation | {"parameters": [{"name": name, "in": "query", "schema": one} for name, one in query.items()]}


def _describe_form() -> dict[str, Any]:
    fields = {
        "file": {"type": "string", "format": "binary"},
        "purpose": {"enum": [*upload_form.PURPOSES]},
        upload_form.ANCHOR: {"enum": ["created_at"]},
        upload_form.SECONDS: {
            "type": "integer",
            "minimum": upload_form.MIN_EXPIRY_S,
            "maximum": upload_form.MAX_EXPIRY_S,
        },
    }
    return {"type": "object", "properties": fields, "required": ["file", "purpose"], "additionalProperties": False}
